//! Ending the sessions of clients without any SQL.
//!
//! Clients can make every statement of the node fail: any role can get a catalog locked, or fill
//! the table of locks. The titles of their processes still tell who they are.

use std::path::Path;

use rustix::process::{Signal, kill_process};

use crate::guard::children;
use crate::postgres::files::blocking;

use super::postmaster::postmaster;
use super::title::Title;

/// Ends every client's session with the server of this data directory. Returns their number.
pub(crate) async fn end_all(data: &Path) -> usize {
    let data = data.to_owned();
    let end = move || {
        let Some(server) = postmaster(&data) else { return Ok(0) };
        let all = children(server.pid)?.into_iter();
        let clients = all.filter(|child| Title::of(*child).is_client());
        Ok(clients.filter(|client| kill_process(*client, Signal::TERM).is_ok()).count())
    };
    blocking(end).await.unwrap_or_default()
}
