//! A pg_replica cluster: `node run` on every host.

mod api_client;
pub mod raft_history;

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use harness::Launcher;
use harness::lab::host_address;
use itertools::Itertools;
use pg_replica_cli::config::{ConfigFile, LogFormat, LogLevel, MemberConfig, SettingsConfig};
use pg_replica_protocol::control::{MemberKind, RequestOutcome};
use pg_replica_protocol::ids::{CommandId, NodeId, UnixTime, millis};
use sim::scenario::{ClusterRequest, Process};

use super::{
    API, ClusterSetup, ClusterUnderTest, ClusterView, LogDetail, POSTGRES, Reply, api,
    create_server_directory, give_to_server,
};

pub use api_client::page;

/// The port for other nodes.
use crate::topology::needs_names;

const PEERS: u16 = 7400;
/// If a host's directory has a file with such a name, the host sees it in this place of the
/// machine.
const OWN_FILES: [(&str, &str); 4] = [
    ("locales", "/usr/lib/locale"),
    ("srv", "/srv"),
    ("hosts", "/etc/hosts"),
    ("boot_id", "/proc/sys/kernel/random/boot_id"),
];

#[derive(Debug)]
pub(super) struct NodeCluster {
    pub(super) program: PathBuf,
    pub(super) log: LogDetail,
    pub(super) setup: ClusterSetup,
}

/// The environment in which the command line reaches these members of the cluster in `directory`.
pub fn operator_variables(directory: &Path, members: &[NodeId]) -> [(&'static str, String); 2] {
    [
        ("PG_REPLICA_API", members.iter().copied().map(api).join(",")),
        ("PG_REPLICA_API_TOKEN_FILE", directory.join("token").display().to_string()),
    ]
}

impl NodeCluster {
    /// The addresses of a member's node and of its PostgreSQL.
    fn listens(node: NodeId) -> (String, String) {
        let host = host_address(node);
        (format!("{host}:{PEERS}"), format!("{host}:{POSTGRES}"))
    }

    /// The directory with everything that belongs to PostgreSQL.
    fn server(&self, node: NodeId) -> PathBuf {
        self.directory(node).join("server")
    }

    /// How the node is started on a host. It sees those `OWN_FILES` that the host has.
    fn launcher(&self, node: NodeId) -> Launcher {
        let own_files =
            OWN_FILES.map(|(name, place)| (self.directory(node).join(name), place.into()));
        Launcher {
            program: self.program.clone(),
            // It would take precedence over the wrapped programs in the configuration file.
            variables: [(Launcher::POSTGRES, None)].into(),
            mounts: own_files.into_iter().filter(|(file, _)| file.exists()).collect(),
            is_service: true,
        }
    }

    fn configuration(&self, node: NodeId, joining: bool) -> Result<String, String> {
        let cluster = &self.setup.plan.cluster;
        let mut config = ConfigFile {
            cluster: "chaos".into(),
            member: node,
            state_dir: self.state_dir(node),
            zone: cluster.zone_of(node),
            join: joining,
            ..ConfigFile::default()
        };
        for member in cluster.members().chain([node]) {
            config.members.insert(member, self.member(member, joining && member == node)?);
        }
        config.api.listen = Some(format!("{}:{API}", host_address(node)).parse()?);
        config.api.token_file = Some(self.setup.directory.join("token"));
        config.tls.allow_cleartext = true;
        config.tls.secret_file = Some(self.setup.directory.join("secret"));
        if config.members.get(&node).is_some_and(|me| me.kind == MemberKind::Data) {
            let (role, superuser) = (&self.setup.writer.role, &self.setup.superuser.role);
            config.postgres.data_dir = Some(self.data_dir(node));
            config.postgres.bin_dir = Some(self.programs(node).0);
            config.postgres.hba = vec![
                format!("host all {role} 10.77.0.0/16 trust"),
                format!("local {role} {role} trust"),
                format!("local all {superuser} trust"),
                format!("local replication {superuser} trust"),
                "host all,replication backup 10.77.0.0/16 scram-sha-256".into(),
            ];
            let parameters = [("shared_buffers", "32MB"), ("dynamic_shared_memory_type", "mmap")];
            config.postgres.parameters = parameters.map(|(k, v)| (k.into(), v.into())).into();
        }
        if !joining {
            let (mode, max_lag_bytes) = (cluster.mode, cluster.max_lag_bytes);
            config.settings = SettingsConfig {
                hba: Vec::new(),
                mode,
                allow_single_copy: cluster.allow_single_copy,
                max_lag_bytes,
                wait_for_all: cluster.wait_for_all,
                timing: cluster.timing.clone(),
            };
        }
        config.raft.heartbeat_ms = millis(cluster.raft_heartbeat);
        config.raft.election_min_ms = millis(cluster.raft_election_min);
        config.raft.election_max_ms = millis(cluster.raft_election_max);
        config.log.format = LogFormat::Json;
        config.log.level = match self.log {
            LogDetail::EveryRaftEntry => LogLevel::Debug,
            LogDetail::Normal => LogLevel::Info,
        };
        config.to_toml().map_err(|why| why.to_string())
    }

    fn member(&self, member: NodeId, joining: bool) -> Result<MemberConfig, String> {
        let plan = &self.setup.plan;
        let host = if needs_names(plan) {
            super::host_name(member)
        } else {
            host_address(member).to_string()
        };
        let config =
            MemberConfig::on_host(&host, PEERS, POSTGRES).map_err(|why| why.to_string())?;
        let is_witness = if joining {
            plan.joining().any(|(new, witness)| new == member && witness)
        } else {
            !plan.cluster.keeps_data(member)
        };
        if is_witness {
            return Ok(MemberConfig { kind: MemberKind::Witness, postgres: None, ..config });
        }
        Ok(MemberConfig {
            priority: plan.cluster.priorities.get(&member).copied().unwrap_or(1),
            no_failover: plan.cluster.no_failover.contains(&member),
            no_vote: plan.cluster.no_vote.contains(&member),
            ..config
        })
    }
}

impl ClusterUnderTest for NodeCluster {
    fn prepare_host(&self, node: NodeId, joining: bool) -> io::Result<()> {
        write_private(&self.setup.directory.join("secret"), &self.setup.superuser.password)?;
        write_private(&self.setup.directory.join("token"), &api_client::TOKEN)?;
        create_server_directory(&self.state_dir(node))?;
        create_server_directory(&self.server(node))?;
        if needs_names(&self.setup.plan) {
            super::write_host_names(&self.directory(node), &self.setup.plan, true)?;
        }
        let text = self.configuration(node, joining).map_err(io::Error::other)?;
        fs::write(self.directory(node).join("pg_replica.toml"), text)
    }

    fn services(&self, node: NodeId) -> io::Result<Vec<Command>> {
        let log = OpenOptions::new().create(true).append(true).open(self.node_log(node))?;
        let mut command = self.launcher(node).command("run");
        command.arg("--config").arg(self.directory(node).join("pg_replica.toml"));
        command.stdout(Stdio::null()).stderr(log);
        Ok(vec![command])
    }

    fn process_kind(&self, command_line: &[&str]) -> Option<Process> {
        Some(match command_line {
            [program, "run", ..] if Path::new(program) == self.program => Process::Node,
            [_, "guard", ..] => Process::Guard,
            _ => Process::Postgres,
        })
    }

    fn socket(&self, node: NodeId) -> PathBuf {
        self.state_dir(node).join("home/socket")
    }

    fn data_dir(&self, node: NodeId) -> PathBuf {
        self.server(node).join("data")
    }

    fn setup(&self) -> &ClusterSetup {
        &self.setup
    }

    fn view(&self, node: NodeId) -> Reply<'_, ClusterView> {
        Box::pin(api_client::view(node))
    }

    fn parameters(&self, node: NodeId) -> Reply<'_, BTreeMap<String, String>> {
        Box::pin(api_client::parameters(node))
    }

    fn send_request(
        &self,
        to: NodeId,
        id: CommandId,
        request: ClusterRequest,
        began: UnixTime,
    ) -> Reply<'_, RequestOutcome> {
        Box::pin(api_client::send_request(to, id, request, began))
    }
}

fn write_private(path: &Path, text: &str) -> io::Result<()> {
    // The nodes that run already read it all the time.
    if path.exists() {
        return Ok(());
    }
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    writeln!(file, "{text}")?;
    give_to_server(path)
}
