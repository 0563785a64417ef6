//! Tracks a promotion that has been requested, and can no longer be canceled.
//!
//! Before a promotion completes, PostgreSQL replays all remaining WAL. During that time it looks
//! like any other standby. The node may restart in the meantime, so it records the promotion before
//! requesting it. The record applies only to the server's current run, because a promotion request
//! does not survive a server restart.

use std::io;

use pg_replica_protocol::diagnostic;
use pg_replica_protocol::ids::Epoch;
use pg_replica_protocol::postgres::{Observation, PostgresError};

use crate::postgres::configuration::instance::PostgresInstance;

use super::postmaster::{Postmaster, postmaster};
use super::run_file::RunFile;

const FILE: RunFile = RunFile("pending_promotion");

/// Records that the running server is about to be promoted in this epoch.
pub(crate) fn store(instance: &PostgresInstance, epoch: Epoch) -> io::Result<()> {
    let server =
        postmaster(&instance.data).ok_or_else(|| io::Error::other("PostgreSQL is not running"))?;
    FILE.write(instance, &server.run_id, &epoch.0.to_string())
}

/// Returns the epoch for which this server's promotion was requested, if any.
pub(crate) fn epoch(instance: &PostgresInstance, server: &Postmaster) -> io::Result<Option<Epoch>> {
    let Some(text) = FILE.read(instance, &server.run_id)? else { return Ok(None) };
    let epoch = text.parse().map(Epoch);
    epoch.map(Some).map_err(|_| {
        let file = instance.home.join(FILE.0);
        io::Error::other(format!("{} does not contain a valid epoch", file.display()))
    })
}

/// Fails if a promotion is pending for any epoch other than `allowed`.
pub(crate) fn refuse(seen: &Observation, allowed: Option<Epoch>) -> Result<(), PostgresError> {
    match seen.promoting.filter(|epoch| Some(*epoch) != allowed) {
        None => Ok(()),
        Some(epoch) => Err(PostgresError::Transient(diagnostic!(
            "a promotion is already in progress in {} and cannot be canceled",
            epoch
        ))),
    }
}
