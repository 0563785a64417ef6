//! Hooks: operator-defined commands that run when a member's role changes.
//!
//! Hooks run one at a time, in the order of the role changes, while later changes wait in a queue.
//! A hook that exceeds its timeout is killed together with its child processes. Nothing else waits
//! for a hook or depends on its result, so a hook cannot delay failover or fencing.

use std::io;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use pg_replica_node::api::RoleChange;
use pg_replica_protocol::ha::Role;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::{Child, Command};
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::timeout;

use super::account::SECRET_VARIABLES;
use super::priority::make_program_usual;

/// The grace period between SIGTERM and SIGKILL.
const KILL_GRACE: Duration = Duration::from_millis(500);
/// How much of a failed hook's standard error is logged.
const STDERR_BYTES_MAX: usize = 512;
/// A `pg_replica` environment variable is not passed to hooks if its name contains one of these
/// words.
const SECRET_WORDS: [&str; 3] = ["TOKEN", "PASSWORD", "SECRET"];

/// A command that runs after every role change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hook {
    /// The executable and its leading arguments. The node appends `on_role_change`, the role, the
    /// cluster name and the reason.
    pub command: Vec<String>,
    /// How long the hook may run before it is killed.
    pub limit: Duration,
}

impl Hook {
    /// Wraps a `/bin/sh` command line, which receives the hook arguments as `$1` to `$4`.
    #[must_use]
    pub fn shell(line: &str, limit: Duration) -> Self {
        let command = ["/bin/sh", "-c", line, "hook"].map(str::to_owned).to_vec();
        Self { command, limit }
    }
}

/// Runs all hooks for every role change. After the `ended` future completes, this drains the queue
/// and returns. It also returns if the `changes` channel is closed.
pub async fn run(
    mut changes: Receiver<RoleChange>,
    hooks: Vec<Hook>,
    ended: impl Future<Output = ()>,
) {
    let mut ended = std::pin::pin!(ended);
    loop {
        let change = tokio::select! {
            biased;
            change = changes.recv() => change,
            () = &mut ended => return,
        };
        match change {
            Ok(change) => {
                for hook in &hooks {
                    run_hook(hook, &change).await;
                }
            }
            Err(RecvError::Lagged(missed)) => {
                tracing::warn!(
                    "skipped the hooks for {missed} role changes because earlier hooks took too \
                     long"
                );
            }
            Err(RecvError::Closed) => return,
        }
    }
}

/// Runs one hook for one role change, and logs any failure.
async fn run_hook(hook: &Hook, change: &RoleChange) {
    // For a shell command, log the command line instead of `/bin/sh`.
    let Some(name) = hook.command.get(2).or(hook.command.first()) else { return };
    let RoleChange { name: node, to, .. } = change;
    match run_with_limit(hook, change).await {
        Ok(Some((status, stderr))) if !status.success() => {
            tracing::warn!(
                member = %node,
                "hook `{name}` for role {to} failed ({status}): {stderr}"
            );
        }
        Ok(Some(_)) => tracing::debug!(member = %node, "hook `{name}` for role {to} succeeded"),
        Ok(None) => {
            let limit = hook.limit.as_millis();
            tracing::warn!(
                member = %node,
                "hook `{name}` for role {to} was killed after {limit} ms"
            );
        }
        Err(error) => {
            tracing::warn!(member = %node, "could not run hook `{name}` for role {to}: {error}")
        }
    }
}

/// Runs a hook, and returns its exit status and the beginning of its stderr output. Returns `None`
/// if the hook timed out.
async fn run_with_limit(
    hook: &Hook,
    change: &RoleChange,
) -> io::Result<Option<(ExitStatus, String)>> {
    let Some(mut command) = command_for(hook, change) else {
        return Err(io::Error::other("the hook command is empty"));
    };
    let mut child = command.spawn()?;
    make_program_usual(child.id());
    let stderr = child.stderr.take().map(|pipe| tokio::spawn(read_stderr(pipe)));
    let ended = timeout(hook.limit, child.wait()).await;
    let Ok(status) = ended else {
        kill_group(&mut child).await;
        if let Some(reading) = stderr {
            reading.abort();
        }
        return Ok(None);
    };
    let status = status?;
    let text = match stderr {
        // A process that the hook left running may keep the pipe open.
        Some(mut reading) => match timeout(KILL_GRACE, &mut reading).await {
            Ok(text) => text.unwrap_or_default(),
            Err(_) => {
                reading.abort();
                String::new()
            }
        },
        None => String::new(),
    };
    Ok(Some((status, text)))
}

/// Builds the command. The arguments are the same as Patroni's, `on_role_change ROLE CLUSTER`,
/// followed by the reason. For compatibility with Patroni scripts, every role other than primary is
/// passed as `replica`.
fn command_for(hook: &Hook, change: &RoleChange) -> Option<Command> {
    let (program, arguments) = hook.command.split_first()?;
    let RoleChange { name: node, cluster, from, to, epoch, reason } = change;
    let role = if *to == Role::Primary { "primary" } else { "replica" };
    let mut command = Command::new(program);
    command
        .args(arguments)
        .args(["on_role_change", role, cluster, reason])
        .env("PG_REPLICA_HOOK_MEMBER", node)
        .env("PG_REPLICA_HOOK_CLUSTER", cluster)
        .env("PG_REPLICA_HOOK_ROLE", to.to_string())
        .env("PG_REPLICA_HOOK_PREVIOUS_ROLE", from.to_string())
        .env("PG_REPLICA_HOOK_EPOCH", epoch.0.to_string())
        .env("PG_REPLICA_HOOK_REASON", reason)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        // Use a separate process group, so that the hook can be killed together with its children.
        .process_group(0)
        .kill_on_drop(true);
    for (key, _) in std::env::vars_os() {
        let name = key.to_string_lossy();
        let is_own = name.starts_with("PG_REPLICA_") || SECRET_VARIABLES.contains(&&*name);
        if is_own && SECRET_WORDS.iter().any(|word| name.contains(word)) {
            command.env_remove(key);
        }
    }
    Some(command)
}

/// Terminates a hook and its children, first with SIGTERM and then with SIGKILL.
async fn kill_group(child: &mut Child) {
    let group = child.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?));
    let send = |signal| {
        // An error means that the whole group has already exited.
        let _ = group.map(|group| kill_process_group(group, signal));
    };
    send(Signal::TERM);
    let _ = timeout(KILL_GRACE, child.wait()).await;
    send(Signal::KILL);
    let _ = timeout(KILL_GRACE, child.wait()).await;
}

/// Returns the start of the output. The rest is drained, because the hook would block on a full
/// pipe.
async fn read_stderr(mut pipe: impl AsyncRead + Unpin) -> String {
    let mut kept = Vec::new();
    let mut piece = [0; 1_024];
    while let Ok(length @ 1..) = pipe.read(&mut piece).await {
        let room = STDERR_BYTES_MAX.saturating_sub(kept.len());
        kept.extend_from_slice(&piece[..length.min(room)]);
    }
    String::from_utf8_lossy(&kept).trim().replace('\n', "; ")
}

#[cfg(test)]
mod tests {
    use std::path::{Path, PathBuf};

    use pg_replica_protocol::ids::Epoch;
    use tokio::sync::broadcast;
    use tokio::time::Instant;

    use super::*;

    fn change(to: Role) -> RoleChange {
        RoleChange {
            name: "n1".into(),
            cluster: "test".into(),
            from: Role::Standby,
            to,
            epoch: Epoch(3),
            reason: "n2 holds e3".into(),
        }
    }

    fn scratch(name: &str) -> PathBuf {
        let name = format!("pg_replica-hook-{name}-{}", std::process::id());
        let path = std::env::temp_dir().join(name);
        let _ = std::fs::remove_file(&path);
        path
    }

    fn written(path: &Path) -> String {
        std::fs::read_to_string(path).unwrap_or_default()
    }

    #[tokio::test]
    async fn a_hook_gets_role_cluster_and_reason_in_the_order_of_the_changes() {
        let path = scratch("order");
        let script = format!(
            "echo \"$1|$2|$3|$4|$PG_REPLICA_HOOK_ROLE|$PG_REPLICA_HOOK_EPOCH\" >> {}",
            path.display()
        );
        let (sender, receiver) = broadcast::channel(8);
        for role in [Role::Preparing, Role::Primary] {
            sender.send(change(role)).unwrap();
        }
        let hook = Hook::shell(&script, Duration::from_secs(10));
        // Changes queued before shutdown are still handled.
        run(receiver, vec![hook], std::future::ready(())).await;
        let said = written(&path);
        assert_eq!(
            said,
            "on_role_change|replica|test|n2 holds e3|preparing|3\n\
             on_role_change|primary|test|n2 holds e3|primary|3\n"
        );
        std::fs::remove_file(&path).unwrap();
    }

    #[tokio::test]
    async fn a_hook_that_hangs_is_killed_with_its_children_and_the_next_one_runs() {
        let path = scratch("hang");
        let hangs = Hook::shell("trap '' TERM; sleep 60 & sleep 60", Duration::from_millis(100));
        let began = Instant::now();
        let ended = run_with_limit(&hangs, &change(Role::Primary)).await.unwrap();
        assert!(ended.is_none());
        assert!(began.elapsed() < Duration::from_secs(10), "the hook was not killed in time");
        let (sender, receiver) = broadcast::channel(8);
        sender.send(change(Role::Primary)).unwrap();
        drop(sender);
        let writes =
            Hook::shell(&format!("echo ran > {}", path.display()), Duration::from_secs(10));
        run(receiver, vec![hangs, writes], std::future::pending()).await;
        assert_eq!(written(&path), "ran\n");
        std::fs::remove_file(&path).unwrap();
    }

    #[tokio::test]
    async fn a_failure_is_returned_with_the_beginning_of_its_standard_error() {
        let talks =
            Hook::shell("yes complaint | head -c 100000 >&2; exit 3", Duration::from_secs(10));
        let (status, said) = run_with_limit(&talks, &change(Role::Standby)).await.unwrap().unwrap();
        assert_eq!(status.code(), Some(3));
        assert!(said.starts_with("complaint; complaint") && said.len() < STDERR_BYTES_MAX * 2);
        let nothing = Hook { command: vec!["/no/such/program".into()], limit: KILL_GRACE };
        assert!(run_with_limit(&nothing, &change(Role::Standby)).await.is_err());
        run_hook(&nothing, &change(Role::Standby)).await;
        run_hook(&Hook { command: vec![], limit: KILL_GRACE }, &change(Role::Standby)).await;
    }
}
