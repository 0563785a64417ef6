//! Runs SQL in `postgres --single`, so that no client can connect in the meantime.
//!
//! The database may have been adopted or restored, so nothing here depends on its databases or
//! settings. Single-user mode already ignores event triggers, `ALLOW_CONNECTIONS`, and the settings
//! of roles and databases.

use std::process::{Output, Stdio};

use pg_replica_protocol::diagnostic;
use pg_replica_protocol::postgres::PostgresError;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::files::transient;
use crate::postgres::programs::error_lines;

/// Where to run SQL that concerns only the shared catalogs. Users can drop or change any database,
/// but hardly ever do that to `template0`.
pub(super) const ANY_DATABASE: [&str; 3] = ["template0", "template1", "postgres"];

/// These options take precedence over all configuration files.
const OPTIONS: [&str; 13] = [
    "--default_transaction_read_only=off",
    "--synchronous_commit=local",
    "--search_path=pg_catalog",
    "--session_preload_libraries=",
    "--local_preload_libraries=",
    "--statement_timeout=0",
    "--lock_timeout=0",
    "--idle_session_timeout=0",
    "--idle_in_transaction_session_timeout=0",
    "--exit_on_error=on",
    "--log_destination=stderr",
    "--log_min_messages=warning",
    "--lc_messages=C",
];

/// Runs `sql` in the first of `databases` that exists, and returns the server's warnings. `server`
/// builds the `postgres --single` command, and `what` describes the SQL for an error message.
pub(super) async fn run_single_user(
    instance: &PostgresInstance,
    server: impl Fn() -> Command,
    databases: &[&str],
    sql: &str,
    what: &str,
) -> Result<Vec<String>, PostgresError> {
    let mut log = String::new();
    for database in databases {
        let mut command = server();
        command.args(OPTIONS);
        command.args((instance.installation.major() >= 17).then_some("--transaction_timeout=0"));
        command.args(["-j", database]);
        let output = feed(command, sql).await.map_err(transient)?;
        log = String::from_utf8_lossy(&output.stderr).into_owned();
        if output.status.success() {
            let warnings = log.lines().filter_map(|line| line.split_once("WARNING:  "));
            return Ok(warnings.map(|(_, warning)| warning.to_owned()).collect());
        }
        if !log.contains(&format!("database \"{database}\"")) {
            break;
        }
    }
    Err(PostgresError::Transient(diagnostic!("could not {}: {}", what, error_lines(&log))))
}

async fn feed(mut command: Command, sql: &str) -> std::io::Result<Output> {
    command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn()?;
    if let Some(mut pipe) = child.stdin.take() {
        // With -j, a statement ends with a semicolon and an empty line.
        let sql = sql.replace(";\n", ";\n\n");
        // Writing fails if the server has exited, and its log then says why.
        drop(pipe.write_all(sql.as_bytes()).await);
    }
    child.wait_with_output().await
}
