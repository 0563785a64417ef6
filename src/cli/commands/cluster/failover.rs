//! `pg_replica failover`: replaces a primary that is down or unresponsive.

use clap::Args;
use pg_replica_node::api::requests::Failover;
use pg_replica_node::api::{Status, bytes_text};

use super::{confirm, warn_of_unlogged_tables};
use crate::client::{ApiArgs, ApiClient, ClientError};

/// The arguments of `pg_replica failover`.
#[derive(Debug, Args)]
pub(crate) struct FailoverArgs {
    /// Standby to promote, such as db2.
    #[arg(long, value_name = "MEMBER")]
    pub to: String,
    /// Accept the loss of all commits that the new primary does not have. The old primary's data
    /// directory is retained, not deleted.
    #[arg(long)]
    pub accept_data_loss: bool,
    /// Skip the confirmation prompt.
    #[arg(long, short)]
    pub yes: bool,
    #[command(flatten)]
    pub(super) api: ApiArgs,
}

pub(super) async fn run(args: &FailoverArgs, client: &ApiClient) -> Result<(), ClientError> {
    let status = client.status().await?;
    warn_of_unlogged_tables(&status, "the failover");
    confirm(&question(args, &status), args.yes)?;
    let request = Failover { candidate: args.to.clone(), accept_data_loss: args.accept_data_loss };
    client.request(request).await
}

pub(super) fn question(args: &FailoverArgs, status: &Status) -> String {
    let to = &args.to;
    let cluster = &status.cluster;
    let change = match &status.primary {
        Some(primary) => format!("Replace {primary} with {to} as the primary of cluster {cluster}"),
        None => format!("Cluster {cluster} has no primary. Make {to} the primary"),
    };
    if !args.accept_data_loss {
        return format!(
            "{change}? The request will be refused if the data loss would exceed the limit for \
             automatic failover."
        );
    }
    let target = status.members.iter().find(|member| member.member == *to);
    let lag = target.and_then(|member| member.flush_lag_bytes);
    let lag = lag.map_or_else(|| "an unknown amount".into(), bytes_text);
    format!(
        "{change} and LOSE ALL COMMITS that {to} does not have? {to} is behind the primary by \
         {lag}."
    )
}
