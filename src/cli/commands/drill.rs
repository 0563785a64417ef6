//! `pg_replica drill`: measures how a crash and a switchover affect a client of a live cluster.
//!
//! The client logs in with this member's certificate, so no password or HBA rule has to be set up.

use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use clap::Args;
use pg_replica_host::postgres::files::volatile;
use pg_replica_host::postgres::{
    DRILL_ROLE, KillReason, NODE_ROLE, PostgresInstance, ServerTls, kill_server_blocking,
};
use pg_replica_node::api::procedures::wait_until_stoppable;
use pg_replica_node::api::requests::Switchover;
use pg_replica_node::api::{PostgresState, Status};
use pg_replica_router::{CertificateFiles, Listen, Options, Router, SESSIONS_MAX};
use tokio::runtime::Builder;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout};
use tokio_postgres::Config;

use crate::client::ApiClient;
use crate::config::ConfigArgs;
use crate::demo::writer::{Writers, connect, error_text};
use crate::error::{CliError, start_runtime};
use crate::screen::print_line;

use super::cluster::{confirm, warn_of_unlogged_tables};

const CREATE: &str = "create role replica_drill login; create schema authorization replica_drill; \
                      grant connect on database postgres to replica_drill";
const DROP: &str = "do $$ begin drop owned by replica_drill cascade; drop role replica_drill; \
                    exception when undefined_object then end $$";
/// How long the client writes before and after each fault.
const WRITE_FOR: Duration = Duration::from_secs(2);
/// How long to wait for the cluster to become fault tolerant again.
const HEAL_LIMIT: Duration = Duration::from_mins(5);
const SQL_LIMIT: Duration = Duration::from_secs(40);

/// The arguments of `pg_replica drill`.
#[derive(Args)]
pub(super) struct DrillArgs {
    /// Skip the confirmation prompt.
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    config: ConfigArgs,
}

impl DrillArgs {
    pub(super) fn run(self) -> Result<(), CliError> {
        let loaded = self.config.load()?;
        let instance = loaded.postgres_instance()?;
        let api =
            loaded.config.api_urls().iter().map(|it| it.replace("http://", "https://")).collect();
        let client = ApiClient::with_certificate(api, loaded.credentials.tls.member.pem());
        start_runtime(Builder::new_current_thread())?.block_on(async {
            let status = require_healthy(&client).await?;
            let primary = status.primary.clone().unwrap_or_default();
            let question = format!("Crash PostgreSQL on {primary}, then switch over and back?");
            let is_here = |status: &Status| {
                status.members.iter().any(|it| it.is_primary && it.number == loaded.config.member)
            };
            let elsewhere = || {
                CliError::usage(format!("the drill must be run on the primary's host, {primary}"))
            };
            let instance = match instance {
                Some(instance) if is_here(&status) => instance,
                _ => return Err(elsewhere()),
            };
            warn_of_unlogged_tables(&status, "the drill");
            confirm(&question, self.yes)?;
            // Check again, because the cluster may have changed while we were waiting for
            // confirmation.
            let status = require_healthy(&client).await?;
            if !is_here(&status) {
                return Err(elsewhere());
            }
            Ok(drill(&client, &instance, &status).await?)
        })
    }
}

async fn require_healthy(client: &ApiClient) -> Result<Status, CliError> {
    let refuse = |why: String| CliError::failed(format!("a drill needs a healthy cluster. {why}"));
    let status = wait_until_stoppable(client, None, Duration::ZERO).await;
    let status = status.map_err(|why| refuse(why.to_string()))?;
    let runs = |state| matches!(state, PostgresState::Running | PostgresState::Streaming);
    let unhealthy = status
        .members
        .iter()
        .find(|it| status.health.blocker_of(&it.member).is_some() || !runs(it.state));
    if let Some(member) = unhealthy {
        return Err(refuse(format!("See `pg_replica explain {}`", member.member)));
    }
    if let Some(forecast) = &status.failover
        && !forecast.writes_continue
    {
        return Err(refuse(format!("{}; see `pg_replica status`", forecast.summary)));
    }
    Ok(status)
}

async fn drill(client: &ApiClient, instance: &PostgresInstance, status: &Status) -> Result<()> {
    let mut term = signal(SignalKind::terminate()).context("could not handle SIGTERM")?;
    let mut int = signal(SignalKind::interrupt()).context("could not handle SIGINT")?;
    let mut local = Config::new();
    local
        .host_path(instance.socket_directory())
        .port(instance.port)
        .user(NODE_ROLE)
        .dbname("postgres");
    // The router's socket uses port number 1 to avoid clashing with PostgreSQL's socket. Using a
    // fixed socket name also prevents concurrent drills, because a second drill would find the
    // socket in use.
    let mut routed = Config::new();
    routed.host_path(instance.socket_directory()).port(1).user(DRILL_ROLE).dbname("postgres");
    routed.options("-c search_path=replica_drill");
    let socket = instance.socket_directory().join(".s.PGSQL.1");
    let [ca, own, _] = ServerTls::files(&instance.home);
    let api = status.members.iter().filter(|it| !it.postgres.is_empty());
    let options = Options {
        members: api.filter_map(|it| Some(it.api.as_ref()?.split_once("://")?.1.into())).collect(),
        tls: CertificateFiles { ca, server_ca: None, own: Some((own.clone(), own)) },
        listen: vec![Listen::Unix(socket.clone())],
        listen_standbys: Vec::new(),
        metrics: None,
        offers_tls: false,
        allows_weak_logins: false,
        relays_scram: false,
        sessions_max: SESSIONS_MAX,
    };
    let router = Router::open(options).await?;
    drop(tokio::spawn(router.run(std::future::pending())));
    execute(&local, &format!("{DROP}; {CREATE}")).await?;
    let faults = async {
        let crash = async {
            kill_server_blocking(&instance.data, KillReason::SimulatedCrash);
            Ok(())
        };
        let lost = measure("PostgreSQL crash", crash, client, &routed).await?;
        let switchover = switch_over(client, None);
        match lost + measure("switchover", switchover, client, &routed).await? {
            0 => Ok(()),
            _ => Err(anyhow!("acknowledged rows were lost in {} mode", status.mode)),
        }
    };
    let result = tokio::select! {
        result = faults => result,
        _ = term.recv() => Err(anyhow!("the drill was interrupted")),
        _ = int.recv() => Err(anyhow!("the drill was interrupted")),
    };
    let dropped = clean_up(client, status.primary.clone(), &local).await;
    drop(volatile::remove_file(&socket));
    if let Err(error) = dropped {
        bail!(
            "could not clean up after the drill: {error:#}; run `{DROP}` in the postgres database"
        );
    }
    result
}

async fn switch_over(client: &ApiClient, candidate: Option<String>) -> Result<()> {
    let request = Switchover { candidate, ..Switchover::default() };
    client.send_request(request).await?;
    Ok(())
}

/// Switches back to the original `primary`, and drops the drill's role and table.
async fn clean_up(client: &ApiClient, primary: Option<String>, local: &Config) -> Result<()> {
    let status = wait_until_stoppable(client, None, SQL_LIMIT).await?;
    if status.primary != primary {
        switch_over(client, primary).await?;
    }
    execute(local, DROP).await
}

/// Injects the fault, prints its effect on a client, and returns the number of lost rows.
async fn measure(
    name: &str,
    fault: impl Future<Output = Result<()>>,
    client: &ApiClient,
    routed: &Config,
) -> Result<u64> {
    execute(
        routed,
        "drop table if exists written; create table written (writer int, number bigint)",
    )
    .await?;
    let writers = Writers::with(1, routed.clone());
    sleep(WRITE_FOR).await;
    fault.await?;
    sleep(WRITE_FOR).await;
    let healed = wait_until_stoppable(client, None, HEAL_LIMIT).await?;
    let results = writers.stop_and_count().await?;
    let pause = results.longest_pause.max(results.since_last);
    let lost = results.lost.unwrap_or_default();
    print_line(&format!(
        "{name}: pause {:.2} s, errors {}, lost rows {lost} of {}; the primary is {}",
        pause.as_secs_f64(),
        results.errors,
        results.acknowledged,
        healed.primary.unwrap_or_default()
    ));
    if let Some(error) = &results.last_error {
        print_line(&format!("  last error: {error}"));
    }
    Ok(lost)
}

async fn execute(config: &Config, sql: &str) -> Result<()> {
    let done = timeout(SQL_LIMIT, async { connect(config).await?.batch_execute(sql).await }).await;
    let done = done.context("PostgreSQL did not respond")?;
    done.map_err(|error| anyhow!(error_text(&error)))
}
