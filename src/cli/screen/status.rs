//! Formats the cluster status for `pg_replica status` and the demo.

use pg_replica_node::api::{
    MemberRole, MemberStatus, PostgresState, Status, bytes_text, duration_text,
};
use pg_replica_protocol::control::Mode;
use pg_replica_protocol::postgres::DiskSpace;

use super::health::{Palette, check_text, headline};
use super::{headed_table, wrapped};

/// Formats the verdict, the member table, general notes and any remaining failing checks.
#[must_use]
pub(crate) fn status_text(status: &Status, palette: Palette) -> String {
    let heading =
        ["", "MEMBER", "ROLE", "POSTGRESQL", "TL", "FLUSH LSN", "LAG", "DISK", "CAN TAKE OVER"];
    let table = headed_table(heading, status.members.iter().map(row));
    let facts = [summary(status), mode(status)].into_iter().chain(status_notes(status));
    let facts: Vec<_> = facts.map(|line| wrapped(&line, 2)).collect();

    let mut paragraphs = vec![headline(status, palette), table.trim_end().into(), facts.join("\n")];
    let most_urgent = status.health.most_urgent();
    let others = status.health.checks.iter().filter(|check| Some(*check) != most_urgent);
    paragraphs.extend(others.map(|check| check_text(check, palette)));
    paragraphs.join("\n\n")
}

fn summary(status: &Status) -> String {
    let Status { cluster, member, epoch, .. } = status;
    let leader = match &status.raft_leader {
        Some(leader) if status.raft_leader_unreachable.is_none() => leader,
        _ => {
            return format!(
                "cluster {cluster}: primary and Raft leader unknown; as seen by {member}"
            );
        }
    };
    let primary = match &status.primary {
        Some(primary) => format!("primary {primary} (epoch {epoch})"),
        None if *epoch == 0 => "no primary has been elected yet".into(),
        None => format!("no primary (epoch {epoch} has ended)"),
    };
    format!("cluster {cluster}: {primary}; Raft leader {leader}; as seen by {member}")
}

fn mode(status: &Status) -> String {
    match status.mode {
        Mode::Async if status.quorum_sync_after_copy => {
            "mode async, switching to quorum-sync as soon as a standby has a copy of the database"
                .into()
        }
        Mode::Async => "mode async".to_owned(),
        Mode::QuorumSync => {
            format!("mode quorum-sync, commits wait for {}", status.synchronous_standbys)
        }
    }
}

fn row(member: &MemberStatus) -> [String; 9] {
    let dash = || "-".to_owned();
    let is_synchronous = member.role == MemberRole::SynchronousStandby;
    let is_silent = member.state == PostgresState::Unknown;
    let fullest_disk = member.disks.values().filter_map(percent_used).max();
    [
        if member.is_primary { "*".into() } else { String::new() },
        member.member.clone(),
        if is_synchronous { "sync standby".into() } else { member.role.to_string() },
        member.state.to_string(),
        member.timeline.map_or_else(dash, |timeline| timeline.to_string()),
        member.flush_lsn.clone().unwrap_or_else(dash),
        if is_silent { dash() } else { member.flush_lag_bytes.map_or_else(dash, bytes_text) },
        fullest_disk.map_or_else(dash, |percent| format!("{percent}%")),
        can_take_over(member).into(),
    ]
}

fn percent_used(disk: &DiskSpace) -> Option<u64> {
    let percent_free = disk.free_bytes.saturating_mul(100).checked_div(disk.size_bytes)?;
    Some(100_u64.saturating_sub(percent_free))
}

pub(super) fn can_take_over(member: &MemberStatus) -> &'static str {
    match member.can_take_over {
        _ if member.is_primary || member.role == MemberRole::Witness => "-",
        _ if member.no_failover || member.tags.no_vote => "no (tagged)",
        Some(true) => "yes",
        Some(false) => "no",
        None => "unknown",
    }
}

/// Additional notes that are not covered by the member table or the health checks.
pub(crate) fn status_notes(status: &Status) -> Vec<String> {
    let mut lines = Vec::new();
    lines.extend(status.failover.iter().map(|forecast| forecast.summary.clone()));
    lines.extend(status.zones.iter().map(|zone| zone.summary.clone()));
    lines.extend(backup_summary(status));
    lines.extend(status.switchover.iter().map(|switchover| format!("in progress: {switchover}")));
    if let Some(scheduled) = &status.scheduled_switchover {
        lines.push(format!(
            "scheduled: a switchover {scheduled}; cancel it with `pg_replica switchover --cancel`"
        ));
    }
    lines.extend(status.members.iter().flat_map(member_notes));
    lines
}

fn backup_summary(status: &Status) -> Vec<String> {
    let primary = status.members.iter().find(|member| member.is_primary);
    if !status.backups_configured {
        let has_other_tool = primary.is_some_and(|primary| primary.details.archive.is_some());
        let line = "backups: WAL is archived by your own archive_command, and is not verified";
        return Vec::from_iter(has_other_tool.then(|| line.to_owned()));
    }
    let age = status.backup_age_ms.map(|ms| format!("{} ago", duration_text(ms)));
    let mut lines = vec![format!("last backup: {}", age.unwrap_or("NONE".into()))];
    lines.extend(verification_line(status));
    lines
}

pub(crate) fn verification_line(status: &Status) -> Option<String> {
    let primary = status.members.iter().find(|member| member.is_primary)?;
    let backup = primary.details.backup.as_ref()?;
    let encryption = if backup.is_encrypted? { "encrypted" } else { "not encrypted" };
    let verification = backup.verification.as_ref().map(ToString::to_string);
    Some(format!("backups: {encryption}, {}", verification.unwrap_or("not verified yet".into())))
}

fn member_notes(member: &MemberStatus) -> Vec<String> {
    let mut notes = Vec::from_iter(member.in_progress.clone());
    if member.details.backup.as_ref().is_some_and(|backup| backup.is_running) {
        notes.push("taking or verifying a backup".into());
    }
    if member.tags.delay_seconds > 0 {
        notes.push(format!(
            "replay is delayed by {} s; after a failover or restart, the primary must retain \
             enough WAL to cover the delay",
            member.tags.delay_seconds
        ));
    }
    notes.extend(member.streams_from.iter().map(|via| format!("streaming from {via}")));
    notes.iter().map(|note| format!("{}: {note}", member.member)).collect()
}
