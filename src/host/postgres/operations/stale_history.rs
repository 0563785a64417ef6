//! Stale timeline history: a standby knows a newer timeline, but has no WAL of it.
//!
//! Before a WAL receiver streams anything, it fetches the history files of all newer timelines.
//! PostgreSQL follows the newest history that it has, while it runs and after every start, and
//! never fetches a history file again if it has one with that number. If the upstream is lost
//! before any WAL of the new timeline arrived, the history causes two problems
//! (docs/internals/postgres.md, "Timelines and rewinding"):
//!
//! - The next primary creates another timeline. The standby does not change to it, and waits
//!   forever for WAL of the lost one.
//! - If the standby is promoted, PostgreSQL names the lost timeline as the parent of the new one,
//!   although it begins elsewhere.
//!
//! So history without WAL is removed before every start, and a running standby that would be misled
//! is restarted for that.
//!
//! A timeline of which some WAL arrived can also hide WAL. Its first file begins with a copy of the
//! previous timeline's WAL, and PostgreSQL reads the file of the newest timeline. If that copy is
//! incomplete, PostgreSQL does not find the rest, although the previous timeline's file has it and
//! the standby has confirmed it. Such a file is removed together with its timeline. Nothing is lost
//! by that, because what follows the copy has not arrived.

use std::io;
use std::path::{Path, PathBuf};

use pg_replica_protocol::diagnostic;
use pg_replica_protocol::ids::{Lsn, Timeline};
use pg_replica_protocol::postgres::{Observation, PostgresError, Process, Side, StartMode};

use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::files::{remove_file, sync_directory, transient};
use crate::postgres::process::kill::{KillReason, kill_server};
use crate::postgres::wal::control_file::ControlFile;
use crate::postgres::wal::timeline_history::{
    TimelineHistory, history_file, remove_placeholders_after, timelines_with_history,
    timelines_with_wal, wal_files,
};
use crate::postgres::wal::waldump::WalReader;

use super::OsPostgres;

/// The history that a running standby knows beyond the timeline that it is on.
struct UnreachedHistory {
    /// The timeline that the standby is on.
    current: Timeline,
    /// The end of its WAL.
    flush_lsn: Lsn,
    newest: TimelineHistory,
}

/// Removes the timelines from a standby's directory that it has no WAL of, or whose first file
/// hides WAL.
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

/// Whether the first file of this timeline hides WAL of the previous one.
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

/// The newest timeline history after `current`. A running server ignores placeholders.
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

/// Removes the WAL files before the history files: a timeline without a history file is ignored,
/// and its WAL files would stay.
fn remove_newer_than(data: &Path, current: Timeline) -> io::Result<()> {
    let files = wal_files(data)?.into_iter().filter(|(timeline, _)| *timeline > current);
    let histories = timelines_with_history(data)?.into_iter().filter(|it| *it > current);
    let newer: Vec<PathBuf> = files
        .map(|(_, file)| file)
        .chain(histories.map(|timeline| history_file(data, timeline)))
        .collect();
    newer.iter().try_for_each(|file| remove_file(file))?;
    if newer.is_empty() { Ok(()) } else { sync_directory(&data.join("pg_wal")) }
}

/// I3: fails if this standby has WAL that is not in the upstream's history. PostgreSQL would stream
/// nevertheless, and confirm WAL that it does not have.
fn check_upstream_history(
    seen: &Observation,
    upstream: &TimelineHistory,
) -> Result<(), PostgresError> {
    let current = seen.history.last().map(|origin| origin.timeline).unwrap_or_default();
    let Some(end) = upstream.end_of(current) else { return Ok(()) };
    let why = match seen.flush_lsn {
        Some(flush_lsn) if flush_lsn <= end => return Ok(()),
        Some(flush_lsn) => format!("this standby has WAL of it up to {flush_lsn}"),
        None => "it is not known yet how much WAL of it this standby has".into(),
    };
    Err(PostgresError::Transient(diagnostic!(
        "cannot follow the upstream: in its history, {} ends at {}, and {}",
        current,
        end,
        why
    )))
}

/// I3: checks an upstream that is itself a standby. That is a cascading standby, or a member that
/// is about to be promoted. `wal_end` is the end of its WAL.
fn check_upstream_in_recovery(
    seen: &Observation,
    wal_end: Option<Lsn>,
) -> Result<(), PostgresError> {
    if seen.flush_lsn.is_some() && seen.flush_lsn <= wal_end {
        return Ok(());
    }
    let end = |lsn: Option<Lsn>| lsn.map_or("an unknown position".into(), |lsn| lsn.to_string());
    Err(PostgresError::Transient(diagnostic!(
        "cannot follow a standby that has less WAL: this one's ends at {}, and that of the \
         upstream at {}",
        end(seen.flush_lsn),
        end(wal_end)
    )))
}

/// Called before the running standby follows an upstream with this timeline history, or one
/// that is in recovery and whose WAL ends at `wal_end`. It has no upstream at that time.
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
        let why = "cannot follow the upstream: it is in recovery, so its timeline history is \
                   not known";
        return Err(PostgresError::Transient(why.into()));
    };
    if unreached.newest.is_part_of(upstream) {
        return Ok(());
    }
    restart_without(postgres, &unreached).await
}

/// Called before the running standby is promoted. It has no upstream at that time.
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
        "restarted the standby to discard the history of {}, for which it has no WAL; set its \
         synchronous standbys again before the promotion",
        newest.timeline
    )))
}

/// Removes the files while the server is stopped: a running one keeps the history in memory.
async fn restart_without(
    postgres: &OsPostgres,
    unreached: &UnreachedHistory,
) -> Result<(), PostgresError> {
    let data = &postgres.instance().data;
    kill_server(data, KillReason::StaleTimelineHistory).await;
    remove_newer_than(data, unreached.current).map_err(transient)?;
    Ok(postgres.start_server(&StartMode::Standby { upstream: None }, None).await?)
}

/// A promotion reads the last replayed record again, and fails if that is hidden.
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
    let is_standby = seen.side == Side::Standby && seen.promoting.is_none();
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
            "this standby has the history of {}, but it is not known yet whether it has WAL of \
             that timeline, because it is still replaying",
            newest.timeline
        )));
    };
    Ok(Some(UnreachedHistory { current, flush_lsn, newest }))
}
