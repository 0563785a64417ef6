//! `pg_replica force-quorum`: continues with the surviving members after a majority is lost.

use std::time::Duration;

use clap::Args;
use pg_replica_host::OsClock;
use pg_replica_node::api::requests::ForceQuorum;
use pg_replica_node::env::Clock;
use serde_json::json;

use super::{confirm, warn_of_unlogged_tables};
use crate::client::{ApiArgs, ApiClient, ClientError};
use crate::screen::print_error;

/// How long the command waits for the new primary. Crash recovery may take longer.
const WAIT_LIMIT: Duration = Duration::from_mins(1);
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The arguments of `pg_replica force-quorum`.
#[derive(Debug, Args)]
pub(crate) struct ForceQuorumArgs {
    /// All permanently lost members, such as db1,db2.
    #[arg(long, value_name = "MEMBER,...", value_delimiter = ',', required = true)]
    lost: Vec<String>,
    /// Skip the confirmation prompt.
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    pub(super) api: ApiArgs,
}

pub(super) async fn run(args: &ForceQuorumArgs, client: &ApiClient) -> Result<(), ClientError> {
    let lost = args.lost.join(", ");
    let send = |dry_run| client.send_request(ForceQuorum { lost: args.lost.clone(), dry_run });
    let before = client.status().await;
    let epoch_before = before.as_ref().map_or(u64::MAX, |status| status.epoch);
    let kept = send(!args.yes).await?;
    print_error(kept["message"].as_str().unwrap_or_default());
    print_error(
        "Recent changes to settings and access rules may also be lost if they did not reach the \
         surviving members. Check `pg_replica access list` and `pg_replica config show` \
         afterward.",
    );
    if let Ok(status) = &before {
        warn_of_unlogged_tables(status, "forcing a quorum");
    }
    if !args.yes {
        let question = format!(
            "Make sure that the lost members ({lost}) are powered off. Continue without them?"
        );
        confirm(&question, false)?;
        send(false).await?;
    }
    print_error("Waiting for the new primary.");
    let primary = await_primary(client, &args.lost, epoch_before).await?;
    let message =
        format!("{primary} is now the primary; add new members with `pg_replica members add`");
    client.print_outcome(&json!({ "outcome": "done", "primary": primary, "message": message }));
    Ok(())
}

/// Waits for a writable primary. Errors are ignored, because the nodes are briefly unreachable
/// while they restart with the new Raft group.
async fn await_primary(
    client: &ApiClient,
    lost: &[String],
    epoch_before: u64,
) -> Result<String, ClientError> {
    let limit = OsClock.now() + WAIT_LIMIT;
    let mut blocker = None;
    while OsClock.now() < limit {
        // Make sure that the status is current. Normally it is enough to check that the lost
        // members are no longer listed. However, containers with empty volumes immediately rejoin
        // under the same names, so we also accept a higher epoch as proof.
        if let Ok(status) = client.status().await
            && (status.epoch > epoch_before || lost.iter().all(|it| status.member(it).is_none()))
        {
            let mut members = status.members.into_iter();
            if let Some(primary) = members.find(|it| it.is_primary && it.accepts_clients) {
                return Ok(primary.member);
            }
            blocker = status.health.most_urgent().map(ToString::to_string);
        }
        OsClock.sleep_until(OsClock.now() + CHECK_INTERVAL).await;
    }
    let why = blocker.map(|why| format!(", because {why}")).unwrap_or_default();
    Err(ClientError::Unknown(format!(
        "the quorum was forced, but clients cannot write yet{why}; pg_replica will keep trying, \
         and `pg_replica status` shows its progress"
    )))
}
