//! A promotion that was requested and cannot be cancelled.
//!
//! PostgreSQL first replays all WAL that it has, and looks like any other standby until then. The
//! node process that requested the promotion may have ended by that time. So the node stores the
//! request before it makes it. It is valid for the current run only: a server that is started later
//! does not know of it.

use std::io;

use pg_replica_protocol::diagnostic;
use pg_replica_protocol::ids::Epoch;
use pg_replica_protocol::postgres::{Observation, PostgresError};

use crate::postgres::configuration::instance::PostgresInstance;

use super::postmaster::{Postmaster, postmaster};
use super::run_file::RunFile;

const FILE: RunFile = RunFile("pending_promotion");

/// Stores that the running server is about to be promoted in this epoch.
pub(crate) fn store(instance: &PostgresInstance, epoch: Epoch) -> io::Result<()> {
    let server =
        postmaster(&instance.data).ok_or_else(|| io::Error::other("PostgreSQL is not running"))?;
    FILE.write(instance, &server.run_id, &epoch.0.to_string())
}

/// The epoch in which this server was told to become primary; `None` if it was not.
pub(crate) fn epoch(instance: &PostgresInstance, server: &Postmaster) -> io::Result<Option<Epoch>> {
    let Some(text) = FILE.read(instance, &server.run_id)? else { return Ok(None) };
    let epoch = text.parse().map(Epoch);
    epoch.map(Some).map_err(|_| {
        let file = instance.home.join(FILE.0);
        io::Error::other(format!("{} is damaged: it contains no epoch", file.display()))
    })
}

/// Fails if the server was told to become primary, except in the epoch `allowed`.
pub(crate) fn refuse(seen: &Observation, allowed: Option<Epoch>) -> Result<(), PostgresError> {
    match seen.promoting.filter(|epoch| Some(*epoch) != allowed) {
        None => Ok(()),
        Some(epoch) => Err(PostgresError::Transient(diagnostic!(
            "PostgreSQL was already told to become primary in {}, which cannot be cancelled",
            epoch
        ))),
    }
}
