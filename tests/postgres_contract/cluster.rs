//! What a test case can do with a cluster besides the operations of the contract, and the steps
//! that many cases begin with.

use std::future::Future;
use std::time::Duration;

use pg_replica_node::env::Postgres;
use pg_replica_protocol::ids::{ClusterId, Epoch, NodeId};
use pg_replica_protocol::postgres::{
    Observation, PostgresError, StartMode, SyncStandbys, Upstream,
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

/// Some hosts with a PostgreSQL server each, and clients. The hosts are numbered from 1.
pub(crate) trait TestCluster: Send + Sync {
    type Server: Postgres;

    fn server(&self, node: u64) -> Self::Server;

    /// The address at which other members reach the server.
    fn address(&self, node: u64) -> String;

    /// Writes one row to the server.
    fn write(
        &self,
        node: u64,
        row: u64,
        limit: Duration,
    ) -> impl Future<Output = WriteResult> + Send;

    /// Gives the server a lease of this epoch that ends after `span`.
    fn extend_lease(
        &self,
        node: u64,
        epoch: Epoch,
        span: Duration,
    ) -> impl Future<Output = ()> + Send;

    /// The rows that a client reads from the server, in order.
    fn rows(&self, node: u64) -> impl Future<Output = Vec<u64>> + Send;

    /// The numbers of the entries in the event log of the server, in order.
    fn events(&self, node: u64) -> impl Future<Output = Vec<u64>> + Send;

    /// Makes a standby receive WAL without replaying it, until it is restarted.
    fn pause_replay(&self, node: u64) -> impl Future<Output = ()> + Send;

    /// Freezes the startup process of a standby, so that a promotion does not complete, or thaws
    /// it.
    fn freeze_startup_process(&self, node: u64, frozen: bool) -> impl Future<Output = ()> + Send;

    /// Kills a detached standby during its promotion, at the step `at`.
    fn interrupt_promotion(
        &self,
        node: u64,
        epoch: Epoch,
        at: InterruptedPromotion,
    ) -> impl Future<Output = ()> + Send;

    /// Gives a standby without an upstream the history of another server's newest timeline, but no
    /// WAL of it, as if its stream had broken off.
    fn receive_history(&self, node: u64, from: u64) -> impl Future<Output = ()> + Send;

    /// Does the same, and gives the standby the first file of that timeline with only a half of the
    /// WAL that it copies from the previous timeline.
    fn receive_incomplete_first_file(
        &self,
        node: u64,
        from: u64,
    ) -> impl Future<Output = ()> + Send;

    /// Freezes the checkpointer, which decides whether commits wait for standbys, or thaws it.
    fn freeze_checkpointer(&self, node: u64, frozen: bool) -> impl Future<Output = ()> + Send;

    /// Clears `synchronous_standby_names`, as a superuser could.
    fn clear_sync_standbys(&self, node: u64) -> impl Future<Output = ()> + Send;

    /// Sets `synchronous_commit` so that commits do not wait for standbys, as a superuser could.
    fn weaken_commits(&self, node: u64) -> impl Future<Output = ()> + Send;

    /// Kills the server's process of one client connection.
    fn kill_session(&self, node: u64) -> impl Future<Output = ()> + Send;

    /// Freezes every process of a server.
    fn freeze_server(&self, node: u64) -> impl Future<Output = ()> + Send;

    /// Adds so much latency to a server's connections that a stream takes more than a second to
    /// begin.
    fn make_distant(&mut self, node: u64) -> impl Future<Output = ()> + Send;

    /// Replaces the node process. The server keeps running.
    fn restart_node(&mut self, node: u64);

    /// Makes rewinds of `node` to `source` fail after they have begun to copy, or work again.
    fn break_rewinds(&self, node: u64, source: u64, broken: bool);

    /// Makes a server remove all WAL that it need not retain.
    fn recycle_wal(&self, node: u64) -> impl Future<Output = ()> + Send;

    fn sleep(&self, span: Duration) -> impl Future<Output = ()> + Send;
}

/// How long a client waits for the result of a write.
pub(crate) const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a case waits for a state that has to come.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a case waits for something that must not happen.
pub(crate) const SHORT_TIME: Duration = Duration::from_millis(700);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(crate) fn sync(epoch: u64, confirmations: u32, standbys: &[u64]) -> SyncStandbys {
    let standbys = standbys.iter().copied().map(NodeId).collect();
    SyncStandbys { epoch: Epoch(epoch), confirmations, standbys }
}

pub(crate) fn upstream(cluster: &impl TestCluster, node: u64, epoch: u64) -> Upstream {
    Upstream { node: NodeId(node), address: cluster.address(node), epoch: Epoch(epoch) }
}

/// Observes the server until the condition is true. `condition` is for the error message.
pub(crate) async fn wait_until(
    cluster: &impl TestCluster,
    node: u64,
    condition: &str,
    is_true: impl Fn(&Observation) -> bool,
) -> Observation {
    let mut waited = Duration::ZERO;
    loop {
        let seen = cluster.server(node).observe().await;
        if let Ok(seen) = &seen
            && is_true(seen)
        {
            return seen.clone();
        }
        assert!(waited < WAIT_TIMEOUT, "n{node} never {condition}: {seen:?}");
        cluster.sleep(POLL_INTERVAL).await;
        waited += POLL_INTERVAL;
    }
}

/// Reads from the server until it has exactly these rows.
pub(crate) async fn wait_for_rows(cluster: &impl TestCluster, node: u64, expected: &[u64]) {
    let mut waited = Duration::ZERO;
    loop {
        let rows = cluster.rows(node).await;
        if rows == expected {
            return;
        }
        assert!(waited < WAIT_TIMEOUT, "n{node} has the rows {rows:?}, expected {expected:?}");
        cluster.sleep(POLL_INTERVAL).await;
        waited += POLL_INTERVAL;
    }
}

/// Creates a database cluster and starts its primary in epoch 1, open to clients.
pub(crate) async fn bootstrap(cluster: &impl TestCluster, node: u64, sync: SyncStandbys) {
    let epoch = Epoch(1);
    cluster.server(node).initdb(ClusterId(1), epoch).await.unwrap();
    cluster.server(node).start(&StartMode::Primary { epoch, sync }).await.unwrap();
    cluster.server(node).accept_clients().await.unwrap();
}

/// Copies the primary and waits until the new standby streams.
pub(crate) async fn add_standby(cluster: &impl TestCluster, node: u64, primary: u64, epoch: u64) {
    let server = cluster.server(node);
    server.base_backup(&[upstream(cluster, primary, epoch)]).await.unwrap();
    server.start(&StartMode::Standby { upstream: None }).await.unwrap();
    follow(cluster, node, primary, epoch).await;
}

/// A primary, n1, and a standby, n2, which both have one row.
pub(crate) async fn bootstrap_pair(cluster: &impl TestCluster) {
    bootstrap(cluster, 1, SyncStandbys::default()).await;
    add_standby(cluster, 2, 1, 1).await;
    assert_eq!(cluster.write(1, 1, WRITE_TIMEOUT).await, WriteResult::Acknowledged);
    wait_for_rows(cluster, 2, &[1]).await;
}

/// The same with a second standby, n3.
pub(crate) async fn bootstrap_three(cluster: &impl TestCluster) {
    bootstrap_pair(cluster).await;
    add_standby(cluster, 3, 1, 1).await;
    wait_for_rows(cluster, 3, &[1]).await;
}

/// Repeats an operation while its error is transient. Returns how often it failed. An operation
/// that has to query the upstream fails until that has answered.
pub(crate) async fn retry<F>(cluster: &impl TestCluster, mut operation: impl FnMut() -> F) -> u32
where
    F: Future<Output = Result<(), PostgresError>>,
{
    let mut failed = 0;
    while let Err(why) = operation().await {
        assert!(why.is_transient() && failed < 20, "{why}");
        failed += 1;
        cluster.sleep(POLL_INTERVAL).await;
    }
    failed
}

/// Changes some of the cluster's parameters on one server, and keeps the others.
pub(crate) async fn change_parameters(
    cluster: &impl TestCluster,
    node: u64,
    changes: &[(&str, &str)],
) {
    let server = cluster.server(node);
    let mut parameters = server.observe().await.unwrap().parameters;
    parameters.extend(changes.iter().map(|(name, value)| ((*name).into(), (*value).into())));
    retry(cluster, || server.set_parameters(&parameters)).await;
}

/// Starts a stopped standby with this upstream.
pub(crate) async fn start_with_upstream(
    cluster: &impl TestCluster,
    node: u64,
    upstream: &Upstream,
) {
    let mode = StartMode::Standby { upstream: Some(upstream.clone()) };
    let server = cluster.server(node);
    retry(cluster, || server.start(&mode)).await;
}

/// Makes a standby follow the primary, and waits until both report the stream.
pub(crate) async fn follow(cluster: &impl TestCluster, node: u64, primary: u64, epoch: u64) {
    let (server, source) = (cluster.server(node), upstream(cluster, primary, epoch));
    retry(cluster, || server.follow(&source)).await;
    let is_streaming = |seen: &Observation| {
        seen.receiver.is_some_and(|r| r.upstream == NodeId(primary) && r.epoch == Epoch(epoch))
    };
    wait_until(cluster, node, "streams", is_streaming).await;
    let is_attached = |seen: &Observation| {
        seen.attached_standbys.iter().any(|s| s.node == NodeId(node) && s.epoch == Epoch(epoch))
    };
    wait_until(cluster, primary, "has the standby", is_attached).await;
}

/// Makes a standby the primary of a new epoch.
pub(crate) async fn promote(cluster: &impl TestCluster, node: u64, epoch: u64) {
    cluster.server(node).detach().await.unwrap();
    cluster.server(node).promote(Epoch(epoch)).await.unwrap();
    cluster.server(node).accept_clients().await.unwrap();
}
