//! How simulated hosts behave: killing and pausing processes, the guard, and requests between
//! nodes.

#![allow(clippy::wildcard_enum_match_arm, reason = "a test needs only one arm")]

use std::sync::{Arc, Mutex};
use std::time::Duration;

use pg_replica_node::env::{Clock, Guard, GuardError, Network, NetworkError, Peer};
use pg_replica_node::runtime::wire::{Request, Response};
use pg_replica_protocol::diagnostic;
use pg_replica_protocol::ha::GuardDeadline;
use pg_replica_protocol::ids::{Epoch, Moment, NodeId, StoreId};
use pg_replica_protocol::rules::{Mutant, Rules};
use sim::env::clock::{sleep, true_now};
use sim::env::endpoint::Endpoint;
use sim::env::fabric::{Fabric, LinkFault};
use sim::env::guard::SimGuard;
use sim::env::host::{Host, ProcessKind};
use sim::env::transport::{Exchange, SimNetwork};
use sim::streams::{Concern, Streams};

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);
const SECOND: Duration = Duration::from_secs(1);

fn simulate<T>(seed: u64, test: impl AsyncFnOnce(Streams) -> T) -> T {
    super::support::simulate(seed, test(Streams::new(seed)))
}

fn running(node: NodeId, streams: &Streams) -> Host {
    let host = Host::new(node, streams);
    for kind in ProcessKind::ALL {
        assert_eq!(host.start(kind), 1);
    }
    host
}

fn counter(host: &Host, kind: ProcessKind) -> Arc<Mutex<u32>> {
    let count = Arc::new(Mutex::new(0));
    let counting = count.clone();
    drop(host.spawn_on(kind, async move {
        loop {
            sleep(Duration::from_millis(100)).await;
            *counting.lock().unwrap() += 1;
        }
    }));
    count
}

fn take(count: &Arc<Mutex<u32>>) -> u32 {
    std::mem::take(&mut *count.lock().unwrap())
}

#[test]
fn a_killed_process_drops_its_tasks_and_a_restarted_one_has_none() {
    simulate(1, async |streams| {
        let host = running(ONE, &streams);
        let node_process = counter(&host, ProcessKind::Node);
        let postgres = counter(&host, ProcessKind::Postgres);
        sleep(SECOND).await;
        host.kill(ProcessKind::Node);
        assert!(!host.is_running(ProcessKind::Node));
        assert!(take(&node_process) >= 9 && take(&postgres) >= 9);
        sleep(SECOND).await;
        assert_eq!(Arc::strong_count(&node_process), 1, "the task was dropped");
        assert_eq!(take(&node_process), 0);
        assert!(take(&postgres) >= 9);
        assert_eq!(host.start(ProcessKind::Node), 2);
        let again = counter(&host, ProcessKind::Node);
        sleep(SECOND).await;
        assert!(take(&again) >= 9);
        assert_eq!(take(&node_process), 0);
    });
}

#[test]
fn pauses_are_counted_and_a_process_started_on_a_frozen_host_is_paused() {
    simulate(1, async |streams| {
        let host = running(ONE, &streams);
        let count = counter(&host, ProcessKind::Node);
        host.pause(ProcessKind::Node);
        host.freeze(false);
        host.resume(ProcessKind::Node);
        sleep(SECOND).await;
        assert_eq!(take(&count), 0);
        host.kill(ProcessKind::Node);
        host.start(ProcessKind::Node);
        assert!(host.is_paused(ProcessKind::Node));
        let count = counter(&host, ProcessKind::Node);
        sleep(SECOND).await;
        assert_eq!(take(&count), 0);
        host.thaw();
        sleep(SECOND).await;
        assert!(take(&count) >= 9);
    });
}

#[test]
fn a_host_frozen_together_with_its_clock_does_not_notice_it() {
    simulate(1, async |streams| {
        let host = running(ONE, &streams);
        let before = host.clock().now();
        host.freeze(true);
        sleep(10 * SECOND).await;
        host.thaw();
        assert!(host.clock().now() - before < Duration::from_millis(1));
        host.freeze(false);
        sleep(10 * SECOND).await;
        host.thaw();
        assert!(host.clock().now() - before >= 10 * SECOND);
    });
}

fn host_with_guard(streams: &Streams, rules: Rules) -> (Host, SimGuard, Arc<Mutex<Vec<Duration>>>) {
    let host = running(ONE, streams);
    let kills = Arc::new(Mutex::new(Vec::new()));
    let recorded = kills.clone();
    let stream = streams.stream(Concern::Guard(ONE));
    let guard = SimGuard::new(host.clock().clone(), stream, rules, move || {
        recorded.lock().unwrap().push(true_now());
    });
    drop(host.spawn_on(ProcessKind::Guard, guard.serve()));
    (host, guard, kills)
}

fn lease(epoch: u64, deadline: Moment) -> GuardDeadline {
    GuardDeadline { epoch: Epoch(epoch), deadline, until: deadline + SECOND / 20 }
}

#[test]
fn the_guard_kills_postgres_at_the_deadline_although_the_node_is_dead() {
    simulate(1, async |streams| {
        let (host, guard, kills) = host_with_guard(&streams, Rules::ALL_KEPT);
        let deadline = host.clock().now() + SECOND;
        let arming = guard.clone();
        let armed =
            host.spawn_on(ProcessKind::Node, async move { arming.arm(lease(1, deadline)).await });
        armed.await.unwrap().unwrap();
        host.kill(ProcessKind::Node);
        sleep(SECOND / 2).await;
        assert!(kills.lock().unwrap().is_empty());
        assert_eq!(guard.armed().await.unwrap(), Some(lease(1, deadline)));
        sleep(SECOND).await;
        let kills = kills.lock().unwrap().clone();
        assert_eq!(kills.len(), 1);
        assert!(kills[0] >= SECOND && kills[0] <= SECOND + Duration::from_millis(16));
        assert_eq!(guard.armed().await, Ok(None));
    });
}

#[test]
fn the_guard_keeps_the_latest_deadline_of_an_epoch_and_ignores_older_epochs() {
    simulate(1, async |streams| {
        let (host, guard, kills) = host_with_guard(&streams, Rules::ALL_KEPT);
        let now = host.clock().now();
        guard.arm(lease(2, now + 2 * SECOND)).await.unwrap();
        guard.arm(lease(2, now + SECOND)).await.unwrap();
        guard.arm(lease(1, now + 9 * SECOND)).await.unwrap();
        guard.disarm(Epoch(1)).await.unwrap();
        for step in 1_u32..=4 {
            guard.arm(lease(2, now + step * SECOND / 2 + 2 * SECOND)).await.unwrap();
            sleep(SECOND / 2).await;
        }
        assert!(kills.lock().unwrap().is_empty());
        sleep(3 * SECOND).await;
        let kills = kills.lock().unwrap().clone();
        assert_eq!((kills.len(), kills[0].as_secs()), (1, 4));
        guard.arm(lease(3, host.clock().now() + SECOND)).await.unwrap();
        guard.disarm(Epoch(3)).await.unwrap();
        sleep(3 * SECOND).await;
    });
}

#[test]
fn a_frozen_guard_kills_postgres_when_it_continues_and_a_dead_one_is_reported() {
    simulate(1, async |streams| {
        let (host, guard, kills) = host_with_guard(&streams, Rules::ALL_KEPT);
        guard.arm(lease(1, host.clock().now() + SECOND)).await.unwrap();
        host.freeze(false);
        sleep(5 * SECOND).await;
        assert!(kills.lock().unwrap().is_empty());
        host.thaw();
        sleep(Duration::from_millis(20)).await;
        assert_eq!(kills.lock().unwrap().len(), 1);
        host.kill(ProcessKind::Guard);
        let result = guard.arm(lease(2, host.clock().now())).await;
        assert!(matches!(result, Err(GuardError::Gone(_))));
        host.start(ProcessKind::Guard);
        drop(host.spawn_on(ProcessKind::Guard, guard.serve()));
        assert_eq!(guard.armed().await, Ok(None), "a restarted guard is not armed");
    });
}

#[test]
fn the_guard_of_the_mutant_never_kills_postgres() {
    simulate(1, async |streams| {
        let rules = Rules::broken_by(Mutant::GuardNeverFires);
        let (host, guard, kills) = host_with_guard(&streams, rules);
        guard.arm(lease(1, host.clock().now() + SECOND)).await.unwrap();
        sleep(3 * SECOND).await;
        assert!(kills.lock().unwrap().is_empty());
    });
}

struct Pair {
    fabric: Fabric,
    exchange: Exchange,
    one: Host,
    two: Host,
    caller: SimNetwork,
    served: Arc<Mutex<u32>>,
}

const STORE: StoreId = StoreId(7);

fn pair(streams: &Streams, rules: Rules) -> Pair {
    let fabric = Fabric::new(streams);
    let exchange = Exchange::new(fabric.clone(), rules);
    let (one, two) = (running(ONE, streams), running(TWO, streams));
    let caller = exchange.open(ONE, one.clock().clone());
    let served = Arc::default();
    let pair = Pair { fabric, exchange, one, two, caller, served };
    pair.serve();
    pair
}

impl Pair {
    fn serve(&self) {
        let network = self.exchange.open(TWO, self.two.clock().clone());
        let served = self.served.clone();
        drop(self.two.spawn_on(ProcessKind::Node, async move {
            while let Some(incoming) = network.accept(STORE).await {
                *served.lock().unwrap() += 1;
                incoming.reply.send(Response::Refused(diagnostic!("from {}", incoming.from)));
            }
        }));
    }

    async fn call(&self, store_id: StoreId) -> (Result<String, NetworkError>, Duration) {
        let before = true_now();
        let peer = Peer { node: TWO, address: String::new(), store_id };
        let response = self.caller.call(&peer, Request::Hello, SECOND).await;
        let text = response.map(|response| match response {
            Response::Refused(text) => text.to_string(),
            other => panic!("unexpected response: {other:?}"),
        });
        (text, true_now() - before)
    }
}

#[test]
fn a_call_returns_within_a_round_trip() {
    simulate(1, async |streams| {
        let pair = pair(&streams, Rules::ALL_KEPT);
        sleep(SECOND).await;
        let (answer, took) = pair.call(STORE).await;
        assert_eq!(answer, Ok("from n1".to_owned()));
        assert!(took < Duration::from_millis(60), "{took:?}");
        let operator = pair
            .exchange
            .operator_call(Endpoint::Operator, TWO, Request::Hello, SECOND)
            .await
            .unwrap();
        assert!(matches!(operator, Response::Refused(text) if text.reveal() == "from n2"));
    });
}

#[test]
fn a_wiped_member_is_refused_except_by_the_mutant() {
    simulate(1, async |streams| {
        let pair = pair(&streams, Rules::ALL_KEPT);
        sleep(SECOND).await;
        assert_eq!(pair.call(StoreId(8)).await.0, Err(NetworkError::WrongStoreId(TWO)));
        assert!(pair.call(StoreId::default()).await.0.is_ok());
    });
    simulate(1, async |streams| {
        let pair = pair(&streams, Rules::broken_by(Mutant::AcceptWipedVoter));
        sleep(SECOND).await;
        assert!(pair.call(StoreId(8)).await.0.is_ok());
    });
}

#[test]
fn a_dead_node_refuses_requests_and_a_paused_or_disconnected_one_does_not_answer() {
    simulate(1, async |streams| {
        let pair = pair(&streams, Rules::ALL_KEPT);
        sleep(SECOND).await;
        let silent = (Err(NetworkError::TimedOut(TWO)), 1_000);
        let outcome =
            |(answer, took): (Result<String, NetworkError>, Duration)| (answer, took.as_millis());
        pair.fabric.block(Endpoint::Host(TWO), Endpoint::Host(ONE), None);
        assert_eq!(outcome(pair.call(STORE).await), silent);
        assert_eq!(*pair.served.lock().unwrap(), 1, "the request arrived");
        pair.fabric.heal_all();
        pair.two.pause(ProcessKind::Node);
        assert_eq!(outcome(pair.call(STORE).await), silent);
        pair.two.resume(ProcessKind::Node);
        pair.two.kill(ProcessKind::Node);
        pair.exchange.close(TWO);
        let (answer, took) = pair.call(STORE).await;
        assert_eq!(answer, Err(NetworkError::Refused(TWO)));
        assert!(took < Duration::from_millis(60));
        pair.fabric.block(Endpoint::Host(TWO), Endpoint::Host(ONE), None);
        assert_eq!(outcome(pair.call(STORE).await), silent);
        pair.fabric.heal_all();
        pair.two.start(ProcessKind::Node);
        pair.serve();
        sleep(SECOND).await;
        assert!(pair.call(STORE).await.0.is_ok());
        assert!(pair.one.is_running(ProcessKind::Node));
    });
}

#[test]
fn a_duplicated_request_is_served_twice_and_its_caller_gets_one_response() {
    simulate(1, async |streams| {
        let pair = pair(&streams, Rules::ALL_KEPT);
        sleep(SECOND).await;
        let fault = LinkFault { duplicate: 1.0, ..Default::default() };
        pair.fabric.set_link(Endpoint::Host(ONE), Endpoint::Host(TWO), fault);
        assert!(pair.call(STORE).await.0.is_ok());
        sleep(SECOND).await;
        assert_eq!(*pair.served.lock().unwrap(), 2);
    });
}

#[test]
fn the_deadline_of_a_call_uses_the_callers_clock() {
    simulate(1, async |streams| {
        let pair = pair(&streams, Rules::ALL_KEPT);
        pair.one.clock().set_rate_ppm(-500_000);
        pair.fabric.block(Endpoint::Host(ONE), Endpoint::Host(TWO), None);
        let (answer, took) = pair.call(STORE).await;
        assert_eq!((answer, took.as_millis()), (Err(NetworkError::TimedOut(TWO)), 2_000));
        assert!(Clock::now(pair.one.clock()) > Clock::now(pair.one.clock()).before(took));
    });
}
