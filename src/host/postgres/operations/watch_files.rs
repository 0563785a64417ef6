//! Monitors files that the node does not control: the user's configuration files and the server
//! logs.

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
/// How often log sizes are checked when disk space is low. Clients can generate tens of MB of log
/// output in this time. With ample space, [`FILES_INTERVAL`] is enough.
const LOG_INTERVAL: Duration = Duration::from_millis(200);
/// The minimum interval between warnings about discarded logs.
const WARNING_INTERVAL: Duration = Duration::from_mins(10);

/// Polls the configuration files, so that `status` reports an invalid one before it causes trouble.
pub(super) async fn watch_user_files(server: Arc<ManagedServer>) {
    loop {
        OsClock.tick(FILES_INTERVAL).await;
        drop(server.broken_file_now().await);
        // Revert `ALTER SYSTEM` promptly. Otherwise, changing `primary_conninfo` on all standbys
        // would stall commits until the next maintenance run.
        let own = server.clone();
        let is_altered = spawn_blocking(move || settings::is_altered(own.instance())).await;
        if is_altered.unwrap_or_default()
            && let Ok(client) = server.session().await
        {
            drop(restore_settings(&server, &client).await);
        }
    }
}

/// Keeps the server log from filling its disk.
pub(super) async fn watch_server_log(server: Arc<ManagedServer>) {
    let mut warned_at: Option<Instant> = None;
    loop {
        wait_for_log_check(&server).await;
        let own = server.clone();
        let cap = move || {
            // Go through the file descriptor, because the server keeps writing to a renamed or
            // deleted log.
            let open = own.own_server().map(|it| format!("/proc/{}/fd/2", it.pid.as_raw_nonzero()));
            let log = open.map_or_else(|| own.instance().server_log(), PathBuf::from);
            server_log::cap(own.instance(), &log)
        };
        let was_emptied = matches!(spawn_blocking(cap).await, Ok(Ok(true)));
        if was_emptied && warned_at.is_none_or(|at| at.elapsed() > WARNING_INTERVAL) {
            warned_at = Some(Instant::now());
            tracing::warn!(
                "truncated {} to keep it from filling the disk; to see what was flooding the log, \
                 check the lines saved in postgres.log.1",
                server.instance().server_log().display()
            );
        }
    }
}

/// Limits the size of the logging collector's files and of `postgres.messages`.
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
