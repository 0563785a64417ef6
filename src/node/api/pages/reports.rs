//! The latest reports of all members, and the last known flush LSN of the primary.
//!
//! Every member reports to the Raft leader. Other members fetch these reports on demand and cache
//! them for half a second, so that many readers share a single request. While the leader is
//! unreachable, the cached reports are kept and shown with their age.

use std::collections::BTreeMap;
use std::time::Duration;

use pg_replica_protocol::control::ControlState;
use pg_replica_protocol::ha::{Forecaster, Report, report_limit};
use pg_replica_protocol::health::{ClusterView, HealthCode, missing_majority};
use pg_replica_protocol::ids::{Lsn, Moment, NodeId, WalPosition};
use pg_replica_protocol::postgres::ServerRole;
use tokio::sync::Mutex;

use crate::api::board::{Snapshot, StatusBoard};
use crate::api::cluster_client::{Backend, LeaderReports};

/// How long the leader's response is cached. Caching makes little difference to accuracy, because
/// the reports may already be about this old when the leader returns them.
const MAX_AGE: Duration = Duration::from_millis(500);

/// The age beyond which a report is considered stale.
fn report_valid_for(control: &ControlState) -> Duration {
    report_limit(&control.settings.timing) + MAX_AGE
}

/// The most recent information available about all members.
#[derive(Clone, Debug, Default)]
pub(in crate::api) struct ClusterReports {
    /// Each member's latest report and the time it was sent, according to the local clock.
    pub(in crate::api) latest: BTreeMap<NodeId, (Report, Moment)>,
    /// Why the Raft leader cannot elect a primary, or why the primary is not committing.
    pub(super) write_blocker: Option<String>,
    /// The newest WAL position reported by a primary. While no Raft leader is responding, the
    /// primary also sends its position directly to this member.
    pub(super) primary_position: Option<WalPosition>,
    /// The error from the last query to the Raft leader, if that query failed.
    leader_unreachable: Option<String>,
}

#[derive(Debug, Default)]
struct CachedReports {
    reports: ClusterReports,
    asked_at: Option<Moment>,
}

/// Fetches reports from the Raft leader and caches them.
#[derive(Debug, Default)]
pub(in crate::api) struct ReportCache {
    cached: Mutex<CachedReports>,
}

impl ReportCache {
    /// Returns the reports, refreshing them first if the cache is older than [`MAX_AGE`].
    pub(in crate::api) async fn get(
        &self,
        board: &StatusBoard,
        backend: &dyn Backend,
    ) -> ClusterReports {
        // Concurrent callers wait on this lock and then reuse the first caller's result.
        let mut cached = self.cached.lock().await;
        let snapshot = board.snapshot();
        if let Some(reports) = &snapshot.reports {
            cached.reports.keep_newest((**reports).clone());
            cached.reports.write_blocker.clone_from(&snapshot.write_blocker);
            cached.reports.leader_unreachable = None;
        } else if cached.asked_at.is_none_or(|at| backend.now().since(at) >= MAX_AGE) {
            let response = backend.reports().await;
            let now = backend.now();
            cached.asked_at = Some(now);
            cached.reports.update(response, now);
        }
        cached.reports.latest.retain(|node, _| snapshot.control.members.contains_key(node));
        cached.reports.add_own(&snapshot);
        cached.reports.note_primary(&snapshot);
        cached.reports.clone()
    }
}

impl ClusterReports {
    fn update(&mut self, response: anyhow::Result<LeaderReports>, now: Moment) {
        match response {
            Ok(LeaderReports { heard, write_blocker }) => {
                self.keep_newest(heard.into_iter().map(|heard| {
                    let age = Duration::from_millis(heard.age_ms);
                    (heard.report.node, (heard.report, now.before(age)))
                }));
                self.write_blocker = write_blocker;
                self.leader_unreachable = None;
            }
            Err(why) => self.leader_unreachable = Some(format!("{why:#}")),
        }
    }

    /// Merges new reports into the cache. Existing reports are not simply discarded, because a
    /// newly elected Raft leader may not have heard from every member yet.
    fn keep_newest(&mut self, reports: impl IntoIterator<Item = (NodeId, (Report, Moment))>) {
        for (node, (report, at)) in reports {
            if self.latest.get(&node).is_none_or(|(_, known)| *known <= at) {
                self.latest.insert(node, (report, at));
            }
        }
    }

    /// Adds the local report, which may be newer than the leader's copy.
    fn add_own(&mut self, snapshot: &Snapshot) {
        let Some((own, at)) = &snapshot.own_report else { return };
        self.keep_newest([(snapshot.node, (Report::clone(own), *at))]);
    }

    fn note_primary(&mut self, snapshot: &Snapshot) {
        let Some(primary) = snapshot.control.elected.primary else { return };
        let report =
            self.latest.get(&primary).filter(|(report, _)| report.role == ServerRole::Primary);
        let told = snapshot.own_report.as_ref().and_then(|(own, _)| own.primary_position);
        let reported = report.and_then(|(report, _)| report.position);
        self.primary_position = self.primary_position.max(reported).max(told);
    }

    /// The reports that are not stale.
    fn valid(&self, control: &ControlState, now: Moment) -> impl Iterator<Item = &Report> {
        let limit = report_valid_for(control);
        let valid = self.latest.values().filter(move |(_, at)| now.since(*at) <= limit);
        valid.map(|(report, _)| report)
    }

    /// Why this member's view may be stale; `None` if it is up to date.
    pub(in crate::api) fn why_outdated(&self, snapshot: &Snapshot, now: Moment) -> Option<String> {
        let Snapshot { node, control, raft, .. } = snapshot;
        if let Some(why) = &self.leader_unreachable {
            return Some(format!("{node} could not query the Raft leader ({why})"));
        }
        // A member can keep receiving reports while its control state falls behind, for example if
        // the disk holding its Raft store hangs.
        let mut origins =
            self.valid(control, now).filter(|it| it.leased).filter_map(|it| it.origin);
        if origins.any(|origin| origin.epoch > control.elected.epoch) {
            return Some(format!("{node} has not applied the latest election yet"));
        }
        missing_majority(raft.leader?, &raft.voters, self.valid(control, now))
    }

    /// Assembles the input for the health checks.
    pub(in crate::api) fn view<'a>(
        &'a self,
        snapshot: &'a Snapshot,
        now: Moment,
    ) -> ClusterView<'a> {
        let Snapshot { node, control, host, .. } = snapshot;
        let mut local_findings = Vec::new();
        if !self.valid(control, now).any(|report| report.node == *node) {
            local_findings.extend(snapshot.findings.iter().cloned().chain(host.findings(*node)));
        }
        if let Some(why) = &host.bootstrap_wait {
            local_findings.push(HealthCode::NotAMember.on(*node, why));
        }
        let reports = self.latest.iter().map(|(node, (it, at))| (*node, (it, now.since(*at))));
        ClusterView {
            observer: *node,
            control,
            voters: &snapshot.raft.voters,
            reports: reports.collect(),
            report_age_max: report_valid_for(control),
            primary_position: self.primary_position,
            write_blocker: self.write_blocker.clone(),
            why_stale: self.why_outdated(snapshot, now),
            has_sign_of_primary: snapshot.has_sign_of_primary,
            local_findings,
            platform: host.platform,
            rules: snapshot.rules,
        }
    }

    /// Creates a failover forecaster from the reports that are not stale.
    pub(super) fn forecaster<'a>(
        &'a self,
        control: &'a ControlState,
        now: Moment,
    ) -> Forecaster<'a> {
        Forecaster::new(control, self.valid(control, now), self.primary_position)
    }

    /// How many bytes `lsn` is behind the primary's flush LSN; `None` if either is unknown.
    pub(super) fn lag(&self, lsn: Option<Lsn>) -> Option<u64> {
        Some(self.primary_position?.flush_lsn.ahead_of(lsn?))
    }
}
