//! The running server: its processes, its log, the node's sessions on it, and the state recorded
//! for its current run.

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

/// The polling interval while the node is waiting for the server.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Sleeps between polls on latency-sensitive paths. The interval grows with the elapsed time, which
/// keeps short waits responsive and long waits cheap.
pub(super) async fn poll_pause(waiting_since: Instant) {
    let pause = waiting_since.elapsed() / 32;
    sleep(pause.clamp(Duration::from_millis(1), POLL_INTERVAL)).await;
}
