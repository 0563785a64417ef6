//! The status board: the latest state of the node, for everybody who wants to read it.
//!
//! It watches the node's main loop without delaying it: a step only copies a few values under a
//! short lock. It also writes the log line of every role change, feeds the counters, and announces
//! role changes to the hooks. It judges nothing: the health checks and probes do that.

mod counters;
mod role_change;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use pg_replica_protocol::control::MemberRequest::{Backup, FullBackup};
use pg_replica_protocol::control::{Applied, Command, ControlState, EndReason};
use pg_replica_protocol::ha::{Action, Core, Event, Lease, Operation, RaftView, Report, Role};
use pg_replica_protocol::health::{Finding, HealthCode};
use pg_replica_protocol::ids::{Epoch, Moment, NodeId, UnixTime};
use pg_replica_protocol::postgres::{DiskSpace, Observation};
use pg_replica_protocol::rules::Rules;
use tokio::sync::{SetOnce, broadcast};

use super::monitor::WalChart;
use crate::runtime::Observer;

pub use counters::Counters;
pub use role_change::RoleChange;
use role_change::reason;

/// How many role changes are kept for a slow listener. A failover changes a role a few times. A
/// listener that is further behind loses the oldest changes and is told how many.
const ROLE_CHANGES_MAX: usize = 64;

/// The log line for Raft entries whose effect arrived as a snapshot.
pub const BY_SNAPSHOT: &str = "installed a snapshot of the control state";

/// The state of the node after the last step of its main loop.
#[derive(Clone, Debug)]
pub struct Snapshot {
    /// This member.
    pub node: NodeId,
    /// The name of the cluster in this node's configuration.
    pub cluster: String,
    /// When the main loop took its last step; before the first one, when the board was created.
    pub stepped_at: Moment,
    /// The role.
    pub role: Role,
    /// When the role last changed.
    pub role_since: Moment,
    /// The control state as this member has applied it.
    pub control: Arc<ControlState>,
    /// The lease, once the guard knows when it ends.
    pub lease: Option<Lease>,
    /// Raft as this member sees it.
    pub raft: Arc<RaftView>,
    /// The last observation of PostgreSQL, and when it was made.
    pub observed: Option<(Arc<Observation>, Moment)>,
    /// When the Raft leader last answered a heartbeat of this member.
    pub leader_answered_at: Option<Moment>,
    /// Why this member cannot do what the control state requires.
    pub findings: Vec<Finding>,
    /// See [`Core::has_sign_of_primary`].
    pub has_sign_of_primary: bool,
    /// Whether the node is stopping its PostgreSQL.
    pub stopping: bool,
    /// The last report that this member sent about itself, and when.
    pub own_report: Option<(Arc<Report>, Moment)>,
    /// The last reports of all members, and when they were sent. `None` unless this member is the
    /// Raft leader.
    pub reports: Option<Arc<BTreeMap<NodeId, (Report, Moment)>>>,
    /// Why the Raft leader cannot elect a primary, or sees no commits on it.
    pub write_blocker: Option<String>,
    /// What the tasks beside the main loop have found.
    pub host: Arc<HostFacts>,
    /// How many backups operators have requested from this node, and how many of them full ones.
    pub requested_backups: (u64, u64),
    /// The rules that the health checks follow; only simulations break one.
    pub rules: Rules,
}

/// What a node knows of its host, and the protocol does not need.
#[derive(Clone, Debug, Default)]
pub struct HostFacts {
    /// When this member's certificate expires; `None` if that is not known.
    pub certificate_expiry: Option<UnixTime>,
    /// Why the certificate needs renewal, if it does.
    pub certificate_expiring: Option<String>,
    /// Why the certificate files cannot be used, if they cannot.
    pub certificate_invalid: Option<String>,
    /// Why the node runs with an earlier version of its configuration file, if it does.
    pub config_notice: Option<String>,
    /// Says so if the node's binary has been replaced on disk since it started.
    pub binary_replaced: Option<String>,
    /// Which members the first start of the cluster is waiting for.
    pub bootstrap_wait: Option<String>,
    /// See [`Report::disks`]. They may all be the same disk.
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

/// The board. A node has one, and all readers share it.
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
    /// The board of a node whose main loop has not started yet.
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

    /// The same board. The reports of this member say that its HTTP interface has this address.
    #[must_use]
    pub fn with_api_address(mut self, address: String) -> Self {
        self.api_address = Some(address);
        self
    }

    /// The same board. The reports of this member say that its node was started at this time.
    #[must_use]
    pub fn with_start(self, started_at: UnixTime) -> Self {
        Self { started_at, ..self }
    }

    /// Waits until the node has opened and accepted its Raft store.
    pub async fn wait_until_store_accepted(&self) {
        self.store_accepted.wait().await;
    }

    /// From now on this member reports that its node is about to shut down.
    pub fn announce_leaving(&self) {
        self.is_leaving.store(true, Ordering::Relaxed);
    }

    /// Changes what the pages say about this host.
    pub fn note(&self, change: impl FnOnce(&mut HostFacts)) {
        change(Arc::make_mut(&mut Arc::make_mut(&mut self.state.lock().snapshot).host));
    }

    /// The same board with other rules for its health checks.
    #[cfg(feature = "sim")]
    #[must_use]
    pub fn with_rules(self, rules: Rules) -> Self {
        Arc::make_mut(&mut self.state.lock().snapshot).rules = rules;
        self
    }

    /// The state after the last step.
    #[must_use]
    pub fn snapshot(&self) -> Arc<Snapshot> {
        self.state.lock().snapshot.clone()
    }

    /// The counters since the node started.
    #[must_use]
    pub fn counters(&self) -> Counters {
        self.state.lock().counters.clone()
    }

    /// Role changes from now on, in order.
    #[must_use]
    pub fn role_changes(&self) -> broadcast::Receiver<RoleChange> {
        self.changes.subscribe()
    }

    /// Announces that the node has shut down together with its PostgreSQL. A hook that was told
    /// that this node is the primary learns that it no longer is.
    pub fn announce_shutdown(&self) {
        let last = self.snapshot();
        if last.role != Role::Idle {
            let reason = format!("pg_replica and PostgreSQL on {} were shut down", last.node);
            let _ =
                self.changes.send(last.change_to(Role::Idle, last.control.elected.epoch, reason));
        }
    }

    /// Counts a request that was sent through this member, by its outcome.
    pub fn count_request(&self, outcome: &'static str) {
        self.state.lock().counters.request_ended(outcome);
    }

    /// Most failovers are over before a health check is logged, so they get a warning of their own.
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

    /// Writes the log lines of a step. The core logs a role change without its reason, so the
    /// reason is added here.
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
                Action::Log(line) => tracing::info!(member = %node, "{line}"),
                Action::Postgres { .. } => tracing::debug!(member = %node, "{action}"),
                Action::Observe { .. }
                | Action::Check { .. }
                | Action::ArmGuard { .. }
                | Action::DisarmGuard { .. }
                | Action::SendHeartbeat { .. }
                | Action::ConfirmLeadership { .. }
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
        // An error means that this is a repeated call.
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
            | Event::Standing(_)
            | Event::PostgresEnded
            | Event::GuardArmed { .. }
            | Event::ReadConfirmed { .. }
            | Event::MemberRequest { .. }
            | Event::Proposed { .. } => {}
        }
        next
    }
}
