//! Setting the server parameters that the cluster has chosen.

use std::collections::BTreeMap;

use pg_replica_protocol::diagnostic::{Diagnostic, ToDiagnostic};
use pg_replica_protocol::postgres::{PostgresError, StartMode};

use crate::postgres::configuration::parameters::{self, ClusterParameters, LIBRARIES};
use crate::postgres::files::transient;
use crate::postgres::process::postmaster::postmaster;
use crate::postgres::process::server::ServerStartError;
use crate::postgres::process::session::{LOCAL_TIMEOUT, Session, literal};

use super::OsPostgres;

impl OsPostgres {
    pub(in crate::postgres) async fn change_parameters(
        &self,
        wanted: &BTreeMap<String, String>,
    ) -> Result<(), PostgresError> {
        let instance = self.instance();
        // It is told once. A second call comes from an operator, who may have repaired the host.
        let refused = self.0.parameters.lock().refused.take();
        if let Some((_, why)) = refused.filter(|(refused, _)| refused == wanted) {
            return Err(PostgresError::Permanent(why));
        }
        let previous = self.0.parameters.lock().values.clone();
        let (values, rejections) = parameters::acceptable(instance, wanted, &previous).await?;
        self.use_parameters(&values).await?;
        if rejections.is_empty() {
            return Ok(());
        }
        Err(PostgresError::Permanent(Diagnostic::join(rejections, "; ")))
    }

    async fn use_parameters(&self, values: &BTreeMap<String, String>) -> Result<(), PostgresError> {
        let instance = self.instance();
        parameters::save(instance, values).map_err(transient)?;
        let reload_id = self.change_settings(|_| {})?;
        let mut pending_restart = Vec::new();
        if postmaster(&instance.data).is_some() && !self.is_stuck_in_startup() {
            self.reloaded(reload_id).await?;
            let session = self.session().await?;
            pending_restart = self.query_pending_restart(&session).await?;
            // A reload only logs that TLS or a log file cannot be set up, but a start fails.
            let risky = ["ssl", "log_destination", "log_directory", "log_filename"];
            let risky = values.keys().filter(|name| risky.iter().any(|it| name.starts_with(it)));
            let unproven: Vec<_> = risky.chain(&pending_restart).cloned().collect();
            parameters::save_proven(instance, values, &unproven).map_err(transient)?;
        }
        let (values, pending_restart) = (values.clone(), Some(pending_restart));
        *self.0.parameters.lock() = ClusterParameters { values, pending_restart, refused: None };
        Ok(())
    }

    /// Starts the server. If it does not start with new parameters, for example because this host
    /// has too little memory for them, it starts with those that it last ran with.
    pub(in crate::postgres) async fn start_with_any_parameters(
        &self,
        mode: &StartMode,
    ) -> Result<(), PostgresError> {
        let instance = self.instance();
        let wanted = self.0.parameters.lock().values.clone();
        // A cancelled start may have left the proven ones there.
        parameters::save(instance, &wanted).map_err(transient)?;
        let Err(why) = self.start_server(mode, None).await else {
            return parameters::save_proven(instance, &wanted, &[]).map_err(transient);
        };
        let proven = parameters::load_proven(instance).map_err(transient)?;
        let why = match why {
            ServerStartError::Exited(why) if proven != wanted => why,
            ServerStartError::Exited(why) | ServerStartError::Other(why) => return Err(why),
        };
        parameters::save(instance, &proven).map_err(transient)?;
        self.start_server(mode, None).await?;
        let mut present = self.0.parameters.lock();
        present.values = proven;
        present.refused = Some((wanted, why.to_diagnostic()));
        Ok(())
    }

    /// After the node's start, asks a server that was already running for its pending parameters.
    pub(super) async fn recall_pending_restart(
        &self,
        client: &Session,
    ) -> Result<(), PostgresError> {
        if self.0.parameters.lock().pending_restart.is_none() {
            let pending = self.query_pending_restart(client).await?;
            // An operation may have stored a newer list meanwhile.
            self.0.parameters.lock().pending_restart.get_or_insert(pending);
        }
        Ok(())
    }

    async fn query_pending_restart(&self, client: &Session) -> Result<Vec<String>, PostgresError> {
        // The libraries are set on the command line, so PostgreSQL does not notice a change. So
        // are the socket directories, and another value in a file never takes effect.
        let libraries = literal(&parameters::libraries(self.instance()).await?);
        let pending = format!(
            "select name from pg_show_all_settings() where pending_restart \
             and name != 'unix_socket_directories' \
             or (name = '{LIBRARIES}' and setting != {libraries}) order by name"
        );
        let rows = client.rows(&pending, LOCAL_TIMEOUT).await?;
        Ok(rows.iter().filter_map(|row| row.text(0).map(ToOwned::to_owned)).collect())
    }
}
