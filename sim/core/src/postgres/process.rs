//! The PostgreSQL process: one task that handles messages and timers in order.
//!
//! Only this task modifies a running server, so the server's state cannot change while its host is
//! frozen or after the process is killed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, select};
use pg_replica_protocol::diagnostic::Diagnostic;
use pg_replica_protocol::ids::{Epoch, Moment, Timeline};
use pg_replica_protocol::postgres::{
    PostgresError, ServerRole, StartMode, SyncStandbys, TimelineOrigin,
};
use tokio::sync::{Notify, oneshot};

use super::control::{Control, Reply};
use super::durable::{Directory, InterruptedPromotion};
use super::server::{Core, Server};
use super::state::{ActiveFlaws, Ending, Phase, Promotion, Running, State, Timer, Timers};
use super::wire::{ClientResponse, Input, ReplicationMessage};
use crate::env::clock::{TrueSleep, sleep_until_true, true_now};
use crate::env::host::ProcessKind;
use crate::record::facts::{FAST_STOP, Fact, UnacknowledgedRow};
use crate::scenario::PostgresFlaw;

/// For so long after a checkpoint a shutdown has little to write.
const CHECKPOINT_HELPS_FOR: Duration = Duration::from_secs(5);

/// How often what waits for a stalled disk looks whether the stall is over.
pub(super) const STALL_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// A running server while it handles one message or timer.
pub(super) struct RunningServer<'a> {
    pub(super) core: &'a Core,
    pub(super) dir: &'a mut Directory,
    pub(super) run: &'a mut Running,
    pub(super) flaws: &'a ActiveFlaws,
    pub(super) now: Duration,
}

impl Core {
    /// Runs one step of the process, if it exists, and ends the process if the step asks for it.
    pub(super) fn with_running_server(
        &self,
        state: &mut State,
        step: impl FnOnce(&mut RunningServer<'_>),
    ) {
        let State { directory: Some(dir), running: Some(run), flaws, .. } = state else { return };
        let mut server = RunningServer { core: self, dir, run, flaws, now: true_now() };
        step(&mut server);
        if let Some(ending) = run.ending {
            self.end_process(state, ending);
        }
    }

    /// Ends the process: its connections break, and only the WAL survives that was flushed or that
    /// the operating system still writes. Returns whether there was a process.
    pub(super) fn end_process(&self, state: &mut State, ending: Ending) -> bool {
        let Some(mut run) = state.running.take() else { return false };
        let (role, promotion) = (run.role, run.promotion.take());
        let target_history = std::mem::take(&mut run.target_history);
        let replay_lsn = run.advance_replay(true_now(), state.flaws.has(PostgresFlaw::ReplayStuck));
        state.flaws.0.remove(&PostgresFlaw::PostmasterHang);
        self.host.kill(ProcessKind::Postgres);
        self.ended.notify_one();
        if !state.powered_off {
            run.close_connections();
        }
        let directory = state.directory.as_mut().expect("a process has a directory");
        if role == ServerRole::Standby {
            directory.replay_lsn = directory.replay_lsn.max(replay_lsn);
        }
        if ending.clean {
            directory.flush_to(directory.written());
            directory.clean = true;
        } else {
            let unflushed = u64::try_from(directory.unflushed()).expect("a count fits");
            let kept = self.stream.below(unflushed + 1);
            directory.survive_crash(usize::try_from(kept).expect("a count fits"));
            if let Some(promotion) =
                promotion.filter(|promotion| promotion.creates_timeline_at <= true_now())
            {
                let left = usize::try_from(self.stream.below(5)).expect("the number is below 5");
                if let Some(left) = InterruptedPromotion::ALL.get(left) {
                    let Promotion { epoch, timeline, .. } = promotion;
                    self.interrupt_promotion(directory, epoch, timeline, &target_history, *left);
                }
            }
        }
        self.report(Fact::ProcessEnded { server: self.node, role, by: ending.by });
        true
    }

    /// Applies what an interrupted promotion leaves on the disk.
    pub(super) fn interrupt_promotion(
        &self,
        directory: &mut Directory,
        epoch: Epoch,
        timeline: Timeline,
        target_history: &[TimelineOrigin],
        left: InterruptedPromotion,
    ) {
        let created = directory.interrupt_promotion(epoch, timeline, target_history, left);
        if let Some(origin) = created {
            self.report(Fact::TimelineCreated {
                server: self.node,
                origin,
                parent: directory.parent(),
            });
        }
    }
}

impl Server {
    /// Starts the process. The returned channel receives a message when the server answers, and is
    /// closed if the process ends before that.
    pub(super) fn launch(&self, how: &StartMode) -> Result<oneshot::Receiver<()>, PostgresError> {
        let core = self.core();
        let mut state = core.state();
        state.powered_off = false;
        state.check_can_start(how)?;
        let generation = core.host.start(ProcessKind::Postgres);
        let State { directory, flaws, parameters, pending, .. } = &mut *state;
        pending.clear();
        let directory = directory.as_mut().expect("the check asks for a directory");
        let (role, epoch, sync) = match how {
            StartMode::Primary { epoch, sync } => (ServerRole::Primary, *epoch, sync.clone()),
            StartMode::Standby { .. } => {
                (ServerRole::Standby, Epoch::default(), SyncStandbys::default())
            }
        };
        directory.standby_signal = role == ServerRole::Standby;
        let discards_histories =
            core.rules.promote_from_own_timeline() && core.rules.discard_lost_timeline();
        if role == ServerRole::Standby && discards_histories {
            directory.discard_unreached_histories();
        }
        if role == ServerRole::Standby && core.rules.remove_half_copied_wal() {
            directory.has_partial_segment = false;
        }
        if let StartMode::Standby { upstream: Some(upstream) } = how {
            directory.upstream = Some(upstream.clone());
        } else if core.rules.clear_upstream_at_start() {
            directory.upstream = None;
        }
        let (started, receive) = oneshot::channel();
        let mut run = Running::new(generation, role);
        run.epoch = epoch;
        run.target_history = directory.history().to_vec();
        run.sync = sync;
        run.parameters.clone_from(parameters);
        run.was_clean = directory.clean;
        run.read_partial_segment = directory.has_partial_segment;
        let alone = matches!(how, StartMode::Standby { upstream: None });
        run.awaits_running_xacts = alone && flaws.has(PostgresFlaw::LongTransaction);
        run.start_waiters.push(started);
        let wake = run.wake.clone();
        let slow_start = flaws.extra_time(PostgresFlaw::SlowStart);
        let recovered_at = true_now() + slow_start + draw_recovery_time(core, directory, flaws);
        run.timers.add(recovered_at, Timer::Recovered);
        directory.clean = false;
        directory.ever_started = true;
        state.running = Some(run);
        drop(state);
        core.host.spawn_on(ProcessKind::Postgres, serve(self.clone(), generation, wake));
        Ok(receive)
    }
}

impl State {
    fn check_can_start(&self, how: &StartMode) -> Result<(), PostgresError> {
        if self.running.is_some() {
            return Err(PostgresError::Transient("a server is running already".into()));
        }
        let permanent = |why: &str| Err(PostgresError::Permanent(Diagnostic::public(why)));
        let Some(directory) = &self.directory else {
            return permanent("the data directory is empty");
        };
        if directory.broken || directory.awaits_rewind {
            return permanent(
                "a rewind of the data directory was interrupted; take a new base backup",
            );
        }
        if directory.standby_signal && matches!(how, StartMode::Primary { .. }) {
            return permanent(
                "the data directory belongs to a standby; start it as a standby and promote it",
            );
        }
        if self.flaws.has_full_disk() && directory.standby_signal {
            // PostgreSQL reports this with the SQLSTATE class that it also uses for corruption.
            return permanent("could not write init file");
        }
        if self.flaws.has_full_disk() {
            return Err(PostgresError::Transient("no space left on device".into()));
        }
        Ok(())
    }

    /// Stops the tool that works on the directory, if any.
    pub(super) fn end_tool(&mut self) {
        self.tool = None;
    }
}

/// Draws the time of a start. After a crash it includes reading the WAL.
fn draw_recovery_time(core: &Core, directory: &Directory, flaws: &ActiveFlaws) -> Duration {
    let start = core.draw_time(Duration::from_millis(110), Duration::from_millis(900));
    if directory.clean {
        return start;
    }
    let redo = Duration::from_micros((directory.wal_bytes() / 20).min(1_500_000));
    start
        + flaws.extra_replay_time()
        + core.draw_for_size(Duration::from_millis(60) + redo, Duration::from_secs(5))
}

/// The main loop of the process.
async fn serve(server: Server, generation: u64, wake: Arc<Notify>) {
    let mut timer: Option<TrueSleep> = None;
    while let Some(deadline) = server.core().handle_due(generation) {
        // A timer that fires too early only costs one more pass; replacing it would cost a timer.
        if timer.as_ref().is_none_or(|timer| timer.deadline() > deadline) {
            timer = Some(sleep_until_true(deadline));
        }
        let pending = timer.as_mut().expect("a timer was set above");
        let woken = std::pin::pin!(wake.notified());
        if let Either::Right(((), _)) = select(woken, pending).await {
            timer = None;
        }
    }
}

impl Core {
    /// Handles all messages and timers that are due, and returns the time of the next one; `None`
    /// once this process has ended.
    fn handle_due(&self, generation: u64) -> Option<Duration> {
        /// When to wake up if nothing is due.
        const IDLE: Duration = Duration::from_secs(3600);
        let mut state = self.state();
        loop {
            let run = state.running.as_mut().filter(|run| run.generation == generation)?;
            if let Some(input) = run.inbox.pop_front() {
                self.with_running_server(&mut state, |server| server.on_input(input));
            } else if let Some(timer) = run.timers.take_due(true_now()) {
                self.with_running_server(&mut state, |server| server.on_timer(timer));
            } else {
                return Some(run.timers.next().unwrap_or(true_now() + IDLE));
            }
        }
    }
}

impl RunningServer<'_> {
    pub(super) fn on_input(&mut self, input: Input) {
        if self.flaws.has(PostgresFlaw::PostmasterHang) && input.needs_postmaster() {
            self.run.backlog.push(input);
            return;
        }
        match input {
            Input::Control(control) => self.on_control(control),
            Input::Connect(link) => self.on_connect(link),
            Input::ClientRequest(link, request, statement) => {
                self.on_client_request(link, request, statement)
            }
            Input::Closed(link) => self.on_closed(&link),
            Input::Attach(link, request) => self.on_attach(link, request),
            Input::Confirm(link, flush_lsn) => self.on_confirm(&link, flush_lsn),
            Input::ReceiverGone(link) => self.on_receiver_gone(&link),
            Input::ReplicationMessage(link, message) => self.on_replication_message(link, message),
            Input::Copy(request) => self.on_copy(request),
            Input::Handshake(reply) => reply(self.check_up().map_err(|why| why.to_string())),
        }
    }

    fn on_timer(&mut self, timer: Timer) {
        let needs_disk = matches!(
            timer,
            Timer::Recovered | Timer::Promoted | Timer::Flushed | Timer::Checkpointed
        );
        if needs_disk && self.flaws.has(PostgresFlaw::DiskStall) {
            self.run.timers.add(self.now + STALL_CHECK_INTERVAL, timer);
            return;
        }
        match timer {
            Timer::Recovered => self.on_recovered(),
            Timer::OwnWalReplayed => self.on_own_wal_replayed(),
            Timer::Promoted => self.on_promoted(),
            Timer::Flushed => self.on_flushed(),
            Timer::Keepalive => self.on_keepalive_due(),
            Timer::ReceiverStatus => self.on_status_due(),
            Timer::LoginsDue => self.release_held(),
            Timer::Reconnect => self.on_reconnect(),
            Timer::Checkpointed => self.on_checkpointed(),
        }
    }

    fn on_control(&mut self, control: Control) {
        // The node may not wait for the reply any more.
        match control {
            Control::Promote(epoch, reply) => self.on_promote(epoch, reply),
            Control::Follow(upstream, reply) => {
                let _ = reply.send(self.follow(upstream));
            }
            Control::Detach(reply) => self.on_detach(reply),
            Control::SetSync(sync, reply) => self.on_set_sync(sync, reply),
            Control::Checkpoint(reply) => {
                let up = self.check_up();
                if up.is_ok() {
                    self.run.checkpoint_ends = Some(self.now + self.draw_checkpoint_time());
                }
                let _ = reply.send(up);
            }
            Control::AcceptClients(reply) => {
                let up = self.check_up();
                if up.is_ok() {
                    self.accept_clients();
                }
                let _ = reply.send(up);
            }
            Control::ExtendLease(lease, logins_wait_until, reply) => {
                let extended =
                    self.check_up().map(|()| self.extend_lease(lease, logins_wait_until));
                let _ = reply.send(extended);
            }
            Control::StopFast => self.on_stop_fast(),
        }
    }

    /// Handles a change of the synchronous standbys. While the checkpointer is stuck, the sessions
    /// do not read a new setting: commits that wait for no standby continue to do so, although the
    /// setting shows the new standbys.
    fn on_set_sync(&mut self, sync: SyncStandbys, reply: Reply<()>) {
        if let Err(why) = self.check_up() {
            let _ = reply.send(Err(why));
            return;
        }
        let waits = self.run.sync.confirmations > 0 || self.run.role == ServerRole::Standby;
        let stuck = self.flaws.has(PostgresFlaw::CheckpointerStuck);
        let reply = if waits || sync.confirmations == 0 || !stuck {
            self.run.pending_sync = None;
            self.apply_sync(sync);
            reply
        } else if !self.core.rules.verify_sync_is_effective() {
            self.run.pending_sync = Some((sync, None));
            reply
        } else {
            self.run.pending_sync = Some((sync, Some(reply)));
            return;
        };
        let _ = reply.send(Ok(()));
    }

    /// The sessions use the new synchronous standbys from now on.
    pub(super) fn apply_pending_sync(&mut self) {
        let Some((sync, reply)) = self.run.pending_sync.take() else { return };
        self.apply_sync(sync);
        if let Some(reply) = reply {
            let _ = reply.send(Ok(()));
        }
    }

    fn apply_sync(&mut self, sync: SyncStandbys) {
        self.run.sync = sync;
        self.acknowledge_confirmed();
    }

    fn on_recovered(&mut self) {
        self.dir.flush_to(self.dir.written());
        match self.run.role {
            ServerRole::Primary => {
                if !self.run.was_clean {
                    self.dir.append(self.run.epoch, None, 120);
                    self.dir.flush_to(self.dir.written());
                }
                self.become_primary();
                self.accept_commands();
            }
            ServerRole::Standby => {
                self.update_recovery_target();
                self.run.replay_lsn = self.dir.replay_lsn.min(self.dir.flush_lsn());
                let span = self.draw_own_replay_time();
                self.run.own_wal_replayed_at = Some(self.now + span);
                self.run.timers.add(self.now + span, Timer::OwnWalReplayed);
                self.accept_commands_if_consistent();
            }
        }
    }

    /// Draws how long a standby replays its own WAL. It can answer long before that, as soon as it
    /// is consistent.
    fn draw_own_replay_time(&self) -> Duration {
        let (typical, worst) = if self.run.replay_lsn < self.dir.flush_lsn() {
            (Duration::from_millis(60), Duration::from_secs(2))
        } else {
            (Duration::from_millis(5), Duration::from_millis(100))
        };
        self.core.draw_for_size(typical, worst)
    }

    fn on_own_wal_replayed(&mut self) {
        self.run.own_wal_replayed_at = None;
        if self.run.awaits_running_xacts && self.core.stream.below(2) == 0 {
            // The snapshot that it needed was in its own WAL.
            self.run.awaits_running_xacts = false;
            self.run.accepts_clients = true;
        }
        self.run.replay_lsn = self.dir.flush_lsn();
        if let Some(upstream) = self.dir.upstream.clone() {
            self.attach_to(upstream);
        }
    }

    pub(super) fn accept_commands_if_consistent(&mut self) {
        if self.run.phase == Phase::Starting && self.dir.is_complete() {
            self.run.accepts_clients = !self.run.awaits_running_xacts;
            self.accept_commands();
        }
    }

    fn accept_commands(&mut self) {
        self.run.phase = Phase::Up;
        self.dir.min_recovery = None;
        for waiting in self.run.start_waiters.drain(..) {
            let _ = waiting.send(());
        }
    }

    /// Makes all WAL visible, whether or not standbys have confirmed it.
    pub(super) fn become_primary(&mut self) {
        let rows: Vec<_> = self.dir.flushed_rows().collect();
        self.run.visible = self.dir.flush_lsn();
        self.run.last_commit = self.dir.flush_lsn();
        self.run.visible_rows = self.dir.row_count();
        // Before clients connect, the standbys will have confirmed all of these rows.
        let unacknowledged =
            rows.iter().map(|row| UnacknowledgedRow { row: *row, confirmations: 0 });
        self.run.unacknowledged = unacknowledged.collect();
        self.core.registry.retain_unacknowledged(&mut self.run.unacknowledged);
        self.core.report(Fact::BecamePrimary {
            server: self.core.node,
            epoch: self.run.epoch,
            history: self.dir.history().to_vec(),
            system_id: self.dir.system_id,
            rows,
        });
    }

    /// Ends the process without a shutdown, for example because a write to the disk failed.
    pub(super) fn crash(&mut self, by: &'static str) {
        self.run.ending = Some(Ending { clean: false, by });
    }

    fn on_stop_fast(&mut self) {
        match self.run.phase {
            Phase::Stopping { .. } => return,
            Phase::Starting => {
                self.crash("fast stop during recovery");
                return;
            }
            Phase::Up => {}
        }
        self.run.phase = Phase::Stopping { checkpointed: false };
        self.run.promotion = None;
        self.run.timers.cancel(Timer::Promoted);
        self.end_sessions("the database system is shutting down");
        self.drop_receiver();
        if !self.flaws.has(PostgresFlaw::StopHangs) {
            let has_little_to_write = self
                .run
                .checkpoint_ends
                .is_some_and(|end| end <= self.now && self.now < end + CHECKPOINT_HELPS_FOR);
            let span = if has_little_to_write {
                self.core.draw_time(Duration::from_millis(90), Duration::from_millis(600))
            } else {
                self.draw_checkpoint_time()
            };
            let span = span + self.flaws.extra_exit_time();
            self.run.checkpoint_ends = Some(self.now + span);
            self.run.timers.add(self.now + span, Timer::Checkpointed);
        }
    }

    /// Draws how long it takes to write everything that was changed since the last checkpoint.
    fn draw_checkpoint_time(&self) -> Duration {
        let typical = Duration::from_millis(90);
        self.core.draw_for_size(typical, Duration::from_millis(600))
            + self.flaws.extra_time(PostgresFlaw::SlowStop)
    }

    fn on_checkpointed(&mut self) {
        if self.run.role == ServerRole::Primary {
            self.dir.append(self.run.epoch, None, 120);
        }
        self.dir.flush_to(self.dir.written());
        self.run.phase = Phase::Stopping { checkpointed: true };
        self.send_wal();
        self.end_shutdown_if_all_sent();
    }

    /// Ends the shutdown once every connected standby has all WAL.
    pub(super) fn end_shutdown_if_all_sent(&mut self) {
        if self.run.phase != (Phase::Stopping { checkpointed: true }) {
            return;
        }
        let end = self.dir.flush_lsn();
        if self.run.walsenders.values().all(|walsender| walsender.flush_lsn >= end) {
            self.run.ending = Some(Ending { clean: true, by: FAST_STOP });
        }
    }
}

impl Running {
    fn new(generation: u64, role: ServerRole) -> Self {
        Self {
            generation,
            phase: Phase::Starting,
            role,
            epoch: Epoch::default(),
            sync: SyncStandbys::default(),
            pending_sync: None,
            parameters: BTreeMap::default(),
            accepts_clients: false,
            lease: None,
            logins_wait_until: Moment::default(),
            held: Vec::new(),
            inbox: VecDeque::new(),
            backlog: Vec::new(),
            wake: Arc::default(),
            timers: Timers::default(),
            checkpoint_ends: None,
            was_clean: true,
            ending: None,
            sessions: BTreeMap::new(),
            routed_transactions: BTreeSet::new(),
            commits: VecDeque::new(),
            waiting_own_sessions: 0,
            client_commits: 0,
            port_heard_at: true_now(),
            last_commit: pg_replica_protocol::ids::Lsn::default(),
            flushing: None,
            visible: pg_replica_protocol::ids::Lsn::default(),
            visible_rows: 0,
            unacknowledged: Vec::new(),
            walsenders: BTreeMap::new(),
            receiver: None,
            target_history: Vec::new(),
            awaits_running_xacts: false,
            read_partial_segment: false,
            replay: VecDeque::new(),
            replay_lsn: pg_replica_protocol::ids::Lsn::default(),
            own_wal_replayed_at: None,
            promotion: None,
            detaching: Vec::new(),
            start_waiters: Vec::new(),
            stop_waiters: Vec::new(),
        }
    }

    pub(super) fn send_message(&mut self, input: Input) {
        self.inbox.push_back(input);
        self.wake.notify_one();
    }

    /// The postmaster goes on.
    pub(super) fn take_up_backlog(&mut self) {
        self.inbox.extend(self.backlog.drain(..));
        self.wake.notify_one();
    }

    /// Closes the connections of the ended process, as the operating system does.
    fn close_connections(self) {
        for input in self.inbox.into_iter().chain(self.backlog).chain(self.held) {
            input.refuse();
        }
        for link in self.sessions.values() {
            link.send_to_client(0, ClientResponse::Closed("the server ended".to_owned()));
        }
        for walsender in self.walsenders.values() {
            walsender.link.send_to_standby(ReplicationMessage::Reset);
        }
        if let Some(link) = self.receiver.as_ref().and_then(|receiver| receiver.connection.link()) {
            link.send_to_server(Input::ReceiverGone(link.clone()));
        }
    }
}
