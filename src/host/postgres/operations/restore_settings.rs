//! Reverts changes to settings that the node manages. This covers `ALTER SYSTEM`, configuration
//! files, and overrides for a role, database or subscription.

use pg_replica_protocol::postgres::PostgresError;

use crate::postgres::configuration::settings;
use crate::postgres::files::transient;
use crate::postgres::process::session::{LOCAL_TIMEOUT, Session, SessionError, literal};

use super::ManagedServer;

/// Restores the managed settings, and logs each override with a hint on what to do instead.
pub(super) async fn restore_settings(
    server: &ManagedServer,
    client: &Session,
) -> Result<(), PostgresError> {
    let managed = settings::managed_names(server.instance()).map_err(transient)?;
    let names: Vec<String> = managed.iter().map(|name| literal(name)).collect();
    // Find any entries that override managed parameters. PostgreSQL reads such entries after
    // `pg_replica.conf`.
    let changed = format!(
        "select name, setting, regexp_replace(sourcefile, '.*/', '') \
         from pg_show_all_file_settings() \
         where name = any(array[{}]) and seqno > (select max(seqno) \
         from pg_show_all_file_settings() where sourcefile like '%/{}')",
        names.join(", "),
        settings::FILE
    );
    let changed = client.rows(&changed, LOCAL_TIMEOUT).await?;
    for row in &changed {
        let name = row.text(0).unwrap_or_default();
        let value = row.text(1).unwrap_or_default();
        let file = row.text(2).unwrap_or_default();
        tracing::warn!(
            "ignoring `{name} = '{value}'` in {file} because pg_replica manages this parameter. {}",
            hint_for(name)
        );
    }
    if !changed.is_empty() {
        server.write_settings_again()?;
    }
    if !server.settings().sync.is_async() {
        // Any user can lock their own role, so a failure here must not block the remaining steps.
        if let Err(why) = remove_overrides(client).await {
            tracing::warn!(
                "could not reset synchronous_commit for a role or database: {}",
                PostgresError::from(why)
            );
        }
        make_subscriptions_wait(client).await?;
    }
    Ok(())
}

/// Explains the supported way to change a parameter, or why it must not be changed.
fn hint_for(name: &str) -> String {
    let way = match name {
        "synchronous_commit" => {
            "You can still use SET to override it for a session or transaction."
        }
        "synchronous_standby_names" => {
            "Use `pg_replica config set mode=async` or `mode=quorum-sync` instead."
        }
        "fsync" | "full_page_writes" | "data_sync_retry" => {
            "Changing it could cause committed data to be lost."
        }
        "listen_addresses"
        | "port"
        | "hba_file"
        | "ssl"
        | "ssl_ca_file"
        | "ssl_cert_file"
        | "ssl_key_file"
        | "unix_socket_directories" => "Change the pg_replica configuration file instead.",
        name if pg_replica_protocol::control::is_own_parameter(name) => {
            "Replication or failover relies on it."
        }
        _ => {
            return format!(
                "Use `pg_replica config set parameters.{name}=VALUE`, which applies to all members."
            );
        }
    };
    way.to_owned()
}

/// Removes per-role and per-database `synchronous_commit` settings that stop commits from waiting
/// for standbys. Standbys receive the change through replication.
async fn remove_overrides(client: &Session) -> Result<(), SessionError> {
    const OVERRIDES: &str = "select case \
         when setrole = 0 and setdatabase = 0 then 'role all' \
         when setrole = 0 then format('database %I', datname) \
         when setdatabase = 0 then format('role %I', pg_get_userbyid(setrole)) \
         else format('role %I in database %I', pg_get_userbyid(setrole), datname) end, setting \
         from pg_db_role_setting cross join unnest(setconfig) as setting \
         left join pg_database on pg_database.oid = setdatabase \
         where not pg_is_in_recovery() and setting like 'synchronous_commit=%' \
         and lower(split_part(setting, '=', 2)) not in ('on', 'true', 'yes', '1', 'remote_apply')";
    let overrides = client.rows(OVERRIDES, LOCAL_TIMEOUT).await?;
    for row in &overrides {
        let of = row.text(0).unwrap_or_default();
        let setting = row.text(1).unwrap_or_default();
        tracing::warn!(
            "removing {setting} from the settings for {of} because it lets commits return before a \
             standby has flushed them. {}",
            hint_for("synchronous_commit")
        );
        client.execute(&format!("alter {of} reset synchronous_commit"), LOCAL_TIMEOUT).await?;
    }
    Ok(())
}

/// A subscription has its own `synchronous_commit` setting, which defaults to `off`. With that
/// default, the subscription confirms changes to the publisher before any standby has them, so a
/// failover can lose them permanently.
///
/// We update the shared catalog directly, and running workers notice the change. `ALTER
/// SUBSCRIPTION` would update the same column, but it must run in the subscription's database, and
/// the database owner can block connections.
async fn make_subscriptions_wait(client: &Session) -> Result<(), SessionError> {
    const ASYNCHRONOUS: &str = "select oid, subname, subsynccommit, \
         (select datname from pg_database where pg_database.oid = subdbid) \
         from pg_subscription where not pg_is_in_recovery() \
         and lower(subsynccommit) not in ('on', 'true', 'yes', '1', 'remote_apply')";
    for row in &client.rows(ASYNCHRONOUS, LOCAL_TIMEOUT).await? {
        let oid = row.text(0).unwrap_or_default();
        let name = row.text(1).unwrap_or_default();
        let value = row.text(2).unwrap_or_default();
        let database = row.text(3).unwrap_or_default();
        let change = format!("update pg_subscription set subsynccommit = 'on' where oid = {oid}");
        client.execute(&change, LOCAL_TIMEOUT).await?;
        tracing::warn!(
            "changed synchronous_commit from {value} to on for subscription {name:?} in database \
             {database:?}, because a failover could otherwise lose rows that the publisher will \
             not resend. Create subscriptions WITH (synchronous_commit = on)"
        );
    }
    Ok(())
}
