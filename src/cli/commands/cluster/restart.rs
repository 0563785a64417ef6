//! `pg_replica restart`: restarts PostgreSQL on one member, or performs a rolling restart.

use clap::Args;
use pg_replica_node::api::procedures::{RollingRestart, restart, wait_until_restartable};
use pg_replica_node::api::{MemberRole, PostgresState};
use pg_replica_protocol::control::Mode;

use super::{confirm, warn_of_unlogged_tables};
use crate::client::{ApiArgs, ApiClient, ClientError};
use crate::screen::{print_error, print_line};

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
        wait_until_restartable(client, node).await?;
    }
    restart(client, node).await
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
    confirm_and_run(RollingRestart::of(servers()), yes, force, client).await
}

pub(super) async fn restart_pending(
    yes: bool,
    force: bool,
    client: &ApiClient,
) -> Result<(), ClientError> {
    confirm_and_run(RollingRestart::of_pending(client).await?, yes, force, client).await
}

async fn confirm_and_run(
    restart: RollingRestart,
    yes: bool,
    force: bool,
    client: &ApiClient,
) -> Result<(), ClientError> {
    let is_needed = !restart.members.is_empty();
    if is_needed {
        let before = client.status().await?;
        if before.primary.as_ref().is_some_and(|primary| restart.members.contains(primary)) {
            warn_of_unlogged_tables(&before, "the switchover needed to restart the primary");
        }
        let question = format!(
            "Restart PostgreSQL on {}? Clients that connect directly will be disconnected.",
            restart.members.join(", then on ")
        );
        confirm(&question, yes)?;
    }
    for skipped in restart.run(client, force).await? {
        print_error(&format!(
            "WARNING: {skipped} is not responding, and may still need a restart when it is back."
        ));
    }
    if !is_needed {
        print_line("No member needs a restart.");
    }
    Ok(())
}
