//! Controls whether PostgreSQL accepts client connections.

use pg_replica_protocol::diagnostic;
use pg_replica_protocol::postgres::PostgresError;

use crate::postgres::configuration::settings::ServerSettings;
use crate::postgres::process::postmaster::terminate_silent_connections;
use crate::postgres::process::session::LOCAL_TIMEOUT;

use super::ManagedServer;

pub(super) async fn allow_clients(server: &ManagedServer) -> Result<(), PostgresError> {
    let reload_id = server.change_settings(|settings| settings.accepts_clients = true)?;
    server.reloaded(reload_id).await?;
    check_hba(server).await
}

/// Closes the server to clients before it is promoted with synchronous replication. Connected
/// clients could otherwise read rows that no standby has confirmed.
pub(super) async fn reject_clients(server: &ManagedServer) -> Result<(), PostgresError> {
    // Setting the synchronous standbys normally closes the server to clients, but that step may
    // have failed.
    let ServerSettings { accepts_clients, reload_id, .. } = *server.settings();
    let reload_id = if accepts_clients {
        server.change_settings(|settings| settings.accepts_clients = false)?
    } else {
        reload_id
    };
    server.reloaded(reload_id).await?;
    server.observer().terminate_client_backends().await?;
    // The other standbys are about to connect.
    terminate_silent_connections(&server.instance().data);
    Ok(())
}

/// If the new `hba.conf` has an invalid line, PostgreSQL keeps using the previous version, which
/// rejects clients. This check can block on catalog locks. If it does, we can safely skip it,
/// because the rules were validated before they were written.
async fn check_hba(server: &ManagedServer) -> Result<(), PostgresError> {
    const ERRORS: &str =
        "select line_number, error from pg_hba_file_rules() where error is not null";
    let Ok(session) = server.session().await else { return Ok(()) };
    let errors = session.rows(ERRORS, LOCAL_TIMEOUT).await.unwrap_or_default();
    let Some(first) = errors.first() else { return Ok(()) };
    let line = first.text(0).unwrap_or_default();
    let why = first.text(1).unwrap_or_default();
    Err(PostgresError::Transient(diagnostic!(
        "PostgreSQL is still rejecting clients because line {} of {} is invalid ({}); run \
         `pg_replica config hba` to see where the rule is defined, and correct it there",
        line,
        server.instance().hba_file().display(),
        why
    )))
}
