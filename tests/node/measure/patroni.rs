//! Runs the applications from `clients::drivers` against Patroni behind HAProxy, with the same
//! faults. Patroni runs in synchronous mode with the fastest settings it accepts. HAProxy uses our
//! health checks, which are faster than those in Patroni's template. No faults are injected into
//! etcd or HAProxy. `blips` starts its Patroni clusters with the same functions.

use std::fs;
use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use harness::{
    Background, Builder, Cluster, LIMIT, eventually, exits_with, outcome, source_path, tools,
    within,
};
use itertools::Itertools;
use rustix::process::Signal;
use serde_json::Value;

use super::rounds;
use crate::clients::applications::{self, Applications, DRIVERS, HEADING};
use crate::clients::{RECOMMENDED_CHECKS, app_url_at, free_address, start_haproxy};

/// Where `ci/install-patroni` puts it.
const PATRONI: &str = "/var/tmp/pg_replica-patroni/bin/patroni";

/// The timeouts of Patroni and of its PostgreSQL servers.
#[derive(Clone, Copy)]
pub(super) enum Settings {
    Default,
    /// The smallest values that Patroni accepts, and short timeouts for replication.
    Fastest,
}

impl Settings {
    pub(super) fn loop_wait(self) -> Duration {
        match self {
            Self::Default => Duration::from_secs(10),
            Self::Fastest => Duration::from_secs(1),
        }
    }
}

const SHORT_REPLICATION_TIMEOUTS: &str = "    wal_receiver_status_interval: 1s
    wal_receiver_timeout: 1s
    wal_sender_timeout: 2500ms
    wal_retrieve_retry_interval: 200ms
";

fn configuration(cluster: &Cluster, host: usize, etcd: SocketAddr, settings: Settings) -> String {
    let loop_wait = settings.loop_wait().as_secs();
    let (ttl, retry_timeout, replication_timeouts) = match settings {
        Settings::Default => (30, 10, ""),
        Settings::Fastest => (20, 3, SHORT_REPLICATION_TIMEOUTS),
    };
    let harness::Addresses { api, postgres, .. } = cluster.hosts[host];
    let home = cluster.path(host, "");
    let bin_dir = cluster.postgres.bin_dir();
    format!(
        "scope: peer
name: n{host}
restapi: {{listen: '{api}', connect_address: '{api}'}}
etcd3: {{host: '{etcd}'}}
bootstrap:
  dcs: {{ttl: {ttl}, loop_wait: {loop_wait}, retry_timeout: {retry_timeout},
        synchronous_mode: quorum, postgresql: {{use_pg_rewind: true}}}}
  initdb: [data-checksums]
postgresql:
  listen: {postgres}
  connect_address: {postgres}
  data_dir: {home}data
  bin_dir: {}
  pgpass: {home}pgpass
  pg_hba: [host all postgres all trust, 'host all,replication all all scram-sha-256']
  basebackup: {{checkpoint: fast}}
  authentication:
    superuser: {{username: postgres, password: secret}}
    replication: {{username: streamer, password: secret}}
  parameters:
    unix_socket_directories: {home}
    shared_buffers: 32MB
    dynamic_shared_memory_type: mmap
{replication_timeouts}",
        bin_dir.display()
    )
}

fn start_patroni(cluster: &mut Cluster, host: usize) {
    let mut patroni = cluster.as_nodes(PATRONI);
    patroni.arg(cluster.path(host, "patroni.yml"));
    cluster.spawn(host, patroni);
}

/// Waits until two standbys are streaming, and returns the number of the primary.
pub(super) fn await_health(cluster: &Cluster) -> usize {
    // With the default settings, each step of a recovery can wait for a loop of 10 s.
    eventually(2 * LIMIT, "Patroni could fail over", || {
        let page = cluster.page(1, "/cluster").ok_or("n1 is not responding")?;
        let view: Value = serde_json::from_str(&page).map_err(|_| "no JSON")?;
        let members = view["members"].as_array().ok_or("no members")?;
        let is_standby = |it: &&Value| it["role"] == "quorum_standby" && it["state"] == "streaming";
        if members.iter().filter(is_standby).count() < 2 {
            return Err("fewer than two standbys");
        }
        let leader = members.iter().find(|it| it["role"] == "leader").ok_or("no leader")?;
        (1..=3).find(|host| leader["name"] == format!("n{host}")).ok_or("an unknown leader")
    })
}

/// Starts Patroni and a member of etcd on each of three hosts, and creates the role and the
/// database `app`.
pub(super) fn start_cluster(
    builder: Builder,
    settings: Settings,
) -> Option<(Cluster, Vec<Background>)> {
    exits_with(0, &mut Command::new(source_path("ci/install-patroni")));
    let mut cluster = builder.on_disk().build()?;
    let peer_urls = cluster.hosts.map(|host| format!("http://{}", host.peers));
    let members = (1..=3).map(|host| format!("n{host}={}", peer_urls[host])).join(",");
    let mut etcd_members = Vec::new();
    for host in [1, 2, 3] {
        let name = format!("etcd-{host}");
        let address = SocketAddr::new(cluster.hosts[host].peers.ip(), free_address().port());
        let mut etcd = Command::new("etcd");
        etcd.args([
            format!("--name=n{host}"),
            format!("--data-dir={}", cluster.directory.path(&name)),
            format!("--initial-cluster={members}"),
            format!("--listen-peer-urls={}", peer_urls[host]),
            format!("--initial-advertise-peer-urls={}", peer_urls[host]),
            format!("--listen-client-urls=http://{address}"),
            format!("--advertise-client-urls=http://{address}"),
        ]);
        // This is the default of later versions: a member that returns does not end the term.
        etcd.arg("--pre-vote");
        etcd_members.push(cluster.on_network_of(host, || cluster.background(&name, &mut etcd)));
        fs::write(
            cluster.path(host, "patroni.yml"),
            configuration(&cluster, host, address, settings),
        )
        .expect("the host's directory is writable");
        start_patroni(&mut cluster, host);
    }
    let primary = await_health(&cluster);
    cluster.psql(primary, "create role app login password 'app'");
    cluster.psql(primary, "create database app owner app");
    within(LIMIT, "the standbys have the database", || {
        cluster.try_psql_at(&cluster.direct_app_url(), "select 1").is_ok()
    });
    Some((cluster, etcd_members))
}

#[test]
#[ignore = "measurement"]
fn applications_behind_haproxy() {
    let Some(()) = tools::debian(&["haproxy", "curl"]) else { return };
    let Some((mut cluster, _etcd)) = start_cluster(Cluster::builder(), Settings::Fastest) else {
        return;
    };
    let Some(()) = applications::install(&cluster) else { return };
    let (_haproxy, address) = start_haproxy(&cluster, RECOMMENDED_CHECKS);
    let url = app_url_at(address);

    for fault in ["switchover", "crash", "freeze"] {
        await_health(&cluster);
        within(LIMIT, "HAProxy leads only to the primary", || {
            (0..4).all(|_| cluster.try_psql_at(&url, "create temporary table probe ()").is_ok())
        });
        let mut applications = Applications::start(&cluster, DRIVERS, &url);
        for _ in 0..rounds().div_ceil(3) {
            let primary = await_health(&cluster);
            match fault {
                "switchover" => applications.survive(|| switch_over(&cluster, primary)),
                "crash" => {
                    applications.survive(|| cluster.kill(primary));
                    start_patroni(&mut cluster, primary);
                }
                _ => {
                    applications.survive(|| cluster.signal(primary, Signal::STOP));
                    cluster.signal(primary, Signal::CONT);
                }
            }
        }
        println!("{fault}:\n{HEADING}");
        applications.finish(&cluster).iter().for_each(|verdict| println!("{verdict}"));
    }
}

fn switch_over(cluster: &Cluster, primary: usize) {
    let mut curl = Command::new("curl");
    curl.args(["--fail", "--silent", "--data", &format!("{{\"leader\": \"n{primary}\"}}")]);
    outcome(curl.arg(format!("http://{}/switchover", cluster.hosts[primary].api)))
        .expect("a switchover");
}
