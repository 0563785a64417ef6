//! Terminates client sessions without using SQL.
//!
//! Clients can make all of the node's statements fail, because any role can lock a catalog or fill
//! the lock table. Client sessions can still be identified by their process titles.

use std::path::Path;

use pg_replica_protocol::postgres::PostgresError;
use rustix::process::{Signal, kill_process};

use crate::guard::children;
use crate::postgres::files::{briefly_blocking, transient};

use super::postmaster::postmaster;
use super::title::Title;

/// Terminates all client sessions, and returns how many there were.
pub(crate) async fn end_all(data: &Path) -> usize {
    end(data, Title::is_client).await.unwrap_or_default()
}

/// Like [`end_all`], but spares replication connections and backups, which survive a promotion.
pub(crate) async fn end_backends(data: &Path) -> Result<usize, PostgresError> {
    end(data, Title::is_client_backend).await
}

async fn end(data: &Path, is_target: fn(&Title) -> bool) -> Result<usize, PostgresError> {
    let data = data.to_owned();
    let end = move || {
        let Some(server) = postmaster(&data) else { return Ok(0) };
        let all = children(server.pid)?.into_iter();
        let clients = all.filter(|child| is_target(&Title::of(*child)));
        Ok(clients.filter(|client| kill_process(*client, Signal::TERM).is_ok()).count())
    };
    briefly_blocking(end).await.map_err(transient)
}
