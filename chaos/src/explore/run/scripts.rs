//! Runs an action's scripts. The host, user and environment depend on who performs the action.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use harness::lab::host_address;
use pg_replica_protocol::ids::NodeId;
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process_group, waitid};
use tokio::time::sleep;

use super::Explorer;
use super::copies::copy_of;
use crate::cluster_under_test::node::operator_variables;
use crate::explore::action::Actor;

/// The user and the group of actors without rights. No file of the machine belongs to them.
const UNPRIVILEGED: u32 = 64_999;
/// How long a script may run in the foreground.
const SCRIPT_LIMIT: Duration = Duration::from_secs(90);
const ENDED_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Who runs a script, and what it is about.
#[derive(Clone, Copy, Debug)]
pub(super) struct Context {
    pub(super) actor: Actor,
    pub(super) node: NodeId,
    pub(super) chance: u64,
}

/// A script and what it has left in the background. Dropping it kills all of that.
#[derive(Debug)]
pub(super) struct Script(Child);

impl Drop for Script {
    fn drop(&mut self) {
        let _ = kill_process_group(Pid::from_child(&self.0), Signal::KILL);
        let _ = self.0.wait();
    }
}

impl Script {
    /// Whether it has succeeded; `None` while it runs. The process is not reaped, so that no other
    /// process group can get its number.
    fn has_succeeded(&self) -> Option<bool> {
        let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        let status = waitid(WaitId::Pid(Pid::from_child(&self.0)), options).ok()??;
        Some(status.exit_status() == Some(0))
    }
}

impl Explorer<'_> {
    /// Runs a script until its foreground has ended. An error has the last thing that it printed.
    pub(super) async fn run_script(&self, text: &str, context: Context) -> Result<Script, String> {
        let number = self.scripts_run.replace(self.scripts_run.get() + 1);
        let output = self.world.lab.directory().join(format!("script-{number}"));
        let started = self.start_script(text, context, &output);
        let script = started.map_err(|error| format!("cannot start bash: {error}"))?;
        let limit = self.world.now() + SCRIPT_LIMIT;
        while script.has_succeeded().is_none() && self.world.now() < limit {
            sleep(ENDED_POLL_INTERVAL).await;
        }
        let printed = String::from_utf8_lossy(&fs::read(output).unwrap_or_default()).into_owned();
        let lines: Vec<&str> = printed.lines().map(str::trim).filter(|it| !it.is_empty()).collect();
        let last = lines[lines.len().saturating_sub(3)..].join(" ");
        if !last.is_empty() {
            self.note(format!("  on {} it printed: {last}", context.node));
        }
        match script.has_succeeded() {
            Some(true) => Ok(script),
            Some(false) if last.is_empty() => Err("its script failed and printed nothing".into()),
            Some(false) => Err(last),
            None => Err(format!("its script still ran after {} s", SCRIPT_LIMIT.as_secs())),
        }
    }

    fn start_script(&self, text: &str, context: Context, output: &Path) -> io::Result<Script> {
        let scratch = self.world.lab.directory().join("scratch");
        fs::create_dir_all(&scratch)?;
        fs::set_permissions(&scratch, fs::Permissions::from_mode(0o1777))?;
        let output = File::create(output)?;
        let mut command = Command::new("bash");
        command
            .args(["-c", &format!("{}\n{text}", self.catalog.helpers)])
            .env_clear()
            .envs(self.variables(context))
            .current_dir(scratch)
            .stdin(Stdio::null())
            .stdout(output.try_clone()?)
            .stderr(output)
            .process_group(0);
        if !context.actor.runs_as_root() {
            command.uid(UNPRIVILEGED).gid(UNPRIVILEGED);
        }
        let child = match context.actor {
            Actor::Role | Actor::Stranger | Actor::Insider => {
                self.world.lab.client_namespace.start(command)
            }
            Actor::Dba | Actor::HostUser | Actor::Platform => {
                self.world.hosts.lock()[&context.node].namespace.start(command)
            }
        };
        child.map(Script)
    }

    /// `docs/internals/real-servers.md` describes them.
    fn variables(&self, Context { actor, node, chance }: Context) -> Vec<(&'static str, String)> {
        let cluster = &self.world.cluster;
        let text = |path: PathBuf| path.display().to_string();
        let host = |node: NodeId| host_address(node).to_string();
        let way_in = |node: NodeId| {
            if actor.runs_as_root() { text(cluster.socket(node)) } else { host(node) }
        };
        let setup = cluster.setup();
        let role = if actor.runs_as_root() { &setup.superuser.role } else { &setup.writer.role };
        let servers: Vec<String> = self.servers().into_iter().map(way_in).collect();
        let programs = text(cluster.programs(node).0);
        let mut variables = vec![
            ("PATH", format!("{programs}:/usr/sbin:/usr/bin:/sbin:/bin")),
            ("LANG", "C.UTF-8".into()),
            ("CHANCE", chance.to_string()),
            ("NODE", node.to_string()),
            ("ADDRESS", host(node)),
            ("HOST", text(cluster.directory(node))),
            ("DATA", text(cluster.data_dir(node))),
            ("STATE", text(cluster.state_dir(node))),
            ("COPY", text(cluster.directory(copy_of(node)))),
            ("COPY_ADDRESS", host(copy_of(node))),
            ("SERVERS", servers.join(",")),
            ("PGHOST", way_in(node)),
            ("PGUSER", role.clone()),
            ("PGDATABASE", setup.writer.role.clone()),
            ("PGCONNECT_TIMEOUT", "3".into()),
        ];
        if actor.runs_as_root() {
            variables.push(("PROGRAM", text(self.program.to_owned())));
            variables.extend(operator_variables(&setup.directory, &self.world.all_hosts()));
        }
        variables
    }
}
