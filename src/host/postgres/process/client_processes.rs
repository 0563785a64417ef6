//! Ending the sessions of clients without any SQL.
//!
//! Clients can make every statement of the node fail: any role can get a catalog locked, or fill
//! the table of locks. The titles of their processes still tell who they are.

use std::path::Path;

use pg_replica_protocol::postgres::PostgresError;
use rustix::process::{Signal, kill_process};

use crate::guard::children;
use crate::postgres::files::{briefly_blocking, transient};

use super::postmaster::postmaster;
use super::title::Title;

/// Ends every client's session with the server of this data directory. Returns their number.
pub(crate) async fn end_all(data: &Path) -> usize {
    end(data, Title::is_client).await.unwrap_or_default()
}

/// The same, but spares replication connections and backups, which survive a promotion.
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
