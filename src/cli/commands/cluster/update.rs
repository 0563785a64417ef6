//! `pg_replica update`: shows or finishes an update of pg_replica itself.

use clap::Args;
use pg_replica_node::api::requests::FinishUpdate;
use pg_replica_protocol::health::HealthCode;
use serde_json::json;

use super::confirm;
use crate::client::{ApiArgs, ApiClient, ClientError};

/// The arguments of `pg_replica update`.
#[derive(Debug, Args)]
pub(crate) struct UpdateArgs {
    /// Switch on the features of the new release, and give up the way back.
    #[arg(long)]
    finish: bool,
    /// Skip the confirmation prompt.
    #[arg(long, short, requires = "finish")]
    yes: bool,
    #[command(flatten)]
    pub(super) api: ApiArgs,
}

pub(super) async fn run(args: &UpdateArgs, client: &ApiClient) -> Result<(), ClientError> {
    if args.finish {
        confirm("Finish the update? No member can go back to a lower level then.", args.yes)?;
        return client.order(FinishUpdate).await;
    }
    let status = client.status().await?;
    let mut lines = vec![format!("cluster {} needs {} or later", status.cluster, status.needs)];
    lines.extend(status.members.iter().map(|member| match &member.release {
        Some(release) => format!("{} runs {release}", member.node),
        None => format!("{} does not report", member.node),
    }));
    let unfinished = status.health.failing(HealthCode::UpdateUnfinished);
    lines.extend(unfinished.map(|check| format!("{check}\n{}", check.hint)));
    client.print(&json!(status), &lines.join("\n"));
    Ok(())
}
