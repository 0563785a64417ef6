//! Watching the files that others write: the user's configuration files.

use std::time::Duration;

use pg_replica_protocol::postgres::PostgresError;
use tokio::time::sleep;

use crate::postgres::configuration::user_files::{self, BrokenFile, UserFile};
use crate::postgres::files::{blocking, transient};
use crate::postgres::process::postmaster::{Postmaster, postmaster};
use crate::postgres::process::server;

use super::OsPostgres;

/// How often the user's files are read.
const FILES_INTERVAL: Duration = Duration::from_secs(2);

impl OsPostgres {
    /// Runs for as long as the node does, so that `status` names a broken file before it matters.
    pub async fn watch_user_files(self) {
        loop {
            sleep(FILES_INTERVAL).await;
            drop(self.broken_file_now().await);
        }
    }

    /// While the server is down, a rewind or a base backup may be replacing the files.
    pub(in crate::postgres) async fn broken_file_now(&self) -> Option<String> {
        self.own_server().await?;
        self.check_user_files().await.ok()?.first().map(BrokenFile::sentence)
    }

    /// Makes sure that no file of the user's prevents the next start or reload.
    pub(super) async fn use_good_files(&self) -> Result<(), PostgresError> {
        if self.check_user_files().await?.iter().any(|it| it.file == UserFile::AlterSystem) {
            user_files::restore_alter_system(self.instance()).map_err(transient)?;
        }
        Ok(())
    }

    async fn check_user_files(&self) -> Result<Vec<BrokenFile>, PostgresError> {
        let _alone = self.0.checking_files.lock().await;
        let broken = user_files::check(self.instance()).await.map_err(|why| {
            PostgresError::Transient(format!("cannot check the configuration files: {why}"))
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
    async fn own_server(&self) -> Option<Postmaster> {
        let state = self.0.clone();
        let find = move || Ok(postmaster(&state.instance.data));
        blocking(find).await.ok()?.filter(|_| self.0.lease_file.is_open())
    }
}
