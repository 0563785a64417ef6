//! Reverts changes to the roles and privileges that the nodes depend on.

use std::collections::BTreeSet;
use std::time::Duration;

use pg_replica_protocol::ids::NodeId;
use pg_replica_protocol::postgres::PostgresError;

use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::configuration::names::{DATABASES, REPLICATION_ROLE, TEMPLATE};
use crate::postgres::configuration::revocation::Revocation;
use crate::postgres::data_directory::roles::{Roles, restore_grants};
use crate::postgres::files::transient;
use crate::postgres::process::session::{LOCAL_TIMEOUT, Session, connect};

use super::ManagedServer;
use super::record_history::create_event_log;

/// The timeout for restoring privileges during maintenance. If it were short, every attempt would
/// fail on a slow host.
pub(super) const RESTORE_TIMEOUT: Duration = Duration::from_secs(10);

/// Restores the roles and their privileges on a primary; standbys receive them through replication.
/// `limit` is the timeout for restoring the privileges.
pub(super) async fn restore_access(
    server: &ManagedServer,
    client: &Session,
    limit: Duration,
) -> Result<(), PostgresError> {
    if client.row("select pg_is_in_recovery()", LOCAL_TIMEOUT).await?.is_true(0) {
        return Ok(());
    }
    Roles::of(server.instance()).restore(client).await?;
    if client.database() == DATABASES[0] {
        return Ok(restore_grants(client, limit).await?);
    }
    // The preferred database was unavailable when this session was opened. It may since have been
    // recreated without our grants. Log in again to reach the database that other members would
    // use.
    let client = connect(server.instance()).await?;
    if client.database() == TEMPLATE {
        return create_event_log(server).await;
    }
    Ok(restore_grants(&client, limit).await?)
}

/// Restores access on a new primary immediately, because its standbys need to connect before the
/// next maintenance run. A failure is only logged, because it must not prevent the server from
/// starting.
pub(super) async fn restore_access_now(server: &ManagedServer, client: &Session) {
    if let Err(why) = restore_access(server, client, LOCAL_TIMEOUT).await {
        tracing::warn!("could not check the roles that pg_replica needs: {why}; retrying in 10 s");
    }
}

/// Terminates sessions whose certificates would no longer be accepted. PostgreSQL exposes only the
/// first 63 bytes of a certificate's subject, and nothing reliable about its CA. Sessions that
/// cannot be verified are therefore terminated as well. A legitimate member simply reconnects.
pub(super) async fn end_revoked_sessions(
    instance: &PostgresInstance,
    client: &Session,
    members: &BTreeSet<NodeId>,
) -> Result<(), PostgresError> {
    const MEMBER: &str = "substring(ssl_client_dn from '/CN=(n[0-9]+)[.]')";
    let sessions = |condition: &str| {
        format!(
            "select pid from pg_stat_get_activity(null) \
             where usesysid = to_regrole('{REPLICATION_ROLE}') and {condition}"
        )
    };
    let members = Vec::from_iter(members.iter().map(ToString::to_string)).join(",");
    let of_former = sessions(&format!("{MEMBER} <> all('{{{members}}}')"));
    let mut ended = client.end_processes(&of_former).await?;
    let unnamed = format!("{MEMBER} is null");
    for (revocation, condition) in
        [(Revocation::Member, &*unnamed), (Revocation::Authority, "true")]
    {
        let Some(spared_before) = revocation.due(instance) else { continue };
        let unverifiable = sessions(condition);
        // Spare one synchronous standby until the others have reconnected, so that commits can
        // continue.
        let synchronous = "select pid from pg_stat_get_wal_senders() where sync_priority > 0";
        let one = format!("select min(pid) from ({unverifiable} intersect {synchronous}) as them");
        let (which, spared) = if let Some(session) = spared_before {
            (format!("= {session}"), None)
        } else {
            let spared = client.row(&one, LOCAL_TIMEOUT).await?.number(0);
            (format!("<> {}", spared.unwrap_or(0)), spared)
        };
        ended += client.end_processes(&format!("{unverifiable} and pid {which}")).await?;
        revocation.done(instance, spared).map_err(transient)?;
    }
    if ended > 0 {
        tracing::info!(
            "terminated {ended} {REPLICATION_ROLE} sessions because a member or a CA was removed"
        );
    }
    Ok(())
}

/// Any role with the REPLICATION attribute can occupy a member's slot.
pub(super) async fn evict_clients_from_member_slots(client: &Session) -> Result<(), PostgresError> {
    let query = format!(
        "select pid from pg_stat_get_activity(null) where backend_type = 'walsender' \
         and usesysid not in (to_regrole('{REPLICATION_ROLE}'), to_regrole(current_user)) \
         and pid in (select active_pid \
             from pg_get_replication_slots() where slot_name ~ '^pg_replica_n[0-9]+$')"
    );
    if client.end_processes(&query).await? > 0 {
        tracing::warn!("terminated a client session that was using a standby's replication slot");
    }
    Ok(())
}
