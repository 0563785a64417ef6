//! How the simulated network behaves.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use pg_replica_protocol::ids::NodeId;
use sim::env::clock::{sleep, true_now};
use sim::env::endpoint::Endpoint;
use sim::env::fabric::{Channel, Fabric, LinkFault, Port};
use sim::streams::Streams;

const ONE: Endpoint = Endpoint::Host(NodeId(1));
const TWO: Endpoint = Endpoint::Host(NodeId(2));

type Arrivals = Arc<Mutex<Vec<(u32, Duration)>>>;

fn simulate<T>(seed: u64, test: impl AsyncFnOnce(Fabric) -> T) -> T {
    super::support::simulate(seed, async {
        let fabric = Fabric::new(&Streams::new(seed));
        let result = test(fabric.clone()).await;
        fabric.shut_down();
        result
    })
}

fn record(arrivals: &Arrivals, number: u32) -> impl FnMut() + Send + 'static {
    let arrivals = arrivals.clone();
    move || arrivals.lock().unwrap().push((number, true_now()))
}

fn numbers(arrivals: &Arrivals) -> Vec<u32> {
    arrivals.lock().unwrap().iter().map(|(number, _)| *number).collect()
}

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

#[test]
fn a_datagram_arrives_after_a_short_while() {
    simulate(1, async |fabric| {
        let arrivals = Arrivals::default();
        for number in 0..100 {
            fabric.send(ONE, TWO, Port::Node, record(&arrivals, number));
        }
        fabric.send(ONE, ONE, Port::Node, record(&arrivals, 100));
        sleep(ms(30)).await;
        let arrivals = arrivals.lock().unwrap();
        assert_eq!(arrivals.len(), 101);
        assert_eq!(arrivals[0].0, 100, "packets to the own host arrive first");
        assert!(arrivals[1].1 >= Duration::from_micros(300));
    });
}

#[test]
fn the_same_seed_delivers_in_the_same_order_and_another_does_not() {
    let request = |seed| {
        simulate(seed, async |fabric| {
            let arrivals = Arrivals::default();
            let fault =
                LinkFault { loss: 0.2, jitter: ms(5), duplicate: 0.2, extra: ms(1), kbit: None };
            fabric.set_link(ONE, TWO, fault);
            for number in 0..200 {
                fabric.send(ONE, TWO, Port::Node, record(&arrivals, number));
                sleep(Duration::from_micros(100)).await;
            }
            sleep(ms(100)).await;
            numbers(&arrivals)
        })
    };
    let first = request(5);
    assert_eq!(first, request(5));
    assert_ne!(first, request(6));
    let mut sorted = first.clone();
    sorted.sort_unstable();
    assert_ne!(first, sorted, "jitter reorders");
    sorted.dedup();
    assert!(sorted.len() < 200, "some are lost");
    assert!(sorted.len() < first.len(), "some arrive twice");
}

#[test]
fn a_block_drops_packets_of_its_direction_and_port_including_those_already_sent() {
    simulate(1, async |fabric| {
        let arrivals = Arrivals::default();
        fabric.send(ONE, TWO, Port::Node, record(&arrivals, 0));
        fabric.block(ONE, TWO, Some(Port::Node));
        fabric.send(ONE, TWO, Port::Node, record(&arrivals, 1));
        fabric.send(ONE, TWO, Port::Postgres, record(&arrivals, 2));
        fabric.send(TWO, ONE, Port::Node, record(&arrivals, 3));
        sleep(ms(30)).await;
        let mut seen = numbers(&arrivals);
        seen.sort_unstable();
        assert_eq!(seen, [2, 3]);
    });
}

#[test]
fn a_link_opens_when_the_last_of_overlapping_blocks_ends() {
    simulate(1, async |fabric| {
        fabric.block(ONE, TWO, None);
        fabric.block(ONE, TWO, Port::Postgres);
        fabric.unblock(ONE, TWO, None);
        assert!(!fabric.is_blocked(ONE, TWO, Port::Node));
        assert!(fabric.is_blocked(ONE, TWO, Port::Postgres));
        fabric.heal_all();
        assert!(!fabric.is_blocked(ONE, TWO, None));
        fabric.unblock(ONE, TWO, None);
        fabric.block(ONE, TWO, None);
        assert!(fabric.is_blocked(ONE, TWO, None), "an unblock without a block has no effect");
    });
}

#[test]
fn a_channel_keeps_its_request_across_a_block_and_continues_with_a_retransmission() {
    simulate(1, async |fabric| {
        let arrivals = Arrivals::default();
        let [channel, _] = fabric.connect(ONE, TWO, Port::Postgres);
        fabric.set_link(ONE, TWO, LinkFault { loss: 0.3, jitter: ms(50), ..Default::default() });
        let mut next = 0;
        let mut send = |channel: &Channel| {
            channel.send(record(&arrivals, next));
            next += 1;
        };
        send(&channel);
        let start = true_now();
        fabric.block(ONE, TWO, None);
        for _ in 0..20 {
            send(&channel);
            sleep(ms(10)).await;
        }
        sleep(ms(300)).await;
        fabric.unblock(ONE, TWO, None);
        for _ in 0..20 {
            send(&channel);
        }
        sleep(ms(90)).await;
        send(&channel);
        assert!(numbers(&arrivals).is_empty(), "the next retransmission is 600 ms after the block");
        sleep(Duration::from_secs(120)).await;
        assert_eq!(numbers(&arrivals), (0..42).collect::<Vec<_>>());
        assert!(arrivals.lock().unwrap()[0].1 >= start + ms(600));
    });
}

#[test]
fn a_closed_channel_delivers_nothing_more() {
    simulate(1, async |fabric| {
        let arrivals = Arrivals::default();
        let [channel, _] = fabric.connect(ONE, TWO, Port::Postgres);
        channel.send(record(&arrivals, 1));
        channel.close();
        channel.send(record(&arrivals, 2));
        sleep(ms(100)).await;
        assert!(numbers(&arrivals).is_empty());
    });
}
