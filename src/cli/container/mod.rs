//! `pg_replica container`: the entrypoint of the container image.
//!
//! Environment variables select one of three modes: a cluster member with automatic failover
//! ([`cluster`]), plain streaming replication without failover ([`native`]), or a standalone
//! server. On first start, the database is initialized ([`database`]) using the same variables as
//! the official `postgres` image.

mod become_member;
mod cluster;
mod database;
mod environment;
mod first_start;
mod hosts;
mod native;
mod reconcile;
mod replacement;
mod restore;
mod supervisor;

use std::ffi::OsString;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use clap::Args;
use pg_replica_host::account::{Account, SECRET_VARIABLES, hide_memory};
use pg_replica_host::postgres::Installation;
use pg_replica_node::http::HttpRequest;
use pg_replica_protocol::health::Platform;
use rustix::process::geteuid;
use serde_json::Value;
use tokio::runtime::Builder;

use crate::config::API_PORT;
use crate::error::{CliError, start_runtime};
use crate::screen::print;

pub(crate) use become_member::BecomeMemberArgs;
pub(crate) use cluster::access_by_secret;
use database::DatabaseOptions;
use environment::Environment;

/// The user that runs PostgreSQL.
const USER: &str = "postgres";
/// Where clients in the container look for the server.
const SOCKET_DIRECTORY: &str = "/var/run/postgresql";
/// The data directory if `PGDATA` is not set.
const DATA: &str = "/var/lib/postgresql/main";

/// The `pg_ctl` timeout in seconds (30 days).
const PGCTLTIMEOUT: &str = "2592000";
/// Tells the child process that the container has just started, so PostgreSQL cannot be running.
const FRESH: &str = "_FRESH_CONTAINER";
/// Tells the child process that it is already running under the supervisor.
const SUPERVISED: &str = "_SUPERVISED";
/// How long the health check waits for the node.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(3);

/// The arguments of `pg_replica container`.
#[derive(Args)]
#[command(after_help = VARIABLES)]
pub(crate) struct ContainerArgs {
    /// Promote this container's replica onto a new timeline (HA_MODE=native only). Stop the old
    /// primary first, and never restart it with its existing data.
    #[arg(long, group = "action")]
    promote: bool,
    /// Stop PostgreSQL for maintenance, but keep the container running. If this member is the
    /// primary, a switchover is performed first.
    #[arg(long, group = "action")]
    stop: bool,
    /// Start PostgreSQL again after --stop.
    #[arg(long, group = "action")]
    start: bool,
    /// Exit with status 0 if this container's server is ready. Used as the image's health check.
    #[arg(long, group = "action")]
    is_ready: bool,
    /// Print the CA certificate that routers and clients need. It is derived from CLUSTER_SECRET.
    #[arg(long, group = "action")]
    print_ca: bool,
    /// Apply the settings in this file, remove the members that CLUSTER_MEMBERS no longer lists,
    /// and serve a readiness probe on port 8008. The Helm chart runs this in a pod of its own.
    #[arg(long, group = "action", value_name = "FILE")]
    reconcile: Option<PathBuf>,
    /// `postgres` followed by server options, or a different command to run instead.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

const VARIABLES: &str = "\
Environment variables (append _FILE to a name to read the value from a file):
  POSTGRES_PASSWORD, POSTGRES_USER, POSTGRES_DB, POSTGRES_INITDB_ARGS, POSTGRES_HOST_AUTH_METHOD,
  POSTGRES_INITDB_WALDIR, PGDATA
                  as in the official PostgreSQL image
  CLUSTER_MEMBERS, CLUSTER_SECRET, CLUSTER_MEMBER, CLUSTER_WITNESS, CLUSTER_MODE,
  CLUSTER_ALLOW_SINGLE_COPY, CLUSTER_FAILOVER_TIMEOUT_MS
                  a cluster with automatic failover
  CLUSTER_RESTORE, CLUSTER_RESTORE_FROM, CLUSTER_RESTORE_STANZA, CLUSTER_RESTORE_NO_BACKUPS,
  CLUSTER_RESTORE_IGNORE_STANZAS, CLUSTER_RESTORE_OPTIONS
                  a new cluster restored from a backup
  HA_MODE=native, REPLICATION_ROLE, PRIMARY_HOST, PRIMARY_PORT, REPLICATION_USER,
  REPLICATION_PASSWORD
                  a primary and replicas, without automatic failover
See docs/install/docker.md for details.";

/// The container's PostgreSQL server. All three modes use this type.
#[derive(Clone)]
struct LocalServer {
    installation: Installation,
    data: PathBuf,
    /// The WAL location for a new database. `None` keeps the WAL in the data directory.
    wal_parent: Option<PathBuf>,
    /// Server options from the container's command line.
    options: Vec<OsString>,
}

impl LocalServer {
    /// Builds a command that runs a PostgreSQL binary against this container's server.
    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(self.installation.program(program));
        command.env("PGHOST", SOCKET_DIRECTORY).env("PGDATA", &self.data).env_remove("PGPASSWORD");
        // Crash recovery can take hours.
        command.env("PGCTLTIMEOUT", PGCTLTIMEOUT);
        for secret in SECRET_VARIABLES {
            command.env_remove(secret);
        }
        command
    }

    /// Replaces this process with the PostgreSQL server.
    fn serve(&self, settings: &[&str]) -> Result<(), CliError> {
        let mut command = self.command("postgres");
        command.env_remove("PGHOST").arg("-D").arg(&self.data);
        command.args(settings.iter().flat_map(|setting| ["-c", setting]));
        Err(failed("could not start PostgreSQL")(command.args(&self.options).exec()))
    }
}

impl ContainerArgs {
    pub(crate) fn run(self) -> Result<(), CliError> {
        let first = self.command.first().map(|word| word.to_string_lossy().into_owned());
        if let Some(program) = first.filter(|word| word != "postgres" && !word.starts_with('-')) {
            let error = Command::new(&program).args(&self.command[1..]).exec();
            return Err(failed(&format!("could not run {program}"))(error));
        }
        let environment = Environment::of_process();
        let data = std::env::var_os("PGDATA").map_or_else(|| DATA.into(), PathBuf::from);
        let wal_parent = environment.text("POSTGRES_INITDB_WALDIR")?.map(PathBuf::from);
        let stop_file = supervisor::stop_file(&data);
        if self.print_ca {
            let [authority, ..] =
                first_start::admin_certificates(&cluster::secret(&environment)?)?.pem();
            print(&String::from_utf8_lossy(&authority.text));
            return Ok(());
        }
        if let Some(file) = &self.reconcile {
            hide_memory();
            return reconcile::run(file, &environment);
        }
        let serves = !(self.promote || self.stop || self.start || self.is_ready);
        if geteuid().is_root() || (serves && std::env::var_os(SUPERVISED).is_none()) {
            let command = child_command(&data, wal_parent.as_deref())?;
            return supervisor::supervise(command, serves.then_some(&*data));
        }
        let installation = Installation::find(None, Some(&data));
        let installation = installation.map_err(|why| CliError::usage(why.to_string()))?;
        let words = self.command.into_iter();
        let options = words.skip_while(|word| word == "postgres").collect();
        let server = LocalServer { installation, data, wal_parent, options };
        if self.promote {
            return native::promote(&server);
        }
        if self.stop {
            return supervisor::stop(&stop_file);
        }
        if self.start {
            return supervisor::start(&stop_file);
        }
        if self.is_ready {
            return check_ready(&server, &environment);
        }
        if std::env::var_os(FRESH).is_some() {
            let removed = database::remove_stale_locks(&server.data);
            removed.map_err(failed("could not remove stale lock files"))?;
        }
        database::finish_interrupted_move(&server)?;
        let protected = database::restrict_permissions(&server.data);
        protected.map_err(failed(&format!("could not run chmod 700 {}", server.data.display())))?;
        database::check_volumes(&server)?;
        start(&server, &environment)
    }
}

/// What has started this process.
pub(crate) fn platform() -> Platform {
    let is_set = |name| std::env::var_os(name).is_some();
    let runs_in_image = is_set(SUPERVISED) || is_set("CLUSTER_MEMBERS");
    if !runs_in_image {
        Platform::Systemd
    } else if is_set("KUBERNETES_SERVICE_HOST") {
        Platform::Kubernetes
    } else {
        Platform::Docker
    }
}

/// Builds the command that reruns this entrypoint as an unprivileged child. The calling process
/// also drops its root privileges.
fn child_command(data: &Path, wal_parent: Option<&Path>) -> Result<Command, CliError> {
    let program =
        std::env::current_exe().map_err(failed("could not locate the pg_replica binary"))?;
    let mut command = Command::new(program);
    command.args(std::env::args_os().skip(1)).env(SUPERVISED, "1");
    if geteuid().is_root() {
        let account = Account::named(USER)
            .ok_or_else(|| CliError::usage(format!("user {USER} does not exist")))?;
        let given = database::chown_directories(&account, data, wal_parent);
        given.map_err(failed(&format!(
            "could not change the owner of {} to {USER}",
            data.display()
        )))?;
        // Read the password files now, because they may be readable only by root.
        for (name, value) in Environment::of_process().secrets_in_files()? {
            command.env_remove(format!("{name}_FILE")).env(name, value);
        }
        command.env("HOME", "/var/lib/postgresql");
        account.assume().map_err(failed(&format!("could not switch to user {USER}")))?;
    }
    hide_memory();
    if std::process::id() == 1 {
        command.env(FRESH, "1");
    }
    Ok(command)
}

/// Checks `/readiness` on a cluster member, and runs `pg_isready` in the other modes.
fn check_ready(server: &LocalServer, environment: &Environment) -> Result<(), CliError> {
    if environment.text("CLUSTER_MEMBERS")?.is_none() {
        return database::run("pg_isready", server.command("pg_isready").arg("--host=localhost"));
    }
    let request = HttpRequest::get("/readiness");
    let address = format!("127.0.0.1:{API_PORT}");
    let runtime = start_runtime(Builder::new_current_thread())?;
    let response = runtime.block_on(request.send(&address, None, HEALTH_TIMEOUT));
    match response.map_err(|why| CliError::failed(why.to_string()))? {
        response if response.status == 200 => Ok(()),
        response => {
            let body: Value = serde_json::from_slice(&response.body).unwrap_or_default();
            Err(CliError::failed(body["error"].as_str().unwrap_or("this member is not ready")))
        }
    }
}

fn start(server: &LocalServer, environment: &Environment) -> Result<(), CliError> {
    let mode = environment.text("HA_MODE")?;
    let is_cluster = environment.text("CLUSTER_MEMBERS")?.is_some();
    match mode.as_deref() {
        Some("native") if is_cluster => Err(CliError::usage(
            "HA_MODE=native and CLUSTER_MEMBERS are mutually exclusive; unset HA_MODE for \
             automatic failover, or unset CLUSTER_MEMBERS for replication only",
        )),
        Some("native") => native::start(server, environment),
        Some("cluster") | None if is_cluster => cluster::start(server, environment),
        Some("cluster") => Err(CliError::usage(
            "HA_MODE=cluster requires CLUSTER_MEMBERS; set it to the host names of all members, \
             for example CLUSTER_MEMBERS=db1,db2,db3",
        )),
        None => {
            database::refuse_member_of_cluster(server)?;
            if database::is_missing(server) {
                database::create(server, &DatabaseOptions::read(environment)?)?;
            } else if database::is_standby(server) {
                log(
                    "promoting this replica to a standalone server because HA_MODE is not set; it \
                     will no longer follow its primary",
                );
                native::promote_stopped(server)?;
            }
            server.serve(&[])
        }
        Some(other) => Err(CliError::usage(format!(
            "HA_MODE={other} is invalid; use `cluster` for automatic failover, or `native` for \
             replication only"
        ))),
    }
}

fn log(what: &str) {
    pg_replica_host::log_queue::write(format!("pg_replica: {what}\n"));
    // The entrypoint may call `exec` next, which would discard the queue.
    pg_replica_host::log_queue::flush();
}

fn failed(what: &str) -> impl Fn(io::Error) -> CliError + use<> {
    let what = what.to_owned();
    move |why| CliError::failed(format!("{what}: {why}"))
}
