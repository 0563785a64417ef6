//! Probes for load balancers and Kubernetes. Each probe either succeeds or fails with a reason.
//!
//! Probes are pure functions of the status board and the current time. `/primary` checks the lease
//! against the clock on every request. The probe therefore fails as soon as the lease expires, even
//! if the main loop is stuck.

use std::time::Duration;

use anyhow::{anyhow, bail};
use pg_replica_protocol::ha::Role;
use pg_replica_protocol::ids::{Lsn, Moment};
use pg_replica_protocol::postgres::{CheckFailure, Observation, Process, ServerRole};
use pg_replica_protocol::units::duration_text;

use super::reports::ClusterReports;
use super::status::{is_synchronous, millis};
use crate::api::board::Snapshot;

/// Maximum age of a PostgreSQL observation. The node observes PostgreSQL several times a second, so
/// an older observation means that the node or PostgreSQL is stuck.
const OBSERVATION_MAX_AGE: Duration = Duration::from_secs(5);

/// The available probes. Each variant documents the condition under which it returns 200.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::api) enum Probe {
    /// The local PostgreSQL server is accepting writes.
    Primary,
    /// This member is the elected primary and has a valid lease.
    Leader,
    /// This member is a standby that accepts queries.
    Replica,
    /// `Primary` or `Replica`.
    ReadOnly,
    /// This member is a standby that has every acknowledged commit on disk.
    Sync,
    /// This member is a standby whose confirmations count toward the commit quorum.
    Quorum,
    /// This member is an asynchronous standby.
    Async,
    /// `Primary` or `Sync`.
    ReadOnlySync,
    /// `Primary` or `Quorum`.
    ReadOnlyQuorum,
    /// PostgreSQL is running, in any role.
    Health,
    /// The node's main loop is not stuck.
    Liveness,
    /// The member is fully participating in the cluster.
    Readiness,
    /// Always fails, because standby clusters are not supported.
    StandbyLeader,
}

/// The LSN used to measure a standby's lag.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum LagKind {
    /// The replay LSN: what queries can see.
    #[default]
    Replay,
    /// The flush LSN: what is on disk.
    Flush,
}

/// Additional conditions for standbys, taken from the query string.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ProbeFilter {
    /// Maximum lag in bytes; `None` for no limit.
    pub(super) lag_max: Option<u64>,
    pub(super) lag_kind: LagKind,
    /// Whether the standby must be streaming.
    pub(super) streaming: bool,
}

type ProbeResult = anyhow::Result<()>;

impl Probe {
    /// Whether the probe needs the member reports in order to find the primary's flush LSN.
    pub(super) fn needs_reports(self, filter: &ProbeFilter) -> bool {
        match self {
            Self::Readiness => true,
            Self::Primary | Self::Leader | Self::Health | Self::Liveness | Self::StandbyLeader => {
                false
            }
            Self::Replica
            | Self::ReadOnly
            | Self::Sync
            | Self::Quorum
            | Self::Async
            | Self::ReadOnlySync
            | Self::ReadOnlyQuorum => filter.lag_max.is_some(),
        }
    }

    /// Runs the probe as of `now`. The error explains why it failed.
    pub(super) fn evaluate(
        self,
        filter: &ProbeFilter,
        snapshot: &Snapshot,
        reports: &ClusterReports,
        now: Moment,
    ) -> ProbeResult {
        let replica = || {
            takes_queries(snapshot)?;
            replica(snapshot, reports, filter, now)
        };
        let or_primary =
            |verdict: ProbeResult| verdict.or_else(|why| primary(snapshot, now).map_err(|_| why));
        match self {
            Self::Primary => accepts_writes(snapshot, now),
            Self::Leader => has_lease(snapshot, now),
            Self::Replica => replica(),
            Self::ReadOnly => or_primary(replica()),
            Self::Sync => synchronous(snapshot).and_then(|()| replica()),
            Self::Quorum => quorum(snapshot).and_then(|()| replica()),
            Self::Async => asynchronous(snapshot).and_then(|()| replica()),
            Self::ReadOnlySync => or_primary(synchronous(snapshot).and_then(|()| replica())),
            Self::ReadOnlyQuorum => or_primary(quorum(snapshot).and_then(|()| replica())),
            Self::Health => running(snapshot, now).map(drop),
            Self::Liveness => alive(snapshot, now),
            Self::Readiness => {
                primary(snapshot, now).or_else(|_| ready(snapshot, reports, filter, now))
            }
            Self::StandbyLeader => Err(anyhow!("standby clusters are not supported")),
        }
    }
}

/// Whether load balancers may send queries to this member while it is a standby.
fn takes_queries(snapshot: &Snapshot) -> ProbeResult {
    let member = snapshot.control.members.get(&snapshot.node);
    if member.is_some_and(|member| member.tags.no_load_balance) {
        bail!("{} is tagged no_load_balance", snapshot.node);
    }
    if member.is_some_and(|member| member.tags.delay_seconds > 0) {
        bail!("{} is a delayed standby", snapshot.node);
    }
    Ok(())
}

/// Checks that this member is the primary and is not out of disk space. A full tablespace is
/// ignored, because failing the probe would also cut off clients that only use other tablespaces.
pub(super) fn accepts_writes(snapshot: &Snapshot, now: Moment) -> ProbeResult {
    primary(snapshot, now)?;
    match snapshot.own_report.as_ref().and_then(|(report, _)| report.full_volume()) {
        Some(CheckFailure::Full { is_tablespace: false, .. }) => {
            Err(anyhow!("{} is out of disk space", snapshot.node))
        }
        _ => Ok(()),
    }
}

/// Checks that PostgreSQL is running as the primary, is accepting clients, and has a valid lease.
pub(super) fn primary(snapshot: &Snapshot, now: Moment) -> ProbeResult {
    let is_elected = snapshot.control.elected.primary == Some(snapshot.node);
    if is_elected && !snapshot.rules.health_check_requires_lease() {
        return Ok(());
    }
    if snapshot.role != Role::Primary {
        return Err(not_primary(snapshot));
    }
    has_lease(snapshot, now)?;
    if snapshot.stopping {
        bail!("PostgreSQL is being stopped");
    }
    let observed = running(snapshot, now)?;
    let epoch = snapshot.control.elected.epoch;
    let timeline_epoch = observed.history.last().map(|origin| origin.epoch);
    if observed.role != ServerRole::Primary || timeline_epoch != Some(epoch) {
        bail!("PostgreSQL has not been promoted for epoch {} yet", epoch.0);
    }
    if !observed.accepts_clients {
        bail!("PostgreSQL will not accept clients until the standbys have caught up");
    }
    Ok(())
}

/// I5: whether this member is the elected primary and its lease is still valid at `now`.
pub(super) fn has_lease(snapshot: &Snapshot, now: Moment) -> ProbeResult {
    let control = &snapshot.control;
    let epoch = control.elected.epoch;
    if control.elected.primary != Some(snapshot.node) {
        return Err(not_primary(snapshot));
    }
    match snapshot.lease {
        Some(lease) if lease.covers(epoch, now) => Ok(()),
        Some(lease) if lease.epoch == epoch => {
            Err(anyhow!("the lease held by {} for epoch {} has expired", snapshot.node, epoch.0))
        }
        Some(_) | None => Err(anyhow!("{} has no lease for epoch {}", snapshot.node, epoch.0)),
    }
}

fn not_primary(snapshot: &Snapshot) -> anyhow::Error {
    let Snapshot { node, role, control, .. } = snapshot;
    let epoch = control.elected.epoch.0;
    match control.elected.primary {
        Some(primary) if primary == *node => {
            anyhow!("{node} has been elected for epoch {epoch}, but its role is still {role}")
        }
        Some(primary) => {
            anyhow!(
                "{node} is not the primary (role {role}); the primary for epoch {epoch} is \
                 {primary}"
            )
        }
        None => anyhow!("{node} is not the primary (role {role}); the cluster has no primary"),
    }
}

/// Returns the latest observation, provided that it is recent and shows PostgreSQL running.
fn running(snapshot: &Snapshot, now: Moment) -> anyhow::Result<&Observation> {
    let Some((observed, at)) = &snapshot.observed else {
        bail!("pg_replica has not checked PostgreSQL yet");
    };
    let age = now.since(*at);
    if age > OBSERVATION_MAX_AGE {
        let age = duration_text(millis(age));
        bail!("pg_replica last checked PostgreSQL {age} ago");
    }
    match observed.process {
        Process::Up if observed.role == ServerRole::Standby && !observed.accepts_clients => {
            Err(anyhow!("this standby will not accept clients until it has contacted the primary"))
        }
        Process::Up => Ok(observed),
        Process::Down { .. } => Err(anyhow!("PostgreSQL is down")),
        Process::Starting => Err(anyhow!("PostgreSQL is starting")),
        Process::Stopping => Err(anyhow!("PostgreSQL is shutting down")),
        Process::Hung => Err(anyhow!("PostgreSQL is not responding")),
    }
}

fn replica(
    snapshot: &Snapshot,
    reports: &ClusterReports,
    filter: &ProbeFilter,
    now: Moment,
) -> ProbeResult {
    if !matches!(snapshot.role, Role::Standby | Role::Detached) {
        bail!("{} is not a standby (role {})", snapshot.node, snapshot.role);
    }
    let observed = running(snapshot, now)?;
    if observed.role != ServerRole::Standby {
        bail!("PostgreSQL is not running as a standby");
    }
    if filter.streaming && observed.running_receiver().is_none() {
        bail!("the standby is not streaming");
    }
    match filter.lag_max {
        None => Ok(()),
        Some(limit) => check_lag(limit, filter.lag_kind, observed, reports),
    }
}

fn check_lag(
    limit: u64,
    kind: LagKind,
    observed: &Observation,
    reports: &ClusterReports,
) -> ProbeResult {
    let own: Option<Lsn> = match kind {
        LagKind::Replay => observed.replay_lsn,
        LagKind::Flush => observed.flush_lsn,
    };
    match reports.lag(own) {
        Some(lag) if lag <= limit => Ok(()),
        Some(lag) => Err(anyhow!("the standby is {lag} bytes behind; the limit is {limit}")),
        None => Err(anyhow!(
            "the lag is unknown, because no report has been received from the primary yet"
        )),
    }
}

/// A standby is guaranteed to have every acknowledged commit only if commits wait for all
/// synchronous standbys. With `ANY 1 (n2, n3)`, for example, n2 may be missing a commit that n3
/// confirmed.
fn synchronous(snapshot: &Snapshot) -> ProbeResult {
    quorum(snapshot)?;
    if let Some(primary) = snapshot.control.sync.single_copy() {
        return Err(anyhow!("the latest commits may exist only on {primary}"));
    }
    let all =
        snapshot.control.sync.sets().all(|set| set.confirmations as usize >= set.standbys.len());
    if all {
        Ok(())
    } else {
        Err(anyhow!("commits wait only for a quorum of the synchronous standbys"))
    }
}

fn quorum(snapshot: &Snapshot) -> ProbeResult {
    if is_synchronous(&snapshot.control, snapshot.node) {
        Ok(())
    } else {
        Err(anyhow!("{} is not a synchronous standby", snapshot.node))
    }
}

fn asynchronous(snapshot: &Snapshot) -> ProbeResult {
    match quorum(snapshot) {
        Ok(()) => Err(anyhow!("{} is a synchronous standby", snapshot.node)),
        Err(_) => Ok(()),
    }
}

/// The main loop normally wakes several times a second. A supervisor may restart the member if this
/// probe fails, so it allows for a pause of `failover_timeout_ms`, and for at least two leases.
fn alive(snapshot: &Snapshot, now: Moment) -> ProbeResult {
    let lease = Duration::from_millis(snapshot.control.lease_ms());
    let limit = snapshot.control.settings.timing.suspect().max(lease * 2);
    let stuck_for = now.since(snapshot.stepped_at);
    if stuck_for <= limit {
        Ok(())
    } else {
        let stuck_for = duration_text(millis(stuck_for));
        Err(anyhow!("pg_replica's main loop has been stuck for {stuck_for}"))
    }
}

/// Checks that this member is healthy enough for a rolling restart to move on to the next member.
/// This member must be in contact with the Raft leader. A standby must also be streaming, caught up
/// and reachable from the other members.
fn ready(
    snapshot: &Snapshot,
    reports: &ClusterReports,
    filter: &ProbeFilter,
    now: Moment,
) -> ProbeResult {
    let Snapshot { node, control, .. } = snapshot;
    // A delayed standby never catches up.
    if snapshot.role == Role::Witness
        || control.members.get(node).is_some_and(|it| it.tags.delay_seconds > 0)
    {
        return has_contact_with_leader(snapshot, reports, now);
    }
    let lag_max = filter.lag_max.or(Some(control.settings.max_lag_bytes));
    replica(snapshot, reports, &ProbeFilter { lag_max, streaming: true, ..*filter }, now)?;
    has_contact_with_leader(snapshot, reports, now)?;
    let own = reports.latest.get(node).map(|(report, _)| report);
    if !own.is_some_and(|own| own.has_caught_up) || control.joining.contains(node) {
        bail!("{node} has not caught up with the primary yet");
    }
    let failed = reports.forecaster(control, now).failed_logins_to(*node).pop();
    failed.map_or(Ok(()), |why| Err(anyhow!("{node}: {why}")))
}

/// Checks both directions: the leader must be responding to this member's reports, and this member
/// must be receiving Raft log entries.
fn has_contact_with_leader(
    snapshot: &Snapshot,
    reports: &ClusterReports,
    now: Moment,
) -> ProbeResult {
    let Snapshot { node, control, raft, .. } = snapshot;
    let lease = Duration::from_millis(control.lease_ms());
    let is_answered = snapshot.leader_answered_at.is_some_and(|at| now.since(at) <= lease);
    if !is_answered && !raft.leads {
        bail!("no Raft leader is responding to {node}");
    }
    let of_leader = raft.leader.and_then(|leader| reports.latest.get(&leader));
    if raft.leader.is_none() || of_leader.is_some_and(|(it, _)| it.version > control.version) {
        bail!("the latest Raft log entries have not reached {node}");
    }
    Ok(())
}
