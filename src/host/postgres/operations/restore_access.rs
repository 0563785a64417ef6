//! Taking back changes to the roles and grants that the nodes need.

use pg_replica_protocol::postgres::PostgresError;

use crate::postgres::configuration::names::{DATABASES, TEMPLATE};
use crate::postgres::data_directory::roles::restore_grants;
use crate::postgres::process::session::{LOCAL_TIMEOUT, Session, connect};

use super::OsPostgres;

impl OsPostgres {
    /// Does nothing on a standby, which gets the changes by replication.
    pub(super) async fn restore_access(&self, client: &Session) -> Result<(), PostgresError> {
        if client.row("select pg_is_in_recovery()", LOCAL_TIMEOUT).await?.is_true(0) {
            return Ok(());
        }
        self.0.roles.restore(client).await?;
        if client.database() == DATABASES[0] {
            return Ok(restore_grants(client).await?);
        }
        // The first database was gone, and may be back without the grants. A new login finds the
        // database that the members would find.
        let client = connect(self.instance()).await?;
        if client.database() == TEMPLATE {
            return self.create_event_log().await;
        }
        Ok(restore_grants(&client).await?)
    }

    /// For a server that has just become a primary: the standbys cannot wait for the next
    /// maintenance. A failure must not keep the server from starting.
    pub(super) async fn restore_access_at_once(&self, client: &Session) {
        if let Err(why) = self.restore_access(client).await {
            tracing::warn!("cannot check the roles that the nodes need: {why}; retrying in 10 s");
        }
    }
}
