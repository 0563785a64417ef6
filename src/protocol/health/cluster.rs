//! Cluster-wide checks: quorum, writes, failover, backups, clocks and releases.

use itertools::Itertools;

use super::{ClusterView, Finding, HealthCode};
use crate::ha::{Forecast, Report};
use crate::ids::{NodeId, millis};
use crate::postgres::ClientLimit;
use crate::units::duration_text;

/// NTP keeps clocks within milliseconds of each other. The margin allows for delayed reports.
const CLOCK_SKEW_MAX_MS: u64 = 2_000;

pub(super) fn findings(view: &ClusterView<'_>) -> Vec<Finding> {
    if !view.control.members.contains_key(&view.observer) {
        return vec![HealthCode::NotAMember.on(view.observer, "")];
    }
    if let Some(why) = &view.why_stale {
        return without_quorum(view, why);
    }
    let mut findings = writes(view);
    findings.extend(view.running_primary().into_iter().flat_map(client_limits));
    findings.extend(view.control.sync.single_copy().map(|it| HealthCode::SingleCopy.on(it, "")));
    findings.extend(failover(view));
    findings.extend(view.running_primary().and_then(|primary| backups(view, primary)));
    findings.extend(clocks(view));
    findings.extend(leaving_voters(view));
    findings.extend(unfinalized_release(view));
    findings
}

/// Chooses between UNKNOWN and NO WRITES when the observer cannot reach a majority.
///
/// The observer cannot distinguish dead hosts from a network partition. Suppose that n2 has lost
/// contact with the Raft leader but is still streaming from the primary, n1. This is normal during
/// a Raft leader change. Writes may well be succeeding, so n2 reports only that its view is stale.
/// If there is no sign of a primary at all, clients on n2's side of the network cannot write. In
/// that case n2 reports an outage, and the hint explains that the other side may still be running.
fn without_quorum(view: &ClusterView<'_>, why: &str) -> Vec<Finding> {
    let is_serving = |report: &Report| report.leased && report.runs_as_primary();
    if view.has_sign_of_primary || view.live_reports().any(is_serving) {
        return vec![HealthCode::ViewStale.on(view.observer, why)];
    }
    let voters = view.control.voters().into_iter();
    let silent = voters.filter(|it| *it != view.observer && view.report_of(*it).is_none());
    let mut findings: Vec<_> = silent.map(|member| HealthCode::NoQuorum.on(member, "")).collect();
    findings.push(HealthCode::NoQuorum.in_cluster(why));
    findings
}

fn writes(view: &ClusterView<'_>) -> Vec<Finding> {
    let elected = &view.control.elected;
    if let Some(primary) = elected.primary {
        return Vec::from_iter(writes_on(primary, view));
    }
    let blocker = view.write_blocker.as_deref().unwrap_or("an election is in progress");
    let mut findings = vec![HealthCode::NoPrimary.in_cluster(blocker)];
    if let (Some(former), Some(why)) = (elected.last_primary, &elected.end_reason) {
        findings.push(HealthCode::NoPrimary.on(former, why.to_string()));
    }
    findings
}

/// Checks whether the elected primary can commit. The members' reports take precedence over
/// `write_blocker`, because the Raft leader waits several seconds before it declares an outage.
fn writes_on(primary: NodeId, view: &ClusterView<'_>) -> Option<Finding> {
    let Some(report) = view.report_of(primary) else {
        return Some(HealthCode::NoPrimary.on(primary, "elected, but not responding"));
    };
    if !view.rules.judge_writes_by_evidence() && report.leased && report.accepts_clients {
        return None;
    }
    if let Some(full) = report.full_volume() {
        return Some(HealthCode::PrimaryDiskFull.on(primary, full.to_string()));
    }
    if !report.observed && view.control.primary_is_promoted() {
        let why = "its node has just started, and has yet to observe PostgreSQL";
        return Some(HealthCode::PrimaryUnresponsive.on(primary, why));
    }
    let forecaster = view.forecaster();
    if let Some(why) = forecaster.why_no_commits(report).or_else(|| view.write_blocker.clone()) {
        return Some(HealthCode::CommitsBlocked.on(primary, why));
    }
    if let Some(why) = forecaster.why_in_doubt(primary) {
        return Some(HealthCode::PrimaryUnresponsive.quoting(primary, why));
    }
    Some(HealthCode::LoginFailing.quoting(primary, forecaster.why_unresponsive(primary)?))
}

fn client_limits(primary: &Report) -> impl Iterator<Item = Finding> {
    primary.details.client_limits.iter().map(|limit| match limit {
        ClientLimit::ReadOnly => {
            HealthCode::PrimaryReadOnly.on(primary.node, "default_transaction_read_only is on")
        }
        ClientLimit::TransactionIds => HealthCode::XidWraparound.on(primary.node, ""),
        ClientLimit::Connections => {
            HealthCode::TooManyConnections.on(primary.node, "max_connections has been reached")
        }
    })
}

fn failover(view: &ClusterView<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    if view.control.settings.paused {
        findings.push(HealthCode::FailoverPaused.in_cluster(""));
    }
    if view.running_primary().is_some()
        && let Forecast::Blockers(blockers) = view.forecaster().forecast(view.voters)
        && blockers.iter().any(|it| it.code != HealthCode::FailoverPaused)
    {
        // The other blockers are already reported under their own codes.
        findings.extend(blockers.into_iter().filter(|it| it.code == HealthCode::FailoverNotReady));
        findings.push(HealthCode::FailoverNotReady.in_cluster(""));
    }
    findings
}

fn backups(view: &ClusterView<'_>, primary: &Report) -> Option<Finding> {
    if view.control.backup_stanza.is_none() {
        let has_other_tool = primary.details.archive.is_some();
        return (!has_other_tool).then(|| HealthCode::BackupsDisabled.in_cluster(""));
    }
    let last_at = primary.details.backup.as_ref().and_then(|backup| backup.last_at);
    last_at.is_none().then(|| HealthCode::NoBackup.in_cluster(""))
}

/// Compares each clock with the median rather than with the observer's clock, so that all members
/// report the same hosts as skewed.
fn clocks(view: &ClusterView<'_>) -> Vec<Finding> {
    let reading = |report: &Report| {
        let (_, age) = view.reports.get(&report.node)?;
        Some((report.wall_clock?.0.saturating_add(millis(*age)), report.node))
    };
    let readings: Vec<_> = view.live_reports().filter_map(reading).sorted().collect();
    let Some(&(median_ms, reference)) = readings.get(readings.len() / 2) else {
        return Vec::new();
    };
    let mut findings = Vec::new();
    for (now_ms, member) in readings {
        let skew_ms = now_ms.abs_diff(median_ms);
        if skew_ms > CLOCK_SKEW_MAX_MS {
            let direction = if now_ms > median_ms { "ahead of" } else { "behind" };
            let detail = format!("{} {direction} {reference}", duration_text(skew_ms));
            findings.push(HealthCode::ClockSkew.on(member, detail));
        }
    }
    findings
}

/// Finds voters that are still waiting to be removed from the Raft configuration. Removing a voter
/// takes a few seconds, or longer if members are down.
fn leaving_voters(view: &ClusterView<'_>) -> impl Iterator<Item = Finding> {
    view.voters.iter().filter_map(|voter| {
        let detail = match view.control.members.get(voter) {
            None => "has been removed, but is still a Raft voter",
            Some(member) if member.tags.no_vote => "is tagged no_vote, but is still a Raft voter",
            Some(_) => return None,
        };
        Some(HealthCode::VoterLeaving.on(*voter, detail))
    })
}

fn unfinalized_release(view: &ClusterView<'_>) -> Option<Finding> {
    let reports = || view.reports.values().map(|(report, _)| report);
    let oldest = reports().min_by_key(|report| report.release.level)?;
    if let Err(why) = oldest.release.satisfies(&view.control.needs) {
        return Some(HealthCode::ReleaseNotFinalized.on(oldest.node, why.to_string()));
    }
    let detail = if reports().any(|report| report.release != oldest.release) {
        reports().map(|it| format!("{} runs {}", it.node, it.release.version)).join(", ")
    } else if oldest.release.level > view.control.needs.level {
        format!("all members run {}, and can still be rolled back", oldest.release)
    } else {
        return None;
    };
    Some(HealthCode::ReleaseNotFinalized.in_cluster(detail))
}
