//! Writes and reads the cluster's event log, which lives in a dedicated database on the primary and
//! is replicated to the standbys.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use pg_replica_events::{
    Error, NewEvent, append, event_log_script, migration_script, project, run_migrations,
};
use pg_replica_node::event_log::{ClusterHistory, DATABASE, RecentHistory, SCRIPTS, entry_number};
use pg_replica_protocol::diagnostic;
use pg_replica_protocol::diagnostic::{Diagnostic, ToDiagnostic};
use pg_replica_protocol::ids::Lsn;
use pg_replica_protocol::postgres::{Observation, PostgresError, Process};
use serde_json::Value;
use tokio::time::{sleep, timeout};

use crate::postgres::data_directory::roles::restore_grants;
use crate::postgres::process::session::{LOCAL_TIMEOUT, Session, connect_to_event_log};
use crate::postgres::wal::parse_lsn;

use super::{ManagedServer, OsPostgres};

/// The timeout for `CREATE DATABASE`, which performs a checkpoint on PostgreSQL 14.
const CREATE_TIMEOUT: Duration = Duration::from_mins(10);
/// How long to wait for the events to be written.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for the standbys to confirm the events.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);
const CONFIRM_INTERVAL: Duration = Duration::from_millis(100);

/// Any role that can read the event log can also take the writers' advisory locks
/// (`src/events/migrations`) and block all writes. This query terminates such sessions.
const END_LOCK_HOLDERS: &str = "select pg_terminate_backend(pid) from pg_stat_get_activity(null) \
     where datid = (select oid from pg_database where datname = current_database()) \
     and pid in (select pid from pg_lock_status() \
         where locktype = 'advisory' and classid between 1380274252 and 1380274255) \
     and not coalesce(has_function_privilege(usesysid, \
         to_regprocedure('replica.append_events(jsonb, jsonb)'), 'execute'), \
         (select rolsuper from pg_authid where oid = usesysid))";

/// Returns the latest events and the tables derived from them as one JSON object.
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
     'requests', (select coalesce(jsonb_agg(o order by id), '[]') from \
         (select * from replica.requests order by id desc limit LIMIT) as o), \
     'availability', (select coalesce(jsonb_agg(to_jsonb(a) - 'without_writes' || \
         jsonb_build_object( \
             'ms_without_writes', round(extract(epoch from without_writes) * 1000)) \
             order by month), '[]') from replica.availability as a))";

/// This timeout is generous, because the first query in a new session has to load many catalogs. A
/// slow read is harmless, since no decision depends on the result.
const READ_TIMEOUT: Duration = Duration::from_secs(4);
/// An event normally reaches the event log of every member within this time.
const DELAY_MAX: Duration = Duration::from_secs(5);

pub(super) async fn write_history(
    postgres: &OsPostgres,
    history: &RecentHistory,
) -> Result<(), PostgresError> {
    create_event_log(postgres.server()).await?;
    let written = async {
        let mut session = connect_to_event_log(postgres.instance()).await?;
        restore_grants(&session, WRITE_TIMEOUT).await?;
        append_history(&mut session, history).await?;
        let end = session.row("select pg_current_wal_flush_lsn()", LOCAL_TIMEOUT).await?;
        Ok(end.text(0).and_then(parse_lsn).unwrap_or(Lsn(u64::MAX)))
    };
    let too_late = |why: &'static str| PostgresError::Unknown(why.into());
    let written = timeout(WRITE_TIMEOUT, written).await;
    let end = written.unwrap_or_else(|_| Err(too_late("PostgreSQL did not respond in time")))?;
    // I11: entries are removed from the control state once they are in the event log, so this write
    // must survive any failover. The node polls for confirmation instead of committing
    // synchronously, because a blocked commit would occupy a connection slot.
    let confirmed = async {
        while !is_confirmed(&postgres.observation().await?, end) {
            sleep(CONFIRM_INTERVAL).await;
        }
        Ok(())
    };
    let confirmed = timeout(CONFIRM_TIMEOUT, confirmed).await;
    confirmed.unwrap_or_else(|_| Err(too_late("too few standbys have confirmed the events")))
}

pub(super) async fn create_event_log(server: &ManagedServer) -> Result<(), PostgresError> {
    let client = server.session().await?;
    if !event_log_exists(&client).await? {
        let create =
            format!("create database {DATABASE} template template0 encoding 'UTF8' locale 'C'");
        client.execute(&create, CREATE_TIMEOUT).await?;
    }
    Ok(())
}

/// Reads the last `limit` events from the local event log. The same limit applies to the rows read
/// from the derived tables.
///
/// Fails if the local copy is missing events from `recent`. A standby that has stopped replaying
/// would otherwise report full availability after an outage.
pub(super) async fn read_history(
    server: &ManagedServer,
    limit: u32,
    recent: &RecentHistory,
) -> Result<Value, Diagnostic> {
    let read = async {
        if !event_log_exists(&*server.session().await?).await? {
            let why = "the primary has not created the event log yet";
            return Err(PostgresError::Transient(why.into()));
        }
        let session = connect_to_event_log(server.instance()).await?;
        if missing_events(&session, recent).await?.iter().any(is_overdue) {
            let why = diagnostic!("the event log on {} is out of date", server.instance().node);
            return Err(PostgresError::Transient(why));
        }
        let query = READ.replace("LIMIT", &limit.to_string());
        Ok(session.row(&query, READ_TIMEOUT).await?)
    };
    let row = read.await.map_err(|why| why.to_diagnostic())?;
    let text = row.text(0).unwrap_or_default();
    serde_json::from_str(text)
        .map_err(|why| diagnostic!("could not read the event log: {}", why.to_string()))
}

/// Whether enough standbys have confirmed this LSN for a commit to be acknowledged.
fn is_confirmed(seen: &Observation, end: Lsn) -> bool {
    let sync = &seen.sync;
    let standbys = seen.attached_standbys.iter().filter(|standby| {
        standby.epoch == sync.epoch
            && sync.standbys.contains(&standby.node)
            && standby.flush_lsn >= end
    });
    let standbys: BTreeSet<_> = standbys.map(|standby| standby.node).collect();
    seen.process == Process::Up && standbys.len() as u64 >= u64::from(sync.confirmations)
}

/// Whether the event log database exists. Fails if an ordinary role owns the database, because it
/// would be unsafe for the node to act as a superuser there.
async fn event_log_exists(client: &Session) -> Result<bool, PostgresError> {
    let query = format!(
        "select rolsuper from pg_database join pg_authid on pg_authid.oid = datdba \
         where datname = '{DATABASE}'"
    );
    match client.rows(&query, LOCAL_TIMEOUT).await?.first() {
        Some(owner) if !owner.is_true(0) => {
            let why = diagnostic!(
                "database {} is owned by a role that is not a superuser; rename the database so \
                 that pg_replica can create its own",
                DATABASE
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
    let ended = session.rows(END_LOCK_HOLDERS, LOCAL_TIMEOUT).await?.len();
    if ended > 0 {
        tracing::warn!(
            "terminated {ended} sessions in database {DATABASE} because they held event log locks \
             without write permission"
        );
    }
    let scripts = event_log_script() + &migration_script("pg_replica", &SCRIPTS);
    run_migrations(session.client(), &scripts).await.map_err(transient)?;
    let events = missing_events(session, history).await?;
    if !events.is_empty() {
        append(session.client(), &events, &BTreeMap::new()).await.map_err(transient)?;
    }
    while project::<ClusterHistory>(session.client()).await.map_err(transient)? {}
    Ok(())
}

/// Returns the events in `history` that are not yet in this server's event log.
async fn missing_events(
    session: &Session,
    history: &RecentHistory,
) -> Result<Vec<NewEvent>, PostgresError> {
    let newest = session.rows(&history.newest_event_query(), READ_TIMEOUT).await?;
    let newest = newest.first().and_then(|row| row.text(0)?.parse().ok());
    Ok(history.events_after(newest.map(entry_number)))
}

fn is_overdue(event: &NewEvent) -> bool {
    event.happened_at.is_some_and(|at| at + DELAY_MAX < SystemTime::now())
}

fn transient(error: Error) -> PostgresError {
    PostgresError::Transient(Diagnostic::private(error))
}
