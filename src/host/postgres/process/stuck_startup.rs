//! Standbys that have reached consistency, but are not accepting connections.
//!
//! Before a standby can accept connections, it needs a complete list of the transactions running on
//! the primary. That list is incomplete if a transaction with more than 64 subtransactions was open
//! at the checkpoint where recovery started. The standby then has to wait for a later WAL record,
//! which never arrives if there is no primary (docs/internals/postgres.md). Such a server cannot be
//! queried, but it can still follow an upstream or be promoted.
//!
//! The node finds the end of WAL by reading the segment files, and records the position for the
//! current server run. The position cannot change while the server has no upstream.

use std::io;

use pg_replica_protocol::ids::Lsn;
use pg_replica_protocol::postgres::{Observation, PostgresError, Process};

use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::configuration::settings::ServerSettings;
use crate::postgres::directory_state::DirectoryState;
use crate::postgres::files::transient;
use crate::postgres::wal::control_file::ControlFile;
use crate::postgres::wal::parse_lsn;
use crate::postgres::wal::timeline_history::{TimelineHistory, newest_with_wal};
use crate::postgres::wal::waldump::WalReader;

use super::postmaster::{Postmaster, PostmasterStatus, postmaster};
use super::run_file::RunFile;
use super::server::ServerStartError;

const FILE: RunFile = RunFile("stuck_startup");

/// Records that the newly started server is stuck, and where its WAL ends.
pub(crate) async fn store(instance: &PostgresInstance) -> Result<(), ServerStartError> {
    let Some(server) = postmaster(&instance.data) else {
        let why = PostgresError::Transient("PostgreSQL exited during startup".into());
        return Err(ServerStartError::Exited(why));
    };
    let end = end_of_wal(instance).await?;
    // The server has reached consistency, so it has all the WAL that it needs.
    DirectoryState::note_consistent(&instance.data, Some(end), None).map_err(transient)?;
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

/// Returns the end of WAL if the server is stuck and has no upstream.
pub(crate) fn flush_lsn(instance: &PostgresInstance, server: &Postmaster) -> Option<Lsn> {
    if server.status != PostmasterStatus::Starting {
        return None;
    }
    let stored = FILE.read(instance, &server.run_id).ok().flatten()?;
    let flush_lsn = parse_lsn(&stored)?;
    ServerSettings::read(instance).upstream().is_none().then_some(flush_lsn)
}

/// Clears the record when the server is no longer stuck, or is about to get an upstream.
pub(crate) fn remove(instance: &PostgresInstance) -> io::Result<()> {
    FILE.remove(instance)
}

/// Takes an observation built from the data directory, and adds what is known about the stuck
/// server.
pub(crate) fn observation(flush_lsn: Lsn, from_files: Observation) -> Observation {
    Observation {
        process: Process::Up,
        flush_lsn: Some(flush_lsn),
        accepts_clients: false,
        ..from_files
    }
}
