//! The status of a cluster as text, for `pg_replica status` and the demo.

use itertools::Itertools;
use pg_replica_node::api::{MemberStatus, Status, bytes_text, duration_text};
use pg_replica_protocol::control::Mode;
use pg_replica_protocol::postgres::ArchiveState;

use super::headed_table;

/// The status as text: a summary, a table of the members, and what needs attention.
#[must_use]
pub(crate) fn status_text(status: &Status) -> String {
    let heading = [
        "",
        "NODE",
        "ROLE",
        "POSTGRESQL",
        "TIMELINE",
        "FLUSH LSN",
        "LAG",
        "LEASE",
        "CAN TAKE OVER",
    ];
    let mut lines = vec![summary(status), headed_table(heading, status.members.iter().map(row))];
    lines.extend(status_notes(status));
    lines.join("\n")
}

fn summary(status: &Status) -> String {
    let primary = match (&status.primary, status.epoch) {
        (Some(primary), epoch) => format!("primary {primary} (epoch {epoch})"),
        (None, 0) => "no primary was elected yet".into(),
        (None, epoch) => format!("NO PRIMARY (epoch {epoch} has ended)"),
    };
    let mode = match status.mode {
        Mode::Async if status.quorum_sync_after_copy => {
            "mode async, and quorum-sync as soon as one standby has a copy of the database".into()
        }
        Mode::Async => "mode async".to_owned(),
        Mode::QuorumSync => {
            format!("mode quorum-sync, commits wait for {}", status.synchronous_standbys)
        }
    };
    let raft =
        match status.raft_leader.as_ref().filter(|_| status.raft_leader_unreachable.is_none()) {
            Some(leader) => format!("Raft leader {leader} (term {})", status.raft_term),
            None => "NO RAFT LEADER".into(),
        };
    format!("cluster {}: {primary}; {raft}; as seen by {}\n{mode}\n", status.cluster, status.node)
}

fn row(member: &MemberStatus) -> [String; 9] {
    let dash = || "-".to_owned();
    let lease = match (member.lease_left_ms, member.has_lease) {
        (Some(left), _) => duration_text(left),
        (None, true) => "valid".into(),
        (None, false) => dash(),
    };
    [
        if member.is_primary { "*".into() } else { String::new() },
        member.node.clone(),
        member.role.to_string(),
        member.state.to_string(),
        member.timeline.map_or_else(dash, |timeline| timeline.to_string()),
        member.flush_lsn.clone().unwrap_or_else(dash),
        member.flush_lag_bytes.map_or_else(dash, bytes_text),
        lease,
        can_take_over(member),
    ]
}

/// Yes or no with the first reason; `explain` lists all of them.
fn can_take_over(member: &MemberStatus) -> String {
    let verdict = match (member.is_primary, member.failover_obstacles.is_empty()) {
        (true, _) => "is the primary",
        (false, true) => "yes",
        (false, false) => "no",
    };
    let waiting_for = member.waiting_for.iter().map(|what| format!("waiting for {what}"));
    let mut reasons =
        member.problem.iter().chain(&member.failover_obstacles).cloned().chain(waiting_for);
    let Some(first) = reasons.next() else { return verdict.into() };
    match reasons.count() {
        0 => format!("{verdict}: {first}"),
        more => format!("{verdict}: {first} (and {more} more)"),
    }
}

fn backup_summary(status: &Status) -> Vec<String> {
    if status.backups_configured {
        let age = status.backup_age_ms.map(|ms| format!("{} ago", duration_text(ms)));
        let last = format!("last backup: {}", age.unwrap_or("NONE".into()));
        return vec![last, recovery_window_line(status)];
    }
    // Only a primary that is running shows whether another tool archives its WAL.
    let primary = status.members.iter().find(|it| it.is_primary && it.accepts_clients);
    let line = primary.map(|primary| match primary.details.archive {
        Some(_) => "backups: WAL is archived by your own archive_command, and not verified",
        None => "backups: not configured; see `pg_replica backup --help`",
    });
    line.map(Into::into).into_iter().collect()
}

pub(crate) fn recovery_window_line(status: &Status) -> String {
    match &status.recovery_window {
        Some(window) => format!("backups: {window}"),
        None => "backups: NO VERIFIED RECOVERY WINDOW".into(),
    }
}

pub(crate) fn backup_notes(member: &MemberStatus) -> Vec<String> {
    let Some(backup) = &member.details.backup else { return Vec::new() };
    let node = &member.node;
    let mut lines = Vec::new();
    if backup.is_running {
        lines.push(format!("{node}: making a backup, or verifying one"));
    }
    lines.extend(backup.problem.iter().map(|why| format!("{node}: backups fail: {why}")));
    lines.extend(backup.warnings.iter().map(|text| format!("{node}: backup warning: {text}")));
    lines
}

/// What needs attention and has no column in the table.
pub(crate) fn status_notes(status: &Status) -> Vec<String> {
    let mut lines = Vec::new();
    if let Some(primary) = status.primary.as_ref().filter(|_| status.outage) {
        lines.push(format!("NO WRITES: clients cannot commit; see `pg_replica explain {primary}`"));
    }
    lines.extend(status.failover.iter().map(|forecast| forecast.summary.clone()));
    lines.extend(status.zones.iter().map(|zone| zone.summary.clone()));
    lines.extend(backup_summary(status));
    lines.extend(status.raft_voters.iter().filter_map(|voter| leaving_voter_note(status, voter)));
    if let (None, Some(why)) = (&status.primary, &status.epoch_end_reason) {
        lines.push(format!("why epoch {} ended: {why}", status.epoch));
    }
    if let Some(obstacle) = &status.election_obstacle {
        lines.push(format!("why no primary is elected: {obstacle}"));
    }
    lines.extend(status.handover.iter().map(|handover| format!("in progress: {handover}")));
    if let Some(scheduled) = &status.scheduled_switchover {
        lines.push(format!(
            "scheduled: a switchover {scheduled}; `pg_replica switchover --cancel` cancels it"
        ));
    }
    lines.extend(status.update.clone());
    if status.paused {
        lines.push("paused: automatic failover is off until `pg_replica resume`".into());
    }
    lines.extend(status.problem.iter().map(|problem| format!("{}: {problem}", status.node)));
    lines.extend(status.members.iter().flat_map(member_notes));
    lines.extend(fence_notes(status));
    if let Some(why) = &status.raft_leader_unreachable {
        lines.push(format!("the data about other members may be outdated: {why}"));
    }
    lines
}

/// Raft takes a vote away some seconds after the order, or later if members are down.
fn leaving_voter_note(status: &Status, voter: &str) -> Option<String> {
    let what = match status.member(voter) {
        None if !status.members.is_empty() => "was removed",
        Some(member) if member.tags.no_vote => "has the tag no_vote",
        Some(_) | None => return None,
    };
    Some(format!("{voter} {what}, but still votes: if its host runs, keep it running"))
}

/// What the members without a commit fence do not promise, and which extensions have another
/// version than the node.
fn fence_notes(status: &Status) -> Vec<String> {
    let without = |member: &&MemberStatus| member.no_commit_fence.is_some();
    let nodes = status.members.iter().filter(without).map(|member| &member.node).join(", ");
    let sentence = status.members.iter().find_map(|member| member.no_commit_fence.as_ref());
    let mut lines = Vec::from_iter(sentence.map(|sentence| format!("{nodes}: {sentence}")));
    for member in &status.members {
        if let (Some(version), Some(release)) = (&member.details.extension, &member.release)
            && *version != release.version
        {
            lines.push(format!(
                "{0}: PostgreSQL uses version {version} of the extension pg_replica, but its node \
                 has version {1}: install the same version of both, then run `pg_replica restart \
                 {0}`",
                member.node, release.version
            ));
        }
    }
    lines
}

/// After so long, a waiting WAL file is worth a note. Every file waits for a moment.
const ARCHIVE_IS_LATE_MS: u64 = 60_000;

/// What is wrong with the WAL archive.
fn archive_note(archive: &ArchiveState) -> Option<String> {
    let ArchiveState { waiting_files, waiting_ms, failed_file } = archive;
    let backlog = format!(
        "{waiting_files} WAL files have been waiting for the archive for up to {}; a restore can \
         only reach the WAL before them",
        duration_text(*waiting_ms)
    );
    match failed_file {
        Some(file) => {
            Some(format!("archiving fails for {file}, and PostgreSQL's log says why; {backlog}"))
        }
        None => (*waiting_ms > ARCHIVE_IS_LATE_MS).then_some(backlog),
    }
}

/// What needs attention on one member and has no column in the table.
fn member_notes(member: &MemberStatus) -> Vec<String> {
    let mut lines = Vec::new();
    let node = &member.node;
    lines.extend(member.notices.iter().map(|notice| format!("{node}: {notice}")));
    lines.extend(member.in_progress.iter().map(|in_progress| format!("{node}: {in_progress}")));
    if member.tags.delay_seconds > 0 {
        lines.push(format!(
            "{node}: replays {} s late; after a failover or a restart, the primary has to keep \
             that much WAL for it",
            member.tags.delay_seconds
        ));
    }
    lines.extend(member.streams_from.iter().map(|via| format!("{node}: streams from {via}")));
    if member.details.cancelled_waits > 0 {
        lines.push(format!(
            "{node}: since the node started, clients have cancelled {} commits that were waiting \
             for a standby; a failover can lose them",
            member.details.cancelled_waits
        ));
    }
    let archive = member.details.archive.as_ref().and_then(archive_note);
    lines.extend(archive.map(|why| format!("{node}: {why}")));
    lines.extend(backup_notes(member));
    if member.details.moved_aside_bytes > 0 {
        lines.push(format!(
            "{node}: keeps {} that were moved aside; `pg_replica purge {node}` deletes them",
            bytes_text(member.details.moved_aside_bytes)
        ));
    }
    lines
}
