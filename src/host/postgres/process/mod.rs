//! The running server: its processes, its log, the sessions that the node opens, and what the node
//! wrote down about the current run.

pub(super) mod client_processes;
pub(super) mod kill;
pub(super) mod lease_file;
pub(super) mod observer;
pub(super) mod pending_promotion;
pub(super) mod postmaster;
pub(super) mod progress;
mod public_socket;
pub(super) mod run_file;
pub(super) mod server;
pub(super) mod server_end;
pub(super) mod server_log;
pub(super) mod server_messages;
pub(super) mod server_state;
pub(super) mod session;
pub(super) mod stuck_startup;
mod title;

use std::time::Duration;

use tokio::time::{Instant, sleep};

/// The pause between two checks while the node waits for the server.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The pause between two checks while clients are waiting as well. It grows with the length of the
/// wait, so that polling neither prolongs a short wait nor burns CPU during a long one.
pub(super) async fn poll_pause(waiting_since: Instant) {
    let pause = waiting_since.elapsed() / 32;
    sleep(pause.clamp(Duration::from_millis(1), POLL_INTERVAL)).await;
}
