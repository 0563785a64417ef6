//! Adds a container to a running cluster. The container is new, has lost its volume, or
//! returns after its member was removed.
//!
//! A member that loses its volume also loses its Raft votes, so its number must not be reused (I8).
//! The container therefore replaces that member under a new number. The pending join is recorded in
//! a file, so that it resumes if the container restarts.

use std::path::{Path, PathBuf};
use std::thread::spawn;
use std::time::Duration;
use std::{fs, io};

use pg_replica_host::postgres::files::{
    make_directory, remove_directory, remove_file, rename, replace_file, sibling,
};
use pg_replica_node::api::Status;
use pg_replica_node::api::requests::AddMember;
use pg_replica_node::certificate_authority::SharedSecret;
use pg_replica_protocol::ids::NodeId;
use tokio::runtime::Builder;
use tokio::time::sleep;

use crate::client::ApiClient;
use crate::config::{API_PORT, MemberConfig, Overrides, read};
use crate::error::start_runtime;
use crate::replacement::{Replacement, ReplacementStep, host_before};

use super::become_member::{CONFIG_FILE, connector};
use super::first_start::{admin_certificates, ask_leader};
use super::hosts::OwnHosts;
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

/// Sets this volume's Raft state aside if the running cluster has removed its member. Kubernetes
/// keeps the volumes when `members` is lowered, and reuses them when it is raised again.
pub(super) fn start_over_if_removed(
    hosts: &OwnHosts,
    state: &Path,
    status: &Status,
) -> Result<(), CliError> {
    let file = state.join(CONFIG_FILE);
    let name = file.display().to_string();
    let text = fs::read_to_string(&file).map_err(failed(&format!("could not read {name}")))?;
    let number = read(&name, &text, &Overrides::default())?.member;
    let is_member =
        status.members.iter().any(|it| it.number == number && host_before(it) == hosts.own());
    let is_joining = state.join(FILE).exists() && number.0 >= status.next_number;
    if is_member || is_joining {
        return Ok(());
    }
    log(&format!("this volume belonged to {number}, which is no longer a member"));
    let retained = sibling(state, "removed");
    let moved = remove_directory(&retained).and_then(|()| rename(state, &retained));
    moved.map_err(failed(&format!("could not move {}", state.display())))
}

/// Completes the membership change in the background, once the local node is running. Does nothing
/// if the container has already joined.
pub(super) fn finish(
    hosts: OwnHosts,
    state: PathBuf,
    secret: &SharedSecret,
) -> Result<(), CliError> {
    let file = state.join(FILE);
    let new: NodeId = match fs::read_to_string(&file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        read => read
            .and_then(|text| text.parse().map_err(io::Error::other))
            .map_err(failed(&format!("could not read {}", file.display())))?,
    };
    let own = hosts.member(hosts.own())?;
    let certificates = admin_certificates(secret)?;
    let apis = hosts.others().map(|host| format!("https://{host}:{API_PORT}")).collect();
    let client = ApiClient::with_certificate(apis, certificates.pem());
    let tls = connector(&certificates)?;
    let join = async move {
        let mut last_failure = String::new();
        loop {
            let status = ask_leader(hosts.all.iter().map(String::as_str), &tls).await;
            let failure = match status.map(|status| next_step(&status, &own, new)) {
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
fn next_step(status: &Status, own: &MemberConfig, new: NodeId) -> ReplacementStep {
    let MemberConfig { peers: address, postgres, .. } = own.clone();
    let mut others = status.members.iter().filter(|member| member.number != new);
    if let Some(old) = others.rfind(|member| host_before(member) == address.host()) {
        return Replacement { old: old.number, new, address, postgres }.next_step(status);
    }
    if status.member(&new.to_string()).is_some() {
        return ReplacementStep::Done;
    }
    let request = AddMember {
        member: new.to_string(),
        address: address.to_string(),
        witness: postgres.is_none(),
        postgres: postgres.as_ref().map(ToString::to_string),
        ..AddMember::default()
    };
    ReplacementStep::Send(request.into())
}
