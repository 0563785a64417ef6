//! Helpers for cluster operations that are not part of the contract, and setup steps shared by many
//! test cases.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, select};
use pg_replica_node::env::Postgres;
use pg_replica_protocol::control::Timing;
use pg_replica_protocol::ids::{ClusterId, Epoch, NodeId};
use pg_replica_protocol::postgres::{
    Observation, PostgresError, StartMode, StopMode, SyncStandbys, Upstream,
};
use sim_core::postgres::InterruptedPromotion;

/// The outcome of writing a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteResult {
    Acknowledged,
    /// The server refused the row or the connection.
    Refused,
    /// No answer in time, or the server ended the session before it answered.
    Unknown,
}

/// How long a client waits for the result of a write.
pub(crate) const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a case waits for a state that has to come.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a case waits for something that must not happen.
pub(crate) const SHORT_TIME: Duration = Duration::from_millis(700);
/// For how long after the end of a lease logins wait for its renewal.
pub(crate) const LOGIN_WAIT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(crate) const DETACHED: StartMode = StartMode::Standby { upstream: None };

/// The start of an asynchronous primary of this epoch.
pub(crate) fn as_primary(epoch: u64) -> StartMode {
    StartMode::Primary { epoch: Epoch(epoch), sync: SyncStandbys::default() }
}

pub(crate) fn sync(epoch: u64, confirmations: u32, standbys: &[u64]) -> SyncStandbys {
    let standbys = standbys.iter().copied().map(NodeId).collect();
    SyncStandbys { epoch: Epoch(epoch), confirmations, standbys }
}

/// Some hosts with a PostgreSQL server each, and clients. The hosts are numbered from 1.
pub(crate) trait TestCluster {
    type Server: Postgres;

    fn server(&self, node: u64) -> Self::Server;

    /// The address at which other members reach the server.
    fn address(&self, node: u64) -> String;

    /// Writes one row to the server.
    async fn write(&self, node: u64, row: u64, limit: Duration) -> WriteResult;

    /// Gives the server a lease of this epoch that ends after `span`. Logins then wait for
    /// [`LOGIN_WAIT`].
    async fn extend_lease(&self, node: u64, epoch: Epoch, span: Duration);

    /// The rows that a client reads from the server, in order.
    async fn rows(&self, node: u64) -> Vec<u64>;

    /// The numbers of the entries in the event log of the server, in order.
    async fn events(&self, node: u64) -> Vec<u64>;

    /// Makes a standby receive WAL without replaying it, until it is restarted.
    async fn pause_replay(&self, node: u64);

    /// Freezes the startup process of a standby, so that a promotion does not complete, or thaws
    /// it.
    async fn freeze_startup_process(&self, node: u64, frozen: bool);

    /// Kills a detached standby during its promotion, at the step `at`.
    async fn interrupt_promotion(&self, node: u64, epoch: Epoch, at: InterruptedPromotion);

    /// Gives a standby without an upstream the history of another server's newest timeline, but no
    /// WAL of it, as if its stream had broken off.
    async fn receive_history(&self, node: u64, from: u64);

    /// Does the same, and gives the standby the first file of that timeline with only a half of the
    /// WAL that it copies from the previous timeline.
    async fn receive_incomplete_first_file(&self, node: u64, from: u64);

    /// Freezes the checkpointer, which decides whether commits wait for standbys, or thaws it.
    async fn freeze_checkpointer(&self, node: u64, frozen: bool);

    /// Whether a promotion can end while the checkpointer is frozen.
    fn promotes_without_checkpointer(&self) -> bool {
        true
    }

    /// Clears `synchronous_standby_names`, as a superuser could.
    async fn clear_sync_standbys(&self, node: u64);

    /// Kills the server's process of one client connection.
    async fn kill_session(&self, node: u64);

    /// Freezes every process of a server.
    async fn freeze_server(&self, node: u64);

    /// Adds so much latency to a server's connections that a stream takes more than a second to
    /// begin.
    async fn make_distant(&mut self, node: u64);

    /// Replaces the node process. The server keeps running.
    fn restart_node(&mut self, node: u64);

    /// Makes rewinds of `node` to `source` fail after they have begun to copy, or work again.
    fn break_rewinds(&self, node: u64, source: u64, broken: bool);

    /// Makes a server remove all WAL that it need not retain.
    async fn recycle_wal(&self, node: u64);

    async fn sleep(&self, span: Duration);

    fn upstream(&self, node: u64, epoch: u64) -> Upstream {
        Upstream {
            node: NodeId(node),
            address: self.address(node),
            epoch: Epoch(epoch),
            is_forwarded: false,
            timeout: Timing::default().replication_timeout(),
        }
    }

    /// Observes the server until the condition is true. `condition` is for the error message.
    async fn wait_until(
        &self,
        node: u64,
        condition: &str,
        is_true: impl Fn(&Observation) -> bool,
    ) -> Observation {
        let mut waited = Duration::ZERO;
        loop {
            let seen = self.server(node).observe().await;
            if let Ok(seen) = &seen
                && is_true(seen)
            {
                return seen.clone();
            }
            assert!(waited < WAIT_TIMEOUT, "n{node} never {condition}: {seen:?}");
            self.sleep(POLL_INTERVAL).await;
            waited += POLL_INTERVAL;
        }
    }

    /// Reads from the server until it has exactly these rows.
    async fn wait_for_rows(&self, node: u64, expected: &[u64]) {
        let mut waited = Duration::ZERO;
        loop {
            let rows = self.rows(node).await;
            if rows == expected {
                return;
            }
            assert!(waited < WAIT_TIMEOUT, "n{node} has the rows {rows:?}, expected {expected:?}");
            self.sleep(POLL_INTERVAL).await;
            waited += POLL_INTERVAL;
        }
    }

    /// Creates a database cluster and starts its primary in epoch 1, open to clients.
    async fn bootstrap(&self, node: u64, sync: SyncStandbys) {
        let epoch = Epoch(1);
        self.server(node).initdb(ClusterId(1), epoch).await.unwrap();
        self.start_primary(node, &StartMode::Primary { epoch, sync }).await;
    }

    /// Copies the primary and waits until the new standby streams.
    async fn add_standby(&self, node: u64, primary: u64, epoch: u64) {
        self.server(node).base_backup(&[self.upstream(primary, epoch)]).await.unwrap();
        self.start_detached(node).await;
        self.follow(node, primary, epoch).await;
    }

    /// A primary, n1, and a standby, n2, which both have one row.
    async fn bootstrap_pair(&self) {
        self.bootstrap_with_standbys(&[2]).await;
        self.commit(1, 1).await;
        self.wait_for_rows(2, &[1]).await;
    }

    /// The same with a second standby, n3.
    async fn bootstrap_three(&self) {
        self.bootstrap_pair().await;
        self.add_standby(3, 1, 1).await;
        self.wait_for_rows(3, &[1]).await;
    }

    /// Repeats an operation while its error is transient. Returns how often it failed. An operation
    /// that has to query the upstream fails until that has answered.
    async fn retry<F>(&self, mut operation: impl FnMut() -> F) -> u32
    where
        F: Future<Output = Result<(), PostgresError>>,
    {
        let mut failed = 0;
        while let Err(why) = operation().await {
            assert!(why.is_transient() && failed < 20, "{why}");
            failed += 1;
            self.sleep(POLL_INTERVAL).await;
        }
        failed
    }

    /// Changes some of the cluster's parameters on one server, and keeps the others.
    async fn change_parameters(&self, node: u64, changes: &[(&str, &str)]) {
        let server = self.server(node);
        let mut parameters = server.observe().await.unwrap().parameters;
        parameters.extend(changes.iter().map(|(name, value)| ((*name).into(), (*value).into())));
        self.retry(|| server.set_parameters(&parameters)).await;
    }

    /// Starts a stopped standby with this upstream.
    async fn start_with_upstream(&self, node: u64, upstream: &Upstream) {
        let mode = StartMode::Standby { upstream: Some(upstream.clone()) };
        let server = self.server(node);
        self.retry(|| server.start(&mode)).await;
    }

    /// Makes a standby follow the primary, and waits until both report the stream.
    async fn follow(&self, node: u64, primary: u64, epoch: u64) {
        let (server, source) = (self.server(node), self.upstream(primary, epoch));
        self.retry(|| server.follow(&source)).await;
        let is_streaming = |seen: &Observation| {
            seen.receiver.is_some_and(|r| r.upstream == NodeId(primary) && r.epoch == Epoch(epoch))
        };
        self.wait_until(node, "streams", is_streaming).await;
        let is_attached = |seen: &Observation| {
            seen.attached_standbys.iter().any(|s| s.node == NodeId(node) && s.epoch == Epoch(epoch))
        };
        self.wait_until(primary, "has the standby", is_attached).await;
    }

    /// Makes a standby the primary of a new epoch.
    async fn promote(&self, node: u64, epoch: u64) {
        self.server(node).detach().await.unwrap();
        self.server(node).promote(Epoch(epoch)).await.unwrap();
        self.server(node).accept_clients().await.unwrap();
    }

    /// Writes a row, which has to be acknowledged.
    async fn commit(&self, node: u64, row: u64) {
        let result = self.write(node, row, WRITE_TIMEOUT).await;
        assert_eq!(result, WriteResult::Acknowledged, "row {row} on n{node}");
    }

    /// Starts a stopped standby without an upstream.
    async fn start_detached(&self, node: u64) {
        self.server(node).start(&DETACHED).await.unwrap();
    }

    /// Starts a stopped primary, and opens it to clients.
    async fn start_primary(&self, node: u64, mode: &StartMode) {
        self.server(node).start(mode).await.unwrap();
        self.server(node).accept_clients().await.unwrap();
    }

    /// Waits until a standby has replayed the WAL that it has.
    async fn wait_for_flush_lsn(&self, node: u64) -> Observation {
        self.wait_until(node, "knows its flush LSN", |seen| seen.flush_lsn.is_some()).await
    }

    /// An asynchronous primary, n1, and these standbys. They have no rows.
    async fn bootstrap_with_standbys(&self, standbys: &[u64]) {
        self.bootstrap(1, SyncStandbys::default()).await;
        for standby in standbys {
            self.add_standby(*standby, 1, 1).await;
        }
    }

    /// n2 is the primary of epoch 2, and n1, which is stopped, has the row 100 of its own.
    async fn diverge(&self, stop: StopMode) {
        self.bootstrap_pair().await;
        self.promote(2, 2).await;
        self.commit(1, 100).await;
        self.server(1).stop(stop).await.unwrap();
    }

    /// The result of `future`; `None` if it takes longer than `limit`.
    async fn within<T>(&self, limit: Duration, future: impl Future<Output = T>) -> Option<T> {
        match select(pin!(future), pin!(self.sleep(limit))).await {
            Either::Left((result, _)) => Some(result),
            Either::Right(_) => None,
        }
    }
}
