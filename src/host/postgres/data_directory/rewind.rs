//! Runs `pg_rewind` on a data directory that has diverged from another member's history.

use std::path::{Path, PathBuf};
use std::{fs, io};

use pg_replica_protocol::diagnostic;
use pg_replica_protocol::diagnostic::ToDiagnostic;
use pg_replica_protocol::ids::Lsn;
use pg_replica_protocol::postgres::{Observation, PostgresError, RewindReport, Upstream};
use tokio::process::Command;

use crate::guard::kill_copy_tools;
use crate::postgres::configuration::conninfo::conninfo;
use crate::postgres::configuration::instance::{PostgresInstance, free_bytes};
use crate::postgres::directory_state::DirectoryState;
use crate::postgres::files::{
    Batch, blocking, in_batch, remove_directory, remove_file, rename, replace_file, transient,
};
use crate::postgres::process::postmaster::is_running;
use crate::postgres::process::session::{Session, connect_for_copy, session_options};
use crate::postgres::programs::run;
use crate::postgres::replication::upstream::UpstreamQueries;
use crate::postgres::wal::control_file::ControlFile;
use crate::postgres::wal::timeline_history::{TimelineHistory, newest_with_wal, wal_files};
use crate::postgres::wal::waldump::WalReader;
use crate::postgres::wal::{archive, parse_lsn};

use super::attempts::Attempts;
use super::copy_progress::CopyProgress;
use super::{QUERY_TIMEOUT, check_startable, retained, volumes};

/// The minimum free space for a rewind, which has to copy all WAL written since the last common
/// checkpoint.
const FREE_BYTES_MIN: u64 = 48 << 20;

/// Rewinds the data directory of a stopped server to the point where it diverged from `source`.
/// `seen` is an observation taken before the rewind.
pub(crate) async fn rewind(
    instance: &PostgresInstance,
    source: &Upstream,
    seen: &Observation,
    queries: &UpstreamQueries,
    progress: &CopyProgress,
    attempts: &Attempts,
) -> Result<RewindReport, PostgresError> {
    let home = instance.home.clone();
    blocking(move || Ok(kill_copy_tools(&home))).await.map_err(transient)?;
    if is_running(&instance.data) {
        let why = "cannot rewind the data directory while PostgreSQL is running";
        return Err(PostgresError::Transient(why.into()));
    }
    queries.checkpoint(instance, source).await?;
    let info = queries.info(instance, source).await?;
    let Some(history) = info.history else {
        let why = diagnostic!("could not rewind from {} because it is in recovery", source.node);
        return Err(PostgresError::Transient(why));
    };
    let control = ControlFile::read(instance).await.map_err(rewind_failed)?;
    if control.system_id != info.system_id {
        let why = diagnostic!("could not rewind from {}, which has another database", source.node);
        return Err(PostgresError::Permanent(why));
    }
    let (fork, end) =
        find_fork(instance, &control, &history, seen.flush_lsn).await.map_err(rewind_failed)?;
    let signal = instance.data.join("standby.signal");
    let Some(fork) = fork else {
        // The histories have not diverged. Skip crash recovery, because the checkpoint that it
        // writes would itself cause a divergence.
        check_startable(instance)?;
        replace_file(&signal, b"").map_err(transient)?;
        return Ok(RewindReport { diverged_from: end, diverged_to: end });
    };
    // A lack of disk space is not counted as a failed rewind, because falling back to a base backup
    // would need even more space.
    check_free_space(&instance.data)?;
    let rewound = async {
        let client = connect_for_copy(instance, &source.address).await?;
        free_connection_slots(&client, source).await?;
        let database = client.database();
        drop(client);
        // Repeated attempts must not fill the disk with copies of the same WAL.
        if !attempts.has_saved_wal(fork, end) {
            save_diverged_wal(instance, &control, fork, end).await?;
            attempts.note_saved_wal(fork, end);
        }
        recover(instance, &control).await?;
        run_pg_rewind(instance, source, database, progress).await
    };
    let printed = rewound.await.map_err(rewind_failed)?;
    attempts.forget();
    volumes::forget(&instance.data).map_err(transient)?;
    // Remove the archive slot, because its position may be past the point of divergence.
    let archive_slot = instance.data.join("pg_replslot").join(archive::SLOT);
    remove_directory(&archive_slot).map_err(transient)?;
    replace_file(&signal, b"").map_err(transient)?;
    DirectoryState::NeedsWal.write(&instance.data).map_err(transient)?;
    let diverged_at = printed.lines().find_map(|line| {
        line.split_once("servers diverged at WAL location")?.1.split_whitespace().next()
    });
    let diverged_from = diverged_at.and_then(parse_lsn).unwrap_or(end);
    Ok(RewindReport { diverged_from, diverged_to: end.max(diverged_from) })
}

/// Marks an error that occurred although the source was reachable.
fn rewind_failed(why: PostgresError) -> PostgresError {
    if why.is_transient() { PostgresError::RewindFailed(why.to_diagnostic()) } else { why }
}

/// Checks for disk space in advance, because only a base backup can repair a half-finished rewind.
fn check_free_space(data: &Path) -> Result<(), PostgresError> {
    for directory in [data.to_owned(), data.join("pg_wal")] {
        let free = free_bytes(&directory);
        if free < FREE_BYTES_MIN {
            return Err(PostgresError::Transient(diagnostic!(
                "{} has only {} MB free, but a rewind needs at least {} MB; free up some disk \
                 space",
                directory.display(),
                free >> 20,
                FREE_BYTES_MIN >> 20
            )));
        }
    }
    Ok(())
}

/// Runs crash recovery if necessary, so that the newest timeline has a shutdown checkpoint.
///
/// `pg_rewind` requires a clean shutdown. Before PostgreSQL 16, it also assumes that the last
/// checkpoint is on the newest timeline. If that assumption is wrong, `pg_rewind` looks for WAL in
/// the wrong files. This happens on a standby whose primary failed within seconds of being
/// promoted.
async fn recover(instance: &PostgresInstance, control: &ControlFile) -> Result<(), PostgresError> {
    if control.clean && control.checkpoint_timeline == control.timeline {
        return Ok(());
    }
    DirectoryState::AwaitsRewind.write(&instance.data).map_err(transient)?;
    // Single-user mode does not support standby mode.
    remove_file(&instance.data.join("standby.signal")).map_err(transient)?;
    let mut command = instance.server_command(&["--single"]);
    // Keep checkpoints from removing WAL, because `pg_rewind` reads everything back to the last
    // common checkpoint.
    command.args(["-c", &format!("wal_keep_size={}", i32::MAX), "template1"]);
    run(command).await.map(drop)
}

/// Runs `pg_rewind` and returns its standard error.
async fn run_pg_rewind(
    instance: &PostgresInstance,
    source: &Upstream,
    database: &str,
    progress: &CopyProgress,
) -> Result<String, PostgresError> {
    /// `pg_rewind` prints this after scanning both directories and before modifying any file.
    const BEGINS_TO_COPY: &str = "need to copy";
    // A read-only file would make pg_rewind fail halfway. Errors from chmod are ignored, because a
    // file owned by another user is not necessarily a problem.
    let mut make_writable = Command::new("chmod");
    make_writable.args(["-R", "u+w"]).arg(&instance.data);
    drop(run(make_writable).await);
    let before = DirectoryState::read(&instance.data).map_err(transient)?;
    DirectoryState::BeingRewound.write(&instance.data).map_err(transient)?;
    let mut command = instance.command("pg_rewind");
    // If the node is killed, pg_rewind keeps running. The restarted node uses this working
    // directory to find the orphaned process. We cannot use the data directory for this, because
    // pg_rewind runs `postgres -V`, which would be mistaken for a running server.
    command.current_dir(&instance.home).env("PGOPTIONS", session_options(instance));
    let source_server = format!("{} dbname={database}", conninfo(instance, source));
    command.arg("-D").arg(&instance.data).args(["--source-server", &source_server]);
    let mut has_begun = false;
    let result = progress.run(command, |line| has_begun |= line.contains(BEGINS_TO_COPY)).await;
    if result.is_err() && !has_begun {
        before.write(&instance.data).map_err(transient)?;
    }
    Ok(result?.stderr)
}

/// `pg_rewind` needs ordinary connections to the source. If clients are using all connection slots,
/// this terminates the sessions that have been idle the longest.
async fn free_connection_slots(client: &Session, source: &Upstream) -> Result<(), PostgresError> {
    const TERMINATE_IDLE: &str = "select pg_terminate_backend(pid, 1000) from (\
         select pid from pg_stat_activity join pg_roles on pg_roles.oid = usesysid \
         where backend_type = 'client backend' and not rolsuper and (\
             select count(*) from pg_stat_activity where backend_type = 'client backend' \
         ) + 2 + current_setting('superuser_reserved_connections')::int \
         + coalesce(current_setting('reserved_connections', true), '0')::int \
         > current_setting('max_connections')::int \
         order by state <> 'idle', state_change limit 3) as longest_idle";
    let ended = client.rows(TERMINATE_IDLE, QUERY_TIMEOUT).await?.len();
    if ended > 0 {
        tracing::warn!(
            "terminated {ended} client connections on {} to free connection slots for pg_rewind",
            source.node
        );
    }
    Ok(())
}

/// Returns the point of divergence from `source`, if any, and the end of the local WAL. If the
/// caller already knows where the WAL ends, `known_end` avoids a scan.
async fn find_fork(
    instance: &PostgresInstance,
    control: &ControlFile,
    source: &TimelineHistory,
    known_end: Option<Lsn>,
) -> Result<(Option<Lsn>, Lsn), PostgresError> {
    let timeline = newest_with_wal(&instance.data).max(control.timeline);
    let history = TimelineHistory::read(&instance.data, timeline).map_err(transient)?;
    let end = match known_end {
        Some(end) => end,
        None => {
            let start_lsn = history.start_lsn().unwrap_or_default();
            let wal = WalReader::new(instance, control.segment_bytes);
            let end = wal.end_of_wal(timeline, control.checkpoint, start_lsn).await;
            // Continue even if the end of WAL cannot be found, because `pg_rewind` may still be
            // able to repair the directory.
            end.unwrap_or(Lsn(u64::MAX))
        }
    };
    let end = end.max(control.min_recovery_point.1);
    Ok((history.fork_with(source).filter(|fork| *fork < end), end))
}

/// I7: saves the WAL that exists only in this data directory, before the rewind removes it.
async fn save_diverged_wal(
    instance: &PostgresInstance,
    control: &ControlFile,
    fork: Lsn,
    end: Lsn,
) -> Result<(), PostgresError> {
    let node = instance.node;
    let instance = instance.clone();
    let segment_bytes = control.segment_bytes;
    let save = move || save_wal(&instance, segment_bytes, fork, end);
    let saved = blocking(save).await.map_err(|error| {
        PostgresError::Transient(diagnostic!(
            "could not save the diverged WAL before the rewind: {}",
            error
        ))
    })?;
    tracing::info!(
        "saved the diverged WAL starting at {fork} in {}; to delete it, run `pg_replica purge \
         {node}`",
        saved.display()
    );
    Ok(())
}

/// Copies the segments that cover this LSN range. An incomplete copy is deleted, so that repeated
/// attempts do not use up the remaining disk space.
fn save_wal(
    instance: &PostgresInstance,
    segment_bytes: u64,
    from: Lsn,
    to: Lsn,
) -> io::Result<PathBuf> {
    let files = wal_files(&instance.data)?.into_iter().map(|(_, file)| file);
    let files = files.filter(|file| {
        let start = start_of_file(file, segment_bytes).unwrap_or_default();
        start < to && from.0 < start.0 + segment_bytes
    });
    let bytes = files.clone().count() as u64 * segment_bytes;
    let (partial, saved) = retained::wal_paths(instance, bytes)?;
    let copied = in_batch(|batch| copy_files(batch, files, &partial));
    if copied.is_err() {
        remove_directory(&partial)?;
    }
    copied?;
    rename(&partial, &saved)?;
    Ok(saved)
}

/// The start LSN of a segment, derived from its file name.
fn start_of_file(file: &Path, segment_bytes: u64) -> Option<Lsn> {
    archive::start_of(file.file_name()?.to_str()?, segment_bytes)
}

fn copy_files(
    batch: &mut Batch,
    files: impl Iterator<Item = PathBuf>,
    to: &Path,
) -> io::Result<()> {
    batch.make_directory(to)?;
    for file in files {
        batch.write_file(&to.join(file.file_name().unwrap_or_default()), fs::File::open(&file)?)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_a_wal_file_tells_where_it_begins() {
        let start = |name: &str| start_of_file(Path::new(name), 16 << 20);
        assert_eq!(start("/x/000000020000000100000003"), Some(Lsn(0x1_0300_0000)));
        assert_eq!(start("/x/00000002.history"), None);
    }
}
