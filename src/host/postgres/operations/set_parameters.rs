//! Setting the server parameters that the cluster has chosen.

use std::collections::BTreeMap;

use pg_replica_protocol::postgres::PostgresError;

use crate::postgres::configuration::parameters::{self, ClusterParameters, LIBRARIES};
use crate::postgres::files::transient;
use crate::postgres::process::postmaster::postmaster;
use crate::postgres::process::session::{LOCAL_TIMEOUT, connect, literal};

use super::{OsPostgres, lock};

impl OsPostgres {
    pub(in crate::postgres) async fn change_parameters(
        &self,
        values: &BTreeMap<String, String>,
    ) -> Result<(), PostgresError> {
        let instance = self.instance();
        parameters::check(instance, values).await?;
        parameters::save(instance, values).map_err(transient)?;
        let reload_id = self.change_settings(|_| {})?;
        let mut pending_restart = Vec::new();
        if postmaster(&instance.data).is_some() && !self.is_stuck_in_startup() {
            self.reloaded(reload_id).await?;
            pending_restart = self.query_pending_restart().await?;
        }
        let values = values.clone();
        *lock(&self.0.parameters) = ClusterParameters { values, pending_restart };
        Ok(())
    }

    async fn query_pending_restart(&self) -> Result<Vec<String>, PostgresError> {
        // The libraries are set on the command line, so PostgreSQL does not notice a change.
        let libraries = literal(&parameters::libraries(self.instance()).await?);
        let pending = format!(
            "select name from pg_settings where pending_restart \
             or (name = '{LIBRARIES}' and setting != {libraries}) order by name"
        );
        let rows = connect(self.instance()).await?.rows(&pending, LOCAL_TIMEOUT).await?;
        Ok(rows.iter().filter_map(|row| row.text(0).map(ToOwned::to_owned)).collect())
    }
}
