//! Runs the container as a cluster member with automatic failover. All members can share the same
//! environment, because each derives its member number from its host name.

use std::ffi::OsString;
use std::path::Path;

use pg_replica_host::mounts::is_mount_point;
use pg_replica_host::postgres::files::sibling;
use pg_replica_host::priority;
use pg_replica_node::certificate_authority::SharedSecret;
use pg_replica_node::net::Pem;
use pg_replica_protocol::control::{Mode, Timing};
use pg_replica_protocol::health::Platform;
use pg_replica_protocol::ids::NodeId;
use tokio::runtime::Builder;

use crate::config::{API_PORT, ConfigFile, PEERS_PORT, POSTGRES_PORT};
use crate::error::start_runtime;
use crate::service::restored;

use super::become_member::{
    BecomeMemberArgs, CONFIG_FILE, InContainer, STATE_DIRECTORY, connector,
};
use super::database::{self, DatabaseOptions, TemporaryServer};
use super::environment::Environment;
use super::first_start::{self, FirstStart, Volume};
use super::hosts::{Hosts, OwnHosts};
use super::{CliError, LocalServer, SOCKET_DIRECTORY, log, platform, replacement, restore};

pub(super) fn start(server: &LocalServer, environment: &Environment) -> Result<(), CliError> {
    let hosts = OwnHosts::wait_until_listed(environment)?;
    let secret = secret(environment)?;
    let failover_timeout_ms = failover_timeout_ms(environment)?;
    priority::lower_programs();
    check_parent(&server.data)?;
    let config = container_keys(&server.options, server.wal_parent.as_deref())?;
    let mut in_container = InContainer { config: Box::new(config), joins_as: None, restores: None };
    let state = sibling(&server.data, "pg_replica");
    if state.join(CONFIG_FILE).exists() {
        prepare_restart(&hosts, &state, &secret, environment)?;
    }
    let mut is_first_primary = false;
    // Check again, because `prepare_restart` sets the state of a removed member aside.
    if !state.join(CONFIG_FILE).exists() {
        let volume = Volume::of(server)?;
        let (first_start, mut origin) = first_start::discover(&hosts, volume, &secret)?;
        let members = &mut in_container.config.members;
        match first_start {
            FirstStart::FirstPrimary => {
                *members = first_start::initial_members(&hosts)?;
                origin = prepare_first_primary(server, volume, environment, &mut in_container)?;
                is_first_primary = true;
            }
            FirstStart::Standby => *members = first_start::initial_members(&hosts)?,
            FirstStart::Joins(number, present) => {
                *members = present;
                members.insert(NodeId(number), hosts.member(hosts.own())?);
                in_container.joins_as = Some(number);
                replacement::begin(number, &state)?;
            }
        }
        restored::record_origin(&state.join(STATE_DIRECTORY), origin.as_deref())?;
    }
    let postgres = server.installation.program("postgres");
    let member = BecomeMemberArgs {
        data_dir: server.data.clone(),
        bin_dir: postgres.parent().unwrap_or(Path::new("/")).to_owned(),
        config_dir: server.data.clone(),
        listen: vec!["*".into()],
        port: POSTGRES_PORT,
        member: hosts.position,
        peers: hosts.all.clone(),
        secret_file: String::new(),
        raft_port: PEERS_PORT,
        failover_timeout_ms,
        mode: environment.text_or("CLUSTER_MODE", Mode::default().name())?,
        allow_single_copy: environment.is_true("CLUSTER_ALLOW_SINGLE_COPY")?,
        bootstrap: is_first_primary,
        in_container: Some(in_container),
    };
    replacement::finish(hosts, state, &secret)?;
    member.run()
}

/// Decides whether a member that has run before may start as that member again.
///
/// While a cluster on Kubernetes is running, its reconciler reports a wrong restore. If each pod
/// that restarts refused as well, a failed `helm upgrade` would slowly become an outage.
fn prepare_restart(
    hosts: &OwnHosts,
    state: &Path,
    secret: &SharedSecret,
    environment: &Environment,
) -> Result<(), CliError> {
    if platform() == Platform::Kubernetes {
        let tls = connector(&first_start::admin_certificates(secret)?)?;
        let runtime = start_runtime(Builder::new_current_thread())?;
        let status = runtime.block_on(first_start::ask_leader(hosts.others(), &tls));
        // Do not wait for a DNS lookup that has timed out.
        runtime.shutdown_background();
        if let Some(status) = status.filter(|status| status.epoch > 0) {
            return replacement::start_over_if_removed(hosts, state, &status);
        }
    }
    let origin = restored::origin(&state.join(STATE_DIRECTORY))?;
    restore::check_origin(environment, origin.as_deref())
}

pub(super) fn secret(environment: &Environment) -> Result<SharedSecret, CliError> {
    let meaning = "set it to the same random string on all members, for example the output of \
                   `openssl rand -hex 32`";
    let secret = environment.required("CLUSTER_SECRET", meaning)?;
    SharedSecret::new(&secret).map_err(|why| CliError::usage(format!("CLUSTER_SECRET: {why}")))
}

/// Derives the API URLs and an admin certificate from the environment. This is for containers that
/// have the cluster's variables but are not members, such as the Helm chart's reconciler.
pub(crate) fn access_by_secret() -> Option<(Vec<String>, [Pem; 3])> {
    let environment = Environment::of_process();
    let hosts = Hosts::read(&environment).ok()?;
    let api = hosts.all.iter().map(|host| format!("https://{host}:{API_PORT}"));
    Some((api.collect(), first_start::admin_certificates(&secret(&environment).ok()?).ok()?.pem()))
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

/// Provides the new cluster's database, or arranges for it to be restored. In that case, this
/// returns the restore's [origin](restore::origin).
fn prepare_first_primary(
    server: &LocalServer,
    volume: Volume,
    environment: &Environment,
    in_container: &mut InContainer,
) -> Result<Option<String>, CliError> {
    if let Some(choice) = restore::requested(environment)? {
        // The backup may come from a container with more memory.
        in_container.config.postgres.parameters.extend(choice.settings()?.parameters);
        return Ok(Some(restore::origin(in_container.restores.insert(Box::new(choice)))));
    }
    if volume == Volume::Empty {
        restore::check_for_backups(environment)?;
        return database::create(server, &DatabaseOptions::read(environment)?).map(|()| None);
    }
    if matches!(volume, Volume::Replica(_)) {
        return Err(CliError::usage(
            "this host is first in CLUSTER_MEMBERS, but it is a replica; list the current primary \
             first",
        ));
    }
    log("bootstrapping the cluster from this container's existing database");
    // Ensure a clean shutdown, in case the previous container was killed.
    TemporaryServer::start(server, &[])?.stop().map(|()| None)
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
