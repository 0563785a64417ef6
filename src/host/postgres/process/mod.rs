//! The running server: its processes, its log, the sessions that the node opens, and what the node
//! wrote down about the current run.

pub(super) mod client_processes;
pub(super) mod lease_file;
pub(super) mod pending_promotion;
pub(super) mod postmaster;
pub(super) mod progress;
mod public_socket;
pub(super) mod run_file;
pub(super) mod server;
pub(super) mod server_end;
pub(super) mod server_log;
pub(super) mod server_messages;
pub(super) mod session;
pub(super) mod stuck_startup;
mod title;

use std::time::Duration;

/// The pause between two checks while the node waits for the server.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(10);
