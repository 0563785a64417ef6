//! `HA_MODE=native`: plain streaming replication, where the operator chooses the primary.

use std::fs;
use std::path::Path;
use std::process::Stdio;
use std::thread::sleep;
use std::time::Duration;

use pg_replica_host::postgres::files::{remove_file, replace_file};
use pg_replica_host::postgres::new_wal_option;

use super::database::{
    self, DatabaseOptions, TemporaryServer, empty_new_directory, move_into_place, psql, run,
};
use super::environment::Environment;
use super::{CliError, LocalServer, failed, log};

/// This marker file shows that a replica has been promoted, even though `REPLICATION_ROLE` is still
/// set to `replica`.
const PROMOTED: &str = "pg_replica.promoted";

/// Replication options from the environment.
#[derive(Clone, Debug, PartialEq, Eq)]
struct NativeOptions {
    /// The host and port of the primary; `None` for the primary itself.
    primary: Option<(String, String)>,
    user: String,
    password: String,
}

impl NativeOptions {
    fn read(environment: &Environment) -> Result<Self, CliError> {
        for (variable, what) in [("USE_PATRONI", "Patroni"), ("USE_CITUS", "Citus")] {
            if environment.is_true(variable)? {
                return Err(CliError::usage(format!(
                    "HA_MODE=native cannot be combined with {variable}=true, and this image does \
                     not include {what}; unset {variable}"
                )));
            }
        }
        let role = environment.required("REPLICATION_ROLE", "set it to `primary` or `replica`")?;
        let primary = match role.as_str() {
            "primary" => None,
            "replica" => {
                let host =
                    environment.required("PRIMARY_HOST", "set it to the primary's host name")?;
                Some((host, environment.text_or("PRIMARY_PORT", "5432")?))
            }
            other => {
                return Err(CliError::usage(format!(
                    "REPLICATION_ROLE={other} is invalid; use `primary` or `replica`"
                )));
            }
        };
        let meaning = "replicas need it to connect to the primary";
        let password = environment.required("REPLICATION_PASSWORD", meaning)?;
        Ok(Self { primary, user: environment.text_or("REPLICATION_USER", "replicator")?, password })
    }
}

pub(super) fn start(server: &LocalServer, environment: &Environment) -> Result<(), CliError> {
    let replication = NativeOptions::read(environment)?;
    database::refuse_member_of_cluster(server)?;
    match &replication.primary {
        Some((host, port)) => start_replica(server, &replication, host, port),
        None => start_primary(server, &replication, &DatabaseOptions::read(environment)?),
    }
}

fn start_primary(
    server: &LocalServer,
    replication: &NativeOptions,
    options: &DatabaseOptions,
) -> Result<(), CliError> {
    if database::is_missing(server) {
        database::create(server, options)?;
    } else if database::is_standby(server) {
        log("promoting this replica because REPLICATION_ROLE is now `primary`");
        promote_stopped(server)?;
    }
    forget_promotion(&server.data)?;
    allow_replication(server, replication, options)?;
    serve_primary(server)
}

fn serve_primary(server: &LocalServer) -> Result<(), CliError> {
    server.serve(&[
        "wal_level=replica",
        "max_wal_senders=10",
        "wal_keep_size=256MB",
        "hot_standby=on",
    ])
}

/// Creates the replication role if necessary, sets its password, and adds it to `pg_hba.conf`.
fn allow_replication(
    server: &LocalServer,
    replication: &NativeOptions,
    options: &DatabaseOptions,
) -> Result<(), CliError> {
    const CREATE: &str = "select format('create role %I', :'user') \
         where not exists (select from pg_roles where rolname = :'user') \\gexec\n\
         alter role :\"user\" replication login password :'password'";
    let NativeOptions { user, password, .. } = replication;
    let file = server.data.join("pg_hba.conf");
    let line = format!("host replication \"{user}\" all scram-sha-256");
    let hba = fs::read_to_string(&file).map_err(failed("could not read pg_hba.conf"))?;
    if !hba.lines().any(|present| present == line) {
        database::append_line(&server.data, "pg_hba.conf", &line)?;
    }
    let temporary = TemporaryServer::start(server, &[])?;
    let variables = [("user", user.as_str()), ("password", password)];
    psql(server, options, "postgres").sql(CREATE, &variables)?;
    temporary.stop()
}

fn start_replica(
    server: &LocalServer,
    replication: &NativeOptions,
    host: &str,
    port: &str,
) -> Result<(), CliError> {
    if database::is_missing(server) {
        copy_primary(server, replication, host, port)?;
    } else if database::is_standby(server) {
        // An existing replica resumes streaming where it left off.
    } else if server.data.join(PROMOTED).exists() {
        log("this replica was promoted and remains a primary; set REPLICATION_ROLE=primary");
        return serve_primary(server);
    } else {
        return Err(CliError::usage(format!(
            "REPLICATION_ROLE is `replica`, but {} is a primary's data directory, and two \
             primaries would diverge; empty the directory to clone {host}, or set \
             REPLICATION_ROLE=primary",
            server.data.display()
        )));
    }
    server.serve(&["hot_standby=on"])
}

fn copy_primary(
    server: &LocalServer,
    replication: &NativeOptions,
    host: &str,
    port: &str,
) -> Result<(), CliError> {
    let is_ready = || {
        let mut command = server.command("pg_isready");
        command.args(["--quiet", "--host", host, "--port", port]).stderr(Stdio::null());
        command.status().is_ok_and(|status| status.success())
    };
    if !is_ready() {
        log(&format!("waiting for the primary at {host}:{port}"));
        while !is_ready() {
            sleep(Duration::from_secs(1));
        }
    }
    let new = empty_new_directory(server)?;
    log(&format!("taking a base backup from {host}"));
    let mut command = server.command("pg_basebackup");
    command
        .args(["--format=plain", "--wal-method=stream", "--write-recovery-conf"])
        .args(["--checkpoint=fast", "--no-password", "--host", host, "--port", port])
        .args(["--username", &replication.user, "--pgdata"])
        .arg(&new)
        .args(server.wal_parent.as_deref().map(new_wal_option))
        .env("PGPASSWORD", &replication.password);
    run("pg_basebackup", &mut command)?;
    forget_promotion(&new)?;
    move_into_place(server)
}

fn forget_promotion(data: &Path) -> Result<(), CliError> {
    let marker = data.join(PROMOTED);
    remove_file(&marker).map_err(failed(&format!("could not remove {}", marker.display())))
}

/// Implements `pg_replica container --promote`, which requires a running server.
pub(super) fn promote(server: &LocalServer) -> Result<(), CliError> {
    if database::belongs_to_cluster(server) {
        return Err(CliError::usage(
            "this server is a cluster member; use `pg_replica switchover` to make it the primary",
        ));
    }
    if !database::is_standby(server) {
        return Err(CliError::usage("this server is already a primary"));
    }
    let marker = server.data.join(PROMOTED);
    replace_file(&marker, b"").map_err(failed(&format!("could not write {}", marker.display())))?;
    promote_running(server)?;
    log(
        "replica promoted; set REPLICATION_ROLE=primary on this container, and update PRIMARY_HOST \
         on the other replicas",
    );
    Ok(())
}

fn promote_running(server: &LocalServer) -> Result<(), CliError> {
    let mut command = server.command("pg_ctl");
    command.args(["promote", "--wait", "--silent", "-D"]).arg(&server.data);
    run("pg_ctl promote", &mut command)
}

/// Promotes a stopped replica. Simply deleting `standby.signal` would not start a new timeline, so
/// `pg_rewind` could not distinguish this server's WAL from the old primary's.
pub(super) fn promote_stopped(server: &LocalServer) -> Result<(), CliError> {
    let temporary = TemporaryServer::start(server, &["primary_conninfo="])?;
    promote_running(server)?;
    temporary.stop()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrong_variables_are_refused_with_one_sentence_each() {
        let read = |variables: &[(&str, &str)]| {
            NativeOptions::read(&Environment::with(variables)).map_err(|error| error.message)
        };
        let password = ("REPLICATION_PASSWORD", "p");
        for (variables, part) in [
            (vec![password], "REPLICATION_ROLE is missing"),
            (vec![("REPLICATION_ROLE", "leader")], "REPLICATION_ROLE=leader is invalid"),
            (vec![("REPLICATION_ROLE", "replica"), password], "PRIMARY_HOST is missing"),
            (vec![("REPLICATION_ROLE", "primary")], "REPLICATION_PASSWORD is missing"),
            (vec![("USE_PATRONI", "true"), password], "does not include Patroni"),
            (vec![("USE_CITUS", "TRUE"), password], "does not include Citus"),
        ] {
            let why = read(&variables).unwrap_err();
            assert!(why.contains(part) && !why.contains('\n'), "{why}");
        }
        let replica =
            read(&[("REPLICATION_ROLE", "replica"), ("PRIMARY_HOST", "db1"), password]).unwrap();
        assert_eq!(replica.primary, Some(("db1".into(), "5432".into())));
        assert_eq!(replica.user, "replicator");
    }
}
