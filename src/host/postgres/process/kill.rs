//! The one place where the node kills PostgreSQL. [`KillReason`] lists every reason for doing so.
//!
//! A kill sends SIGKILL, so the server writes no shutdown checkpoint and needs crash recovery at
//! its next start. Every kill goes through [`kill`]: the functions that find and signal a server's
//! processes require a [`KillPermit`], which no other module can create.
//!
//! The guard also kills PostgreSQL, but it is a separate process, because it has to work when the
//! node has crashed or is frozen (`src/host/guard/process.rs`). It kills the server when the lease
//! expires. It also kills a server that is left over when the node shuts the guard down, or whose
//! data directory has been moved when the node disarms the guard.
//!
//! Signals that leave the server intact are sent elsewhere: a fast shutdown, or terminating a
//! session, the WAL receiver or an orphaned logging collector. Likewise, a cancelled operation
//! takes its own child processes with it, including the temporary servers that a restore or an
//! upgrade runs without clients.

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
    /// The agent requested an immediate stop, and has logged its own reason, a `StopReason` in
    /// `src/protocol/ha/agent/decide/stop.rs`. Either the server must no longer accept writes
    /// (`fencing.rs` in that directory), or it is hung or making no progress (`remedies.rs`).
    #[display("an immediate stop was requested")]
    RequestedByAgent,

    /// The node is exiting, and the server's fast shutdown has made no progress for this long. The
    /// agent is no longer running at that point, so it cannot make this decision.
    #[display("its shutdown made no progress for {_0:?}")]
    ShutdownStalled(Duration),

    /// The postmaster is alive, but its data directory was renamed or unmounted, so the server
    /// appears to be down. Reporting that makes the cluster elect a new primary immediately, so the
    /// old one must be dead first (I1).
    #[display("its data directory was moved, deleted or unmounted")]
    DataDirectoryGone,

    /// A previous node process started the server, and this one cannot open its lease file. The
    /// lease can never be renewed, so the server could never commit again. The agent restarts it
    /// with a new file.
    #[display("it cannot commit without its lease file ({_0})")]
    LeaseFileLost(PostgresError),

    /// The data directory, the WAL and the tablespaces no longer belong together, for example
    /// because one volume was reverted to a snapshot. PostgreSQL would keep running on the mixture
    /// without reporting an error (L6).
    #[display("its volumes are inconsistent: {_0}")]
    InconsistentVolumes(PostgresError),

    /// A start was abandoned before the server was ready, usually because a stop cancelled it. The
    /// new postmaster must not come up after the stop has been reported as complete.
    #[display("its startup was cancelled")]
    StartCancelled,

    /// A standby without an upstream ran out of WAL before reaching consistency, and would wait
    /// forever. The next start streams the missing WAL from the primary.
    #[display("it ran out of WAL before reaching a consistent state")]
    WalMissing,

    /// The server started, but failed the checks that follow: for example, the extension's observer
    /// is not responding, or a login found damaged files. Left running, a damaged standby could
    /// stream and win an election.
    #[display("it was unusable after startup: {_0}")]
    UnusableAfterStart(PostgresError),

    /// A standby has fetched the history of a timeline without any usable WAL for it, which would
    /// mislead it when it follows a new primary or is promoted. PostgreSQL caches the history, so
    /// the node removes the files and restarts the server (`operations/stale_history.rs`).
    #[display("it must restart to discard stale timeline history")]
    StaleTimelineHistory,

    /// A standby that is about to be promoted needs different synchronous standbys, but cannot be
    /// queried (`stuck_startup.rs`). The node could not verify that a reload has taken effect, so
    /// it restarts the server with the new setting.
    #[display("it is not accepting connections, and must restart to change synchronous standbys")]
    SyncChangeDuringStartup,

    /// An interrupted `initdb`, restore or first container start left a temporary server running in
    /// a work directory.
    #[display("it was left over from an interrupted initialization or restore")]
    LeftoverTemporaryServer,

    /// A major upgrade is discarding one of its two data directories, or rolling back to the old
    /// one, and a server started by the upgrade is still running there.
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
    /// A postmaster found earlier, and its children. Does not need the directory, and does not
    /// wait.
    Known(&'a KnownServer),
    /// A newly spawned postmaster, which may not have written its PID file yet. Does not wait.
    Spawned(&'a mut Child),
}

/// Proves that a kill was issued by [`kill`].
pub(crate) struct KillPermit(());

/// Kills the target, and returns the number of processes killed. The reason is logged after the
/// signal has been sent, and only if there was something to kill.
pub(crate) fn kill(target: KillTarget<'_>, reason: KillReason) -> usize {
    let permit = KillPermit(());
    let killed = match target {
        KillTarget::Directory(data) => {
            let signalled = match KnownServer::of(data) {
                Some(server) => server.kill_with(&permit),
                None => BTreeSet::new(),
            };
            if !signalled.is_empty() {
                // Log before waiting, because a process on a hung disk can take hours to exit.
                log_in_background(reason);
                return kill_remaining_processes(data, signalled, &permit);
            }
            kill_remaining_processes(data, signalled, &permit)
        }
        KillTarget::Known(server) => {
            // A postmaster also looks absent in the last moments of an ordinary shutdown.
            let was_exiting = server.is_exiting();
            let signalled = server.kill_with(&permit);
            if was_exiting { 0 } else { signalled.len() }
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

/// Writing to the log blocks if its pipe is full. That must delay neither the rest of this kill nor
/// the next one, so a separate thread writes the message.
fn log_in_background(reason: KillReason) {
    let log = move || {
        if matches!(reason, KillReason::RequestedByAgent | KillReason::StartCancelled) {
            // The underlying cause has already been logged.
            tracing::info!("killed PostgreSQL because {reason}");
        } else {
            tracing::warn!("killed PostgreSQL because {reason}");
        }
    };
    drop(thread::Builder::new().name("kill-log".to_owned()).spawn(log));
}
