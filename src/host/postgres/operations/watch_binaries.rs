//! Detects that a package update has replaced the running server's binaries.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::OsClock;
use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::files::briefly_blocking;
use crate::postgres::process::postmaster::postmaster;

use parking_lot::Mutex;

use super::ManagedServer;

/// The polling interval. It must be short enough for `apt upgrade && pg_replica restart --pending`
/// to work. The second command waits two seconds for the new binaries to be detected.
const INTERVAL: Duration = Duration::from_secs(1);

/// Polls the files that the postmaster has mapped.
pub(super) struct BinaryWatcher {
    server: Arc<ManagedServer>,
    /// The path of a binary or library that was replaced after the server loaded it.
    replaced: Mutex<Option<String>>,
}

impl BinaryWatcher {
    pub(super) fn new(server: Arc<ManagedServer>) -> Self {
        Self { server, replaced: Mutex::default() }
    }

    pub(super) fn replaced(&self) -> Option<String> {
        self.replaced.lock().clone()
    }

    pub(super) fn note_restart(&self) {
        *self.replaced.lock() = None;
    }

    /// Runs until the node exits.
    pub(super) async fn watch(self: Arc<Self>) {
        loop {
            OsClock.tick(INTERVAL).await;
            let server = self.server.clone();
            let replaced = briefly_blocking(move || Ok(replaced_binary(server.instance()))).await;
            *self.replaced.lock() = replaced.unwrap_or_default();
        }
    }
}

/// Finds a binary that was replaced while the server was running. The kernel marks such a file as
/// deleted in the process's memory map.
fn replaced_binary(instance: &PostgresInstance) -> Option<String> {
    let pid = postmaster(&instance.data)?.pid;
    let maps = fs::read_to_string(format!("/proc/{pid}/maps")).ok()?;
    let code = maps.lines().filter(|line| line.split(' ').nth(1) == Some("r-xp"));
    let deleted = code.filter_map(|line| line.strip_suffix(" (deleted)"));
    let mut files = deleted.filter_map(|line| Some(Path::new(&line[line.find('/')?..])));
    // System libraries are left to tools such as needrestart.
    let is_of_postgres = |file: &&Path| {
        let libraries = instance.installation.library_directory();
        file.ends_with("postgres") || libraries.is_some_and(|it| file.starts_with(it))
    };
    files.find(is_of_postgres).map(|file| file.display().to_string())
}
