//! Accepting and rejecting client connections.

use pg_replica_protocol::diagnostic;
use pg_replica_protocol::postgres::PostgresError;

use crate::postgres::configuration::names::NODE_ROLE;
use crate::postgres::configuration::settings::ServerSettings;
use crate::postgres::process::client_processes;
use crate::postgres::process::session::{
    LOCAL_TIMEOUT, LentSession, Session, make_room, wait_for_postmaster,
};

use super::OsPostgres;

impl OsPostgres {
    pub(in crate::postgres) async fn allow_clients(&self) -> Result<(), PostgresError> {
        let reload_id = self.change_settings(|settings| settings.accepts_clients = true)?;
        self.check_hba(&*self.reloaded(reload_id).await?).await
    }

    /// Closes the server to clients before a promotion whose commits will wait for standbys.
    /// Otherwise clients that are connected could read rows that no standby has confirmed.
    pub(super) async fn reject_clients(&self) -> Result<LentSession, PostgresError> {
        // The change of the synchronous standbys has rejected them already, except after a failure.
        let ServerSettings { accepts_clients, reload_id, .. } = *self.0.settings.lock();
        let reload_id = if accepts_clients {
            self.change_settings(|settings| settings.accepts_clients = false)?
        } else {
            reload_id
        };
        let client = self.reloaded(reload_id).await?;
        end_client_sessions(&client).await?;
        // The other standbys need slots now. Logins that are ended here cannot begin again.
        make_room(&self.instance().data).await;
        Ok(client)
    }

    /// Runs a step of a failover on a standby. If it fails because of clients, they are shut out,
    /// so that the next attempt succeeds. Following a primary, or becoming one, lets them in again.
    pub(in crate::postgres) async fn despite_clients<T>(
        &self,
        step: impl Future<Output = Result<T, PostgresError>>,
    ) -> Result<T, PostgresError> {
        let why = match step.await {
            Ok(done) => return Ok(done),
            Err(why) => why,
        };
        let text = why.to_string();
        let is_by_clients = text.contains("lock timeout") || text.contains("out of shared memory");
        if is_by_clients && self.instance().data.join("standby.signal").exists() {
            self.change_settings(|settings| settings.accepts_clients = false)?;
            // Without an answer, clients may connect for a moment longer.
            let _ = wait_for_postmaster(self.instance()).await;
            let ended = client_processes::end_all(&self.instance().data).await;
            tracing::warn!("ended {ended} sessions of clients, which blocked the node: {why}");
        }
        Err(why)
    }

    /// PostgreSQL keeps using the previous `hba.conf`, which rejects clients, if a line of the new
    /// one is invalid.
    async fn check_hba(&self, client: &Session) -> Result<(), PostgresError> {
        const ERRORS: &str =
            "select line_number, error from pg_hba_file_rules() where error is not null";
        let errors = client.rows(ERRORS, LOCAL_TIMEOUT).await?;
        let Some(first) = errors.first() else { return Ok(()) };
        let [line, why] = [0, 1].map(|column| first.text(column).unwrap_or_default());
        Err(PostgresError::Transient(diagnostic!(
            "PostgreSQL still rejects clients, because line {} of {} is invalid ({}): \
             correct the rule at its source, which `pg_replica config hba` shows",
            line,
            self.instance().hba_file().display(),
            why
        )))
    }
}

pub(super) async fn end_client_sessions(client: &Session) -> Result<(), PostgresError> {
    // A session that is still being authenticated has no role.
    let terminate = format!(
        "select pg_terminate_backend(pid) from pg_stat_get_activity(null) \
         where backend_type = 'client backend' \
         and usesysid is distinct from coalesce(to_regrole('{NODE_ROLE}')::oid, 0)"
    );
    Ok(client.execute(&terminate, LOCAL_TIMEOUT).await?)
}
