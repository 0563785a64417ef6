//! Detects whether an otherwise healthy server is rejecting ordinary clients or their writes.

use pg_replica_protocol::postgres::ClientLimit;

use crate::postgres::process::session::{LOCAL_TIMEOUT, Session};

/// Settings for a single database or role are ignored. The source `global` means `ALTER ROLE ALL`.
const IS_READ_ONLY: &str = "current_setting('default_transaction_read_only')::bool \
     and exists (select from pg_show_all_settings() \
         where name = 'default_transaction_read_only' \
         and source in ('configuration file', 'global'))";

/// PostgreSQL stops assigning transaction IDs three million short of wraparound. It ignores
/// databases left by an interrupted `DROP DATABASE`, which have a connection limit of -2.
const IS_OUT_OF_TRANSACTION_IDS: &str = "exists (select from pg_database \
     where datconnlimit <> -2 and age(datfrozenxid) >= 2147483647 - 3000000)";

/// `reserved_connections` was added in PostgreSQL 16.
const IS_OUT_OF_CONNECTIONS: &str = "(select count(*) from pg_stat_get_activity(null) \
         where backend_type = 'client backend' and pid <> pg_backend_pid()) \
     >= current_setting('max_connections')::int \
         - current_setting('superuser_reserved_connections')::int \
         - coalesce(current_setting('reserved_connections', true), '0')::int";

/// Returns the limits that clients are hitting, or `None` if the query fails. The session must not
/// override `default_transaction_read_only`.
pub(super) async fn reached(session: &Session) -> Option<Vec<ClientLimit>> {
    let limits = [ClientLimit::ReadOnly, ClientLimit::TransactionIds, ClientLimit::Connections];
    let query =
        format!("select {IS_READ_ONLY}, {IS_OUT_OF_TRANSACTION_IDS}, {IS_OUT_OF_CONNECTIONS}");
    let row = session.row(&query, LOCAL_TIMEOUT).await.ok()?;
    let reached = limits.into_iter().enumerate().filter(|(column, _)| row.is_true(*column));
    Some(reached.map(|(_, limit)| limit).collect())
}
