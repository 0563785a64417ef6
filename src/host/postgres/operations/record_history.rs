//! The event log with the cluster's history: a database of the node's own on the primary, and its
//! copies on the standbys.

use std::collections::BTreeMap;
use std::time::Duration;

use pg_replica_events::{
    Error, append, event_log_script, migration_script, project, run_migrations,
};
use pg_replica_node::event_log::{ClusterHistory, DATABASE, RecentHistory, SCRIPTS, entry_number};
use pg_replica_protocol::postgres::PostgresError;
use serde_json::Value;
use tokio::time::timeout;

use crate::postgres::process::session::{LOCAL_TIMEOUT, Session, connect, connect_to_event_log};

use super::OsPostgres;

/// How long to wait for the database to be created. PostgreSQL 14 writes a checkpoint for it.
const CREATE_TIMEOUT: Duration = Duration::from_mins(10);
/// How long to wait for the rest. Commits may have to wait for standbys.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// The last events, and the tables that are derived from them, as one JSON object.
const READ: &str = "select jsonb_build_object( \
     'events', (select coalesce(jsonb_agg(e order by position), '[]') from \
         (select position, happened_at, (data ->> 'epoch')::bigint as epoch, type, subject, actor, \
             data ->> 'message' as event, data - 'message' - 'epoch' as data \
             from replica.events order by position desc limit LIMIT) as e), \
     'primaries', (select coalesce(jsonb_agg(to_jsonb(p) - 'id' order by elected_at), '[]') from \
         (select * from replica.primaries order by elected_at desc limit LIMIT) as p), \
     'outages', (select coalesce(jsonb_agg(to_jsonb(o) - 'id' || jsonb_build_object('ms', \
             round(extract(epoch from coalesce(ended_at, now()) - began_at) * 1000)) \
             order by began_at), '[]') from \
         (select * from replica.outages order by began_at desc limit LIMIT) as o), \
     'orders', (select coalesce(jsonb_agg(o order by id), '[]') from \
         (select * from replica.orders order by id desc limit LIMIT) as o), \
     'availability', (select coalesce(jsonb_agg(to_jsonb(a) - 'without_writes' || \
         jsonb_build_object( \
             'ms_without_writes', round(extract(epoch from without_writes) * 1000)) \
             order by month), '[]') from replica.availability as a))";

impl OsPostgres {
    pub(in crate::postgres) async fn write_history(
        &self,
        history: &RecentHistory,
    ) -> Result<(), PostgresError> {
        self.create_event_log().await?;
        let written = async {
            let mut session = connect_to_event_log(self.instance()).await?;
            append_history(&mut session, history).await
        };
        let too_late = || PostgresError::Unknown("PostgreSQL did not answer in time".into());
        timeout(WRITE_TIMEOUT, written).await.unwrap_or_else(|_| Err(too_late()))
    }

    async fn create_event_log(&self) -> Result<(), PostgresError> {
        let client = connect(self.instance()).await?;
        if !event_log_exists(&client).await? {
            let create =
                format!("create database {DATABASE} template template0 encoding 'UTF8' locale 'C'");
            client.execute(&create, CREATE_TIMEOUT).await?;
        }
        Ok(())
    }

    /// The cluster's history from the event log of this server: the last `limit` events, and as
    /// many rows of the tables that are derived from them.
    pub async fn read_history(&self, limit: u32) -> Result<Value, String> {
        let read = async {
            if !event_log_exists(&connect(self.instance()).await?).await? {
                let why = "there is no event log yet; the primary creates it";
                return Err(PostgresError::Transient(why.into()));
            }
            let session = connect_to_event_log(self.instance()).await?;
            let query = READ.replace("LIMIT", &limit.to_string());
            Ok(session.row(&query, LOCAL_TIMEOUT).await?)
        };
        let row = read.await.map_err(|why| why.to_string())?;
        let text = row.text(0).unwrap_or_default();
        serde_json::from_str(text).map_err(|why| format!("cannot read the event log: {why}"))
    }
}

/// Whether there is a database for the event log. The node has the rights of a superuser there, so
/// its owner has to be one, too.
async fn event_log_exists(client: &Session) -> Result<bool, PostgresError> {
    let query = format!(
        "select rolsuper from pg_database join pg_roles on pg_roles.oid = datdba \
         where datname = '{DATABASE}'"
    );
    match client.rows(&query, LOCAL_TIMEOUT).await?.first() {
        Some(owner) if !owner.is_true(0) => {
            let why = format!(
                "the database {DATABASE} belongs to a role that is not a superuser; rename it, and \
                 the node creates its own"
            );
            Err(PostgresError::Transient(why))
        }
        found => Ok(found.is_some()),
    }
}

async fn append_history(
    session: &mut Session,
    history: &RecentHistory,
) -> Result<(), PostgresError> {
    let scripts = event_log_script() + &migration_script("pg_replica", &SCRIPTS);
    run_migrations(session.client(), &scripts).await.map_err(transient)?;
    let newest = session.rows(&history.newest_event_query(), LOCAL_TIMEOUT).await?;
    let newest = newest.first().and_then(|row| row.text(0)?.parse().ok());
    let events = history.events_after(newest.map(entry_number));
    if !events.is_empty() {
        append(session.client(), &events, &BTreeMap::new()).await.map_err(transient)?;
    }
    while project::<ClusterHistory>(session.client()).await.map_err(transient)? {}
    Ok(())
}

fn transient(error: Error) -> PostgresError {
    PostgresError::Transient(error.to_string())
}
