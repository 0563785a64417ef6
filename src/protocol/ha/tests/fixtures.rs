//! Control states, observations and reports for the tests.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::control::{
    Applied, Command, ControlState, EndReason, FencingProof, Member, MemberKind, MemberTags, Mode,
    Release, Settings, Timing,
};
use crate::ha::coordinator::Coordinator;
use crate::ha::{Action, Core, Event, HeartbeatReply, Operation, Report};
use crate::ids::{
    Epoch, Lsn, Moment, NodeId, StoreId, SystemId, Term, Timeline, UnixTime, WalPosition,
};
use crate::postgres::{
    Observation, Outcome, Process, ServerRole, SyncStandbys, TimelineOrigin, WalReceiver,
};
use crate::rules::Rules;

pub(super) const SYSTEM: SystemId = SystemId(77);

pub(super) fn at(ms: u64) -> Moment {
    Moment::from_origin(Duration::from_millis(ms))
}

pub(super) fn origin(timeline: u32, origin_epoch: u64, start_lsn: u64) -> TimelineOrigin {
    TimelineOrigin {
        timeline: Timeline(timeline),
        epoch: Epoch(origin_epoch),
        start_lsn: Lsn(start_lsn),
    }
}

pub(super) fn position(origin_epoch: u64, flush_lsn: u64) -> WalPosition {
    WalPosition {
        epoch: Epoch(origin_epoch),
        timeline: Timeline(u32::try_from(origin_epoch).expect("small")),
        flush_lsn: Lsn(flush_lsn),
    }
}

pub(super) fn do_it(control: &mut ControlState, command: &Command) {
    assert_eq!(control.apply(command, UnixTime(1), Rules::ALL_KEPT), Applied::Done, "{command}");
}

/// A new cluster of `nodes` data members without a primary.
pub(super) fn bootstrapped(nodes: u64, mode: Mode) -> ControlState {
    let members = (1..=nodes).map(|n| {
        let member = Member {
            name: None,
            kind: MemberKind::Data,
            address: format!("n{n}"),
            postgres: format!("pg{n}:5432"),
            store_id: StoreId(n),
            priority: 1,
            no_failover: false,
            tags: MemberTags::default(),
            zone: None,
        };
        (NodeId(n), member)
    });
    // The simulator tests longer failover timeouts.
    let timing = Timing { lease_ms: 2_000, failover_timeout_ms: 200, ..Timing::default() };
    let longest_lease_ms = timing.lease_ms;
    let settings = Settings { mode, timing, longest_lease_ms, ..Settings::default() };
    let mut control = ControlState::default();
    let bootstrap = Command::Bootstrap {
        cluster: "test".into(),
        members: members.collect(),
        settings,
        adopts: None,
        waits_for_first_standby: false,
        grants: None,
        removed_members: BTreeSet::new(),
        release: Release::THIS,
    };
    do_it(&mut control, &bootstrap);
    control
}

pub(super) fn sync_standbys(control: &ControlState, epoch: u64, standbys: &[u64]) -> SyncStandbys {
    let confirmations = control.confirmations();
    let standbys: BTreeSet<NodeId> = if confirmations == 0 {
        BTreeSet::new()
    } else {
        standbys.iter().map(|n| NodeId(*n)).collect()
    };
    SyncStandbys { epoch: Epoch(epoch), confirmations, standbys }
}

/// Elects `node` based on the given epoch 1 WAL positions. All other members become synchronous
/// standbys.
pub(super) fn elect(control: &mut ControlState, node: u64, reports: &[(u64, u64)]) {
    let after = control.elected.epoch;
    let others: Vec<u64> = control.members.keys().map(|it| it.0).filter(|it| *it != node).collect();
    let command = Command::Elect {
        after,
        primary: NodeId(node),
        sync: sync_standbys(control, after.0 + 1, &others),
        sync_version: control.sync.version,
        reports: reports.iter().map(|(it, end)| (NodeId(*it), Some(position(1, *end)))).collect(),
        proof: FencingProof::LeaseExpired,
        absent: [].into(),
    };
    do_it(control, &command);
}

/// Ends the current epoch as if the primary had stopped responding.
pub(super) fn end_epoch(control: &mut ControlState) {
    let epoch = control.elected.epoch;
    do_it(control, &Command::EndEpoch { epoch, why: EndReason::Silent, down: Default::default() });
}

/// A cluster in epoch 1, with n1 as the primary and the other members as standbys.
pub(super) fn with_primary(nodes: u64, mode: Mode) -> ControlState {
    let mut control = bootstrapped(nodes, mode);
    elect(&mut control, 1, &[]);
    let promoted =
        Command::Promoted { epoch: Epoch(1), system_id: SYSTEM, history: vec![origin(1, 1, 0)] };
    do_it(&mut control, &promoted);
    control
}

/// Like `with_primary`, but after epoch 1 has ended.
pub(super) fn epoch_ended(nodes: u64, mode: Mode) -> ControlState {
    let mut control = with_primary(nodes, mode);
    end_epoch(&mut control);
    control
}

pub(super) fn standby(flush_lsn: u64) -> Observation {
    Observation {
        system_id: Some(SYSTEM),
        ever_started: true,
        process: Process::Up,
        history: vec![origin(1, 1, 0)],
        flush_lsn: Some(Lsn(flush_lsn)),
        replay_lsn: Some(Lsn(flush_lsn)),
        accepts_clients: true,
        ..Observation::of_empty_directory()
    }
}

pub(super) fn streaming_from(upstream: u64, epoch: u64, flush_lsn: u64) -> Observation {
    let receiver = WalReceiver {
        is_stuck: false,
        upstream: NodeId(upstream),
        epoch: Epoch(epoch),
        silent_for: Duration::ZERO,
        upstream_end: Some(Lsn(0)),
        upstream_is_read_only: false,
        is_forwarded: false,
    };
    Observation { receiver: Some(receiver), ..standby(flush_lsn) }
}

pub(super) fn primary(control: &ControlState, flush_lsn: u64) -> Observation {
    Observation {
        role: ServerRole::Primary,
        sync: control.sync.setting().expect("a target"),
        ..standby(flush_lsn)
    }
}

/// Repeats these reports ten times a second.
pub(super) fn keep_reporting(
    coordinator: &mut Coordinator,
    reports: &[Report],
    from_ms: u64,
    until_ms: u64,
) {
    for ms in (from_ms..until_ms).step_by(100).chain([until_ms]) {
        for report in reports {
            coordinator.on_report(report.clone(), at(ms));
        }
    }
}

/// The report of a member that has detached from epoch 1.
pub(super) fn detached(node: u64, flush_lsn: u64) -> Report {
    Report {
        node: NodeId(node),
        version: 0,
        observed: true,
        system_id: Some(SYSTEM),
        created_by: None,
        checked_upgrade: None,
        may_be_first: false,
        outlived_epoch: None,
        zone: None,
        process: Process::Up,
        role: ServerRole::Standby,
        origin: Some(origin(1, 1, 0)),
        position: Some(position(1, flush_lsn)),
        replay_lsn: Some(position(1, flush_lsn)),
        primary_position: None,
        receiver: None,
        detached: Some(Epoch(1)),
        attached_standbys: Vec::new(),
        sync: SyncStandbys::default(),
        accepts_clients: true,
        leased: false,
        findings: Vec::new(),
        leaving: false,
        started_at: UnixTime::default(),
        release: Release::THIS,
        activity: None,
        replay_hold: None,
        waits_for_wal_disk: false,
        user_slots: BTreeSet::new(),
        failed_checks: Vec::new(),
        down_ms: 0,
        details: Default::default(),
        api: None,
        has_caught_up: true,
        is_replay_stalled: false,
        unrecorded_outage: None,
        idle_ms: 0,
        last_commit_lsn: Some(Lsn(flush_lsn)),
        port: Default::default(),
        stepped_down: None,
        receive_speed: None,
        replay_speed: None,
        disks: [].into(),
        wall_clock: None,
        awaited_voters: [].into(),
        untrusted: [].into(),
        links: [].into(),
        raft_write_ms: 0,
        primary_heard_ms: None,
        settings_version: None,
        written_history: Default::default(),
    }
}

/// The coordinator of a member that has been the Raft leader from the start.
pub(super) fn leading(control: &ControlState) -> Coordinator {
    Coordinator::new(Term(1), at(0), Arc::new(control.clone()), Rules::ALL_KEPT)
}

pub(super) fn next_command(coordinator: &mut Coordinator, ms: u64) -> Option<Command> {
    coordinator.decide(at(ms)).map(|decision| decision.command)
}

/// A core under test, and the actions that it has emitted.
pub(super) struct Bench {
    pub(super) core: Core,
    pub(super) actions: Vec<Action>,
}

impl Bench {
    pub(super) fn new(me: u64, control: ControlState) -> Self {
        let mut bench = Self { core: Core::new(NodeId(me), Rules::ALL_KEPT), actions: Vec::new() };
        bench.step(0, Event::IdentityStatus(crate::ha::IdentityStatus::Verified));
        bench.step(0, Event::Control(Arc::new(control)));
        bench.step(0, Event::Started { armed: None });
        bench
    }

    pub(super) fn step(&mut self, ms: u64, event: Event) -> &mut Self {
        self.core.step(at(ms), event, &mut self.actions);
        self
    }

    /// Wakes the core so that it requests an observation, and then delivers the result.
    pub(super) fn sees(&mut self, ms: u64, observation: Observation) -> &mut Self {
        self.step(ms, Event::Wake);
        self.answer_observation(ms, observation.clone());
        // The core discards an observation that predates the last change, and requests another.
        self.answer_observation(ms, observation)
    }

    /// Completes the observation in progress, if there is one.
    pub(super) fn answer_observation(&mut self, ms: u64, observation: Observation) -> &mut Self {
        if let Some((id, _)) = self.core.agent.postgres.requested {
            let outcome = Outcome::Done(Box::new(observation));
            self.step(ms, Event::Observed { id, outcome });
        }
        self
    }

    /// A leader with a quorum confirms that this member's control state is current.
    pub(super) fn confirmed(&mut self, ms: u64) -> &mut Self {
        self.current_version(ms, self.core.control().version)
    }

    /// A leader with a quorum reports the current version of the control state.
    pub(super) fn current_version(&mut self, ms: u64, version: u64) -> &mut Self {
        let nothing = HeartbeatReply::nothing(Some(NodeId(2)));
        let answer = Some(HeartbeatReply { current_version: Some(version), ..nothing });
        self.step(ms, Event::HeartbeatAnswered { to: NodeId(2), sent: at(ms), answer })
    }

    pub(super) fn operations(&mut self) -> Vec<Operation> {
        let operations = self.actions.iter().filter_map(|action| match action {
            Action::Postgres { operation, .. } => Some(operation.clone()),
            _ => None,
        });
        let operations = operations.collect();
        self.actions.clear();
        operations
    }

    pub(super) fn commands(&mut self) -> Vec<Command> {
        let commands = self.actions.iter().filter_map(|action| match action {
            Action::Propose { command, .. } => Some((**command).clone()),
            _ => None,
        });
        let commands = commands.collect();
        self.actions.clear();
        commands
    }

    /// What the member would report now.
    pub(super) fn report(&self) -> Report {
        self.core.agent.report(&self.core.cx)
    }

    pub(super) fn reports(&self) -> Vec<Report> {
        let reports = self.actions.iter().filter_map(|action| match action {
            Action::SendHeartbeat { report, .. } => Some((**report).clone()),
            _ => None,
        });
        reports.collect()
    }
}
