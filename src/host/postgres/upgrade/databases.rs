//! Checks that the databases' dependencies are available in the new installation. `pg_upgrade
//! --check` misses the dependencies covered here.

use std::collections::BTreeMap;

use pg_replica_protocol::control::UpgradePlan;
use pg_replica_protocol::diagnostic;
use pg_replica_protocol::postgres::PostgresError;

use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::configuration::parameters;
use crate::postgres::process::session::{
    REMOTE_TIMEOUT, Session, SessionError, connect, connect_to_database, literal,
};

use super::{require, untrusted_functions};

const DATABASES: &str = "select datname from pg_database where datallowconn and datconnlimit > -2";

/// The settings made with `ALTER ROLE` and `ALTER DATABASE`. For parameters that list libraries,
/// the query returns every distinct value. For all other parameters, it returns one sample value.
const SETTINGS: &str = "select name, min(substr(it, length(name) + 2)) \
     from pg_db_role_setting, unnest(setconfig) it, split_part(it, '=', 1) name \
     group by name, case when name ~ '_libraries$' then it end";

/// The files in the installation's `share` directory that extensions and text search dictionaries
/// may read.
const FILES: &str = "select 'extension/' || extname || '.control' from pg_extension union \
     select 'tsearch_data/' || word[1] || '.' || ending \
     from pg_ts_dict, regexp_matches(dictinitoption, '[a-z0-9_]+', 'g') word, \
     unnest(array['affix', 'dict', 'rules', 'stop', 'syn', 'ths']) ending where oid >= 16384";

/// The locales of the collations that are in use.
const LOCALES: &str = "select distinct unnest(array[collcollate, collctype]) from pg_collation \
     where collprovider = 'c' \
     and oid in (select refobjid from pg_depend where refclassid = 'pg_collation'::regclass)";

/// The text search and trigram indexes, if the database's collation provider is not libc. Before
/// PostgreSQL 18, these indexes classified characters with libc regardless of the provider.
const TEXT_SEARCH_INDEXES: &str = "select distinct indexrelid::regclass::text \
     from pg_index, unnest(indclass) class join pg_opclass on pg_opclass.oid = class \
     where (opcintype = 'tsvector'::regtype or opcname ~ '_trgm_ops$') \
     and (select to_jsonb(d) ->> 'datlocprovider' <> 'c' from pg_database d \
     where datname = current_database()) order by 1";
/// The first version in which text search uses the database's collation provider.
const TEXT_SEARCH_USES_PROVIDER: u32 = 18;
/// The error is stored in the control state, so it names only a few indexes.
const NAMED_MAX: usize = 10;

pub(super) async fn check(
    old: &PostgresInstance,
    new: &PostgresInstance,
    plan: &UpgradePlan,
) -> Result<(), PostgresError> {
    let session = connect(old).await?;
    let version = &new.installation;
    for row in session.rows(SETTINGS, REMOTE_TIMEOUT).await? {
        let name = row.text(0).unwrap_or_default().to_owned();
        let value = row.text(1).unwrap_or_default().to_owned();
        let why = diagnostic!(
            "{} rejects the \"{}\" setting of a role or database; use \\drds in psql to find it",
            version,
            name
        );
        let setting = [(name, value)].into();
        require(accepts(new, &setting).await || !accepts(old, &setting).await, why)?;
    }
    let shares = old.installation.share_directory().zip(version.share_directory());
    let mut untrusted = Vec::new();
    let mut indexes = Vec::new();
    for database in names(&session).await? {
        let session = connect_to_database(old, &database).await?;
        if old.installation.major() < TEXT_SEARCH_USES_PROVIDER {
            let names = column(&session, TEXT_SEARCH_INDEXES).await?;
            let describe =
                |name: &String| format!("{} in database {database:?}", name.escape_debug());
            indexes.extend(names.iter().map(describe));
        }
        if !plan.trust_functions {
            untrusted.extend(untrusted_functions::search(&session, &database).await?);
        }
        let needs = |what: String| {
            diagnostic!(
                "database {} needs {}; install it first, or drop the objects that use it",
                format!("{database:?}"),
                what
            )
        };
        if let Some((old, new)) = &shares {
            for file in column(&session, FILES).await? {
                let old = old.join(&file);
                let new = new.join(&file);
                require(new.is_file() || !old.is_file(), needs(new.display().to_string()))?;
            }
        }
        for locale in column(&session, LOCALES).await? {
            let load = format!("select set_config('lc_time', {}, true)", literal(&locale));
            let loaded = session.execute(&load, REMOTE_TIMEOUT).await;
            let is_missing = matches!(loaded, Err(SessionError::Refused(..)));
            require(!is_missing, needs(format!("the locale {locale:?}")))?;
        }
    }
    untrusted_functions::require_none(&untrusted)?;
    check_indexes(&indexes, plan)
}

fn check_indexes(indexes: &[String], plan: &UpgradePlan) -> Result<(), PostgresError> {
    for index in indexes {
        tracing::warn!("this index must be rebuilt after the upgrade: {index}");
    }
    let why = diagnostic!(
        "text search indexes can miss rows after this upgrade until they are rebuilt, including {} \
         ({} in total, listed in this member's log). See \
         https://www.postgresql.org/docs/18/release-18.html#RELEASE-18-MIGRATION. Add \
         --reindex-later if you will rebuild them, and recompute any stored tsvector columns",
        indexes[..indexes.len().min(NAMED_MAX)].join(", "),
        indexes.len()
    );
    require(indexes.is_empty() || plan.reindex_later, why)
}

/// The databases that `pg_upgrade` will restore. An unsupported name is an error, because skipping
/// that database would leave it unchecked.
pub(super) async fn names(session: &Session) -> Result<Vec<String>, PostgresError> {
    let rows = session.rows(DATABASES, REMOTE_TIMEOUT).await?;
    let is_supported = |name: &&str| !name.contains(['\n', '\r']);
    let names: Option<_> =
        rows.iter().map(|row| row.text(0).filter(is_supported).map(String::from)).collect();
    let why = "a database name contains a line break or is not valid UTF-8; rename the database";
    names.ok_or_else(|| PostgresError::Permanent(why.into()))
}

async fn accepts(instance: &PostgresInstance, setting: &BTreeMap<String, String>) -> bool {
    parameters::check(instance, setting).await.is_ok()
        && parameters::check_libraries(instance, setting).await.is_ok()
}

async fn column(session: &Session, query: &str) -> Result<Vec<String>, SessionError> {
    let rows = session.rows(query, REMOTE_TIMEOUT).await?;
    Ok(rows.iter().filter_map(|row| row.text(0).map(Into::into)).collect())
}
