//! A container that has lost its volume joins its cluster again.
//!
//! The member has forgotten its Raft votes, so its number cannot be used again (I8). The container
//! joins as a new member, and removes the old one. A file remembers this until it is done, because
//! the container may be restarted meanwhile.

use std::path::{Path, PathBuf};
use std::thread::spawn;
use std::time::Duration;
use std::{fs, io};

use pg_replica_host::postgres::{remove_file, replace_file};
use pg_replica_node::api::requests::{AddMember, ApiRequest, ChangeMember, RemoveMember};
use pg_replica_node::api::{MemberStatus, Status};
use pg_replica_node::certificate_authority::SharedSecret;
use pg_replica_protocol::control::MemberChange;
use tokio::runtime::Builder;
use tokio::time::sleep;

use crate::client::ApiClient;
use crate::config::{API_PORT, PEERS_PORT, POSTGRES_PORT};
use crate::error::start_runtime;

use super::first_start::{Hosts, as_operator};
use super::take_over::connector;
use super::{CliError, failed, say};

const PAUSE: Duration = Duration::from_secs(1);
/// The file with the name of the new member, beside the configuration file.
const FILE: &str = "joins_as";

/// Remembers what [`finish`] has to do. `state` is the folder of the configuration file.
pub(super) fn begin(number: u64, state: &Path) -> Result<(), CliError> {
    say(&format!(
        "this container was a member of the cluster, but has lost its Raft state: joining as the \
         new member n{number}"
    ));
    let name = format!("n{number}");
    let written =
        fs::create_dir_all(state).and_then(|()| replace_file(&state.join(FILE), name.as_bytes()));
    written.map_err(failed(&format!("cannot write to {}", state.display())))
}

/// Whether this member has given up the addresses of `host`, and is still to be removed.
pub(super) fn is_lost_member_of(member: &MemberStatus, host: &str) -> bool {
    member.address == format!("{}:{PEERS_PORT}", lost_host(member, host))
}

/// No name in the domain `invalid` ever has an address.
fn lost_host(member: &MemberStatus, host: &str) -> String {
    format!("{}.{host}.invalid", member.node)
}

/// Changes the members in the background, as soon as the node of this container runs. Does nothing
/// if this container replaces no member.
pub(super) fn finish(hosts: Hosts, state: PathBuf, secret: &SharedSecret) -> Result<(), CliError> {
    let new = match fs::read_to_string(state.join(FILE)) {
        Ok(name) => name,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => {
            return Err(failed(&format!("cannot read {}", state.join(FILE).display()))(error));
        }
    };
    let certificates = as_operator(secret)?;
    let apis = hosts.others().map(|host| format!("https://{host}:{API_PORT}")).collect();
    let (client, tls) =
        (ApiClient::with_certificate(apis, certificates.pem()), connector(&certificates)?);
    let replace = async move {
        let mut last_failure = String::new();
        loop {
            let failure = match hosts.status_of_leader(&tls).await {
                None => Some("the Raft leader does not answer".to_owned()),
                Some(status) => match next_step(&status, hosts.own(), &new) {
                    Some(step) => client.send_order(step).await.err().map(|why| why.to_string()),
                    None => break,
                },
            };
            if let Some(why) = failure.filter(|why| *why != last_failure) {
                say(&format!("{new} cannot replace the lost member yet: {why}"));
                last_failure = why;
            }
            sleep(PAUSE).await;
        }
        say(&format!("{new} has replaced the lost member"));
        let _ = remove_file(&state.join(FILE));
    };
    let runtime = start_runtime(Builder::new_current_thread())?;
    drop(spawn(move || runtime.block_on(replace)));
    Ok(())
}

/// The next order; `None` if everything is done. A new member needs an address of its own, so the
/// lost one gives it up first.
fn next_step(status: &Status, host: &str, new: &str) -> Option<ApiRequest> {
    if status.member(new).is_some() {
        let lost = status.members.iter().find(|member| is_lost_member_of(member, host))?;
        return Some(RemoveMember(lost.node.clone()).into());
    }
    let addresses = |host: &str| [PEERS_PORT, POSTGRES_PORT].map(|port| format!("{host}:{port}"));
    let [address, postgres] = addresses(host);
    let Some(old) = status.members.iter().find(|member| member.address == address) else {
        let (node, postgres) = (new.to_owned(), Some(postgres));
        return Some(AddMember { node, address, postgres, ..AddMember::default() }.into());
    };
    let [address, postgres] = addresses(&lost_host(old, host)).map(Some);
    let change = MemberChange { address, postgres, ..MemberChange::default() };
    Some(ChangeMember { node: old.node.clone(), change, force: true }.into())
}
