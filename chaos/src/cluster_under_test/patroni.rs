//! A Patroni cluster: `patroni` and an etcd member on every host.
//!
//! PostgreSQL gets the same settings as in a pg_replica cluster, except for those that Patroni
//! manages itself. The three etcd members use the defaults of later etcd versions.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use axum::http::Method;
use harness::lab::host_address;
use harness::service_command;
use itertools::Itertools;
use pg_replica_node::http::HttpRequest;
use pg_replica_protocol::control::{Mode, RequestOutcome};
use pg_replica_protocol::ids::{CommandId, NodeId, UnixTime};
use serde_json::{Value, json};
use sim::scenario::{ClusterRequest, Process, Target};

use super::{
    ClusterSetup, ClusterUnderTest, ClusterView, POSTGRES, Reply, api, create_server_directory,
    give_to_server, server_account,
};

/// The ports of etcd, for clients and for its other members.
const ETCD: (u16, u16) = (2379, 2380);
const GET_TIMEOUT: Duration = Duration::from_millis(500);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The settings that determine how fast Patroni reacts, in seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PatroniTiming {
    /// How long the leader key lives without being renewed.
    pub ttl: u32,
    /// How often each member runs its loop.
    pub loop_wait: u32,
    /// How long requests to etcd and PostgreSQL are repeated.
    pub retry_timeout: u32,
}

impl PatroniTiming {
    pub const DEFAULT: Self = Self { ttl: 30, loop_wait: 10, retry_timeout: 10 };
    /// The smallest values that Patroni's own validation accepts.
    pub const FASTEST: Self = Self { ttl: 20, loop_wait: 1, retry_timeout: 3 };
}

#[derive(Debug)]
pub(super) struct PatroniCluster {
    pub(super) program: PathBuf,
    pub(super) timing: PatroniTiming,
    pub(super) setup: ClusterSetup,
}

impl PatroniCluster {
    fn configuration(&self, node: NodeId) -> Value {
        let (state, superuser) = (self.state_dir(node), &self.setup.superuser);
        let members = self.setup.plan.cluster.members();
        let etcd = members.map(|member| format!("{}:{}", host_address(member), ETCD.0));
        let postgres = format!("{}:{POSTGRES}", host_address(node));
        let PatroniTiming { ttl, loop_wait, retry_timeout } = self.timing;
        let synchronous = match self.setup.plan.cluster.mode {
            Mode::Async => json!("off"),
            Mode::QuorumSync if self.setup.plan.cluster.allow_single_copy => json!("on"),
            Mode::QuorumSync => json!("quorum"),
        };
        let access = ["local all all trust", "host all,replication all 10.77.0.0/16 trust"];
        json!({
            "scope": "race",
            "name": node.to_string(),
            "restapi": { "listen": api(node), "connect_address": api(node) },
            "etcd3": { "hosts": etcd.collect_vec() },
            "log": { "level": "INFO" },
            "bootstrap": {
                "dcs": {
                    "ttl": ttl,
                    "loop_wait": loop_wait,
                    "retry_timeout": retry_timeout,
                    "maximum_lag_on_failover": self.setup.plan.cluster.max_lag_bytes,
                    "synchronous_mode": synchronous,
                    "postgresql": { "use_pg_rewind": true, "use_slots": true },
                },
                "initdb": [{ "encoding": "UTF8" }, "data-checksums"],
            },
            "postgresql": {
                "listen": postgres,
                "connect_address": postgres,
                "data_dir": state.join("data"),
                "bin_dir": self.programs(node).0,
                "pgpass": state.join("pgpass"),
                "pg_hba": access,
                // As in a pg_replica cluster. It has no effect on a failover.
                "basebackup": { "checkpoint": "fast" },
                "authentication": {
                    "superuser": { "username": superuser.role, "password": superuser.password },
                    "replication": { "username": "streamer", "password": "the-streamers" },
                    "rewind": { "username": "rewinder", "password": "the-rewinders" },
                },
                "parameters": {
                    "unix_socket_directories": state.join("socket"),
                    "shared_buffers": "32MB",
                    "dynamic_shared_memory_type": "mmap",
                    // Short timeouts, so that the servers notice each other's failure quickly.
                    "wal_receiver_status_interval": "1s",
                    "wal_receiver_timeout": "1s",
                    "wal_sender_timeout": "2500ms",
                    "wal_retrieve_retry_interval": "200ms",
                },
            },
        })
    }

    /// The etcd member of a host, with etcd's defaults for three hosts in one network. `--pre-vote`
    /// is the default of later versions: a member that returns does not end the current term.
    fn etcd(&self, node: NodeId) -> Command {
        let at = |member: NodeId, port: u16| format!("http://{}:{port}", host_address(member));
        let (clients, peers) = (at(node, ETCD.0), at(node, ETCD.1));
        let members = self.setup.plan.cluster.members();
        let all = members.map(|one| format!("{one}={}", at(one, ETCD.1))).join(",");
        let mut command = service_command("etcd");
        command
            .args(["--name", &node.to_string(), "--log-level", "warn", "--pre-vote"])
            .arg("--data-dir")
            .arg(self.state_dir(node).join("etcd"))
            .args(["--listen-client-urls", &clients, "--advertise-client-urls", &clients])
            .args(["--listen-peer-urls", &peers, "--initial-advertise-peer-urls", &peers])
            .args(["--initial-cluster", &all, "--initial-cluster-state", "new"]);
        command
    }

    /// Sets up a command the way a host's service manager would.
    fn as_service(&self, mut command: Command, log: &Path) -> io::Result<Command> {
        let account = server_account()?;
        let log = OpenOptions::new().create(true).append(true).mode(0o644).open(log)?;
        command
            .current_dir("/")
            .env("HOME", "/")
            .uid(account.user)
            .gid(account.group)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log);
        Ok(command)
    }
}

impl ClusterUnderTest for PatroniCluster {
    fn prepare_host(&self, node: NodeId, _joining: bool) -> io::Result<()> {
        let state = self.state_dir(node);
        for part in [&state, &state.join("socket"), &state.join("etcd")] {
            create_server_directory(part)?;
        }
        let file = self.directory(node).join("patroni.yml");
        // JSON is valid YAML.
        fs::write(&file, serde_json::to_string_pretty(&self.configuration(node))?)?;
        give_to_server(&file)
    }

    fn services(&self, node: NodeId) -> io::Result<Vec<Command>> {
        let mut patroni = service_command(&self.program);
        patroni.arg(self.directory(node).join("patroni.yml"));
        let etcd_log = self.directory(node).join("etcd.log");
        let etcd = self.as_service(self.etcd(node), &etcd_log)?;
        if !self.setup.plan.cluster.keeps_data(node) {
            return Ok(vec![etcd]);
        }
        Ok(vec![self.as_service(patroni, &self.node_log(node))?, etcd])
    }

    fn process_kind(&self, command_line: &[&str]) -> Option<Process> {
        let is_patroni = command_line.iter().take(2).any(|word| word.ends_with("/patroni"));
        let kind = if is_patroni { Process::Node } else { Process::Postgres };
        (command_line.first() != Some(&"etcd")).then_some(kind)
    }

    fn socket(&self, node: NodeId) -> PathBuf {
        self.state_dir(node).join("socket")
    }

    fn data_dir(&self, node: NodeId) -> PathBuf {
        self.state_dir(node).join("data")
    }

    fn setup(&self) -> &ClusterSetup {
        &self.setup
    }

    fn view(&self, node: NodeId) -> Reply<'_, ClusterView> {
        let cluster = &self.setup.plan.cluster;
        let servers = cluster.members().filter(|it| cluster.keeps_data(*it)).collect_vec();
        Box::pin(async move {
            let page = request_json(node, Method::GET, "/cluster", json!(null)).await?.1;
            parse_view(&page, &servers, cluster.mode == Mode::QuorumSync)
        })
    }

    fn parameters(&self, _node: NodeId) -> Reply<'_, BTreeMap<String, String>> {
        // No plan sets parameters here.
        Box::pin(async { Some(BTreeMap::new()) })
    }

    fn send_request(
        &self,
        to: NodeId,
        _: CommandId,
        request: ClusterRequest,
        _: UnixTime,
    ) -> Reply<'_, RequestOutcome> {
        Box::pin(async move {
            let ClusterRequest::Switchover { to: wanted } = request else {
                return Some(RequestOutcome::Refused("only switchovers are supported here".into()));
            };
            let leader = self.view(to).await?.primary?.to_string();
            let mut body = json!({ "leader": leader });
            if let Some(Target::Node(wanted)) = wanted {
                body["candidate"] = wanted.to_string().into();
            }
            let (status, reply) = request_json(to, Method::POST, "/switchover", body).await?;
            let reply = reply.as_str().unwrap_or_default().to_owned();
            let outcome =
                if status == 200 { RequestOutcome::Done } else { RequestOutcome::refused };
            Some(outcome(reply))
        })
    }
}

/// Sends a request to a member's REST API. Returns the status, and the answer as JSON, or as a
/// string if it is not JSON.
async fn request_json(
    node: NodeId,
    method: Method,
    path: &str,
    body: Value,
) -> Option<(u16, Value)> {
    let within = if method == Method::GET { GET_TIMEOUT } else { REQUEST_TIMEOUT };
    let body = if body.is_null() { Vec::new() } else { body.to_string().into_bytes() };
    let request = HttpRequest { method, body, ..HttpRequest::get(path) };
    let answer = request.send(&api(node), None, within).await.ok()?;
    let as_text = || String::from_utf8_lossy(&answer.body).into_owned().into();
    Some((answer.status, serde_json::from_slice(&answer.body).unwrap_or_else(|_| as_text())))
}

/// Reads a member's view from the answer to `/cluster`. Patroni does not list a member whose key
/// in etcd has expired, so the members are `all`: a cluster that lacks one has not recovered.
fn parse_view(page: &Value, all: &[NodeId], synchronous: bool) -> Option<ClusterView> {
    let members = page["members"].as_array()?;
    let node_of = |member: &Value| member["name"].as_str()?.parse::<NodeId>().ok();
    let confirms = |member: &&Value| {
        let role = member["role"].as_str().unwrap_or_default();
        ["leader", "quorum_standby", "sync_standby"].contains(&role)
    };
    let leader = members.iter().find(|member| member["role"] == "leader");
    Some(ClusterView {
        epoch: leader.and_then(|one| one["timeline"].as_u64()).unwrap_or_default(),
        primary: leader.and_then(node_of),
        members: all.iter().map(|node| (*node, true)).collect(),
        paused: page["pause"].as_bool().unwrap_or_default(),
        is_missing_sync_standby: synchronous
            && members.iter().filter(confirms).count() != all.len(),
        ..ClusterView::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_answer_to_cluster_is_parsed() {
        let page = json!({ "scope": "race", "members": [
            { "name": "n1", "role": "replica", "state": "streaming", "timeline": 3, "lag": 0 },
            { "name": "n2", "role": "leader", "state": "running", "timeline": 3 },
        ]});
        let all = [1, 2].map(NodeId);
        let view = parse_view(&page, &all, false).unwrap();
        assert_eq!((view.primary, view.epoch), (Some(NodeId(2)), 3));
        assert_eq!(view.members, [(NodeId(1), true), (NodeId(2), true)].into());
        assert!(!view.paused && parse_view(&json!("no such page"), &all, true).is_none());
        // A standby that commits do not wait for yet cannot take over without loss.
        assert!(
            !view.is_missing_sync_standby
                && parse_view(&page, &all, true).unwrap().is_missing_sync_standby
        );
    }

    #[test]
    fn a_member_that_patroni_does_not_list_is_still_expected() {
        let page = json!({ "members": [
            { "name": "n1", "role": "quorum_standby" },
            { "name": "n2", "role": "leader", "timeline": 3 },
        ]});
        let all = [1, 2, 3].map(NodeId);
        assert!(!parse_view(&page, &all[..2], true).unwrap().is_missing_sync_standby);
        let view = parse_view(&page, &all, true).unwrap();
        assert!(view.members.contains_key(&NodeId(3)) && view.is_missing_sync_standby);
    }
}
