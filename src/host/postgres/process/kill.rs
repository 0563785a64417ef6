//! The one place where the node kills PostgreSQL. [`KillReason`] lists every reason for doing so.
//!
//! The server is killed with SIGKILL, so it writes no shutdown checkpoint and needs crash recovery
//! at its next start. Every kill goes through [`kill`]: the functions that find and signal a
//! server's processes require a [`KillPermit`], which no other module can create.
//!
//! The guard also kills PostgreSQL (`src/host/guard/process.rs`). It is a separate process, because
//! it has to work when the node has crashed or is frozen. The guard kills the server in three
//! cases: the lease expires, the guard is shut down while the server is still running, or the guard
//! is disarmed after the data directory has been moved. In the demo, it also kills the server when
//! the node disconnects.
//!
//! Other modules send less drastic signals. They request a fast shutdown, or terminate a single
//! process such as a backend, the WAL receiver or an orphaned logging collector. Canceling an
//! operation also kills its child processes without going through this module. That includes the
//! temporary servers used by a restore or an upgrade, which have no clients.

use std::collections::BTreeSet;
use std::path::Path;
use std::thread;
use std::time::Duration;

use pg_replica_protocol::postgres::PostgresError;
use tokio::process::Child;
use tokio::task::spawn_blocking;

use crate::guard::{KnownServer, kill_remaining_processes};

/// Why PostgreSQL is killed. `Display` completes the log message "killed PostgreSQL because ...".
#[derive(Clone, Debug, derive_more::Display)]
pub enum KillReason {
    /// The agent requested an immediate stop, and has already logged the reason (see `StopReason`
    /// in `src/protocol/ha/agent/decide/stop.rs`). Either the server must no longer accept writes
    /// (`fencing.rs` in that directory), or it is hung or making no progress (`remedies.rs`).
    #[display("an immediate stop was requested")]
    RequestedByAgent,

    /// The node is exiting, and the server's fast shutdown has made no progress for this long. The
    /// agent is no longer running at that point, so it cannot make this decision.
    #[display("its shutdown made no progress for {_0:?}")]
    ShutdownStalled(Duration),

    /// The postmaster is alive, but its data directory was renamed or unmounted, so the server
    /// appears to be down. Reporting the server as down triggers an immediate election, so it must
    /// be killed first (I1).
    #[display("its data directory was moved, deleted or unmounted")]
    DataDirectoryGone,

    /// The server was started by a previous node process, and the current process cannot open the
    /// lease file. Without lease renewals, the server could never commit again. The agent restarts
    /// the server with a new file.
    #[display("it cannot commit without its lease file ({_0})")]
    LeaseFileLost(PostgresError),

    /// The data directory, the WAL and the tablespaces are inconsistent with each other, for
    /// example because one volume was reverted to a snapshot. PostgreSQL would keep running on the
    /// mismatched volumes without reporting an error (L6).
    #[display("its volumes are inconsistent: {_0}")]
    InconsistentVolumes(PostgresError),

    /// Startup was abandoned before the server was ready, usually because of a stop request. The
    /// new postmaster must not come up after the stop has been reported as complete.
    #[display("its startup was canceled")]
    StartCanceled,

    /// A standby without an upstream ran out of WAL before reaching consistency, and would wait
    /// forever. When the standby next starts, it streams the missing WAL from the primary.
    #[display("it ran out of WAL before reaching a consistent state")]
    WalMissing,

    /// The server started, but failed the post-startup checks. For example, the extension's
    /// observer is not responding, or a login found damaged files. Left running, a damaged standby
    /// could stream and win an election.
    #[display("it was unusable after startup: {_0}")]
    UnusableAfterStart(PostgresError),

    /// A standby has fetched a timeline's history file, but has no usable WAL on that timeline. The
    /// file would make the standby choose the wrong timeline when it follows a new primary or is
    /// promoted. PostgreSQL caches the history, so the node removes the files and restarts the
    /// server (`operations/stale_history.rs`).
    #[display("it must restart to discard stale timeline history")]
    StaleTimelineHistory,

    /// A standby that is about to be promoted needs different synchronous standbys, but cannot be
    /// queried (`stuck_startup.rs`). The node has no way to verify that a reload has taken effect,
    /// so it restarts the server with the new setting.
    #[display("it is not accepting connections, and must restart to change synchronous standbys")]
    SyncChangeDuringStartup,

    /// A session blocks replay on a standby that a failover needs, and has ignored the request to
    /// terminate (`operations/release_replay.rs`).
    #[display("a session that blocks WAL replay could not be terminated")]
    SessionBlocksReplay,

    /// A temporary server is still running in a work directory. It was left behind when `initdb`, a
    /// restore or a container's first startup was interrupted.
    #[display("it was left over from an interrupted initialization or restore")]
    LeftoverTemporaryServer,

    /// A server started by a major upgrade is still running in a data directory that is about to be
    /// discarded or rolled back.
    #[display("it was left over from a major upgrade")]
    LeftoverUpgradeServer,

    /// `pg_replica drill`, the demo or a test is simulating a crash.
    #[display("a crash is being simulated")]
    SimulatedCrash,

    /// The demo or a test is deleting its throwaway cluster.
    #[display("its temporary cluster is being deleted")]
    Teardown,
}

/// How to find the processes to kill.
pub(crate) enum KillTarget<'a> {
    /// Every server process in this data directory. Blocks until all of them have exited.
    Directory(&'a Path),
    /// A known postmaster and its children. This works without the data directory, and does not
    /// wait for the processes to exit.
    Known(&'a KnownServer),
    /// A newly spawned postmaster, which may not have written its PID file yet. This does not wait
    /// for the process to exit.
    Spawned(&'a mut Child),
}

/// A token proving that the caller went through [`kill`].
pub(crate) struct KillPermit(());

/// Kills the target, and returns the number of processes killed. The reason is logged after the
/// signal has been sent, and only if there was something to kill.
pub(crate) fn kill(target: KillTarget<'_>, reason: KillReason) -> usize {
    let permit = KillPermit(());
    let killed = match target {
        KillTarget::Directory(data) => {
            let signaled = match KnownServer::of(data) {
                Some(server) => server.kill_with(&permit),
                None => BTreeSet::new(),
            };
            if !signaled.is_empty() {
                // Log before waiting, because a process on a hung disk can take hours to exit.
                log_in_background(reason);
                return kill_remaining_processes(data, signaled, &permit);
            }
            kill_remaining_processes(data, signaled, &permit)
        }
        KillTarget::Known(server) => {
            // The postmaster may already be exiting normally. Do not report that case as a kill.
            let was_exiting = server.is_exiting();
            let signaled = server.kill_with(&permit);
            if was_exiting { 0 } else { signaled.len() }
        }
        KillTarget::Spawned(child) => {
            let has_exited = matches!(child.try_wait(), Ok(Some(_)));
            usize::from(!has_exited && child.start_kill().is_ok())
        }
    };
    if killed > 0 {
        log_in_background(reason);
    }
    killed
}

/// Kills every server process in the data directory, waits until they have exited, and returns how
/// many there were.
pub fn kill_server_blocking(data: &Path, reason: KillReason) -> usize {
    kill(KillTarget::Directory(data), reason)
}

/// Like [`kill_server_blocking`], for async callers.
pub(crate) async fn kill_server(data: &Path, reason: KillReason) {
    let data = data.to_owned();
    // The task can only fail by panicking, in which case fencing is left to the guard.
    let _ = spawn_blocking(move || kill_server_blocking(&data, reason)).await;
}

/// Logs the reason on a separate thread. Logging blocks if the log pipe is full, and that must
/// never delay killing a server.
fn log_in_background(reason: KillReason) {
    let log = move || {
        if matches!(reason, KillReason::RequestedByAgent | KillReason::StartCanceled) {
            // The underlying cause has already been logged.
            tracing::info!("killed PostgreSQL because {reason}");
        } else {
            tracing::warn!("killed PostgreSQL because {reason}");
        }
    };
    drop(thread::Builder::new().name("kill-log".to_owned()).spawn(log));
}
