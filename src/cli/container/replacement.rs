//! A container that has lost its volume joins its cluster again.
//!
//! The member has forgotten its Raft votes, so its number cannot be used again (I8). The container
//! joins as a new member, and removes the old one. A file remembers this until it is done, because
//! the container may be restarted meanwhile.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread::{sleep, spawn};
use std::time::Duration;
use std::{fs, io};

use pg_replica_host::postgres::{remove_file, replace_file};
use pg_replica_node::api::{MemberStatus, Status};

use crate::config::{API_PORT, PEERS_PORT, POSTGRES_PORT};

use super::first_start::Hosts;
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
pub(super) fn finish(hosts: Hosts, state: PathBuf) -> Result<(), CliError> {
    let new = match fs::read_to_string(state.join(FILE)) {
        Ok(name) => name,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => {
            return Err(failed(&format!("cannot read {}", state.join(FILE).display()))(error));
        }
    };
    let program = std::env::current_exe().map_err(failed("cannot find this program"))?;
    drop(spawn(move || {
        let mut last_failure = String::new();
        loop {
            let failure = match hosts.status_of_leader() {
                None => Some("the Raft leader does not answer".to_owned()),
                Some(status) => match next_step(&status, hosts.own(), &new) {
                    Some(step) => run(&program, &hosts, &state.join("tls"), &new, &step).err(),
                    None => break,
                },
            };
            if let Some(why) = failure.filter(|why| *why != last_failure) {
                say(&format!("{new} cannot replace the lost member yet: {why}"));
                last_failure = why;
            }
            sleep(PAUSE);
        }
        say(&format!("{new} has replaced the lost member"));
        let _ = remove_file(&state.join(FILE));
    }));
    Ok(())
}

/// The next `pg_replica members …`; `None` if everything is done. A new member needs an address of
/// its own, so the lost one gives it up first.
fn next_step(status: &Status, host: &str, new: &str) -> Option<Vec<String>> {
    let addresses = |host: &str| {
        let [node, server] = [PEERS_PORT, POSTGRES_PORT].map(|port| format!("{host}:{port}"));
        ["--address".to_owned(), node, "--postgres".to_owned(), server]
    };
    let step = |words: &[&str], more: &[String]| {
        words.iter().map(|word| (*word).to_owned()).chain(more.iter().cloned()).collect()
    };
    if status.member(new).is_some() {
        let lost = status.members.iter().find(|member| is_lost_member_of(member, host))?;
        return Some(step(&["remove", &lost.node, "--yes"], &[]));
    }
    let address = format!("{host}:{PEERS_PORT}");
    Some(match status.members.iter().find(|member| member.address == address) {
        Some(old) => step(&["move", &old.node, "--force"], &addresses(&lost_host(old, host))),
        None => step(&["add", new], &addresses(host)),
    })
}

/// Runs `pg_replica members` through the other members. An error has its last line.
fn run(
    program: &Path,
    hosts: &Hosts,
    tls: &Path,
    new: &str,
    arguments: &[String],
) -> Result<(), String> {
    let apis: Vec<String> =
        hosts.others().map(|host| format!("https://{host}:{API_PORT}")).collect();
    let mut command = Command::new(program);
    command.arg("members").args(arguments).args(["--api", &apis.join(",")]);
    command.arg("--ca").arg(tls.join("ca.crt"));
    command.arg("--cert").arg(tls.join(format!("{new}.crt")));
    command.arg("--key").arg(tls.join(format!("{new}.key")));
    let output = command.stdin(Stdio::null()).output().map_err(|why| why.to_string())?;
    if output.status.success() {
        return Ok(());
    }
    let said = String::from_utf8_lossy(&output.stderr);
    Err(said.lines().last().unwrap_or("no message").to_owned())
}
