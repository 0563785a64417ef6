//! A container that has lost its volume joins its cluster again.
//!
//! The member has forgotten its Raft votes, so its number cannot be used again (I8). The container
//! joins as a new member, and removes the old one. A file remembers this until it is done, because
//! the container may be restarted meanwhile.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread::{sleep, spawn};
use std::time::{Duration, Instant};
use std::{fs, io};

use pg_replica_host::postgres::{remove_file, replace_file};
use pg_replica_node::api::Status;
use pg_replica_node::http::HttpRequest;
use tokio::runtime::Builder;

use crate::config::{API_PORT, PEERS_PORT, POSTGRES_PORT};
use crate::error::start_runtime;

use super::{CliError, failed, say};

const TIMEOUT: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_secs(1);
/// How long the first member waits for an answer before it creates a database.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);
/// A member that has reported within this time is alive. Then two containers have its host name.
const ALIVE_WITHIN_MS: u64 = 10_000;
/// The file with the names of the lost member and of the new one, beside the configuration file.
const FILE: &str = "replaces";

/// The member that this container was.
pub(super) struct LostMember {
    name: String,
    pub(super) new_number: u64,
}

/// The hosts of this member and of the others.
pub(super) struct Hosts {
    own: String,
    others: Vec<String>,
}

impl Hosts {
    pub(super) fn new(members: &[String], node: u64) -> Self {
        let (own, others): (Vec<_>, Vec<_>) =
            members.iter().cloned().zip(1..).partition(|(_, number)| *number == node);
        let host = |(host, _): (String, u64)| host;
        Self {
            own: own.into_iter().map(host).collect(),
            others: others.into_iter().map(host).collect(),
        }
    }

    /// The status from the member with the highest epoch; `None` if no member responds.
    fn status(&self) -> Result<Option<Status>, CliError> {
        let runtime = start_runtime(Builder::new_current_thread())?;
        let answers = self.others.iter().filter_map(|host| runtime.block_on(status_of(host)));
        Ok(answers.max_by_key(|status| status.epoch))
    }
}

async fn status_of(host: &str) -> Option<Status> {
    let request = HttpRequest::get("/status");
    let answer = request.send(&format!("{host}:{API_PORT}"), None, TIMEOUT).await.ok()?;
    serde_json::from_slice(&answer.body).ok()
}

/// Asks the other members. At the first start of a cluster, none of them knows this member yet.
pub(super) fn find_lost_member(
    hosts: &Hosts,
    creates_database: bool,
) -> Result<Option<LostMember>, CliError> {
    let begun = Instant::now();
    let mut has_complained = false;
    loop {
        let Some(status) = hosts.status()? else {
            if creates_database && begun.elapsed() > ANSWER_WITHIN {
                return Ok(None);
            }
            sleep(PAUSE);
            continue;
        };
        let address = format!("{}:{PEERS_PORT}", hosts.own);
        let known = status.members.iter().find(|member| member.address == address);
        let Some(known) = known.filter(|_| status.epoch > 0) else { return Ok(None) };
        if known.report_age_ms.is_none_or(|age| age > ALIVE_WITHIN_MS) {
            let (name, new_number) = (known.node.clone(), status.next_number);
            say(&format!(
                "this container was the member {name}, but its volume is empty: joining the \
                 cluster as the new member n{new_number}"
            ));
            return Ok(Some(LostMember { name, new_number }));
        }
        if !has_complained {
            say(&format!("waiting: another container runs as {} at {address}", known.node));
            has_complained = true;
        }
        sleep(PAUSE);
    }
}

/// Remembers what [`finish`] has to do. `state` is the folder of the configuration file.
pub(super) fn begin(lost: &LostMember, state: &Path) -> Result<(), CliError> {
    let text = format!("{} n{}", lost.name, lost.new_number);
    let written =
        fs::create_dir_all(state).and_then(|()| replace_file(&state.join(FILE), text.as_bytes()));
    written.map_err(failed(&format!("cannot write to {}", state.display())))
}

/// Changes the members in the background, as soon as the node of this container runs. Does nothing
/// if this container replaces no member.
pub(super) fn finish(hosts: Hosts, state: PathBuf) -> Result<(), CliError> {
    let text = match fs::read_to_string(state.join(FILE)) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => {
            return Err(failed(&format!("cannot read {}", state.join(FILE).display()))(error));
        }
    };
    let Some((old, new)) = text.split_once(' ') else { return Ok(()) };
    let (old, new) = (old.to_owned(), new.to_owned());
    let program = std::env::current_exe().map_err(failed("cannot find this program"))?;
    drop(spawn(move || {
        let mut last_failure = String::new();
        while let Some(step) = next_step(&hosts, &old, &new) {
            if let Err(why) = run(&program, &hosts, &state.join("tls"), &new, &step)
                && why != last_failure
            {
                say(&format!("cannot replace {old} by {new} yet: {why}"));
                last_failure = why;
            }
            sleep(PAUSE);
        }
        say(&format!("{new} has replaced {old}"));
        let _ = remove_file(&state.join(FILE));
    }));
    Ok(())
}

/// The next `pg_replica members …`; `None` if everything is done. A new member needs an address of
/// its own, so the lost one gives it up first.
fn next_step(hosts: &Hosts, old: &str, new: &str) -> Option<Vec<String>> {
    let addresses = |host: &str| {
        let [node, server] = [PEERS_PORT, POSTGRES_PORT].map(|port| format!("{host}:{port}"));
        ["--address".to_owned(), node, "--postgres".to_owned(), server]
    };
    let step = |words: &[&str], more: &[String]| {
        words.iter().map(|word| (*word).to_owned()).chain(more.iter().cloned()).collect()
    };
    // Without an answer, the first step fails and says why.
    let status = hosts.status().ok().flatten();
    let old_member = status.as_ref().and_then(|status| status.member(old));
    let has_address = |host: &str| {
        old_member.is_none_or(|member| member.address == format!("{host}:{PEERS_PORT}"))
    };
    let is_added = status.as_ref().is_some_and(|status| status.member(new).is_some());
    match old_member {
        None if is_added => None,
        None if status.is_some() => Some(step(&["add", new], &addresses(&hosts.own))),
        _ if has_address(&hosts.own) => {
            Some(step(&["move", old, "--force"], &addresses(&format!("lost-{old}"))))
        }
        _ if !is_added => Some(step(&["add", new], &addresses(&hosts.own))),
        _ => Some(step(&["remove", old, "--yes"], &[])),
    }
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
        hosts.others.iter().map(|host| format!("https://{host}:{API_PORT}")).collect();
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
