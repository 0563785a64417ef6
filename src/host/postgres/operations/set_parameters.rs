//! Setting the server parameters that the cluster has chosen.

use std::collections::BTreeMap;

use pg_replica_protocol::control::HIDDEN_VALUE;
use pg_replica_protocol::postgres::{PostgresError, StartMode};

use crate::postgres::configuration::parameters::{self, ClusterParameters, LIBRARIES};
use crate::postgres::files::transient;
use crate::postgres::process::postmaster::postmaster;
use crate::postgres::process::server::ENDED_DURING_START;
use crate::postgres::process::session::{LOCAL_TIMEOUT, literal};

use super::OsPostgres;

impl OsPostgres {
    pub(in crate::postgres) async fn change_parameters(
        &self,
        values: &BTreeMap<String, String>,
    ) -> Result<(), PostgresError> {
        let instance = self.instance();
        // It is told once. A second call comes from an operator, who may have repaired the host.
        let refused = self.0.parameters.lock().refused.take();
        if let Some((_, why)) = refused.filter(|(refused, _)| refused == values) {
            return Err(PostgresError::Permanent(why));
        }
        let allowed = parameters::allowed(instance, values.clone());
        parameters::check(instance, &allowed).await?;
        parameters::check_libraries(instance, &allowed).await.map_err(PostgresError::Permanent)?;
        parameters::save(instance, values).map_err(transient)?;
        let reload_id = self.change_settings(|_| {})?;
        let mut pending_restart = Vec::new();
        if postmaster(&instance.data).is_some() && !self.is_stuck_in_startup() {
            self.reloaded(reload_id).await?;
            pending_restart = self.query_pending_restart().await?;
            // A reload only logs that TLS cannot be set up, but a start fails.
            let of_tls = values.keys().filter(|name| name.starts_with("ssl"));
            let unproven: Vec<_> = of_tls.chain(&pending_restart).cloned().collect();
            parameters::save_proven(instance, values, &unproven).map_err(transient)?;
        }
        let values = values.clone();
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
        if proven == wanted || !why.to_string().contains(ENDED_DURING_START) {
            return Err(why);
        }
        parameters::save(instance, &proven).map_err(transient)?;
        self.start_server(mode, None).await?;
        let mut present = self.0.parameters.lock();
        present.values = proven;
        let why = wanted.values().fold(why.to_string(), |why, value| without(value, &why));
        present.refused = Some((wanted, why));
        Ok(())
    }

    async fn query_pending_restart(&self) -> Result<Vec<String>, PostgresError> {
        // The libraries are set on the command line, so PostgreSQL does not notice a change. So
        // are the socket folders, and another value in a file never takes effect.
        let libraries = literal(&parameters::libraries(self.instance()).await?);
        let pending = format!(
            "select name from pg_show_all_settings() where pending_restart \
             and name != 'unix_socket_directories' \
             or (name = '{LIBRARIES}' and setting != {libraries}) order by name"
        );
        let rows = self.session().await?.rows(&pending, LOCAL_TIMEOUT).await?;
        Ok(rows.iter().filter_map(|row| row.text(0).map(ToOwned::to_owned)).collect())
    }
}

/// Everybody may read the error in the status. It may quote the value, or one item of a list.
fn without(value: &str, why: &str) -> String {
    let items = value.split(',').map(|item| item.trim_matches([' ', '"']));
    // Shorter ones, such as `on`, are also parts of other words.
    let why = why.replace(&format!("\"{value}\""), HIDDEN_VALUE);
    items.filter(|item| item.len() > 3).fold(why, |why, item| why.replace(item, HIDDEN_VALUE))
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_error_of_a_start_shows_no_item_of_a_value() {
        let shown = super::without("on, secret", "not one \"/lib/secret.so\": /lib/secret.so");
        assert_eq!(shown, "not one \"/lib/(hidden).so\": /lib/(hidden).so");
    }
}
