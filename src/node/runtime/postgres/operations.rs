//! Runs PostgreSQL operations one at a time.
//!
//! A stop request bypasses the queue and runs immediately. Queued operations fail, and the running
//! operation makes no further calls to PostgreSQL. Once the stop succeeds, the running operation is
//! canceled.
//!
//! All of this happens in a single task. An earlier operation therefore cannot reach PostgreSQL
//! once a stop has been issued, even on a multi-threaded runtime.

use std::collections::VecDeque;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use openraft_rt::AsyncRuntime;
use pg_replica_protocol::diagnostic;
use pg_replica_protocol::ha::{Operation, OperationResult};
use pg_replica_protocol::ids::{ActionId, Epoch};
use pg_replica_protocol::postgres::{Check, Outcome, PostgresError};
use pg_replica_protocol::rules::Rules;
use tokio::sync::mpsc;

use crate::env::Postgres;

/// Capacity of the operation queue. The core issues one operation at a time, possibly followed by a
/// stop, so a full queue means that PostgreSQL is hung. Operations that do not fit in the queue
/// fail.
pub(crate) const QUEUED_OPERATIONS_MAX: usize = 32;
const DISK_CHECK_LIMIT: Duration = Duration::from_secs(4);
/// Used only by the `sync-after-promote` mutant. This is how long a new primary accepts writes
/// without synchronous standbys.
const UNSAFE_WRITES_FOR: Duration = Duration::from_millis(500);

/// An operation that the core has asked for.
pub(crate) struct QueuedOperation {
    pub(crate) id: ActionId,
    pub(crate) epoch: Epoch,
    pub(crate) operation: Operation,
}

type FinishedOperation = (ActionId, Outcome<OperationResult>);
type OperationFuture = Pin<Box<dyn Future<Output = FinishedOperation> + Send>>;

/// Tracks queued, running and recently finished operations.
pub(crate) struct OperationQueue<P, Rt> {
    /// `None` on a witness.
    postgres: Option<P>,
    rules: Rules,
    /// Incremented by every stop, so that a running operation can detect that it has been
    /// interrupted.
    generation: Arc<AtomicU64>,
    waiting: VecDeque<QueuedOperation>,
    running: Option<OperationFuture>,
    stops: Vec<OperationFuture>,
    /// Results that `next` has not returned yet.
    ended: VecDeque<FinishedOperation>,
    runtime: std::marker::PhantomData<fn() -> Rt>,
}

impl<P: Postgres, Rt: AsyncRuntime> OperationQueue<P, Rt> {
    pub(crate) fn new(postgres: Option<P>, rules: Rules) -> Self {
        Self {
            postgres,
            rules,
            generation: Arc::default(),
            waiting: VecDeque::new(),
            running: None,
            stops: Vec::new(),
            ended: VecDeque::new(),
            runtime: std::marker::PhantomData,
        }
    }

    /// Returns the next result; `None` once the sender of `incoming` is dropped.
    pub(crate) async fn next(
        &mut self,
        incoming: &mut mpsc::Receiver<QueuedOperation>,
    ) -> Option<FinishedOperation> {
        poll_fn(|context| self.poll_next(incoming, context)).await
    }

    fn poll_next(
        &mut self,
        incoming: &mut mpsc::Receiver<QueuedOperation>,
        context: &mut Context<'_>,
    ) -> Poll<Option<FinishedOperation>> {
        loop {
            #[cfg(feature = "sim")]
            self.assert_consistent();
            // Read all new operations first, in case one of them is a stop request.
            let closed = loop {
                match incoming.poll_recv(context) {
                    Poll::Ready(Some(queued)) => self.enqueue(queued),
                    Poll::Ready(None) => break true,
                    Poll::Pending => break false,
                }
            };
            if let Some(ended) = self.ended.pop_front() {
                return Poll::Ready(Some(ended));
            }
            if closed {
                return Poll::Ready(None);
            }
            let progressed =
                self.poll_stops(context) || self.poll_running(context) || self.start_next();
            if !progressed {
                #[cfg(feature = "sim")]
                assert!(self.waiting.is_empty() || self.is_busy(), "an operation is stuck");
                return Poll::Pending;
            }
        }
    }

    #[cfg(feature = "sim")]
    fn assert_consistent(&self) {
        let is_stop = |queued: &QueuedOperation| matches!(queued.operation, Operation::Stop(_));
        assert!(!self.waiting.iter().any(is_stop), "a stop operation must never be queued");
        // IDs reflect the order in which the core issued the operations.
        let ended = self.ended.iter().map(|it| it.0);
        let waiting = self.waiting.iter().map(|it| it.id);
        assert!(ended.chain(waiting).is_sorted_by(|a, b| a < b), "operations are out of order");
    }

    fn is_busy(&self) -> bool {
        self.running.is_some() || !self.stops.is_empty()
    }

    fn enqueue(&mut self, queued: QueuedOperation) {
        if !matches!(queued.operation, Operation::Stop(_)) {
            self.waiting.push_back(queued);
            return;
        }
        self.generation.fetch_add(1, Ordering::SeqCst);
        let interrupted = self
            .waiting
            .drain(..)
            .map(|queued| (queued.id, Outcome::Failed(interrupted_by_stop())));
        self.ended.extend(interrupted);
        let stop = self.call_postgres(queued);
        self.stops.push(stop);
    }

    /// Polls the stop requests that are in progress. When a stop succeeds, the interrupted
    /// operation is canceled.
    fn poll_stops(&mut self, context: &mut Context<'_>) -> bool {
        let ready = self.stops.iter_mut().enumerate().find_map(|(at, stop)| {
            match stop.as_mut().poll(context) {
                Poll::Ready(ended) => Some((at, ended)),
                Poll::Pending => None,
            }
        });
        let Some((at, ended)) = ready else { return false };
        drop(self.stops.remove(at));
        if matches!(ended.1, Outcome::Done(_)) {
            self.running = None;
            // Earlier stops are superseded.
            drop(self.stops.drain(..at));
        }
        self.ended.push_back(ended);
        true
    }

    fn poll_running(&mut self, context: &mut Context<'_>) -> bool {
        let Some(running) = &mut self.running else { return false };
        let Poll::Ready(ended) = running.as_mut().poll(context) else { return false };
        self.running = None;
        self.ended.push_back(ended);
        true
    }

    fn start_next(&mut self) -> bool {
        if self.is_busy() {
            return false;
        }
        let Some(queued) = self.waiting.pop_front() else { return false };
        self.running = Some(self.call_postgres(queued));
        true
    }

    fn call_postgres(&self, queued: QueuedOperation) -> OperationFuture {
        let QueuedOperation { id, epoch, operation } = queued;
        let postgres = self.postgres.clone();
        let rules = self.rules;
        let generation = self.generation.clone();
        let own = self.generation.load(Ordering::SeqCst);
        let is_interrupted = move || generation.load(Ordering::SeqCst) != own;
        Box::pin(async move {
            let result = perform::<Rt>(postgres, rules, epoch, &operation, is_interrupted).await;
            (id, outcome_of(result))
        })
    }
}

/// Executes one operation, which may involve several calls. `is_interrupted` returns whether a stop
/// has been issued since the operation started.
async fn perform<Rt: AsyncRuntime>(
    postgres: Option<impl Postgres>,
    rules: Rules,
    epoch: Epoch,
    operation: &Operation,
    is_interrupted: impl Fn() -> bool,
) -> Result<OperationResult, PostgresError> {
    let Some(postgres) = postgres else {
        let is_stop = matches!(operation, Operation::Stop(_));
        return if is_stop { Ok(OperationResult::Plain) } else { Err(no_postgres()) };
    };
    let result = call::<Rt>(&postgres, rules, epoch, operation, is_interrupted).await;
    let Err(why) = &result else { return result };
    if !operation.tests_directory() || !rules.check_disk_after_failure() {
        return result;
    }
    // PostgreSQL reports some consequences of a full disk as internal errors, just like corruption.
    let disk_failure = match Rt::timeout(DISK_CHECK_LIMIT, postgres.check(&Check::Disk)).await {
        Ok(Ok(())) => return result,
        Ok(Err(failure)) => failure.sentence(&Check::Disk),
        Err(_) => "the disk is not responding".into(),
    };
    Err(PostgresError::Disk(diagnostic!("{} ({})", disk_failure, why)))
}

async fn call<Rt: AsyncRuntime>(
    postgres: &impl Postgres,
    rules: Rules,
    epoch: Epoch,
    operation: &Operation,
    is_interrupted: impl Fn() -> bool,
) -> Result<OperationResult, PostgresError> {
    match operation {
        Operation::Initdb(cluster) => _ = postgres.initdb(*cluster, epoch).await?,
        Operation::BaseBackup(sources) => postgres.base_backup(sources).await?,
        Operation::Rewind(source) => {
            return postgres.rewind(source).await.map(OperationResult::Rewound);
        }
        Operation::Start(how) => postgres.start(how).await?,
        Operation::Promote(sync) if !rules.set_sync_before_promote() => {
            postgres.promote(epoch).await?;
            postgres.accept_clients().await?;
            Rt::sleep(UNSAFE_WRITES_FOR).await;
            postgres.set_sync_standbys(sync).await?;
        }
        Operation::Promote(sync) => {
            // Synchronous replication must be in effect before the first write.
            postgres.set_sync_standbys(sync).await?;
            if is_interrupted() {
                return Err(interrupted_by_stop());
            }
            postgres.promote(epoch).await?;
        }
        Operation::Follow(upstream) => postgres.follow(upstream).await?,
        Operation::Detach => postgres.detach().await?,
        Operation::SetSyncStandbys(sync) => postgres.set_sync_standbys(sync).await?,
        Operation::Checkpoint => postgres.checkpoint().await?,
        Operation::AcceptClients => postgres.accept_clients().await?,
        Operation::SetParameters(parameters) => postgres.set_parameters(parameters).await?,
        Operation::ReleaseReplay => postgres.release_replay().await?,
        Operation::Upgrade(work) => postgres.upgrade(work, epoch).await?,
        Operation::Purge => postgres.purge().await?,
        Operation::Stop(how) => postgres.stop(*how).await?,
    }
    Ok(OperationResult::Plain)
}

fn interrupted_by_stop() -> PostgresError {
    PostgresError::Transient("interrupted because PostgreSQL is being stopped".into())
}

pub(super) fn no_postgres() -> PostgresError {
    PostgresError::Permanent("this member is a witness and has no PostgreSQL".into())
}

/// Converts a call's result into the outcome that the core expects.
pub(crate) fn outcome_of<T>(result: Result<T, PostgresError>) -> Outcome<T> {
    match result {
        Ok(value) => Outcome::Done(value),
        Err(why) if why.outcome_unknown() => Outcome::Unknown,
        Err(why) => Outcome::Failed(why),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};
    use std::task::Waker;

    use parking_lot::Mutex;
    use pg_replica_protocol::ids::{ClusterId, Lsn, Moment, NodeId, SystemId};
    use pg_replica_protocol::postgres::{
        Check, CheckFailure, Observation, RewindReport, StartMode, StopMode, SyncStandbys, Upstream,
    };

    use super::*;
    use crate::event_log::RecentHistory;

    type Runtime = openraft_rt_tokio::TokioRuntime;

    /// A mock that records its calls. `start` and `set_sync_standbys` block until `release` is
    /// called, and a fast stop never returns.
    #[derive(Clone, Default)]
    struct RecordingPostgres(Arc<Mutex<(Vec<&'static str>, bool)>>);

    impl RecordingPostgres {
        fn record(&self, call: &'static str) {
            self.0.lock().0.push(call);
        }

        fn calls(&self) -> Vec<&'static str> {
            self.0.lock().0.clone()
        }

        fn release(&self) {
            self.0.lock().1 = true;
        }

        async fn wait(&self) {
            poll_fn(|_| {
                let free = self.0.lock().1;
                if free { Poll::Ready(()) } else { Poll::Pending }
            })
            .await;
        }
    }

    impl Postgres for RecordingPostgres {
        async fn observe(&self) -> Result<Observation, PostgresError> {
            Err(interrupted_by_stop())
        }
        async fn initdb(&self, _: ClusterId, _: Epoch) -> Result<SystemId, PostgresError> {
            Err(interrupted_by_stop())
        }
        async fn base_backup(&self, _: &[Upstream]) -> Result<(), PostgresError> {
            Err(interrupted_by_stop())
        }
        async fn rewind(&self, _: &Upstream) -> Result<RewindReport, PostgresError> {
            Err(interrupted_by_stop())
        }
        async fn start(&self, _: &StartMode) -> Result<(), PostgresError> {
            self.record("start");
            self.wait().await;
            Ok(())
        }
        async fn promote(
            &self,
            _: Epoch,
        ) -> Result<pg_replica_protocol::postgres::TimelineOrigin, PostgresError> {
            self.record("promote");
            Err(interrupted_by_stop())
        }
        async fn follow(&self, _: &Upstream) -> Result<(), PostgresError> {
            Ok(())
        }
        async fn check(&self, _: &Check) -> Result<(), CheckFailure> {
            Ok(())
        }
        async fn release_replay(&self) -> Result<(), PostgresError> {
            self.record("release_replay");
            Ok(())
        }
        async fn detach(&self) -> Result<(), PostgresError> {
            self.record("detach");
            Ok(())
        }
        async fn set_sync_standbys(&self, _: &SyncStandbys) -> Result<(), PostgresError> {
            self.record("set sync");
            self.wait().await;
            Ok(())
        }
        async fn set_parameters(
            &self,
            _: &std::collections::BTreeMap<String, String>,
        ) -> Result<(), PostgresError> {
            Ok(())
        }
        async fn maintain(
            &self,
            _: &BTreeSet<NodeId>,
            _: &BTreeMap<NodeId, Lsn>,
        ) -> Result<(), PostgresError> {
            Ok(())
        }
        async fn checkpoint(&self) -> Result<(), PostgresError> {
            Ok(())
        }
        async fn upgrade(
            &self,
            _: &pg_replica_protocol::postgres::UpgradeWork,
            _: Epoch,
        ) -> Result<(), PostgresError> {
            Ok(())
        }
        async fn purge(&self) -> Result<(), PostgresError> {
            Ok(())
        }
        async fn accept_clients(&self) -> Result<(), PostgresError> {
            Ok(())
        }
        fn stop_commits(&self, _: Epoch) {}

        async fn extend_lease(&self, _: Epoch, _: Moment, _: Moment) -> Result<(), PostgresError> {
            Ok(())
        }
        async fn record_history(&self, _: &RecentHistory) -> Result<(), PostgresError> {
            Ok(())
        }
        async fn stop(&self, how: StopMode) -> Result<(), PostgresError> {
            self.record("stop");
            if how == StopMode::Fast {
                std::future::pending::<()>().await;
            }
            Ok(())
        }
    }

    struct Fixture {
        postgres: RecordingPostgres,
        queue: OperationQueue<RecordingPostgres, Runtime>,
        sender: mpsc::Sender<QueuedOperation>,
        receiver: mpsc::Receiver<QueuedOperation>,
        next: u64,
    }

    impl Fixture {
        fn new() -> Self {
            let postgres = RecordingPostgres::default();
            let (sender, receiver) = mpsc::channel(QUEUED_OPERATIONS_MAX);
            let queue = OperationQueue::new(Some(postgres.clone()), Rules::ALL_KEPT);
            Self { postgres, queue, sender, receiver, next: 0 }
        }

        fn add(&mut self, operation: Operation) -> &mut Self {
            self.next += 1;
            let operation = QueuedOperation { id: ActionId(self.next), epoch: Epoch(1), operation };
            assert!(self.sender.try_send(operation).is_ok());
            self
        }

        /// Runs the queue until it blocks. Returns each finished operation's ID and whether it
        /// succeeded.
        fn run(&mut self) -> Vec<(u64, bool)> {
            let mut context = Context::from_waker(Waker::noop());
            let mut all = Vec::new();
            while let Poll::Ready(Some((id, outcome))) =
                self.queue.poll_next(&mut self.receiver, &mut context)
            {
                all.push((id.0, matches!(outcome, Outcome::Done(_))));
            }
            all
        }
    }

    fn start() -> Operation {
        Operation::Start(StartMode::Standby { upstream: None })
    }

    #[test]
    fn an_operation_before_a_stop_never_reaches_postgres_after_it() {
        let mut fixture = Fixture::new();
        fixture.add(start()).add(Operation::Stop(StopMode::Immediate));
        assert_eq!(fixture.run(), [(1, false), (2, true)]);
        assert_eq!(fixture.postgres.calls(), ["stop"]);
    }

    #[test]
    fn a_stop_during_a_promotion_prevents_its_remaining_calls() {
        let mut fixture = Fixture::new();
        fixture.add(Operation::Promote(SyncStandbys::default()));
        assert_eq!(fixture.run(), []);
        fixture.postgres.release();
        fixture.add(Operation::Stop(StopMode::Fast));
        assert_eq!(fixture.run(), [(1, false)]);
        assert_eq!(
            fixture.postgres.calls(),
            ["set sync", "stop"],
            "PostgreSQL must not be promoted after the stop"
        );
    }

    #[test]
    fn on_a_witness_only_a_stop_succeeds() {
        let mut fixture =
            Fixture { queue: OperationQueue::new(None, Rules::ALL_KEPT), ..Fixture::new() };
        assert_eq!(fixture.add(start()).run(), [(1, false)]);
        assert_eq!(fixture.add(Operation::Stop(StopMode::Fast)).run(), [(2, true)]);
    }

    #[test]
    fn operations_run_one_at_a_time() {
        let mut fixture = Fixture::new();
        fixture.add(start()).add(Operation::Detach);
        assert_eq!(fixture.run(), []);
        assert_eq!(fixture.postgres.calls(), ["start"]);
        fixture.postgres.release();
        assert_eq!(fixture.run(), [(1, true), (2, true)]);
        assert_eq!(fixture.postgres.calls(), ["start", "detach"]);
    }

    #[test]
    fn an_operation_that_hangs_is_dropped_after_a_stop() {
        let mut fixture = Fixture::new();
        fixture.add(start()).run();
        fixture.add(Operation::Stop(StopMode::Fast)).run();
        fixture.add(Operation::Stop(StopMode::Immediate));
        assert_eq!(fixture.run(), [(3, true)]);
        fixture.add(Operation::Detach);
        assert_eq!(fixture.run(), [(4, true)], "the next operation can run");
        assert_eq!(fixture.postgres.calls(), ["start", "stop", "stop", "detach"]);
    }
}
