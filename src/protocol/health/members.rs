//! Per-member checks: disks, PostgreSQL, replication and WAL archiving.

use itertools::Itertools;

use super::{ClusterView, Finding, HealthCode};
use crate::diagnostic;
use crate::ha::Report;
use crate::ids::{NodeId, millis};
use crate::postgres::ReplayHold;
use crate::units::{bytes_text, duration_text};

/// A short archiving delay is normal, so a backlog is reported only once it is this old.
const ARCHIVE_DELAY_MAX_MS: u64 = 60_000;

pub(super) fn findings(view: &ClusterView<'_>) -> Vec<Finding> {
    let mut findings = view.local_findings.clone();
    for &member in view.control.members.keys() {
        let Some(report) = view.report_of(member) else {
            findings.extend(member_down(member, view));
            continue;
        };
        findings.extend(report.findings.iter().cloned());
        findings.extend(report.own_failures().map(|failed| failed.finding(member)));
        findings.extend(disks(report));
        findings.extend(server(report));
        findings.extend(backups(report));
        findings.extend(replication(report, view));
    }
    findings
}

fn member_down(member: NodeId, view: &ClusterView<'_>) -> Option<Finding> {
    if view.why_stale.is_some() {
        // The observer itself may be cut off, so a missing report does not prove that the member is
        // down.
        return None;
    }
    let detail = match view.reports.get(&member) {
        Some((_, age)) => format!("last report {} ago", duration_text(millis(*age))),
        None => "has not reported to the current Raft leader".to_owned(),
    };
    Some(HealthCode::MemberDown.on(member, detail))
}

/// Checks free space. Unlike the write test in `Check::Disk`, this check does not need a running
/// server. It therefore also works on witnesses, and on members where a full disk prevents
/// PostgreSQL from starting.
fn disks(report: &Report) -> impl Iterator<Item = Finding> {
    report.disks.iter().filter(|(_, space)| space.is_low()).map(|(name, space)| {
        let code = if space.is_full() { HealthCode::DiskFull } else { HealthCode::DiskLow };
        let free = bytes_text(space.free_bytes);
        let size = bytes_text(space.size_bytes);
        code.on(report.node, format!("the {name} disk has {free} of {size} free"))
    })
}

fn server(report: &Report) -> Vec<Finding> {
    let details = &report.details;
    let mut findings = Vec::new();
    if let Some(why) = &details.broken_file {
        findings.push(HealthCode::ConfigurationInvalid.quoting(report.node, why.clone()));
    }
    if let Some(file) = &details.replaced_binary {
        let detail = diagnostic!("{} was replaced after PostgreSQL started", file);
        findings.push(HealthCode::PostgresOutdated.quoting(report.node, detail));
    }
    if let Some(why) = &details.maintenance_error {
        findings.push(HealthCode::MaintenanceFailing.quoting(report.node, why.clone()));
    }
    let mut add = |code: HealthCode, detail: String| findings.push(code.on(report.node, detail));
    if !details.pending_restart.is_empty() {
        add(HealthCode::RestartPending, details.pending_restart.join(", "));
    }
    let release = &report.release.version;
    if let Some(loaded) = details.extension.as_ref().filter(|loaded| *loaded != release) {
        let detail = format!(
            "the loaded extension is version {loaded}, but pg_replica is version {release}"
        );
        add(HealthCode::PostgresOutdated, detail);
    }
    if details.canceled_waits > 0 {
        let detail = format!("canceled waits since pg_replica started: {}", details.canceled_waits);
        add(HealthCode::CommitsUnconfirmed, detail);
    }
    if details.retained_bytes > 0 {
        let size = bytes_text(details.retained_bytes);
        add(
            HealthCode::DataRetained,
            format!("{size} retained from before a rewind or base backup"),
        );
    }
    findings
}

fn backups(report: &Report) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut add = |code: HealthCode, detail: String| findings.push(code.on(report.node, detail));
    if let Some(archive) = &report.details.archive {
        let waited = duration_text(archive.waiting_ms);
        let backlog =
            format!("{} WAL files have been waiting for up to {waited}", archive.waiting_files);
        if let Some(file) = &archive.failed_file {
            add(HealthCode::ArchiveFailing, format!("could not archive {file}; {backlog}"));
        } else if archive.waiting_ms > ARCHIVE_DELAY_MAX_MS {
            add(HealthCode::ArchiveFailing, backlog);
        }
    }
    if let Some(backup) = &report.details.backup {
        if let Some(why) = &backup.problem {
            findings.push(HealthCode::BackupFailing.quoting(report.node, why.clone()));
        }
        if let Some(verification) = backup.verification.as_ref().filter(|it| !it.is_ok) {
            findings.push(HealthCode::VerifyFailed.on(report.node, verification.to_string()));
        }
        for warning in &backup.warnings {
            findings.push(HealthCode::BackupWarning.quoting(report.node, warning.clone()));
        }
    }
    findings
}

/// Checks a standby's replication. This is skipped while no primary is running, because reporting
/// that every standby has stopped streaming would only obscure the real cause.
fn replication(report: &Report, view: &ClusterView<'_>) -> Vec<Finding> {
    let member = report.node;
    let has_other_primary = view.running_primary().is_some_and(|primary| primary.node != member);
    if !has_other_primary || !view.control.keeps_data(member) {
        return Vec::new();
    }
    if !view.control.is_candidate(member) {
        return Vec::from_iter(read_replica(report));
    }
    let forecaster = view.forecaster();
    let mut findings = forecaster.blockers_of(report);
    if let Some(receiver) = report.receiver.filter(|receiver| receiver.is_forwarded) {
        let detail = format!(
            "{member} cannot reach the PostgreSQL port, and streams through pg_replica instead"
        );
        findings.push(HealthCode::LoginFailing.on(receiver.upstream, detail));
    }
    let missing_slots = forecaster.missing_slots(report).map(|slot| format!("{slot:?}")).join(", ");
    if findings.is_empty() && !missing_slots.is_empty() {
        let detail = format!("has not copied {missing_slots} from the primary yet");
        findings.push(HealthCode::SlotsNotCopied.on(member, detail));
    }
    findings
}

/// Checks a standby that is not a failover candidate. Such a standby is allowed to lag, but must be
/// running and streaming. A delayed standby does not have to be streaming, because it connects only
/// after replaying its local WAL.
fn read_replica(report: &Report) -> Option<Finding> {
    let is_delayed = report.replay_hold == Some(ReplayHold::Delayed);
    let why = match report.process.why_not_up() {
        Some(why) => why,
        None if report.receiver.is_none() && !is_delayed => "PostgreSQL is not streaming",
        None => return None,
    };
    Some(HealthCode::StandbyNotReady.on(report.node, why))
}
