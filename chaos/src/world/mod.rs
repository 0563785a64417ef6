//! One run: the cluster starts, clients write, the plan's faults happen, all faults are healed, the
//! cluster recovers, all rows are counted, and the simulator's oracle judges the run.
//!
//! The run happens in real time and is judged afterwards: `verdict` gives the oracle the collected
//! evidence (`evidence`) and the members' Raft logs, in the order of their times. Two sources that
//! no fault cuts off see more than any client: a writer at the private socket of every server, and
//! the files on disk.

pub(crate) mod clients;
pub(crate) mod evidence;
mod faults;
pub(crate) mod host;
pub(crate) mod monitor;
mod operator;
pub(crate) mod sql;

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::chown;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use pg_replica_cli::demo::create_demo_database;
use pg_replica_host::account::Account;
use pg_replica_protocol::ids::{NodeId, UnixTime};
use sim::nemesis::operator::Orders;
use sim::nemesis::{self, FaultInjector};
use sim::record::plan_time::PlanTime;
use sim::report::{CLUSTER_NOT_READY, Measured, Violation};
use sim::scenario::{Answer, Order, Plan};
use sim::streams::{Streams, lock};
use sim::workload::{ClientPlan, Workload};
use tokio::time::sleep;

use crate::cluster_under_test::{self, ClusterKind, ClusterSetup, ClusterUnderTest};
use crate::lab::{Disks, Lab, LabName, LinkKind};
use crate::{slack, verdict};

use clients::Network;
use evidence::Evidence;
use faults::NetworkFaults;
use host::Host;
use monitor::{MonitorState, ReplayTarget};

/// The name of the violation when the lab itself did not work.
pub(crate) const LABORATORY: &str = "laboratory";
/// How long the cluster may take until it has a primary and all standbys stream.
const READY_LIMIT: Duration = Duration::from_secs(60);
/// How long the recovery may take after all faults were healed; the same as in the simulator.
pub(crate) const RECOVERY_LIMIT: Duration = Duration::from_secs(60);
/// How long the cluster keeps running after it has recovered, before the rows are counted.
const EPILOGUE: Duration = Duration::from_secs(1);
/// How often a condition is checked again.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often the nodes are checked, as a service manager does.
const SERVICE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The result of a run.
#[derive(Debug)]
pub struct Outcome {
    /// What went wrong; empty for a clean run.
    pub violations: Vec<Violation>,
    /// The measured values.
    pub measured: Measured,
    /// How long clients waited for a commit, for every noticeable wait.
    pub outages: Vec<Duration>,
    /// The longest time in which no server acknowledged a commit. It leaves out how long clients
    /// wait for a dead host, because the writers at the private sockets count, too.
    pub servers_outage: Duration,
    /// The operator's orders and their outcomes.
    pub orders: Vec<String>,
    /// All evidence, one JSON object per line.
    pub history: Vec<String>,
    /// The members' log files: name and content.
    pub logs: Vec<(String, Vec<u8>)>,
}

/// Options of a run that are not part of its plan.
#[derive(Clone, Debug)]
pub struct Options {
    /// The kind of cluster.
    pub kind: ClusterKind,
    /// Keep the folder of the run.
    pub keep: bool,
}

/// The state of a run.
pub(crate) struct World {
    pub(crate) plan: Plan,
    started: Instant,
    pub(crate) streams: Streams,
    pub(crate) lab: Lab,
    pub(crate) cluster: Arc<dyn ClusterUnderTest>,
    pub(crate) hosts: Mutex<BTreeMap<NodeId, Host>>,
    network: Mutex<NetworkFaults>,
    pub(crate) monitor: Mutex<MonitorState>,
    pub(crate) evidence: Mutex<Evidence>,
    pub(crate) clients_began: Mutex<Duration>,
    /// The same by the wall clock. It is computed once, so that a repeated order has the same time.
    wall_began: OnceLock<UnixTime>,
    /// How many active faults hang the PostgreSQL of each member.
    hangs: Mutex<BTreeMap<NodeId, u32>>,
    pub(crate) orders: std::sync::Mutex<Orders>,
    /// Whether clients also write to the shared register row, one after the other.
    registers: bool,
    weak_self: Weak<World>,
}

/// Runs a plan. `number` distinguishes the runs of this process.
pub fn run(plan: &Plan, number: u32, options: &Options) -> io::Result<Outcome> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let owned = World::build(plan, number, options, true)?;
        owned.0.run_plan().await
    })
}

/// Removes the lab when a run ends, however it ends. Tasks that still hold the world run in one of
/// the lab's namespaces, and end with them.
pub(crate) struct OwnedWorld(pub(crate) Arc<World>);

impl Drop for OwnedWorld {
    fn drop(&mut self) {
        for host in self.0.hosts.lock().values() {
            host.namespace.stop_thread();
        }
        self.0.lab.clear();
    }
}

impl World {
    pub(crate) fn build(
        plan: &Plan,
        number: u32,
        options: &Options,
        registers: bool,
    ) -> io::Result<OwnedWorld> {
        let clients = plan.workload.clients();
        let name = LabName::of_this_process(number);
        let lab = Lab::build(name, clients, LinkKind::of(plan), options.keep)?;
        let owned = Self::without_hosts(plan, lab, &options.kind, registers);
        for node in plan.cluster.members() {
            owned.0.add_host(node, false)?;
        }
        Ok(owned)
    }

    pub(crate) fn without_hosts(
        plan: &Plan,
        lab: Lab,
        kind: &ClusterKind,
        registers: bool,
    ) -> OwnedWorld {
        let cluster = cluster_under_test::build(&lab.folder(), kind, plan);
        let world = Arc::new_cyclic(|weak_self| Self {
            plan: plan.clone(),
            started: Instant::now(),
            streams: Streams::new(plan.seed),
            lab,
            cluster,
            hosts: Mutex::default(),
            network: Mutex::default(),
            monitor: Mutex::default(),
            evidence: Mutex::default(),
            clients_began: Mutex::default(),
            wall_began: OnceLock::new(),
            hangs: Mutex::default(),
            orders: std::sync::Mutex::default(),
            registers,
            weak_self: weak_self.clone(),
        });
        OwnedWorld(world)
    }

    fn shared(&self) -> Arc<Self> {
        self.weak_self.upgrade().expect("the caller holds a reference to the world")
    }

    /// True time: since the lab was built.
    pub(crate) fn now(&self) -> Duration {
        self.started.elapsed()
    }

    /// What the wall clock showed when the lab was built.
    pub(crate) fn wall_at_start(&self) -> Duration {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        now.saturating_sub(self.now())
    }

    pub(crate) fn add_note(&self, line: String) {
        let at = self.now();
        self.evidence.lock().notes.push((at, line));
    }

    pub(crate) fn report_violation(&self, invariant: &str, what: String) {
        let at = PlanTime::of(self.now(), *self.clients_began.lock());
        self.evidence.lock().violations.push(Violation { invariant: invariant.into(), at, what });
    }

    /// Records that the lab itself did not work, so that the run proves nothing.
    pub(crate) fn laboratory_error(&self, what: &str) {
        self.report_violation(LABORATORY, what.to_owned());
    }

    /// Creates a host, starts its services, and begins to monitor it.
    fn add_host(&self, node: NodeId, joining: bool) -> io::Result<()> {
        if self.hosts.lock().contains_key(&node) {
            return Ok(());
        }
        self.create_host(node, joining, Disks::are_for(&self.plan))?;
        self.with_host(node, |host| Some(host.start())).unwrap_or(Ok(()))
    }

    /// Creates a host on which nothing runs yet, and begins to monitor it.
    pub(crate) fn create_host(
        &self,
        node: NodeId,
        joining: bool,
        has_disks: bool,
    ) -> io::Result<()> {
        self.cluster.prepare_host(node, joining)?;
        let namespace = self.lab.host_namespace(node)?;
        let disks = has_disks.then(|| self.disks_of(node)).transpose()?;
        let host = Host::new(node, namespace, disks, self.cluster.clone());
        let namespace = host.namespace.clone();
        self.hosts.lock().insert(node, host);
        drop(namespace.spawn(self.shared().poll_member(node)));
        let side_writer = self.shared().run_side_writer(node);
        if joining {
            // The writer gets the same client number in whichever namespace it runs.
            drop(self.lab.client_namespace.spawn(side_writer));
        } else {
            drop(tokio::spawn(side_writer));
        }
        Ok(())
    }

    fn disks_of(&self, node: NodeId) -> io::Result<Disks> {
        let (store, data) = (self.cluster.state_dir(node), self.cluster.data_dir(node));
        let server = data.parent().unwrap_or(&data);
        let disks = Disks::make(&store, server)?;
        let none = || io::Error::other("the account `postgres` does not exist");
        let account = Account::named("postgres").ok_or_else(none)?;
        for folder in [&store, server] {
            chown(folder, Some(account.user), Some(account.group))?;
        }
        Ok(disks)
    }

    async fn run_plan(self: &Arc<Self>) -> io::Result<Outcome> {
        let service_task = tokio::spawn(self.clone().restart_services());
        let replication_task = tokio::spawn(self.clone().poll_replication());
        let ready = self.wait_until_ready().await;
        let clients_began = self.now();
        *self.clients_began.lock() = clients_began;
        let counts_at_start = self.program_counts();
        let mut measured = Measured { first_primary: self.primary(), ..Measured::default() };
        let clients = Workload::new(self.streams.clone());
        if let Err(why) = ready {
            self.report_violation("I9", format!("{CLUSTER_NOT_READY}: {why}"));
        } else {
            self.start_clients(&clients, false);
            nemesis::run(&self.plan, clients_began, &**self).await;
            self.recover(&clients, &mut measured).await;
        }
        clients.stop();
        measured.ended = self.now().saturating_sub(clients_began);
        // Rows that are acknowledged from here on may be missing in the count.
        self.evidence.lock().counted_at = Some(self.now());
        let last = self.final_rows().await;
        service_task.abort();
        replication_task.abort();
        let counts = self.program_counts();
        measured.rewinds = counts.rewinds - counts_at_start.rewinds;
        measured.base_backups = counts.base_backups - counts_at_start.base_backups;
        self.kill_all_hosts();
        Ok(self.finish(&clients, measured, last).await)
    }

    /// Judges the run, and collects logs and history.
    async fn finish(
        self: &Arc<Self>,
        clients: &Workload,
        mut measured: Measured,
        last: Option<monitor::FinalRows>,
    ) -> Outcome {
        let clients_began = *self.clients_began.lock();
        let cut_off = self.evidence.lock().cut_off.clone();
        clients.history(|history| measured.hear(history, &cut_off, clients_began));
        let mut violations = verdict::judge(self, clients, &mut measured, last).await;
        measured.wrong_answers = lock(&self.orders).unexpected.clone();
        let plan = verdict::with_slack(&self.plan);
        let evidence = self.evidence.lock();
        violations.extend(evidence.violations.iter().cloned());
        // If the lab failed, the measured values say nothing.
        let lab_failed = violations.iter().any(|violation| violation.invariant == LABORATORY);
        let violations = if lab_failed { violations } else { measured.judge(&plan, violations) };
        Outcome {
            outages: measured.outages(&self.plan),
            servers_outage: evidence.longest_time_without_ack(clients_began),
            history: clients
                .history(|history| evidence.lines(history))
                .iter()
                .map(ToString::to_string)
                .collect(),
            orders: lock(&self.orders).lines.clone(),
            logs: self.logs(self.all_hosts().into_iter()),
            violations,
            measured,
        }
    }

    /// The log files of these hosts: name and content.
    pub(crate) fn logs(&self, hosts: impl Iterator<Item = NodeId>) -> Vec<(String, Vec<u8>)> {
        let logs = hosts.flat_map(|node| {
            let folder = self.cluster.folder(node);
            let files = [
                (format!("{node}.log"), self.cluster.node_log(node)),
                (
                    format!("{node}-postgres.log"),
                    self.cluster.state_dir(node).join("home/postgres.log"),
                ),
                (format!("{node}.toml"), folder.join("pg_replica.toml")),
            ];
            files.into_iter().filter_map(|(name, path)| Some((name, std::fs::read(path).ok()?)))
        });
        logs.collect()
    }

    pub(crate) fn all_hosts(&self) -> Vec<NodeId> {
        self.hosts.lock().keys().copied().collect()
    }

    pub(crate) async fn restart_services(self: Arc<Self>) {
        loop {
            sleep(SERVICE_POLL_INTERVAL).await;
            let now = self.now();
            let mut hosts = self.hosts.lock();
            let ended: Vec<String> = hosts
                .values_mut()
                .filter_map(|host| {
                    let error = host.supervise(now).err()?;
                    Some(format!("cannot start {}: {error}", host.node))
                })
                .collect();
            drop(hosts);
            for what in ended {
                self.laboratory_error(&what);
            }
        }
    }

    /// Waits until there is a primary with the clients' tables, and all standbys stream from it.
    pub(crate) async fn wait_until_ready(&self) -> Result<(), String> {
        let limit = self.now() + READY_LIMIT;
        let mut why = String::from("no member became primary");
        let (mut tables_exist, mut target) = (false, ReplayTarget::default());
        while self.now() < limit {
            sleep(POLL_INTERVAL).await;
            if let Some(primary) = self.reported_primary()
                && !tables_exist
            {
                match self.create_tables(primary).await {
                    Ok(()) => tables_exist = true,
                    Err(error) => why = error,
                }
            }
            if tables_exist {
                match self.recovery_obstacle(&mut target) {
                    None => return Ok(()),
                    Some(obstacle) => why = obstacle,
                }
            }
        }
        Err(why)
    }

    /// Creates the role, the database and the tables that clients write to.
    async fn create_tables(&self, primary: NodeId) -> Result<(), String> {
        let socket = self.cluster.socket(primary);
        let ClusterSetup { writer, superuser, .. } = self.cluster.setup();
        let superuser_role = (superuser.role.as_str(), None);
        let client_role = (writer.role.as_str(), writer.password.as_str());
        create_demo_database(&socket.0, socket.1, superuser_role, client_role).await?;
        let session = sql::PostgresSession::at(&socket, superuser, &writer.role).await?;
        let tables = "alter table written add column if not exists \
                      wal text not null default pg_walfile_name(pg_current_wal_insert_lsn()), \
                      add column if not exists \
                      waited_for text not null \
                      default current_setting('synchronous_standby_names'); \
                      create table if not exists register (writer bigint, number bigint); \
                      insert into register select null, null \
                      where not exists (select from register); \
                      grant select, update on register to public";
        session.ask(tables).await.map(|_| ())
    }

    pub(crate) fn start_clients(self: &Arc<Self>, clients: &Workload, tries_next_member: bool) {
        let hosts = self.plan.servers_of_clients();
        let delayed = LinkKind::of(&self.plan) == LinkKind::Relayed;
        for mut plan in ClientPlan::all(&self.plan.workload) {
            plan.tries_next_member = tries_next_member;
            if delayed {
                plan.timeout *= slack::WAITS;
                plan.connect_timeout *= slack::WAITS;
            }
            let life = clients.client_task(&Network(self.clone()), plan, &hosts);
            drop(self.lab.client_namespace.spawn(life));
        }
    }

    async fn recover(self: &Arc<Self>, clients: &Workload, measured: &mut Measured) {
        measured.healed = self.plan.duration;
        self.wait_for_orders().await;
        if self.is_paused() {
            // The order that began the pause arrived after the one that ended it.
            self.order(Order::Resume, Answer::Any, 1, None);
            self.wait_for_orders().await;
        }
        if let Some(obstacle) = self.wait_for_recovery(RECOVERY_LIMIT).await {
            let within = RECOVERY_LIMIT.as_secs();
            self.report_violation("I9", format!("{within} s after the faults ended, {obstacle}"));
        }
        self.monitor.lock().recovered =
            self.evidence.lock().violations.iter().all(|f| f.invariant != "I9");
        let faults_over = *self.clients_began.lock() + self.plan.duration;
        let patience = self.plan.expect.writable_after.unwrap_or_default();
        while self.now() < faults_over + patience && !clients.acknowledged_since(faults_over) {
            sleep(POLL_INTERVAL).await;
        }
        sleep(EPILOGUE).await;
    }

    /// Waits until the cluster has recovered. Returns what is still missing when the time is over.
    pub(crate) async fn wait_for_recovery(&self, limit: Duration) -> Option<String> {
        let until = self.now() + limit;
        let mut target = ReplayTarget::default();
        loop {
            let mut obstacle = self.recovery_obstacle(&mut target);
            if obstacle.is_none() {
                obstacle = self.parameter_mismatch().await;
            }
            if obstacle.is_none() || self.now() >= until {
                return obstacle;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    pub(crate) async fn wait_for_orders(&self) {
        while lock(&self.orders).pending > 0 {
            sleep(POLL_INTERVAL).await;
        }
    }
}
