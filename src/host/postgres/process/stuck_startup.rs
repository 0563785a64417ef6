//! Standbys that are consistent but accept no sessions.
//!
//! Before a standby accepts sessions, it has to know which transactions were running on the
//! primary. If one with more than 64 subtransactions was open at the checkpoint where recovery
//! began, only a later WAL record of the primary tells that. Without a primary this record never
//! comes (docs/internals/postgres.md). Such a server cannot be queried, but it can be told to
//! follow an upstream, and it can be promoted.
//!
//! The node reads the end of its WAL from the files, which do not change while the server has no
//! upstream, and stores it for the current run.

use std::io;

use pg_replica_protocol::ids::Lsn;
use pg_replica_protocol::postgres::{Observation, PostgresError, Process};

use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::configuration::settings::ServerSettings;
use crate::postgres::files::transient;
use crate::postgres::wal::control_file::ControlFile;
use crate::postgres::wal::timeline_history::{TimelineHistory, newest_with_wal};
use crate::postgres::wal::waldump::WalReader;
use crate::postgres::wal::{completeness, parse_lsn};

use super::postmaster::{Postmaster, PostmasterStatus, postmaster};
use super::run_file::RunFile;
use super::server::ServerStartError;

const FILE: RunFile = RunFile("stuck_startup");

/// Stores that the server, which was started just now, is stuck, and where its WAL ends.
pub(crate) async fn store(instance: &PostgresInstance) -> Result<(), ServerStartError> {
    let Some(server) = postmaster(&instance.data) else {
        let why = PostgresError::Transient("PostgreSQL exited during startup".into());
        return Err(ServerStartError::Exited(why));
    };
    let end = end_of_wal(instance).await?;
    // It could not become consistent if it still needed WAL.
    completeness::note_consistent(&instance.data, Some(end), None).map_err(transient)?;
    FILE.write(instance, &server.run_id, &end.to_string()).map_err(transient)?;
    Ok(())
}

async fn end_of_wal(instance: &PostgresInstance) -> Result<Lsn, PostgresError> {
    let control = ControlFile::read(instance).await?;
    let timeline = newest_with_wal(&instance.data).max(control.timeline);
    let history = TimelineHistory::read(&instance.data, timeline).map_err(transient)?;
    let start_lsn = history.start_lsn().unwrap_or_default();
    let wal = WalReader::new(instance, control.segment_bytes);
    wal.end_of_wal(timeline, control.checkpoint, start_lsn).await
}

/// Where the server's WAL ends, if it is stuck and has no upstream.
pub(crate) fn flush_lsn(instance: &PostgresInstance, server: &Postmaster) -> Option<Lsn> {
    if server.status != PostmasterStatus::Starting {
        return None;
    }
    let stored = FILE.read(instance, &server.run_id).ok().flatten()?;
    let flush_lsn = parse_lsn(&stored)?;
    ServerSettings::read(instance).upstream().is_none().then_some(flush_lsn)
}

/// The server is not stuck any more, or is about to get an upstream.
pub(crate) fn remove(instance: &PostgresInstance) -> io::Result<()> {
    FILE.remove(instance)
}

/// An observation of such a server. `from_files` is what its data directory shows.
pub(crate) fn observation(flush_lsn: Lsn, from_files: Observation) -> Observation {
    Observation {
        process: Process::Up,
        flush_lsn: Some(flush_lsn),
        accepts_clients: false,
        ..from_files
    }
}
