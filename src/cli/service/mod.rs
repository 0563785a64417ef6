//! Assembles a node from its configuration and runs it until a shutdown signal arrives.
//!
//! This module makes no decisions about the cluster. It only wires together the implementations
//! from `host`, the main loop from `runtime` and the HTTP API from `api`.

mod database_host;
mod disks;
mod logging;
mod logins;
pub(crate) mod restored;
mod shutdown;
mod threads;

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use pg_replica_host::guard::{GuardPlan, OsGuard};
use pg_replica_host::hooks::{self, Hook};
use pg_replica_host::postgres::{OsPostgres, PostgresInstance, forward_replication};
use pg_replica_host::{OsClock, OsDisk, OsEntropy, OsEnv};
use pg_replica_node::api::{self, Access, Backend, ClusterClient, DatabaseHost, StatusBoard};
use pg_replica_node::env::Clock;
use pg_replica_node::http;
use pg_replica_node::net::OsNetwork;
use pg_replica_node::runtime::{self, RunError};
use pg_replica_node::sockets::{Local, Tcp};
use pg_replica_protocol::ids::UnixTime;
use sd_notify::NotifyState;
use tokio::net::{TcpListener, lookup_host};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::config::{Address, Config, ConfigError, LoadedConfig};

pub use logging::install as install_log;
pub(crate) use threads::run_until_stopped;

use database_host::ThisHost;
use shutdown::{Signals, stop_postgres};

/// Descriptions of the node's two ports, for error messages.
const PEERS: &str = "peer connections";
const HTTP_API: &str = "the HTTP API";

/// Why a node cannot run.
#[derive(Debug, thiserror::Error)]
enum ServiceError {
    /// The configuration cannot be used on this host.
    #[error("{0}")]
    Config(#[from] ConfigError),
    /// The main loop failed.
    #[error("{0}")]
    Node(#[from] RunError),
    /// A port or a directory cannot be used, or PostgreSQL cannot be stopped.
    #[error("{0:#}")]
    Host(#[from] anyhow::Error),
}

/// Runs the node until a signal arrives, and then stops PostgreSQL.
///
/// With `with_parent`, the node and its guard also exit when standard input is closed.
async fn run(loaded: LoadedConfig, with_parent: bool) -> Result<(), ServiceError> {
    let mut signals = Signals::listen(with_parent).context("could not install signal handlers")?;
    let config = &loaded.config;
    let node_config = restored::node_config(config)?;
    let instance = instance_to_run(&loaded).await?;
    let postgres = instance.clone().map(OsPostgres::new).transpose();
    let postgres = postgres.map_err(path_error(config.home_dir()))?;
    let disk = OsDisk::new(&config.store_dir()).map_err(path_error(config.store_dir()))?;
    let binary = std::env::current_exe().map_err(path_error(PathBuf::from("/proc/self/exe")))?;
    let plan = config.guard_plan().map(|plan| GuardPlan { with_node: with_parent, ..plan });
    let guard = plan.map(|plan| OsGuard::new(&binary, plan));
    let peers_listen = config.peers_listen();
    let api_listen = config.api_listen();
    let peers = resolve(&peers_listen, PEERS).await?;
    let tls = &loaded.credentials.tls.member;
    let network = OsNetwork::bind(config.identity(), peers, tls.clone())
        .await
        .map_err(listen_error(&peers_listen, PEERS))?;
    let api_address = resolve(&api_listen, HTTP_API).await?;
    let api_listener =
        TcpListener::bind(api_address).await.map_err(listen_error(&api_listen, HTTP_API))?;

    let board = StatusBoard::new(config.member, &*config.cluster, OsClock.now());
    let board = board.with_api_address(config.api_urls().swap_remove(0));
    let board = Arc::new(board.with_start(UnixTime(OsClock.wall_ms())));
    note_deployment(config, &board)?;
    logging::use_names(board.clone(), config.names());
    let backend = ClusterClient::new(board.clone(), network.clone(), OsClock, OsEntropy);
    let host = postgres.clone().map(|it| Arc::new(ThisHost(it)) as Arc<dyn DatabaseHost>);
    let backend = Arc::new(backend.with_host(host));
    let router = api::router(board.clone(), backend.clone(), access(&loaded));
    if let (Some(instance), Some(postgres)) = (&instance, &postgres) {
        spawn_maintenance(postgres, &board, backend.clone());
        serve_sql_functions(instance, board.clone(), backend.clone())?;
        forward_replication(instance, &network, &board)
            .map_err(path_error(instance.socket_directory()))?;
    }
    spawn_watchers(&loaded, &board, backend.clone());
    let http_server = tokio::spawn(http::serve::<Tcp>(api_listener, router, Some(tls.clone())));
    let hooks = hooks(config);
    let no_more_changes = CancellationToken::new();
    // Allow enough time at shutdown for the hooks to run twice. They may already be running, and
    // must then run again for the final role change.
    let hooks_timeout = 2 * hooks.iter().map(|hook| hook.limit).sum::<Duration>();
    let ended = no_more_changes.clone().cancelled_owned();
    let mut running_hooks = tokio::spawn(hooks::run(board.role_changes(), hooks, ended));

    log_start(config);
    drop(tokio::spawn(begin_scheduled_switchovers(board.clone(), backend.clone())));
    drop(tokio::spawn(notify_when_ready(network.clone(), board.clone())));
    loaded.keep_as_last_good();
    let env = OsEnv::new(network, disk, postgres.clone(), guard.clone());
    let node = runtime::run(env, node_config, board.clone());
    let prepared = shutdown::prepare(&board, &*backend, postgres.as_ref(), config.stop_wait_ms);
    run_until_signal(node, &mut signals, prepared).await?;
    notify_service_manager(NotifyState::Stopping);
    http_server.abort();
    if let Some(postgres) = postgres {
        postgres.retire();
        let limit = Duration::from_millis(board.snapshot().control.settings.timing.stop_ms);
        stop_postgres(&postgres, limit).await;
        postgres.archive_before_exit(&board).await;
    }
    if let Some(guard) = guard {
        guard.shut_down().await;
    }
    board.announce_shutdown();
    no_more_changes.cancel();
    if timeout(hooks_timeout, &mut running_hooks).await.is_err() {
        running_hooks.abort();
    }
    tracing::info!(member = %config.member, "{} has shut down", config.member);
    Ok(())
}

async fn monitor_health(board: Arc<StatusBoard>, backend: Arc<dyn Backend>) {
    match api::monitor_health(&board, &*backend, &OsClock).await {}
}

async fn begin_scheduled_switchovers(board: Arc<StatusBoard>, backend: Arc<dyn Backend>) {
    match api::begin_scheduled_switchovers(&board, &*backend, &OsClock).await {}
}

/// Notifies systemd once other members can connect. `systemctl start` must not return any earlier,
/// because the operator's next command may be `members add`. We do not wait for a primary, since
/// the election may need members that the operator has yet to start. If the Raft store is empty, we
/// also wait until the node has queried its peers. They may report that this member previously
/// joined with a different store, in which case the node must exit.
async fn notify_when_ready(network: OsNetwork, board: Arc<StatusBoard>) {
    board.wait_until_store_accepted().await;
    network.wait_until_accepting().await;
    notify_service_manager(NotifyState::Ready);
}

/// Does nothing unless systemd started the node.
fn notify_service_manager(state: NotifyState<'_>) {
    if let Err(why) = sd_notify::notify(&[state]) {
        tracing::warn!("could not notify the service manager: {why}");
    }
}

/// Runs the main loop until a signal has arrived and the node has prepared to shut down. A second
/// signal skips the rest of the preparation.
async fn run_until_signal(
    node: impl Future<Output = Result<(), RunError>>,
    signals: &mut Signals,
    prepared: impl Future<Output = ()>,
) -> Result<(), RunError> {
    let mut node = std::pin::pin!(node);
    tokio::select! {
        ended = &mut node => return ended,
        () = signals.next() => {}
    }
    tokio::select! {
        _ = &mut node => {}
        () = prepared => {}
        () = signals.next() => {}
    }
    Ok(())
}

/// Serves requests from the extension's SQL functions. No token is needed, because only
/// PostgreSQL's operating system user can open the socket.
fn serve_sql_functions(
    instance: &PostgresInstance,
    board: Arc<StatusBoard>,
    backend: Arc<dyn Backend>,
) -> Result<(), ServiceError> {
    let listener =
        instance.listen_for_sql_functions().map_err(path_error(instance.socket_directory()))?;
    let router = api::router(board, backend, Access::ForDatabase);
    drop(tokio::spawn(http::serve::<Local>(listener, router, None)));
    Ok(())
}

/// Publishes where this member runs, and which restore created its cluster.
fn note_deployment(config: &Config, board: &StatusBoard) -> anyhow::Result<()> {
    let restored_from = restored::origin(&config.state_dir)?;
    board.note(|host| host.restored_from = restored_from);
    board.note(|host| host.platform = crate::container::platform());
    Ok(())
}

fn log_start(config: &Config) {
    let node = config.member;
    let cluster = &config.cluster;
    let peers_listen = config.peers_listen();
    let postgres = match &config.me().postgres {
        Some(postgres) => format!("PostgreSQL at {postgres}"),
        None => "witness without PostgreSQL".into(),
    };
    tracing::info!(
        member = %node,
        "starting {node} of cluster {cluster}: {postgres}, Raft on {peers_listen}, HTTP API on {}",
        config.api_listen()
    );
    for warning in config.warnings() {
        tracing::warn!(member = %node, "{warning}");
    }
}

/// Starts the PostgreSQL maintenance tasks that run alongside the main loop.
fn spawn_maintenance(postgres: &OsPostgres, board: &Arc<StatusBoard>, backend: Arc<dyn Backend>) {
    drop(tokio::spawn(logins::update_postgres(board.clone(), postgres.clone())));
    drop(tokio::spawn(logins::update_hba(board.clone(), postgres.clone())));
    drop(tokio::spawn(shutdown::reload_on_hangup(postgres.clone())));
    postgres.spawn_background_tasks(board, backend);
}

/// Starts the tasks that publish this host's state and log failing health checks.
fn spawn_watchers(loaded: &LoadedConfig, board: &Arc<StatusBoard>, backend: Arc<dyn Backend>) {
    drop(tokio::spawn(monitor_health(board.clone(), backend)));
    let config = loaded.config.clone();
    let in_use = loaded.credentials.clone();
    drop(tokio::spawn(disks::watch(config.clone(), board.clone())));
    drop(tokio::spawn(logins::renew_certificates(config, in_use, board.clone())));
    board.note(|host| host.config_notice.clone_from(&loaded.notice));
}

fn access(loaded: &LoadedConfig) -> Access {
    let config = &loaded.config;
    let own = [&config.api_listen(), &config.me().peers].map(|at| at.host().to_owned());
    Access::ForNetwork {
        token_hash: loaded.token_hash.clone(),
        allows_cleartext: config.tls.allow_cleartext,
        hosts: config.api.hosts.iter().cloned().chain(own).collect(),
    }
}

fn hooks(config: &Config) -> Vec<Hook> {
    let limit = Duration::from_millis(config.hooks.time_limit_ms);
    config.hooks.on_role_change.iter().map(|line| Hook::shell(line, limit)).collect()
}

fn path_error(directory: PathBuf) -> impl FnOnce(io::Error) -> ServiceError {
    move |cause| {
        ServiceError::Host(anyhow!(
            "could not use {}: {cause}; the user running pg_replica needs write access to this \
             path",
            directory.display()
        ))
    }
}

fn listen_error(address: &Address, purpose: &str) -> impl FnOnce(io::Error) -> ServiceError {
    move |cause| ServiceError::Host(anyhow!("could not listen on {address} for {purpose}: {cause}"))
}

async fn resolve(address: &Address, purpose: &str) -> Result<SocketAddr, ServiceError> {
    let found = lookup_host((address.host(), address.port()))
        .await
        .map_err(listen_error(address, purpose))?;
    let found: Vec<SocketAddr> = found.collect();
    reachable(address.is_loopback(), &found)
        .map_err(|why| listen_error(address, purpose)(io::Error::other(why)))
}

async fn instance_to_run(loaded: &LoadedConfig) -> Result<Option<PostgresInstance>, ServiceError> {
    let Some(instance) = loaded.postgres_instance()? else { return Ok(None) };
    Ok(Some(PostgresInstance {
        listen: resolve_listen_addresses(&instance.listen).await?,
        ..instance
    }))
}

/// Replaces the host names in `listen_addresses` with their IP addresses. We do not leave this to
/// PostgreSQL, which only logs a warning if a name cannot be resolved. A server started during a
/// DNS outage would keep running without listening on those addresses.
async fn resolve_listen_addresses(listen: &str) -> Result<String, ServiceError> {
    let mut addresses = BTreeSet::new();
    for host in listen.split(',').map(str::trim) {
        if matches!(host, "" | "*" | "localhost") || host.parse::<IpAddr>().is_ok() {
            addresses.insert(host.to_owned());
            continue;
        }
        let found = lookup_host((host, 0)).await.map_err(|cause| {
            ServiceError::Host(anyhow!(
                "could not resolve PostgreSQL listen address \"{host}\": {cause}; correct the host \
                 name in the configuration, or add it to /etc/hosts"
            ))
        })?;
        addresses.extend(found.map(|address| address.ip().to_string()));
    }
    Ok(Vec::from_iter(addresses).join(", "))
}

/// Picks the first resolved address that other hosts can reach. A loopback address is acceptable
/// only if the configuration explicitly specifies one.
fn reachable(loopback: bool, found: &[SocketAddr]) -> anyhow::Result<SocketAddr> {
    ensure!(!found.is_empty(), "the host name does not resolve to any address");
    let is_reachable = |address: &&SocketAddr| loopback || !address.ip().is_loopback();
    found.iter().find(is_reachable).copied().context(
        // Debian's installer maps the host's own name to a loopback address in /etc/hosts.
        "the host name resolves to a loopback address, which other hosts cannot reach; correct \
         /etc/hosts, or set peers.listen, api.listen and postgres.listen to an IP address",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_name_must_resolve_to_an_address_that_other_hosts_can_reach() {
        let [own, far]: [SocketAddr; 2] =
            ["127.0.1.1:7400", "10.0.0.1:7400"].map(|at| at.parse().unwrap());
        assert_eq!(reachable(false, &[own, far]).unwrap(), far);
        assert!(reachable(false, &[own]).unwrap_err().to_string().contains("/etc/hosts"));
        assert_eq!(reachable(true, &[own]).unwrap(), own);
        let error = reachable(false, &[]).unwrap_err();
        assert_eq!(error.to_string(), "the host name does not resolve to any address");
    }
}
