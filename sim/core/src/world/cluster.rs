//! A cluster's simulated hosts, and queries that span all of them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use pg_replica_node::runtime::{Addresses, NodeConfig, Observer, RunError};
use pg_replica_protocol::control::{
    HISTORY_MAX, Member, MemberKind, MemberTags, Release, Settings, SyncConfig,
};
use pg_replica_protocol::ids::{NodeId, StoreId, SystemId, millis};
use pg_replica_protocol::postgres::{Process as ServerProcess, ServerRole};
use pg_replica_protocol::rules::Rules;

use crate::env::clock::{sleep, true_now};
use crate::env::endpoint::Endpoint;
use crate::env::engine;
use crate::env::fabric::{Fabric, Port};
use crate::env::guard::SimGuard;
use crate::env::host::{Host, ProcessKind};
use crate::env::transport::Exchange;
use crate::invariants::{Conditions, CoreProgress, Oracle, ServerView, WorldView};
use crate::limits::Limits;
use crate::nemesis::operator::Requests;
use crate::postgres::{FOREIGN_SYSTEM_ID, Registry, Server, ServerConfig};
use crate::record::facts::{GUARD, Row};
use crate::record::plan_time::PlanTime;
use crate::record::trace::{LineKind, Trace};
use crate::report::{RunOptions, TraceDetail, Violation, WorldKind};
use crate::scenario::Plan;
use crate::sockets::{CLUSTER, SimTcp};
use crate::streams::{Concern, Streams, lock};
use crate::workload::Workload;

use super::event_log::EventLog;
use super::faults::HostSnapshot;
use super::forecast::ForecastCheck;
use super::http_clients::HealthChecks;
use super::log_reader::LogReader;
use super::node::{FullNodes, run_node};
use super::observer::{Counters, MemberObserver};
use super::operator::Turns;
use super::outages::Watch;
use super::routers::Routers;
use super::server_facts::WorldFacts;
use super::service_log::ServiceLog;
use super::state_tracker::StateTracker;
use super::verdict::VerdictCheck;

/// How soon the host's service manager restarts a node that has exited.
const SERVICE_RESTART: Duration = Duration::from_millis(500);

#[derive(Clone)]
pub struct MemberHost {
    pub host: Host,
    pub server: Server,
    pub guard: SimGuard,
    pub config: Arc<NodeConfig>,
    pub(super) log: LogReader,
    /// Whether its node begins scheduled switchovers. Only plans that schedule one pay for the task
    /// and for the status board that it reads.
    pub(super) runs_schedule: bool,
    /// The host was destroyed, with its disk.
    pub(super) destroyed: bool,
}

/// Everything that exists in a run.
pub(super) struct World {
    pub(super) plan: Plan,
    pub(super) rules: Rules,
    pub(super) limits: Limits,
    pub(super) streams: Streams,
    pub(super) fabric: Fabric,
    pub(super) exchange: Exchange,
    /// `None` in the messages world.
    pub(super) full_nodes: Option<&'static dyn FullNodes>,
    /// Simulated TCP, in the sockets world.
    pub(super) tcp: Option<SimTcp>,
    /// The last answers to the load balancer's health checks, in the sockets world.
    pub(super) health_checks: Mutex<HealthChecks>,
    pub(super) registry: Registry,
    pub(super) oracle: Arc<Oracle>,
    pub(super) trace: Arc<Mutex<Trace>>,
    trace_detail: TraceDetail,
    pub(super) event_log: Arc<Mutex<EventLog>>,
    pub(super) members: Mutex<BTreeMap<NodeId, MemberHost>>,
    /// Copies of hosts, by the numbers of their own hosts.
    pub(super) copies: Mutex<BTreeMap<NodeId, MemberHost>>,
    /// When a host that was down has last booted.
    pub(super) last_boot: Mutex<Option<Duration>>,
    pub(super) began: Mutex<Duration>,
    pub(super) requests: Mutex<Requests>,
    pub(super) turns: Mutex<Turns>,
    pub(super) counters: Arc<Mutex<Counters>>,
    pub(super) service: Mutex<ServiceLog>,
    pub(super) watch: Arc<Mutex<Watch>>,
    /// The checks of R1 and R10, once the clients have started.
    pub(super) forecast: Arc<Mutex<Option<ForecastCheck>>>,
    pub(super) verdict: Arc<Mutex<Option<VerdictCheck>>>,
    /// The check of I13, once the core has been chosen.
    pub(super) core: Mutex<Option<CoreProgress>>,
    pub(super) clients: Workload,
    pub(super) routers: Arc<Mutex<Routers>>,
    pub(super) state_tracker: Arc<Mutex<Option<StateTracker>>>,
    pub(super) violations: Mutex<Vec<Violation>>,
    /// Notified when the oracle must check all servers at once.
    pub(super) check_now: Arc<tokio::sync::Notify>,
    pub(super) previous: Mutex<super::rare_states::PreviousCheck>,
    /// The clients that a partition separates from a majority of the hosts, by the time from which
    /// each set applies.
    pub(super) cut_off: Mutex<BTreeMap<Duration, BTreeSet<u32>>>,
    /// Hosts that are down and answer nothing, not even with a connection reset.
    pub(super) down: Mutex<BTreeSet<NodeId>>,
    /// Frozen hosts: since when, and whether their clocks are frozen too.
    pub(super) frozen: Mutex<BTreeMap<NodeId, (Duration, bool)>>,
    /// Rates of clocks that run fast or slow, in ppm.
    pub(super) rates: Mutex<BTreeMap<NodeId, i64>>,
    /// Snapshots of hosts, by the event that may restore them.
    pub(super) snapshots: Mutex<BTreeMap<(usize, NodeId), HostSnapshot>>,
    shared_self: std::sync::Weak<World>,
}

impl fmt::Debug for World {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("World")
    }
}

impl World {
    pub(super) fn new(
        full_nodes: Option<&'static dyn FullNodes>,
        plan: &Plan,
        options: &RunOptions,
    ) -> Arc<Self> {
        let mutant = options.mutant.or(plan.mutant);
        let rules = mutant.map_or(Rules::ALL_KEPT, Rules::broken_by);
        let rules = rules.with_limits_divided_by(plan.cluster.limit_divisor);
        let streams = Streams::new(plan.seed);
        let fabric = Fabric::new(&streams);
        let tcp = || SimTcp::new(fabric.clone(), streams.stream(Concern::Sockets));
        let tcp = (options.world == WorldKind::Sockets).then(tcp);
        let keeps_text = options.trace == TraceDetail::All;
        let world = Arc::new_cyclic(|shared_self| Self {
            plan: plan.clone(),
            rules,
            limits: Limits::of(plan),
            exchange: Exchange::new(fabric.clone(), rules),
            registry: Registry::new(fabric.clone()),
            full_nodes,
            tcp,
            health_checks: Mutex::default(),
            fabric,
            oracle: Arc::new(Oracle::new(true_now)),
            trace: Arc::new(Mutex::new(Trace::new(keeps_text))),
            trace_detail: options.trace,
            event_log: Arc::new(Mutex::new(EventLog::new(options.trace != TraceDetail::None))),
            members: Mutex::default(),
            copies: Mutex::default(),
            last_boot: Mutex::default(),
            began: Mutex::default(),
            requests: Mutex::default(),
            turns: Mutex::default(),
            counters: Arc::default(),
            service: Mutex::default(),
            watch: Arc::default(),
            forecast: Arc::default(),
            verdict: Arc::default(),
            core: Mutex::default(),
            routers: Arc::default(),
            clients: Workload::new(streams.clone()),
            state_tracker: Arc::new(Mutex::new(options.record.then(StateTracker::default))),
            violations: Mutex::default(),
            check_now: Arc::default(),
            previous: Mutex::default(),
            cut_off: Mutex::default(),
            down: Mutex::default(),
            frozen: Mutex::default(),
            rates: Mutex::default(),
            snapshots: Mutex::default(),
            streams,
            shared_self: shared_self.clone(),
        });
        if options.messages {
            world.exchange.keep_messages();
        }
        world.oracle.limit_history(rules.limit(HISTORY_MAX));
        let initial_members = world.initial_members();
        for node in world.plan.cluster.members() {
            world.add_host(node, initial_members.clone());
        }
        world
    }

    /// Whether the members can be reached over HTTP.
    pub(super) fn has_http(&self) -> bool {
        self.full_nodes.is_some()
    }

    pub(super) fn shared_self(&self) -> Arc<World> {
        self.shared_self.upgrade().expect("the caller holds the world")
    }

    fn initial_members(&self) -> BTreeMap<NodeId, Member> {
        let cluster = &self.plan.cluster;
        let member = |node: NodeId| Member {
            name: None,
            kind: if cluster.keeps_data(node) { MemberKind::Data } else { MemberKind::Witness },
            address: node.to_string(),
            postgres: format!("{node}-postgres:5432"),
            priority: cluster.priorities.get(&node).copied().unwrap_or(1),
            no_failover: cluster.no_failover.contains(&node),
            tags: MemberTags { no_vote: cluster.no_vote.contains(&node), ..MemberTags::default() },
            store_id: StoreId::default(),
            zone: None,
        };
        cluster.members().map(|node| (node, member(node))).collect()
    }

    /// Adds a host on which nothing runs yet. A host without initial members waits until an
    /// operator adds it to the cluster.
    pub(super) fn add_host(&self, node: NodeId, initial_members: BTreeMap<NodeId, Member>) {
        let host = Host::new(node, &self.streams);
        let (server, guard) = self.equip(&host);
        let settings = Settings {
            mode: self.plan.cluster.mode,
            allow_single_copy: self.plan.cluster.allow_single_copy,
            timing: self.plan.cluster.timing.clone(),
            max_lag_bytes: self.plan.cluster.max_lag_bytes,
            wait_for_all: self.plan.cluster.wait_for_all,
            ..Settings::default()
        };
        // The file of a node that joins names the other hosts, also those that were removed.
        let named = self.hosts_in_order().into_iter().filter(|_| initial_members.is_empty());
        let at = |it: NodeId| (it, Addresses { node: it.to_string(), ..Addresses::default() });
        let addresses = named.map(at).collect();
        let is_updated = initial_members.is_empty() && self.plan.finalizes_release();
        let config = Arc::new(NodeConfig {
            node,
            cluster: CLUSTER.into(),
            zone: self.plan.cluster.zone_of(node),
            initial_members,
            addresses,
            settings,
            adopts: self.existing_database(),
            waits_for_first_standby: self.plan.cluster.restored,
            grants: None,
            removed_members: BTreeSet::new(),
            is_restored: false,
            raft_heartbeat_ms: millis(self.plan.cluster.raft_heartbeat),
            raft_election_ms: (
                millis(self.plan.cluster.raft_election_min),
                millis(self.plan.cluster.raft_election_max),
            ),
            raft_snapshot_every: self.plan.cluster.snapshot_every,
            release: if is_updated { Release::NEXT } else { Release::THIS },
            rules: self.rules,
        });
        if self.plan.cluster.existing.contains(&node) {
            server.create_existing_database(self.plan.cluster.existing.last() == Some(&node));
        }
        if self.plan.cluster.left_over.contains(&node) {
            server.create_left_over_directory();
        }
        let runs_schedule = self.plan.schedules_switchover();
        let member = MemberHost {
            host,
            server,
            guard,
            config,
            log: LogReader::default(),
            runs_schedule,
            destroyed: false,
        };
        lock(&self.members).insert(node, member);
    }

    /// The PostgreSQL server and the guard of a new host.
    pub(super) fn equip(&self, host: &Host) -> (Server, SimGuard) {
        let node = host.node();
        let server = Server::new(ServerConfig {
            host: host.clone(),
            stream: self.streams.stream(Concern::Postgres(node)),
            fact_sink: Arc::new(WorldFacts {
                oracle: self.oracle.clone(),
                trace: self.trace.clone(),
                event_log: self.event_log.clone(),
                check_now: self.check_now.clone(),
            }),
            registry: self.registry.clone(),
            commit_fence: true,
            size: self.plan.cluster.size,
            has_outliers: self.plan.is_generated,
            rules: self.rules,
        });
        let killed = server.clone();
        let oracle = self.oracle.clone();
        let guard = SimGuard::new(
            host.clock().clone(),
            self.streams.stream(Concern::Guard(node)),
            self.rules,
            move || {
                if killed.kill_process(GUARD) {
                    oracle.mark(crate::record::sometimes::RareState::GuardKilledPostgres);
                }
            },
        );
        (server, guard)
    }

    fn existing_database(&self) -> Option<SystemId> {
        (!self.plan.cluster.existing.is_empty()).then_some(FOREIGN_SYSTEM_ID)
    }

    pub(super) fn start_all_hosts(&self) {
        for node in self.hosts_in_order() {
            self.start_host(node);
        }
    }

    /// Starts what a host starts when it boots: the guard and the node.
    pub(super) fn start_host(&self, node: NodeId) {
        self.start_guard(node);
        self.start_node(node);
    }

    pub(super) fn start_guard(&self, node: NodeId) {
        let Some(member) = self.member(node) else { return };
        if !member.host.is_running(ProcessKind::Guard) {
            member.host.start(ProcessKind::Guard);
            drop(member.host.spawn_on(ProcessKind::Guard, member.guard.serve()));
        }
    }

    pub(super) fn start_node(&self, node: NodeId) {
        let Some(member) = self.member(node) else { return };
        if member.host.is_running(ProcessKind::Node) {
            return;
        }
        let generation = member.host.start(ProcessKind::Node);
        let observer = Arc::new(MemberObserver::new(self, &member));
        let ended = Arc::new(tokio::sync::Notify::new());
        let tell = ended.clone();
        let trace = self.trace.clone();
        let life = self.node_of(member.clone(), observer);
        drop(member.host.spawn_on(ProcessKind::Node, async move {
            if let Err(error) = life.await {
                let text = format_args!("the node exited: {error}");
                lock(&trace).push(true_now(), Some(node), LineKind::Event, text);
            }
            tell.notify_one();
        }));
        // The host's service manager restarts a node that has exited by itself.
        let world = self.shared_self.clone();
        engine::spawn(async move {
            ended.notified().await;
            sleep(SERVICE_RESTART).await;
            let Some(world) = world.upgrade() else { return };
            let Some(member) = world.member(node) else { return };
            if member.host.generation(ProcessKind::Node) == generation
                && member.host.is_running(ProcessKind::Node)
            {
                member.host.kill(ProcessKind::Node);
                world.start_node(node);
            }
        });
    }

    /// The node process of a host.
    pub(super) fn node_of(
        &self,
        member: MemberHost,
        observer: Arc<dyn Observer>,
    ) -> impl Future<Output = Result<(), RunError>> + Send + use<> {
        let (exchange, tcp) = (self.exchange.clone(), self.tcp.clone());
        let full_nodes = self.full_nodes;
        async move {
            match full_nodes {
                Some(full_nodes) => full_nodes.run(member, tcp, observer).await,
                None => run_node(member, &exchange, observer).await,
            }
        }
    }

    pub(super) fn member(&self, node: NodeId) -> Option<MemberHost> {
        lock(&self.members).get(&node).filter(|member| !member.destroyed).cloned()
    }

    fn hosts_and_copies(&self) -> Vec<MemberHost> {
        lock(&self.members).values().chain(lock(&self.copies).values()).cloned().collect()
    }

    pub(super) fn hosts_in_order(&self) -> Vec<NodeId> {
        let members = lock(&self.members);
        members.iter().filter(|(_, m)| !m.destroyed).map(|(node, _)| *node).collect()
    }

    /// The data members in the newest control state whose hosts exist.
    pub(super) fn data_members(&self) -> BTreeSet<NodeId> {
        let newest = self.oracle.newest();
        newest.data_members().filter(|node| self.member(*node).is_some()).collect()
    }

    /// Whether a host can be destroyed without losing acknowledged rows that the guarantee covers.
    /// At least half of the data members must keep a usable data directory. Of each set of
    /// synchronous standbys that confirmed commits, enough must be left to prove what was
    /// confirmed; a member during a rewind does not count, because it has lost its proof. A primary
    /// without a successor must stay: its disk may have the only copy of its last rows, and without
    /// it only an operator can decide.
    pub(super) fn can_spare(&self, node: NodeId) -> bool {
        let newest = self.oracle.newest();
        let last = newest.timelines.values().next_back().map(|record| record.primary);
        if !newest.primary_is_promoted() && last == Some(node) {
            return false;
        }
        if self.holds_single_copy(node) {
            return false;
        }
        let mut relied_on = newest.sync.sets().filter(|set| set.confirmations > 0).peekable();
        if !newest.has_had_primary() || relied_on.peek().is_none() {
            return true;
        }
        let usable = |other: &NodeId| {
            *other != node
                && self.member(*other).is_some_and(|member| member.server.has_usable_directory())
        };
        let (all, left) =
            (newest.data_members().count(), newest.data_members().filter(usable).count());
        2 * left >= all
            && relied_on.all(|config| {
                let elected = &newest.elected;
                let record = newest.timelines.get(&config.epoch);
                let latest = elected.primary.or(elected.last_primary);
                let primary = record.map_or(latest, |record| Some(record.primary));
                let silent = config.standbys.iter().filter(|standby| !usable(standby)).count();
                primary.is_some_and(|primary| usable(&primary))
                    || silent < config.confirmations as usize
            })
    }

    /// Whether no other member is known to have this member's latest commits. No protocol can
    /// survive the loss of that disk.
    pub(super) fn holds_single_copy(&self, node: NodeId) -> bool {
        self.oracle.newest().sync.single_copy() == Some(node)
    }

    /// Whether a majority of the voters is left without this host. If not, only `force-quorum`
    /// helps. Raft changes its voters some seconds after the control state, so both have to allow
    /// it. `status` tells an operator the same.
    pub(super) fn can_spare_vote(&self, node: NodeId) -> bool {
        let is_left = |it: &&NodeId| **it != node && self.member(**it).is_some();
        [self.oracle.newest().voters(), self.oracle.raft_voters()].iter().all(|voters| {
            voters.is_empty() || 2 * voters.iter().filter(is_left).count() > voters.len()
        })
    }

    /// Whether a standby's data directory can be lost in any mode: all members have theirs, and the
    /// cluster has a primary.
    pub(super) fn can_spare_data_directory(&self, node: NodeId) -> bool {
        let newest = self.oracle.newest();
        let is_usable =
            |other| self.member(other).is_some_and(|it| it.server.has_usable_directory());
        let is_standby = newest.primary_is_promoted() && newest.elected.primary != Some(node);
        is_standby && newest.data_members().all(is_usable) && self.can_spare(node)
    }

    /// Whether the cluster has a database, and every other member that has joined it a usable copy.
    pub(super) fn others_have_their_data(&self, node: NodeId) -> bool {
        let newest = self.oracle.newest();
        let others = newest.data_members().filter(|it| *it != node && !newest.joining.contains(it));
        let mut others = others.map(|other| self.member(other));
        newest.has_had_primary()
            && others.all(|other| other.is_some_and(|it| it.server.has_usable_directory()))
    }

    /// The member whose PostgreSQL accepts writes. If there are several: the one with the highest
    /// epoch.
    pub(super) fn primary(&self) -> Option<NodeId> {
        let members = lock(&self.members);
        members
            .values()
            .filter(|member| !member.destroyed && member.server.is_writable())
            .max_by_key(|member| member.server.primary_epoch())
            .map(|member| member.host.node())
    }

    pub(super) fn rows_of(&self, node: NodeId) -> Option<Vec<Row>> {
        self.member(node).map(|member| member.server.rows())
    }

    /// Whether a primary could acknowledge commits and all other data members stream from it.
    pub(super) fn is_ready(&self) -> bool {
        let Some(primary) = self.primary() else { return false };
        let members = self.data_members();
        members.contains(&primary)
            && members.iter().all(|node| {
                let Some(member) = self.member(*node) else { return false };
                if *node == primary {
                    member.server.could_acknowledge_now()
                } else {
                    self.gets_wal_of(&member.server, primary)
                }
            })
    }

    /// Whether a server streams from the primary, or from a relay that does.
    fn gets_wal_of(&self, server: &Server, primary: NodeId) -> bool {
        let relay = self.oracle.newest().cascade_source(server.node());
        let relay = relay.filter(|it| server.streams_from(*it)).and_then(|it| self.member(it));
        relay.as_ref().map_or(server, |relay| &relay.server).streams_from(primary)
    }

    pub(super) fn view(&self) -> WorldView {
        let mut members = self.hosts_and_copies();
        members.retain(|member| !member.destroyed);
        let primary = self.primary();
        let end = primary
            .and_then(|node| self.member(node))
            .and_then(|member| member.server.position())
            .map(|position| position.flush_lsn)
            .unwrap_or_default();
        let newest = self.oracle.newest();
        let synchronous = newest.sync.target().is_some_and(|target| match target {
            SyncConfig::Standbys(set) => set.confirmations > 0,
            SyncConfig::SingleCopy { .. } => true,
        });
        let servers = members.iter().map(|member| {
            let server = &member.server;
            let position = server.position();
            let own = server.replay_lsn().unwrap_or_default();
            let is_overridden =
                server.primary_epoch().is_some_and(|it| it < newest.last_lossy_epoch);
            ServerView {
                node: server.node(),
                could_acknowledge: server.could_acknowledge_now(),
                has_lease: server.admits_writers(),
                has_waiting_commits: server.has_waiting_commits(),
                primary_epoch: server.primary_epoch(),
                synchronous: synchronous && !is_overridden,
                role: server.role().unwrap_or(ServerRole::Standby),
                up: server.process() == ServerProcess::Up,
                is_intact: server.is_intact_primary(),
                can_recover: server.can_recover(),
                is_reachable_primary: newest.elected.last_primary == Some(server.node())
                    && self.can_call_majority(server.node()),
                position,
                streaming_from: primary.filter(|primary| self.gets_wal_of(server, *primary)),
                lag_bytes: end.ahead_of(own),
                configured: server.has_parameters(&newest.parameters_of(server.node())),
            }
        });
        WorldView { servers: servers.collect() }
    }

    pub(super) fn conditions(&self) -> Conditions {
        let control = self.oracle.newest();
        let mut voters = self.oracle.raft_voters();
        let majority = voters.len() / 2 + 1;
        voters.retain(|node| self.member(*node).is_some_and(|it| it.server.has_working_node()));
        let contacts =
            |node: &NodeId| voters.iter().filter(|it| self.is_linked(*node, **it)).count();
        let primary = control.elected.primary.and_then(|node| self.member(node));
        let is_usable = |node| self.member(node).is_some_and(|it| it.server.has_usable_directory());
        Conditions {
            is_healthy: control.primary_is_promoted()
                && self.is_ready()
                && self.data_members().into_iter().all(is_usable),
            has_majority: voters.iter().any(|node| contacts(node) >= majority),
            is_fenced: primary.is_some_and(|it| it.server.is_fenced()),
            has_request: self.requests_pending()
                || control.switchover.is_some()
                || control.upgrade.is_some(),
        }
    }

    /// Whether this node is running, and can open connections to a majority of the voters.
    pub(super) fn can_call_majority(&self, node: NodeId) -> bool {
        let is_running = |node| self.member(node).is_some_and(|it| it.server.has_working_node());
        let can_call = |voter: &&NodeId| {
            is_running(**voter)
                && self.fabric.connects(Endpoint::Host(node), Endpoint::Host(**voter), Port::Node)
        };
        let voters = self.oracle.raft_voters();
        is_running(node) && voters.iter().filter(can_call).count() * 2 > voters.len()
    }

    /// Whether nothing blocks the connections between these two nodes.
    fn is_linked(&self, one: NodeId, other: NodeId) -> bool {
        self.reaches_node(Endpoint::Host(one), Endpoint::Host(other))
    }

    /// Whether nothing blocks the nodes' port between these hosts, in either direction.
    pub(super) fn reaches_node(&self, one: Endpoint, other: Endpoint) -> bool {
        [(one, other), (other, one)].into_iter().all(|(from, to)| {
            !self.fabric.is_blocked(from, to, Port::Node)
                && !self.fabric.refuses(from, to, Port::Node)
        })
    }

    pub(super) fn report_violation(&self, invariant: &str, what: String) {
        self.report_violation_at(true_now(), invariant, what);
    }

    /// Reports an unmet expectation that was first violated at `at`, in the world's time.
    pub(super) fn report_violation_at(&self, at: Duration, invariant: &str, what: String) {
        let at = PlanTime::of(at, *lock(&self.began));
        lock(&self.violations).push(Violation { invariant: invariant.into(), at, what });
    }

    pub(super) fn reported_violations(&self) -> Vec<Violation> {
        lock(&self.violations).clone()
    }

    /// Starts to count rewinds and base backups. Those before belong to the bootstrap.
    pub(super) fn counters_begin(&self) {
        *lock(&self.counters) = Counters { counting: true, ..Counters::default() };
    }

    pub(super) fn counters(&self) -> Counters {
        *lock(&self.counters)
    }

    pub(super) fn trace_lines(&self) -> Vec<String> {
        match self.trace_detail {
            TraceDetail::None => Vec::new(),
            TraceDetail::Brief => {
                let events = lock(&self.event_log).events(*lock(&self.began));
                events.iter().map(ToString::to_string).collect()
            }
            TraceDetail::All => {
                let nodes: Vec<NodeId> = lock(&self.members).keys().copied().collect();
                let table = lock(&self.trace).table(&nodes, *lock(&self.began));
                table.lines().map(str::to_owned).collect()
            }
        }
    }

    /// Stops every process, so that nothing is left after the run.
    pub(super) fn stop(&self) {
        for member in self.hosts_and_copies() {
            member.host.crash();
        }
        if let Some(tcp) = &self.tcp {
            tcp.shut_down();
        }
        self.fabric.shut_down();
    }
}
