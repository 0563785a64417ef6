//! `pg_replica switchover`: promotes a standby to primary without losing data.

use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use clap::Args;
use futures_util::future::{Either, select};
use pg_replica_host::OsClock;
use pg_replica_node::api::requests::{CancelSwitchover, Switchover};
use pg_replica_node::env::Clock;
use pg_replica_protocol::health::Verdict;

use super::{confirm, warn_of_unlogged_tables};
use crate::client::{ApiArgs, ApiClient, ClientError};
use crate::screen::print_error;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
const SETTLE_LIMIT: Duration = Duration::from_secs(10);
const SETTLE_INTERVAL: Duration = Duration::from_millis(300);

/// The arguments of `pg_replica switchover`.
#[derive(Debug, Args)]
pub(crate) struct SwitchoverArgs {
    /// Standby to promote, such as db2 [default: the one with the most WAL].
    #[arg(long, value_name = "MEMBER")]
    pub to: Option<String>,
    /// Switch over at this time, such as "2026-12-24 03:00+01:00". Replaces any previously
    /// scheduled switchover.
    #[arg(long, value_name = "TIME")]
    pub at: Option<String>,
    /// Cancel the scheduled switchover.
    #[arg(long, conflicts_with_all = ["to", "at", "interrupt_backups", "lose_slots"])]
    pub cancel: bool,
    /// Switch over even if a base backup is in progress. The backup will have to restart from the
    /// beginning.
    #[arg(long)]
    pub interrupt_backups: bool,
    /// Switch over even if some replication slots have not been copied to the new primary. Those
    /// slots will be lost.
    #[arg(long)]
    pub lose_slots: bool,
    /// Skip the confirmation prompt.
    #[arg(long, short)]
    pub yes: bool,
    #[command(flatten)]
    pub(super) api: ApiArgs,
}

pub(super) async fn run(args: &SwitchoverArgs, client: &ApiClient) -> Result<(), ClientError> {
    if args.cancel {
        return client.request(CancelSwitchover).await;
    }
    let status = client.status().await?;
    let Some(primary) = &status.primary else {
        return Err(ClientError::Refused(format!(
            "cannot switch over, because cluster {} has no primary; see `pg_replica status` for \
             the cause, or promote a member with `pg_replica failover`",
            status.cluster
        )));
    };
    let to = args.to.as_deref().unwrap_or("the standby with the most WAL");
    let when = args.at.as_ref().map(|at| format!(" at {at}")).unwrap_or_default();
    let question = format!(
        "Switch over cluster {} from {primary} to {to}{when}? Clients will be briefly \
         disconnected.",
        status.cluster
    );
    warn_of_unlogged_tables(&status, "the switchover");
    confirm(&question, args.yes)?;
    let request = client.request(Switchover {
        // This makes the request fail if the primary changed while we were waiting for
        // confirmation.
        leader: Some(primary.clone()),
        candidate: args.to.clone(),
        scheduled_at: args.at.clone(),
        interrupt_backups: args.interrupt_backups,
        lose_slots: args.lose_slots,
        wait: None,
    });
    match select(pin!(request), pin!(show_progress(client))).await {
        Either::Left((result, _)) => result?,
        Either::Right((never, _)) => match never {},
    }
    if args.at.is_none() && status.health.verdict == Verdict::Ok {
        wait_until_ok(client).await;
    }
    Ok(())
}

/// The cluster cannot fail over until the former primary has restarted as a standby. Waiting for
/// that keeps the operator's next command from finding a degraded cluster.
async fn wait_until_ok(client: &ApiClient) {
    let limit = OsClock.now() + SETTLE_LIMIT;
    while OsClock.now() < limit {
        OsClock.sleep_until(OsClock.now() + SETTLE_INTERVAL).await;
        if client.status().await.is_ok_and(|status| status.health.verdict == Verdict::Ok) {
            return;
        }
    }
    print_error("The cluster is not ready for a failover yet; see `pg_replica status`.");
}

/// Prints what the members are doing during the switchover, such as writing a long checkpoint.
async fn show_progress(client: &ApiClient) -> Infallible {
    let mut shown = Vec::new();
    loop {
        OsClock.sleep_until(OsClock.now() + PROGRESS_INTERVAL).await;
        let Ok(status) = client.status().await else { continue };
        let members = status.members.into_iter();
        let lines = members.filter_map(|m| Some(format!("{}: {}", m.member, m.in_progress?)));
        let lines: Vec<String> = lines.collect();
        for line in lines.iter().filter(|line| !shown.contains(*line)) {
            print_error(line);
        }
        shown = lines;
    }
}
