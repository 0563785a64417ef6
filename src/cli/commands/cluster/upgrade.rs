//! `pg_replica upgrade`: upgrades the cluster to a new major version of PostgreSQL.

use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use clap::Args;
use futures_util::future::{Either, select};
use pg_replica_host::OsClock;
use pg_replica_node::api::requests::{CancelUpgrade, MajorUpgrade};
use pg_replica_node::env::Clock;
use pg_replica_protocol::control::UpgradePlan;

use super::confirm;
use crate::client::{ApiArgs, ApiClient, ClientError};
use crate::screen::print_error;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long the command waits for a writable primary after the upgrade.
const ELECTION_LIMIT: Duration = Duration::from_mins(1);

const NEXT_STEPS: &str = "\
Next, as a superuser:
  vacuumdb --all --analyze-only --missing-stats-only
  ALTER EXTENSION … UPDATE, in each database that has extensions";

const REINDEX: &str = "\n  REINDEX the text search indexes that are listed in the primary's log";

/// The arguments of `pg_replica upgrade`.
#[derive(Debug, Args)]
pub(crate) struct UpgradeArgs {
    /// New major version, 18 or later. Install it on every host first, alongside the old version.
    #[arg(long, value_name = "VERSION", required_unless_present = "cancel")]
    to: Option<u32>,
    /// Only check whether every member is ready. Clients are not interrupted.
    #[arg(long)]
    check: bool,
    /// Roll back to the old version if clients have been blocked for this long.
    #[arg(long, value_name = "SECONDS", default_value_t = UpgradePlan::DEFAULT_PAUSE_S)]
    max_pause: u64,
    /// Keep the old data directory on this standby, so that you can roll back. The standby is
    /// rebuilt from a base backup instead of being upgraded in place.
    #[arg(long, value_name = "MEMBER")]
    keep: Option<String>,
    /// Upgrade even if replication slots will be lost.
    #[arg(long)]
    lose_slots: bool,
    /// Trust functions owned by ordinary roles. `pg_upgrade` may run these functions with superuser
    /// privileges.
    #[arg(long)]
    trust_functions: bool,
    /// Upgrade even if text search indexes will have to be rebuilt afterward.
    #[arg(long)]
    reindex_later: bool,
    /// The `archive_command` to use with the new version, if you manage WAL archiving yourself.
    #[arg(long, value_name = "COMMAND")]
    archive_command: Option<String>,
    /// Cancel the upgrade in progress and keep the old version.
    #[arg(long, conflicts_with_all = ["to", "check"])]
    cancel: bool,
    /// Skip the confirmation prompt.
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    pub(super) api: ApiArgs,
}

pub(super) async fn run(args: &UpgradeArgs, client: &ApiClient) -> Result<(), ClientError> {
    let Some(version) = args.to else { return client.request(CancelUpgrade).await };
    let before = client.status().await?;
    let rollback_source =
        args.keep.as_ref().map(|keep| format!("the data directory retained on {keep}"));
    let question = format!(
        "Upgrade cluster {} to PostgreSQL {version}? Clients will be blocked for up to {} s, and \
         unlogged tables will be emptied. Afterward, you can only roll back to {}. Rolling back \
         loses all later writes.",
        before.cluster,
        args.max_pause,
        rollback_source.as_deref().unwrap_or("an earlier backup")
    );
    super::warn_of_unlogged_tables(&before, "the upgrade");
    confirm(&question, args.yes || args.check)?;
    let request = client.send_request(MajorUpgrade {
        version,
        check: args.check,
        max_pause_seconds: Some(args.max_pause),
        keep: args.keep.clone(),
        lose_slots: args.lose_slots,
        trust_functions: args.trust_functions,
        reindex_later: args.reindex_later,
        archive_command: args.archive_command.clone(),
    });
    let response = match select(pin!(request), pin!(show_steps(client))).await {
        Either::Left((result, _)) => result?,
        Either::Right((never, _)) => match never {},
    };
    let release_notes = format!(
        "Read about incompatible changes in the release notes of each version up to {version}: \
         https://www.postgresql.org/docs/{version}/release-{version}.html"
    );
    if args.check {
        client.print_outcome(&response);
        print_error(&release_notes);
        return Ok(());
    }
    let limit = OsClock.now() + ELECTION_LIMIT;
    while !client.status().await.is_ok_and(|now| now.epoch > before.epoch && now.is_writable()) {
        if OsClock.now() > limit {
            return Err(ClientError::Unknown(format!(
                "the cluster was upgraded to PostgreSQL {version}, but is not accepting writes \
                 yet; see `pg_replica status`"
            )));
        }
        OsClock.sleep_until(OsClock.now() + POLL_INTERVAL).await;
    }
    let reindex = if args.reindex_later { REINDEX } else { "" };
    client.print(
        &response,
        &format!(
            "The cluster is accepting writes on PostgreSQL {version}.\n{NEXT_STEPS}{reindex}\n\
             {release_notes}"
        ),
    );
    Ok(())
}

async fn show_steps(client: &ApiClient) -> Infallible {
    let mut shown = String::new();
    loop {
        OsClock.sleep_until(OsClock.now() + POLL_INTERVAL).await;
        let step = client.status().await.ok().and_then(|status| status.switchover);
        if let Some(step) = step.filter(|step| *step != shown) {
            print_error(&step);
            shown = step;
        }
    }
}
