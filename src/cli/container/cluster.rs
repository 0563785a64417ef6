//! Runs the container as a cluster member with automatic failover. All members can share the same
//! environment, because each derives its member number from its host name.

use std::ffi::OsString;
use std::fs;
use std::path::Path;
use std::thread::sleep;
use std::time::Duration;

use clap::Parser;
use itertools::Itertools;
use pg_replica_host::mounts::is_mount_point;
use pg_replica_host::postgres::files::sibling;
use pg_replica_host::priority;
use pg_replica_node::certificate_authority::SharedSecret;
use pg_replica_node::net::Pem;
use pg_replica_protocol::control::{Mode, Timing};
use tokio::runtime::Builder;

use crate::config::{API_PORT, ConfigFile, PEERS_PORT, POSTGRES_PORT};
use crate::container::become_member::{BecomeMemberArgs, CLUSTER, InContainer};
use crate::error::start_runtime;
use crate::service::restored::BackupChoice;

use super::database::{self, DatabaseOptions, TemporaryServer};
use super::environment::Environment;
use super::first_start::{self, FirstStart, Hosts, Volume};
use super::{CliError, LocalServer, SOCKET_DIRECTORY, failed, log, replacement};

pub(super) fn start(server: &LocalServer, environment: &Environment) -> Result<(), CliError> {
    let (members, node) = wait_until_listed(environment)?;
    let secret = secret(environment)?;
    let failover_timeout_ms = failover_timeout_ms(environment)?;
    priority::lower_programs();
    check_parent(&server.data)?;
    let config = container_keys(&server.options, server.wal_parent.as_deref())?;
    let mut in_container = InContainer { config: Box::new(config), joins_as: None, restores: None };
    let state = sibling(&server.data, "pg_replica");
    let hosts = Hosts { all: members.clone(), position: node };
    let mut is_first_primary = false;
    if !state.join("pg_replica.toml").exists() {
        let volume = Volume::of(server)?;
        match first_start::discover(&hosts, volume, &secret)? {
            FirstStart::FirstPrimary => {
                in_container.restores = backup_choice(environment)?.map(Box::new);
                if in_container.restores.is_none() {
                    check_for_backups(volume, environment)?;
                    prepare_first_primary(server, volume, environment)?;
                }
                is_first_primary = true;
            }
            FirstStart::Standby => {}
            FirstStart::Joins(number, present) => {
                in_container.config.members = present;
                in_container.joins_as = Some(number);
                replacement::begin(number, &state)?;
            }
        }
    }
    if !is_first_primary && node == 1 && backup_choice(environment)?.is_some() {
        log("CLUSTER_RESTORE has no effect, because this cluster already exists");
    }
    replacement::finish(hosts, state, &secret)?;
    let postgres = server.installation.program("postgres");
    let member = BecomeMemberArgs {
        data_dir: server.data.clone(),
        bin_dir: postgres.parent().unwrap_or(Path::new("/")).to_owned(),
        config_dir: server.data.clone(),
        listen: vec!["*".into()],
        port: POSTGRES_PORT,
        member: node,
        peers: members,
        secret_file: String::new(),
        raft_port: PEERS_PORT,
        failover_timeout_ms,
        mode: environment.text_or("CLUSTER_MODE", Mode::default().name())?,
        allow_single_copy: environment.is_true("CLUSTER_ALLOW_SINGLE_COPY")?,
        bootstrap: is_first_primary,
        in_container: Some(in_container),
    };
    member.run()
}

pub(super) fn secret(environment: &Environment) -> Result<SharedSecret, CliError> {
    let meaning = "set it to the same random string on all members, for example the output of \
                   `openssl rand -hex 32`";
    let secret = environment.required("CLUSTER_SECRET", meaning)?;
    SharedSecret::new(&secret).map_err(|why| CliError::usage(format!("CLUSTER_SECRET: {why}")))
}

/// Derives the API URLs and an admin certificate from the environment. This is for containers that
/// have the cluster's variables but are not members, such as the Helm chart's Jobs.
pub(crate) fn access_by_secret() -> Option<(Vec<String>, [Pem; 3])> {
    let environment = Environment::of_process();
    let members = environment.text("CLUSTER_MEMBERS").ok()??;
    let api = members.split(',').map(|host| format!("https://{}:{API_PORT}", host.trim()));
    Some((api.collect(), first_start::admin_certificates(&secret(&environment).ok()?).ok()?.pem()))
}

fn backup_choice(environment: &Environment) -> Result<Option<BackupChoice>, CliError> {
    let time = environment.text("CLUSTER_RESTORE")?;
    let Some(time) = time.filter(|time| time != "none") else { return Ok(None) };
    let from = repository(environment)?;
    let options = environment.text("CLUSTER_RESTORE_OPTIONS")?.unwrap_or_default();
    let words = ["restore", "--from", &from].into_iter().chain(options.split_whitespace());
    let RestoreOptions { choice } = RestoreOptions::try_parse_from(words)
        .map_err(|why| CliError::usage(format!("CLUSTER_RESTORE_OPTIONS: {why}")))?;
    Ok(Some(BackupChoice {
        target_time: Some(time).filter(|time| time != "latest").or(choice.target_time),
        stanza: environment.text("CLUSTER_RESTORE_STANZA")?.or(choice.stanza),
        no_backups: environment.is_true("CLUSTER_RESTORE_NO_BACKUPS")? || choice.no_backups,
        config_members: true,
        ..choice
    }))
}

/// The options of `pg_replica restore` that `CLUSTER_RESTORE_OPTIONS` may contain.
#[derive(Parser)]
struct RestoreOptions {
    #[command(flatten)]
    choice: BackupChoice,
}

fn repository(environment: &Environment) -> Result<String, CliError> {
    environment.text_or("CLUSTER_RESTORE_FROM", "/var/lib/pgbackrest")
}

/// Refuses to create an empty database next to the backups of an earlier cluster. After the loss of
/// all volumes, applications would otherwise write to it as if nothing had happened.
fn check_for_backups(volume: Volume, environment: &Environment) -> Result<(), CliError> {
    const HINT: &str = "HINT: To restore a backup, set CLUSTER_RESTORE (in Helm, restore.time) to \
        `latest` or to a time. To create an empty cluster, set it to `none`.";
    if volume != Volume::Empty || environment.text("CLUSTER_RESTORE")?.is_some() {
        return Ok(());
    }
    let choice = BackupChoice { from: Some(repository(environment)?), ..BackupChoice::default() };
    if !choice.has_repository()? {
        return Ok(());
    }
    let found = start_runtime(Builder::new_current_thread())?.block_on(choice.existing(CLUSTER));
    let why = match found.map(Option::unwrap_or_default) {
        Ok(stanzas) if stanzas.is_empty() => return Ok(()),
        Ok(stanzas) => {
            format!("the repository already has backups\n  {}", stanzas.iter().join("\n  "))
        }
        Err(why) => format!("the repository could not be checked for backups: {why:#}"),
    };
    Err(CliError::usage(format!("refusing to create an empty cluster, because {why}\n{HINT}")))
}

fn failover_timeout_ms(environment: &Environment) -> Result<u64, CliError> {
    let Some(text) = environment.text("CLUSTER_FAILOVER_TIMEOUT_MS")? else {
        return Ok(Timing::default().failover_timeout_ms);
    };
    let wrong = |why: &str| CliError::usage(format!("CLUSTER_FAILOVER_TIMEOUT_MS={text}: {why}"));
    let failover_timeout_ms =
        text.parse().map_err(|_| wrong("expected milliseconds, such as 5000"))?;
    let timing = Timing { failover_timeout_ms, ..Timing::default() };
    timing.check().map_err(|error| wrong(&error.why))?;
    Ok(failover_timeout_ms)
}

/// Returns the member hosts and this member's number. A host list that is read from a file can
/// change at run time. If this container is not in that file yet, we wait for it to be added.
/// Exiting would only put the pod in `CrashLoopBackOff`.
fn wait_until_listed(environment: &Environment) -> Result<(Vec<String>, u64), CliError> {
    let mut has_logged = false;
    loop {
        let members = environment.text_or("CLUSTER_MEMBERS", "")?;
        let members: Vec<String> = members.split(',').map(|host| host.trim().to_owned()).collect();
        match own_number(&members, environment) {
            Ok(number) => return Ok((members, number)),
            Err(why) if environment.text("CLUSTER_MEMBERS_FILE")?.is_none() => return Err(why),
            Err(_) if has_logged => {}
            Err(_) => log(
                "waiting: CLUSTER_MEMBERS_FILE does not list this container's host name; add it to \
                 the file or, if you use Helm, run `helm upgrade` with a higher `members` value",
            ),
        }
        has_logged = true;
        sleep(Duration::from_secs(1));
    }
}

/// Returns this member's number, which is its one-based position in the host list.
fn own_number(members: &[String], environment: &Environment) -> Result<u64, CliError> {
    if let Some(number) = environment.text("CLUSTER_MEMBER")? {
        let known =
            number.parse().ok().filter(|number| (1..=members.len() as u64).contains(number));
        return known.ok_or_else(|| {
            CliError::usage(format!(
                "CLUSTER_MEMBER={number} is not a valid member number; CLUSTER_MEMBERS has {} \
                 hosts",
                members.len()
            ))
        });
    }
    let name = fs::read_to_string("/proc/sys/kernel/hostname")
        .map_err(failed("could not read the host name"))?;
    let name = name.trim_end().to_owned();
    number_of(&name, members).ok_or_else(|| {
        CliError::usage(format!(
            "CLUSTER_MEMBERS={} does not contain this container's host name \"{name}\"; correct \
             the host name, or set CLUSTER_MEMBER to this member's number",
            members.join(",")
        ))
    })
}

/// Host names in the list may include a domain, as in `db-0.db`.
fn number_of(name: &str, members: &[String]) -> Option<u64> {
    let is_own = |host: &String| host == name || host.split('.').next() == Some(name);
    members.iter().zip(1..).find(|(host, _)| is_own(host)).map(|(_, number)| number)
}

/// The data directory must not be a mount point, because base backups are written next to it and
/// then renamed into place.
fn check_parent(data: &Path) -> Result<(), CliError> {
    if !is_mount_point(data) {
        return Ok(());
    }
    Err(CliError::usage(format!(
        "a volume is mounted directly at PGDATA={}, but a cluster member needs space next to its \
         data directory; mount the volume at {}, or set PGDATA to a subdirectory of the mount \
         point",
        data.display(),
        data.parent().unwrap_or(data).display()
    )))
}

fn prepare_first_primary(
    server: &LocalServer,
    volume: Volume,
    environment: &Environment,
) -> Result<(), CliError> {
    if volume == Volume::Empty {
        return database::create(server, &DatabaseOptions::read(environment)?);
    }
    if matches!(volume, Volume::Replica(_)) {
        return Err(CliError::usage(
            "this host is first in CLUSTER_MEMBERS, but it is a replica; list the current primary \
             first",
        ));
    }
    log("bootstrapping the cluster from this container's existing database");
    // Ensure a clean shutdown, in case the previous container was killed.
    TemporaryServer::start(server, &[])?.stop()
}

/// Builds the container-specific part of the configuration. Any `-c name=value` options become the
/// cluster's initial PostgreSQL parameters.
pub(super) fn container_keys(
    options: &[OsString],
    wal: Option<&Path>,
) -> Result<ConfigFile, CliError> {
    let mut config = ConfigFile::default();
    config.peers.listen = format!("0.0.0.0:{PEERS_PORT}").parse().ok();
    config.api.listen = format!("0.0.0.0:{API_PORT}").parse().ok();
    config.postgres.socket_dir = Some(SOCKET_DIRECTORY.into());
    config.postgres.wal_dir = wal.map(Path::to_owned);
    let mut words = options.iter().map(|word| word.to_string_lossy().into_owned());
    while let Some(word) = words.next() {
        let setting = match word.strip_prefix("-c").or(word.strip_prefix("--")) {
            Some("") => words.next(),
            joined => joined.map(ToOwned::to_owned),
        };
        let Some((name, value)) = setting.as_deref().and_then(|text| text.split_once('=')) else {
            return Err(CliError::usage(format!(
                "unsupported argument \"{word}\"; a cluster member accepts only options such as \
                 `-c work_mem=8MB`"
            )));
        };
        config.postgres.parameters.insert(name.into(), value.into());
    }
    Ok(config)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_finds_its_number_by_its_host_name() {
        let members = ["db-0.db", "db-1.db", "10.0.0.3"].map(str::to_owned);
        assert_eq!(number_of("db-1", &members), Some(2));
        assert_eq!(number_of("db-0.db", &members), Some(1));
        assert_eq!(number_of("db", &members), None);
        let set = |number| own_number(&members, &Environment::with(&[("CLUSTER_MEMBER", number)]));
        assert_eq!(set("3").map_err(|error| error.message), Ok(3));
        assert!(set("4").unwrap_err().message.contains("has 3 hosts"));
    }
}
