//! `pg_replica explain`: shows whether a member can take over, and what it is waiting for.

use clap::Args;
use itertools::Itertools;
use pg_replica_node::api::{MemberRole, MemberStatus, Status, bytes_text, duration_text};
use pg_replica_protocol::health::{HealthCheck, Severity};
use serde_json::json;

use crate::client::{ApiArgs, ApiClient, ClientError};
use crate::screen::{Palette, check_text, wrapped};

/// The arguments of `pg_replica explain`.
#[derive(Debug, Args)]
pub(crate) struct ExplainArgs {
    /// Name of the member, such as db2.
    pub member: String,
    #[command(flatten)]
    pub(super) api: ApiArgs,
}

pub(super) async fn run(args: &ExplainArgs, client: &ApiClient) -> Result<(), ClientError> {
    let status = client.status().await?;
    let Some(member) = status.member(&args.member) else {
        let cluster = &status.cluster;
        let names = status.members.iter().map(|it| &it.member).join(", ");
        let why =
            format!("cluster {cluster} has no member {}; its members are {names}", args.member);
        return Err(ClientError::Usage(why));
    };
    let json = json!({
        "member": member,
        "checks": checks_for(&status, member).collect_vec(),
        "raft_leader_unreachable": status.raft_leader_unreachable,
    });
    client.print(&json, &text(&status, member));
    Ok(())
}

pub(super) fn text(status: &Status, member: &MemberStatus) -> String {
    let MemberStatus { member: node, role, state, .. } = member;
    let mut lines = vec![if *role == MemberRole::Witness {
        format!("{node} is a witness.")
    } else {
        format!("{node}: {role}, PostgreSQL {state}")
    }];
    if let (Some(timeline), Some(epoch), Some(lsn)) =
        (member.timeline, member.timeline_epoch, &member.flush_lsn)
    {
        let lag =
            member.flush_lag_bytes.map(|lag| format!(", {} behind the primary", bytes_text(lag)));
        let lag = lag.unwrap_or_default();
        lines.push(format!("Flush LSN: {lsn} on timeline {timeline} of epoch {epoch}{lag}"));
    }
    if let Some(age) = member.report_age_ms {
        lines.push(format!("Last report: {} ago", duration_text(age)));
    }
    lines.push(match member.can_take_over {
        _ if member.is_primary => format!("{node} is the primary of epoch {}.", status.epoch),
        _ if member.no_failover => {
            format!("{node} is tagged no_failover, so it will never be promoted.")
        }
        _ if member.tags.no_vote => {
            format!("{node} is tagged no_vote, so it will never be promoted.")
        }
        Some(true) => format!("If the primary failed now, {node} could take over."),
        Some(false) => format!("If the primary failed now, {node} could not take over."),
        None => format!("It is not known whether {node} could take over."),
    });
    if !member.waiting_for.is_empty() {
        lines.push(format!("{node} is waiting for:"));
        lines.extend(member.waiting_for.iter().map(|what| wrapped(&format!("  - {what}"), 4)));
    }
    if let Some(version) = &member.details.extension {
        lines.push(format!("Extension: {version}"));
    }
    for (name, disk) in &member.disks {
        let free = bytes_text(disk.free_bytes);
        lines.push(format!("Disk for {name}: {free} of {} free", bytes_text(disk.size_bytes)));
    }
    lines.extend(member.in_progress.iter().map(|work| format!("In progress: {work}")));
    for check in checks_for(status, member) {
        lines.push(format!("\n{}", check_text(check, Palette::Plain)));
    }
    lines.join("\n")
}

/// Returns the health checks that concern either this member or the whole cluster.
fn checks_for<'a>(
    status: &'a Status,
    member: &MemberStatus,
) -> impl Iterator<Item = &'a HealthCheck> {
    let checks = status.health.checks.iter();
    checks.filter(|check| check.concerns(&member.member) || check.severity > Severity::Warning)
}
