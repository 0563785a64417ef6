//! Applies the cluster-wide server parameters.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use pg_replica_protocol::control::runs_programs;
use pg_replica_protocol::diagnostic;
use pg_replica_protocol::diagnostic::{Diagnostic, ToDiagnostic};
use pg_replica_protocol::postgres::PostgresError;

use crate::postgres::configuration::parameters::{self, ClusterParameters, LIBRARIES};
use crate::postgres::files::transient;
use crate::postgres::process::postmaster::postmaster;
use crate::postgres::process::session::{LOCAL_TIMEOUT, Session, literal};
use crate::postgres::replication::user_slots;

use super::ManagedServer;

/// Validates and applies the cluster's parameters, and tracks which of them need a restart.
pub(super) struct ParameterManager {
    server: Arc<ManagedServer>,
    parameters: Mutex<ClusterParameters>,
}

impl ParameterManager {
    pub(super) fn new(server: Arc<ManagedServer>, values: BTreeMap<String, String>) -> Self {
        let parameters = ClusterParameters { values, ..ClusterParameters::default() };
        Self { server, parameters: Mutex::new(parameters) }
    }

    pub(super) fn current(&self) -> ClusterParameters {
        self.parameters.lock().clone()
    }

    pub(super) fn set_pending_restart(&self, names: Vec<String>) {
        self.parameters.lock().pending_restart = Some(names);
    }

    /// Records that the server failed to start with the `refused` parameters, and is running with
    /// the `proven` parameters instead.
    pub(super) fn note_fallback(
        &self,
        proven: BTreeMap<String, String>,
        refused: BTreeMap<String, String>,
        why: Diagnostic,
    ) {
        let mut current = self.parameters.lock();
        current.values = proven;
        current.refused = Some((refused, why));
    }

    /// Checks that PostgreSQL would accept these changes. A value of `None` resets a parameter to
    /// its default.
    pub(super) async fn check(
        &self,
        changes: &BTreeMap<String, Option<String>>,
    ) -> Result<(), Diagnostic> {
        let is_locked =
            |name: &&String| self.server.instance().restrict_commands && runs_programs(name);
        if let Some(name) = changes.keys().find(is_locked) {
            return Err(diagnostic!(
                "{} can run commands, and postgres.restrict_commands is enabled on this host; \
                 set the parameter in each host's configuration file instead",
                Diagnostic::public(name)
            ));
        }
        let new = changes.clone().into_iter();
        let new = new.filter_map(|(name, value)| Some((name, value?))).collect();
        parameters::check_libraries(self.server.instance(), &new).await?;
        let checked = parameters::acceptable(self.server.instance(), &new, &BTreeMap::new()).await;
        let (_, rejections) = checked.map_err(|why| why.to_diagnostic())?;
        if !rejections.is_empty() {
            return Err(diagnostic!("PostgreSQL rejects {}", Diagnostic::join(rejections, "; ")));
        }
        // Skip the remaining check if the server is down, so that its parameters can still be
        // corrected.
        let Ok(client) = self.server.session().await else { return Ok(()) };
        let own = user_slots::read(&client).await.unwrap_or_default();
        let needs_level = self.server.instance().installation.major() < 19;
        if needs_level {
            user_slots::check_parameters(&own, changes).map_err(Diagnostic::public)
        } else {
            Ok(())
        }
    }

    pub(super) async fn change(
        &self,
        wanted: &BTreeMap<String, String>,
    ) -> Result<(), PostgresError> {
        let instance = self.server.instance();
        // Report a failed start only once. If the same parameters are requested again, an operator
        // is retrying and may have fixed the host.
        let refused = self.parameters.lock().refused.take();
        if let Some((_, why)) = refused.filter(|(refused, _)| refused == wanted) {
            return Err(PostgresError::Permanent(why));
        }
        let previous = self.parameters.lock().values.clone();
        let (values, rejections) = parameters::acceptable(instance, wanted, &previous).await?;
        self.use_parameters(&values).await?;
        if rejections.is_empty() {
            return Ok(());
        }
        Err(PostgresError::Permanent(Diagnostic::join(rejections, "; ")))
    }

    async fn use_parameters(&self, values: &BTreeMap<String, String>) -> Result<(), PostgresError> {
        let instance = self.server.instance();
        parameters::save(instance, values).map_err(transient)?;
        let reload_id = self.server.change_settings(|_| {})?;
        let mut pending_restart = Vec::new();
        if postmaster(&instance.data).is_some() && !self.server.is_stuck_in_startup() {
            self.server.reloaded(reload_id).await?;
            let session = self.server.session().await?;
            pending_restart = self.query_pending_restart(&session).await?;
            // Invalid TLS or logging settings only produce a log message on reload, but they
            // prevent the server from starting.
            let risky = ["ssl", "log_destination", "log_directory", "log_filename"];
            let risky = values.keys().filter(|name| risky.iter().any(|it| name.starts_with(it)));
            let unproven: Vec<_> = risky.chain(&pending_restart).cloned().collect();
            parameters::save_proven(instance, values, &unproven).map_err(transient)?;
        }
        let values = values.clone();
        let pending_restart = Some(pending_restart);
        *self.parameters.lock() = ClusterParameters { values, pending_restart, refused: None };
        Ok(())
    }

    /// Rebuilds the list of parameters that require a restart. This is needed if the server was
    /// already running when the node started.
    pub(super) async fn rebuild_pending_restart(
        &self,
        client: &Session,
    ) -> Result<(), PostgresError> {
        if self.parameters.lock().pending_restart.is_none() {
            let pending = self.query_pending_restart(client).await?;
            // An operation may have stored a newer list meanwhile.
            self.parameters.lock().pending_restart.get_or_insert(pending);
        }
        Ok(())
    }

    async fn query_pending_restart(&self, client: &Session) -> Result<Vec<String>, PostgresError> {
        // The preload libraries are set on the command line, so PostgreSQL does not flag a change
        // to them. `unix_socket_directories` is also set on the command line. It is excluded here,
        // because a value in a file would not take effect even after a restart.
        let libraries = literal(&parameters::libraries(self.server.instance()).await?);
        let pending = format!(
            "select name from pg_show_all_settings() where pending_restart \
             and name != 'unix_socket_directories' \
             or (name = '{LIBRARIES}' and setting != {libraries}) order by name"
        );
        let rows = client.rows(&pending, LOCAL_TIMEOUT).await?;
        Ok(rows.iter().filter_map(|row| row.text(0).map(ToOwned::to_owned)).collect())
    }
}
