//! Creates and migrates the event log's schema.
//!
//! Migrations are purely additive, so the previous version of an application can keep appending
//! during a rolling upgrade.

use std::fmt::Write;

use tokio_postgres::Client;

use super::Error;
use super::sql::{literal, texts};

const SCRIPTS: [&str; 2] =
    [include_str!("migrations/1_events.sql"), include_str!("migrations/2_projections.sql")];

/// The preamble to every migration script. The schema's owner could tamper with the log, so the
/// preamble verifies that the owner is a superuser before anything in the schema is used.
const BEGIN: &str = "
    IF NOT (SELECT rolsuper FROM pg_roles WHERE rolname = current_user) THEN
        RAISE EXCEPTION 'only a superuser can create or update the event log';
    END IF;
    PERFORM pg_advisory_xact_lock(1380274255, 0);
    IF EXISTS (SELECT FROM pg_namespace JOIN pg_roles ON pg_roles.oid = nspowner
               WHERE nspname = 'replica' AND NOT rolsuper) THEN
        RAISE EXCEPTION 'the schema replica belongs to a role that is not a superuser'
            USING HINT = 'Rename or drop it first.';
    END IF;
    CREATE SCHEMA IF NOT EXISTS replica;
    CREATE TABLE IF NOT EXISTS replica.migrations (component text, version integer,
        applied_at timestamptz NOT NULL DEFAULT now(), PRIMARY KEY (component, version));
";

/// Returns the SQL script that creates or updates the event log. Run the script in a transaction as
/// a superuser. The role that runs the script becomes the log's owner and is therefore able to
/// modify events.
#[must_use]
pub fn event_log_script() -> String {
    migration_script("events", &SCRIPTS)
}

/// Builds a single script that runs `scripts` in order, skipping those that have already been
/// applied. `component` names your application; each component is versioned separately. The scripts
/// must schema-qualify all object names.
#[must_use]
pub fn migration_script(component: &str, scripts: &[&str]) -> String {
    let component = literal(component);
    let mut text = format!(
        "SET LOCAL search_path = pg_catalog, pg_temp;\n\
         SET LOCAL client_min_messages = warning;\nDO $migrate$\nBEGIN{BEGIN}"
    );
    for (version, script) in (1..).zip(scripts) {
        write!(
            text,
            "    IF NOT EXISTS (SELECT FROM replica.migrations \
             WHERE component = {component} AND version >= {version}) THEN\n\
             EXECUTE $script${script}$script$;\n        \
             INSERT INTO replica.migrations VALUES ({component}, {version});\n    END IF;\n"
        )
        .expect("writing to a String cannot fail");
    }
    text + "END\n$migrate$;\n"
}

/// Creates or updates the event log when run by a superuser. When run by any other role, this
/// function only checks that the log exists and is up to date.
pub async fn migrate(client: &mut Client) -> Result<(), Error> {
    if texts(client, "show is_superuser").await?.first().is_some_and(|is| is == "on") {
        return run_migrations(client, &event_log_script()).await;
    }
    let newest = "select 1 from replica.migrations where component = 'events' and version >= ";
    let is_current = texts(client, &format!("{newest}{}", SCRIPTS.len())).await?;
    let outdated = || Error::Schema("the event log schema is out of date".into());
    is_current.first().map(drop).ok_or_else(outdated)
}

/// Runs a [`migration_script`] in a transaction.
pub async fn run_migrations(client: &mut Client, script: &str) -> Result<(), Error> {
    let transaction = client.transaction().await?;
    transaction.batch_execute(script).await?;
    Ok(transaction.commit().await?)
}
