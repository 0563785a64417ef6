//! `pg_replica can-stop`: checks whether writes would continue without a member.

use std::time::Duration;

use clap::Args;
use pg_replica_node::api::procedures::wait_until_stoppable;
use serde_json::json;

use super::warn_of_unlogged_tables;
use crate::client::{ApiArgs, ApiClient, ClientError};

/// The arguments of `pg_replica can-stop`.
#[derive(Debug, Args)]
pub(crate) struct CanStopArgs {
    /// Name of the member, such as db2 [default: check each member individually].
    member: Option<String>,
    /// Maximum time to wait for the member to become safe to stop.
    #[arg(long, value_name = "SECONDS", default_value_t = 0)]
    wait: u32,
    #[command(flatten)]
    pub(super) api: ApiArgs,
}

pub(super) async fn run(args: &CanStopArgs, client: &ApiClient) -> Result<(), ClientError> {
    let limit = Duration::from_secs(args.wait.into());
    let status = wait_until_stoppable(client, args.member.as_deref(), limit).await?;
    let named = args.member.as_deref().and_then(|name| status.member(name));
    if named.is_some_and(|member| member.is_primary) {
        warn_of_unlogged_tables(&status, "stopping the primary");
    }
    let who = args.member.as_deref().unwrap_or("Any one member");
    client.print(&json!({ "can_stop": true }), &format!("{who} can stop now."));
    Ok(())
}
