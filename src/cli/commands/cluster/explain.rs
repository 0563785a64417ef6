//! `pg_replica explain`: whether a member can take over, and what it is waiting for.

use clap::Args;
use pg_replica_node::api::{MemberRole, MemberStatus, Status, bytes_text, duration_text};
use serde_json::json;

use crate::client::{ApiArgs, ApiClient, ClientError};
use crate::screen::{print_json, print_line};

/// The arguments of `pg_replica explain`.
#[derive(Debug, Args)]
pub(crate) struct ExplainArgs {
    /// Name of the member, such as db2.
    pub node: String,
    #[command(flatten)]
    pub(super) api: ApiArgs,
}

pub(super) async fn run(args: &ExplainArgs, client: &ApiClient) -> Result<(), ClientError> {
    let status: Status = client.get("/status").await?;
    let Some(member) = status.member(&args.node) else {
        let names: Vec<&str> = status.members.iter().map(|m| m.node.as_str()).collect();
        return Err(ClientError::Usage(format!(
            "cluster {} has no member {}; its members are {}",
            status.cluster,
            args.node,
            names.join(", ")
        )));
    };
    if client.json() {
        print_json(&json!({
            "member": member,
            "election_obstacle": status.election_obstacle,
            "raft_leader_unreachable": status.raft_leader_unreachable,
        }));
    } else {
        print_line(&text(&status, member));
    }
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
    if let Some(sentence) = &member.no_commit_fence {
        lines.push(format!("Commit fence: no. {sentence}."));
    }
    if let Some(problem) = &member.problem {
        lines.push(format!("Problem: {problem}"));
    }
    if let Some(in_progress) = &member.in_progress {
        lines.push(format!("In progress: {in_progress}"));
    }
    if let Some(why) = &status.raft_leader_unreachable {
        lines.push(format!(
            "This may be outdated: {} cannot ask the Raft leader ({why}).",
            status.node
        ));
    }
    lines.join("\n")
}
