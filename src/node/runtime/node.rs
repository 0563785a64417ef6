//! The node's event loop, which waits for an event, passes it to the core, and starts the resulting
//! actions.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, select};
use openraft_rt::AsyncRuntime;
use parking_lot::Mutex;
use pg_replica_protocol::ha::{Core, Event, RaftView, RequestId};
use pg_replica_protocol::ids::{Moment, Term, UnixTime, millis};
use tokio::sync::{Semaphore, mpsc};

use crate::env::{Clock, Guard, ReplyTo};
use crate::refusal_log::RefusalLog;

use super::context::{NodeContext, NodeInput};
use super::force_quorum::DatabaseCopy;
use super::polling::bootstrap::{self, BootstrapError};
use super::polling::forced_quorums::{self, ForcedQuorums};
use super::polling::links::{self, Links};
use super::polling::{identity, moved_members, peer_discovery};
use super::postgres::{
    GuardCommand, QUEUED_OPERATIONS_MAX, QueuedOperation, WrittenHistory, await_end_of_postgres,
    drive_guard, drive_postgres, maintain_postgres, record_history,
};
use super::raft::{OpenError, RaftHandle};
use super::wire::{MemberReport, Response};
use super::{NodeConfig, NodeEnv, Observer, serve};

/// Capacity of the event queue. If the host is overloaded and the queue fills up, senders have to
/// wait.
const INBOX_MAX: usize = 1_024;

/// Capacity of the guard's command queue. This exceeds the number of heartbeats per lease period,
/// so a full queue means that the guard is stuck. If a lease renewal cannot be queued, the node
/// does not use that lease.
const GUARD_COMMANDS_MAX: usize = 32;

/// How long to wait for Raft to shut down, allowing for one slow fsync.
const SHUTDOWN_LIMIT: Duration = Duration::from_secs(1);

/// The reason why a node stopped running.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The Raft store cannot be used.
    #[error("could not start: {0}")]
    Open(#[from] OpenError),
    /// This member cannot take part in the cluster.
    #[error("could not start: {0}")]
    Bootstrap(#[from] BootstrapError),
    /// The Raft store failed while the node was running.
    #[error(
        "the Raft store failed, so pg_replica must exit; if this member is the primary, \
         PostgreSQL will stop when its lease expires"
    )]
    StoreFailed,
    /// A forced quorum has replaced the Raft group. The caller must restart the node, as it would
    /// after a crash.
    #[error("a quorum was forced, so pg_replica is restarting with a new Raft store")]
    QuorumForced,
}

/// Cancels all the node's tasks when dropped.
struct StopTasksOnDrop(Arc<Semaphore>);

impl Drop for StopTasksOnDrop {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// State owned exclusively by the event loop.
pub(super) struct NodeLoop<E: NodeEnv> {
    pub(super) context: Arc<NodeContext<E>>,
    core: Core,
    /// The reply channel for each request that the core has yet to answer.
    pending_replies: BTreeMap<RequestId, ReplyTo<Response>>,
    last_request: RequestId,
    pub(super) guard_commands: mpsc::Sender<GuardCommand>,
    pub(super) queued_operations: mpsc::Sender<QueuedOperation>,
}

/// Runs a node until it fails. All its tasks have stopped by the time this returns.
///
/// Dropping the future also stops the tasks, but not immediately. Raft's internal tasks stop last.
/// To simulate a crash, kill the process instead.
pub async fn run<E: NodeEnv>(
    env: E,
    config: NodeConfig,
    observer: Arc<dyn Observer>,
) -> Result<(), RunError> {
    let config = Arc::new(config);
    let raft = RaftHandle::open(&env, config.clone(), observer.clone()).await?;
    raft.begin_polling();
    let (inbox, inputs) = mpsc::channel(INBOX_MAX);
    let ended = Arc::new(Semaphore::new(0));
    let ending = StopTasksOnDrop(ended.clone());
    let context = Arc::new(NodeContext {
        env,
        config,
        raft,
        inbox,
        observer,
        written_history: WrittenHistory::default(),
        refusals: RefusalLog::default(),
        senders: Mutex::default(),
        awaited: Mutex::default(),
        introduced: Mutex::default(),
        forced_quorums: ForcedQuorums::default(),
        links: Links::default(),
        ended,
    });
    let Err(error) = run_loop(&context, inputs).await;
    drop(ending);
    // A hung disk must not prevent the node from exiting.
    let _ = E::Rt::timeout(SHUTDOWN_LIMIT, context.raft.shutdown()).await;
    Err(error)
}

fn start_tasks<E: NodeEnv>(context: &Arc<NodeContext<E>>) -> NodeLoop<E> {
    peer_discovery::begin(context);
    context.spawn(serve::serve(context.clone()));
    context.spawn(bootstrap::bootstrap_cluster(context.clone()));
    context.spawn(identity::track_identity(context.clone()));
    context.spawn(watch_raft(context.clone()));
    context.spawn(forced_quorums::keep_polling(context.clone()));
    context.spawn(links::keep_pinging(context.clone()));
    moved_members::look_for_all(context);

    let (guard_commands, commands) = mpsc::channel(GUARD_COMMANDS_MAX);
    context.spawn(drive_guard(context.clone(), commands));
    let (queued_operations, operations) = mpsc::channel(QUEUED_OPERATIONS_MAX);
    context.spawn(drive_postgres(context.clone(), operations));
    context.spawn(maintain_postgres(context.clone()));
    context.spawn(await_end_of_postgres(context.clone()));
    context.spawn(record_history(context.clone()));
    context.spawn(context.raft.clone().save_primary_positions());

    NodeLoop {
        context: context.clone(),
        core: Core::new(context.config.node, context.config.rules),
        pending_replies: BTreeMap::new(),
        last_request: RequestId(0),
        guard_commands,
        queued_operations,
    }
}

/// Starts the background tasks and runs the event loop until a fatal error occurs.
async fn run_loop<E: NodeEnv>(
    context: &Arc<NodeContext<E>>,
    mut inputs: mpsc::Receiver<NodeInput>,
) -> Result<Infallible, RunError> {
    let mut node = start_tasks(context);
    // First give the core the state that survives a restart: the control state and the guard's
    // deadline.
    let control = context.raft.control();
    bootstrap::check_cluster(&context.config, &control)?;
    node.step(Event::Control(control));
    let armed = match context.env.guard() {
        Some(guard) => guard.armed().await.ok().flatten(),
        None => None,
    };
    node.step(Event::Started { armed });
    loop {
        match next_input(context, &mut inputs, node.core.next_wake()).await {
            None => node.step(Event::Wake),
            Some(input) => node.take(input)?,
        }
    }
}

/// Waits for the next input, or returns `None` if the core's timer (`wake`) fires first.
async fn next_input<E: NodeEnv>(
    context: &NodeContext<E>,
    inputs: &mut mpsc::Receiver<NodeInput>,
    wake: Option<Moment>,
) -> Option<NodeInput> {
    let Some(wake) = wake else { return inputs.recv().await };
    if let Ok(input) = inputs.try_recv() {
        return Some(input);
    }
    match select(pin!(inputs.recv()), pin!(context.env.clock().sleep_until(wake))).await {
        Either::Left((input, _)) => input,
        Either::Right(((), _)) => None,
    }
}

impl<E: NodeEnv> NodeLoop<E> {
    fn take(&mut self, input: NodeInput) -> Result<(), RunError> {
        match input {
            NodeInput::Event(event) => {
                if let Event::Control(control) = &*event {
                    // Several tasks send the control state, so versions can arrive out of order.
                    if control.version <= self.core.control().version {
                        return Ok(());
                    }
                    bootstrap::check_cluster(&self.context.config, control)?;
                }
                self.step(*event);
            }
            NodeInput::Heartbeat { report, ask, reply } => {
                self.context.note_written_history(&report);
                let request = self.await_answer(reply);
                self.step(Event::Heartbeat { request, report, ask });
            }
            NodeInput::MemberRequest { member_request, reply } => {
                let request = self.await_answer(reply);
                self.step(Event::MemberRequest { request, member_request });
            }
            NodeInput::Reports { reply } => {
                reply.send(reports_of(&self.core, self.context.env.clock().now()));
            }
            NodeInput::DatabaseCopy { reply } => {
                let now = self.context.env.clock().now();
                _ = reply.send(database_copy(&self.core, now));
            }
            NodeInput::Fatal(error) => return Err(error),
        }
        Ok(())
    }

    fn step(&mut self, event: Event) {
        #[cfg(feature = "sim")]
        self.assert_consistent();
        let now = self.context.env.clock().now();
        let mut actions = Vec::new();
        self.core.step(now, event.clone(), &mut actions);
        self.context.observer.stepped(now, &event, &actions, &self.core);
        for action in actions {
            self.execute(action);
        }
        #[cfg(feature = "sim")]
        self.assert_consistent();
    }

    #[cfg(feature = "sim")]
    fn assert_consistent(&self) {
        let core = &self.core;
        let raft = &self.context.raft;
        // I8: the core must act only on state that will survive a restart.
        assert!(core.control().version <= raft.control().version, "the core is ahead of the store");
        assert!(core.raft().term <= raft.term(), "the core's term is ahead of Raft's term");
    }

    /// Registers a reply channel, and returns the request ID that the core will use to respond.
    pub(super) fn await_answer(&mut self, reply: ReplyTo<Response>) -> RequestId {
        self.last_request.0 += 1;
        self.pending_replies.insert(self.last_request, reply);
        self.last_request
    }

    /// Sends the core's answer to a request.
    pub(super) fn answer(&mut self, request: RequestId, response: Response) {
        #[cfg(feature = "sim")]
        assert!(
            self.pending_replies.contains_key(&request),
            "the response has no matching request"
        );
        if let Some(reply) = self.pending_replies.remove(&request) {
            reply.send(response);
        }
    }
}

fn database_copy(core: &Core, now: Moment) -> DatabaseCopy {
    let seen = core.postgres();
    let replayed_ms = seen.and_then(|seen| seen.server?.replayed_ms);
    DatabaseCopy {
        position: seen.and_then(|it| it.position()),
        last_commit: replayed_ms.map(UnixTime),
        primary_silent_ms: core.primary_last_seen().map(|at| millis(now.since(at))),
    }
}

fn reports_of(core: &Core, now: Moment) -> Response {
    let Some(reports) = core.reports(now) else {
        return Response::Refused("this member is not the Raft leader".into());
    };
    let heard = reports.into_values().map(|(report, age)| MemberReport {
        report,
        age_ms: u64::try_from(age.as_millis()).unwrap_or(u64::MAX),
    });
    Response::Reports { heard: heard.collect(), blocker: core.write_blocker() }
}

/// Sends an event to the core when the control state or the state of Raft changes.
async fn watch_raft<E: NodeEnv>(context: Arc<NodeContext<E>>) {
    let mut reported = RaftView::default();
    let mut ready: Option<Term> = None;
    loop {
        let control = context.raft.control();
        context.send_event(Event::Control(control)).await;
        let view = context.raft.view();
        if view != reported {
            reported = view.clone();
            context.send_event(Event::Raft(view.clone())).await;
        }
        if view.leads && ready != Some(view.term) {
            ready = Some(view.term);
            context.spawn(await_readiness(context.clone(), view.term));
        }
        if !context.raft.changed().await {
            return context.send(NodeInput::Fatal(RunError::StoreFailed)).await;
        }
    }
}

/// Waits until a new Raft leader has applied everything committed in earlier terms. Until then, the
/// leader's decisions could be based on stale state.
async fn await_readiness<E: NodeEnv>(context: Arc<NodeContext<E>>, term: Term) {
    loop {
        // Keep retrying the bootstrap command, because a new cluster cannot make progress without
        // it.
        if context.raft.confirm().await == Some(term)
            && bootstrap::propose_bootstrap(&context).await
        {
            context.send_event(Event::Control(context.raft.control())).await;
            context.send_event(Event::LeadershipReady { term }).await;
            return;
        }
        let view = context.raft.view();
        if !view.leads || view.term != term {
            return;
        }
        let heartbeat = Duration::from_millis(context.config.raft_heartbeat_ms);
        E::Rt::sleep(heartbeat).await;
    }
}
