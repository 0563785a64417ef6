//! A pg_replica cluster: `node run` on every host.

mod api_client;
mod raft_history;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use pg_replica_host::OsEntropy;
use pg_replica_host::account::Account;
use pg_replica_node::env::Entropy;
use pg_replica_protocol::control::OrderOutcome;
use pg_replica_protocol::ids::{CommandId, NodeId, UnixTime};
use serde_json::Value;
use sim::env::endpoint::Endpoint;
use sim::scenario::{Order, Plan, Process};

use super::{
    BoxFuture, ClusterSetup, ClusterUnderTest, ClusterView, Credentials, LogDetail, Programs,
    RaftHistory,
};
use crate::lab::address;

/// The port for other nodes.
const PEERS: u16 = 7400;
/// The port of the HTTP API.
const API: u16 = 8008;
/// The port of PostgreSQL.
const POSTGRES: u16 = 5432;
/// If a host's folder has a file with such a name, the host sees it in this place of the machine.
const OWN_FILES: [(&str, &str); 2] =
    [("hosts", "/etc/hosts"), ("boot_id", "/proc/sys/kernel/random/boot_id")];

/// The cluster of a plan.
#[derive(Debug)]
pub(super) struct NodeCluster {
    program: PathBuf,
    log: LogDetail,
    setup: ClusterSetup,
    /// The operators' token.
    token: String,
}

impl NodeCluster {
    /// The cluster of `plan`, in `folder`.
    pub(super) fn new(program: &Path, log: LogDetail, folder: &Path, plan: &Plan) -> Self {
        let drawn = || format!("{:016x}{:016x}", OsEntropy.next_u64(), OsEntropy.next_u64());
        let setup = ClusterSetup {
            plan: plan.clone(),
            folder: folder.to_owned(),
            writer: Credentials { role: "chaos".into(), password: drawn() },
            // Not the node's role, so that a run can break the node's login and still look inside.
            superuser: Credentials { role: "postgres".into(), password: drawn() },
        };
        Self { program: program.to_owned(), log, setup, token: drawn() }
    }

    /// The address of a member's HTTP API.
    fn api(node: NodeId) -> String {
        format!("{}:{API}", address(Endpoint::Host(node)))
    }

    /// The addresses of a member's node and of its PostgreSQL.
    fn listens(node: NodeId) -> (String, String) {
        let host = address(Endpoint::Host(node));
        (format!("{host}:{PEERS}"), format!("{host}:{POSTGRES}"))
    }

    /// The folder with everything that belongs to PostgreSQL.
    fn server(&self, node: NodeId) -> PathBuf {
        self.folder(node).join("server")
    }

    /// The node's program, which sees the `OWN_FILES` that its host has.
    fn program_on(&self, node: NodeId) -> Command {
        let own = OWN_FILES.map(|(name, place)| (self.folder(node).join(name), place));
        let mount = |(file, place): &(PathBuf, &str)| {
            file.exists().then(|| format!("mount --bind '{}' {place} && ", file.display()))
        };
        let mounts: String = own.iter().filter_map(mount).collect();
        if mounts.is_empty() {
            return Command::new(&self.program);
        }
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", &(mounts + "exec \"$0\" \"$@\"")]).arg(&self.program);
        command
    }

    fn configuration(&self, node: NodeId, joining: bool) -> String {
        let (folder, cluster) = (self.folder(node), &self.setup.plan.cluster);
        let (folder, own) = (folder.display(), address(Endpoint::Host(node)));
        let root = self.setup.folder.display();
        let witness = |member: NodeId| {
            if joining {
                let mut known = self.setup.plan.joining();
                known.any(|(new, witness)| new == member && witness)
            } else {
                !cluster.keeps_data(member)
            }
        };
        let mut text = format!(
            "cluster = \"chaos\"\nnode = {}\nstate_dir = \"{folder}/state\"\njoin = {joining}\n",
            node.0
        );
        text.extend(cluster.zone_of(node).map(|zone| format!("zone = \"{zone}\"\n")));
        let members: Vec<NodeId> = if joining { vec![node] } else { cluster.members().collect() };
        for member in members {
            let (peers, postgres) = Self::listens(member);
            let _ = write!(text, "\n[members.{}]\npeers = \"{peers}\"\n", member.0);
            if witness(member) {
                text += "kind = \"witness\"\n";
                continue;
            }
            let _ = writeln!(text, "postgres = \"{postgres}\"");
            let priority = cluster.priorities.get(&member).copied().unwrap_or(1);
            let no_failover = cluster.no_failover.contains(&member);
            let _ = writeln!(text, "priority = {priority}\nno_failover = {no_failover}");
            let _ = writeln!(text, "no_vote = {}", cluster.no_vote.contains(&member));
        }
        let _ = write!(
            text,
            "\n[api]\nlisten = \"{own}:{API}\"\ntoken_file = \"{root}/token\"\n\
             \n[tls]\nallow_cleartext = true\nsecret_file = \"{root}/secret\"\n"
        );
        if !witness(node) {
            let (role, bin) = (&self.setup.writer.role, Programs::of(&self.folder(node)));
            let _ = write!(
                text,
                "\n[postgres]\ndata_dir = \"{data}\"\n\
                 bin_dir = \"{}\"\n\
                 hba = [\"host all {role} 10.77.0.0/16 trust\", \"local {role} {role} trust\", \
                 \"local all {superuser} trust\", \"local replication {superuser} trust\", \
                 \"host all,replication backup 10.77.0.0/16 scram-sha-256\"]\n\
                 \n[postgres.parameters]\nshared_buffers = \"32MB\"\n\
                 dynamic_shared_memory_type = \"mmap\"\n",
                bin.folder().display(),
                data = self.data_dir(node).display(),
                superuser = self.setup.superuser.role,
            );
        }
        if !joining {
            text += &self.settings();
        }
        text += "\n[log]\nformat = \"json\"\n";
        match self.log {
            LogDetail::EveryRaftEntry => text + "level = \"debug\"\n",
            LogDetail::Normal => text,
        }
    }

    fn settings(&self) -> String {
        let cluster = &self.setup.plan.cluster;
        let mode = cluster.mode;
        let timing = &cluster.timing;
        let mut text =
            format!("\n[settings]\nmode = \"{mode}\"\nmax_lag_bytes = {}\n", cluster.max_lag_bytes);
        for (key, value) in timing.durations().chain([("clock_rate_ppm", timing.clock_rate_ppm)]) {
            let _ = writeln!(text, "{key} = {value}");
        }
        text
    }
}

impl ClusterUnderTest for NodeCluster {
    fn prepare_host(&self, node: NodeId, joining: bool) -> io::Result<()> {
        let none = || io::Error::other("the account `postgres` does not exist");
        let account = Account::named("postgres").ok_or_else(none)?;
        let folder = self.folder(node);
        DirBuilder::new().recursive(true).mode(0o711).create(&folder)?;
        let (secret, token) = (self.setup.folder.join("secret"), self.setup.folder.join("token"));
        write_private(&secret, &self.setup.superuser.password)?;
        write_private(&token, &self.token)?;
        let (state, server) = (self.state_dir(node), self.server(node));
        for folder in [&state, &server] {
            DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
        }
        for path in [secret, token, state, server] {
            chown(path, Some(account.user), Some(account.group))?;
        }
        Programs::of(&folder).install()?;
        fs::write(folder.join("pg_replica.toml"), self.configuration(node, joining))
    }

    fn wipe(&self, node: NodeId) -> io::Result<()> {
        empty(&self.state_dir(node))?;
        empty(&self.server(node))
    }

    fn services(&self, node: NodeId) -> io::Result<Vec<Command>> {
        let log = OpenOptions::new().create(true).append(true).open(self.node_log(node))?;
        let mut command = self.program_on(node);
        command
            .args(["run", "--config"])
            .arg(self.folder(node).join("pg_replica.toml"))
            // It would take precedence over the wrapped programs in the file.
            .env_remove("PG_REPLICA_POSTGRES_BIN_DIR")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .process_group(0);
        Ok(vec![command])
    }

    fn process_kind(&self, command_line: &[String]) -> Option<Process> {
        let program = command_line.first().is_some_and(|path| Path::new(path) == self.program);
        Some(match command_line.get(1).map(String::as_str) {
            Some("run") if program => Process::Node,
            Some("guard") => Process::Guard,
            Some(_) | None => Process::Postgres,
        })
    }

    fn socket(&self, node: NodeId) -> (PathBuf, u16) {
        (self.state_dir(node).join("home/socket"), POSTGRES)
    }

    fn data_dir(&self, node: NodeId) -> PathBuf {
        self.server(node).join("data")
    }

    fn setup(&self) -> &ClusterSetup {
        &self.setup
    }

    fn view(&self, node: NodeId) -> BoxFuture<'_, Option<ClusterView>> {
        Box::pin(api_client::view(node))
    }

    fn page<'a>(&'a self, node: NodeId, path: &'a str) -> BoxFuture<'a, Option<Value>> {
        Box::pin(api_client::page(node, path, api_client::PATIENT_TIMEOUT))
    }

    fn command_line_variables(&self, members: &[NodeId]) -> Vec<(&'static str, String)> {
        let addresses: Vec<String> = members.iter().copied().map(Self::api).collect();
        vec![
            ("PROGRAM", self.program.display().to_string()),
            ("PG_REPLICA_API", addresses.join(",")),
            ("PG_REPLICA_API_TOKEN_FILE", self.setup.folder.join("token").display().to_string()),
        ]
    }

    fn parameters(&self, node: NodeId) -> BoxFuture<'_, Option<BTreeMap<String, String>>> {
        Box::pin(api_client::parameters(node, &self.token))
    }

    fn send_order<'a>(
        &'a self,
        to: NodeId,
        id: CommandId,
        order: &'a Order,
        began: UnixTime,
    ) -> BoxFuture<'a, Option<OrderOutcome>> {
        Box::pin(api_client::send_order(to, id, order, began, &self.token))
    }

    fn keep_raft_log(&self, node: NodeId) -> io::Result<()> {
        raft_history::keep_copy(self, node)
    }

    fn raft_history(
        &self,
        members: Vec<NodeId>,
        lost: BTreeSet<NodeId>,
        began: Duration,
    ) -> BoxFuture<'_, Result<RaftHistory, String>> {
        Box::pin(raft_history::read(self, members, lost, began))
    }
}

/// Deletes everything in a folder, if the folder exists.
fn empty(folder: &Path) -> io::Result<()> {
    if !folder.exists() {
        return Ok(());
    }
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            fs::remove_dir_all(entry.path())?;
        } else {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

fn write_private(path: &Path, text: &str) -> io::Result<()> {
    // The nodes that run already read it all the time.
    if path.exists() {
        return Ok(());
    }
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    writeln!(file, "{text}")
}
