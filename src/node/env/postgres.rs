//! The operations that a node can perform on its local PostgreSQL server.
//!
//! The real server and the simulator's model both implement [`Postgres`] and pass the same contract
//! tests (`tests/postgres_contract/`). There is no `query(&str)`: everything that a node can do to
//! PostgreSQL is listed here.
//!
//! Some requirements look arbitrary. Each exists because a real server behaved in an unexpected
//! way; `docs/internals/postgres.md` describes what was measured.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;

use pg_replica_protocol::diagnostic::Diagnostic;
use pg_replica_protocol::ids::{ClusterId, Epoch, Lsn, Moment, NodeId, SystemId};
use pg_replica_protocol::postgres::{
    Check, CheckFailure, Observation, PostgresError, RewindReport, StartMode, StopMode,
    SyncStandbys, TimelineOrigin, UpgradeWork, Upstream,
};

use crate::event_log::RecentHistory;

/// The PostgreSQL server on this host.
///
/// The node runs one operation at a time, with two exceptions. First, `observe`, `ended`, `check`,
/// `maintain` and `record_history` may be called at any time. Second, `stop` may be called while
/// another operation is running, in which case the interrupted operation fails.
pub trait Postgres: Clone + Send + Sync + 'static {
    /// Returns the server's state. A server that does not respond within `OBSERVE_TIMEOUT` is
    /// reported as `Process::Hung`.
    ///
    /// An observation may record what it has learned, such as a new timeline or that the directory
    /// has caught up, and may finish the bookkeeping of a promotion. It never changes the server's
    /// role, upstream or WAL, with one exception: a server whose data directory has vanished is
    /// killed before it is reported as down.
    ///
    /// The fields must be read in the order `sync`, `receiver`, `flush_lsn`, because the protocol
    /// relies on two inferences. If `sync` is in effect, `flush_lsn` covers every commit
    /// acknowledged before that setting took effect. If there is no WAL receiver, `flush_lsn`
    /// covers everything that this standby has ever confirmed.
    fn observe(&self) -> impl Future<Output = Result<Observation, PostgresError>> + Send;

    /// Waits for the most recently observed server to exit. This lets the node react without
    /// waiting for the next observation. It is only an optimization, so correctness must not depend
    /// on it.
    fn ended(&self) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }

    /// Checks one of the prerequisites for serving clients or failing over. Checks
    /// leave nothing behind and write no WAL, so an idle cluster stays idle.
    ///
    /// A check may hang, so the caller must apply a timeout. A hung fsync cannot be canceled, so
    /// the next disk check continues waiting for the same fsync.
    fn check(&self, check: &Check) -> impl Future<Output = Result<(), CheckFailure>> + Send;

    /// Validates the user's configuration files, and reports the first line that PostgreSQL would
    /// reject. Other operations are unaffected by such errors, because they use the last valid
    /// version of the files.
    fn broken_file(&self) -> impl Future<Output = Option<Diagnostic>> + Send {
        std::future::ready(None)
    }

    /// Runs `initdb` in an empty data directory, and assigns the first timeline to `epoch`. The ID
    /// `cluster` is recorded in the directory, so that every copy of the directory shows which
    /// cluster created it.
    ///
    /// - **When it returns**, the database is durable.
    /// - **If canceled or interrupted**, the directory is still empty.
    /// - **A second call fails**, because the directory is not empty any more.
    fn initdb(
        &self,
        cluster: ClusterId,
        epoch: Epoch,
    ) -> impl Future<Output = Result<SystemId, PostgresError>> + Send;

    /// Replaces the data directory with a base backup. The server is configured as a standby, but
    /// is not started.
    ///
    /// The last entry in `sources` is the primary, and the others are standbys. To reduce load on
    /// the primary, the backup is taken from a standby if one is streaming from the primary.
    ///
    /// The old directory is replaced only as the final step, and is retained rather than deleted
    /// (I7).
    ///
    /// - **When it returns**, the new directory is durable.
    /// - **If canceled or interrupted**, the old directory is unchanged.
    /// - **A second call** makes another base backup.
    fn base_backup(
        &self,
        sources: &[Upstream],
    ) -> impl Future<Output = Result<(), PostgresError>> + Send;

    /// Runs `pg_rewind` on a stopped server, and configures the server as a standby. The data is
    /// rewound to the point where it diverged from `source`.
    ///
    /// This method first performs crash recovery if necessary, and requests a checkpoint on the
    /// source. WAL that exists only in this directory is retained (I7). If the source accepts
    /// writes during the rewind, the directory is not [`complete`](Observation::complete)
    /// afterward.
    ///
    /// Do not call this method if the two servers have used the same timeline number in different
    /// epochs. `pg_rewind` compares timelines by number only, so it would find nothing to do, or
    /// rewind to the wrong point.
    ///
    /// - **When it returns**, the rewound directory is durable.
    /// - **If it fails or is canceled**, [`Observation::unusable`] shows whether the directory is
    ///   unchanged, needs another `rewind`, or needs a `base_backup`.
    /// - **A second call** finds nothing to rewind.
    fn rewind(
        &self,
        source: &Upstream,
    ) -> impl Future<Output = Result<RewindReport, PostgresError>> + Send;

    /// Starts a stopped server and waits until it is up. At that point a primary has finished
    /// recovery, while a standby has reached consistency but may still be replaying WAL.
    ///
    /// Before the server is launched, the configured upstream is durably replaced or removed. If a
    /// standby has no WAL for a timeline, that timeline's history file is also discarded.
    ///
    /// If the server fails to start with new parameters, it is started with the previous values
    /// instead. The next attempt to apply the new values with `set_parameters` will fail.
    ///
    /// - **If canceled**, the server may or may not be running; call `observe` to find out.
    /// - **A second call fails** while the server is running.
    /// - **If an upstream is given**, the call may time out while its queries to the upstream
    ///   continue in the background (see `follow`).
    fn start(&self, how: &StartMode) -> impl Future<Output = Result<(), PostgresError>> + Send;

    /// Promotes a standby. The server replays all the WAL it has received, then starts a new
    /// timeline for `epoch`. The timeline number is chosen by `timeline_of_promotion`. Queries that
    /// block replay are canceled.
    ///
    /// The synchronous standbys configured by `set_sync_standbys` apply from the first write. If
    /// synchronous standbys are configured, clients cannot connect until `accept_clients` is
    /// called. Call `detach` first, because promotion fails while a WAL receiver is running or an
    /// upstream is configured.
    ///
    /// The new timeline must branch at the end of this standby's WAL, but a history file for
    /// another timeline could make PostgreSQL branch elsewhere. In that case the server is
    /// restarted without the file and this call fails. The caller must call `set_sync_standbys`
    /// again before retrying.
    ///
    /// - **Durability:** the epoch is saved before promotion starts, so a crash cannot leave a
    ///   timeline without an epoch. The timeline itself is durable on return.
    /// - **If canceled**, the promotion may still complete later (see [`Observation::promoting`]).
    /// - **A second call** with the same epoch returns the same timeline. The exception is a
    ///   promotion that was interrupted by a crash after the timeline was created. In that case the
    ///   call fails with [`PostgresError::Permanent`], and this standby can be promoted only in a
    ///   new epoch.
    fn promote(
        &self,
        epoch: Epoch,
    ) -> impl Future<Output = Result<TimelineOrigin, PostgresError>> + Send;

    /// Makes a running standby stream from `upstream`. The standby's connection name includes the
    /// epoch.
    ///
    /// The call returns once the configuration is in effect. Streaming starts after the local WAL
    /// has been replayed, at which point `observe` shows a WAL receiver. The standby may have a
    /// history file for a timeline that is unknown to the upstream. In that case the standby is
    /// restarted without the file, and has to go through recovery again.
    ///
    /// This method has to query the upstream first. It blocks all other operations while it waits,
    /// so it uses the same timeout as `observe`. On timeout the call fails, but the queries
    /// continue in the background. The next call for the same upstream picks up their results.
    ///
    /// - **Not durable across a restart:** `start` sets the upstream again.
    /// - **If canceled**, the standby may be streaming from `upstream`, or may not be streaming at
    ///   all.
    /// - **A second call** is harmless, but makes the standby reconnect.
    fn follow(&self, upstream: &Upstream)
    -> impl Future<Output = Result<(), PostgresError>> + Send;

    /// Stops streaming by removing the upstream from the configuration and terminating the WAL
    /// receiver. It does not wait for replay to finish.
    ///
    /// - **When it returns**, no WAL receiver is running or can start, all received WAL is flushed,
    ///   and this standby confirms no further commits. The configuration change is durable.
    /// - **If canceled**, the WAL receiver may still be running.
    /// - **Idempotent.**
    fn detach(&self) -> impl Future<Output = Result<(), PostgresError>> + Send;

    /// Unblocks WAL replay on a standby (see [`Observation::replay_hold`]). Depending on the cause,
    /// this terminates conflicting queries, resumes paused replay, or disables the replay delay
    /// until the next start. If replay paused because some parameters are set too low, the server
    /// shuts down instead. The next `start` raises those parameters.
    ///
    /// - **If canceled**, replay may or may not resume.
    /// - **Idempotent.**
    fn release_replay(&self) -> impl Future<Output = Result<(), PostgresError>> + Send;

    /// Sets the synchronous standbys and waits until the change has taken effect.
    ///
    /// Reading the setting back is not sufficient, because backends and WAL senders each update
    /// their own copy of `synchronous_standby_names` asynchronously. On a primary, the wait can be
    /// long if the disk is busy. On a standby, the wait is short.
    ///
    /// - **When it returns**, every commit waits for these standbys. Only then does `observe`
    ///   report them.
    /// - **If canceled**, either the old or the new setting may be in effect. The server may also
    ///   be left unable to acknowledge any commits.
    /// - **Idempotent.**
    fn set_sync_standbys(
        &self,
        sync: &SyncStandbys,
    ) -> impl Future<Output = Result<(), PostgresError>> + Send;

    /// Sets the cluster's PostgreSQL parameters. Any previously set parameter that is missing from
    /// `parameters` is removed.
    ///
    /// If PostgreSQL rejects a value, the call fails, and that parameter keeps its previous value.
    /// The other parameters are still set.
    ///
    /// - **When it returns**, the parameters are durable. A running server has applied them, unless
    ///   they are listed under `pending_restart` in [`Observation::details`].
    /// - **If canceled**, either the old or the new parameters are set.
    /// - **Idempotent.**
    fn set_parameters(
        &self,
        parameters: &BTreeMap<String, String>,
    ) -> impl Future<Output = Result<(), PostgresError>> + Send;

    /// Performs periodic maintenance, which may run concurrently with other operations.
    ///
    /// - It retains WAL for `members`, up to a limit. If this server became the primary, they would
    ///   need that WAL for streaming or rewinding. WAL retained for any other member is released. A
    ///   standby retains the same WAL as its upstream. `cascaded` gives the WAL positions of
    ///   members that stream from a standby.
    /// - It reverts any user changes to settings that the node manages.
    ///
    /// **If it fails or is canceled**, the work may be incomplete. **Idempotent.**
    fn maintain(
        &self,
        members: &BTreeSet<NodeId>,
        cascaded: &BTreeMap<NodeId, Lsn>,
    ) -> impl Future<Output = Result<(), PostgresError>> + Send;

    /// Starts a checkpoint without waiting for it. Clients can keep writing during the checkpoint,
    /// and a subsequent shutdown will be faster. [`Observation::checkpointing`] shows whether the
    /// checkpoint is still running.
    ///
    /// - **If canceled**, the checkpoint may continue.
    /// - **Idempotent.**
    fn checkpoint(&self) -> impl Future<Output = Result<(), PostgresError>> + Send;

    /// Deletes the old data directories and WAL that were retained during base backups and rewinds.
    /// The deletion runs in the background. **Idempotent.**
    fn purge(&self) -> impl Future<Output = Result<(), PostgresError>> + Send;

    /// Performs one step of a major upgrade. `epoch` is the last epoch on the old version.
    ///
    /// **If it fails or is canceled**, either the old or the new data directory is in use, and
    /// that directory is complete. [`Observation::second_directory`] shows which one it is.
    /// `UpgradeWork::KeepOld` restores the old directory.
    fn upgrade(
        &self,
        work: &UpgradeWork,
        epoch: Epoch,
    ) -> impl Future<Output = Result<(), PostgresError>> + Send;

    /// Lets clients connect.
    ///
    /// - **Not durable across a restart:** a primary always starts with clients locked out.
    /// - **If canceled**, clients may or may not be able to connect.
    /// - **Idempotent.**
    fn accept_clients(&self) -> impl Future<Output = Result<(), PostgresError>> + Send;

    /// Extends the commit fence's lease. PostgreSQL may serve clients until the lease expires.
    /// After that, its sessions wait for the next lease. New logins wait as well, but are refused
    /// after `logins_wait_until`. The lease is honored only if this server is the primary for
    /// `epoch`.
    ///
    /// - **If canceled**, either the old or the new lease is in effect.
    /// - **Idempotent.** Delayed calls are also harmless, because an earlier expiry time is
    ///   ignored.
    fn extend_lease(
        &self,
        epoch: Epoch,
        until: Moment,
        logins_wait_until: Moment,
    ) -> impl Future<Output = Result<(), PostgresError>> + Send;

    /// Makes the commit fence hold back commits for the rest of `epoch`, whatever leases follow,
    /// and even if the node restarts. This never waits for the server or a disk. See
    /// [`Observation::has_stopped_commits`].
    fn stop_commits(&self, epoch: Epoch);

    /// Appends any missing history entries to the event log in the database. This works only on a
    /// primary that is accepting clients.
    ///
    /// - **When it returns**, the log contains every entry exactly once, with the same durability
    ///   as any acknowledged commit.
    /// - **If canceled**, some of the missing entries may have been appended, oldest first.
    /// - **Idempotent.**
    fn record_history(
        &self,
        history: &RecentHistory,
    ) -> impl Future<Output = Result<(), PostgresError>> + Send;

    /// Stops the server.
    ///
    /// A `Fast` stop waits for the standbys and may never return, in which case the caller
    /// escalates to `Immediate`. Implementations must not rely on `pg_control`, which can say "shut
    /// down" while the server is still running.
    ///
    /// - **When it returns**, all server processes have exited, so no commit can be acknowledged.
    /// - **If canceled**, the server may still be stopping.
    /// - **Idempotent**, including when the server is already stopped.
    fn stop(&self, how: StopMode) -> impl Future<Output = Result<(), PostgresError>> + Send;
}
