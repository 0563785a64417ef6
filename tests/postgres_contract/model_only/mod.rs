//! Tests features specific to the simulated server: its faults, its mutants and the facts that it
//! reports to the invariants.

mod commit;
mod replication;

use std::time::Duration;

use pg_replica_protocol::ids::NodeId;
use sim_core::env::endpoint::Endpoint;
use sim_core::env::fabric::Port;

use super::cluster::TestCluster;
use super::simulated::SimulatedCluster;

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

impl SimulatedCluster {
    fn cut(&self, one: u64, other: u64) {
        let (one, other) = (Endpoint::Host(NodeId(one)), Endpoint::Host(NodeId(other)));
        self.fabric.block(one, other, Port::Postgres);
        self.fabric.block(other, one, Port::Postgres);
    }

    async fn wait_until_caught_up(&self, node: u64, primary: u64) {
        let is_caught_up = || self.model(node).position() == self.model(primary).position();
        self.eventually("the standby has everything", is_caught_up).await;
    }

    async fn eventually(&self, what: &str, mut holds: impl FnMut() -> bool) {
        for _ in 0..2_000 {
            if holds() {
                return;
            }
            self.sleep(ms(10)).await;
        }
        panic!("this never happened: {what}");
    }
}
