//! `pg_replica restart`: restarts PostgreSQL on one member, or performs a rolling restart.

use std::time::Duration;

use clap::Args;
use itertools::Itertools;
use pg_replica_host::OsClock;
use pg_replica_node::api::requests::{DirectRequest, Switchover};
use pg_replica_node::api::{MemberRole, MemberStatus, PostgresState, Status};
use pg_replica_node::env::Clock;
use pg_replica_protocol::control::Mode;
use pg_replica_protocol::ha::MemberRequest;
use pg_replica_protocol::health::HealthCode;

use super::{can_stop, confirm, warn_of_unlogged_tables};
use crate::client::{ApiArgs, ApiClient, ClientError};
use crate::screen::print_line;

/// How often the status is polled during a restart.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Time allowed for members to report a pending restart after a parameter change.
const REPORTED_AFTER: Duration = Duration::from_secs(2);
/// A restart is complete once PostgreSQL has been reported as running for this long.
const SETTLED_AFTER: Duration = Duration::from_secs(1);
/// The restart is considered to have failed if the member still reports a blocker after this time.
const PROBLEM_AFTER: Duration = Duration::from_secs(10);
/// How long to wait for PostgreSQL to come back before reporting an error.
const RESTART_LIMIT: Duration = Duration::from_mins(2);
/// How long to wait for a member to become safe to stop.
const CAN_STOP_TIMEOUT: Duration = Duration::from_secs(20);

/// The arguments of `pg_replica restart`.
#[derive(Debug, Args)]
pub(crate) struct RestartArgs {
    /// Name of the member, such as db2.
    #[arg(required_unless_present_any = ["pending", "all"])]
    pub member: Option<String>,
    /// Restart PostgreSQL on all members. The standbys are restarted first, one at a time. The
    /// primary is then restarted using a switchover.
    #[arg(long, conflicts_with_all = ["member", "pending"])]
    pub all: bool,
    /// Like --all, but restart only members with pending parameter changes or updated binaries.
    #[arg(long, conflicts_with = "member")]
    pub pending: bool,
    /// Restart even if that blocks writes, for example when there is only one standby.
    #[arg(long)]
    pub force: bool,
    /// Skip the confirmation prompt.
    #[arg(long, short)]
    pub yes: bool,
    #[command(flatten)]
    pub(super) api: ApiArgs,
}

pub(super) async fn run(args: &RestartArgs, client: &ApiClient) -> Result<(), ClientError> {
    if args.all {
        return restart_all(args.yes, args.force, client).await;
    }
    let Some(node) = &args.member else {
        return restart_pending(args.yes, args.force, client).await;
    };
    confirm(&format!("Restart PostgreSQL on {node}? Its clients will be disconnected."), args.yes)?;
    // Skip the safety check for an unhealthy member, because the restart may be what fixes it.
    let status = client.status().await?;
    let is_healthy = status.member(node).is_some_and(|it| {
        it.state == PostgresState::Streaming
            && it.can_take_over == Some(true)
            && status.health.blocker_of(&it.member).is_none()
    });
    if is_healthy && status.is_writable() && status.mode == Mode::QuorumSync && !args.force {
        wait_until_stoppable(client, node).await?;
    }
    restart(client, node).await
}

async fn wait_until_stoppable(client: &ApiClient, node: &str) -> Result<Status, ClientError> {
    let result = can_stop::wait(client, Some(node), CAN_STOP_TIMEOUT).await;
    result.map_err(|why| {
        ClientError::Refused(format!(
            "{why}; to restart anyway and accept a pause in writes, use `pg_replica restart \
             --force`"
        ))
    })
}

async fn restart(client: &ApiClient, node: &str) -> Result<(), ClientError> {
    client.request(DirectRequest { member: node.into(), request: MemberRequest::Restart }).await?;
    wait_until_running(client, node).await
}

async fn restart_all(yes: bool, force: bool, client: &ApiClient) -> Result<(), ClientError> {
    let status = client.status().await?;
    let servers = || status.members.iter().filter(|member| member.role != MemberRole::Witness);
    if let Some(silent) = servers().find(|member| member.state == PostgresState::Unknown) {
        return Err(ClientError::Refused(format!(
            "cannot restart all members, because {} is not responding; see `pg_replica status`",
            silent.member
        )));
    }
    let restart = RollingRestart { members: in_restart_order(servers()), force, is_stuck: false };
    restart.run(yes, client).await
}

pub(super) async fn restart_pending(
    yes: bool,
    force: bool,
    client: &ApiClient,
) -> Result<(), ClientError> {
    let (members, is_stuck) = pending_when_settled(client).await?;
    if members.is_empty() {
        print_line("No member needs a restart.");
        return Ok(());
    }
    RollingRestart { members, force, is_stuck }.run(yes, client).await
}

/// A restart of several members, one at a time.
struct RollingRestart {
    members: Vec<String>,
    force: bool,
    /// Whether commits were already blocked before the restart; see [`has_stuck_primary`].
    is_stuck: bool,
}

impl RollingRestart {
    /// Restarts the members in up to two passes.
    ///
    /// The second pass is needed because some parameters must be at least as high on a standby as
    /// on the primary. Suppose that `max_connections` is lowered from 200 to 100. The standbys must
    /// keep the old value until the primary uses the new one. They therefore still need a restart
    /// after the first pass, and a switchover would not help. Instead, the primary is restarted in
    /// place, and the second pass applies the new value on the standbys.
    async fn run(self, yes: bool, client: &ApiClient) -> Result<(), ClientError> {
        let Self { members: mut nodes, force, is_stuck } = self;
        let question = format!(
            "Restart PostgreSQL on {}? Clients that connect directly will be disconnected.",
            nodes.join(", then on ")
        );
        let before = client.status().await?;
        if before.primary.as_ref().is_some_and(|primary| nodes.contains(primary)) {
            warn_of_unlogged_tables(&before, "the switchover needed to restart the primary");
        }
        confirm(&question, yes)?;
        for _ in 0..2 {
            for node in &nodes {
                let mut status = client.status().await?;
                let is_remedy = is_stuck && has_stuck_primary(&status);
                if !force && !is_remedy {
                    status = wait_until_stoppable(client, node).await?;
                }
                let can_switch_over = status
                    .member(node)
                    .is_some_and(|it| it.is_primary && it.stop_blocker.is_none());
                if can_switch_over && pending(&status).iter().all(|other| other == node) {
                    client
                        .request(Switchover { leader: Some(node.clone()), ..Switchover::default() })
                        .await?;
                    wait_until_running(client, node).await?;
                } else {
                    restart(client, node).await?;
                }
            }
            nodes = pending(&client.status().await?);
        }
        if nodes.is_empty() {
            return Ok(());
        }
        Err(ClientError::Refused(format!(
            "a restart is still pending on {}; see `pg_replica status`",
            nodes.join(", ")
        )))
    }
}

/// Returns the members that need a restart. Also returns whether the primary was stuck the whole
/// time.
///
/// After a parameter change, members take a moment to report that a restart is pending, so this
/// polls until the list has stopped changing.
async fn pending_when_settled(client: &ApiClient) -> Result<(Vec<String>, bool), ClientError> {
    let mut status = client.status().await?;
    let mut since = OsClock.now();
    let mut is_stuck = has_stuck_primary(&status);
    while OsClock.now().since(since) < REPORTED_AFTER {
        OsClock.sleep_until(OsClock.now() + POLL_INTERVAL).await;
        let before = std::mem::replace(&mut status, client.status().await?);
        is_stuck &= has_stuck_primary(&status);
        if pending(&status).iter().sorted().ne(pending(&before).iter().sorted()) {
            since = OsClock.now();
        }
    }
    Ok((pending(&status), is_stuck))
}

/// Whether commits are blocked even though the primary is promoted and running. A restart with new
/// parameters may fix that. During an election or promotion, however, a restart would only prolong
/// the outage.
fn has_stuck_primary(status: &Status) -> bool {
    status.health.failing(HealthCode::CommitsBlocked).is_some()
        && status.members.iter().any(|member| member.is_primary)
}

/// The members that need a restart. Members that are down are skipped, because they will pick up
/// the changes when they start.
fn pending(status: &Status) -> Vec<String> {
    let waiting = status.members.iter().filter(|member| member.details.needs_restart());
    in_restart_order(waiting.filter(|member| member.state != PostgresState::Unknown))
}

/// Sorts the members into restart order. The list starts with the standbys that can safely be
/// stopped, and ends with the primary. For example, if n2 is unhealthy, commits depend on n3.
/// Restarting n2 first may fix it, which makes n3 safe to stop.
fn in_restart_order<'a>(members: impl Iterator<Item = &'a MemberStatus>) -> Vec<String> {
    let in_order = members.sorted_by_key(|it| (it.is_primary, it.stop_blocker.is_some()));
    in_order.map(|member| member.member.clone()).collect()
}

/// Waits for PostgreSQL to come back up, so that the next member can be restarted safely.
async fn wait_until_running(client: &ApiClient, node: &str) -> Result<(), ClientError> {
    let started = OsClock.now();
    let mut runs_since = None;
    while OsClock.now().since(started) < RESTART_LIMIT {
        OsClock.sleep_until(OsClock.now() + POLL_INTERVAL).await;
        let Ok(status) = client.status().await else { continue };
        // The member may keep reporting an old blocker until it retries the operation that failed.
        let problem =
            status.member(node).and_then(|member| status.health.blocker_of(&member.member));
        if let Some(problem) = problem
            && OsClock.now().since(started) > PROBLEM_AFTER
        {
            return Err(ClientError::Refused(problem.to_string()));
        }
        let runs = status.member(node).is_some_and(|member| {
            matches!(member.state, PostgresState::Running | PostgresState::Streaming)
                && member.in_progress.is_none()
                && problem.is_none()
        });
        // A slightly stale status may still show the old server as running.
        runs_since = runs.then(|| runs_since.unwrap_or(OsClock.now()));
        if runs_since.is_some_and(|since| OsClock.now().since(since) > SETTLED_AFTER) {
            return Ok(());
        }
    }
    Err(ClientError::Refused(format!(
        "PostgreSQL on {node} is still not running {} s after the restart; see `pg_replica \
         explain {node}`",
        RESTART_LIMIT.as_secs()
    )))
}
