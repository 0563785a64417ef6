//! The simulated async runtime does what openraft requires.

use std::time::Duration;

use madsim::runtime::Handle;
use openraft_rt::testing::Suite;
use openraft_rt::{AsyncRuntime, Instant};
use pg_replica_protocol::ids::NodeId;
use sim::env::clock::{HostClock, true_now};
use sim::env::rt::{self, SimRt};
use sim::streams::{Concern, Streams};

#[test]
fn the_runtime_passes_the_test_suite_of_openraft() {
    Suite::<SimRt>::test_all();
}

#[test]
fn tasks_use_the_clock_and_the_random_stream_of_their_host() {
    use rand_core::Rng;

    super::support::simulate(1, async {
        let streams = Streams::new(1);
        let clock = HostClock::at(Duration::from_secs(5));
        clock.set_rate_ppm(-500_000);
        let node = Handle::current().create_node().build();
        rt::bind(node.id(), clock.clone(), streams.stream(Concern::Node(NodeId(1))));
        let before = true_now();
        let task = node.spawn(async move {
            let start = <SimRt as AsyncRuntime>::Instant::now();
            SimRt::sleep(Duration::from_secs(1)).await;
            let too_long = SimRt::sleep(Duration::from_secs(60));
            assert!(SimRt::timeout(Duration::from_secs(1), too_long).await.is_err());
            (start.elapsed(), SimRt::thread_rng().next_u64())
        });
        let (elapsed, drawn) = task.await.unwrap();
        assert_eq!(elapsed.as_millis(), 2_000);
        assert_eq!((true_now() - before).as_millis(), 4_000);
        let again = Streams::new(1).stream(Concern::Node(NodeId(1)));
        assert_eq!(drawn, again.next_u64());
    });
}
