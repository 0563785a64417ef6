//! A Patroni cluster: `patroni` and an etcd member on every host.
//!
//! PostgreSQL gets the same settings as in a pg_replica cluster, except for those that Patroni
//! manages itself. The three etcd members use the defaults of later etcd versions.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use axum::http::Method;
use pg_replica_host::account::Account;
use pg_replica_node::http::HttpRequest;
use pg_replica_protocol::control::{Mode, OrderOutcome};
use pg_replica_protocol::ids::{CommandId, NodeId, UnixTime};
use serde_json::{Value, json};
use sim::env::endpoint::Endpoint;
use sim::scenario::{Order, Plan, Process, Target};

use super::{BoxFuture, ClusterSetup, ClusterUnderTest, ClusterView, Credentials, Programs};
use crate::lab::address;

/// The port of Patroni's REST API.
const API: u16 = 8008;
/// The port of PostgreSQL.
const POSTGRES: u16 = 5432;
/// The ports of etcd, for clients and for its other members.
const ETCD: (u16, u16) = (2379, 2380);
/// The timeout for a GET request.
const GET_TIMEOUT: Duration = Duration::from_millis(500);
/// The timeout for a switchover.
const ORDER_TIMEOUT: Duration = Duration::from_secs(30);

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
    /// Patroni's defaults.
    pub const DEFAULT: Self = Self { ttl: 30, loop_wait: 10, retry_timeout: 10 };
    /// The smallest values that Patroni's own validation accepts.
    pub const FASTEST: Self = Self { ttl: 20, loop_wait: 1, retry_timeout: 3 };
}

/// The cluster of a plan.
#[derive(Debug)]
pub(super) struct PatroniCluster {
    program: PathBuf,
    timing: PatroniTiming,
    setup: ClusterSetup,
    /// The user and the group that run Patroni.
    account: (u32, u32),
}

impl PatroniCluster {
    /// The cluster of `plan`, in `folder`.
    pub(super) fn new(program: &Path, timing: PatroniTiming, folder: &Path, plan: &Plan) -> Self {
        let person =
            |role: &str| Credentials { role: role.into(), password: format!("the{role}s") };
        let setup = ClusterSetup {
            plan: plan.clone(),
            folder: folder.to_owned(),
            writer: person("chaos"),
            superuser: person("postgres"),
        };
        let account = Account::named("postgres").map_or((0, 0), |it| (it.user, it.group));
        Self { program: program.to_owned(), timing, setup, account }
    }

    fn configuration(&self, node: NodeId) -> Value {
        let (state, superuser) = (self.state_dir(node), &self.setup.superuser);
        let host_address = address(Endpoint::Host(node));
        let members: Vec<NodeId> = self.setup.plan.cluster.members().collect();
        let api = format!("{host_address}:{API}");
        let etcd = |member: &NodeId| format!("{}:{}", address(Endpoint::Host(*member)), ETCD.0);
        let PatroniTiming { ttl, loop_wait, retry_timeout } = self.timing;
        let synchronous = match self.setup.plan.cluster.mode {
            Mode::Async => json!("off"),
            Mode::QuorumSync => json!("quorum"),
        };
        let access = ["local all all trust", "host all all 10.77.0.0/16 trust"];
        let streaming = "host replication all 10.77.0.0/16 trust";
        let access: Vec<&str> = access.into_iter().chain([streaming]).collect();
        json!({
            "scope": "race",
            "name": node.to_string(),
            "restapi": { "listen": api, "connect_address": api },
            "etcd3": { "hosts": members.iter().map(etcd).collect::<Vec<_>>() },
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
                "listen": format!("{host_address}:{POSTGRES}"),
                "connect_address": format!("{host_address}:{POSTGRES}"),
                "data_dir": state.join("data"),
                "bin_dir": Programs::of(&self.folder(node)).folder(),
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
                    // How fast servers notice each other's failure, as in a pg_replica cluster.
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
        let at = |member: NodeId, port: u16| {
            format!("http://{}:{port}", address(Endpoint::Host(member)))
        };
        let (clients, peers) = (at(node, ETCD.0), at(node, ETCD.1));
        let members = self.setup.plan.cluster.members();
        let all: Vec<String> = members.map(|one| format!("{one}={}", at(one, ETCD.1))).collect();
        let mut command = Command::new("etcd");
        command
            .args(["--name", &node.to_string(), "--log-level", "warn", "--pre-vote"])
            .arg("--data-dir")
            .arg(self.state_dir(node).join("etcd"))
            .args(["--listen-client-urls", &clients, "--advertise-client-urls", &clients])
            .args(["--listen-peer-urls", &peers, "--initial-advertise-peer-urls", &peers])
            .args(["--initial-cluster", &all.join(","), "--initial-cluster-state", "new"]);
        command
    }

    /// Sets up a command the way a host's service manager would.
    fn as_service(&self, mut command: Command, log: &Path) -> io::Result<Command> {
        let log = OpenOptions::new().create(true).append(true).mode(0o644).open(log)?;
        command
            .current_dir("/")
            .env("HOME", "/")
            .uid(self.account.0)
            .gid(self.account.1)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .process_group(0);
        Ok(command)
    }

    fn chown_to_server(&self, path: &Path) -> io::Result<()> {
        chown(path, Some(self.account.0), Some(self.account.1))
    }
}

impl ClusterUnderTest for PatroniCluster {
    fn prepare_host(&self, node: NodeId, _joining: bool) -> io::Result<()> {
        let (folder, state) = (self.folder(node), self.state_dir(node));
        DirBuilder::new().recursive(true).mode(0o711).create(&folder)?;
        Programs::of(&folder).install()?;
        for part in [state.clone(), state.join("socket"), state.join("etcd")] {
            DirBuilder::new().recursive(true).mode(0o700).create(&part)?;
            self.chown_to_server(&part)?;
        }
        let file = folder.join("patroni.yml");
        // JSON is valid YAML.
        let text = serde_json::to_string_pretty(&self.configuration(node))?;
        fs::write(&file, text)?;
        self.chown_to_server(&file)
    }

    fn wipe(&self, node: NodeId) -> io::Result<()> {
        fs::remove_dir_all(self.state_dir(node))?;
        self.prepare_host(node, true)
    }

    fn services(&self, node: NodeId) -> io::Result<Vec<Command>> {
        let mut patroni = Command::new(&self.program);
        patroni.arg(self.folder(node).join("patroni.yml"));
        let etcd_log = self.folder(node).join("etcd.log");
        Ok(vec![
            self.as_service(patroni, &self.node_log(node))?,
            self.as_service(self.etcd(node), &etcd_log)?,
        ])
    }

    fn process_kind(&self, command_line: &[String]) -> Option<Process> {
        let is = |word: &String| word.ends_with("/patroni");
        match command_line.first().map(String::as_str) {
            Some("etcd") => None,
            _ if command_line.iter().take(2).any(is) => Some(Process::Node),
            Some(_) | None => Some(Process::Postgres),
        }
    }

    fn socket(&self, node: NodeId) -> (PathBuf, u16) {
        (self.state_dir(node).join("socket"), POSTGRES)
    }

    fn data_dir(&self, node: NodeId) -> PathBuf {
        self.state_dir(node).join("data")
    }

    fn setup(&self) -> &ClusterSetup {
        &self.setup
    }

    fn view(&self, node: NodeId) -> BoxFuture<'_, Option<ClusterView>> {
        let synchronous = self.setup.plan.cluster.mode == Mode::QuorumSync;
        Box::pin(async move {
            let page = request_json(node, Method::GET, "/cluster", json!(null)).await?.1;
            parse_view(&page, &self.setup.plan.cluster.members().collect::<Vec<_>>(), synchronous)
        })
    }

    fn parameters(&self, _node: NodeId) -> BoxFuture<'_, Option<BTreeMap<String, String>>> {
        // No plan sets parameters here.
        Box::pin(async { Some(BTreeMap::new()) })
    }

    fn send_order<'a>(
        &'a self,
        to: NodeId,
        _id: CommandId,
        order: &'a Order,
        _began: UnixTime,
    ) -> BoxFuture<'a, Option<OrderOutcome>> {
        Box::pin(async move {
            let Order::Switchover { to: wanted } = order else {
                return Some(OrderOutcome::Refused("only switchovers are supported here".into()));
            };
            let leader = self.view(to).await?.primary?.to_string();
            let mut body = json!({ "leader": leader });
            if let Some(Target::Node(wanted)) = wanted {
                body["candidate"] = wanted.to_string().into();
            }
            let (status, reply) = request_json(to, Method::POST, "/switchover", body).await?;
            let reply = reply.as_str().unwrap_or_default().to_owned();
            Some(if status == 200 {
                OrderOutcome::Done(reply)
            } else {
                OrderOutcome::refused(reply)
            })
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
    let within = if method == Method::GET { GET_TIMEOUT } else { ORDER_TIMEOUT };
    let body = if body.is_null() { Vec::new() } else { body.to_string().into_bytes() };
    let request = HttpRequest { method, path, token: None, from: None, body };
    let address = format!("{}:{API}", address(Endpoint::Host(node)));
    let answer = request.send(&address, None, within).await.ok()?;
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
        raft_leader_unreachable: false,
        has_one_voter: false,
        primary: leader.and_then(node_of),
        leader: None,
        members: all.iter().map(|node| (*node, true)).collect(),
        paused: page["pause"].as_bool().unwrap_or_default(),
        is_switching: false,
        sync_standbys_complete: !synchronous
            || members.iter().filter(confirms).count() == all.len(),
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
            view.sync_standbys_complete
                && !parse_view(&page, &all, true).unwrap().sync_standbys_complete
        );
    }

    #[test]
    fn a_member_that_patroni_does_not_list_is_still_expected() {
        let page = json!({ "members": [
            { "name": "n1", "role": "quorum_standby" },
            { "name": "n2", "role": "leader", "timeline": 3 },
        ]});
        let all = [1, 2, 3].map(NodeId);
        assert!(parse_view(&page, &all[..2], true).unwrap().sync_standbys_complete);
        let view = parse_view(&page, &all, true).unwrap();
        assert!(view.members.contains_key(&NodeId(3)) && !view.sync_standbys_complete);
    }
}
