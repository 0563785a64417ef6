//! `pg_replica container --reconcile`: makes the cluster match the Helm chart's values.
//!
//! Helm's hooks are skipped by `kubectl apply`, and run too late for a rollback. The chart
//! therefore runs this in an ordinary pod, which it replaces whenever a value changes. The pod is
//! ready while the cluster matches the values, and logs the reason while it does not.
//!
//! The settings are applied once each time they change, and otherwise only compared. An operator
//! who unblocks writes with `config set` at night must not have that change reverted, either a
//! second later or when a drained node moves this pod.

use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use axum::Router;
use axum::http::StatusCode;
use itertools::Itertools;
use pg_replica_node::api::procedures::RollingRestart;
use pg_replica_node::api::requests::{ApplySettings, RemoveMember, Switchover};
use pg_replica_node::api::{MemberRole, MemberStatus, PostgresState, RoutePage, Status};
use pg_replica_node::http;
use pg_replica_node::sockets::Tcp;
use pg_replica_protocol::health::{HealthCode, Verdict};
use pg_replica_protocol::ids::NodeId;
use serde_json::{Map, Value};
use tokio::net::TcpListener;
use tokio::runtime::Builder;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

use crate::client::{ApiArgs, ApiClient};
use crate::config::{API_PORT, read_settings_file};
use crate::error::start_runtime;
use crate::replacement::host_before;

use super::environment::Environment;
use super::hosts::Hosts;
use super::{CliError, cluster, failed, log, restore};

/// The pause between two rounds while the cluster does not match the values.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The pause while it does, which is nearly all the time.
const WATCH_INTERVAL: Duration = Duration::from_secs(5);
/// How long no member may have come or gone before a rolling restart begins. If Kubernetes is
/// replacing the pods anyway, a second restart of each would only cost more switchovers.
const QUIET_BEFORE_RESTART: Duration = Duration::from_secs(10);
/// The custom PostgreSQL parameter in which the cluster remembers which settings were applied last.
const APPLIED: &str = "helm.applied_settings";

struct Reconciler<'a> {
    environment: &'a Environment,
    hosts: Hosts,
    settings_file: &'a Path,
    /// Whether this pod has already performed the restarts that the settings require.
    has_restarted: bool,
    /// The members that are responding.
    alive: Vec<NodeId>,
    restart_at: Instant,
    /// Doubles with each attempt at a rolling restart, so that a lasting failure causes no loop.
    restart_backoff: Duration,
}

/// Runs until the pod is deleted.
pub(super) fn run(settings_file: &Path, environment: &Environment) -> Result<(), CliError> {
    cluster::secret(environment)?;
    let mut reconciler = Reconciler {
        environment,
        hosts: Hosts::read(environment)?,
        settings_file,
        has_restarted: false,
        alive: Vec::new(),
        restart_at: Instant::now(),
        restart_backoff: QUIET_BEFORE_RESTART,
    };
    start_runtime(Builder::new_current_thread())?.block_on(async {
        let mut terminate =
            signal(SignalKind::terminate()).map_err(failed("could not handle SIGTERM"))?;
        let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, API_PORT)).await;
        let listener = listener.map_err(failed(&format!("could not listen on port {API_PORT}")))?;
        let is_ready = Arc::new(AtomicBool::new(false));
        drop(tokio::spawn(http::serve::<Tcp>(listener, readiness(is_ready.clone()), None)));
        tokio::select! {
            () = reconciler.keep_reconciling(&is_ready) => {}
            _ = terminate.recv() => {}
        }
        Ok(())
    })
}

fn readiness(is_ready: Arc<AtomicBool>) -> Router {
    Router::new().fallback(async move || {
        let is_ready = is_ready.load(Ordering::Relaxed);
        if is_ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }
    })
}

impl Reconciler<'_> {
    async fn keep_reconciling(&mut self, is_ready: &AtomicBool) {
        let mut last_logged = String::new();
        loop {
            let result = self.reconcile().await;
            is_ready.store(result.is_ok(), Ordering::Relaxed);
            let (line, pause) = match result {
                Ok(()) => ("ready: the cluster matches the chart's values".into(), WATCH_INTERVAL),
                Err(why) => (format!("not ready: {why:#}"), RETRY_INTERVAL),
            };
            if line != last_logged {
                log(&line);
                last_logged = line;
            }
            sleep(pause).await;
        }
    }

    /// Takes the next steps. The error says why the cluster does not match the values yet.
    async fn reconcile(&mut self) -> Result<()> {
        // A new client each time, because the secret may have been rotated.
        let client = &ApiClient::new(&ApiArgs::default()).redacting();
        let status = &current_status(client).await.with_context(|| {
            format!("the cluster is unavailable (see `kubectl logs {}`)", pod(&self.hosts.all[0]))
        })?;
        restore::check_origin(self.environment, status.restored_from.as_deref())
            .map_err(|why| anyhow!(why.message))?;
        self.note_alive(status);

        // The pods of removed members are gone even if the settings are invalid.
        let applied = self.apply_settings(client, status).await;
        let removed = remove_unlisted(client, &self.hosts, status).await;
        applied.and(removed)?;
        if let Some(rejected) = status.health.failing(HealthCode::ParametersRejected) {
            bail!("{rejected}\nHINT: {}", rejected.hint);
        }
        if !self.has_restarted {
            self.restart_pending(client).await?;
            self.has_restarted = true;
            // The status is from before the restarts, so leave the verdict to the next round.
            bail!("checking the members");
        }
        check_members(&self.hosts, status)?;
        check_writes(status)
    }

    fn note_alive(&mut self, status: &Status) {
        let alive = status.members.iter().filter(|it| is_responding(it)).map(|it| it.number);
        let alive = alive.collect_vec();
        if alive != self.alive {
            self.alive = alive;
            self.restart_backoff = QUIET_BEFORE_RESTART;
            self.restart_at = Instant::now() + QUIET_BEFORE_RESTART;
        }
    }

    /// Reads the chart's settings, and adds their checksum.
    async fn wanted_settings(&self, client: &ApiClient) -> Result<Map<String, Value>> {
        let mut settings = read_settings_file(self.settings_file)?;
        // If all volumes are lost, a new cluster takes this one's place and needs the settings too.
        let id = client.get::<RoutePage>("/route").await?.cluster_id;
        // Every role can read the checksum, and must not be able to test passwords against it.
        let secret = cluster::secret(self.environment).map_err(|why| anyhow!(why.message))?;
        let checksum = secret.checksum(&serde_json::to_string(&(id, &settings))?);
        let parameters = settings.entry("parameters").or_insert(Map::new().into());
        let parameters = parameters.as_object_mut().context("`parameters` is not a map")?;
        parameters.insert(APPLIED.into(), checksum.into());
        Ok(settings)
    }

    async fn apply_settings(&mut self, client: &ApiClient, status: &Status) -> Result<()> {
        let mut settings = self.wanted_settings(client).await?;
        // The pods lose the repository's credentials along with the repository. If the cluster
        // refused this change, archiving would fail and WAL would fill the primary's disk.
        let has_repository = settings.get("backup").is_some_and(|it| it["repository"].is_string());
        let disables_backups = status.backups_configured && !has_repository;
        settings.insert("confirm".into(), disables_backups.into());
        let mut send = async |is_dry_run: bool| {
            settings.insert("dry_run".into(), is_dry_run.into());
            let response = client.send_request(ApplySettings(settings.clone().into())).await;
            response.context("could not apply the settings")
        };

        let response = send(true).await?;
        let differences = response["differences"].as_array().into_iter().flatten();
        let (of_checksum, differences): (Vec<_>, Vec<_>) =
            differences.filter_map(Value::as_str).partition(|line| line.contains(APPLIED));
        if of_checksum.is_empty() {
            ensure!(
                differences.is_empty(),
                "the settings differ from the chart's values\n  {}\nHINT: Copy the changes into \
                 the values, or revert them with `pg_replica config set`.",
                differences.join("\n  ")
            );
            return Ok(());
        }

        send(false).await?;
        differences.into_iter().for_each(log);
        if disables_backups {
            log("WARNING: backups are now disabled, because backup.repository is not set");
        }
        self.has_restarted = false;
        Ok(())
    }

    async fn restart_pending(&mut self, client: &ApiClient) -> Result<()> {
        let restart = RollingRestart::of_pending(client).await?;
        if !restart.members.is_empty() {
            ensure!(Instant::now() >= self.restart_at, "a rolling restart is pending");
            log(&format!("restarting PostgreSQL on {}", restart.members.join(", then on ")));
            self.restart_backoff *= 2;
        }
        let result = restart.run(client, false).await;
        self.restart_at = Instant::now() + self.restart_backoff;
        let skipped = result.context("could not complete the rolling restart")?;
        ensure!(skipped.is_empty(), "{} is not responding", skipped.join(", "));
        Ok(())
    }
}

/// Fetches the status, and fails if it may be stale or the cluster has never had a primary.
async fn current_status(client: &ApiClient) -> Result<Status> {
    let status = client.status().await?;
    if let Some(why) = &status.raft_leader_unreachable {
        bail!("{why}");
    }
    ensure!(status.epoch > 0, "it has not elected its first primary yet");
    Ok(status)
}

/// The pod behind a host name such as `db-0.default.svc`.
fn pod(host: &str) -> &str {
    host.split('.').next().unwrap_or(host)
}

fn is_responding(member: &MemberStatus) -> bool {
    member.state != PostgresState::Unknown
}

fn is_serving(member: &MemberStatus) -> bool {
    let is_witness = member.role == MemberRole::Witness;
    member.is_primary || is_witness || member.state == PostgresState::Streaming
}

/// Whether the chart could have created this host. Members that were added by hand are left alone.
fn belongs_to_release(hosts: &Hosts, host: &str) -> bool {
    let without_ordinal = |host: &str| {
        let (pod, domain) = host.split_once('.')?;
        let (set, ordinal) = pod.rsplit_once('-')?;
        ordinal.parse::<u32>().is_ok().then(|| format!("{set}.{domain}"))
    };
    let of_first = without_ordinal(&hosts.all[0]);
    hosts.is_witness(host) || (of_first.is_some() && without_ordinal(host) == of_first)
}

/// The next member to remove because its pod is gone or going.
///
/// Those that are down go first. If two of five members are leaving and one of the others is down,
/// the second pod stays until its vote is no longer needed.
fn next_to_remove<'a>(hosts: &Hosts, status: &'a Status) -> Result<Option<&'a MemberStatus>> {
    let is_listed = |member: &MemberStatus| hosts.all.contains(&host_before(member));
    let (listed, others): (Vec<_>, Vec<_>) = status.members.iter().partition(|it| is_listed(it));
    let leaving = others.into_iter().filter(|it| belongs_to_release(hosts, &host_before(it)));
    let Some(next) = leaving.min_by_key(|it| (is_responding(it), it.is_primary)) else {
        return Ok(None);
    };
    let staying = listed.into_iter().filter(|it| is_responding(it)).count();
    ensure!(
        staying * 2 > hosts.all.len(),
        "cannot remove {}, because only {staying} of the {} remaining members are \
         responding\nHINT: Set `members` back, and repair the other members first.",
        next.member,
        hosts.all.len()
    );
    Ok(Some(next))
}

async fn remove_unlisted(client: &ApiClient, hosts: &Hosts, status: &Status) -> Result<()> {
    if let Some(leaving) = status.health.failing(HealthCode::VoterLeaving) {
        bail!("{leaving}");
    }
    let Some(member) = next_to_remove(hosts, status)? else { return Ok(()) };
    let name = &member.member;
    let sent = if member.is_primary {
        let switchover = Switchover { leader: Some(name.clone()), ..Switchover::default() };
        client.request(switchover).await
    } else {
        client.request(RemoveMember(member.number.to_string())).await
    };
    sent.with_context(|| format!("could not remove {name} yet"))?;
    bail!("removing {name}")
}

/// Fails unless each host runs exactly one member, and that member does its job.
fn check_members(hosts: &Hosts, status: &Status) -> Result<()> {
    for host in &hosts.all {
        let pod = pod(host);
        let members = status.members.iter().filter(|member| host_before(member) == *host);
        let state = match members.at_most_one() {
            Ok(None) => "is not a member yet",
            Ok(Some(member)) if !is_responding(member) => "is not responding",
            Ok(Some(member)) if member.is_joining => "is copying the database",
            Ok(Some(member)) if !is_serving(member) => "is not replicating",
            Ok(Some(_)) => continue,
            Err(_) => "is being replaced",
        };
        bail!("{pod} {state}; see `kubectl describe pod {pod}` and `kubectl logs {pod}`");
    }
    Ok(())
}

/// Fails unless the health checks say that clients can write.
fn check_writes(status: &Status) -> Result<()> {
    let problem = match status.health.verdict {
        Verdict::Ok | Verdict::Degraded => return Ok(()),
        Verdict::NoWrites => "clients cannot write",
        Verdict::Unknown => "it is unknown whether clients can write",
    };
    let check = status.health.most_urgent().context(problem)?;
    bail!("{problem}: {check}\nHINT: {}", check.hint)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn three_hosts() -> Hosts {
        let variables = [
            ("CLUSTER_MEMBERS", "db-0.ns.svc,db-1.ns.svc,db-2.ns.svc"),
            ("CLUSTER_WITNESS", "db-witness-0.ns.svc"),
        ];
        Hosts::read(&Environment::with(&variables)).unwrap()
    }

    /// A name that begins with `!` is that of a member that is down.
    fn status(pods: &str) -> Status {
        let member = |(pod, number): (&str, u64)| MemberStatus {
            member: pod.replace('!', ""),
            number: NodeId(number),
            address: format!("{}.ns.svc:7400", pod.replace('!', "")),
            state: if pod.starts_with('!') { Default::default() } else { PostgresState::Streaming },
            ..MemberStatus::default()
        };
        Status { members: pods.split(' ').zip(1..).map(member).collect(), ..Status::default() }
    }

    fn next(pods: &str) -> Result<Option<String>> {
        Ok(next_to_remove(&three_hosts(), &status(pods))?.map(|it| it.member.clone()))
    }

    #[test]
    fn members_without_a_pod_are_removed_and_those_that_are_down_go_first() {
        assert_eq!(next("db-0 db-1 !db-2").unwrap(), None);
        assert_eq!(next("!db-0 db-1 db-2 db-3 !db-4").unwrap().unwrap(), "db-4");
        assert_eq!(next("db-0 db-1 db-witness-0 db-2").unwrap().unwrap(), "db-witness-0");
    }

    #[test]
    fn a_member_from_elsewhere_is_not_removed() {
        assert_eq!(next("db-0 db-1 db-2 other-3 db-reports db-3.elsewhere").unwrap(), None);
    }

    #[test]
    fn no_member_is_removed_if_the_rest_would_have_no_majority() {
        let refusal = next("!db-0 !db-1 db-2 db-3 db-4").unwrap_err().to_string();
        assert!(refusal.contains("only 1 of the 3"), "{refusal}");
    }

    #[test]
    fn an_unknown_verdict_does_not_count_as_writable() {
        let mut status = status("db-0 db-1 db-2");
        assert!(check_writes(&status).is_err());
        status.health.verdict = Verdict::Degraded;
        assert!(check_writes(&status).is_ok());
    }

    #[test]
    fn a_cluster_with_more_voters_than_pods_does_not_match() {
        let check =
            |pods| check_members(&three_hosts(), &status(pods)).map_err(|it| it.to_string());
        assert_eq!(check("db-0 db-1 db-2"), Ok(()));
        assert!(check("db-0 db-1 !db-2").unwrap_err().starts_with("db-2 is not responding"));
        assert!(check("db-0 db-1").unwrap_err().starts_with("db-2 is not a member"));
    }
}
