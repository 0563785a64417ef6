//! The simulator's interface for creating a server, injecting faults into it and inspecting it.
//!
//! The node's interface is in `operations`.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use pg_replica_protocol::ids::{Epoch, Lsn, NodeId, SystemId, WalPosition};
use pg_replica_protocol::postgres::{Process, ServerRole, timeline_of_promotion};
use pg_replica_protocol::rules::Rules;
use tokio::sync::Notify;

use super::durable::{Directory, InterruptedPromotion, Restored, Retained};
use super::operations::{fixed_differently, is_valid_value};
use super::state::{Ending, Phase, Running, State};
use super::wire::{Input, Registry};
use crate::env::clock::true_now;
use crate::env::endpoint::Endpoint;
use crate::env::host::{Host, ProcessKind};
use crate::record::facts::{Fact, FactSink, Row};
use crate::record::member_state::ServerPhase;
use crate::scenario::PostgresFlaw;
use crate::streams::{Stream, lock};

pub struct ServerConfig {
    pub host: Host,
    /// Random numbers, for example for latencies.
    pub stream: Stream,
    pub fact_sink: Arc<dyn FactSink>,
    pub registry: Registry,
    /// `pg_replica.commit_fence`. Only contract tests turn it off, so that they need no leases.
    pub commit_fence: bool,
    /// How many times larger than usual the database is.
    pub size: u32,
    /// Whether a lengthy operation occasionally takes many times as long as usual. That is a fault
    /// in its own right, so a hand-written scenario has it only if it says so.
    pub has_outliers: bool,
    /// The rules of the protocol; a mutant breaks one.
    pub rules: Rules,
}

/// The PostgreSQL server of one host. Its clones are the same server.
#[derive(Clone)]
pub struct Server(Arc<Core>);

pub(super) struct Core {
    pub(super) node: NodeId,
    pub(super) host: Host,
    pub(super) stream: Stream,
    pub(super) fact_sink: Arc<dyn FactSink>,
    pub(super) registry: Registry,
    pub(super) commit_fence: bool,
    pub(super) size: u32,
    has_outliers: bool,
    pub(super) rules: Rules,
    pub(super) ended: Notify,
    /// The epoch in which the node has stopped commits. A restart of the node forgets it.
    pub(super) revoked: Mutex<Option<Epoch>>,
    state: Mutex<State>,
}

impl Server {
    /// A server with an empty data directory. It is added to its registry.
    #[must_use]
    pub fn new(config: ServerConfig) -> Self {
        let node = config.host.node();
        let core = Arc::new(Core {
            node,
            host: config.host,
            stream: config.stream,
            fact_sink: config.fact_sink,
            registry: config.registry,
            commit_fence: config.commit_fence,
            size: config.size,
            has_outliers: config.has_outliers,
            rules: config.rules,
            ended: Notify::new(),
            revoked: Mutex::default(),
            state: Mutex::default(),
        });
        core.registry.register(node, &core);
        Self(core)
    }

    pub(super) fn from_core(core: Arc<Core>) -> Self {
        Self(core)
    }

    pub(super) fn core(&self) -> &Arc<Core> {
        &self.0
    }

    /// The member to which the server belongs.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.0.node
    }
}

/// The system identifier of a database that does not belong to the cluster.
pub const FOREIGN_SYSTEM_ID: SystemId = SystemId(0xF0E);
pub const FOREIGN_ROW: Row = Row { client: u32::MAX, number: 1 };

/// Faults.
impl Server {
    /// Kills all processes of the server at once. Returns whether there were any. The operating
    /// system still writes a random part of the unflushed WAL.
    pub fn kill_process(&self, by: &'static str) -> bool {
        let mut state = self.0.state();
        state.end_tool();
        self.0.end_process(&mut state, Ending { clean: false, by })
    }

    /// The host loses power: the process ends, unflushed WAL is lost, and connections get no reset.
    /// The power is back with the next operation of the node.
    pub fn power_loss(&self) {
        let mut state = self.0.state();
        state.end_tool();
        state.powered_off = true;
        self.0.end_process(&mut state, Ending { clean: false, by: "power loss" });
        if let Some(directory) = &mut state.directory {
            directory.lose_unflushed();
        }
    }

    /// The data directory as a snapshot of its volume would have it; `None` if it is empty, or a
    /// tool is changing it.
    #[must_use]
    pub fn snapshot(&self) -> Option<Directory> {
        let state = self.0.state();
        let at_work = state.tool.as_ref().is_some_and(|tool| !tool.is_closed());
        let mut copy = state.directory.clone().filter(|_| !at_work)?;
        copy.clean &= state.running.is_none();
        copy.lose_unflushed();
        Some(copy)
    }

    /// Kills the server, and puts a snapshot in the place of its data directory.
    pub fn restore(&self, snapshot: Directory) {
        self.kill_process("the restore of a snapshot");
        self.0.state().directory = Some(snapshot);
    }

    /// Creates a database from before the cluster's bootstrap.
    pub fn create_existing_database(&self, is_complete: bool) {
        let behind = || Directory::new(FOREIGN_SYSTEM_ID, None, Epoch::default()).backup();
        let mut directory = if is_complete { foreign() } else { behind() };
        directory.is_adopted = true;
        directory.restored = (!is_complete).then(Restored::default);
        self.0.state().directory = Some(directory);
    }

    /// Creates the directory of an earlier cluster's last primary, with the same system identifier.
    /// It lacks the row that the restore has brought back.
    pub fn create_left_over_directory(&self) {
        let mut directory = Directory::new(FOREIGN_SYSTEM_ID, None, Epoch::default());
        let timeline = timeline_of_promotion(directory.history(), Epoch(7));
        directory.promote(Epoch(7), timeline, &[]);
        directory.is_adopted = true;
        directory.ever_started = true;
        self.0.state().directory = Some(directory);
    }

    /// Whether the running server uses other values than these, and only a restart can change that.
    #[must_use]
    pub fn needs_restart_for(&self, parameters: &BTreeMap<String, String>) -> bool {
        let is_valid = parameters.iter().all(|(name, value)| is_valid_value(name, value));
        let state = self.0.state();
        is_valid
            && state
                .running
                .as_ref()
                .is_some_and(|run| !fixed_differently(&run.parameters, parameters).is_empty())
    }

    /// Replaces the host by an empty one.
    pub fn wipe(&self) {
        self.power_loss();
        let mut state = self.0.state();
        state.directory = None;
        state.retained.clear();
    }

    /// Kills all processes of the server during a promotion, which leaves `left` on the disk.
    pub fn interrupt_promotion(&self, epoch: Epoch, left: InterruptedPromotion) {
        self.kill_process("killed during a promotion");
        if let Some(directory) = &mut self.0.state().directory {
            let history = directory.history().to_vec();
            let timeline = directory.next_timeline(epoch, self.0.rules).unwrap_or_default();
            self.0.interrupt_promotion(directory, epoch, timeline, &history, left);
        }
    }

    /// The server receives the newest timeline history of another one, but no WAL of that timeline,
    /// as if its stream had broken off too early. It must not have an upstream.
    pub fn receive_history_of(&self, other: &Self) {
        let history = other.0.state().directory.as_ref().map(|other| other.history().to_vec());
        self.0.with_running_server(&mut self.0.state(), |server| {
            server.dir.save_histories(&history.unwrap_or_default());
            server.update_recovery_target();
        });
    }

    /// The same, and a part of the timeline's first WAL segment has arrived.
    pub fn receive_partial_segment_of(&self, other: &Self) {
        self.receive_history_of(other);
        if let Some(directory) = &mut self.0.state().directory {
            directory.has_partial_segment = true;
        }
    }

    /// Stops the process, as SIGSTOP to all of its processes would. It can still be killed.
    pub fn hang(&self) {
        self.0.host.pause(ProcessKind::Postgres);
    }

    /// Lets a hung process continue.
    pub fn unhang(&self) {
        self.0.host.resume(ProcessKind::Postgres);
    }

    /// Switches a fault on or off. Recycling WAL happens once, when it is switched on.
    pub fn set_flaw(&self, flaw: PostgresFlaw, on: bool) {
        let mut state = self.0.state();
        if flaw == PostgresFlaw::Hang && state.flaws.has(flaw) {
            // However many faults overlap, they make one pause.
            self.0.host.resume(ProcessKind::Postgres);
        }
        if on {
            state.flaws.0.insert(flaw);
        } else {
            state.flaws.0.remove(&flaw);
        }
        match flaw {
            PostgresFlaw::Hang if on => self.0.host.pause(ProcessKind::Postgres),
            PostgresFlaw::WalsenderStuck => {
                self.0.with_running_server(&mut state, |server| server.send_wal())
            }
            PostgresFlaw::WalreceiverStopped => {
                self.0.with_running_server(&mut state, |server| server.set_receiver_stopped(on));
            }
            PostgresFlaw::CheckpointerStuck if !on => {
                self.0.with_running_server(&mut state, |server| server.apply_pending_sync());
            }
            PostgresFlaw::BulkLoad if on => {
                self.0.with_running_server(&mut state, |server| server.bulk_load());
                state.running.iter().for_each(|run| run.wake.notify_one());
            }
            PostgresFlaw::WalRecycled if on => {
                state.directory.iter_mut().for_each(Directory::recycle)
            }
            PostgresFlaw::PostmasterHang if !on => {
                state.running.iter_mut().for_each(Running::take_up_backlog)
            }
            PostgresFlaw::FileDamaged => {
                state.directory.iter_mut().for_each(|own| own.has_damaged_file |= on);
            }
            PostgresFlaw::ForeignData => self.0.show_foreign_data(&mut state, on),
            PostgresFlaw::Hang
            | PostgresFlaw::WalRecycled
            | PostgresFlaw::BulkLoad
            | PostgresFlaw::SlowStop
            | PostgresFlaw::SlowExit
            | PostgresFlaw::StopHangs
            | PostgresFlaw::StopFails
            | PostgresFlaw::SlowStart
            | PostgresFlaw::SlowRecovery
            | PostgresFlaw::SlowPromotion
            | PostgresFlaw::ObservationFails
            | PostgresFlaw::CheckpointerStuck
            | PostgresFlaw::InitdbFails
            | PostgresFlaw::ReplayStuck
            | PostgresFlaw::LongTransaction
            | PostgresFlaw::RewindFails
            | PostgresFlaw::RewindRefused
            | PostgresFlaw::BaseBackupFails
            | PostgresFlaw::DiskStall
            | PostgresFlaw::PostmasterHang
            | PostgresFlaw::DataVolumeFull
            | PostgresFlaw::DiskFull => {}
        }
    }

    /// Ends all faults.
    pub fn heal(&self) {
        let flaws = self.0.state().flaws.clone();
        for flaw in flaws.0 {
            self.set_flaw(flaw, false);
        }
    }
}

/// What the simulated world can see.
impl Server {
    /// The flushed rows in the server's history, in order.
    #[must_use]
    pub fn rows(&self) -> Vec<Row> {
        let state = self.0.state();
        state.directory.iter().flat_map(|directory| directory.flushed_rows()).collect()
    }

    /// The number of rows in the server's history. Faster than counting `rows`.
    #[must_use]
    pub fn row_count(&self) -> u64 {
        self.0.state().directory.as_ref().map_or(0, super::durable::Directory::row_count)
    }

    /// The rows that were retained on this host.
    #[must_use]
    pub fn retained_rows(&self) -> Vec<Row> {
        self.0.state().retained.iter().flat_map(Retained::rows).collect()
    }

    /// Whether the server takes writes from clients: it runs, is a primary and accepts clients.
    /// This is also true of a frozen server, which only does not answer.
    #[must_use]
    pub fn is_writable(&self) -> bool {
        self.0.state().running.as_ref().is_some_and(Running::is_writable)
    }

    /// Whether a new session would be read-write, which also requires a lease.
    #[must_use]
    pub fn admits_writers(&self) -> bool {
        let state = self.0.state();
        state
            .running
            .as_ref()
            .is_some_and(|run| run.is_writable() && self.0.fence_allows_commits(run))
    }

    /// Whether the server is running as a primary without a lease.
    #[must_use]
    pub fn is_fenced(&self) -> bool {
        let state = self.0.state();
        state.running.as_ref().is_some_and(|run| self.0.is_fenced(run))
    }

    /// Whether a commit that begins now would be acknowledged if nothing changed.
    #[must_use]
    pub fn could_acknowledge_now(&self) -> bool {
        let (sync, links) = {
            let state = self.0.state();
            let Some(run) = &state.running else { return false };
            if !run.is_writable()
                || self.0.is_frozen()
                || state.flaws.has_full_disk()
                || !self.0.fence_allows_commits(run)
            {
                return false;
            }
            let stuck = state.flaws.has(PostgresFlaw::WalsenderStuck);
            let links: Vec<_> = run
                .walsenders
                .values()
                .filter(|walsender| !stuck && run.counts(walsender))
                .map(|walsender| (walsender.standby, walsender.link.clone()))
                .collect();
            (run.sync.clone(), links)
        };
        let streaming = links
            .iter()
            .filter(|(standby, link)| {
                let standby = self.0.registry.server(*standby);
                link.is_open() && standby.is_some_and(|standby| standby.receives_on(link.number))
            })
            .count();
        streaming >= usize::try_from(sync.confirmations).unwrap_or(usize::MAX)
    }

    /// The epoch in which the server is primary; `None` if it is a standby or does not run.
    #[must_use]
    pub fn primary_epoch(&self) -> Option<Epoch> {
        let state = self.0.state();
        let run = state.running.as_ref()?;
        (run.role == ServerRole::Primary && run.phase != Phase::Starting).then_some(run.epoch)
    }

    /// Whether the directory contains a database that can start without help: no tool is working on
    /// it, no rewind was interrupted, and it needs no more WAL to become consistent.
    #[must_use]
    pub fn has_usable_directory(&self) -> bool {
        let state = self.0.state();
        let at_work = state.tool.as_ref().is_some_and(|tool| !tool.is_closed());
        !at_work
            && state
                .directory
                .as_ref()
                .is_some_and(|own| own.unusable().is_none() && own.is_complete())
    }

    /// Whether this server no longer has, or never had, the WAL that `other` needs next.
    #[must_use]
    pub fn is_missing_wal_for(&self, other: &Self) -> bool {
        let Some(needed) = other.position() else { return false };
        self.0
            .state()
            .directory
            .as_ref()
            .is_some_and(|own| own.is_missing_wal_since(needed.flush_lsn))
    }

    /// How often the running server has read its configuration again.
    #[must_use]
    pub fn reloads(&self) -> u64 {
        self.0.state().reloads
    }

    /// Whether the node has set exactly these parameters.
    #[must_use]
    pub fn has_parameters(&self, parameters: &BTreeMap<String, String>) -> bool {
        self.0.state().parameters == *parameters
    }

    /// The newest timeline and the flush LSN; `None` if the directory is empty.
    #[must_use]
    pub fn position(&self) -> Option<WalPosition> {
        Some(self.0.state().directory.as_ref()?.position())
    }

    /// I14: whether the server is running as a primary, responds to its node, can read its WAL, and
    /// has the guard without which its node uses no lease.
    #[must_use]
    pub fn is_intact_primary(&self) -> bool {
        let flaws = self.0.state().flaws.clone();
        self.primary_epoch().is_some()
            && self.process() == Process::Up
            && !flaws.has(PostgresFlaw::DiskStall)
            && !flaws.has(PostgresFlaw::ObservationFails)
            && self.0.host.is_running(ProcessKind::Guard)
            && !self.0.host.is_paused(ProcessKind::Guard)
    }

    /// The end of the last commit that a client may know of; `None` unless it runs as a primary.
    #[must_use]
    pub fn last_commit_lsn(&self) -> Option<Lsn> {
        let state = self.0.state();
        let run = state.running.as_ref().filter(|run| run.role == ServerRole::Primary)?;
        Some(run.last_commit)
    }

    /// Whether this member could start PostgreSQL and read its WAL, given enough time.
    #[must_use]
    pub fn can_recover(&self) -> bool {
        self.has_usable_directory()
            && self.0.state().flaws.0.is_empty()
            && self.process() != Process::Hung
            && self.0.host.disk().current_stall().is_none()
    }

    /// Whether the node on this host is running.
    #[must_use]
    pub fn has_working_node(&self) -> bool {
        self.0.has_working_node()
    }

    /// Whether a commit is waiting for the disk or for standbys.
    #[must_use]
    pub fn has_waiting_commits(&self) -> bool {
        self.0.state().running.as_ref().is_some_and(|run| !run.commits.is_empty())
    }

    /// The replay LSN of a standby, or the flush LSN of a primary.
    #[must_use]
    pub fn replay_lsn(&self) -> Option<Lsn> {
        let mut state = self.0.state();
        let stuck = state.flaws.has(PostgresFlaw::ReplayStuck);
        let flush_lsn = state.directory.as_ref()?.position().flush_lsn;
        let run = state.running.as_mut().filter(|run| run.role == ServerRole::Standby);
        Some(run.map_or(flush_lsn, |run| run.advance_replay(true_now(), stuck)))
    }

    /// Whether it is a primary or a standby; `None` if the directory is empty.
    #[must_use]
    pub fn role(&self) -> Option<ServerRole> {
        let state = self.0.state();
        match (&state.running, &state.directory) {
            (Some(run), _) => Some(run.role),
            (None, Some(directory)) => Some(directory.role()),
            (None, None) => None,
        }
    }

    #[must_use]
    pub fn process(&self) -> Process {
        self.0.process(&self.0.state())
    }

    /// The phase of the server. `is_willing`: the result of `could_acknowledge_now`.
    #[must_use]
    pub fn phase(&self, is_willing: bool) -> ServerPhase {
        let state = self.0.state();
        let role = state.running.as_ref().map(|run| run.role);
        let is_open = state.running.as_ref().is_some_and(Running::is_writable);
        ServerPhase::of(self.0.process(&state), role, is_open, is_willing)
    }

    /// Whether the standby is streaming from `upstream` now.
    #[must_use]
    pub fn streams_from(&self, upstream: NodeId) -> bool {
        let state = self.0.state();
        let Some(receiver) = state.running.as_ref().and_then(|run| run.receiver.as_ref()) else {
            return false;
        };
        receiver.is_streaming() && receiver.upstream.node == upstream
    }

    /// Whether it is a primary, or a standby with an upstream, even if that is not connected.
    #[must_use]
    pub fn may_extend_wal(&self) -> bool {
        let state = self.0.state();
        let may_extend = |run: &Running| run.role == ServerRole::Primary || run.receiver.is_some();
        state.running.as_ref().is_some_and(may_extend)
    }

    /// Why the upstream refused the last connection; `None` while the standby streams.
    #[must_use]
    pub fn refusal(&self) -> Option<String> {
        self.0.state().running.as_ref()?.receiver.as_ref()?.refusal.clone()
    }

    fn receives_on(&self, connection: u64) -> bool {
        let state = self.0.state();
        let Some(run) = &state.running else { return false };
        let open = run
            .receiver
            .as_ref()
            .is_some_and(|receiver| receiver.is_streaming() && receiver.is_on(connection));
        open && !self.0.is_frozen()
            && !matches!(run.phase, Phase::Stopping { .. })
            && !state.flaws.has_full_disk()
    }
}

/// A database that does not belong to the cluster, shut down cleanly.
fn foreign() -> Directory {
    let mut foreign = Directory::new(FOREIGN_SYSTEM_ID, None, Epoch::default());
    foreign.append(Epoch::default(), Some(FOREIGN_ROW), 100);
    foreign.flush_to(foreign.written());
    foreign.ever_started = true;
    foreign
}

impl Core {
    /// Creates a database of another cluster in an empty directory, or removes it again.
    fn show_foreign_data(&self, state: &mut State, on: bool) {
        if on && state.directory.is_none() && state.tool.is_none() {
            state.directory = Some(foreign());
        }
        let is_foreign = |it: &Directory| it.system_id == FOREIGN_SYSTEM_ID && !it.is_adopted;
        if !on && state.directory.as_ref().is_some_and(is_foreign) {
            state.end_tool();
            self.end_process(state, Ending { clean: false, by: "removal of its data directory" });
            state.directory = None;
        }
    }

    /// The state. If the process was killed together with its host, this also ends it here.
    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        let mut state = lock(&self.state);
        let dead = state.running.as_ref().is_some_and(|run| {
            !self.host.is_running(ProcessKind::Postgres)
                || self.host.generation(ProcessKind::Postgres) != run.generation
        });
        if dead {
            self.end_process(&mut state, Ending { clean: false, by: "crash of its host" });
        }
        state
    }

    pub(super) fn place(&self) -> Endpoint {
        Endpoint::Host(self.node)
    }

    /// Sends `input` to the process, or returns it if the sender should be refused.
    pub(super) fn enqueue(&self, input: Input) -> Option<Input> {
        let mut state = self.state();
        match &mut state.running {
            Some(run) => {
                run.send_message(input);
                None
            }
            // A host without power, or a frozen one, does not even refuse.
            None => (!state.powered_off && !self.host.is_frozen()).then_some(input),
        }
    }

    /// Whether the node on this host could forward a connection.
    pub(super) fn has_working_node(&self) -> bool {
        self.host.is_running(ProcessKind::Node) && !self.host.is_paused(ProcessKind::Node)
    }

    /// Whether the process exists and is paused.
    pub(super) fn is_frozen(&self) -> bool {
        self.host.is_paused(ProcessKind::Postgres)
    }

    pub(super) fn process(&self, state: &State) -> Process {
        match &state.running {
            Some(_) if self.is_frozen() => Process::Hung,
            Some(run) => match run.phase {
                Phase::Starting => Process::Starting,
                Phase::Up => Process::Up,
                Phase::Stopping { .. } => Process::Stopping,
            },
            None => Process::Down {
                clean: state
                    .directory
                    .as_ref()
                    .is_none_or(|directory| directory.clean && !directory.broken),
            },
        }
    }

    /// Draws the time of a lengthy operation, such as a start or a promotion.
    pub(super) fn draw_time(&self, typical: Duration, worst: Duration) -> Duration {
        self.stream.long_tail(typical, if self.has_outliers { worst } else { typical })
    }

    /// Draws the time of an operation that reads or writes much of the database.
    pub(super) fn draw_for_size(&self, typical: Duration, worst: Duration) -> Duration {
        self.draw_time(typical * self.size, worst * self.size)
    }

    pub(super) fn report(&self, fact: Fact) {
        self.fact_sink.fact(fact);
    }
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Server({})", self.0.node)
    }
}
