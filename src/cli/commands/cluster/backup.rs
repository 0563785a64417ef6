//! `pg_replica backup`: takes a backup, or lists existing backups.

use std::time::Duration;

use clap::Subcommand;
use pg_replica_host::OsClock;
use pg_replica_host::postgres::BackupList;
use pg_replica_node::api::requests::DirectRequest;
use pg_replica_node::api::{Status, bytes_text};
use pg_replica_node::env::Clock;
use pg_replica_protocol::control::MemberRequest;
use pg_replica_protocol::health::HealthCode;

use crate::client::{ApiClient, ClientError};
use crate::screen::{Palette, check_text, headed_table, verification_line};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) const HOW_TO_ENABLE: &str = "\
To enable backups: pg_replica config set backup.repository=/backup --restart
See docs/tasks/backup.md for the S3, schedule and retention settings.";

/// The subcommands of `pg_replica backup`.
#[derive(Debug, Subcommand)]
pub(crate) enum BackupCommand {
    /// Take a backup and wait for it to finish.
    Now {
        /// Take a full backup [default: incremental, unless a full backup is due].
        #[arg(long)]
        full: bool,
    },
    /// List the backups, and show what their last verification found.
    List,
}

pub(super) async fn run(command: BackupCommand, client: &ApiClient) -> Result<(), ClientError> {
    if let BackupCommand::Now { full } = command {
        back_up(full, client).await?;
    }
    let status = client.status().await?;
    client.show("/backups", |list: &BackupList| text(list, &status)).await
}

async fn back_up(full: bool, client: &ApiClient) -> Result<(), ClientError> {
    let before = client.status().await?;
    let no_primary = || ClientError::Refused("there is no primary; see `pg_replica status`".into());
    let member = before.primary.clone().ok_or_else(no_primary)?;
    let state = |status: &Status| status.member(&member)?.details.backup.clone();
    let earlier = state(&before).unwrap_or_default().requests;
    let request = if full { MemberRequest::FullBackup } else { MemberRequest::Backup };
    client.send_request(DirectRequest { member: member.clone(), request }).await?;
    let mut has_begun = false;
    loop {
        OsClock.sleep_until(OsClock.now() + POLL_INTERVAL).await;
        let status = client.status().await?;
        let Some(now) = state(&status).filter(|it| {
            status.epoch == before.epoch && it.requests >= earlier + u64::from(has_begun)
        }) else {
            return Err(ClientError::Unknown(format!(
                "the backup on {member} was interrupted; run the command again"
            )));
        };
        has_begun = now.requests > earlier;
        if has_begun && !now.is_running {
            if let Some(why) = now.problem {
                return Err(ClientError::Refused(format!("the backup is not usable: {why}")));
            }
            if now.verification.is_some_and(|it| !it.is_ok) {
                return Err(ClientError::Refused(
                    "the backup has finished, but the verification found errors in this backup or \
                     an earlier one; see `pg_replica status`"
                        .into(),
                ));
            }
            return Ok(());
        }
    }
}

fn text(list: &BackupList, status: &Status) -> String {
    if list.backups.is_empty() {
        return "There are no backups yet.".into();
    }
    let rows = list.backups.iter().map(|backup| {
        let kind = if backup.is_full { "full" } else { "incremental" };
        let pages = if backup.has_corrupt_pages { " (corrupt pages)" } else { "" };
        [
            backup.ended_at.to_string(),
            kind.into(),
            backup.timeline.0.to_string(),
            bytes_text(backup.database_bytes),
            bytes_text(backup.stored_bytes),
            format!("{}{pages}", backup.label),
        ]
    });
    let headings = ["FINISHED", "TYPE", "TIMELINE", "DATABASE", "STORED", "LABEL"];
    let mut lines = vec![headed_table(headings, rows), format!("The stanza is {}.", list.stanza)];
    lines.extend(verification_line(status));
    for code in [
        HealthCode::ArchiveFailing,
        HealthCode::BackupFailing,
        HealthCode::VerifyFailed,
        HealthCode::BackupWarning,
    ] {
        lines.extend(status.health.failing(code).map(|check| check_text(check, Palette::Plain)));
    }
    lines.join("\n")
}
