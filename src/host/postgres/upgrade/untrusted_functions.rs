//! Prevents `pg_upgrade` from running an ordinary user's code with superuser privileges.
//!
//! `pg_upgrade` recreates the schema as a superuser, and PostgreSQL evaluates the constant parts of
//! some expressions when they are defined. A table owner could therefore add a column that is
//! `generated always as (f())`, have `f` make its owner a superuser, and wait for an upgrade.
//!
//! The search runs twice. The pre-upgrade check reports such functions before any client is
//! interrupted. Since a function could be created after that check, the search is repeated after
//! the primary has shut down, when clients can no longer change the schema.

use std::fs;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use pg_replica_protocol::diagnostic;
use pg_replica_protocol::postgres::PostgresError;
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::Child;
use tokio::time::sleep;

use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::files::{transient, volatile};
use crate::postgres::process::POLL_INTERVAL;
use crate::postgres::process::session::{Session, SessionError};
use crate::postgres::programs::error_lines;
use crate::priority::make_program_usual;

use super::{databases, pg_upgrade, require};

/// `pg_depend` omits built-in functions, so this query reads the stored expressions. It finds:
///
/// - functions that are called by those expressions and owned by an ordinary role;
/// - overloads, casts and operators that an ordinary role controls, because they can replace a
///   harmless function when the expression is parsed again;
/// - superuser-owned functions written in SQL or a procedural language, if an ordinary role owns
///   anything in the database. These functions resolve names at run time, which lets the ordinary
///   role substitute its own function;
/// - functions with side effects, such as `query_to_xml`, that are used in an ordinary role's
///   domain. Parsing an array of that domain evaluates the whole domain constraint.
const SEARCH: &str = "
    with ordinary_roles as (select oid from pg_authid where not rolsuper),
    expressions (tree, domain_owner) as (
        select conbin::text, typowner from pg_constraint left join pg_type t on t.oid = contypid
        union all select adbin::text, null from pg_attrdef
            join pg_attribute on attrelid = adrelid and attnum = adnum where attgenerated <> ''
        union all select concat(indexprs, indpred), null from pg_index
        union all select partexprs::text, null from pg_partitioned_table
        union all select stxexprs::text, null from pg_statistic_ext),
    calls as (
        select distinct id[1]::oid as function, domain_owner, true as is_in_expression
        from expressions, regexp_matches(tree, 'funcid ([0-9]+)', 'g') id
        union select castfunc, null, false from pg_cast where oid >= 16384
        union select oprcode::oid, null, false from pg_operator where oid >= 16384),
    ordinary_owners as (
        select from pg_database d left join pg_shdepend on dbid = d.oid and deptype = 'o'
        where datname = current_database()
            and (datdba in (table ordinary_roles) or refobjid in (table ordinary_roles)))
    select distinct candidate.oid::regprocedure::text
    from calls join pg_proc called on called.oid = function
        join pg_language l on l.oid = called.prolang
        join pg_proc candidate using (proname, pronamespace)
    where candidate.proowner in (table ordinary_roles)
        or is_in_expression and candidate.oid = called.oid and called.oid >= 16384
            and lanname not in ('c', 'internal') and exists (table ordinary_owners)
        or domain_owner in (table ordinary_roles) and candidate.oid = called.oid
            and (called.provolatile = 'v' or called.provolatile = 's' and called.proparallel <> 's')
    order by 1";

/// The search reads all constraints and indexes, of which there can be millions.
const SEARCH_TIMEOUT: Duration = Duration::from_mins(1);
/// The error is stored in the control state, so it names only a few functions. The full list is
/// written to the log.
const NAMED_MAX: usize = 5;
/// Each search needs a connection, so this is well below the lowest possible `max_connections`.
const CONCURRENT_SEARCHES: usize = 4;

/// Lists the untrusted functions in the session's database.
pub(super) async fn search(session: &Session, database: &str) -> Result<Vec<String>, SessionError> {
    let rows = session.rows(SEARCH, SEARCH_TIMEOUT).await?;
    let names = rows.iter().map(|row| row.text(0).unwrap_or_default().escape_debug());
    Ok(names.map(|name| format!("{name} in database {database:?}")).collect())
}

pub(super) fn require_none(functions: &[String]) -> Result<(), PostgresError> {
    for function in functions {
        tracing::warn!("pg_upgrade could run this function as a superuser: {function}");
    }
    let why = diagnostic!(
        "pg_upgrade could run untrusted functions as a superuser, including {} ({} in total, \
         listed in this member's log). Ordinary roles can control what these functions do. Drop \
         the objects that use the functions, or add --trust-functions if you trust those roles",
        functions[..functions.len().min(NAMED_MAX)].join(", "),
        functions.len()
    );
    require(functions.is_empty(), why)
}

/// Repeats the search after the primary has shut down, using a temporary server that clients cannot
/// reach.
pub(super) async fn check_after_shutdown(old: &PostgresInstance) -> Result<(), PostgresError> {
    let mut command = pg_upgrade::old_server(old).await?;
    let log = volatile::open_log(&log_file(old)).map_err(transient)?;
    command.stdout(Stdio::null()).stderr(log).kill_on_drop(true);
    let mut server = command.spawn().map_err(transient)?;
    make_program_usual(server.id());
    let found = search_all_databases(old, &mut server).await;
    if let Some(postmaster) = server.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)) {
        kill_process(postmaster, Signal::INT).map_err(|why| transient(why.into()))?;
    }
    server.wait().await.map_err(transient)?;
    require_none(&found?)
}

async fn search_all_databases(
    old: &PostgresInstance,
    server: &mut Child,
) -> Result<Vec<String>, PostgresError> {
    let databases = databases::names(&first_session(old, server).await?).await?;
    let searches = stream::iter(databases).map(|database| async move {
        search(&pg_upgrade::connect_to_old_server(old, &database).await?, &database).await
    });
    Ok(searches.buffered(CONCURRENT_SEARCHES).try_concat().await?)
}

/// Waits for the server to start. The upgrade's `--max-pause` limits the wait.
async fn first_session(
    old: &PostgresInstance,
    server: &mut Child,
) -> Result<Session, PostgresError> {
    loop {
        match pg_upgrade::connect_to_old_server(old, "template1").await {
            Err(SessionError::NotListening(_) | SessionError::Starting) => {}
            session => return Ok(session?),
        }
        if server.try_wait().map_err(transient)?.is_some() {
            let log = fs::read_to_string(log_file(old)).map_err(transient)?;
            let why =
                diagnostic!("could not start the old PostgreSQL version: {}", error_lines(&log));
            return Err(PostgresError::Permanent(why));
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn log_file(old: &PostgresInstance) -> PathBuf {
    pg_upgrade::directory(old).join("server.log")
}
