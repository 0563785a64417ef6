//! `pg_replica release`: shows which release each member runs, and finalizes a new release.

use clap::Subcommand;
use pg_replica_node::api::requests::FinalizeRelease;
use pg_replica_protocol::health::HealthCode;
use serde_json::json;

use super::confirm;
use crate::client::{ApiClient, ClientError};

#[derive(Debug, Subcommand)]
pub(crate) enum ReleaseCommand {
    /// Show which release of pg_replica each member runs.
    Status,
    /// Enable the features of the new release. After this, you cannot roll back.
    Finalize {
        /// Skip the confirmation prompt.
        #[arg(long, short)]
        yes: bool,
    },
}

pub(super) async fn run(command: ReleaseCommand, client: &ApiClient) -> Result<(), ClientError> {
    match command {
        ReleaseCommand::Status => show_status(client).await,
        ReleaseCommand::Finalize { yes } => {
            confirm("Finalize the release? You will not be able to roll back afterward.", yes)?;
            client.request(FinalizeRelease).await
        }
    }
}

async fn show_status(client: &ApiClient) -> Result<(), ClientError> {
    let status = client.status().await?;
    let mut lines = vec![format!("cluster {} needs {} or later", status.cluster, status.needs)];
    lines.extend(status.members.iter().map(|member| match &member.release {
        Some(release) => format!("{} runs {release}", member.member),
        None => format!("{} is not reporting", member.member),
    }));
    let unfinished = status.health.failing(HealthCode::ReleaseNotFinalized);
    lines.extend(unfinished.map(|check| format!("{check}\n{}", check.hint)));
    client.print(&json!(status), &lines.join("\n"));
    Ok(())
}
