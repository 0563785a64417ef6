//! A real cluster in a lab: its hosts and their faults, its clients and its operator.
//!
//! [`run`] is the entry point for every kind of run. A run executes in real time, and its
//! `evidence` is checked afterward. The clients provide part of the evidence. The rest comes from
//! two sources that remain accessible under any fault: a writer on each server's private socket,
//! and the files on disk.

pub(crate) mod clients;
pub(crate) mod evidence;
mod faults;
pub(crate) mod host;
pub(crate) mod monitor;
mod operator;
pub(crate) mod sql;

use std::collections::BTreeMap;
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use std::{fmt, fs, io};

use harness::lab::{Disks, Lab};
use parking_lot::Mutex;
use pg_replica_protocol::control::Mode;
use pg_replica_protocol::ids::{NodeId, UnixTime};
use sim::nemesis::operator::Requests;
use sim::record::plan_time::PlanTime;
use sim::report::Violation;
use sim::scenario::{self, Plan};
use sim::streams::{Streams, lock};
use sim::workload::Workload;
use tokio::time::sleep;

use crate::cluster_under_test::{self, ClusterKind, ClusterUnderTest, create_server_directory};
use crate::topology::link_kind;

use evidence::Evidence;
use host::Host;
use monitor::{MonitorState, ReplayTarget};

/// The name of the violation when the lab itself did not work.
pub(crate) const LABORATORY: &str = "laboratory";
/// How long the cluster may take until it has a primary and all standbys stream.
const READY_LIMIT: Duration = Duration::from_secs(60);
/// How long the recovery may take after all faults were healed; the same as in the simulator.
pub(crate) const RECOVERY_LIMIT: Duration = Duration::from_secs(60);
/// How often a condition is checked again.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often the nodes are checked, as a service manager does.
const SERVICE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Options of a world that are not part of its plan.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct WorldOptions {
    /// Keep the directory of the lab.
    pub(crate) keep: bool,
    /// That directory is in memory, and then it cannot be kept.
    pub(crate) in_memory: bool,
    /// Each host has disks of its own, which can be broken.
    pub(crate) has_disks: bool,
    /// The crash of a host kills its processes, but the host still refuses connections.
    pub(crate) crashed_hosts_answer: bool,
}

/// The state of a run.
pub(crate) struct World {
    pub(crate) plan: Plan,
    pub(crate) lab: Lab,
    pub(crate) cluster: Arc<dyn ClusterUnderTest>,
    pub(crate) hosts: Mutex<BTreeMap<NodeId, Host>>,
    /// The plan's clients, once they are started.
    pub(crate) workload: Workload,
    pub(crate) evidence: Mutex<Evidence>,
    pub(crate) requests: std::sync::Mutex<Requests>,
    options: WorldOptions,
    started: Instant,
    streams: Streams,
    monitor: Mutex<MonitorState>,
    /// When the clients began, by the wall clock. It is computed once, so that a repeated request
    /// has the same time.
    wall_began: OnceLock<UnixTime>,
    weak_self: Weak<World>,
}

/// A plan without events, with an address for each of these writers.
pub(crate) fn plan_without_events(nodes: u32, witnesses: u32, mode: Mode, writers: u32) -> Plan {
    let text = format!(
        "claim = \"The cluster starts.\"\nduration = \"1s\"\n\
         [cluster]\nnodes = {nodes}\nwitnesses = {witnesses}\nmode = \"{mode}\"\n\
         [workload]\nwriters = {writers}\nreaders = 0\nstale = 0\n"
    );
    scenario::read("cluster", &text).expect("the callers name valid clusters").plan(0)
}

/// Builds the hosts of a plan, on which nothing runs yet, and lets `act` do the run.
pub(crate) fn run<T>(
    plan: Plan,
    kind: ClusterKind,
    options: WorldOptions,
    act: impl AsyncFnOnce(&Arc<World>) -> io::Result<T>,
) -> io::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut lab = Lab::build(plan.workload.clients(), link_kind(&plan), options.keep)?;
    if options.in_memory {
        lab.move_into_memory()?;
    }
    let streams = Streams::new(plan.seed);
    let OwnedWorld(world) = &OwnedWorld(Arc::new_cyclic(|weak_self| World {
        cluster: cluster_under_test::build(lab.directory(), kind, plan.clone()),
        plan,
        lab,
        hosts: Mutex::default(),
        workload: Workload::new(streams.clone()),
        evidence: Mutex::default(),
        requests: std::sync::Mutex::default(),
        options,
        started: Instant::now(),
        streams,
        monitor: Mutex::default(),
        wall_began: OnceLock::new(),
        weak_self: weak_self.clone(),
    }));
    runtime.block_on(async {
        world.plan.cluster.members().try_for_each(|node| world.create_host(node, false))?;
        tokio::spawn(world.clone().restart_services());
        tokio::spawn(world.clone().poll_replication());
        act(world).await
    })
}

/// An action can flood a log, so only its end is saved.
fn end_of_log(path: &Path) -> io::Result<Vec<u8>> {
    const BYTES_MAX: u64 = 32 << 20;
    let (mut file, mut end) = (fs::File::open(path)?, Vec::new());
    file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(BYTES_MAX)))?;
    file.read_to_end(&mut end)?;
    Ok(end)
}

/// Removes the lab when a run ends, however it ends. Tasks that still hold the world run in one of
/// the lab's namespaces, and end with them.
struct OwnedWorld(Arc<World>);

impl Drop for OwnedWorld {
    fn drop(&mut self) {
        for host in self.0.hosts.lock().values() {
            host.namespace.stop_thread();
        }
        self.0.lab.clear();
    }
}

impl World {
    /// True time: since the lab was built.
    pub(crate) fn now(&self) -> Duration {
        self.started.elapsed()
    }

    /// What the wall clock showed when the lab was built.
    pub(crate) fn wall_at_start(&self) -> Duration {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        now.saturating_sub(self.now())
    }

    pub(crate) fn all_hosts(&self) -> Vec<NodeId> {
        self.hosts.lock().keys().copied().collect()
    }

    /// Switches all hosts on for the first time.
    pub(crate) fn start_hosts(&self) -> io::Result<()> {
        self.hosts.lock().values_mut().try_for_each(Host::start)
    }

    /// Waits until there is a primary with the clients' tables, and all standbys stream from it.
    pub(crate) async fn wait_until_ready(&self) -> Result<(), String> {
        let limit = self.now() + READY_LIMIT;
        let mut why = String::from("no member became primary");
        let (mut tables_exist, mut target) = (false, ReplayTarget::default());
        while self.now() < limit {
            sleep(POLL_INTERVAL).await;
            if let Some(primary) = self.view().primary.filter(|_| !tables_exist) {
                tables_exist = self.create_tables(primary).await.map_err(|it| why = it).is_ok();
            }
            if tables_exist {
                let Some(blocker) = self.recovery_blocker(&mut target) else { return Ok(()) };
                why = blocker;
            }
        }
        Err(why)
    }

    /// Lets the times of the plan count from now, and returns that time.
    pub(crate) fn begin(&self) -> Duration {
        let now = self.now();
        self.evidence.lock().clients_began = now;
        now
    }

    /// Waits until the cluster has recovered. Returns what is still missing when the time is over.
    pub(crate) async fn wait_for_recovery(&self, limit: Duration) -> Option<String> {
        let until = self.now() + limit;
        let mut target = ReplayTarget::default();
        loop {
            let mut blocker = self.recovery_blocker(&mut target);
            if blocker.is_none() {
                blocker = self.parameter_mismatch().await;
            }
            if blocker.is_none() || self.now() >= until {
                return blocker;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    pub(crate) async fn wait_for_requests(&self) {
        self.wait_until(Duration::MAX, || lock(&self.requests).pending == 0).await;
    }

    /// Waits until something is true, but not beyond the time `limit`. Returns whether it is true.
    pub(crate) async fn wait_until(&self, limit: Duration, is_true: impl Fn() -> bool) -> bool {
        while !is_true() {
            if self.now() >= limit {
                return false;
            }
            sleep(POLL_INTERVAL).await;
        }
        true
    }

    /// Stops the clients, and returns the time. Rows that are acknowledged from here on may be
    /// missing in the count.
    pub(crate) fn stop_writing(&self) -> Duration {
        self.workload.stop();
        *self.evidence.lock().counted_at.insert(self.now())
    }

    pub(crate) fn report_violation(&self, invariant: &str, what: String) {
        let mut evidence = self.evidence.lock();
        let at = PlanTime::of(self.now(), evidence.clients_began);
        evidence.violations.push(Violation { invariant: invariant.into(), at, what });
    }

    /// Records that the lab itself did not work, so that the run proves nothing.
    fn laboratory_error(&self, what: &str) {
        self.report_violation(LABORATORY, what.to_owned());
    }

    /// The result of an attempt to do `what`. An error is one of the lab, and gives the default.
    pub(crate) fn check<T: Default>(&self, what: &str, result: Result<T, impl fmt::Display>) -> T {
        let report = |error| self.laboratory_error(&format!("cannot {what}: {error}"));
        result.map_err(report).unwrap_or_default()
    }

    /// The log files of these hosts: name and content.
    pub(crate) fn logs(&self, hosts: impl IntoIterator<Item = NodeId>) -> Vec<(String, Vec<u8>)> {
        let files = hosts.into_iter().flat_map(|node| {
            let server_log = self.cluster.state_dir(node).join("home/postgres.log");
            [
                (format!("{node}.log"), self.cluster.node_log(node)),
                (format!("{node}-postgres.log"), server_log),
                (format!("{node}.toml"), self.cluster.directory(node).join("pg_replica.toml")),
            ]
        });
        files.filter_map(|(name, path)| Some((name, end_of_log(&path).ok()?))).collect()
    }

    fn shared(&self) -> Arc<Self> {
        self.weak_self.upgrade().expect("the caller holds a reference to the world")
    }

    /// Creates a host on which nothing runs yet, and begins to monitor it.
    fn create_host(&self, node: NodeId, joining: bool) -> io::Result<()> {
        fs::DirBuilder::new().mode(0o711).create(self.cluster.directory(node))?;
        self.cluster.programs(node).install()?;
        self.cluster.prepare_host(node, joining)?;
        let [store, server] = self.disk_directories(node);
        let disks = self.options.has_disks.then(|| Disks::make(&store, &server)).transpose()?;
        if disks.is_some() {
            create_server_directory(&store)?;
            create_server_directory(&server)?;
        }
        let host = Host::new(node, self.lab.host_namespace(node)?, disks, self.cluster.clone());
        if self.plan.cluster.no_vote.contains(&node) {
            // Real read replicas have processors of their own, so they do not slow a failover.
            host.namespace.lower_cpu_share();
        }
        host.namespace.spawn(self.shared().poll_member(node));
        self.hosts.lock().insert(node, host);
        // With the other clients, so that their answers get their times in the right order. This
        // thread blocks while it injects faults.
        self.lab.client_namespace.spawn(self.shared().run_side_writer(node));
        Ok(())
    }

    /// The directories with everything that a host stores: that of its node, and that of its
    /// server.
    fn disk_directories(&self, node: NodeId) -> [PathBuf; 2] {
        let mut server = self.cluster.data_dir(node);
        server.pop();
        [self.cluster.state_dir(node), server]
    }

    async fn restart_services(self: Arc<Self>) {
        loop {
            sleep(SERVICE_POLL_INTERVAL).await;
            for node in self.all_hosts() {
                self.try_host("start", node, |host| host.supervise(self.now()));
            }
        }
    }
}
