//! Detects immediately when PostgreSQL exits, even if a previous node process started it.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use tokio::sync::Notify;

use super::POLL_INTERVAL;
use super::postmaster::{Postmaster, is_running};

/// Child processes normally exit a few milliseconds after the postmaster, and can serve clients
/// until then.
const CHILD_EXIT_TIMEOUT: Duration = Duration::from_secs(1);

/// Watches the most recently observed server.
#[derive(Default)]
pub(crate) struct ServerEnd {
    ended: Arc<Notify>,
    /// The run ID of the server being watched.
    watched_run: Mutex<String>,
}

impl ServerEnd {
    /// Starts watching this server, unless it is already being watched.
    pub(crate) fn watch(&self, data: &Path, server: &Postmaster) {
        let mut watched = self.watched_run.lock();
        if *watched != server.run_id {
            watched.clone_from(&server.run_id);
            let postmaster = server.pid;
            let data = data.to_owned();
            let ended = self.ended.clone();
            let wait = move || {
                wait_for_end(postmaster, data);
                ended.notify_one();
            };
            // If the thread cannot be started, the exit is detected by the next observation
            // instead.
            drop(thread::Builder::new().name("server-end".to_owned()).spawn(wait));
        }
    }

    /// Waits for the server to exit.
    pub(crate) async fn wait(&self) {
        self.ended.notified().await;
    }
}

fn wait_for_end(postmaster: Pid, data: PathBuf) {
    // An error means that the postmaster has already exited.
    let Ok(process) = pidfd_open(postmaster, PidfdFlags::empty()) else { return };
    while poll(&mut [PollFd::new(&process, PollFlags::IN)], None) == Err(Errno::INTR) {}
    let limit = Instant::now() + CHILD_EXIT_TIMEOUT;
    while Instant::now() < limit && is_running(&data) {
        thread::sleep(POLL_INTERVAL);
    }
}
