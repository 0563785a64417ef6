//! The database roles that `pg_replica` uses, and their privileges.
//!
//! These roles are replicated like any others, so a single `ALTER ROLE` or a restored dump changes
//! them on every member. The node on the primary reverts such changes.

use std::time::Duration;

use pg_replica_protocol::postgres::PostgresError;
use tokio::process::Command;

use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::configuration::names::{DATABASES, NODE_ROLE, REPLICATION_ROLE};
use crate::postgres::process::session::{LOCAL_TIMEOUT, Session, SessionError};

use super::QUERY_TIMEOUT;
use super::single_user::{ANY_DATABASE, run_single_user};

/// The functions that `pg_rewind` calls to read files on the source server.
const FUNCTIONS: [&str; 4] = [
    "pg_ls_dir(text, boolean, boolean)",
    "pg_stat_file(text, boolean)",
    "pg_read_binary_file(text)",
    "pg_read_binary_file(text, bigint, bigint, boolean)",
];

/// A per-role override for `session_preload_libraries`. If that setting named a missing library,
/// the role could not log in, and only superusers can override it at connection time. `ALTER ROLE`
/// cannot set an empty list, so we name a library that always exists.
const NO_LIBRARIES: (&str, &str) = ("session_preload_libraries", "plpgsql");

const RESERVED_NAME: &str = "pg_replica reserves this name; update clients that use this role";

/// The required definitions of the roles.
pub(crate) struct Roles {
    all: [OwnRole; 2],
}

struct OwnRole {
    name: &'static str,
    is_superuser: bool,
    member_of: Vec<&'static str>,
    settings: Vec<(&'static str, &'static str)>,
}

impl Roles {
    pub(crate) fn of(instance: &PostgresInstance) -> Self {
        let node = OwnRole {
            name: NODE_ROLE,
            is_superuser: true,
            member_of: Vec::new(),
            settings: vec![NO_LIBRARIES],
        };
        let mut member_of = vec!["pg_read_all_stats", "pg_signal_backend"];
        member_of.extend(instance.installation.has_checkpoint_role().then_some("pg_checkpoint"));
        let mut settings = vec![NO_LIBRARIES];
        // A login trigger could also lock the role out.
        settings.extend((instance.installation.major() >= 17).then_some(("event_triggers", "off")));
        let replication =
            OwnRole { name: REPLICATION_ROLE, is_superuser: false, member_of, settings };
        Self { all: [node, replication] }
    }

    /// Restores any roles that have been dropped or altered. This works only on a primary, and
    /// writes nothing if the roles are intact.
    pub(crate) async fn restore(&self, client: &Session) -> Result<(), SessionError> {
        let mut failed = None;
        for role in &self.all {
            // Continue after an error. An open transaction may have locked this role, but the other
            // one can still be restored.
            failed = role.restore(client).await.err().or(failed);
        }
        failed.map_or(Ok(()), Err)
    }
}

impl OwnRole {
    async fn restore(&self, client: &Session) -> Result<(), SessionError> {
        let name = self.name;
        let create = match client.rows(&self.check(), LOCAL_TIMEOUT).await?.first() {
            Some(found) if found.is_true(0) => return Ok(()),
            Some(found) if found.is_true(1) => {
                let new_name = format!("{name}_{}", found.number::<u32>(2).unwrap_or_default());
                tracing::warn!("renaming role {name} to {new_name}: {RESERVED_NAME}");
                format!("alter role {name} rename to {new_name};\ncreate role {name};\n")
            }
            Some(_) => String::new(),
            None => format!("create role {name};\n"),
        };
        client.execute(&(create + &self.statements()), QUERY_TIMEOUT).await?;
        tracing::warn!(
            "restored role {name}, which had been altered or dropped but is required by pg_replica"
        );
        Ok(())
    }

    /// A query that returns three columns: whether the role matches [`Self::statements`], the
    /// result of [`Self::is_foreign`], and the role's OID.
    fn check(&self) -> String {
        let Self { name, is_superuser, .. } = self;
        let member_of =
            self.member_of.iter().map(|it| format!(" and pg_has_role(oid, '{it}', 'usage')"));
        let settings = self.settings.iter().map(|it| format!(" and {}", has_setting(*it)));
        format!(
            "select rolcanlogin and rolreplication and rolsuper >= {is_superuser} \
             and rolconnlimit = -1 and rolpassword is null{}, {}, oid \
             from pg_authid where rolname = '{name}'",
            member_of.chain(settings).collect::<String>(),
            self.is_foreign()
        )
    }

    /// An SQL condition that is true if a user with `CREATEROLE` could have created the role.
    /// Granting our privileges to such a role would allow privilege escalation. An existing
    /// replication role is trusted if it has the `REPLICATION` attribute. Any user who can grant
    /// that attribute can already read all data.
    fn is_foreign(&self) -> String {
        let replication = if self.is_superuser { "" } else { "or rolreplication" };
        format!("not (rolsuper {replication} or {})", has_setting(NO_LIBRARIES))
    }

    fn statements(&self) -> String {
        let name = self.name;
        let superuser = if self.is_superuser { "superuser" } else { "" };
        let attributes = format!(
            "alter role {name} {superuser} login replication inherit connection limit -1 \
             password null;\n"
        );
        let member_of = self.member_of.iter().map(|it| format!("grant {it} to {name};\n"));
        let set =
            |(parameter, value): &_| format!("alter role {name} set {parameter} = {value};\n");
        [attributes].into_iter().chain(member_of).chain(self.settings.iter().map(set)).collect()
    }
}

fn has_setting((parameter, value): (&str, &str)) -> String {
    format!(
        "exists (select from pg_db_role_setting where setrole = pg_authid.oid \
         and setdatabase = 0 and '{parameter}={value}' = any(setconfig))"
    )
}

/// Restores the replication role's privileges in the current database. The session must be
/// connected to a primary. `limit` is the timeout for listing the missing privileges, since there
/// may be thousands of them.
pub(crate) async fn restore_grants(client: &Session, limit: Duration) -> Result<(), SessionError> {
    let may_execute = FUNCTIONS
        .map(|it| format!(" and has_function_privilege('{REPLICATION_ROLE}', '{it}', 'execute')"));
    let check = format!(
        "select has_database_privilege('{REPLICATION_ROLE}', current_database(), 'connect'){}",
        may_execute.concat()
    );
    let has_own = client.row(&check, LOCAL_TIMEOUT).await?.is_true(0);
    let mut missing = if has_own { String::new() } else { grants(client.database()) };
    for row in client.rows(&revoked_from_public(), limit).await? {
        missing.extend(row.text(0).map(|it| format!("grant {it} to {REPLICATION_ROLE};\n")));
    }
    if missing.is_empty() {
        return Ok(());
    }
    // Disable event triggers, which could reject the grants.
    let grants = format!("set local session_replication_role = replica; {missing}");
    client.execute(&grants, limit.max(QUERY_TIMEOUT)).await
}

/// Builds a query to check whether the replication role has lost any default `pg_catalog`
/// privileges, and to list them. `initdb` grants these to `PUBLIC`, but an administrator may revoke
/// them. Both `pg_rewind` and our own queries depend on them, because even using an operator
/// requires permission to execute the underlying function. Functions that `initdb` itself
/// restricted are listed in `pg_init_privs`, and are skipped.
fn revoked_from_public() -> String {
    format!(
        "select 'execute on function ' || string_agg(oid::regprocedure::text, ', ') from pg_proc \
         where proacl is not null and pronamespace = 'pg_catalog'::regnamespace and oid < 16384 \
         and oid not in (select objoid from pg_init_privs where classoid = 'pg_proc'::regclass) \
         and not has_function_privilege('{REPLICATION_ROLE}', oid, 'execute') \
         union all select 'select on ' || string_agg(objoid::regclass::text, ', ') \
         from pg_init_privs, aclexplode(initprivs) \
         where classoid = 'pg_class'::regclass and privtype = 'i' and objsubid = 0 \
         and grantee = 0 and privilege_type = 'SELECT' \
         and not has_table_privilege('{REPLICATION_ROLE}', objoid, 'select') \
         union all select 'usage on schema pg_catalog' \
         where not has_schema_privilege('{REPLICATION_ROLE}', 'pg_catalog', 'usage')"
    )
}

fn grants(database: &str) -> String {
    format!(
        "grant connect on database {database} to {REPLICATION_ROLE};\n\
         grant execute on function {} to {REPLICATION_ROLE};\n",
        FUNCTIONS.join(", ")
    )
}

const CREATE_ROLES: &str = "create the roles that pg_replica needs";

/// Creates the roles and their privileges after `initdb`. `server` builds a `postgres --single`
/// command.
pub(super) async fn create_roles(
    instance: &PostgresInstance,
    server: impl Fn() -> Command,
) -> Result<(), PostgresError> {
    let sql = statements_for_roles(instance);
    run_single_user(instance, server, &DATABASES[..1], &sql, CREATE_ROLES).await.map(drop)
}

/// Creates the roles in an existing database cluster, or restores them as [`Roles::restore`] does.
/// Their privileges belong to a database that may not exist, so the first primary grants those.
pub(super) async fn adopt_roles(instance: &PostgresInstance) -> Result<(), PostgresError> {
    let server = || instance.server_command(&["--single"]);
    let sql = transaction(instance, "");
    let warnings = run_single_user(instance, server, &ANY_DATABASE, &sql, CREATE_ROLES).await?;
    for warning in warnings.iter().filter(|warning| warning.contains(RESERVED_NAME)) {
        tracing::warn!("{warning}");
    }
    Ok(())
}

/// The SQL that creates the roles. It must be run by a superuser in the `postgres` database.
#[must_use]
pub fn statements_for_roles(instance: &PostgresInstance) -> String {
    transaction(instance, &grants(DATABASES[0]))
}

fn transaction(instance: &PostgresInstance, grants: &str) -> String {
    let Roles { all } = Roles::of(instance);
    let create = |role: &OwnRole| {
        format!(
            "do $$declare new_name text := (select '{name}_' || oid::text from pg_authid \
             where rolname = '{name}' and {}); begin if new_name is not null then \
             raise warning 'renaming role {name} to %: {RESERVED_NAME}', new_name; \
             execute 'alter role {name} rename to ' || new_name; end if; \
             if to_regrole('{name}') is null then create role {name}; end if; end$$;\n{}",
            role.is_foreign(),
            role.statements(),
            name = role.name
        )
    };
    // Use a single transaction, because each commit costs an fsync.
    format!(
        "begin;\nset local search_path = pg_catalog, pg_temp;\n{}{grants}commit;\n",
        all.iter().map(create).collect::<String>()
    )
}
