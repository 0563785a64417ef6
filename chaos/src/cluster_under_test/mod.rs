//! The interface to the cluster under test: how it is started, broken and asked.
//!
//! Everything that differs between kinds of clusters is behind [`ClusterUnderTest`]. The faults of
//! a run, and how the run is judged, are the same for all.

mod node;
mod patroni;
mod programs;

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use pg_replica_protocol::control::{self, Applied, ControlState, OrderOutcome};
use pg_replica_protocol::ids::{CommandId, NodeId, UnixTime};
use serde_json::Value;
use sim::scenario::{Order, Plan, Process};

pub use patroni::PatroniTiming;
pub use programs::{ProgramCounts, Programs, WrappedProgram};

/// A boxed future.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// A database role and its password.
#[derive(Clone, Debug)]
pub struct Credentials {
    /// The role's name.
    pub role: String,
    /// Its password.
    pub password: String,
}

/// A member's view of its cluster.
#[derive(Clone, Debug)]
pub struct ClusterView {
    /// The epoch. Of two views the one with the higher epoch is newer.
    pub epoch: u64,
    /// Whether the member cannot reach the Raft leader.
    pub raft_leader_unreachable: bool,
    /// The primary.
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
    /// Whether all standbys that should confirm commits do so, according to the cluster's own
    /// record.
    pub sync_standbys_complete: bool,
}

/// What the members agreed on through Raft.
#[derive(Debug, Default)]
pub struct RaftHistory {
    /// The applied entries, in the order of time.
    pub entries: Vec<AppliedEntry>,
    /// Violations found in the history itself: the invariant and the reason.
    pub violations: Vec<(&'static str, String)>,
}

/// A Raft log entry, as one member applied it.
#[derive(Clone, Debug)]
pub struct AppliedEntry {
    /// When it was applied, since the run began.
    pub at: Duration,
    /// The member.
    pub node: NodeId,
    /// The index in the Raft log.
    pub index: u64,
    /// The command.
    pub command: control::Command,
    /// The result of applying it.
    pub applied: Applied,
    /// What the member's log says about the entry, if that contradicts the command or its result.
    pub contradicting_log: Option<String>,
    /// The control state after it.
    pub state: Arc<ControlState>,
}

/// What every kind of cluster is built from.
#[derive(Debug)]
pub struct ClusterSetup {
    /// The plan.
    pub plan: Plan,
    /// The folder of the lab.
    pub folder: PathBuf,
    /// The clients' role. Their database has the same name.
    pub writer: Credentials,
    /// The superuser, who connects through a private socket.
    pub superuser: Credentials,
}

/// A kind of cluster, with its files in the folder of a lab.
pub trait ClusterUnderTest: Send + Sync {
    /// Writes the files that a host needs before it can start. A `joining` member joins an existing
    /// cluster.
    fn prepare_host(&self, node: NodeId, joining: bool) -> io::Result<()>;
    /// Deletes everything that a host has stored.
    fn wipe(&self, node: NodeId) -> io::Result<()>;
    /// The services that a host starts at boot: the node first, then the services that it needs.
    fn services(&self, node: NodeId) -> io::Result<Vec<Command>>;
    /// What a process is, judging by its command line. `None` for a service that the node needs:
    /// only faults of the whole host affect it.
    fn process_kind(&self, command_line: &[String]) -> Option<Process>;
    /// The folder and the port of a server's private socket.
    fn socket(&self, node: NodeId) -> (PathBuf, u16);
    /// The data directory of a host. Its parent belongs to the same server.
    fn data_dir(&self, node: NodeId) -> PathBuf;
    /// What the cluster was built from.
    fn setup(&self) -> &ClusterSetup;
    /// The folder with all files of a host.
    fn folder(&self, node: NodeId) -> PathBuf {
        self.setup().folder.join(node.to_string())
    }
    /// The folder in which a host's node keeps its state.
    fn state_dir(&self, node: NodeId) -> PathBuf {
        self.folder(node).join("state")
    }
    /// The file with the node's standard error.
    fn node_log(&self, node: NodeId) -> PathBuf {
        self.folder(node).join("log")
    }
    /// The panics in the logs of these members. Each one is a violation.
    fn panics(&self, members: &[NodeId]) -> Vec<String> {
        let mut panics = BTreeSet::new();
        for node in members {
            let log = fs::read_to_string(self.node_log(*node)).unwrap_or_default();
            let lines = log.lines().filter(|line| line.contains("panicked at"));
            panics.extend(lines.map(|line| format!("{node}: {line}")));
        }
        panics.into_iter().collect()
    }
    /// Asks a member for its view of the cluster. `None` if it does not answer.
    fn view(&self, node: NodeId) -> BoxFuture<'_, Option<ClusterView>>;
    /// Asks a member for a page of pg_replica's HTTP interface. `None` if it does not answer.
    fn page<'a>(&'a self, _node: NodeId, _path: &'a str) -> BoxFuture<'a, Option<Value>> {
        Box::pin(async { None })
    }
    /// The environment in which `$PROGRAM` is the command line of an operator of these members.
    fn command_line_variables(&self, _members: &[NodeId]) -> Vec<(&'static str, String)> {
        Vec::new()
    }
    /// Asks a member for the PostgreSQL parameters that are set for the cluster.
    fn parameters(&self, node: NodeId) -> BoxFuture<'_, Option<BTreeMap<String, String>>>;
    /// Sends an order with this ID to a member. `Pending` and `None` mean: ask again. `began` is
    /// the wall clock at the plan's time 0.
    fn send_order<'a>(
        &'a self,
        to: NodeId,
        id: CommandId,
        order: &'a Order,
        began: UnixTime,
    ) -> BoxFuture<'a, Option<OrderOutcome>>;
    /// Keeps a copy of a member's Raft log for `raft_history`, because a snapshot will shorten it.
    fn keep_raft_log(&self, _node: NodeId) -> io::Result<()> {
        Ok(())
    }
    /// Reads what the members agreed on, in the order of time, after all of them have ended.
    /// `began` is the wall clock time at which the run began. Only members that lost their disk
    /// (`lost`) may have no Raft store.
    fn raft_history(
        &self,
        _members: Vec<NodeId>,
        _lost: BTreeSet<NodeId>,
        _began: Duration,
    ) -> BoxFuture<'_, Result<RaftHistory, String>> {
        Box::pin(async { Err("this kind of cluster has no Raft log to read".into()) })
    }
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

/// Builds the cluster that a plan asks for.
#[must_use]
pub fn build(folder: &Path, kind: &ClusterKind, plan: &Plan) -> Arc<dyn ClusterUnderTest> {
    match kind {
        ClusterKind::PgReplica(program, log) => {
            Arc::new(node::NodeCluster::new(program, *log, folder, plan))
        }
        ClusterKind::Patroni(program, timing) => {
            Arc::new(patroni::PatroniCluster::new(program, *timing, folder, plan))
        }
    }
}
