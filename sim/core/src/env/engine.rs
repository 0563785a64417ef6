//! The simulation engine, which provides time, tasks and processes.
//!
//! The default engine is madsim. The turmoil world uses tokio with a paused clock instead, and runs
//! each node on its own turmoil host with the production runtime. Everything else (PostgreSQL,
//! guards, clients, faults and checks) runs on the operator's host.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::future::{Future, pending, poll_fn};
use std::sync::{Arc, Mutex};
use std::task::{Poll, Waker};
use std::time::Duration;

use futures_util::future::{AbortHandle, BoxFuture, abortable};
use madsim::runtime::Handle;
use madsim::task::NodeId as MadsimNode;
use madsim::time::TimeHandle;
use pg_replica_protocol::ids::NodeId;
use turmoil::Sim;

use crate::env::clock::HostClock;
use crate::env::endpoint::Endpoint;
use crate::env::fabric::LinkFault;
use crate::env::rt;
use crate::streams::{Stream, lock};

/// More virtual time than any plan takes.
const LONGEST_RUN: Duration = Duration::from_hours(24);
/// The highest latency between turmoil hosts. Most packets take less than a quarter of it.
const LATENCY_MAX: Duration = Duration::from_millis(4);

/// How many connection attempts wait for a server. There are many after a long partition.
const BACKLOG: usize = 100_000;

/// A change that turmoil allows only between two of its steps.
type Change = Box<dyn FnOnce(&mut Sim<'static>)>;
/// What a process does.
type Software = BoxFuture<'static, ()>;

thread_local! {
    /// The simulation that turmoil runs in this thread. `None`: madsim runs it.
    static TURMOIL: RefCell<Option<Turmoil>> = const { RefCell::new(None) };
}

#[derive(Default)]
struct Turmoil {
    /// The runtime of the operator's host.
    runtime: Option<tokio::runtime::Handle>,
    nodes: BTreeMap<NodeId, NodeHost>,
    /// Whether packets on a blocked link arrive when it opens, or are lost.
    keeps_packets: bool,
    /// The blocked directions between hosts.
    blocked: BTreeSet<(Endpoint, Endpoint)>,
    /// The links whose blocks have changed since the last step.
    changed_links: BTreeSet<(Endpoint, Endpoint)>,
    /// Other changes to make after the current step.
    changes: Vec<Change>,
}

/// The turmoil host of a node. Without a process it still answers, like a kernel.
#[derive(Default)]
struct NodeHost {
    /// How many processes have run on it.
    processes: u32,
    /// The process to start next.
    next: Option<Software>,
}

/// A process that can be killed alone.
#[derive(Clone)]
pub(crate) enum Process {
    Madsim(MadsimNode),
    Host(NodeId),
    /// Tasks on the operator's turmoil host.
    Tasks(Arc<Mutex<Tasks>>),
}

/// Tasks that are paused and killed together.
#[derive(Default)]
pub(crate) struct Tasks {
    handles: Vec<AbortHandle>,
    is_paused: bool,
    /// The tasks to wake up at the end of the pause.
    waiting: Vec<Waker>,
}

/// Whether turmoil runs this simulation.
#[must_use]
pub(crate) fn is_turmoil() -> bool {
    TURMOIL.with_borrow(Option::is_some)
}

/// The virtual time since the simulation began. `None` outside of a simulation.
#[must_use]
pub(crate) fn elapsed() -> Option<Duration> {
    if is_turmoil() {
        return turmoil::sim_elapsed();
    }
    TimeHandle::try_current().map(|time| time.elapsed())
}

/// Starts a task in the process of the caller.
#[allow(clippy::disallowed_methods, reason = "turmoil's tasks are tokio's")]
pub fn spawn(future: impl Future<Output = ()> + Send + 'static) -> AbortHandle {
    let (future, handle) = abortable(future);
    if is_turmoil() {
        drop(tokio::spawn(future));
    } else {
        drop(madsim::task::spawn(future));
    }
    handle
}

/// Runs a simulation on turmoil until it ends. `nodes` are the nodes that it may create.
///
/// With an even seed, a link that is blocked in both directions keeps what is sent until it opens.
/// TCP has the same effect, because it sends lost segments again. With an odd seed everything that
/// is sent over a blocked link is lost for good. Turmoil's TCP does not repeat it, so the
/// connection hangs until one of its ends gives up.
pub(crate) fn run_on_turmoil<T: 'static>(
    seed: u64,
    nodes: impl Iterator<Item = NodeId>,
    simulation: impl Future<Output = T> + 'static,
) -> T {
    let mut sim = turmoil::Builder::new()
        .rng_seed(seed)
        .simulation_duration(LONGEST_RUN)
        .min_message_latency(Duration::ZERO)
        .max_message_latency(LATENCY_MAX)
        .tcp_capacity(BACKLOG)
        .build();
    let keeps_packets = seed.is_multiple_of(2);
    TURMOIL.set(Some(Turmoil { keeps_packets, ..Turmoil::default() }));
    let _reset = ResetOnDrop;
    for node in nodes {
        with_turmoil(|turmoil| turmoil.nodes.insert(node, NodeHost::default()));
        sim.host(node.to_string(), move || run_next_process(node));
    }
    // In each step, the hosts run in the order in which they were added. The operator's host is the
    // last: a kill takes effect after the step, and the killed node must not run in between.
    let (send, mut result) = tokio::sync::oneshot::channel();
    sim.client(Endpoint::Operator.to_string(), async move {
        let runtime = tokio::runtime::Handle::current();
        with_turmoil(|turmoil| turmoil.runtime = Some(runtime));
        // The receiver lives until the end of this function.
        let _ = send.send(simulation.await);
        Ok(())
    });
    let mut has_ended = false;
    while !has_ended {
        has_ended = sim.step().expect("no host returns an error, and no run is too long");
        make_changes(&mut sim);
    }
    result.try_recv().expect("the simulation has ended")
}

/// What a node's host runs after each start.
async fn run_next_process(node: NodeId) -> turmoil::Result {
    let (process, number) = with_turmoil(|turmoil| {
        let host = turmoil.nodes.get_mut(&node).expect("every host is known");
        (host.next.take(), host.processes)
    });
    if let Some(process) = process {
        process.await;
        // Drops the tasks that the process has left behind, unless the next process runs already.
        after_this_step(move |sim| {
            if with_turmoil(|turmoil| turmoil.nodes[&node].processes) == number {
                restart(sim, node);
            }
        });
    }
    pending().await
}

/// Makes all changes that were requested during a step.
fn make_changes(sim: &mut Sim<'static>) {
    let (links, changes) = with_turmoil(|turmoil| {
        (std::mem::take(&mut turmoil.changed_links), std::mem::take(&mut turmoil.changes))
    });
    // Links first: a crashed host must not be able to answer.
    for (a, b) in links {
        update_link(sim, a, b);
    }
    for change in changes {
        change(sim);
    }
}

/// The blocked directions of a link, and whether its packets arrive when it opens.
fn state_of_link(a: Endpoint, b: Endpoint) -> (Vec<(Endpoint, Endpoint)>, bool) {
    with_turmoil(|turmoil| {
        let is_blocked = |way: &(Endpoint, Endpoint)| turmoil.blocked.contains(way);
        let blocked: Vec<_> = [(a, b), (b, a)].into_iter().filter(is_blocked).collect();
        let keeps_packets = turmoil.keeps_packets && blocked.len() == 2;
        (blocked, keeps_packets)
    })
}

fn update_link(sim: &Sim<'static>, a: Endpoint, b: Endpoint) {
    let (blocked, keeps_packets) = state_of_link(a, b);
    sim.release(a.to_string(), b.to_string());
    if keeps_packets {
        sim.hold(a.to_string(), b.to_string());
        return;
    }
    for (from, to) in blocked {
        sim.partition_oneway(from.to_string(), to.to_string());
    }
}

/// Drops everything that runs on a node's host, and starts its next process, if there is one.
///
/// Tokio drops tasks in a request that no seed controls, and each would close its connections. So
/// nothing is sent meanwhile. The other ends notice it when they send something.
fn restart(sim: &mut Sim<'static>, node: NodeId) {
    let own = Endpoint::Host(node);
    let nodes = with_turmoil(|turmoil| turmoil.nodes.keys().copied().collect::<Vec<_>>());
    let others = nodes.into_iter().filter(|other| *other != node).map(Endpoint::Host);
    let open: Vec<_> =
        others.chain([Endpoint::Operator]).filter(|other| !state_of_link(own, *other).1).collect();
    for other in &open {
        sim.partition(own.to_string(), other.to_string());
    }
    sim.bounce(own.to_string());
    for other in open {
        update_link(sim, own, other);
    }
}

/// Switches back to madsim, even after a panic.
struct ResetOnDrop;

impl Drop for ResetOnDrop {
    fn drop(&mut self) {
        drop(TURMOIL.take());
    }
}

fn with_turmoil<T>(act: impl FnOnce(&mut Turmoil) -> T) -> T {
    TURMOIL.with_borrow_mut(|turmoil| act(turmoil.as_mut().expect("turmoil runs the simulation")))
}

fn after_this_step(change: impl FnOnce(&mut Sim<'static>) + 'static) {
    with_turmoil(|turmoil| turmoil.changes.push(Box::new(change)));
}

/// Whether turmoil has a link between these ends. Clients talk only to PostgreSQL, which is not on
/// turmoil's network.
fn is_turmoil_link(from: Endpoint, to: Endpoint) -> bool {
    is_turmoil() && [from, to].iter().all(|end| !matches!(end, Endpoint::Client(_)))
}

/// Blocks or opens one direction between two turmoil hosts.
pub(crate) fn set_blocked(from: Endpoint, to: Endpoint, is_blocked: bool) {
    if is_turmoil_link(from, to) {
        with_turmoil(|turmoil| {
            turmoil.changed_links.insert((from.min(to), from.max(to)));
            if is_blocked {
                turmoil.blocked.insert((from, to));
            } else {
                turmoil.blocked.remove(&(from, to));
            }
        });
    }
}

/// Sets the latency between two turmoil hosts, which is always the same in both directions.
pub(crate) fn set_latency(from: Endpoint, to: Endpoint, fault: LinkFault) {
    if is_turmoil_link(from, to) {
        after_this_step(move |sim| {
            let (from, to) = (from.to_string(), to.to_string());
            sim.set_link_latency(from.as_str(), to.as_str(), fault.extra);
            let longest = LATENCY_MAX + fault.extra + fault.jitter;
            sim.set_link_max_message_latency(from, to, longest);
        });
    }
}

/// Kills the process on a node's host, and starts the next one, if there is one.
fn replace_process(node: NodeId, next: Option<Software>) {
    after_this_step(move |sim| {
        with_turmoil(|turmoil| {
            let host = turmoil.nodes.get_mut(&node).expect("every host is known");
            host.processes += 1;
            host.next = next;
        });
        restart(sim, node);
    });
}

impl Process {
    /// The process of a node, which has network connections.
    pub(crate) fn of_node(node: NodeId) -> Self {
        if is_turmoil() { Self::Host(node) } else { Self::without_network(format!("{node}-node")) }
    }

    /// A process without network connections of its own. It does not run yet.
    pub(crate) fn without_network(name: String) -> Self {
        if is_turmoil() {
            return Self::Tasks(Arc::default());
        }
        let engine = Handle::current();
        let created = engine.create_node().name(name).build().id();
        engine.kill(created);
        Self::Madsim(created)
    }

    /// Gives the tasks of a madsim node a clock and a random stream. Tokio's runtime needs neither.
    pub(crate) fn bind(&self, clock: &HostClock, stream: &Stream) {
        if let Self::Madsim(node) = self {
            rt::bind(*node, clock.clone(), stream.clone());
        }
    }

    /// Starts the process without any task.
    pub(crate) fn start(&self) {
        if let Self::Madsim(node) = self {
            Handle::current().restart(*node);
        }
    }

    /// Spawns a task in the process. If the process does not run, the task is dropped. A turmoil
    /// host has only one task, which may spawn others.
    pub(crate) fn spawn(&self, task: Software) {
        match self {
            Self::Madsim(node) => {
                let node = Handle::current().get_node(*node).expect("madsim keeps every node");
                drop(node.spawn(task));
            }
            Self::Host(node) => replace_process(*node, Some(task)),
            Self::Tasks(tasks) => {
                let (task, handle) = abortable(pausable(task, tasks.clone()));
                lock(tasks).handles.push(handle);
                let runtime = with_turmoil(|turmoil| turmoil.runtime.clone());
                drop(runtime.expect("the operator's host runs").spawn(task));
            }
        }
    }

    /// Kills the process and drops its tasks.
    pub(crate) fn kill(&self) {
        match self {
            Self::Madsim(node) => {
                // Resumed first, so that paused tasks are dropped from the run queue and not while
                // madsim holds its lock.
                Handle::current().resume(*node);
                Handle::current().kill(*node);
            }
            Self::Host(node) => replace_process(*node, None),
            Self::Tasks(tasks) => {
                let ended = std::mem::take(&mut *lock(tasks));
                ended.handles.iter().for_each(AbortHandle::abort);
            }
        }
    }

    /// Pauses the process like SIGSTOP.
    pub(crate) fn pause(&self) {
        match self {
            Self::Madsim(node) => Handle::current().pause(*node),
            Self::Host(_) => unreachable!("turmoil cannot pause a host"),
            Self::Tasks(tasks) => lock(tasks).is_paused = true,
        }
    }

    /// Ends a pause.
    pub(crate) fn resume(&self) {
        match self {
            Self::Madsim(node) => Handle::current().resume(*node),
            Self::Host(_) => {}
            Self::Tasks(tasks) => {
                let mut tasks = lock(tasks);
                tasks.is_paused = false;
                tasks.waiting.drain(..).for_each(Waker::wake);
            }
        }
    }
}

/// A task that does nothing while its process is paused.
async fn pausable(mut task: Software, process: Arc<Mutex<Tasks>>) {
    poll_fn(|context| {
        let mut process = lock(&process);
        if process.is_paused {
            process.waiting.push(context.waker().clone());
            return Poll::Pending;
        }
        drop(process);
        task.as_mut().poll(context)
    })
    .await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::clock::{sleep_until_true, true_now};

    #[test]
    fn a_killed_process_on_turmoil_takes_no_further_step() {
        let sleep = |ms| sleep_until_true(true_now() + Duration::from_millis(ms));
        let (at_kill, later) = run_on_turmoil(1, [NodeId(1)].into_iter(), async move {
            let (process, steps) = (Process::of_node(NodeId(1)), Arc::new(Mutex::new(0)));
            let counted = steps.clone();
            process.spawn(Box::pin(async move {
                loop {
                    sleep(1).await;
                    *lock(&counted) += 1;
                }
            }));
            sleep(10).await;
            process.kill();
            let at_kill = *lock(&steps);
            sleep(10).await;
            (at_kill, *lock(&steps))
        });
        assert!(at_kill > 0);
        assert_eq!(later, at_kill);
    }
}
