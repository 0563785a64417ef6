//! Archives any remaining WAL after a primary has stopped.
//!
//! PostgreSQL archives its final WAL only during a clean shutdown. If the standbys are stopped
//! first, the primary is fenced instead of being shut down cleanly. No successor is available to
//! archive that WAL either, so the node has to do it.
//!
//! The last segment is incomplete. If the same server starts again, it will complete the segment,
//! and pgBackRest would reject this second version. The node therefore stores the incomplete
//! segment as `NAME.tail`, which a restore uses only if `NAME` itself is missing.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use pg_replica_node::api::{Snapshot, StatusBoard};
use pg_replica_protocol::ha::Role;
use tokio::time::timeout;

use crate::postgres::files::blocking;
use crate::postgres::wal::archive::status_directory;
use crate::postgres::wal::records::{PAGE_BYTES, RecordReader, SegmentState};
use crate::postgres::wal::timeline_history::{newest_with_wal, wal_files};

use super::inventory::TAIL_SUFFIX;
use super::repository::Repository;
use super::tasks::{BackupTasks, may_block};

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
        let files = blocking(move || unarchived_files(&data)).await?;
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

/// Lists the files that still need archiving, oldest first. Each file is listed under the name it
/// will have in the archive.
fn unarchived_files(data: &Path) -> io::Result<Vec<String>> {
    let status = status_directory(data);
    let mut names = Vec::new();
    for entry in fs::read_dir(&status)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        let ready = name.strip_suffix(".ready").filter(|name| !name.ends_with(".partial"));
        names.extend(ready.filter(|name| data.join("pg_wal").join(name).exists()).map(Into::into));
    }
    names.sort();

    let newest = newest_with_wal(data);
    let mut segments = wal_files(data)?;
    segments.retain(|(timeline, _)| *timeline == newest);
    segments.sort();
    for (_, file) in segments.iter().rev() {
        let reader = read_until_first_commit(file)?;
        if reader.state == SegmentState::Unused {
            continue;
        }
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        let has_status = |suffix| status.join(format!("{name}.{suffix}")).exists();
        let may_have_commits = reader.has_skipped_record || !reader.records.is_empty();
        if !has_status("ready") && !has_status("done") && may_have_commits {
            names.push(format!("{name}{TAIL_SUFFIX}"));
        }
        break;
    }
    Ok(names)
}

/// Reads a segment in `pg_wal` up to the first record that has a timestamp.
pub(super) fn read_until_first_commit(segment: &Path) -> io::Result<RecordReader> {
    let mut reader = RecordReader::default();
    reader.begin_segment(&segment.file_name().unwrap_or_default().to_string_lossy());
    let mut file = File::open(segment)?;
    let mut page = [0; PAGE_BYTES];
    while reader.state == SegmentState::Reading && reader.records.is_empty() {
        match file.read_exact(&mut page) {
            Err(why) if why.kind() == io::ErrorKind::UnexpectedEof => break,
            read => read?,
        }
        reader.read_page(&page);
        reader.records.retain(|record| record.time().is_some());
    }
    Ok(reader)
}
