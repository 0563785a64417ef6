//! The interface for starting, breaking and querying the cluster under test.
//!
//! [`ClusterUnderTest`] hides the differences between cluster types, so that they can all share the
//! same fault injection and checks.

pub mod node;
mod patroni;

use std::collections::BTreeMap;
use std::os::unix::fs::{DirBuilderExt, chown};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::process::Command;
use std::sync::Arc;
use std::{fs, io};

use harness::lab::host_address;
use pg_replica_host::OsEntropy;
use pg_replica_host::account::Account;
use pg_replica_node::env::Entropy;
use pg_replica_protocol::control::RequestOutcome;
use pg_replica_protocol::ids::{CommandId, NodeId, UnixTime};
use sim::scenario::{ClusterRequest, Plan, Process};

pub use harness::{Programs, WrappedProgram};
pub use patroni::PatroniTiming;

/// The port of a member's HTTP interface.
const API: u16 = 8008;
pub const POSTGRES: u16 = 5432;
/// The lowest `failover_timeout_ms` that pg_replica accepts.
pub const FASTEST_FAILOVER_TIMEOUT_MS: u64 = 200;

/// The answer of a member. `None`: it does not answer.
pub type Reply<'a, T> = Pin<Box<dyn Future<Output = Option<T>> + Send + 'a>>;

/// A database role and its password.
#[derive(Clone, Debug)]
pub struct Credentials {
    pub role: String,
    pub password: String,
}

#[derive(Clone, Debug, Default)]
pub struct ClusterView {
    /// The epoch. Of two views the one with the higher epoch is newer.
    pub epoch: u64,
    /// Whether the member cannot reach the Raft leader.
    pub raft_leader_unreachable: bool,
    pub primary: Option<NodeId>,
    /// The Raft term and its leader.
    pub leader: Option<(u64, NodeId)>,
    /// The members, and whether each keeps data.
    pub members: BTreeMap<NodeId, bool>,
    /// Whether only one member votes, which then has to be the Raft leader.
    pub has_one_voter: bool,
    /// Whether automatic failover is paused.
    pub paused: bool,
    /// Whether a switchover is scheduled or in progress.
    pub is_switching: bool,
    /// Whether a standby that should confirm commits does not do so yet, according to the cluster's
    /// own record.
    pub is_missing_sync_standby: bool,
}

/// What every kind of cluster is built from.
#[derive(Debug)]
pub struct ClusterSetup {
    pub plan: Plan,
    pub directory: PathBuf,
    /// The clients' role. Their database has the same name.
    pub writer: Credentials,
    /// The superuser, who connects through a private socket.
    pub superuser: Credentials,
}

/// A kind of cluster, with its files in the directory of a lab.
pub trait ClusterUnderTest: Send + Sync {
    /// Writes the files that a host needs in its directory before it can start. A `joining` member
    /// joins an existing cluster.
    fn prepare_host(&self, node: NodeId, joining: bool) -> io::Result<()>;
    /// The services that a host starts at boot: the node first, then the services that it needs.
    fn services(&self, node: NodeId) -> io::Result<Vec<Command>>;
    /// What a process is, judging by its command line. `None` for a service that the node needs:
    /// only faults of the whole host affect it.
    fn process_kind(&self, command_line: &[&str]) -> Option<Process>;
    /// The directory with a server's private socket.
    fn socket(&self, node: NodeId) -> PathBuf;
    /// The data directory of a host. Its parent belongs to the same server.
    fn data_dir(&self, node: NodeId) -> PathBuf;
    fn setup(&self) -> &ClusterSetup;
    /// The directory with all files of a host.
    fn directory(&self, node: NodeId) -> PathBuf {
        self.setup().directory.join(node.to_string())
    }
    /// The directory in which a host's node keeps its state.
    fn state_dir(&self, node: NodeId) -> PathBuf {
        self.directory(node).join("state")
    }
    /// The file with the node's standard error.
    fn node_log(&self, node: NodeId) -> PathBuf {
        self.directory(node).join("log")
    }
    /// The programs of PostgreSQL on a host.
    fn programs(&self, node: NodeId) -> Programs {
        Programs(self.directory(node).join("bin"))
    }
    /// Asks a member for its view of the cluster.
    fn view(&self, node: NodeId) -> Reply<'_, ClusterView>;
    /// Asks a member for the PostgreSQL parameters that are set for the cluster.
    fn parameters(&self, node: NodeId) -> Reply<'_, BTreeMap<String, String>>;
    /// Sends a request with this ID to a member. `Pending` and `None` mean: ask again. `began` is
    /// the wall clock at the plan's time 0.
    fn send_request(
        &self,
        to: NodeId,
        id: CommandId,
        request: ClusterRequest,
        began: UnixTime,
    ) -> Reply<'_, RequestOutcome>;
}

/// How much a node logs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogDetail {
    /// Every Raft log entry that it applies, with its time.
    EveryRaftEntry,
    /// What it logs by default. That includes the Raft log entries of a failover.
    Normal,
}

/// A kind of cluster, and the path of its program.
#[derive(Clone, Debug)]
pub enum ClusterKind {
    /// pg_replica. It logs every Raft log entry if the run is to be judged.
    PgReplica(PathBuf, LogDetail),
    /// Patroni with etcd.
    Patroni(PathBuf, PatroniTiming),
}

pub fn build(directory: PathBuf, kind: ClusterKind, plan: Plan) -> Arc<dyn ClusterUnderTest> {
    let login = |role: &str| Credentials { role: role.into(), password: secret() };
    // The superuser is not the node's role, so that a run can break the node's login and still look
    // inside.
    let setup =
        ClusterSetup { plan, directory, writer: login("chaos"), superuser: login("postgres") };
    match kind {
        ClusterKind::PgReplica(program, log) => Arc::new(node::NodeCluster { program, log, setup }),
        ClusterKind::Patroni(program, timing) => {
            Arc::new(patroni::PatroniCluster { program, timing, setup })
        }
    }
}

/// Creates a directory that only PostgreSQL's account can use, or gives it an existing one.
pub fn create_server_directory(directory: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    give_to_server(directory)
}

/// The name of a member's host, in plans that use names.
fn host_name(node: NodeId) -> String {
    format!("{node}.test")
}

/// Writes the `/etc/hosts` of the host with this directory. The lab has no DNS server, so a name
/// that is missing there cannot be resolved.
pub(crate) fn write_host_names(directory: &Path, plan: &Plan, has_members: bool) -> io::Result<()> {
    let mut lines = vec!["127.0.0.1 localhost\n".to_owned()];
    if has_members {
        let members = plan.cluster.members().chain(plan.joining().map(|(node, _)| node));
        lines.extend(members.map(|node| format!("{} {}\n", host_address(node), host_name(node))));
    }
    fs::write(directory.join("hosts"), lines.concat())
}

fn give_to_server(path: &Path) -> io::Result<()> {
    let account = server_account()?;
    chown(path, Some(account.user), Some(account.group))
}

fn server_account() -> io::Result<Account> {
    Account::named("postgres").ok_or(io::Error::other("the account `postgres` does not exist"))
}

fn secret() -> String {
    format!("{:016x}{:016x}", OsEntropy.next_u64(), OsEntropy.next_u64())
}

/// The address of a member's HTTP interface.
fn api(node: NodeId) -> String {
    format!("{}:{API}", host_address(node))
}
