//! Watching the files that others write: the user's configuration files, and the server log.

use std::path::PathBuf;
use std::time::Duration;

use pg_replica_node::api::HbaRule;
use pg_replica_protocol::diagnostic;
use pg_replica_protocol::diagnostic::Diagnostic;
use pg_replica_protocol::postgres::PostgresError;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use crate::OsClock;
use crate::postgres::configuration::user_files::{self, BrokenFile, UserFile};
use crate::postgres::configuration::{hba, settings};
use crate::postgres::files::{blocking, briefly_blocking, transient};
use crate::postgres::process::postmaster::{Postmaster, postmaster};
use crate::postgres::process::{server, server_log, server_messages};

use super::OsPostgres;

/// How often the user's files are read.
const FILES_INTERVAL: Duration = Duration::from_secs(2);
/// How often the size of the logs is checked on a small disk. Clients can add tens of MB in this
/// time. With ample space, [`FILES_INTERVAL`] is enough.
const LOG_INTERVAL: Duration = Duration::from_millis(200);
/// The shortest time between two warnings that the server log was emptied.
const WARNING_INTERVAL: Duration = Duration::from_mins(10);

impl OsPostgres {
    /// Runs for as long as the node does, so that `status` names a broken file before it matters.
    pub async fn watch_user_files(self) {
        loop {
            OsClock.tick(FILES_INTERVAL).await;
            drop(self.broken_file_now().await);
            // With `primary_conninfo` on all standbys, commits would wait for the next maintenance.
            let own = self.clone();
            let is_altered = spawn_blocking(move || settings::is_altered(own.instance())).await;
            if is_altered.unwrap_or_default()
                && let Ok(client) = self.session().await
            {
                drop(self.restore_settings(&client).await);
            }
        }
    }

    /// Runs for as long as the node does, and keeps the server log from filling its disk.
    pub async fn watch_server_log(self) {
        let mut warned_at: Option<Instant> = None;
        loop {
            self.wait_for_log_check().await;
            let own = self.clone();
            let cap = move || {
                // The server goes on writing to a log that somebody has renamed or deleted.
                let open =
                    own.own_server().map(|it| format!("/proc/{}/fd/2", it.pid.as_raw_nonzero()));
                let log = open.map_or_else(|| own.instance().server_log(), PathBuf::from);
                server_log::cap(own.instance(), &log)
            };
            let was_emptied = matches!(spawn_blocking(cap).await, Ok(Ok(true)));
            if was_emptied && warned_at.is_none_or(|at| at.elapsed() > WARNING_INTERVAL) {
                warned_at = Some(Instant::now());
                tracing::warn!(
                    "emptied {}, so that it does not fill its disk; postgres.log.1 has its last \
                     lines, which show who writes so much",
                    self.instance().server_log().display()
                );
            }
        }
    }

    /// Does the same for the logging collector's files, and for the node's copy of some messages.
    pub async fn watch_other_logs(self) {
        let mut warned_at: Option<Instant> = None;
        loop {
            self.wait_for_log_check().await;
            let own = self.clone();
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
                    self.instance().log_directory().display()
                );
            }
        }
    }

    async fn wait_for_log_check(&self) {
        let own = self.clone();
        let is_ample = spawn_blocking(move || server_log::has_ample_space(own.instance())).await;
        OsClock
            .tick(if is_ample.unwrap_or_default() { FILES_INTERVAL } else { LOG_INTERVAL })
            .await;
    }

    /// Fails if this host cannot use these rules in the cluster's setting `hba`.
    pub async fn check_rules(&self, rules: &[String]) -> Result<(), Diagnostic> {
        if self.instance().locks_programs && !rules.is_empty() {
            return Err(
                "this host has postgres.restrict_commands; write the rules into postgres.hba \
                        in the configuration file of each host"
                    .into(),
            );
        }
        user_files::check_rules(self.instance(), rules).await
    }

    /// The client access rules that this member's server was last given.
    pub async fn hba_rules(&self) -> Result<Vec<HbaRule>, String> {
        let own = self.clone();
        let rules = blocking(move || hba::client_rules(own.instance())).await;
        rules.map_err(|why| format!("cannot read the access rules: {why}"))
    }

    /// Whether these rules differ from those that [`Self::use_hba`] has kept.
    pub async fn lacks_hba(&self, rules: &[String]) -> bool {
        let own = self.clone();
        let kept =
            briefly_blocking(move || own.instance().read_text(&own.instance().cluster_hba_file()));
        kept.await.is_ok_and(|kept| kept != rules.join("\n"))
    }

    /// Keeps the cluster's setting `hba` for the next start. Returns whether a server has it now.
    pub async fn use_hba(&self, rules: &[String]) -> Result<bool, PostgresError> {
        let (own, text) = (self.clone(), rules.join("\n"));
        let write = move || {
            own.instance().write_if_changed(&own.instance().cluster_hba_file(), &text)?;
            Ok(own.own_server().is_some())
        };
        let runs = blocking(write).await.map_err(transient)?;
        if runs {
            self.check_user_files().await?;
            self.write_settings_again()?;
        }
        Ok(runs)
    }

    /// While the server is down, a rewind or a base backup may be replacing the files.
    pub(in crate::postgres) async fn broken_file_now(&self) -> Option<Diagnostic> {
        let own = self.clone();
        spawn_blocking(move || own.own_server()).await.ok()??;
        self.check_user_files().await.ok()?.first().map(BrokenFile::sentence)
    }

    /// Makes sure that no file of the user's prevents the next start or reload.
    pub(super) async fn use_good_files(&self) -> Result<(), PostgresError> {
        if self.check_user_files().await?.iter().any(|it| it.file == UserFile::AlterSystem) {
            // PostgreSQL always reads this file, so the good copy has to take its place.
            let reverted = user_files::revert(self.instance(), UserFile::AlterSystem);
            if let Some(warning) = reverted.map_err(transient)? {
                tracing::warn!("{warning}");
            }
        }
        Ok(())
    }

    async fn check_user_files(&self) -> Result<Vec<BrokenFile>, PostgresError> {
        let _alone = self.0.checking_files.lock().await;
        // Boxed, because nearly every operation contains this future.
        let broken = Box::pin(user_files::check(self.instance())).await.map_err(|why| {
            PostgresError::Transient(diagnostic!("cannot check the configuration files: {}", why))
        })?;
        let before = std::mem::replace(&mut *self.0.broken_files.lock(), broken.clone());
        for new in broken.iter().filter(|new| before.iter().all(|it| it.place != new.place)) {
            let (name, BrokenFile { place, why, .. }) = (new.file.name(), new);
            tracing::warn!("{place}: {why}; using the last good version of {name} instead");
        }
        if user_files::write_config_file(self.instance(), &broken).map_err(transient)? {
            server::reload(&self.instance().data);
        }
        Ok(broken)
    }

    /// The running server, if a node has started it.
    fn own_server(&self) -> Option<Postmaster> {
        postmaster(&self.instance().data).filter(|_| self.0.lease_file.is_open())
    }
}
