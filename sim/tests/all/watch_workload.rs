//! Tests the simulated clients in isolation, against two fake servers.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use pg_replica_protocol::ids::NodeId;
use sim::env::clock::{sleep, true_now};
use sim::env::endpoint::Endpoint;
use sim::record::facts::Row;
use sim::report::gaps;
use sim::streams::Streams;
use sim::workload::{
    ClientPlan, Consistency, Ended, Servers, Session, Workload, Written, check_final_rows,
};

const THINK: Duration = Duration::from_millis(100);

/// The state of both servers.
#[derive(Debug, Default)]
struct Stage {
    /// The server that accepts writes.
    primary: Option<NodeId>,
    /// The servers that do not answer.
    silent: BTreeSet<NodeId>,
    /// A server that claims to accept writes, but answers none.
    stalled: Option<NodeId>,
    rows: Vec<Row>,
}

#[derive(Clone, Debug, Default)]
struct Pair(Arc<Mutex<Stage>>);

struct Seat {
    stage: Pair,
    server: NodeId,
}

impl Pair {
    fn change(&self, change: impl FnOnce(&mut Stage)) {
        change(&mut self.0.lock().expect("one thread"));
    }

    async fn reach(&self, server: NodeId) {
        sleep(Duration::from_millis(2)).await;
        let silent = self.0.lock().expect("one thread").silent.contains(&server);
        if silent {
            std::future::pending::<()>().await;
        }
    }
}

impl Servers for Pair {
    type Session = Seat;

    fn now(&self) -> Duration {
        true_now()
    }

    async fn sleep(&self, span: Duration) {
        sleep(span).await;
    }

    async fn connect(&self, _from: Endpoint, to: NodeId) -> Result<Seat, String> {
        self.reach(to).await;
        Ok(Seat { stage: self.clone(), server: to })
    }
}

impl Session for Seat {
    async fn write(&self, row: Row) -> Written {
        self.stage.reach(self.server).await;
        if self.stage.0.lock().expect("one thread").stalled == Some(self.server) {
            std::future::pending::<()>().await;
        }
        let mut stage = self.stage.0.lock().expect("one thread");
        if stage.primary != Some(self.server) {
            return Written::Refused;
        }
        let found = stage.rows.last().copied();
        stage.rows.push(row);
        Written::Acknowledged { found }
    }

    async fn read(&self) -> bool {
        self.stage.reach(self.server).await;
        true
    }

    fn is_writable(&self) -> bool {
        let stage = self.stage.0.lock().expect("one thread");
        [stage.primary, stage.stalled].contains(&Some(self.server))
    }

    fn is_broken(&self) -> bool {
        false
    }
}

/// n1 is the primary for ten seconds, then stops answering. n2 takes over, and n1 returns as a
/// standby.
fn failover(seed: u64) -> (Workload, Pair) {
    super::support::simulate(seed, async move {
        let (pair, workload) = (Pair::default(), Workload::new(Streams::new(seed)));
        let hosts = [NodeId(1), NodeId(2)];
        pair.change(|stage| stage.primary = Some(NodeId(1)));
        for number in 0..2 {
            workload.start(&pair, ClientPlan::quick_writer(number, THINK), &hosts);
        }
        workload.start(&pair, ClientPlan::patient_writer(2, THINK), &hosts);
        workload.start(&pair, ClientPlan::reader(3, THINK), &hosts);
        sleep(Duration::from_secs(10)).await;
        pair.change(|stage| {
            stage.silent.insert(NodeId(1));
            stage.primary = None;
        });
        sleep(Duration::from_secs(1)).await;
        pair.change(|stage| stage.primary = Some(NodeId(2)));
        sleep(Duration::from_secs(3)).await;
        pair.change(|stage| stage.silent.clear());
        sleep(Duration::from_secs(6)).await;
        workload.stop();
        sleep(Duration::from_secs(2)).await;
        (workload, pair)
    })
}

#[test]
fn clients_find_the_next_primary_and_measure_the_outage() {
    let (workload, _) = failover(7);
    workload.history(|history| {
        let (from, until) = (Duration::from_secs(1), Duration::from_secs(20));
        let told = history.operations().iter().filter(|o| o.ended == Ended::Acknowledged);
        let told: Vec<Duration> = told.map(|operation| operation.ended_at).collect();
        let outages = gaps(&told, until, (from, Duration::from_secs(15)));
        assert_eq!(outages.len(), 1, "{outages:?}");
        let length = outages[0].lasted;
        assert!(length >= Duration::from_secs(1), "{length:?}");
        assert!(length <= Duration::from_millis(1_800), "{length:?}");
        assert!(history.reads() > 50);
    });
}

#[test]
fn a_stale_client_keeps_its_connection_to_the_former_primary() {
    let (workload, _) = failover(7);
    workload.history(|history| {
        assert!(history.stale_attempts() > 0);
        let mut last = history.operations().iter().filter(|o| o.row.client == 2);
        let last = last.next_back().expect("it wrote");
        assert_eq!((last.server, last.ended), (NodeId(2), Ended::Acknowledged));
    });
}

#[test]
fn every_acknowledged_row_exists_exactly_once() {
    let (workload, pair) = failover(8);
    let rows = pair.0.lock().expect("one thread").rows.clone();
    let unique: BTreeSet<Row> = rows.iter().copied().collect();
    assert_eq!(unique.len(), rows.len());
    workload.history(|history| {
        let wrong = check_final_rows(history, Consistency::Linearizable, &rows, Duration::MAX);
        assert_eq!(wrong, Vec::new());
        assert!(history.count(Ended::Acknowledged) > 300);
    });
}

#[test]
fn the_history_of_the_clients_depends_on_the_seed() {
    let operations = |seed| failover(seed).0.history(|history| history.operations().to_vec());
    assert_eq!(operations(3), operations(3));
    assert_ne!(operations(3), operations(4));
}

#[test]
fn a_client_that_tries_other_members_leaves_a_stalled_primary() {
    let told_by_the_second = |tries_next_member| {
        super::support::simulate(5, async move {
            let (pair, workload) = (Pair::default(), Workload::new(Streams::new(5)));
            pair.change(|stage| {
                stage.primary = Some(NodeId(2));
                stage.stalled = Some(NodeId(1));
            });
            let plan = ClientPlan { tries_next_member, ..ClientPlan::quick_writer(0, THINK) };
            workload.start(&pair, plan, &[NodeId(1), NodeId(2)]);
            sleep(Duration::from_secs(2)).await;
            workload.stop();
            workload.history(|history| history.count(Ended::Acknowledged))
        })
    };
    assert_eq!(told_by_the_second(false), 0);
    assert!(told_by_the_second(true) > 10);
}
