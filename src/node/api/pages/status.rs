//! `/status`: the state of the whole cluster in a single document, which any member can serve.
//!
//! The CLI deserializes the response into these same types.

use std::collections::{BTreeMap, BTreeSet};

use pg_replica_protocol::control::{ControlState, Member, MemberNames, MemberTags, Mode, Release};
use pg_replica_protocol::diagnostic::{Audience, Diagnostic};
use pg_replica_protocol::ha::{Activity, Forecast, Report, Role, ZoneLoss};
use pg_replica_protocol::health::{ClusterView, Health, HealthCode, Verdict};
pub(super) use pg_replica_protocol::ids::millis;
use pg_replica_protocol::ids::{Lsn, Moment, NodeId};
use pg_replica_protocol::postgres::{Details, DiskSpace, Process, Progress};
use pg_replica_protocol::units::{bytes_text, duration_text};
use serde::{Deserialize, Serialize};

use super::explain::MemberFacts;
use super::probes;
use super::reports::ClusterReports;
use crate::api::board::Snapshot;

/// The response to `GET /status`. Members are identified by name throughout.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The verdict, and the failing checks.
    #[serde(flatten)]
    pub health: Health,
    /// The pg_replica version of the responding member.
    pub version: String,
    /// The cluster's compatibility level, and the release that set this level.
    pub needs: Release,
    /// The cluster's name.
    pub cluster: String,
    /// The name of the responding member.
    pub member: String,
    /// The responding member's role.
    pub role: String,
    /// How long the responding member has been in its current role.
    pub role_for_ms: u64,
    /// The current epoch; 0 before the first election.
    pub epoch: u64,
    /// The primary elected for this epoch. This is `None` if the epoch has ended or the cluster has
    /// lost quorum.
    pub primary: Option<String>,
    /// Why the epoch has ended; `None` if it has not.
    pub epoch_end_reason: Option<String>,
    /// Time remaining on the responding member's lease; `None` if it holds no valid lease.
    pub lease_left_ms: Option<u64>,
    /// Whether the local guard will kill PostgreSQL when the lease expires.
    pub guard_armed: bool,
    /// Whether `/primary` currently returns 200 on the responding member.
    pub accepts_writes: bool,
    /// Why the responding member is not accepting writes; `None` if it is.
    pub no_writes_reason: Option<String>,
    /// The last Raft leader known to the responding member.
    pub raft_leader: Option<String>,
    /// The responding member's current Raft term.
    pub raft_term: u64,
    /// The members that currently vote in Raft.
    pub raft_voters: Vec<String>,
    /// Whether commits wait for standbys.
    pub mode: Mode,
    /// Whether the mode will change to quorum-sync once the first standby has a copy of the
    /// database.
    pub quorum_sync_after_copy: bool,
    /// The standbys that a commit waits for, such as `ANY 1 (n2, n3)`, or `none`.
    pub synchronous_standbys: String,
    /// Whether automatic failover is paused.
    pub paused: bool,
    /// Describes the switchover, manual failover or major upgrade in progress.
    pub switchover: Option<String>,
    /// Describes the scheduled switchover, such as `to db2 at 2026-12-24 02:00:00+00:00`.
    pub scheduled_switchover: Option<String>,
    /// What would happen if the primary failed now; `None` unless a primary is known to be running.
    pub failover: Option<FailoverForecast>,
    /// The impact of losing each zone. Empty while there is no primary.
    pub zones: Vec<ZoneStatus>,
    /// Time since the latest backup finished; `None` if no member reports a backup.
    pub backup_age_ms: Option<u64>,
    /// Whether `backup.repository` is set.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub backups_configured: bool,
    /// The restore that created this cluster, such as `latest in stanza main-5f3c0d11`. Only
    /// containers record it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored_from: Option<String>,
    /// Number of times a quorum has been forced.
    pub forced_quorums: u64,
    /// If the responding member cannot reach a Raft leader that has a quorum, this field explains
    /// why. When it is set, the information about other members may be stale.
    pub raft_leader_unreachable: Option<String>,
    /// All members, ordered by number.
    pub members: Vec<MemberStatus>,
    /// The number to assign to the next new member. It is one greater than the highest member
    /// number used so far.
    pub next_number: u64,
}

impl Status {
    /// Whether clients can write, according to the health verdict.
    #[must_use]
    pub fn is_writable(&self) -> bool {
        matches!(self.health.verdict, Verdict::Ok | Verdict::Degraded)
    }

    /// Looks up a member by name or by number, such as `n2` or `2`.
    #[must_use]
    pub fn member(&self, name: &str) -> Option<&MemberStatus> {
        self.members.iter().find(|it| it.member == name || name.parse() == Ok(it.number))
    }
}

/// What would happen if the primary's host failed now.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailoverForecast {
    /// Whether writes would resume automatically within seconds.
    pub writes_continue: bool,
    /// Estimated time until writes resume; `None` if they might not resume.
    pub expected_ms: Option<u64>,
    /// The forecast as a human-readable sentence.
    pub summary: String,
}

/// What would happen if all members of a zone failed now.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ZoneStatus {
    /// The zone's name.
    pub zone: String,
    /// The names of the members in this zone.
    pub members: Vec<String>,
    /// Whether writes would continue without operator intervention.
    pub writes_continue: bool,
    /// The forecast as a human-readable sentence.
    pub summary: String,
}

/// The status of one member, based on the control state and the member's latest report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberStatus {
    /// The member's name, or an ID such as `n2` if it is unnamed.
    pub member: String,
    /// The member's number, as used in its certificate and configuration file.
    pub number: NodeId,
    /// The member's role, as seen by the responding member.
    pub role: MemberRole,
    /// The state of the member's PostgreSQL server.
    pub state: PostgresState,
    /// The timeline that the member's data is on.
    pub timeline: Option<u32>,
    /// The epoch in which the member's timeline was created.
    pub timeline_epoch: Option<u64>,
    /// The last WAL position flushed to the member's disk.
    pub flush_lsn: Option<String>,
    /// How far the member's flush LSN is behind the primary's.
    pub flush_lag_bytes: Option<u64>,
    /// How far the member's replay LSN is behind the primary's flush LSN.
    pub replay_lag_bytes: Option<u64>,
    /// Whether the member holds a valid lease.
    pub has_lease: bool,
    /// Time remaining on the lease; available only for the responding member.
    pub lease_left_ms: Option<u64>,
    /// Whether the member has been both elected and promoted.
    pub is_primary: bool,
    /// Whether the member was recently added and is still catching up with the primary.
    pub is_joining: bool,
    /// Whether PostgreSQL is accepting client connections.
    pub accepts_clients: bool,
    /// Whether the member could replace the primary now; `None` for the primary itself, or if
    /// unknown.
    pub can_take_over: Option<bool>,
    /// Why stopping this member now would block writes; `None` if it is safe to stop.
    pub stop_blocker: Option<String>,
    /// What the member is waiting for. Each entry completes the phrase "waiting for ...".
    pub waiting_for: Vec<String>,
    /// Free and total space per disk. Empty if the member is down.
    pub disks: BTreeMap<String, DiskSpace>,
    /// The current PostgreSQL operation and its progress, such as `taking a base backup (412.0 GB
    /// of 980.0 GB, about 40 min left)`.
    pub in_progress: Option<String>,
    /// Further PostgreSQL details. Backup, archive and extension information is omitted if the
    /// report is stale.
    #[serde(flatten)]
    pub details: Details,
    /// The version of the settings that `pending_restart` reflects; `None` while the member is
    /// applying new parameters, or is not reporting.
    #[serde(default)]
    pub settings_version: Option<u64>,
    /// The age of the member's latest report; `None` if it has not reported yet.
    pub report_age_ms: Option<u64>,
    /// The address on which this member accepts connections from other members.
    pub address: String,
    /// The member's HTTP API address, such as `https://10.0.0.1:8008`; `None` until it has
    /// reported.
    pub api: Option<String>,
    /// The member's PostgreSQL address; empty for a witness.
    pub postgres: String,
    /// If several standbys have reached the same WAL position, the one with the highest priority is
    /// elected.
    pub priority: u32,
    /// Whether the member is excluded from promotion.
    pub no_failover: bool,
    /// The remaining tags, such as `no_vote`.
    #[serde(flatten)]
    pub tags: MemberTags,
    /// The pg_replica release that the member is running; `None` if it is not reporting.
    pub release: Option<Release>,
    /// The member's zone, if one is configured.
    pub zone: Option<String>,
    /// The upstream standby in cascading replication; `None` if the member streams from the
    /// primary.
    pub streams_from: Option<String>,
}

/// A member's role, as the other members see it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum MemberRole {
    /// Elected, and running as the primary for the current epoch.
    Primary,
    /// Elected, but not promoted yet.
    Preparing,
    /// An asynchronous standby, which commits never wait for.
    Standby,
    /// A standby whose confirmations count toward the commit quorum.
    #[serde(rename = "synchronous standby")]
    #[strum(to_string = "synchronous standby")]
    SynchronousStandby,
    /// A member that votes but stores no data.
    Witness,
    /// The role cannot be determined because the member is not reporting. This applies to the
    /// elected primary, and also to standbys if our view of the cluster is stale.
    #[default]
    #[serde(other)]
    Unknown,
}

/// The state of a member's PostgreSQL server, using Patroni's terms where they exist.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
#[allow(missing_docs, reason = "the names are self-explanatory")]
pub enum PostgresState {
    Streaming,
    Running,
    Starting,
    Stopping,
    Stopped,
    Unresponsive,
    #[serde(rename = "creating replica")]
    #[strum(to_string = "creating replica")]
    CreatingReplica,
    #[default]
    #[serde(other)]
    Unknown,
}

/// Whether the member has been elected and is running as the primary for the current epoch.
pub(super) fn is_promoted(control: &ControlState, report: &Report) -> bool {
    control.elected.primary == Some(report.node)
        && report.origin.is_some_and(|origin| origin.epoch == control.elected.epoch)
        && report.runs_as_primary()
}

/// Describes a running PostgreSQL operation, including its progress if known.
fn activity_text(activity: &Activity) -> String {
    let Activity { what, for_ms, progress } = activity;
    let details = match progress {
        Some(Progress { done_bytes: done, total_bytes: Some(total), .. }) if done <= total => {
            let left = u128::from(*for_ms) * u128::from(total - done) / u128::from((*done).max(1));
            let left = duration_text(u64::try_from(left).unwrap_or(u64::MAX));
            let done = bytes_text(*done);
            let total = bytes_text(*total);
            format!("{done} of {total}, about {left} left")
        }
        _ => duration_text(*for_ms),
    };
    format!("{what} ({details})")
}

/// Returns the time remaining on the current epoch's lease, in milliseconds.
pub(super) fn lease_left(snapshot: &Snapshot, now: Moment) -> Option<u64> {
    let lease = snapshot.lease.filter(|lease| lease.epoch == snapshot.control.elected.epoch)?;
    let left = lease.until.since(now);
    (!left.is_zero()).then(|| millis(left))
}

/// Builds the status document as of `now`.
pub(super) fn status(
    snapshot: &Snapshot,
    reports: &ClusterReports,
    now: Moment,
    wall_ms: u64,
    audience: Audience,
) -> Status {
    let backups = reports.latest.values().filter_map(|it| it.0.details.backup.as_ref()?.last_at);
    let control = &snapshot.control;
    let accepts_writes = probes::accepts_writes(snapshot, now);
    let view = reports.view(snapshot, now);
    let health = Health::of(&view, audience);
    let has_quorum = health.failing(HealthCode::NoQuorum).is_none();
    let names = control.names();
    let name = |node: NodeId| names.of(node);
    let members = members(snapshot, reports, now, audience);
    let in_progress = switchover(control).or(control.upgrade.as_ref().map(ToString::to_string));
    let scheduled = control.scheduled_switchover.as_ref().map(ToString::to_string);
    Status {
        health: health_with_names(health, &names),
        version: env!("CARGO_PKG_VERSION").into(),
        needs: control.needs.clone(),
        cluster: snapshot.cluster.clone(),
        member: name(snapshot.node),
        role: snapshot.role.to_string(),
        role_for_ms: millis(now.since(snapshot.role_since)),
        epoch: control.elected.epoch.0,
        primary: if has_quorum { control.elected.primary.map(name) } else { None },
        epoch_end_reason: control
            .elected
            .end_reason
            .as_ref()
            .map(|why| names.put_into(&why.to_string())),
        lease_left_ms: lease_left(snapshot, now),
        guard_armed: lease_left(snapshot, now).is_some(),
        accepts_writes: accepts_writes.is_ok(),
        no_writes_reason: accepts_writes.err().map(|why| names.put_into(&why.to_string())),
        raft_leader: snapshot.raft.leader.map(name),
        raft_term: snapshot.raft.term.0,
        raft_voters: snapshot.raft.voters.iter().copied().map(name).collect(),
        mode: control.settings.mode,
        quorum_sync_after_copy: control.quorum_sync_after_copy,
        synchronous_standbys: names.put_into(&synchronous_standbys(control)),
        paused: control.settings.paused,
        switchover: in_progress.map(|text| names.put_into(&text)),
        scheduled_switchover: scheduled.map(|text| names.put_into(&text)),
        failover: forecast(&view),
        zones: zones(&view),
        backup_age_ms: backups.max().map(|at| wall_ms.saturating_sub(at.0)),
        backups_configured: control.backup_stanza.is_some(),
        restored_from: snapshot.host.restored_from.clone(),
        forced_quorums: control.forced_quorums(),
        raft_leader_unreachable: view.why_stale.map(|why| names.put_into(&why)),
        members,
        next_number: next_number(control),
    }
}

fn health_with_names(mut health: Health, names: &MemberNames) -> Health {
    for check in &mut health.checks {
        let sentences = [&mut check.summary, &mut check.command, &mut check.hint];
        for sentence in sentences.into_iter().chain(&mut check.details) {
            *sentence = names.put_into(sentence);
        }
    }
    health
}

/// Predicts what would happen if the primary failed now; `None` unless a primary is known to be
/// running.
pub(super) fn forecast(view: &ClusterView<'_>) -> Option<FailoverForecast> {
    let primary = view.control.names().of(view.running_primary()?.node);
    Some(match view.forecaster().forecast(view.voters) {
        Forecast::WritesContinue(after) => FailoverForecast {
            writes_continue: true,
            expected_ms: Some(millis(after)),
            summary: format!(
                "If {primary} failed now, writes would resume in about {:.0} s",
                after.as_secs_f64().max(1.0)
            ),
        },
        Forecast::Blockers(_) => FailoverForecast {
            writes_continue: false,
            expected_ms: None,
            summary: format!("If {primary} failed now, writes might not resume"),
        },
    })
}

fn zones(view: &ClusterView<'_>) -> Vec<ZoneStatus> {
    if view.running_primary().is_none() {
        return Vec::new();
    }
    let forecaster = view.forecaster();
    let names = view.control.names();
    let status = |(zone, members): (&str, BTreeSet<NodeId>)| {
        let (writes_continue, what) = match forecaster.loss_of(&members, view.voters) {
            ZoneLoss::NothingLost => (true, "nothing would be lost, and writes would continue"),
            ZoneLoss::LastCommitsLost => {
                (true, "writes would continue, but the most recent commits could be lost")
            }
            ZoneLoss::WritesWait => {
                (false, "writes would stop until the zone returned or an operator intervened")
            }
            ZoneLoss::NeedsForceQuorum => {
                (false, "you would have to run `pg_replica force-quorum`")
            }
            ZoneLoss::EverythingLost => (false, "the data would have to be restored from a backup"),
        };
        let members: Vec<String> = members.iter().map(|node| names.of(*node)).collect();
        let summary = format!("If zone {zone:?} ({}) failed now, {what}", members.join(", "));
        ZoneStatus { zone: zone.to_owned(), members, writes_continue, summary }
    };
    view.control.zones().into_iter().map(status).collect()
}

fn next_number(control: &ControlState) -> u64 {
    let used = control.members.keys().chain(&control.removed_members);
    used.map(|node| node.0).max().unwrap_or_default() + 1
}

fn synchronous_standbys(control: &ControlState) -> String {
    let Some(target) = control.sync.target() else { return "none".into() };
    // Until a change is settled, commits may still wait for the old set of standbys.
    let pending = if control.sync.is_joint() { ", change pending" } else { "" };
    format!("{target}{pending}")
}

fn switchover(control: &ControlState) -> Option<String> {
    let switchover = control.switchover.as_ref()?;
    let to =
        switchover.to.map_or_else(|| "the standby with the most WAL".into(), |to| to.to_string());
    Some(format!("{} to {to} (request {})", switchover.kind, switchover.id.0))
}

/// Builds the status of every member, ordered by number.
pub(super) fn members(
    snapshot: &Snapshot,
    reports: &ClusterReports,
    now: Moment,
    audience: Audience,
) -> Vec<MemberStatus> {
    let view = reports.view(snapshot, now);
    let members = snapshot.control.members.iter();
    members
        .map(|(node, known)| member(*node, known, &view, snapshot, reports, now, audience))
        .collect()
}

fn member(
    node: NodeId,
    known: &Member,
    view: &ClusterView<'_>,
    snapshot: &Snapshot,
    reports: &ClusterReports,
    now: Moment,
    audience: Audience,
) -> MemberStatus {
    let control = &snapshot.control;
    let (report, age) = view.reports.get(&node).copied().unzip();
    let valid = view.report_of(node);
    let forecaster = &view.forecaster();
    let facts = MemberFacts { node, control, forecaster, report: valid };
    let mut waiting_for = facts.waiting_for();
    let is_local = node == snapshot.node;
    if is_local
        && let Some((observed, _)) = &snapshot.observed
        && let Some(why) = &observed.stream_refusal
    {
        let refused = format!(
            "a fresh copy of the data, because the primary refuses to stream WAL to this \
             standby: {why}"
        );
        waiting_for.push(refused);
    }
    let role = role(view, node);
    let is_primary = role == MemberRole::Primary;
    let flush_lsn = report.and_then(|report| report.position).map(|position| position.flush_lsn);
    let replay_lsn = report.and_then(|report| report.replay_lsn).map(|replay| replay.flush_lsn);
    let has_lag = !is_primary && report.is_some_and(Report::has_data);
    let lag = |lsn: Option<Lsn>| if has_lag { reports.lag(lsn) } else { None };
    let activity = valid.and_then(|report| report.activity.as_ref()).map(activity_text);
    let stop_blocker = forecaster.why_needed(node, &snapshot.raft.voters);
    let names = control.names();
    MemberStatus {
        member: names.of(node),
        number: node,
        role,
        state: postgres_state(snapshot, node, valid),
        timeline: report.and_then(|report| report.origin).map(|origin| origin.timeline.0),
        timeline_epoch: report.and_then(|report| report.origin).map(|origin| origin.epoch.0),
        flush_lsn: flush_lsn.map(|lsn| lsn.to_string()),
        flush_lag_bytes: lag(flush_lsn),
        replay_lag_bytes: lag(replay_lsn),
        has_lease: valid.is_some_and(|report| report.leased),
        lease_left_ms: if is_local { lease_left(snapshot, now) } else { None },
        is_primary,
        is_joining: control.joining.contains(&node),
        accepts_clients: valid.is_some_and(|report| report.accepts_clients),
        can_take_over: can_take_over(view, node),
        stop_blocker: stop_blocker.map(|why| names.put_into(&why)),
        waiting_for: waiting_for.iter().map(|what| names.put_into(what)).collect(),
        disks: valid.map(|report| report.disks.clone()).unwrap_or_default(),
        in_progress: activity.map(|text| names.put_into(&text)),
        details: details(view, node, &names, audience),
        settings_version: valid.and_then(|report| report.settings_version),
        report_age_ms: age.map(millis),
        address: known.address.clone(),
        api: report.and_then(|report| report.api.clone()),
        postgres: known.postgres.clone(),
        priority: known.priority,
        no_failover: known.no_failover,
        tags: known.tags,
        release: valid.map(|report| report.release.clone()),
        zone: known.zone.clone(),
        streams_from: control.cascade_source(node).map(|via| names.of(via)),
    }
}

fn details(
    view: &ClusterView<'_>,
    node: NodeId,
    names: &MemberNames,
    audience: Audience,
) -> Details {
    let Some((report, _)) = view.reports.get(&node) else { return Details::default() };
    let mut details = report.details.clone().for_audience(audience);
    let is_stale = view.report_of(node).is_none();
    if is_stale {
        return Details {
            serves_backup: false,
            archive: None,
            backup: None,
            extension: None,
            ..details
        };
    }
    if let Some(backup) = &mut details.backup {
        for sentence in backup.problem.iter_mut().chain(&mut backup.warnings) {
            *sentence = Diagnostic::public(names.put_into(sentence.text(audience)));
        }
    }
    details
}

fn can_take_over(view: &ClusterView<'_>, node: NodeId) -> Option<bool> {
    if view.running_primary()?.node == node {
        return None;
    }
    let is_ready = |report| view.forecaster().blockers_of(report).is_empty();
    let is_electable = view.control.is_candidate(node) && view.control.sync.single_copy().is_none();
    Some(is_electable && view.report_of(node).is_some_and(is_ready))
}

fn role(view: &ClusterView<'_>, node: NodeId) -> MemberRole {
    let control = view.control;
    match (control.elected.primary == Some(node), view.report_of(node)) {
        _ if !control.keeps_data(node) => MemberRole::Witness,
        (true, Some(report)) if is_promoted(control, report) => MemberRole::Primary,
        (true, Some(_)) => MemberRole::Preparing,
        (true, None) => MemberRole::Unknown,
        (false, None) if view.why_stale.is_some() => MemberRole::Unknown,
        (false, _) if is_synchronous(control, node) => MemberRole::SynchronousStandby,
        (false, _) => MemberRole::Standby,
    }
}

/// Whether this member's confirmations count toward the commit quorum.
pub(super) fn is_synchronous(control: &ControlState, node: NodeId) -> bool {
    let target = control.sync.setting().filter(|sync| sync.epoch == control.elected.epoch);
    target.is_some_and(|sync| sync.confirmations > 0 && sync.standbys.contains(&node))
}

fn postgres_state(snapshot: &Snapshot, node: NodeId, valid: Option<&Report>) -> PostgresState {
    if node == snapshot.node && snapshot.role == Role::Rejoining {
        return PostgresState::CreatingReplica;
    }
    let Some(report) = valid else { return PostgresState::Unknown };
    match report.process {
        _ if !snapshot.control.keeps_data(node) => PostgresState::Running,
        Process::Up if report.receiver.is_some() => PostgresState::Streaming,
        Process::Up => PostgresState::Running,
        Process::Starting => PostgresState::Starting,
        Process::Stopping => PostgresState::Stopping,
        Process::Down { .. } => PostgresState::Stopped,
        Process::Hung => PostgresState::Unresponsive,
    }
}
