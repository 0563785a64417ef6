//! Adds a container to a running cluster. The container is either new or has lost its volume.
//!
//! A member that loses its volume also loses its Raft votes, so its number must not be reused (I8).
//! The container therefore replaces that member under a new number. The pending join is recorded in
//! a file, so that it resumes if the container restarts.

use std::path::{Path, PathBuf};
use std::thread::spawn;
use std::time::Duration;
use std::{fs, io};

use pg_replica_host::postgres::files::{make_directory, remove_file, replace_file};
use pg_replica_node::api::Status;
use pg_replica_node::api::requests::AddMember;
use pg_replica_node::certificate_authority::SharedSecret;
use pg_replica_protocol::ids::NodeId;
use tokio::runtime::Builder;
use tokio::time::sleep;

use crate::client::ApiClient;
use crate::config::{API_PORT, Address, PEERS_PORT, POSTGRES_PORT};
use crate::error::start_runtime;
use crate::replacement::{Replacement, ReplacementStep, host_before};

use super::become_member::connector;
use super::first_start::{Hosts, admin_certificates};
use super::{CliError, failed, log};

const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The file that holds the new member number. It is stored next to the configuration file.
const FILE: &str = "joins_as";

/// Records the pending join for [`finish`]. `state` is the directory containing the configuration
/// file.
pub(super) fn begin(number: u64, state: &Path) -> Result<(), CliError> {
    log("this volume has no Raft state; joining the running cluster as a new member");
    let number = NodeId(number).to_string();
    let written =
        make_directory(state).and_then(|()| replace_file(&state.join(FILE), number.as_bytes()));
    written.map_err(failed(&format!("could not write to {}", state.display())))
}

/// Completes the membership change in the background, once the local node is running. Does nothing
/// if the container has already joined.
pub(super) fn finish(hosts: Hosts, state: PathBuf, secret: &SharedSecret) -> Result<(), CliError> {
    let file = state.join(FILE);
    let new: NodeId = match fs::read_to_string(&file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        read => read
            .and_then(|text| text.parse().map_err(io::Error::other))
            .map_err(failed(&format!("could not read {}", file.display())))?,
    };
    let address: Address = format!("{}:{PEERS_PORT}", hosts.own())
        .parse()
        .map_err(|why| CliError::usage(format!("CLUSTER_MEMBERS: {} {why}", hosts.own())))?;
    let certificates = admin_certificates(secret)?;
    let apis = hosts.others().map(|host| format!("https://{host}:{API_PORT}")).collect();
    let client = ApiClient::with_certificate(apis, certificates.pem());
    let tls = connector(&certificates)?;
    let join = async move {
        let mut last_failure = String::new();
        loop {
            let status = hosts.status_of_leader(&tls).await;
            let failure = match status.map(|status| next_step(&status, &address, new)) {
                None => Some("the Raft leader is not responding".to_owned()),
                Some(ReplacementStep::Send(request)) => {
                    client.send_request(request).await.err().map(|why| why.to_string())
                }
                Some(ReplacementStep::Wait) => None,
                Some(ReplacementStep::Done) => break,
            };
            if let Some(why) = failure.filter(|why| *why != last_failure) {
                log(&format!("could not join the cluster yet: {why}"));
                last_failure = why;
            }
            sleep(RETRY_INTERVAL).await;
        }
        log("this container has joined the cluster");
        let _ = remove_file(&file);
    };
    let runtime = start_runtime(Builder::new_current_thread())?;
    drop(spawn(move || runtime.block_on(join)));
    Ok(())
}

/// Replaces any members that previously ran on this host. The most recent one is replaced first, so
/// that the new member inherits its name.
fn next_step(status: &Status, address: &Address, new: NodeId) -> ReplacementStep {
    let postgres = address.at_port(POSTGRES_PORT);
    let mut others = status.members.iter().filter(|member| member.number != new);
    if let Some(old) = others.rfind(|member| host_before(member) == address.host()) {
        let replacement = Replacement {
            old: old.number,
            new,
            address: address.clone(),
            postgres: Some(postgres),
        };
        return replacement.next_step(status);
    }
    if status.member(&new.to_string()).is_some() {
        return ReplacementStep::Done;
    }
    let member = new.to_string();
    let address = address.to_string();
    let postgres = postgres.to_string();
    let request = AddMember { member, address, postgres: Some(postgres), ..AddMember::default() };
    ReplacementStep::Send(request.into())
}
