//! Watching the files that others write: the user's configuration files, and the server log.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::Instant;

use crate::OsClock;
use crate::postgres::configuration::settings;
use crate::postgres::process::{server_log, server_messages};

use super::ManagedServer;
use super::restore_settings::restore_settings;

/// How often the user's files are read.
const FILES_INTERVAL: Duration = Duration::from_secs(2);
/// How often the size of the logs is checked on a small disk. Clients can add tens of MB in this
/// time. With ample space, [`FILES_INTERVAL`] is enough.
const LOG_INTERVAL: Duration = Duration::from_millis(200);
/// The shortest time between two warnings that the server log was emptied.
const WARNING_INTERVAL: Duration = Duration::from_mins(10);

/// Runs for as long as the node does, so that `status` names a broken file before it matters.
pub(super) async fn watch_user_files(server: Arc<ManagedServer>) {
    loop {
        OsClock.tick(FILES_INTERVAL).await;
        drop(server.broken_file_now().await);
        // With `primary_conninfo` on all standbys, commits would wait for the next maintenance.
        let own = server.clone();
        let is_altered = spawn_blocking(move || settings::is_altered(own.instance())).await;
        if is_altered.unwrap_or_default()
            && let Ok(client) = server.session().await
        {
            drop(restore_settings(&server, &client).await);
        }
    }
}

/// Runs for as long as the node does, and keeps the server log from filling its disk.
pub(super) async fn watch_server_log(server: Arc<ManagedServer>) {
    let mut warned_at: Option<Instant> = None;
    loop {
        wait_for_log_check(&server).await;
        let own = server.clone();
        let cap = move || {
            // The server goes on writing to a log that somebody has renamed or deleted.
            let open = own.own_server().map(|it| format!("/proc/{}/fd/2", it.pid.as_raw_nonzero()));
            let log = open.map_or_else(|| own.instance().server_log(), PathBuf::from);
            server_log::cap(own.instance(), &log)
        };
        let was_emptied = matches!(spawn_blocking(cap).await, Ok(Ok(true)));
        if was_emptied && warned_at.is_none_or(|at| at.elapsed() > WARNING_INTERVAL) {
            warned_at = Some(Instant::now());
            tracing::warn!(
                "emptied {}, so that it does not fill its disk; postgres.log.1 has its last \
                 lines, which show who writes so much",
                server.instance().server_log().display()
            );
        }
    }
}

/// Does the same for the logging collector's files, and for the node's copy of some messages.
pub(super) async fn watch_other_logs(server: Arc<ManagedServer>) {
    let mut warned_at: Option<Instant> = None;
    loop {
        wait_for_log_check(&server).await;
        let own = server.clone();
        let cap = move || {
            // The file is missing until the server's first start.
            let _ = server_messages::cap(own.instance());
            server_log::cap_directory(own.instance())
        };
        let has_discarded = matches!(spawn_blocking(cap).await, Ok(Ok(true)));
        if has_discarded && warned_at.is_none_or(|at| at.elapsed() > WARNING_INTERVAL) {
            warned_at = Some(Instant::now());
            tracing::warn!(
                "discarded the oldest logs in {} to keep them from filling the disk; to keep \
                 all logs, set the parameter log_directory",
                server.instance().log_directory().display()
            );
        }
    }
}

async fn wait_for_log_check(server: &Arc<ManagedServer>) {
    let own = server.clone();
    let is_ample = spawn_blocking(move || server_log::has_ample_space(own.instance())).await;
    OsClock.tick(if is_ample.unwrap_or_default() { FILES_INTERVAL } else { LOG_INTERVAL }).await;
}
