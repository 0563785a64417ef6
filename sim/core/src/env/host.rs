//! A simulated host, consisting of a disk and three processes: the node, PostgreSQL and the guard.
//!
//! Processes can be killed or paused individually or all at once. After starting a process, the
//! caller must spawn the tasks that run in it.

use std::fmt;
use std::future::Future;
use std::marker::PhantomData;
use std::sync::{Arc, Mutex};

use openraft_rt::AsyncRuntime;
use pg_replica_node::env::{Env, Network, Postgres};
use pg_replica_protocol::ids::NodeId;
use tokio::sync::oneshot;

use crate::env::clock::HostClock;
use crate::env::disk::SimDisk;
use crate::env::engine;
use crate::env::guard::SimGuard;
use crate::env::rt::SimRt;
use crate::env::transport::{Exchange, SimNetwork};
use crate::streams::{Concern, Stream, Streams, lock};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ProcessKind {
    Node,
    Postgres,
    Guard,
}

/// A host. Its clones are the same host.
#[derive(Clone)]
pub struct Host(Arc<Inner>);

/// The environment of a node on a simulated host.
#[derive(Debug)]
pub struct SimEnv<P, N = SimNetwork, R = SimRt> {
    pub clock: HostClock,
    /// The network to the other members.
    pub network: N,
    pub disk: SimDisk,
    /// PostgreSQL; `None` for a test that runs only Raft.
    pub postgres: Option<P>,
    pub guard: SimGuard,
    /// Random numbers.
    pub entropy: Stream,
    pub runtime: PhantomData<fn() -> R>,
}

impl<P: Clone, N: Clone, R> Clone for SimEnv<P, N, R> {
    fn clone(&self) -> Self {
        Self {
            clock: self.clock.clone(),
            network: self.network.clone(),
            disk: self.disk.clone(),
            postgres: self.postgres.clone(),
            guard: self.guard.clone(),
            entropy: self.entropy.clone(),
            runtime: PhantomData,
        }
    }
}

struct Inner {
    node: NodeId,
    member: NodeId,
    clock: HostClock,
    disk: SimDisk,
    streams: Streams,
    state: Mutex<State>,
}

struct State {
    node_process: Process,
    postgres: Process,
    guard: Process,
    /// The active freezes of the whole host. Each says whether the clocks stopped too.
    freezes: Vec<bool>,
    exchange: Option<Exchange>,
}

struct Process {
    engine: engine::Process,
    running: bool,
    generation: u64,
    pauses: u32,
}

impl ProcessKind {
    pub const ALL: [Self; 3] = [Self::Node, Self::Postgres, Self::Guard];
}

impl Host {
    /// A host on which no process runs yet.
    #[must_use]
    pub fn new(node: NodeId, streams: &Streams) -> Self {
        Self::of_member(node, node, streams)
    }

    /// The same for the host `node`, whose processes claim to be those of `member`.
    #[must_use]
    pub fn of_member(node: NodeId, member: NodeId, streams: &Streams) -> Self {
        let own = streams.stream(Concern::Node(node));
        let clock = HostClock::new(&own);
        let process = |engine: engine::Process| {
            engine.bind(&clock, &own);
            Process { engine, running: false, generation: 0, pauses: 0 }
        };
        let other = |name| engine::Process::without_network(format!("{node}-{name}"));
        let state = State {
            node_process: process(engine::Process::of_node(node)),
            postgres: process(other("postgres")),
            guard: process(other("guard")),
            freezes: Vec::new(),
            exchange: None,
        };
        Self(Arc::new(Inner {
            node,
            member,
            clock,
            disk: SimDisk::new(streams.stream(Concern::Disk(node))),
            streams: streams.clone(),
            state: Mutex::new(state),
        }))
    }

    /// The member that the processes of this host claim to be.
    #[must_use]
    pub fn member(&self) -> NodeId {
        self.0.member
    }

    /// The number of the host: that of its member, unless the host is a copy.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.0.node
    }

    #[must_use]
    pub fn clock(&self) -> &HostClock {
        &self.0.clock
    }

    #[must_use]
    pub fn disk(&self) -> &SimDisk {
        &self.0.disk
    }

    /// The random streams of the run.
    #[must_use]
    pub fn streams(&self) -> &Streams {
        &self.0.streams
    }

    /// The environment for a node process that starts now. Its network listens until the process
    /// ends.
    #[must_use]
    pub fn env<P: Postgres>(
        &self,
        exchange: &Exchange,
        postgres: Option<P>,
        guard: SimGuard,
    ) -> SimEnv<P> {
        lock(&self.0.state).exchange = Some(exchange.clone());
        let network = exchange.open(self.0.node, self.0.clock.clone()).claiming(self.0.member);
        self.env_over(network, postgres, guard)
    }

    /// The same environment with another network and runtime.
    #[must_use]
    pub fn env_over<P, N, R>(
        &self,
        network: N,
        postgres: Option<P>,
        guard: SimGuard,
    ) -> SimEnv<P, N, R>
    where
        P: Postgres,
        N: Network,
    {
        SimEnv {
            clock: self.0.clock.clone(),
            network,
            disk: self.0.disk.clone(),
            postgres,
            guard,
            entropy: self.0.streams.stream(Concern::Node(self.0.node)),
            runtime: PhantomData,
        }
    }

    /// Spawns a task in a process, and returns a receiver for its result. If the process does not
    /// run, the task is dropped without being polled.
    pub fn spawn_on<F>(&self, kind: ProcessKind, future: F) -> oneshot::Receiver<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        let (send, result) = oneshot::channel();
        let task = async move {
            // The caller may not be interested.
            let _ = send.send(future.await);
        };
        self.with_process(kind, |process| process.engine.clone()).spawn(Box::pin(task));
        result
    }

    /// Starts a process without any tasks, unless it runs already. Returns how often it was
    /// started.
    pub fn start(&self, kind: ProcessKind) -> u64 {
        let mut state = lock(&self.0.state);
        let frozen = !state.freezes.is_empty();
        let process = state.process(kind);
        if !process.running {
            process.running = true;
            process.generation += 1;
            process.engine.start();
            if frozen {
                process.engine.pause();
            }
        }
        process.generation
    }

    /// Kills a process and drops its tasks. Does nothing if the process does not run.
    pub fn kill(&self, kind: ProcessKind) {
        let mut state = lock(&self.0.state);
        let exchange = state.exchange.clone();
        let process = state.process(kind);
        if !process.running {
            return;
        }
        process.running = false;
        process.pauses = 0;
        let engine = process.engine.clone();
        drop(state);
        if kind == ProcessKind::Node {
            // Before its tasks are dropped: their destructors must not write, because a crash runs
            // none.
            self.0.disk.process_crash();
            if let Some(exchange) = exchange {
                exchange.close(self.0.node);
            }
        }
        engine.kill();
    }

    /// Pauses a process like SIGSTOP. Pauses are counted, and forgotten when the process ends.
    pub fn pause(&self, kind: ProcessKind) {
        let mut state = lock(&self.0.state);
        let process = state.process(kind);
        if process.running {
            process.pauses += 1;
            process.engine.pause();
        }
    }

    /// Ends one pause; does nothing if there is none.
    pub fn resume(&self, kind: ProcessKind) {
        let mut state = lock(&self.0.state);
        let process = state.process(kind);
        process.pauses = process.pauses.saturating_sub(1);
        state.resume_if_unpaused(kind);
    }

    /// Whether a process exists, paused or not.
    #[must_use]
    pub fn is_running(&self, kind: ProcessKind) -> bool {
        self.with_process(kind, |process| process.running)
    }

    /// Whether a process exists and is paused, alone or with the whole host.
    #[must_use]
    pub fn is_paused(&self, kind: ProcessKind) -> bool {
        let mut state = lock(&self.0.state);
        let frozen = !state.freezes.is_empty();
        let process = state.process(kind);
        process.running && (frozen || process.pauses > 0)
    }

    /// How often a process was started.
    #[must_use]
    pub fn generation(&self, kind: ProcessKind) -> u64 {
        self.with_process(kind, |process| process.generation)
    }

    /// Freezes the whole host, and with `with_clock` also its clocks. Freezes are counted.
    pub fn freeze(&self, with_clock: bool) {
        let mut state = lock(&self.0.state);
        state.freezes.push(with_clock);
        for kind in ProcessKind::ALL {
            let process = state.process(kind);
            if process.running {
                process.engine.pause();
            }
        }
        drop(state);
        if with_clock {
            self.0.clock.freeze();
        }
    }

    /// Ends the last freeze, and restarts the clocks if they had stopped; does nothing if there is
    /// none.
    pub fn thaw(&self) {
        let mut state = lock(&self.0.state);
        if state.freezes.pop() == Some(true) {
            self.0.clock.thaw();
        }
        for kind in ProcessKind::ALL {
            state.resume_if_unpaused(kind);
        }
    }

    #[must_use]
    pub fn is_frozen(&self) -> bool {
        !lock(&self.0.state).freezes.is_empty()
    }

    /// Kills all processes at once.
    pub fn crash(&self) {
        for kind in ProcessKind::ALL {
            self.kill(kind);
        }
        self.0.disk.host_crash();
    }

    /// Kills all processes; the disk loses what was not synced.
    pub fn power_loss(&self) {
        self.crash();
        self.0.disk.power_loss();
    }

    fn with_process<T>(&self, kind: ProcessKind, read: impl FnOnce(&Process) -> T) -> T {
        read(lock(&self.0.state).process(kind))
    }
}

impl fmt::Debug for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Host({})", self.0.node)
    }
}

impl State {
    fn process(&mut self, kind: ProcessKind) -> &mut Process {
        match kind {
            ProcessKind::Node => &mut self.node_process,
            ProcessKind::Postgres => &mut self.postgres,
            ProcessKind::Guard => &mut self.guard,
        }
    }

    /// Resumes a process unless a pause or a freeze still holds it.
    fn resume_if_unpaused(&mut self, kind: ProcessKind) {
        let frozen = !self.freezes.is_empty();
        let process = self.process(kind);
        if process.running && !frozen && process.pauses == 0 {
            process.engine.resume();
        }
    }
}

impl<P: Postgres, N: Network, R: AsyncRuntime + Send + Sync> Env for SimEnv<P, N, R> {
    type Rt = R;
    type Clock = HostClock;
    type Network = N;
    type Disk = SimDisk;
    type Postgres = P;
    type Guard = SimGuard;
    type Entropy = Stream;

    fn clock(&self) -> &HostClock {
        &self.clock
    }

    fn network(&self) -> &N {
        &self.network
    }

    fn disk(&self) -> &SimDisk {
        &self.disk
    }

    fn postgres(&self) -> Option<&P> {
        self.postgres.as_ref()
    }

    fn guard(&self) -> Option<&SimGuard> {
        Some(&self.guard)
    }

    fn entropy(&self) -> &Stream {
        &self.entropy
    }
}
