//! Notices at once when PostgreSQL ends, even if an earlier node process started it.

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

/// The other processes end a few milliseconds after the postmaster, and may serve clients until
/// then.
const CHILD_EXIT_TIMEOUT: Duration = Duration::from_secs(1);

/// Watches the server that was observed last.
#[derive(Default)]
pub(crate) struct ServerEnd {
    ended: Arc<Notify>,
    /// The run of the server that a thread waits for.
    watched_run: Mutex<String>,
}

impl ServerEnd {
    /// From now on, this server is watched.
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
            // If the thread cannot be started, the next observation shows the end.
            drop(thread::Builder::new().name("server-end".to_owned()).spawn(wait));
        }
    }

    /// Waits for the end of the server.
    pub(crate) async fn wait(&self) {
        self.ended.notified().await;
    }
}

fn wait_for_end(postmaster: Pid, data: PathBuf) {
    // An error means that it has ended already.
    let Ok(process) = pidfd_open(postmaster, PidfdFlags::empty()) else { return };
    while poll(&mut [PollFd::new(&process, PollFlags::IN)], None) == Err(Errno::INTR) {}
    let limit = Instant::now() + CHILD_EXIT_TIMEOUT;
    while Instant::now() < limit && is_running(&data) {
        thread::sleep(POLL_INTERVAL);
    }
}
