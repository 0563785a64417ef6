//! `pg_replica backup`: makes a backup, or lists them.

use std::time::Duration;

use clap::Subcommand;
use pg_replica_host::OsClock;
use pg_replica_host::postgres::Backup;
use pg_replica_node::api::requests::MemberRequest;
use pg_replica_node::api::{Status, bytes_text};
use pg_replica_node::env::Clock;
use pg_replica_protocol::control::MemberOrder;

use crate::client::{ApiClient, ClientError};
use crate::screen::headed_table;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) const SWITCH_ON: &str = "\
To switch backups on: pg_replica config set backup.repository=/backup --restart
docs/tasks/backup.md has the settings for S3, the schedule and the retention.";

/// The subcommands of `pg_replica backup`.
#[derive(Debug, Subcommand)]
pub(crate) enum BackupCommand {
    /// Make a backup, and wait until it is complete.
    Now {
        /// Copy all files [default: those that have changed, unless a full backup is due].
        #[arg(long)]
        full: bool,
    },
    /// List the backups.
    List,
}

pub(super) async fn run(command: BackupCommand, client: &ApiClient) -> Result<(), ClientError> {
    if let BackupCommand::Now { full } = command {
        back_up(full, client).await?;
    }
    client.show("/backups", |backups: &Vec<Backup>| text(backups)).await
}

async fn back_up(full: bool, client: &ApiClient) -> Result<(), ClientError> {
    let before = client.status().await?;
    let no_primary = || ClientError::Refused("there is no primary; see `pg_replica status`".into());
    let node = before.primary.clone().ok_or_else(no_primary)?;
    let state = |status: &Status| status.member(&node)?.details.backup.clone();
    let earlier = state(&before).unwrap_or_default().requests;
    let request = if full { MemberOrder::FullBackup } else { MemberOrder::Backup };
    client.send_order(MemberRequest { node: node.clone(), request }).await?;
    let mut has_begun = false;
    loop {
        OsClock.sleep_until(OsClock.now() + POLL_INTERVAL).await;
        let status = client.status().await?;
        let Some(now) = state(&status).filter(|it| {
            status.epoch == before.epoch && it.requests >= earlier + u64::from(has_begun)
        }) else {
            return Err(ClientError::Unknown(format!(
                "{node} was interrupted; repeat the command"
            )));
        };
        has_begun = now.requests > earlier;
        if has_begun && !now.is_running {
            let failed = |why| Err(ClientError::Refused(format!("the backup has failed: {why}")));
            return now.problem.map_or(Ok(()), failed);
        }
    }
}

fn text(backups: &[Backup]) -> String {
    let Some(oldest) = backups.first() else { return "There is no backup yet.".into() };
    let rows = backups.iter().map(|it| {
        let kind = if it.is_full { "full" } else { "incremental" };
        let [database, stored] = [it.database_bytes, it.stored_bytes].map(bytes_text);
        [it.ended_at.to_string(), kind.into(), database, stored, it.label.clone()]
    });
    let table = headed_table(["ENDED", "TYPE", "DATABASE", "STORED", "LABEL"], rows);
    format!("{table}\nThe stanza is {}.", oldest.stanza)
}
