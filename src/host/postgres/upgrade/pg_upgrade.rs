//! Runs `pg_upgrade`. Its temporary servers run with the user's configuration, but listen only on a
//! private socket.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use itertools::Itertools;
use pg_replica_protocol::diagnostic;
use pg_replica_protocol::diagnostic::ToDiagnostic;
use pg_replica_protocol::postgres::PostgresError;
use tokio::process::Command;
use tokio::time::Instant;

use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::configuration::parameters::{self, LIBRARIES};
use crate::postgres::files::{entries, make_directory, remove_directory, replace_file, transient};
use crate::postgres::process::session::{Session, SessionError, connect_to_temporary_server};
use crate::priority::make_program_usual;

use super::name_of;

/// Files in [`directory`] that hold the authentication rules and the bootstrap superuser's name.
const HBA: &str = "hba.conf";
const SUPERUSER: &str = "superuser";
/// Errors are stored in the control state, so they must be short.
const ERROR_CHARS_MAX: usize = 600;

/// Settings for both the old and the new temporary server. An empty `archive_command` keeps WAL for
/// later archiving. Background workers are disabled, because no standby would receive their writes
/// (see `relation_files`).
const OVERRIDES: [&str; 9] = [
    "max_worker_processes=0",
    "logging_collector=off",
    "log_destination=stderr",
    "archive_command=",
    "synchronous_standby_names=",
    "ssl=off",
    "huge_pages=off",
    "shared_buffers=64MB",
    "pg_replica.commit_fence=off",
];
/// Session settings, which override per-database and per-role settings. `array_nulls` matters if a
/// column was added with an array default. With the setting off, null elements in that default
/// would turn into strings in existing rows. Standbys reject serializable transactions.
const SESSION_OPTIONS: &str = "-c statement_timeout=0 -c idle_session_timeout=0 -c jit=off \
     -c idle_in_transaction_session_timeout=0 -c role=none -c array_nulls=on \
     -c default_transaction_isolation=read\\ committed";
/// Session settings that were added in PostgreSQL 17. Event triggers are disabled because a login
/// trigger could write to tables.
const SESSION_OPTIONS_SINCE_17: &str = " -c transaction_timeout=0 -c event_triggers=off";
/// The port is only used in the socket name, because the server does not listen on TCP.
const OLD_PORT: &str = "2";

/// The working directory for `pg_upgrade`, which also holds the server sockets. A restarted node
/// uses this directory to identify orphaned upgrade processes.
pub(super) fn directory(instance: &PostgresInstance) -> PathBuf {
    instance.home.join("upgrade")
}

pub(super) fn prepare_directory(
    instance: &PostgresInstance,
    superuser: &str,
) -> std::io::Result<()> {
    let directory = directory(instance);
    remove_directory(&directory)?;
    make_directory(&directory)?;
    // Trust authentication is safe, because only the node's account can access the socket
    // directory.
    replace_file(&directory.join(HBA), b"local all all trust\n")?;
    replace_file(&directory.join(SUPERUSER), superuser.as_bytes())
}

/// Runs `pg_upgrade --check` against the running server.
pub(super) async fn check(
    old: &PostgresInstance,
    new: &PostgresInstance,
) -> Result<(), PostgresError> {
    let mut command = command(old, new).await?;
    // I1: if the old server has just stopped, `pg_upgrade` would start it. The deliberately invalid
    // option `--never` makes such a start fail.
    command.args(["--check", "--old-port", &old.port.to_string(), "--old-options=--never=start"]);
    run(command, new).await
}

pub(super) async fn convert(
    old: &PostgresInstance,
    new: &PostgresInstance,
) -> Result<(), PostgresError> {
    let mut command = command(old, new).await?;
    command.args(["--old-port", OLD_PORT, "--old-options", &options(&old_settings(old).await?)]);
    let began = Instant::now();
    run(command, new).await?;
    tracing::info!("pg_upgrade took {:.2} s", began.elapsed().as_secs_f64());
    Ok(())
}

/// Builds a command that starts the old server in the same way as `pg_upgrade` does.
pub(super) async fn old_server(old: &PostgresInstance) -> Result<Command, PostgresError> {
    let mut command = old.command("postgres");
    command.current_dir(directory(old)).arg("-D").arg(&old.data);
    command.args(["-b", "--listen_addresses=", "-p", OLD_PORT, "-k"]).arg(directory(old));
    command.args(old_settings(old).await?.iter().map(|setting| format!("--{setting}")));
    Ok(command)
}

pub(super) async fn connect_to_old_server(
    old: &PostgresInstance,
    database: &str,
) -> Result<Session, SessionError> {
    let superuser = fs::read_to_string(directory(old).join(SUPERUSER));
    let superuser = superuser.map_err(|why| SessionError::Failed(why.to_diagnostic()))?;
    let socket = directory(old).join(format!(".s.PGSQL.{OLD_PORT}"));
    connect_to_temporary_server(old, &socket, &superuser, database).await
}

async fn command(old: &PostgresInstance, new: &PostgresInstance) -> Result<Command, PostgresError> {
    let superuser = fs::read_to_string(directory(old).join(SUPERUSER)).map_err(transient)?;
    let jobs = std::thread::available_parallelism().map_or(1, usize::from).min(8);
    let mut command = new.command("pg_upgrade");
    let newer = if old.installation.major() >= 17 { SESSION_OPTIONS_SINCE_17 } else { "" };
    let session_options = SESSION_OPTIONS.to_owned() + newer;
    command.current_dir(directory(old)).env("PGOPTIONS", session_options).env_remove("PGSERVICE");
    command
        .arg("--old-datadir")
        .arg(&old.data)
        .arg("--old-bindir")
        .arg(old.installation.program(""));
    command.arg("--new-datadir").arg(&new.data).args(["--new-port=1", "--username", &superuser]);
    command.args(["--new-options", &options(&settings(new, Some("archive_mode=off")).await?)]);
    command.args(["--link", "--no-sync", "--jobs", &jobs.to_string()]);
    Ok(command)
}

async fn old_settings(old: &PostgresInstance) -> Result<Vec<String>, PostgresError> {
    settings(old, (old.installation.major() >= 15).then_some("archive_library=")).await
}

async fn settings(
    instance: &PostgresInstance,
    more: Option<&str>,
) -> Result<Vec<String>, PostgresError> {
    let paths = [
        ("data_directory", instance.data.clone()),
        ("config_file", instance.config_file()),
        ("hba_file", directory(instance).join(HBA)),
        ("external_pid_file", directory(instance).join("pid")),
        ("ident_file", instance.ident_file()),
    ];
    let mut all = paths.map(|(name, path)| format!("{name}={}", path.display())).to_vec();
    all.push(format!("{LIBRARIES}={}", parameters::libraries(instance).await?));
    all.extend(OVERRIDES.into_iter().chain(more).map(String::from));
    Ok(all)
}

/// Quotes settings for a server's command line. They need two levels of quoting, because they pass
/// through two shells. The first shell sees them inside double quotes.
fn options(settings: &[String]) -> String {
    let line = settings.iter().map(|it| format!("-c '{}'", it.replace('\'', r"'\''"))).join(" ");
    ['\\', '"', '$', '`'].iter().fold(line, |line, it| line.replace(*it, &format!("\\{it}")))
}

async fn run(mut command: Command, new: &PostgresInstance) -> Result<(), PostgresError> {
    command.stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let child = command.spawn().map_err(transient)?;
    make_program_usual(child.id());
    let output = child.wait_with_output().await.map_err(transient)?;
    if output.status.success() {
        return Ok(());
    }
    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    let last_step = printed.rsplit(" ok\n").next().unwrap_or_default();
    // Log the details now, because pg_upgrade's output files are about to be deleted along with the
    // new directory.
    let details = details_in(&new.data.join("pg_upgrade_output.d"));
    tracing::warn!("pg_upgrade failed: {last_step:?} {details:?}");
    let last_step =
        last_step.split("A list of").next().unwrap_or_default().rsplit("fatal\n").next();
    let lines = details.iter().take(2).map(String::as_str).chain(last_step);
    let why = lines.map(|line| line.split_whitespace().join(" ")).join("; ");
    let why: String = why.chars().filter(|it| !it.is_control()).take(ERROR_CHARS_MAX).collect();
    Err(PostgresError::Transient(diagnostic!(
        "pg_upgrade failed: {} (see this member's log for details)",
        why
    )))
}

/// Reads `pg_upgrade`'s output files, and collects the errors and incompatible objects that they
/// report.
fn details_in(path: &Path) -> Vec<String> {
    if let Ok(inside) = entries(path) {
        return inside.iter().sorted().flat_map(|it| details_in(it)).collect();
    }
    let extension = path.extension().unwrap_or_default();
    let is_list = extension == "txt";
    let is_log = extension == "log" && name_of(path) != "pg_upgrade_internal.log";
    let text = if is_list || is_log { fs::read(path).unwrap_or_default() } else { Vec::new() };
    let text = String::from_utf8_lossy(&text);
    // When one of the parallel restores fails, pg_upgrade stops the server while the others are
    // still running. Skip the errors from those interrupted restores, because they would hide the
    // real cause.
    if name_of(path).starts_with("pg_upgrade_dump") && text.contains("due to administrator command")
    {
        return Vec::new();
    }
    // `pg_restore` names the object on a separate line.
    let is_error =
        |line: &str| ["FATAL:", "error:", "from TOC entry"].iter().any(|it| line.contains(it));
    let is_wanted = |line: &&str| is_list || (is_error(line) && !line.contains("\"never\""));
    text.lines().filter(is_wanted).take(100).map(String::from).collect()
}
