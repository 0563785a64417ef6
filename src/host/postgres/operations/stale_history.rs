//! Handles stale timeline history, where a standby has the history file of a newer timeline but
//! none of its WAL.
//!
//! Before a WAL receiver streams anything, it fetches the history files of all newer timelines.
//! PostgreSQL always follows the newest history on disk, and never refetches a file that it already
//! has. Suppose that `n2` is promoted to timeline 2, and `n3` fetches the new history file. Then
//! `n2` fails before sending any WAL on that timeline. This causes two problems
//! (docs/internals/postgres.md, "Timelines and rewinding"):
//!
//! - If another member is promoted, it creates a different timeline. `n3` never switches to that
//!   timeline, and waits forever for WAL on timeline 2.
//! - If `n3` is promoted, PostgreSQL records timeline 2 as the parent of the new timeline, even
//!   though the new timeline does not branch from it.
//!
//! Before every start, the node therefore removes the history files for timelines that have no
//! local WAL. A running standby is restarted if such a file would make it choose the wrong
//! timeline.
//!
//! A partly received timeline can also prevent PostgreSQL from finding WAL that is on disk. The
//! first segment of a timeline starts with WAL copied from the parent timeline. When both versions
//! of a segment exist, PostgreSQL reads the one on the newer timeline. If the copy is incomplete,
//! PostgreSQL does not find the remaining records, even though they are in the parent's segment and
//! the standby has confirmed them. Such a segment is removed together with its timeline. No data is
//! lost, because the segment contains only WAL that was copied from the parent.

use std::io;
use std::path::{Path, PathBuf};

use pg_replica_protocol::diagnostic;
use pg_replica_protocol::ids::{Lsn, Timeline};
use pg_replica_protocol::postgres::{Observation, PostgresError, Process, ServerRole, StartMode};

use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::files::{in_batch, transient};
use crate::postgres::process::kill::{KillReason, kill_server};
use crate::postgres::wal::control_file::ControlFile;
use crate::postgres::wal::timeline_history::{
    TimelineHistory, history_file, remove_placeholders_after, timelines_with_history,
    timelines_with_wal, wal_files,
};
use crate::postgres::wal::waldump::WalReader;

use super::OsPostgres;

/// A running standby has fetched the history file for a newer timeline, but has not reached that
/// timeline yet.
struct UnreachedHistory {
    /// The timeline that the standby is on.
    current: Timeline,
    /// The end of the standby's WAL.
    flush_lsn: Lsn,
    newest: TimelineHistory,
}

/// Removes newer timelines for which the standby has no WAL. A timeline is also removed if its
/// first segment is incomplete and hides WAL on the parent timeline.
pub(super) async fn remove_before_start(
    instance: &PostgresInstance,
    control: &ControlFile,
) -> Result<(), PostgresError> {
    let mut current = control.timeline;
    for timeline in timelines_with_wal(&instance.data).map_err(transient)?.into_iter().rev() {
        if timeline <= current || !hides_wal(instance, control, timeline).await? {
            current = current.max(timeline);
            break;
        }
    }
    remove_newer_than(&instance.data, current).map_err(transient)
}

/// Whether this timeline's first segment is incomplete. If so, PostgreSQL would miss records in the
/// parent timeline's segment.
async fn hides_wal(
    instance: &PostgresInstance,
    control: &ControlFile,
    timeline: Timeline,
) -> Result<bool, PostgresError> {
    let history = TimelineHistory::read(&instance.data, timeline).map_err(transient)?;
    let Some(start_lsn) = history.start_lsn() else { return Ok(false) };
    let wal = WalReader::new(instance, control.segment_bytes);
    wal.has_incomplete_first_file(timeline, start_lsn).await
}

/// Returns the history of the newest timeline after `current`. Placeholder files are skipped,
/// because a running server ignores them.
fn newest_history_after(data: &Path, current: Timeline) -> io::Result<Option<TimelineHistory>> {
    let timelines = timelines_with_history(data)?.into_iter().rev();
    for timeline in timelines.take_while(|timeline| *timeline > current) {
        let history = TimelineHistory::read(data, timeline)?;
        if !history.is_placeholder() {
            return Ok(Some(history));
        }
    }
    Ok(None)
}

/// Removes the WAL segments before the history files. Otherwise an interruption would orphan the
/// segments, because a timeline without a history file is ignored.
fn remove_newer_than(data: &Path, current: Timeline) -> io::Result<()> {
    let files = wal_files(data)?.into_iter().filter(|(timeline, _)| *timeline > current);
    let histories = timelines_with_history(data)?.into_iter().filter(|it| *it > current);
    let newer: Vec<PathBuf> = files
        .map(|(_, file)| file)
        .chain(histories.map(|timeline| history_file(data, timeline)))
        .collect();
    in_batch(|batch| newer.iter().try_for_each(|file| batch.remove_file(file)))
}

/// I3: fails if this standby has WAL that is not in the upstream's history. PostgreSQL would start
/// streaming anyway, and confirm WAL that it does not have.
fn check_upstream_history(
    seen: &Observation,
    upstream: &TimelineHistory,
) -> Result<(), PostgresError> {
    let current = seen.history.last().map(|origin| origin.timeline).unwrap_or_default();
    let Some(end) = upstream.end_of(current) else { return Ok(()) };
    let why = match seen.flush_lsn {
        Some(flush_lsn) if flush_lsn <= end => return Ok(()),
        Some(flush_lsn) => format!("this standby has WAL on that timeline up to {flush_lsn}"),
        None => "the end of this standby's WAL is not known yet".into(),
    };
    Err(PostgresError::Transient(diagnostic!(
        "cannot follow the upstream because it branched off {} at {}, and {}",
        current,
        end,
        why
    )))
}

/// I3: checks that this standby is not ahead of an upstream that is itself in recovery, such as a
/// cascading standby or a member about to be promoted. `wal_end` is the end of the upstream's WAL.
fn check_upstream_in_recovery(
    seen: &Observation,
    wal_end: Option<Lsn>,
) -> Result<(), PostgresError> {
    if seen.flush_lsn.is_some() && seen.flush_lsn <= wal_end {
        return Ok(());
    }
    let end = |lsn: Option<Lsn>| lsn.map_or("an unknown position".into(), |lsn| lsn.to_string());
    Err(PostgresError::Transient(diagnostic!(
        "cannot follow a standby that has less WAL; local WAL ends at {}, and the upstream's WAL \
         ends at {}",
        end(seen.flush_lsn),
        end(wal_end)
    )))
}

/// Prepares a running, detached standby to follow an upstream. `upstream` is the upstream's
/// timeline history. If the upstream is in recovery, the history is `None` and `wal_end` gives the
/// end of its WAL.
pub(super) async fn discard_before_following(
    postgres: &OsPostgres,
    seen: &Observation,
    upstream: Option<&TimelineHistory>,
    wal_end: Option<Lsn>,
) -> Result<(), PostgresError> {
    match upstream {
        Some(upstream) => check_upstream_history(seen, upstream)?,
        None => check_upstream_in_recovery(seen, wal_end)?,
    }
    let current = seen.history.last().map(|origin| origin.timeline).unwrap_or_default();
    remove_placeholders_after(&postgres.instance().data, current).map_err(transient)?;
    let Some(unreached) = unreached_history(postgres.instance(), seen)? else { return Ok(()) };
    let Some(upstream) = upstream else {
        let why = "cannot follow the upstream while it is in recovery, because its timeline \
                   history is unknown";
        return Err(PostgresError::Transient(why.into()));
    };
    if unreached.newest.is_part_of(upstream) {
        return Ok(());
    }
    restart_without(postgres, &unreached).await
}

/// Prepares a running, detached standby for promotion.
pub(super) async fn discard_before_promotion(
    postgres: &OsPostgres,
    seen: &Observation,
) -> Result<(), PostgresError> {
    let Some(unreached) = unreached_history(postgres.instance(), seen)? else { return Ok(()) };
    let UnreachedHistory { current, flush_lsn, newest } = &unreached;
    if newest.continues_at(*current, *flush_lsn)
        && !newest_hides_wal(postgres.instance(), *current).await?
    {
        return Ok(());
    }
    restart_without(postgres, &unreached).await?;
    // The restart has also reset the synchronous standbys.
    Err(PostgresError::Transient(diagnostic!(
        "restarted the standby to discard the history of {}, for which it has no WAL; \
         its synchronous standbys must be set again before the promotion",
        newest.timeline
    )))
}

/// The server has to be stopped while the files are removed, because it caches the history in
/// memory.
async fn restart_without(
    postgres: &OsPostgres,
    unreached: &UnreachedHistory,
) -> Result<(), PostgresError> {
    let data = &postgres.instance().data;
    kill_server(data, KillReason::StaleTimelineHistory).await;
    remove_newer_than(data, unreached.current).map_err(transient)?;
    Ok(postgres.start_server(&StartMode::Standby { upstream: None }, None).await?)
}

/// PostgreSQL rereads the last replayed record during promotion. This fails if an incomplete
/// segment on a newer timeline hides the record.
async fn newest_hides_wal(
    instance: &PostgresInstance,
    current: Timeline,
) -> Result<bool, PostgresError> {
    let with_wal = timelines_with_wal(&instance.data).map_err(transient)?;
    let Some(newest) = with_wal.last().filter(|newest| **newest > current) else {
        return Ok(false);
    };
    hides_wal(instance, &ControlFile::read(instance).await?, *newest).await
}

fn unreached_history(
    instance: &PostgresInstance,
    seen: &Observation,
) -> Result<Option<UnreachedHistory>, PostgresError> {
    let is_standby = seen.role == ServerRole::Standby && seen.promoting.is_none();
    if seen.process != Process::Up || !is_standby {
        return Ok(None);
    }
    let data = &instance.data;
    let current = seen.history.last().map(|origin| origin.timeline).unwrap_or_default();
    let Some(newest) = newest_history_after(data, current).map_err(transient)? else {
        return Ok(None);
    };
    let Some(flush_lsn) = seen.flush_lsn else {
        return Err(PostgresError::Transient(diagnostic!(
            "this standby has the history file for {}, but must finish replay to determine \
             whether it has WAL on that timeline",
            newest.timeline
        )));
    };
    Ok(Some(UnreachedHistory { current, flush_lsn, newest }))
}
