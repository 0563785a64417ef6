//! Taking back changes to the roles and grants that the nodes need.

use std::collections::BTreeSet;

use pg_replica_protocol::ids::NodeId;
use pg_replica_protocol::postgres::PostgresError;

use crate::postgres::configuration::names::{DATABASES, REPLICATION_ROLE, TEMPLATE};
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

    /// A removed member cannot log in any more, but it may still have a session.
    pub(super) async fn end_sessions_of_former_members(
        &self,
        client: &Session,
        members: &BTreeSet<NodeId>,
    ) -> Result<(), PostgresError> {
        let members = Vec::from_iter(members.iter().map(ToString::to_string)).join(",");
        let former = format!(
            "select pid from pg_stat_get_activity(null) \
             where usesysid = to_regrole('{REPLICATION_ROLE}') \
             and substring(ssl_client_dn from 'CN=(n[0-9]+)[.]') <> all('{{{members}}}')"
        );
        let ended = client.end_processes(&former).await?;
        if ended > 0 {
            tracing::info!("ended {ended} sessions of hosts that are not members any more");
        }
        Ok(())
    }

    /// For a server that has just become a primary: the standbys cannot wait for the next
    /// maintenance. A failure must not keep the server from starting.
    pub(super) async fn restore_access_at_once(&self, client: &Session) {
        if let Err(why) = self.restore_access(client).await {
            tracing::warn!("cannot check the roles that the nodes need: {why}; retrying in 10 s");
        }
    }
}
