//! `pg_replica explain`: whether a member can take over, and what it is waiting for.

use clap::Args;
use itertools::Itertools;
use pg_replica_node::api::{MemberRole, MemberStatus, Status, bytes_text, duration_text};
use serde_json::json;

use crate::client::{ApiArgs, ApiClient, ClientError};

/// The arguments of `pg_replica explain`.
#[derive(Debug, Args)]
pub(crate) struct ExplainArgs {
    /// Name of the member, such as db2.
    pub node: String,
    #[command(flatten)]
    pub(super) api: ApiArgs,
}

pub(super) async fn run(args: &ExplainArgs, client: &ApiClient) -> Result<(), ClientError> {
    let status = client.status().await?;
    let Some(member) = status.member(&args.node) else {
        let (cluster, names) =
            (&status.cluster, status.members.iter().map(|it| &it.node).join(", "));
        let why = format!("cluster {cluster} has no member {}; its members are {names}", args.node);
        return Err(ClientError::Usage(why));
    };
    let json = json!({
        "member": member,
        "election_obstacle": status.election_obstacle,
        "raft_leader_unreachable": status.raft_leader_unreachable,
    });
    client.print(&json, &text(&status, member));
    Ok(())
}

pub(super) fn text(status: &Status, member: &MemberStatus) -> String {
    let MemberStatus { node, role, state, .. } = member;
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
    if member.is_primary {
        lines.push(format!("{node} is the primary of epoch {}.", status.epoch));
    } else if member.failover_obstacles.is_empty() {
        lines.push(format!("If the primary failed now, {node} could take over."));
    } else {
        lines.push(format!("If the primary failed now, {node} could not take over:"));
    }
    lines.extend(member.failover_obstacles.iter().map(|obstacle| format!("  - {obstacle}")));
    if !member.waiting_for.is_empty() {
        lines.push(format!("{node} is waiting for:"));
        lines.extend(member.waiting_for.iter().map(|what| format!("  - {what}")));
    }
    if let Some(version) = &member.details.extension {
        lines.push(format!("Commit fence: yes (extension pg_replica {version})"));
    }
    lines.extend(member.no_commit_fence.iter().map(|risk| format!("Commit fence: no. {risk}.")));
    lines.extend(member.problem.iter().map(|problem| format!("Problem: {problem}")));
    lines.extend(member.in_progress.iter().map(|work| format!("In progress: {work}")));
    if let Some(why) = &status.raft_leader_unreachable {
        lines.push(format!("This may be outdated: {why}."));
    }
    lines.join("\n")
}
