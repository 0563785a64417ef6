//! Applications that connect through routers. The production code selects the primary and manages
//! each session. Only the sockets and timers in `src/router/shell` are simulated.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use pg_replica_node::api::RoutePage;
use pg_replica_protocol::certificate_names::{member_name, parse_member_name};
use pg_replica_protocol::control::ControlState;
use pg_replica_protocol::ids::NodeId;
use pg_replica_router::message;
use pg_replica_router::route::{KnownMembers, Route, SILENCE_LIMIT_MIN};
use pg_replica_router::session::{
    ClientSession, Greeting, HAS_COMMITTED, MAY_HAVE_COMMITTED, Need,
};

use crate::env::clock::{sleep, true_now};
use crate::env::endpoint::Endpoint;
use crate::env::engine;
use crate::env::fabric::Port;
use crate::env::host::ProcessKind;
use crate::invariants::{Check, Intervention, Told, untrue_answer};
use crate::postgres::{RoutedBackend, within};
use crate::record::facts::Row;
use crate::record::trace::LineKind;
use crate::sockets::{CLUSTER, Resolver, Service};
use crate::streams::{Stream, lock};

use super::cluster::World;

/// How often a router asks the members while its client waits.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The chance that a connection breaks in such an interval, although its server still runs.
const BREAK_CHANCE: f64 = 0.05;
/// How long a router waits for one login.
const LOGIN_LIMIT: Duration = Duration::from_secs(5);
const POSTGRES_PORT: u16 = 5432;
/// The random streams of the routers come after those of the other clients.
const STREAMS: u64 = (5 << 56) + 1_000;

/// What the routers of a run have in common.
#[derive(Default)]
pub(super) struct Routers {
    /// The control state from which each host's node answers `GET /route`.
    pub(super) controls: BTreeMap<NodeId, Arc<ControlState>>,
    told: Vec<Told>,
    /// The errors that clients got, other than for a connection that was broken on purpose.
    errors: u64,
    last_number: u32,
    /// When each router's client last committed.
    pub(super) committed_at: Vec<Duration>,
}

struct Router {
    world: Arc<World>,
    number: usize,
    resolver: Resolver,
    host: Endpoint,
    stream: Stream,
    known: Arc<Mutex<(KnownMembers, Route)>>,
}

struct OpenSession {
    session: ClientSession,
    /// `None` once the connection has ended.
    backend: Option<RoutedBackend>,
    /// The route of the last login.
    used: Route,
    was_broken: bool,
}

impl World {
    /// Each router is on the host of a writer.
    pub(super) fn start_routers(self: &Arc<Self>) {
        let members = self.plan.servers_of_clients();
        for number in 0..self.plan.workload.routers {
            let known = KnownMembers::new(members.iter().map(ToString::to_string).collect());
            lock(&self.routers).committed_at.push(Duration::ZERO);
            let router = Router {
                world: self.clone(),
                number: number as usize,
                resolver: Resolver::new(self.rules),
                host: Endpoint::Client(number % self.plan.workload.writers),
                stream: Stream::of(self.plan.seed, STREAMS + u64::from(number)),
                known: Arc::new(Mutex::new((known, Route::default()))),
            };
            drop(engine::spawn(router.run()));
        }
    }

    /// The end of a run, with the rows of the last primary.
    pub(super) fn check_routers(&self, rows: &[Row]) {
        let routers = lock(&self.routers);
        let last_lossy = self.oracle.newest().last_lossy_epoch;
        if let Some(what) = untrue_answer(&routers.told, rows, last_lossy) {
            self.report_violation("I12", what);
        }
        if self.plan.expect.router_errors.is_some_and(|most| routers.errors > most) {
            let what = format!("the clients of routers got {} errors", routers.errors);
            self.report_violation("expect", what);
        }
    }

    fn route_page(&self, node: NodeId) -> Option<RoutePage> {
        let member = self.member(node)?;
        let (host, process) = (&member.host, ProcessKind::Node);
        let answers = host.is_running(process) && !host.is_paused(process) && !host.is_frozen();
        let control = lock(&self.routers).controls.get(&node).filter(|_| answers)?.clone();
        Some(RoutePage::of(node, &control))
    }
}

impl Router {
    async fn run(self) {
        loop {
            let Some((backend, greeting, used)) = self.log_in().await else { continue };
            let (mut session, number) = (ClientSession::new(greeting), self.new_number());
            session.rules = self.world.rules;
            let mut open = OpenSession { session, backend: Some(backend), used, was_broken: false };
            while open.session.need() != Need::End {
                self.write(&mut open, number).await;
            }
        }
    }

    fn new_number(&self) -> u32 {
        let mut routers = lock(&self.world.routers);
        routers.last_number += 1;
        routers.last_number
    }

    /// Writes one row, with autocommit or in a transaction.
    async fn write(&self, open: &mut OpenSession, session: u32) {
        let row = Row::routed(self.new_number().into());
        let insert = format!("insert {}", row.number);
        let all = ["begin", &insert, "commit"];
        let mut error = None;
        for statement in if self.stream.chance(0.5) { &all[..] } else { &all[1..2] } {
            sleep(self.stream.between(Duration::ZERO, self.world.plan.workload.think * 2)).await;
            error = self.request(open, statement).await;
            if error.is_some() {
                break;
            }
        }
        let has_committed = match error.as_deref() {
            None | Some(HAS_COMMITTED) => Some(true),
            Some(MAY_HAVE_COMMITTED) => None,
            Some(_) => Some(false),
        };
        let told = Told { row, session, epoch: open.used.epoch, has_committed };
        lock(&self.world.routers).told.push(told);
        if error.is_none() {
            lock(&self.world.routers).committed_at[self.number] = true_now();
        }
        if let Some(code) = error {
            if !open.was_broken {
                lock(&self.world.routers).errors += 1;
                self.world.oracle.intervened(Intervention::CloseSession);
            }
            lock(&self.world.trace).push(
                true_now(),
                None,
                LineKind::Event,
                format_args!("{row}: error {code}"),
            );
            self.request(open, "rollback").await;
        }
    }

    /// Returns the SQLSTATE if the statement fails.
    async fn request(&self, open: &mut OpenSession, statement: &str) -> Option<String> {
        let OpenSession { session, backend, used, was_broken } = open;
        let mut input = Vec::new();
        message::put(&mut input, b'Q', &[statement.as_bytes(), b"\0"]);
        session.follow(used, &self.route());
        session.read_client(&mut input);
        while session.is_waiting() && session.need() != Need::End {
            if let Some(mut server) = backend.take().filter(|_| session.need() == Need::Relay) {
                let input = std::mem::take(&mut session.to_server);
                assert!(!input.is_empty(), "the session waits for an answer to nothing");
                let is_open = server.link_probe();
                match self.wait(used, was_broken, is_open, server.take(&input)).await {
                    Some(()) => session.read_server(&mut backend.insert(server).output),
                    None => {
                        session.read_server(&mut server.last_words);
                        session.lose_server();
                    }
                }
            } else if let Some((server, greeting, route)) = self.log_in().await {
                session.follow(used, &route);
                if session.need() != Need::End {
                    self.world.oracle.applies(Check::I12);
                    session.move_to(greeting);
                    (*backend, *used) = (Some(server), route);
                }
            } else {
                session.close("57P03", "no primary");
            }
        }
        let replies = std::mem::take(&mut session.to_client);
        let error = message::messages(&replies).find(|it| it.kind() == b'E')?;
        Some(String::from_utf8_lossy(error.code()).into_owned())
    }

    /// Tries every primary that it hears of, as the product does if no node says that it is open.
    async fn log_in(&self) -> Option<(RoutedBackend, Greeting, Route)> {
        let end = true_now() + self.route().wait_limit();
        while true_now() < end {
            let route = self.route();
            if let Some((to, _)) = route.primary.as_ref().and_then(|it| parse_member_name(&it.name))
                && self.can_resolve(to, POSTGRES_PORT)
            {
                let login =
                    RoutedBackend::log_in(&self.world.registry, (self.host, to), self.new_number());
                let login = async { within(LOGIN_LIMIT, login).await.flatten() };
                if let Some((backend, greeting)) =
                    self.wait(&route, &mut false, || true, login).await
                    && greeting.is_of_primary(route.epoch)
                {
                    return Some((backend, greeting, route));
                }
            }
            self.poll_members();
            sleep(POLL_INTERVAL).await;
        }
        None
    }

    /// Waits for a server, for as long as it is the primary and the connection holds.
    async fn wait<T>(
        &self,
        used: &Route,
        was_broken: &mut bool,
        is_open: impl Fn() -> bool,
        answer: impl Future<Output = Option<T>>,
    ) -> Option<T> {
        let mut answer = pin!(answer);
        let mut open_at = true_now();
        while self.route().continues(used) {
            if let Some(answer) = within(POLL_INTERVAL, &mut answer).await {
                return answer;
            }
            if is_open() || !self.world.rules.abandon_silent_connection() {
                open_at = true_now();
            }
            // I13: a chance disconnect must not rescue a session that would otherwise hang.
            let breaks = self.world.plan.core.is_none() && self.stream.chance(BREAK_CHANCE);
            let gives_up = if self.world.rules.wait_for_retransmission() {
                lock(&self.known).0.has_timed_out(open_at, true_now())
            } else {
                true_now() > open_at + SILENCE_LIMIT_MIN
            };
            if gives_up {
                self.world.oracle.intervened(Intervention::CloseSession);
            }
            if breaks || gives_up {
                *was_broken = true;
                break;
            }
            self.poll_members();
        }
        None
    }

    fn route(&self) -> Route {
        lock(&self.known).1.clone()
    }

    fn can_resolve(&self, node: NodeId, port: u16) -> bool {
        let is_outage = self.world.tcp.as_ref().is_some_and(|tcp| tcp.has_dns_outage(self.host));
        self.resolver.resolve(node, port, is_outage).is_ok()
    }

    /// Requests and responses may be lost, late or repeated.
    fn poll_members(&self) {
        let addresses = lock(&self.known).0.addresses(true_now());
        for node in addresses.iter().flat_map(|address| address.parse::<NodeId>()) {
            if !self.can_resolve(node, Service::Http.port())
                || self.world.fabric.refuses(self.host, Endpoint::Host(node), Port::Node)
            {
                continue;
            }
            if !self.world.reaches_node(self.host, Endpoint::Host(node)) {
                lock(&self.known).0.miss(&node.to_string());
            }
            let (world, known, own) = (Arc::downgrade(&self.world), self.known.clone(), self.host);
            self.world.fabric.send(own, Endpoint::Host(node), Port::Node, move || {
                let (Some(world), known) = (world.upgrade(), known.clone()) else { return };
                let Some(page) = world.route_page(node) else { return };
                world.fabric.reply(Endpoint::Host(node), own, Port::Node, move || {
                    let ((members, route), at) = (&mut *lock(&known), node.to_string());
                    if members.trusts(&at, &[member_name(node, CLUSTER)], &page, true_now()) {
                        members.update(&at, &page, true_now(), route);
                    }
                });
            });
        }
    }
}
