//! `pg_replica drill`: a crash and a switchover on a real cluster, while a client writes.
//!
//! The client logs in with this member's certificate, so it needs no password and no access rule.
#![allow(clippy::disallowed_methods, reason = "a drill uses real time and tasks")]

use std::time::Duration;

use clap::Args;
use pg_replica_host::postgres::{
    DRILL_ROLE, KillReason, NODE_ROLE, PostgresInstance, ServerTls, kill_server_blocking,
};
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

use super::cluster::{can_stop, confirm, warn_of_unlogged_tables};

const CREATE: &str = "create role replica_drill login; create schema authorization replica_drill; \
                      grant connect on database postgres to replica_drill";
const DROP: &str = "do $$ begin drop owned by replica_drill cascade; drop role replica_drill; \
                    exception when undefined_object then end $$";
/// How long the client writes before a fault, and after it.
const WRITE_FOR: Duration = Duration::from_secs(2);
/// How long the cluster may take until it could survive the next fault.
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
            let status = healthy(&client).await?;
            let primary = status.primary.clone().unwrap_or_default();
            let question = format!("Crash PostgreSQL on {primary}, then switch over and back?");
            let is_here = |status: &Status| {
                status.members.iter().any(|it| it.is_primary && it.number == loaded.config.member)
            };
            let elsewhere =
                || CliError::usage(format!("run this on the primary's host, {primary}"));
            let instance = instance.filter(|_| is_here(&status)).ok_or_else(elsewhere)?;
            warn_of_unlogged_tables(&status, "the drill");
            confirm(&question, self.yes)?;
            // The answer may have taken long.
            let status = Some(healthy(&client).await?).filter(is_here).ok_or_else(elsewhere)?;
            drill(&client, &instance, &status).await.map_err(CliError::failed)
        })
    }
}

async fn healthy(client: &ApiClient) -> Result<Status, CliError> {
    let refuse = |why: String| CliError::failed(format!("a drill needs a healthy cluster. {why}"));
    let status = can_stop::wait(client, None, Duration::ZERO).await;
    let status = status.map_err(|why| refuse(why.to_string()))?;
    let runs = |state| matches!(state, PostgresState::Running | PostgresState::Streaming);
    let unwell = status
        .members
        .iter()
        .find(|it| status.health.blocker_of(&it.member).is_some() || !runs(it.state));
    let unwell = unwell.map(|it| format!("See `pg_replica explain {}`", it.member));
    let forecast = status.failover.as_ref().filter(|it| !it.writes_continue);
    let why = unwell.or(forecast.map(|it| format!("{}; `pg_replica status` says why", it.summary)));
    why.map_or(Ok(status), |why| Err(refuse(why)))
}

async fn drill(
    client: &ApiClient,
    instance: &PostgresInstance,
    status: &Status,
) -> Result<(), String> {
    let on = |kind| signal(kind).map_err(|why| why.to_string());
    let (mut term, mut int) = (on(SignalKind::terminate())?, on(SignalKind::interrupt())?);
    let (mut local, mut routed) = (Config::new(), Config::new());
    local
        .host_path(instance.socket_directory())
        .port(instance.port)
        .user(NODE_ROLE)
        .dbname("postgres");
    // The socket of PostgreSQL has another number. A second drill finds this one in use.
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
        sessions_max: SESSIONS_MAX,
    };
    drop(tokio::spawn(
        Router::open(options).await.map_err(|why| format!("{why:#}"))?.run(std::future::pending()),
    ));
    execute(&local, &format!("{DROP}; {CREATE}")).await?;
    let faults = async {
        let crash =
            async { Ok(_ = kill_server_blocking(&instance.data, KillReason::SimulatedCrash)) };
        let lost = measure("crash of PostgreSQL", crash, client, &routed).await?;
        let switchover = switch_over(client, None);
        match lost + measure("switchover", switchover, client, &routed).await? {
            0 => Ok(()),
            _ => Err(format!("acknowledged rows were lost; the mode is {}", status.mode)),
        }
    };
    let result = tokio::select! {
        result = faults => result,
        _ = term.recv() => Err("the drill was interrupted".into()),
        _ = int.recv() => Err("the drill was interrupted".into()),
    };
    let dropped = clean_up(client, status.primary.clone(), &local).await;
    drop(std::fs::remove_file(socket));
    dropped.map_err(|why| format!("{why}; run `{DROP}` in the database postgres")).and(result)
}

async fn switch_over(client: &ApiClient, candidate: Option<String>) -> Result<(), String> {
    let request = Switchover { candidate, ..Switchover::default() };
    client.send_request(request).await.map(drop).map_err(|why| why.to_string())
}

/// Makes this host's member the `primary` again, and drops the drill's role and table.
async fn clean_up(
    client: &ApiClient,
    primary: Option<String>,
    local: &Config,
) -> Result<(), String> {
    let status = can_stop::wait(client, None, SQL_LIMIT).await.map_err(|why| why.to_string())?;
    if status.primary != primary {
        switch_over(client, primary).await?;
    }
    execute(local, DROP).await
}

/// Prints what a client notices of the fault, and returns the number of lost rows.
async fn measure(
    name: &str,
    fault: impl Future<Output = Result<(), String>>,
    client: &ApiClient,
    routed: &Config,
) -> Result<u64, String> {
    execute(
        routed,
        "drop table if exists written; create table written (writer int, number bigint)",
    )
    .await?;
    let writers = Writers::with(1, routed.clone());
    sleep(WRITE_FOR).await;
    fault.await?;
    sleep(WRITE_FOR).await;
    let healed = can_stop::wait(client, None, HEAL_LIMIT).await.map_err(|why| why.to_string())?;
    let seen = writers.stop_and_count().await?;
    let (pause, lost) = (seen.longest_pause.max(seen.since_last), seen.lost.unwrap_or_default());
    print_line(&format!(
        "{name}: pause {:.2} s, errors {}, lost rows {lost} of {}; the primary is {}",
        pause.as_secs_f64(),
        seen.errors,
        seen.acknowledged,
        healed.primary.unwrap_or_default()
    ));
    seen.last_error.iter().for_each(|why| print_line(&format!("  the last error: {why}")));
    Ok(lost)
}

async fn execute(config: &Config, sql: &str) -> Result<(), String> {
    let done = timeout(SQL_LIMIT, async { connect(config).await?.batch_execute(sql).await }).await;
    let done = done.map_err(|_| "PostgreSQL does not answer")?;
    done.map_err(|why| error_text(&why))
}
