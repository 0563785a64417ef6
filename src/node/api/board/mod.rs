//! The status board, which publishes the node's latest state to other tasks.
//!
//! The board does not slow down the main loop, because it holds its lock only long enough to copy a
//! few values. The board also updates the counters, and reports role changes to the log and the
//! hooks. Interpreting the state is left to the health checks and probes.

mod counters;
mod role_change;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use pg_replica_protocol::control::MemberRequest::{Backup, FullBackup};
use pg_replica_protocol::control::{Applied, Command, ControlState, EndReason};
use pg_replica_protocol::ha::{Action, Core, Event, Lease, Operation, RaftView, Report, Role};
use pg_replica_protocol::health::{Finding, HealthCode, Platform};
use pg_replica_protocol::ids::{Epoch, Moment, NodeId, UnixTime};
use pg_replica_protocol::postgres::{DiskSpace, Observation};
use pg_replica_protocol::rules::Rules;
use tokio::sync::{SetOnce, broadcast};

use super::monitor::WalChart;
use crate::runtime::Observer;

pub use counters::Counters;
pub use role_change::RoleChange;
use role_change::reason;

/// Number of role changes buffered for each listener. This is ample, since a failover produces only
/// a few. A listener that falls further behind misses the oldest changes and is told how many it
/// missed.
const ROLE_CHANGES_MAX: usize = 64;

/// Logged in place of the individual Raft entries when a member catches up from a snapshot.
pub const BY_SNAPSHOT: &str = "installed a snapshot of the control state";

/// The state of the node after the last step of its main loop.
#[derive(Clone, Debug)]
pub struct Snapshot {
    /// The local member's ID.
    pub node: NodeId,
    /// The name of the cluster in this node's configuration.
    pub cluster: String,
    /// When the main loop last ran a step. Initially, this is when the board was created.
    pub stepped_at: Moment,
    /// The role that the protocol currently assigns to this member.
    pub role: Role,
    /// When the role last changed.
    pub role_since: Moment,
    /// The locally applied control state, which may lag behind the Raft leader's.
    pub control: Arc<ControlState>,
    /// The current lease. It is published here only after the guard has been armed to enforce it.
    pub lease: Option<Lease>,
    /// This member's view of the Raft group.
    pub raft: Arc<RaftView>,
    /// The last observation of PostgreSQL, and when it was made.
    pub observed: Option<(Arc<Observation>, Moment)>,
    /// When the Raft leader last responded to one of this member's heartbeats.
    pub leader_answered_at: Option<Moment>,
    /// Problems that prevent this member from doing what the control state requires.
    pub findings: Vec<Finding>,
    /// See [`Core::has_sign_of_primary`].
    pub has_sign_of_primary: bool,
    /// Whether the node is stopping the local PostgreSQL server.
    pub stopping: bool,
    /// This member's latest report and the time it was sent.
    pub own_report: Option<(Arc<Report>, Moment)>,
    /// Each member's latest report and the time it was sent. `None` unless this member is the Raft
    /// leader.
    pub reports: Option<Arc<BTreeMap<NodeId, (Report, Moment)>>>,
    /// Why the Raft leader cannot elect a primary, or why the primary is not committing.
    pub write_blocker: Option<String>,
    /// Information collected by background tasks outside the main loop.
    pub host: Arc<HostFacts>,
    /// Backup requests received by this node. The first number is the total, and the second counts
    /// only full backups.
    pub requested_backups: (u64, u64),
    /// The rules applied by the health checks. Only the simulator ever disables a rule.
    pub rules: Rules,
}

/// Information about the host that is reported to operators but not needed by the protocol.
#[derive(Clone, Debug, Default)]
pub struct HostFacts {
    /// When this member's certificate expires; `None` if that is not known.
    pub certificate_expiry: Option<UnixTime>,
    /// The warning to show if the certificate is due for renewal.
    pub certificate_expiring: Option<String>,
    /// The error message if the certificate files are unusable.
    pub certificate_invalid: Option<String>,
    /// If the node is using an older version of its configuration file, this explains why.
    pub config_notice: Option<String>,
    /// The notice to show if the binary has been replaced on disk since the node started.
    pub binary_replaced: Option<String>,
    /// Describes the members that cluster bootstrap is still waiting for.
    pub bootstrap_wait: Option<String>,
    /// What runs this member.
    pub platform: Platform,
    /// See [`Status::restored_from`](crate::api::Status::restored_from).
    pub restored_from: Option<String>,
    /// See [`Report::disks`]. Several entries may refer to the same physical disk.
    pub disks: BTreeMap<String, DiskSpace>,
}

impl HostFacts {
    pub(super) fn findings(&self, member: NodeId) -> impl Iterator<Item = Finding> {
        let all = [
            (HealthCode::CertificateExpiring, &self.certificate_expiring),
            (HealthCode::ConfigurationInvalid, &self.certificate_invalid),
            (HealthCode::ConfigurationInvalid, &self.config_notice),
            (HealthCode::ServiceOutdated, &self.binary_replaced),
        ];
        all.into_iter().filter_map(move |(code, why)| Some(code.on(member, why.as_ref()?)))
    }
}

#[derive(Debug)]
struct BoardState {
    snapshot: Arc<Snapshot>,
    counters: Counters,
}

/// Holds the latest [`Snapshot`] and [`Counters`]. Each node has one board, shared by all readers.
#[derive(Debug)]
pub struct StatusBoard {
    state: Mutex<BoardState>,
    pub(super) chart: Mutex<WalChart>,
    is_leaving: AtomicBool,
    store_accepted: SetOnce<()>,
    /// The address of this node's HTTP interface, such as `https://10.0.0.1:8008`.
    api_address: Option<String>,
    started_at: UnixTime,
    changes: broadcast::Sender<RoleChange>,
}

impl StatusBoard {
    /// Creates the board for a node whose main loop has not started yet.
    #[must_use]
    pub fn new(node: NodeId, cluster: impl Into<String>, now: Moment) -> Self {
        let snapshot = Snapshot {
            node,
            cluster: cluster.into(),
            stepped_at: now,
            role: Role::Idle,
            role_since: now,
            control: Arc::default(),
            lease: None,
            raft: Arc::default(),
            observed: None,
            leader_answered_at: None,
            findings: Vec::new(),
            has_sign_of_primary: false,
            stopping: false,
            own_report: None,
            reports: None,
            write_blocker: None,
            host: Arc::default(),
            requested_backups: (0, 0),
            rules: Rules::ALL_KEPT,
        };
        let state = BoardState { snapshot: Arc::new(snapshot), counters: Counters::default() };
        let changes = broadcast::channel(ROLE_CHANGES_MAX).0;
        let is_leaving = AtomicBool::new(false);
        let started_at = UnixTime::default();
        Self {
            state: Mutex::new(state),
            chart: Mutex::default(),
            is_leaving,
            store_accepted: SetOnce::new(),
            api_address: None,
            started_at,
            changes,
        }
    }

    /// Sets the HTTP API address that this member advertises in its reports.
    #[must_use]
    pub fn with_api_address(mut self, address: String) -> Self {
        self.api_address = Some(address);
        self
    }

    /// Sets the process start time that this member includes in its reports.
    #[must_use]
    pub fn with_start(self, started_at: UnixTime) -> Self {
        Self { started_at, ..self }
    }

    /// Waits until the node has opened and validated its Raft store.
    pub async fn wait_until_store_accepted(&self) {
        self.store_accepted.wait().await;
    }

    /// Marks this node as shutting down in all subsequent reports.
    pub fn announce_leaving(&self) {
        self.is_leaving.store(true, Ordering::Relaxed);
    }

    /// Updates the host information shown on the status pages.
    pub fn note(&self, change: impl FnOnce(&mut HostFacts)) {
        change(Arc::make_mut(&mut Arc::make_mut(&mut self.state.lock().snapshot).host));
    }

    /// Overrides the health check rules, so that the simulator can test mutants.
    #[cfg(feature = "sim")]
    #[must_use]
    pub fn with_rules(self, rules: Rules) -> Self {
        Arc::make_mut(&mut self.state.lock().snapshot).rules = rules;
        self
    }

    /// Returns the state as of the main loop's last step.
    #[must_use]
    pub fn snapshot(&self) -> Arc<Snapshot> {
        self.state.lock().snapshot.clone()
    }

    /// Returns a copy of the current counters.
    #[must_use]
    pub fn counters(&self) -> Counters {
        self.state.lock().counters.clone()
    }

    /// Subscribes to future role changes, which are delivered in order.
    #[must_use]
    pub fn role_changes(&self) -> broadcast::Receiver<RoleChange> {
        self.changes.subscribe()
    }

    /// Announces that the node and its PostgreSQL server have shut down. Without this final role
    /// change, a hook would continue to treat a stopped primary as the primary.
    pub fn announce_shutdown(&self) {
        let last = self.snapshot();
        if last.role != Role::Idle {
            let reason = format!("pg_replica and PostgreSQL on {} were shut down", last.node);
            let _ =
                self.changes.send(last.change_to(Role::Idle, last.control.elected.epoch, reason));
        }
    }

    /// Records the outcome of a request submitted through this member.
    pub fn count_request(&self, outcome: &'static str) {
        self.state.lock().counters.request_ended(outcome);
    }

    /// Logs a warning when the primary fails. Most failovers finish too quickly for the health
    /// monitor to log them.
    fn warn_of_failover(&self, command: &Command) {
        let (Command::EndEpoch { epoch, why, .. } | Command::StepDown { epoch, why, .. }) = command
        else {
            return;
        };
        let snapshot = self.snapshot();
        let elected = &snapshot.control.elected;
        // A member that is catching up with the Raft log may apply several epochs at once.
        if let Some(primary) = elected.last_primary
            && elected.epoch == *epoch
            && *why != EndReason::Operator
        {
            tracing::warn!(member = %snapshot.node, "the primary {primary} has failed: {why}");
        }
    }

    /// Logs the actions of one step. The core does not say why a role changed, so this function
    /// adds the reason.
    fn log(&self, node: NodeId, actions: &[Action], change: Option<&RoleChange>) {
        for action in actions {
            match action {
                Action::AnnounceDivergence(divergence) => {
                    tracing::warn!(member = %node, "{divergence}")
                }
                Action::AnnounceRole { to, epoch, .. } => {
                    let reason = change.map_or("", |change| &change.reason);
                    tracing::info!(member = %node, role = %to, %epoch, "{action}: {reason}");
                }
                Action::Warn(line) => tracing::warn!(member = %node, "{line}"),
                Action::Log(line) => tracing::info!(member = %node, "{line}"),
                Action::Postgres { .. } => tracing::debug!(member = %node, "{action}"),
                Action::Observe { .. }
                | Action::Check { .. }
                | Action::ArmGuard { .. }
                | Action::DisarmGuard { .. }
                | Action::PassLeaseToFence { .. }
                | Action::StopCommits { .. }
                | Action::SendHeartbeat { .. }
                | Action::ConfirmLeadership { .. }
                | Action::RequestReport { .. }
                | Action::AnswerHeartbeat { .. }
                | Action::AnswerOperator { .. }
                | Action::Propose { .. }
                | Action::TransferLeadership { .. }
                | Action::ChangeVoters { .. } => {}
            }
        }
    }
}

impl Observer for StatusBoard {
    fn stepped(&self, now: Moment, event: &Event, actions: &[Action], core: &Core) {
        let mut state = self.state.lock();
        let old = state.snapshot.clone();
        let next = old.after(now, event, core);
        let epoch = next.control.elected.epoch;
        let changed = next.role != old.role;
        let change = changed.then(|| old.change_to(next.role, epoch, reason(old.role, core)));
        state.counters.stepped(now, event, actions);
        if let Some(change) = &change {
            state.counters.role_changed(change.to);
        }
        state.snapshot = Arc::new(next);
        drop(state);
        if matches!(event, Event::OperationDone { .. }) {
            tracing::debug!(member = %core.me(), "{event}");
        }
        self.log(core.me(), actions, change.as_ref());
        if let Some(change) = change {
            // Fails only if there is no listener.
            let _ = self.changes.send(change);
        }
    }

    fn applied(&self, index: u64, command: &Command, applied: &Applied) {
        self.state.lock().counters.applied(index, command, applied);
        let routine = matches!(
            command,
            Command::NotePrimaryPosition { .. }
                | Command::NoteKnownWal { .. }
                | Command::ProposeSync { .. }
                | Command::SettleSync { .. }
        );
        if routine || *applied != Applied::Done {
            tracing::debug!(index, "{command}: {applied}");
        } else {
            self.warn_of_failover(command);
            tracing::info!(index, "{command}");
        }
    }

    fn store_accepted(&self) {
        // Fails only if the flag is already set, which is harmless.
        let _ = self.store_accepted.set(());
    }

    fn awaits_bootstrap(&self, why: Option<String>) {
        self.note(|host| host.bootstrap_wait = why);
    }

    fn complete(&self, report: &mut Report, now: Moment) {
        report.leaving = self.is_leaving.load(Ordering::Relaxed);
        report.api.clone_from(&self.api_address);
        report.started_at = self.started_at;
        let snapshot = &mut self.state.lock().snapshot;
        report.findings.extend(snapshot.host.findings(snapshot.node));
        report.disks.clone_from(&snapshot.host.disks);
        Arc::make_mut(snapshot).own_report = Some((Arc::new(report.clone()), now));
    }

    fn installed(&self, index: u64) {
        self.state.lock().counters.installed(index);
        tracing::info!(index, "{BY_SNAPSHOT}");
    }
}

impl Snapshot {
    fn change_to(&self, to: Role, epoch: Epoch, reason: String) -> RoleChange {
        let names = self.control.names();
        RoleChange {
            name: names.of(self.node),
            cluster: self.cluster.clone(),
            from: self.role,
            to,
            epoch,
            reason: names.put_into(&reason),
        }
    }

    fn after(&self, now: Moment, event: &Event, core: &Core) -> Self {
        let mut next = self.clone();
        next.stepped_at = now;
        if core.role() != self.role {
            next.role = core.role();
            next.role_since = now;
        }
        next.control = core.control().clone();
        next.lease = core.lease();
        if *core.raft() != *self.raft {
            next.raft = Arc::new(core.raft().clone());
        }
        next.findings = core.findings();
        next.has_sign_of_primary = core.has_sign_of_primary();
        next.write_blocker = core.write_blocker();
        next.stopping = matches!(core.current_operation(), Some(Operation::Stop(_)));
        match event {
            Event::Observed { .. } | Event::OperationDone { .. } => {
                next.observed = core.postgres().map(|seen| (Arc::new(seen.clone()), now));
            }
            Event::Heartbeat { .. } | Event::Raft(_) | Event::LeadershipReady { .. } => {
                next.reports = core.reports(now).map(|reports| {
                    let dated = reports
                        .into_iter()
                        .map(|(node, (report, age))| (node, (report, now.before(age))));
                    Arc::new(dated.collect())
                });
            }
            Event::HeartbeatAnswered { answer: Some(answer), .. } if answer.heard => {
                next.leader_answered_at = Some(now);
            }
            Event::MemberRequest { member_request: request @ (Backup | FullBackup), .. } => {
                next.requested_backups.0 += 1;
                next.requested_backups.1 += u64::from(*request == FullBackup);
            }
            Event::HeartbeatAnswered { .. }
            | Event::Started { .. }
            | Event::Wake
            | Event::Control(_)
            | Event::Checked { .. }
            | Event::IdentityStatus(_)
            | Event::PostgresEnded
            | Event::GuardArmed { .. }
            | Event::ReadConfirmed { .. }
            | Event::ReportRequested
            | Event::MemberRequest { .. }
            | Event::Proposed { .. } => {}
        }
        next
    }
}
