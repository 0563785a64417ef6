//! The PostgreSQL server of this host, as the operations that a node may ask for.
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

/// The PostgreSQL server of this host.
///
/// The node calls one operation at a time, with two exceptions. `observe`, `ended`, `check`,
/// `maintain` and `record_history` may be called at any time. `stop` may be called while another
/// operation runs, and then that operation fails.
pub trait Postgres: Clone + Send + Sync + 'static {
    /// Returns the state of the server. Changes nothing. A server that does not answer within
    /// `OBSERVE_TIMEOUT` is reported as `Process::Hung`.
    ///
    /// The fields are read in this order: `sync`, `receiver`, `flush_lsn`. Two conclusions depend
    /// on it. If `sync` is in force, `flush_lsn` includes every commit that was acknowledged before
    /// it was. If there is no receiver, `flush_lsn` includes everything that this standby ever
    /// confirmed.
    fn observe(&self) -> impl Future<Output = Result<Observation, PostgresError>> + Send;

    /// Returns when the server that `observe` has seen last ends, for whatever reason. This saves
    /// the time until the next observation; nothing may depend on it.
    fn ended(&self) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }

    /// Tries something that clients or a failover need. It writes no WAL, so an idle cluster stays
    /// idle, and it leaves nothing behind.
    ///
    /// It may never return: the caller cancels it. A sync that hangs cannot be cancelled, so the
    /// next check of the disk goes on waiting for the same sync.
    fn check(&self, check: &Check) -> impl Future<Output = Result<(), CheckFailure>> + Send;

    /// Reads the user's configuration files now, and names the first line that PostgreSQL would
    /// refuse. No operation depends on these files: each uses their last good version.
    fn broken_file(&self) -> impl Future<Output = Option<Diagnostic>> + Send {
        std::future::ready(None)
    }

    /// Runs `initdb`: creates a database in an empty data directory. Its first timeline belongs to
    /// `epoch`. The directory, and every copy of it, names `cluster` as its creator.
    ///
    /// - **When it returns**, the database is durable.
    /// - **If cancelled or interrupted**, the directory is still empty.
    /// - **A second call fails**, because the directory is not empty any more.
    fn initdb(
        &self,
        cluster: ClusterId,
        epoch: Epoch,
    ) -> impl Future<Output = Result<SystemId, PostgresError>> + Send;

    /// Replaces the data directory with a base backup, as a standby that is not started.
    ///
    /// The last of the `sources` is the primary, the others are standbys. If one of these streams
    /// from the primary, it is copied, which spares the primary.
    ///
    /// The old directory is retained at the very end. It is never deleted (I7).
    ///
    /// - **When it returns**, the new directory is durable.
    /// - **If cancelled or interrupted**, the old directory is unchanged.
    /// - **A second call** makes another base backup.
    fn base_backup(
        &self,
        sources: &[Upstream],
    ) -> impl Future<Output = Result<(), PostgresError>> + Send;

    /// Runs `pg_rewind`: takes the data directory of a stopped server back to the point where its
    /// history and that of `source` part, and makes it a standby.
    ///
    /// It first recovers a directory that crashed, and asks the source for a checkpoint. WAL that
    /// only this directory has is retained (I7). If the source writes during the rewind, the
    /// directory is not [`complete`](Observation::complete) afterwards.
    ///
    /// Do not call it if the two histories contain a timeline with the same number and different
    /// epochs. `pg_rewind` compares timelines by number only: it would find nothing to do, or
    /// rewind to the wrong point.
    ///
    /// - **When it returns**, the rewound directory is durable.
    /// - **If it fails or is cancelled**, [`Observation::unusable`] says what is left: the
    ///   directory as it was, one that needs another `rewind`, or one that needs a `base_backup`.
    /// - **A second call** finds nothing to rewind.
    fn rewind(
        &self,
        source: &Upstream,
    ) -> impl Future<Output = Result<RewindReport, PostgresError>> + Send;

    /// Starts a stopped server and waits until it is up. By then a primary has finished its
    /// recovery. A standby is consistent and may still be replaying WAL.
    ///
    /// Before the process exists, the upstream in the configuration is replaced durably with the
    /// given one, or removed. A standby also discards the history of timelines that it has no WAL
    /// of.
    ///
    /// If the server does not start with new parameters, it starts with its earlier ones, and the
    /// next `set_parameters` with the new ones fails.
    ///
    /// - **If cancelled**, the server may be running or not: observe it.
    /// - **A second call fails** while the server runs.
    /// - **With an upstream**, it may fail and continue in the background, as `follow` does.
    fn start(&self, how: &StartMode) -> impl Future<Output = Result<(), PostgresError>> + Send;

    /// Promotes a standby: it replays all WAL that it has received and starts a new timeline, which
    /// belongs to `epoch` and has the number `timeline_of_promotion`. Queries that hold up the
    /// replay are cancelled.
    ///
    /// The synchronous standbys that `set_sync_standbys` has set apply from the first write. If
    /// there are any, clients cannot connect until `accept_clients`. It fails while a WAL receiver
    /// runs or an upstream is configured: call `detach` first.
    ///
    /// The new timeline has to start where this standby's WAL ends. If the standby knows the
    /// history of another timeline, PostgreSQL could start elsewhere. The server is then restarted
    /// without that history and this call fails; call `set_sync_standbys` again before the next
    /// attempt.
    ///
    /// - **Durable:** the epoch, before PostgreSQL is asked to promote, so no crash can leave a
    ///   timeline without one. When it returns, the timeline is durable too.
    /// - **If cancelled**, the promotion may still complete later (see [`Observation::promoting`]).
    /// - **A second call** with the same epoch returns the same timeline. If a crash has
    ///   interrupted the promotion after that timeline was created, it fails with
    ///   [`PostgresError::Permanent`]: this standby can only be promoted in another epoch.
    fn promote(
        &self,
        epoch: Epoch,
    ) -> impl Future<Output = Result<TimelineOrigin, PostgresError>> + Send;

    /// Makes a running standby stream from `upstream`, under a name that contains the epoch.
    ///
    /// It returns when the configuration is in force. The stream starts once the WAL on this disk
    /// is replayed; `observe` then shows a receiver. If the standby knows the history of a timeline
    /// that the upstream does not have, the server is restarted without it, which takes as long as
    /// a recovery.
    ///
    /// Some questions to the upstream have to be answered first. This call does not wait for them
    /// longer than `observe` would, because no other operation can run meanwhile. It then fails,
    /// the questions continue in the background, and the next call for the same upstream picks them
    /// up.
    ///
    /// - **Not durable across a restart:** `start` sets the upstream again.
    /// - **If cancelled**, the standby may stream from `upstream`, or from no server.
    /// - **A second call** is harmless, but reconnects.
    fn follow(&self, upstream: &Upstream)
    -> impl Future<Output = Result<(), PostgresError>> + Send;

    /// Stops streaming: removes the upstream from the configuration and ends the WAL receiver. It
    /// does not wait for the replay.
    ///
    /// - **When it returns**, no receiver runs or can start, all WAL that was received is flushed,
    ///   and this standby confirms no more commits. The change of the configuration is durable.
    /// - **If cancelled**, the receiver may still run.
    /// - **Idempotent.**
    fn detach(&self) -> impl Future<Output = Result<(), PostgresError>> + Send;

    /// Removes what holds up the replay of a standby ([`Observation::replay_hold`]): it ends the
    /// queries that are in the way, resumes a paused replay, or turns a delay off until the next
    /// start. A server that has paused itself, because its parameters are too low, shuts down
    /// instead; the next `start` raises them.
    ///
    /// - **If cancelled**, the replay may go on or not.
    /// - **Idempotent.**
    fn release_replay(&self) -> impl Future<Output = Result<(), PostgresError>> + Send;

    /// Sets the synchronous standbys and waits until they are in force.
    ///
    /// PostgreSQL's own settings do not prove that: sessions and WAL senders decide by copies of
    /// `synchronous_standby_names`, which they update later. On a primary this can take as long as
    /// its disk is busy. On a standby it is quick.
    ///
    /// - **When it returns**, every commit waits for these standbys. `observe` reports them from
    ///   then on, not earlier.
    /// - **If cancelled**, either the old or the new standbys are in force, or a setting under
    ///   which no commit is acknowledged.
    /// - **Idempotent.**
    fn set_sync_standbys(
        &self,
        sync: &SyncStandbys,
    ) -> impl Future<Output = Result<(), PostgresError>> + Send;

    /// Sets the cluster's PostgreSQL parameters. Parameters from an earlier call that are not in
    /// `parameters` are removed.
    ///
    /// If PostgreSQL rejects a value, the call fails, and that parameter keeps its previous value.
    /// The other parameters are still set.
    ///
    /// - **When it returns**, the parameters are durable. A running server uses them, except those
    ///   in `pending_restart` of [`Observation::details`].
    /// - **If cancelled**, either the old or the new parameters are set.
    /// - **Idempotent.**
    fn set_parameters(
        &self,
        parameters: &BTreeMap<String, String>,
    ) -> impl Future<Output = Result<(), PostgresError>> + Send;

    /// What has to be done regularly, at any time:
    ///
    /// - It keeps the WAL that `members` would need to stream from this server, or to be rewound to
    ///   it, if it became the primary. WAL that was kept for others is released. A standby keeps
    ///   what its upstream keeps at that moment. There is a limit to how much WAL is kept.
    ///   The `cascaded` members stream from a standby, and have WAL up to these LSNs.
    /// - It restores settings that only the node may change, if a user has changed them.
    ///
    /// **If it fails or is cancelled**, some of this may not be done. **A second call is
    /// harmless.**
    fn maintain(
        &self,
        members: &BTreeSet<NodeId>,
        cascaded: &BTreeMap<NodeId, Lsn>,
    ) -> impl Future<Output = Result<(), PostgresError>> + Send;

    /// Begins a checkpoint and returns soon. A shutdown has less to write after it, and clients can
    /// write in the meantime. [`Observation::checkpointing`] tells when it has ended.
    ///
    /// - **If cancelled**, the checkpoint may go on.
    /// - **Idempotent.**
    fn checkpoint(&self) -> impl Future<Output = Result<(), PostgresError>> + Send;

    /// Begins to delete the data directories and WAL that base backups and rewinds have moved
    /// aside, and returns. **Idempotent.**
    fn purge(&self) -> impl Future<Output = Result<(), PostgresError>> + Send;

    /// Takes a step of a major upgrade that ends `epoch`.
    ///
    /// **If it fails or is cancelled**, one complete directory is in use, and
    /// [`Observation::second_directory`] says which. `UpgradeWork::KeepOld` restores the old one.
    fn upgrade(
        &self,
        work: &UpgradeWork,
        epoch: Epoch,
    ) -> impl Future<Output = Result<(), PostgresError>> + Send;

    /// Lets clients connect.
    ///
    /// - **Not durable across a restart:** a primary starts without clients.
    /// - **If cancelled**, clients may or may not be able to connect.
    /// - **Idempotent.**
    fn accept_clients(&self) -> impl Future<Output = Result<(), PostgresError>> + Send;

    /// Tells the commit fence until when PostgreSQL may acknowledge commits. Only a lease of the
    /// epoch in which the server is the primary counts. Without a commit fence, nothing happens.
    ///
    /// - **If cancelled**, either the old or the new lease is in force.
    /// - **Idempotent.** So is a late one: an earlier end of the lease changes
    ///   nothing.
    fn extend_lease(
        &self,
        epoch: Epoch,
        until: Moment,
    ) -> impl Future<Output = Result<(), PostgresError>> + Send;

    /// Appends to the event log in the database what that lacks of the cluster's history. Only a
    /// primary that accepts clients can do it.
    ///
    /// - **When it returns**, the log has every entry once, as safely as any acknowledged commit.
    /// - **If cancelled**, it may have some of the missing entries, the oldest first.
    /// - **Idempotent.**
    fn record_history(
        &self,
        history: &RecentHistory,
    ) -> impl Future<Output = Result<(), PostgresError>> + Send;

    /// Stops the server.
    ///
    /// A `Fast` stop waits for the standbys and may never return. The caller then calls it again
    /// with `Immediate`. The control file is no proof: it may say "shut down" while the process
    /// still runs.
    ///
    /// - **When it returns**, no process of the server exists, so no commit can be acknowledged.
    /// - **If cancelled**, the server may still be stopping.
    /// - **A second call is harmless**, and so is one for a stopped server.
    fn stop(&self, how: StopMode) -> impl Future<Output = Result<(), PostgresError>> + Send;
}
