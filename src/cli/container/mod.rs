//! `pg_replica container`: the entrypoint of the container image.
//!
//! Environment variables choose one of three modes: a member of a cluster with automatic failover
//! ([`cluster`]), PostgreSQL's own replication without failover ([`native`]), or a single server.
//! The first start of a server creates its database ([`database`]) from the variables of the
//! official `postgres` image.
#![allow(clippy::disallowed_methods, reason = "an entrypoint waits for real processes")]

mod become_member;
mod cluster;
mod database;
mod environment;
mod first_start;
mod native;
mod replacement;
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

/// How long `pg_ctl` waits, in seconds: a month.
const PGCTLTIMEOUT: &str = "2592000";
/// This variable tells the second process that no other one of this container can run PostgreSQL.
const FRESH: &str = "_FRESH_CONTAINER";
/// This variable tells the second process that it is the second one.
const SUPERVISED: &str = "_SUPERVISED";
/// How long the health check waits for the node.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(3);

/// The arguments of `pg_replica container`.
#[derive(Args)]
#[command(after_help = VARIABLES)]
pub(crate) struct ContainerArgs {
    /// Make the replica of this container a primary, with a timeline of its own. Only for
    /// HA_MODE=native: first stop the old primary, and never start it again as it is.
    #[arg(long, group = "action")]
    promote: bool,
    /// Stop PostgreSQL for repairs, and keep the container running. A primary hands over first.
    #[arg(long, group = "action")]
    stop: bool,
    /// Start PostgreSQL again after --stop.
    #[arg(long, group = "action")]
    start: bool,
    /// Succeed if this container's server is ready. The health check of the image.
    #[arg(long, group = "action")]
    is_ready: bool,
    /// Print the CA certificate that follows from CLUSTER_SECRET, for routers and clients.
    #[arg(long, group = "action")]
    print_ca: bool,
    /// `postgres` with options for the server, or another program to run instead.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

const VARIABLES: &str = "\
Environment variables (a name with _FILE reads the value from a file):
  POSTGRES_PASSWORD, POSTGRES_USER, POSTGRES_DB, POSTGRES_INITDB_ARGS, POSTGRES_HOST_AUTH_METHOD,
  POSTGRES_INITDB_WALDIR, PGDATA
                  as in the official image of PostgreSQL
  CLUSTER_MEMBERS, CLUSTER_SECRET, CLUSTER_MEMBER, CLUSTER_MODE, CLUSTER_LEASE_MS
                  a cluster with automatic failover
  CLUSTER_RESTORE, CLUSTER_RESTORE_FROM, CLUSTER_RESTORE_STANZA, CLUSTER_RESTORE_NO_BACKUPS
                  a new cluster that begins with a backup
  HA_MODE=native, REPLICATION_ROLE, PRIMARY_HOST, PRIMARY_PORT, REPLICATION_USER,
  REPLICATION_PASSWORD
                  a primary and replicas, without automatic failover
docs/install/docker.md describes them.";

/// What the modes have in common.
#[derive(Clone)]
struct LocalServer {
    installation: Installation,
    data: PathBuf,
    /// Where a new database keeps its WAL; `None`: in the data directory.
    wal_parent: Option<PathBuf>,
    /// Options for the server from the command line of the container.
    options: Vec<OsString>,
}

impl LocalServer {
    /// A program of PostgreSQL, which finds the server of this container.
    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(self.installation.program(program));
        command.env("PGHOST", SOCKET_DIRECTORY).env("PGDATA", &self.data).env_remove("PGPASSWORD");
        // After a crash, a start may take hours.
        command.env("PGCTLTIMEOUT", PGCTLTIMEOUT);
        for secret in SECRET_VARIABLES {
            command.env_remove(secret);
        }
        command
    }

    /// Replaces this process by the server.
    fn serve(&self, settings: &[&str]) -> Result<(), CliError> {
        let mut command = self.command("postgres");
        command.env_remove("PGHOST").arg("-D").arg(&self.data);
        command.args(settings.iter().flat_map(|setting| ["-c", setting]));
        Err(failed("cannot start PostgreSQL")(command.args(&self.options).exec()))
    }
}

impl ContainerArgs {
    pub(crate) fn run(self) -> Result<(), CliError> {
        let first = self.command.first().map(|word| word.to_string_lossy().into_owned());
        if let Some(program) = first.filter(|word| word != "postgres" && !word.starts_with('-')) {
            let error = Command::new(&program).args(&self.command[1..]).exec();
            return Err(failed(&format!("cannot run {program}"))(error));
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
            removed.map_err(failed("cannot remove the lock files of the last container"))?;
        }
        database::finish_interrupted_move(&server)?;
        let protected = database::restrict_permissions(&server.data);
        protected.map_err(failed(&format!("cannot run chmod 700 {}", server.data.display())))?;
        database::check_volumes(&server)?;
        start(&server, &environment)
    }
}

/// The same command again, for a process that is not root. This process gives up root, too.
fn child_command(data: &Path, wal_parent: Option<&Path>) -> Result<Command, CliError> {
    let program = std::env::current_exe().map_err(failed("cannot find this program"))?;
    let mut command = Command::new(program);
    command.args(std::env::args_os().skip(1)).env(SUPERVISED, "1");
    if geteuid().is_root() {
        let account = Account::named(USER)
            .ok_or_else(|| CliError::usage(format!("there is no user {USER}")))?;
        let given = database::chown_directories(&account, data, wal_parent);
        given.map_err(failed(&format!("cannot give {} to {USER}", data.display())))?;
        // Only root may be able to read the files with passwords.
        for (name, value) in Environment::of_process().secrets_in_files()? {
            command.env_remove(format!("{name}_FILE")).env(name, value);
        }
        command.env("HOME", "/var/lib/postgresql");
        account.assume().map_err(failed(&format!("cannot become the user {USER}")))?;
    }
    hide_memory();
    if std::process::id() == 1 {
        command.env(FRESH, "1");
    }
    Ok(command)
}

/// Asks the node of a member for `/readiness`. Any other server has to accept connections.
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
            Err(CliError::failed(body["error"].as_str().unwrap_or("the node is not ready")))
        }
    }
}

fn start(server: &LocalServer, environment: &Environment) -> Result<(), CliError> {
    let mode = environment.text("HA_MODE")?;
    let is_cluster = environment.text("CLUSTER_MEMBERS")?.is_some();
    match mode.as_deref() {
        Some("native") if is_cluster => Err(CliError::usage(
            "HA_MODE=native and CLUSTER_MEMBERS exclude each other: remove HA_MODE for automatic \
             failover, or CLUSTER_MEMBERS for replication without it",
        )),
        Some("native") => native::start(server, environment),
        Some("cluster") | None if is_cluster => cluster::start(server, environment),
        Some("cluster") => Err(CliError::usage(
            "HA_MODE=cluster needs CLUSTER_MEMBERS, the host names of all members, such as \
             CLUSTER_MEMBERS=db1,db2,db3",
        )),
        None => {
            database::refuse_member_of_cluster(server)?;
            if database::is_missing(server) {
                database::create(server, &DatabaseOptions::read(environment)?)?;
            } else if database::is_standby(server) {
                log(
                    "HA_MODE is not set, but this is the database of a replica: promoting it to a \
                     single server, which no longer follows its primary",
                );
                native::promote_stopped(server)?;
            }
            server.serve(&[])
        }
        Some(other) => Err(CliError::usage(format!(
            "HA_MODE={other} is unknown: use `cluster` for automatic failover, or `native` for \
             replication without it"
        ))),
    }
}

fn log(what: &str) {
    eprintln!("pg_replica: {what}");
}

fn failed(what: &str) -> impl Fn(io::Error) -> CliError + use<> {
    let what = what.to_owned();
    move |why| CliError::failed(format!("{what}: {why}"))
}
