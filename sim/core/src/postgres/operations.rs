//! The model's implementation of the `env::Postgres` trait, through which the node operates on
//! PostgreSQL.
//!
//! An operation on a stopped server's data directory runs in the caller's task, so killing the node
//! stops the tool. An operation on a running server sends a command to the server process, which
//! executes the command even if the node has died.
//!
//! Each operation first writes a small file next to the node's own store, as the real
//! implementation does. A stalled disk therefore blocks both the operation and any stop request
//! that is meant to interrupt it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::future::Future;
use std::io::ErrorKind;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::{Either, select};
use pg_replica_node::env::Postgres;
use pg_replica_node::event_log::{RecentHistory, entry_number};
use pg_replica_protocol::diagnostic::Diagnostic;
use pg_replica_protocol::ids::{ClusterId, Epoch, Lsn, Moment, NodeId, SystemId};
use pg_replica_protocol::postgres::{
    AttachedStandby, Check, CheckFailure, OBSERVE_TIMEOUT, Observation, PostgresError, Process,
    Progress, ReplayHold, RewindReport, SecondDirectory, ServerRole, StartMode, StopMode,
    SyncStandbys, TimelineOrigin, UpgradeWork, Upstream, WalReceiver,
};
use tokio::sync::oneshot;

use super::control::{Control, Reply};
use super::durable::Directory;
use super::process::STALL_CHECK_INTERVAL;
use super::server::Server;
use super::session::WriteOutcome;
use super::state::{Phase, Receiver, State, Walsender};
use super::upstream::UpstreamHandshake;
use super::wire::{Input, route_to};
use super::{tools, upgrade};
use crate::env::clock::{sleep, true_now};
use crate::env::fabric::Port;
use crate::record::facts::IMMEDIATE_STOP;
use crate::record::facts::Row;
use crate::scenario::PostgresFlaw;
use crate::streams::lock;
use pg_replica_protocol::rules::Rules;

/// How long the node waits for a command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the node waits for a start, including recovery.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// How often `observe` checks whether a hung server has recovered.
const HUNG_CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// How long it takes to find out that no PostgreSQL process exists.
const PROCESS_CHECK_TIME: Duration = Duration::from_millis(1);

/// PostgreSQL as the node of its host uses it.
#[derive(Clone)]
pub struct SimPostgres {
    server: Server,
    handshake: UpstreamHandshake,
    /// The last disk stall during which an operation wrote its file. The write waits in the kernel
    /// until the stall is over; nothing can interrupt it, and a stop waits too.
    stalled_in: Arc<AtomicU64>,
    /// The check of an upgrade, which a restart of the node forgets.
    checked: Arc<Mutex<Option<SecondDirectory>>>,
}

impl SimPostgres {
    #[must_use]
    pub fn new(server: Server) -> Self {
        // Only the lease file of a running server outlasts the node.
        if server.primary_epoch().is_none() {
            *lock(&server.core().revoked) = None;
        }
        let stalled_in = Arc::new(AtomicU64::new(0));
        Self {
            server,
            handshake: UpstreamHandshake::default(),
            stalled_in,
            checked: Arc::default(),
        }
    }

    #[must_use]
    pub fn server(&self) -> &Server {
        &self.server
    }

    /// Writes the file that every operation writes first.
    async fn write_request_file(&self) -> Result<(), PostgresError> {
        self.outlast(PostgresFlaw::DiskStall).await;
        let disk = self.server.core().host.disk();
        if let Some(current_stall) = disk.current_stall() {
            self.stalled_in.store(current_stall, Ordering::Relaxed);
        }
        disk.write_small_file()
            .await
            .map_err(|error| PostgresError::Transient(Diagnostic::public(error)))
    }

    /// Waits until this fault is over.
    async fn outlast(&self, flaw: PostgresFlaw) {
        while self.server.core().state().flaws.has(flaw) {
            sleep(STALL_CHECK_INTERVAL).await;
        }
    }

    /// Restarts a standby so that it discards the histories of timelines that it has no WAL for.
    async fn restart_to_discard_histories(&self) -> Result<(), PostgresError> {
        self.server.kill_process("restart to discard timeline histories");
        if let Some(directory) = &mut self.server.core().state().directory {
            directory.discard_unreached_histories();
        }
        self.start(&StartMode::Standby { upstream: None }).await
    }

    /// Whether the standby has a history of a later timeline without its WAL, and `is_wrong` says
    /// so of that history. Always false if the mutant breaks the rule (`applies` is false).
    fn has_unreached_history(
        &self,
        applies: bool,
        is_wrong: impl FnOnce(&Directory, &[TimelineOrigin]) -> bool,
    ) -> bool {
        let core = self.server.core();
        let state = core.state();
        let standby = state.standby_with_unreached_history();
        let misled = standby.is_some_and(|(own, history)| is_wrong(own, history));
        applies && misled
    }

    /// What the upstream has on its disk.
    async fn fetch_upstream(&self, upstream: &Upstream) -> Result<Directory, PostgresError> {
        let core = self.server.core();
        let copy = core.registry.copy(core.place(), route_to(upstream), false);
        let answer = within(OBSERVE_TIMEOUT, copy).await.and_then(Result::ok);
        let silent = || Err(format!("{} does not answer", upstream.node));
        answer.unwrap_or_else(silent).map_err(Diagnostic::public).map_err(PostgresError::Transient)
    }

    /// Whether the directory still needs WAL to become consistent.
    fn is_incomplete(&self) -> bool {
        self.server.core().state().directory.as_ref().is_some_and(|own| !own.is_complete())
    }

    fn has_any_unreached_history(&self, applies: bool) -> bool {
        self.has_unreached_history(applies, |_, _| true)
    }

    /// Whether a promotion would miss WAL because of a partial segment. Always false if the mutant
    /// breaks the rule about it.
    fn would_miss_wal(&self) -> bool {
        let core = self.server.core();
        let has_partial_segment = core.state().standby().is_some_and(|own| own.has_partial_segment);
        has_partial_segment && core.rules.remove_half_copied_wal()
    }

    async fn command<T>(
        &self,
        make: impl FnOnce(Reply<T>) -> Control + Send,
    ) -> Result<T, PostgresError> {
        let core = self.server.core();
        let typical = Duration::from_millis(2);
        sleep(core.stream.long_tail(typical, Duration::from_millis(40))).await;
        let answer = {
            let mut state = core.state();
            let Some(run) = &mut state.running else {
                return Err(PostgresError::Transient("the server is not running".into()));
            };
            let (reply, answer) = oneshot::channel();
            run.send_message(Input::Control(make(reply)));
            answer
        };
        match within(COMMAND_TIMEOUT, answer).await {
            Some(Ok(result)) => result,
            Some(Err(_)) => Err(PostgresError::Unknown("the connection broke".into())),
            None => Err(PostgresError::Unknown("the server did not answer in time".into())),
        }
    }
}

impl Postgres for SimPostgres {
    async fn observe(&self) -> Result<Observation, PostgresError> {
        let core = self.server.core();
        let span = core.stream.between(Duration::from_millis(1), Duration::from_millis(3));
        sleep(span).await;
        // If the server ends meanwhile, its connections break at once.
        let mut time_left = OBSERVE_TIMEOUT;
        while self.server.process() == Process::Hung && !time_left.is_zero() {
            let step = time_left.min(HUNG_CHECK_INTERVAL);
            sleep(step).await;
            time_left -= step;
        }
        let mut state = core.state();
        state.powered_off = false;
        if state.flaws.has(PostgresFlaw::ObservationFails) {
            return Err(PostgresError::Transient("too many clients already".into()));
        }
        let process = core.process(&state);
        let is_damaged = state.directory.as_ref().is_some_and(|own| own.has_damaged_file);
        if is_damaged && state.running.is_some() {
            return Err(PostgresError::Permanent("a file is damaged".into()));
        }
        let old = state.directory.as_ref().and_then(|own| own.old_version.as_ref());
        let second_directory = lock(&self.checked).clone().or(old.map(|_| SecondDirectory::Old));
        let run = state.running.as_ref().filter(|run| run.role == ServerRole::Primary);
        let run = run.filter(|_| process == Process::Up);
        let mut seen = Observation {
            second_directory,
            client_commits: run.map_or(0, |run| run.client_commits),
            last_commit_lsn: run.map(|run| run.last_commit),
            has_stopped_commits: run.is_some_and(|run| *lock(&core.revoked) == Some(run.epoch)),
            ..observation_of(&mut state, process, self.server.core().rules)
        };
        if let Some(directory) = &mut state.directory {
            directory.observe_restored(&mut seen);
        }
        Ok(seen)
    }

    async fn ended(&self) {
        self.server.core().ended.notified().await;
    }

    async fn check(&self, check: &Check) -> Result<(), CheckFailure> {
        let core = self.server.core();
        match check {
            Check::Disk => {
                self.outlast(PostgresFlaw::DiskStall).await;
                let state_disk = core.host.disk().sync_small_file().await;
                let is_state_disk_full = match state_disk {
                    Ok(()) => false,
                    Err(error) if error.kind() == ErrorKind::StorageFull => true,
                    Err(error) => return Err(CheckFailure::Dead(Diagnostic::public(error))),
                };
                if core.state().flaws.has(PostgresFlaw::DataVolumeFull) {
                    return Err(CheckFailure::Full {
                        directory: "data".into(),
                        is_tablespace: false,
                    });
                }
                let is_full = is_state_disk_full || core.state().flaws.has(PostgresFlaw::DiskFull);
                if is_full { Err(CheckFailure::Refused("the disk is full".into())) } else { Ok(()) }
            }
            Check::OwnLogin => {
                self.outlast(PostgresFlaw::PostmasterHang).await;
                Ok(())
            }
            Check::Login(node, _) => {
                let route = (*node, Port::Postgres);
                let login = core.registry.handshake(core.place(), route, 1, COMMAND_TIMEOUT);
                login.await.map_err(Diagnostic::public).map_err(CheckFailure::Dead)
            }
        }
    }

    async fn initdb(&self, cluster: ClusterId, epoch: Epoch) -> Result<SystemId, PostgresError> {
        tools::initdb(&self.server, cluster, epoch).await
    }

    async fn base_backup(&self, sources: &[Upstream]) -> Result<(), PostgresError> {
        self.outlast(PostgresFlaw::DiskStall).await;
        tools::base_backup(&self.server, sources).await
    }

    async fn rewind(&self, source: &Upstream) -> Result<RewindReport, PostgresError> {
        self.outlast(PostgresFlaw::DiskStall).await;
        tools::rewind(&self.server, source).await
    }

    async fn start(&self, how: &StartMode) -> Result<(), PostgresError> {
        self.write_request_file().await?;
        match how {
            StartMode::Standby { upstream: Some(upstream) } => {
                self.handshake.complete(self.server.core(), upstream).await?;
                if self.is_incomplete() {
                    let source = self.fetch_upstream(upstream).await?;
                    let own = &self.server.core().state().directory;
                    if own.as_ref().is_some_and(|own| !own.can_complete_with(source.history())) {
                        let why = "the upstream lacks WAL that it needs: take a new base backup";
                        return Err(PostgresError::Permanent(Diagnostic::public(why)));
                    }
                }
            }
            StartMode::Standby { upstream: None } | StartMode::Primary { .. } => {
                self.handshake.cancel();
            }
        }
        let started = self.server.launch(how)?;
        match within(START_TIMEOUT * self.server.core().size, started).await {
            Some(Ok(())) => Ok(()),
            Some(Err(_)) => {
                Err(PostgresError::Transient("the server ended while it was starting".into()))
            }
            None => Err(PostgresError::Unknown("the server did not start in time".into())),
        }
    }

    async fn promote(&self, epoch: Epoch) -> Result<TimelineOrigin, PostgresError> {
        let rule = self.server.core().rules.promote_from_own_timeline();
        let begins_elsewhere = |own: &Directory, history: &[TimelineOrigin]| {
            let newest = own.origin().timeline;
            history
                .iter()
                .any(|origin| origin.timeline > newest && origin.start_lsn != own.written())
        };
        if self.has_unreached_history(rule, begins_elsewhere) || self.would_miss_wal() {
            if self.observe().await?.flush_lsn.is_none() {
                let why =
                    "the standby is still replaying its WAL, and may reach the newer timeline";
                return Err(PostgresError::Transient(Diagnostic::public(why)));
            }
            self.restart_to_discard_histories().await?;
            let why =
                "restarted the standby to discard the history of a timeline that it has no WAL for";
            return Err(PostgresError::Transient(Diagnostic::public(why)));
        }
        self.command(|reply| Control::Promote(epoch, reply)).await
    }

    async fn follow(&self, upstream: &Upstream) -> Result<(), PostgresError> {
        self.write_request_file().await?;
        let core = self.server.core();
        self.handshake.complete(core, upstream).await?;
        let rule = self.server.core().rules.discard_lost_timeline();
        if self.has_any_unreached_history(rule) {
            let source = self.fetch_upstream(upstream).await?;
            if self.has_unreached_history(rule, |_, history| !source.history().starts_with(history))
            {
                self.restart_to_discard_histories().await?;
            }
        }
        let upstream = upstream.clone();
        self.command(|reply| Control::Follow(upstream, reply)).await
    }

    async fn detach(&self) -> Result<(), PostgresError> {
        self.write_request_file().await?;
        self.handshake.cancel();
        self.command(Control::Detach).await
    }

    async fn release_replay(&self) -> Result<(), PostgresError> {
        let core = self.server.core();
        sleep(core.stream.long_tail(Duration::from_millis(35), Duration::from_millis(100))).await;
        let replayed_at =
            true_now() + core.stream.long_tail(Duration::from_millis(200), Duration::from_secs(1));
        let state = &mut *core.state();
        if let Some(run) = &mut state.running
            && state.flaws.0.remove(&PostgresFlaw::ReplayStuck)
        {
            run.replay.iter_mut().for_each(|(at, _)| *at = replayed_at);
        }
        Ok(())
    }

    async fn set_sync_standbys(&self, sync: &SyncStandbys) -> Result<(), PostgresError> {
        self.write_request_file().await?;
        let sync = sync.clone();
        self.command(|reply| Control::SetSync(sync, reply)).await
    }

    async fn set_parameters(
        &self,
        parameters: &BTreeMap<String, String>,
    ) -> Result<(), PostgresError> {
        let core = self.server.core();
        let typical = Duration::from_millis(5);
        sleep(core.stream.long_tail(typical, Duration::from_millis(80))).await;
        let state = &mut *core.state();
        if let Some((name, value)) =
            parameters.iter().find(|(name, value)| !is_valid_value(name, value))
        {
            return Err(PostgresError::Permanent(Diagnostic::public(format!(
                "invalid value for {name}: {value}"
            ))));
        }
        state.parameters.clone_from(parameters);
        state.pending.clear();
        if let Some(run) = &state.running {
            state.pending = fixed_differently(&run.parameters, parameters);
            state.reloads += 1;
        }
        Ok(())
    }

    async fn maintain(
        &self,
        _members: &BTreeSet<NodeId>,
        _: &BTreeMap<NodeId, Lsn>,
    ) -> Result<(), PostgresError> {
        // The model keeps all WAL for every member, until a fault recycles it for all of them, as
        // if the replication slots had exceeded their limit.
        Ok(())
    }

    async fn checkpoint(&self) -> Result<(), PostgresError> {
        self.command(Control::Checkpoint).await
    }

    async fn purge(&self) -> Result<(), PostgresError> {
        self.server.core().state().retained.clear();
        Ok(())
    }

    async fn upgrade(&self, work: &UpgradeWork, _: Epoch) -> Result<(), PostgresError> {
        let core = self.server.core();
        *lock(&self.checked) = None;
        self.write_request_file().await?;
        match work {
            UpgradeWork::Check { id, .. } => {
                let result = upgrade::require_space(core).map_err(|why| why.to_string());
                *lock(&self.checked) =
                    Some(SecondDirectory::Empty(*id, Some(result.map_err(Diagnostic::public))));
            }
            UpgradeWork::Convert { cluster, .. } => upgrade::convert(core, *cluster).await?,
            UpgradeWork::Relink(source, new) => upgrade::relink(core, source, *new).await?,
            UpgradeWork::KeepOld => upgrade::keep_old(core),
            UpgradeWork::KeepNew => {
                core.state().directory.iter_mut().for_each(|it| it.old_version = None)
            }
        }
        Ok(())
    }

    async fn accept_clients(&self) -> Result<(), PostgresError> {
        self.write_request_file().await?;
        self.command(Control::AcceptClients).await
    }

    async fn extend_lease(
        &self,
        epoch: Epoch,
        until: Moment,
        logins_wait_until: Moment,
    ) -> Result<(), PostgresError> {
        if !self.server.core().commit_fence {
            return Ok(());
        }
        self.command(|reply| Control::ExtendLease((epoch, until), logins_wait_until, reply)).await
    }

    fn stop_commits(&self, epoch: Epoch) {
        *lock(&self.server.core().revoked) = Some(epoch);
    }

    async fn record_history(&self, history: &RecentHistory) -> Result<(), PostgresError> {
        let core = self.server.core();
        let transient = |why: &str| PostgresError::Transient(Diagnostic::public(why));
        let (last, is_visible) = {
            let mut state = core.state();
            // With the mutant, the session of this attempt stays until a standby confirms it.
            if let Some(run) = &mut state.running
                && run.is_missing_standbys()
                && !core.rules.own_commits_wait_for_no_standby()
            {
                run.waiting_own_sessions += 1;
            }
            let last = state.directory.as_ref().and_then(Directory::last_event);
            let visible = state.running.as_ref().map_or(Lsn::default(), |run| run.visible);
            (last.map(|(number, _)| number), last.is_none_or(|(_, end)| end <= visible))
        };
        if !is_visible {
            return Err(transient("an earlier event still waits for standbys"));
        }
        let connecting = core.registry.connect(core.place(), self.server.node());
        let session = within(COMMAND_TIMEOUT, connecting).await;
        let session = session.ok_or_else(|| transient("the server does not answer"))?;
        let session = session.map_err(|why| PostgresError::Transient(Diagnostic::public(why.0)))?;
        for event in history.events_after(last) {
            let row = Row::event(event.id.map_or(0, entry_number));
            match within(COMMAND_TIMEOUT, session.write(row)).await {
                Some(WriteOutcome::Acknowledged { .. }) => {}
                Some(WriteOutcome::Refused(why)) => {
                    return Err(PostgresError::Transient(Diagnostic::public(why)));
                }
                Some(WriteOutcome::Broken) | None => {
                    return Err(PostgresError::Unknown("no answer to a commit".into()));
                }
            }
        }
        Ok(())
    }

    async fn stop(&self, how: StopMode) -> Result<(), PostgresError> {
        let core = self.server.core();
        let disk = core.host.disk();
        if disk.current_stall() == Some(self.stalled_in.load(Ordering::Relaxed)) {
            // The result concerns only the operation that is waiting.
            let _ = disk.write_small_file().await;
        }
        let (ended_send, ended) = oneshot::channel();
        let runs = {
            let mut state = core.state();
            state.powered_off = false;
            if state.flaws.has(PostgresFlaw::StopFails) {
                return Err(PostgresError::Transient("the stop could not be started".into()));
            }
            state.end_tool();
            if let Some(run) = &mut state.running {
                run.stop_waiters.push(ended_send);
                if how == StopMode::Fast {
                    run.send_message(Input::Control(Control::StopFast));
                }
            }
            state.running.is_some()
        };
        if !runs {
            sleep(PROCESS_CHECK_TIME).await;
            return Ok(());
        }
        match how {
            StopMode::Immediate => {
                let typical = Duration::from_millis(50);
                sleep(core.stream.long_tail(typical, Duration::from_millis(400))).await;
                self.server.kill_process(IMMEDIATE_STOP);
                // A process that waits for the disk acknowledges nothing, but it does not end.
                self.outlast(PostgresFlaw::DiskStall).await;
            }
            // The process sends nothing; it drops its end of the channel when it ends.
            StopMode::Fast => drop(ended.await),
        }
        Ok(())
    }
}

impl fmt::Debug for SimPostgres {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SimPostgres({})", self.server.node())
    }
}

/// Parameters that need a restart.
const FIXED_AT_START: [&str; 2] = ["max_connections", "shared_buffers"];

/// The parameters that differ, and that need a restart.
pub(super) fn fixed_differently(
    running: &BTreeMap<String, String>,
    wanted: &BTreeMap<String, String>,
) -> Vec<String> {
    let differs = |name: &&str| running.get(*name) != wanted.get(*name);
    FIXED_AT_START.into_iter().filter(differs).map(str::to_owned).collect()
}

/// Whether the server accepts this value. The parameters that the model knows are numbers.
pub(super) fn is_valid_value(name: &str, value: &str) -> bool {
    let amount = FIXED_AT_START.contains(&name) || name == "work_mem";
    !amount || value.starts_with(|first: char| first.is_ascii_digit())
}

/// Waits for `future`, but at most for `span`; `None` if that was too short.
pub(crate) async fn within<T>(span: Duration, future: impl Future<Output = T>) -> Option<T> {
    match select(std::pin::pin!(future), sleep(span)).await {
        Either::Left((output, _)) => Some(output),
        Either::Right(((), _)) => None,
    }
}

/// The progress of work that moves 4 MB per second. Only its growth matters.
fn progress_by(time: Duration) -> Progress {
    let done_bytes = u64::try_from(time.as_micros() * 4).unwrap_or(u64::MAX);
    Progress { done_bytes, ..Progress::default() }
}

/// What the node observes of the server, whose process is in the state `process`.
fn observation_of(state: &mut State, process: Process, rules: Rules) -> Observation {
    let mut observation = Observation { process, ..Observation::of_empty_directory() };
    observation.parameters = state.parameters.clone();
    observation.details.pending_restart = state.pending.clone();
    // Only whether there is anything matters: a purge is refused otherwise.
    observation.details.retained_bytes = u64::from(!state.retained.is_empty());
    let Some(directory) = &state.directory else {
        observation.role = ServerRole::Primary;
        return observation;
    };
    observation.system_id = Some(directory.system_id);
    observation.created_by = directory.created_by;
    observation.is_adopted = directory.is_adopted;
    observation.ever_started = directory.ever_started;
    observation.unusable = directory.unusable().filter(|_| state.running.is_none());
    if observation.damage().is_some() {
        return observation;
    }
    observation.role = directory.role();
    observation.history = directory.history().to_vec();
    observation.complete = directory.is_complete();
    let is_shut_down = process == Process::Down { clean: true } && observation.is_usable();
    if is_shut_down && observation.role == ServerRole::Primary {
        observation.flush_lsn = Some(directory.flush_lsn());
        observation.replay_lsn = observation.flush_lsn;
    }
    let promotion = state.running.as_ref().and_then(|run| run.promotion.as_ref());
    observation.promoting = promotion.map(|promotion| promotion.epoch);
    observation.awaits_upstream = process == Process::Starting && directory.upstream.is_some();
    // The receiver's refusal is also visible while the server does not answer: it is in the server
    // log.
    let receiver = state.running.as_ref().and_then(|run| run.receiver.as_ref());
    observation.stream_refusal = receiver.and_then(Receiver::stream_refusal);
    let recovers = process == Process::Starting && state.flaws.has(PostgresFlaw::SlowRecovery);
    observation.progress = recovers.then(|| progress_by(true_now()));
    let answers = matches!(process, Process::Up | Process::Stopping);
    let Some(run) = state.running.as_mut().filter(|run| answers && run.phase != Phase::Starting)
    else {
        return observation;
    };
    let now = true_now();
    let is_stuck = state.flaws.has(PostgresFlaw::CheckpointerStuck);
    observation.checkpointing =
        run.checkpoint_ends.is_some_and(|end| now < end || is_stuck) || run.is_draining(now);
    let progress = progress_by(if is_stuck { Duration::ZERO } else { now });
    observation.progress = observation.checkpointing.then_some(progress);
    if run.promotion.is_some() && state.flaws.has(PostgresFlaw::SlowPromotion) {
        observation.progress = Some(Progress { open_tables: now.as_secs(), ..Progress::default() });
    }
    observation.role = run.role;
    observation.port = run.probe_port(now);
    // After a restart a standby does not know its flush LSN until it has replayed its own WAL.
    observation.flush_lsn = run.own_wal_replayed_at.is_none().then(|| directory.flush_lsn());
    observation.replay_lsn = match run.role {
        ServerRole::Primary => observation.flush_lsn,
        ServerRole::Standby => {
            Some(run.advance_replay(true_now(), state.flaws.has(PostgresFlaw::ReplayStuck)))
        }
    };
    let is_held = run.role == ServerRole::Standby && state.flaws.has(PostgresFlaw::ReplayStuck);
    observation.replay_hold = is_held.then_some(ReplayHold::Paused);
    observation.waits_for_wal_disk = run.role == ServerRole::Primary && run.flushing.is_some();
    observation.receiver = run.receiver.as_ref().and_then(|it| wal_receiver(it, rules));
    observation.attached_standbys =
        run.walsenders.values().filter(has_replied).map(attached_standby).collect();
    observation.attached_standbys.sort_by_key(|standby| standby.node);
    // With the mutant, the settings show the new standbys although commits do not wait for them
    // yet.
    let visible = run.pending_sync.as_ref().filter(|(_, reply)| reply.is_none());
    observation.sync = visible.map_or(&run.sync, |(new, _)| new).clone();
    observation.accepts_clients = run.accepts_clients;
    observation
}

fn has_replied(walsender: &&Walsender) -> bool {
    walsender.flush_lsn > Lsn::default()
}

fn wal_receiver(receiver: &Receiver, rules: Rules) -> Option<WalReceiver> {
    let silent_for = true_now().saturating_sub(receiver.last_message_at);
    receiver.is_open().then(|| WalReceiver {
        upstream: receiver.upstream.node,
        epoch: receiver.upstream.epoch,
        silent_for,
        is_stuck: receiver.unread.is_some() && rules.replace_stopped_receiver(),
        upstream_end: receiver.upstream_end,
        upstream_is_read_only: receiver.upstream_is_read_only,
        is_forwarded: receiver.upstream.is_forwarded,
    })
}

fn attached_standby(walsender: &Walsender) -> AttachedStandby {
    AttachedStandby {
        node: walsender.standby,
        epoch: walsender.epoch,
        flush_lsn: walsender.flush_lsn,
    }
}
