//! Archives any remaining WAL after a primary has stopped.
//!
//! PostgreSQL archives its final WAL only during a clean shutdown. If the standbys are stopped
//! first, the primary is fenced instead of being shut down cleanly. No successor is available to
//! archive that WAL either, so the node has to do it.
//!
//! The last segment is incomplete. If the same server starts again, it will complete the segment,
//! and pgBackRest would reject this second version. The node therefore stores the incomplete
//! segment as `NAME.tail`, which a restore uses only if `NAME` itself is missing.

use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use anyhow::Result;
use pg_replica_node::api::{Snapshot, StatusBoard};
use pg_replica_protocol::ha::Role;
use pg_replica_protocol::ids::Lsn;
use tokio::time::timeout;

use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::files::blocking;
use crate::postgres::wal::archive::{segment_name, status_directory};
use crate::postgres::wal::control_file::ControlFile;
use crate::postgres::wal::timeline_history::{TimelineHistory, newest_with_wal};
use crate::postgres::wal::waldump::WalReader;

use super::repository::Repository;
use super::tasks::{BackupTasks, may_block};

/// The suffix of an incomplete segment in the archive.
pub(super) const TAIL_SUFFIX: &str = ".tail";
/// An unresponsive repository must not prevent the node from shutting down.
const SHUTDOWN_LIMIT: Duration = Duration::from_secs(20);

/// Whether this member was the most recent primary. If so, it has the newest WAL, and its data
/// directory cannot be in the middle of a rewind.
fn is_last_primary(seen: &Snapshot) -> bool {
    let control = &seen.control;
    control.elected.last_primary == Some(seen.node)
        && control.backup_stanza_exists
        && control.upgrade.is_none()
}

pub(super) fn has_stopped_without_successor(seen: &Snapshot) -> bool {
    is_last_primary(seen) && seen.role != Role::Primary
}

impl BackupTasks {
    /// Archives the remaining WAL and saves the latest settings, if this member was the last
    /// primary. PostgreSQL must be stopped.
    pub(crate) async fn archive_before_exit(&self, board: &StatusBoard) {
        let seen = board.snapshot();
        if !is_last_primary(&seen) {
            return;
        }
        let archive = async {
            self.archive_remaining_wal(board).await?;
            let current = self.current_cluster(seen.control.clone()).await?;
            Repository::of_cluster(self.instance(), &seen.control)?.save(&current).await
        };
        let archived = timeout(SHUTDOWN_LIMIT, may_block(archive)).await;
        if let Err(why) = archived.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            tracing::error!(
                "could not write to the backup repository before shutting down: {why:#}. The \
                 latest commits may be missing from the archive, so keep this member's data \
                 directory"
            );
        }
    }

    pub(super) async fn archive_remaining_wal(&self, board: &StatusBoard) -> Result<()> {
        let seen = board.snapshot();
        if !is_last_primary(&seen) {
            return Ok(());
        }
        let data = self.instance().data.clone();
        let mut files = blocking(move || ready_files(&data)).await?;
        let incomplete = incomplete_segment(self.instance()).await?;
        files.extend(incomplete.map(|name| name + TAIL_SUFFIX));
        if files.is_empty() {
            return Ok(());
        }
        let repository = Repository::of_cluster(self.instance(), &seen.control)?;
        for name in &files {
            let file = self.instance().data.join("pg_wal").join(name.trim_end_matches(TAIL_SUFFIX));
            let bytes = blocking(move || fs::read(file)).await?;
            if !is_last_primary(&board.snapshot()) {
                return Ok(());
            }
            repository.put(name, &bytes, &[]).await?;
        }
        tracing::info!("archived the remaining WAL of the stopped primary ({} files)", files.len());
        Ok(())
    }
}

/// Lists the complete files that still need archiving, oldest first.
fn ready_files(data: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(status_directory(data))? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        let ready = name.strip_suffix(".ready").filter(|name| !name.ends_with(".partial"));
        names.extend(ready.filter(|name| data.join("pg_wal").join(name).exists()).map(Into::into));
    }
    names.sort();
    Ok(names)
}

/// The name of the segment in which the WAL ends, unless that segment is complete or has no commit.
async fn incomplete_segment(instance: &PostgresInstance) -> Result<Option<String>> {
    let control = ControlFile::read(instance).await?;
    if control.clean && !control.in_recovery {
        // A primary switches to a new segment before it writes its shutdown checkpoint.
        return Ok(None);
    }
    let timeline = control.timeline.max(newest_with_wal(&instance.data));
    let start = TimelineHistory::read(&instance.data, timeline)?.start_lsn().unwrap_or_default();
    let wal = WalReader::new(instance, control.segment_bytes);
    let end = wal.end_of_wal(timeline, control.checkpoint, start).await?;
    let name = segment_name(timeline, Lsn(end.0.saturating_sub(1)), control.segment_bytes);
    let status = status_directory(&instance.data);
    let has_status = |suffix: &str| status.join(format!("{name}.{suffix}")).exists();
    let is_complete = has_status("ready") || has_status("done");
    Ok((!is_complete).then_some(name))
}
