//! `pg_replica switchover`: makes a standby the primary, without losing data.

use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use clap::Args;
use futures_util::future::{Either, select};
use pg_replica_host::OsClock;
use pg_replica_node::api::requests::{CancelSwitchover, Switchover};
use pg_replica_node::env::Clock;

use super::{confirm, warn_of_unlogged_tables};
use crate::client::{ApiArgs, ApiClient, ClientError};
use crate::screen::print_error;

/// How often the progress is shown.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// The arguments of `pg_replica switchover`.
#[derive(Debug, Args)]
pub(crate) struct SwitchoverArgs {
    /// Standby that becomes the primary, such as db2 [default: the one with the most WAL].
    #[arg(long, value_name = "MEMBER")]
    pub to: Option<String>,
    /// Switch over at this time, such as "2026-12-24 03:00+01:00". Replaces an earlier schedule.
    #[arg(long, value_name = "TIME")]
    pub at: Option<String>,
    /// Cancel the scheduled switchover.
    #[arg(long, conflicts_with_all = ["to", "at", "interrupt_backups", "lose_slots"])]
    pub cancel: bool,
    /// Switch over even if that ends a base backup, which then has to begin again.
    #[arg(long)]
    pub interrupt_backups: bool,
    /// Switch over even if the new primary has no copy of a replication slot, which is then lost.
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
            "cluster {} has no primary, so a switchover is not possible; `pg_replica status` says \
             why, and `pg_replica failover` makes a member the primary",
            status.cluster
        )));
    };
    let to = args.to.as_deref().unwrap_or("the standby with the most WAL");
    let when = args.at.as_ref().map(|at| format!(" at {at}")).unwrap_or_default();
    let question = format!(
        "Switch over cluster {} from {primary} to {to}{when}? Clients are disconnected for a \
         moment.",
        status.cluster
    );
    warn_of_unlogged_tables(&status, "the switchover");
    confirm(&question, args.yes)?;
    let request = client.request(Switchover {
        // The request is refused if another member has become the primary since the question.
        leader: Some(primary.clone()),
        candidate: args.to.clone(),
        scheduled_at: args.at.clone(),
        interrupt_backups: args.interrupt_backups,
        lose_slots: args.lose_slots,
        wait: None,
    });
    match select(pin!(request), pin!(show_progress(client))).await {
        Either::Left((result, _)) => result,
        Either::Right((never, _)) => match never {},
    }
}

/// Shows what the members do while the request is in progress, for example a long checkpoint.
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
