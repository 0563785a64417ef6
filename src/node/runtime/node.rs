//! The event loop of a node: wait for an event, let the core decide, start the actions that it
//! returns.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, select};
use openraft_rt::AsyncRuntime;
use parking_lot::Mutex;
use pg_replica_protocol::control::ControlState;
use pg_replica_protocol::ha::{Action, Core, Event, RaftView, RequestId};
use pg_replica_protocol::ids::{Moment, Term, UnixTime};
use tokio::sync::{Semaphore, mpsc};

use crate::env::{Clock, Guard, ReplyTo};
use crate::refusal_log::RefusalLog;

use super::context::{NodeContext, NodeInput};
use super::postgres::{
    GuardCommand, QUEUED_OPERATIONS_MAX, QueuedOperation, WrittenHistory, await_end_of_postgres,
    drive_guard, drive_postgres, maintain_postgres, record_history,
};
use super::questions::bootstrap::{self, BootstrapError};
use super::questions::recoveries::{self, Recoveries};
use super::questions::{moved_members, standing};
use super::raft::{OpenError, RaftHandle};
use super::recover::DatabaseCopy;
use super::wire::{MemberReport, Response};
use super::{NodeConfig, NodeEnv, Observer, serve};

/// How many events may wait for the loop. If the queue is full, the host is overloaded, and the
/// senders wait.
const INBOX_MAX: usize = 1_024;

/// How many commands may wait for the guard. During one lease there are fewer heartbeats than this,
/// so a guard that is this far behind does not work, and the leases behind the commands are not
/// used.
const GUARD_COMMANDS_MAX: usize = 32;

/// How long to wait for Raft to shut down. Long enough for a slow sync.
const SHUTDOWN_LIMIT: Duration = Duration::from_secs(1);

/// Why a node ended.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The Raft store cannot be used.
    #[error("cannot start: {0}")]
    Open(#[from] OpenError),
    /// This member cannot take part in the cluster.
    #[error("cannot start: {0}")]
    Bootstrap(#[from] BootstrapError),
    /// The Raft store failed while the node was running.
    #[error("the Raft store failed and the node has to stop; a primary stops when its lease ends")]
    StoreFailed,
    /// A recovery has replaced the Raft group. The caller runs the node again, as after a crash.
    #[error("a majority was declared lost, and the node begins again with a new Raft store")]
    Recovered,
}

/// Where to send the core's answer to a request.
pub(super) enum PendingReply<E: NodeEnv> {
    /// To another member, whose heartbeat it was.
    Remote(ReplyTo<Response<E::Rt>>),
    /// Back to the core, because it was this member's own heartbeat.
    Own { sent: Moment },
    /// To an operator.
    Operator(ReplyTo<Response<E::Rt>>),
}

/// Stops all tasks of the node when it is dropped.
struct StopTasksOnDrop(Arc<Semaphore>);

impl Drop for StopTasksOnDrop {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// The state of the loop.
pub(super) struct Node<E: NodeEnv> {
    pub(super) context: Arc<NodeContext<E>>,
    pub(super) pending_replies: BTreeMap<RequestId, PendingReply<E>>,
    pub(super) guard_commands: mpsc::Sender<GuardCommand>,
    pub(super) queued_operations: mpsc::Sender<QueuedOperation>,
    next_request: u64,
}

/// Runs a node until it fails. All of its tasks have ended when this returns.
///
/// If the future is dropped, the tasks end soon, but not at once: Raft's own tasks end after all
/// others. To simulate a crash, kill the process instead.
pub async fn run<E: NodeEnv>(
    env: E,
    config: NodeConfig,
    observer: Arc<dyn Observer>,
) -> Result<(), RunError> {
    let config = Arc::new(config);
    let raft = RaftHandle::open(&env, config.clone(), observer.clone()).await?;
    raft.begin_asking();
    let (inbox, events) = mpsc::channel(INBOX_MAX);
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
        recoveries: Recoveries::default(),
        ended,
    });
    let error = run_loop(&context, events).await;
    drop(ending);
    // A disk that hangs must not keep the node running.
    let _ = E::Rt::timeout(SHUTDOWN_LIMIT, context.raft.shutdown()).await;
    Err(error)
}

fn start_tasks<E: NodeEnv>(context: &Arc<NodeContext<E>>) -> Node<E> {
    context.spawn(serve::serve(context.clone()));
    context.spawn(bootstrap::bootstrap_cluster(context.clone()));
    context.spawn(standing::keep_standing(context.clone()));
    context.spawn(watch_raft(context.clone()));
    context.spawn(recoveries::keep_asking(context.clone()));
    moved_members::look_for_all(context);

    let (guard_commands, commands) = mpsc::channel(GUARD_COMMANDS_MAX);
    context.spawn(drive_guard(context.clone(), commands));
    let (queued_operations, operations) = mpsc::channel(QUEUED_OPERATIONS_MAX);
    context.spawn(drive_postgres(context.clone(), operations));
    context.spawn(maintain_postgres(context.clone()));
    context.spawn(await_end_of_postgres(context.clone()));
    context.spawn(record_history(context.clone()));
    context.spawn(context.raft.clone().save_primary_positions());

    let pending_replies = BTreeMap::new();
    Node {
        context: context.clone(),
        pending_replies,
        guard_commands,
        queued_operations,
        next_request: 0,
    }
}

/// Starts all tasks and runs the loop. Returns the error that ended it.
async fn run_loop<E: NodeEnv>(
    context: &Arc<NodeContext<E>>,
    mut events: mpsc::Receiver<NodeInput<E>>,
) -> RunError {
    let mut core = Core::new(context.config.node, context.config.rules);
    let mut node = start_tasks(context);
    let mut actions = Vec::new();
    if is_other_cluster(context, &context.raft.control()) {
        return other_cluster_error(context, &context.raft.control()).into();
    }
    // The core first gets what the node knew before a restart: the control state and the guard's
    // deadline.
    node.step(&mut core, Event::Control(context.raft.control()), &mut actions).await;
    let armed = match context.env.guard() {
        Some(guard) => guard.armed().await.ok().flatten(),
        None => None,
    };
    node.step(&mut core, Event::Started { armed }, &mut actions).await;
    loop {
        let event = match next_input(context, &mut events, &core).await {
            None => Event::Wake,
            Some(NodeInput::Event(event)) => {
                if let Event::Control(control) = &*event {
                    // Several tasks send the control state, so an older one can arrive later.
                    if control.version <= core.control().version {
                        continue;
                    }
                    if is_other_cluster(context, control) {
                        return other_cluster_error(context, control).into();
                    }
                }
                *event
            }
            Some(NodeInput::Heartbeat { report, ask, reply }) => {
                context.note_written_history(&report);
                let request = node.add_pending_reply(PendingReply::Remote(reply));
                Event::Heartbeat { request, report, ask }
            }
            Some(NodeInput::Reports { reply }) => {
                reply.send(reports_of(&core, context.env.clock().now()));
                continue;
            }
            Some(NodeInput::OperatorRequest { operator_request, reply }) => {
                let request = node.add_pending_reply(PendingReply::Operator(reply));
                Event::OperatorRequest { request, operator_request }
            }
            Some(NodeInput::DatabaseCopy { reply }) => {
                let _ = reply.send(database_copy(&core));
                continue;
            }
            Some(NodeInput::Fatal(error)) => return error,
        };
        node.step(&mut core, event, &mut actions).await;
    }
}

/// Whether the cluster in the control state is not the one that this node is configured for.
fn is_other_cluster<E: NodeEnv>(context: &NodeContext<E>, control: &ControlState) -> bool {
    !control.cluster.is_empty() && control.cluster != context.config.cluster
}

fn other_cluster_error<E: NodeEnv>(
    context: &NodeContext<E>,
    control: &ControlState,
) -> BootstrapError {
    let (own, found) = (context.config.cluster.clone(), control.cluster.clone());
    BootstrapError::OtherCluster { own, found }
}

fn database_copy(core: &Core) -> DatabaseCopy {
    let seen = core.postgres();
    let replayed_ms = seen.and_then(|seen| seen.server?.replayed_ms);
    DatabaseCopy {
        position: seen.and_then(|it| it.position()),
        last_commit: replayed_ms.map(UnixTime),
    }
}

fn reports_of<Rt: AsyncRuntime + Send + Sync>(core: &Core, now: Moment) -> Response<Rt> {
    let Some(reports) = core.reports(now) else {
        return Response::Refused("this member is not the Raft leader".into());
    };
    let heard = reports.into_values().map(|(report, age)| MemberReport {
        report,
        age_ms: u64::try_from(age.as_millis()).unwrap_or(u64::MAX),
    });
    Response::Reports { heard: heard.collect(), obstacle: core.obstacle() }
}

async fn next_input<E: NodeEnv>(
    context: &NodeContext<E>,
    events: &mut mpsc::Receiver<NodeInput<E>>,
    core: &Core,
) -> Option<NodeInput<E>> {
    let Some(wake) = core.next_wake() else { return events.recv().await };
    if let Ok(input) = events.try_recv() {
        return Some(input);
    }
    let input = pin!(events.recv());
    let sleep = pin!(context.env.clock().sleep_until(wake));
    match select(input, sleep).await {
        Either::Left((input, _)) => input,
        Either::Right(((), _)) => None,
    }
}

impl<E: NodeEnv> Node<E> {
    async fn step(&mut self, core: &mut Core, event: Event, actions: &mut Vec<Action>) {
        let now = self.context.env.clock().now();
        core.step(now, event.clone(), actions);
        self.context.observer.stepped(now, &event, actions, core);
        for action in actions.drain(..) {
            self.execute(action);
        }
    }

    /// Stores where to send the answer to a request, and returns the request's number.
    pub(super) fn add_pending_reply(&mut self, pending_replies: PendingReply<E>) -> RequestId {
        self.next_request += 1;
        let request = RequestId(self.next_request);
        self.pending_replies.insert(request, pending_replies);
        request
    }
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
            let _ = context.inbox.send(NodeInput::Fatal(RunError::StoreFailed)).await;
            return;
        }
    }
}

/// Waits until a new Raft leader has applied everything that was committed before its term. Only
/// then may it decide anything.
async fn await_readiness<E: NodeEnv>(context: Arc<NodeContext<E>>, term: Term) {
    loop {
        // A new cluster's first command can fail like any other, and nothing happens without it.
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
