//! The `chaos bench` benchmark, which compares pg_replica with Patroni using the same faults,
//! clients, settings and lab setup.
//!
//! A trial injects one fault into one type of cluster. Trials run sequentially, because clusters
//! that compete for CPU slow each other down unevenly. Each result is appended to a file, from
//! which the table is generated. Trials that already have a result are skipped, so an interrupted
//! benchmark can be resumed.

mod figures;
mod results;
mod table;
mod trial;

use std::time::Duration;

use clap::{Args, ValueEnum};
use itertools::iproduct;
use pg_replica_protocol::control::Mode;
use serde::{Deserialize, Serialize};
use sim::scenario::{Answer, ClusterRequest, Fault, Ports, Process, Shape, Side, Target};

use crate::cluster_under_test::PatroniTiming;

pub use results::ResultDirectory;
pub use trial::TrialRun;

/// How long clients write before the fault, at least.
const WARM_UP: Duration = Duration::from_secs(2);

/// The clusters that are compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Manager {
    /// pg_replica with default settings.
    PgReplica,
    /// pg_replica with the lowest `failover_timeout_ms`.
    PgReplicaFastest,
    /// Patroni with the fastest settings that its own validation accepts.
    PatroniFastest,
    /// Patroni with default settings.
    Patroni,
}

/// How commits are replicated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Replication {
    /// Commits wait for no standby.
    Async,
    /// Commits wait for one of two standbys.
    Quorum,
    /// Two servers and a witness. Commits wait for the standby while it is available.
    Pair,
}

/// What happens, usually to the primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Incident {
    /// Its host is lost at once.
    HostLost,
    /// All processes of its host are killed and stay down. The host still refuses connections.
    AllKilled,
    /// PostgreSQL's first process is killed.
    PostgresKilled,
    /// Its node is killed and stays down.
    NodeKilled,
    /// Its node is frozen.
    NodeFrozen,
    /// Its PostgreSQL is frozen.
    PostgresFrozen,
    /// Its host is frozen, and thaws after another member has taken over.
    HostFrozen,
    /// It is cut off from all members and clients.
    Isolated,
    /// It is cut off from the other members, together with half of the clients.
    IsolatedWithClients,
    /// It receives from the other members, but cannot send to them.
    OneWay,
    /// The host of the only standby is lost at once.
    StandbyLost,
    /// An operator requests a switchover.
    Switchover,
    /// Nothing happens, and no client writes.
    Idle,
}

/// One run of one fault on one kind of cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Trial {
    /// The kind of cluster.
    pub runner: Manager,
    /// The replication mode.
    pub replication: Replication,
    /// The fault.
    pub fault: Incident,
    /// The number of the run, from 1.
    pub run: u32,
}

/// What to measure, and how often.
#[derive(Args, Clone, Debug)]
pub struct Selection {
    /// How often each fault is tested on each cluster.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    pub runs: u32,
    /// The clusters to compare. Default: all that are installed here.
    #[arg(long, value_enum, value_delimiter = ',')]
    pub runners: Vec<Manager>,
    /// The replication modes. Default: all.
    #[arg(long, value_enum, value_delimiter = ',')]
    pub replications: Vec<Replication>,
    /// The faults. Default: all.
    #[arg(long, value_enum, value_delimiter = ',')]
    pub faults: Vec<Incident>,
}

impl Manager {
    /// Whether this is pg_replica, with whatever settings.
    #[must_use]
    pub fn is_pg_replica(self) -> bool {
        matches!(self, Self::PgReplica | Self::PgReplicaFastest)
    }
}

impl Replication {
    fn mode(self) -> Mode {
        match self {
            Self::Async => Mode::Async,
            Self::Quorum | Self::Pair => Mode::QuorumSync,
        }
    }

    /// A pair is measured only with the loss of either host.
    fn is_tried_with(self, fault: Incident) -> bool {
        fault == Incident::HostLost || (self == Self::Pair) == (fault == Incident::StandbyLost)
    }
}

impl Incident {
    /// The fault of a scenario that it stands for.
    fn fault(self) -> Option<Fault> {
        let target = Target::Primary;
        let crash = |process| Fault::Crash { process, target };
        let freeze = |process| Fault::Freeze { process, target, with_clock: false };
        let partition = |shape| Fault::Partition { shape, ports: Ports::All };
        let isolate = |clients| {
            let inside = Side { members: vec![target], clients, rest: false };
            Shape::Sides(vec![inside, Side { members: Vec::new(), clients: 0, rest: true }])
        };
        Some(match self {
            // They differ in the world: see `WorldOptions::crashed_hosts_answer`.
            Self::HostLost | Self::AllKilled => crash(Process::Host),
            Self::StandbyLost => Fault::Crash { process: Process::Host, target: Target::Standby },
            Self::PostgresKilled => crash(Process::Postgres),
            Self::NodeKilled => crash(Process::Node),
            Self::NodeFrozen => freeze(Process::Node),
            Self::PostgresFrozen => freeze(Process::Postgres),
            Self::HostFrozen => freeze(Process::Host),
            Self::Isolated => partition(isolate(0)),
            Self::IsolatedWithClients => partition(isolate(2)),
            Self::OneWay => partition(Shape::OneWay { from: target, to: Target::Others }),
            Self::Switchover => {
                // A switchover that is not carried out makes the trial invalid.
                let request = ClusterRequest::Switchover { to: None };
                Fault::Request { request, answer: Answer::Done, times: 1, name: None }
            }
            Self::Idle => return None,
        })
    }
}

impl Trial {
    /// How long clients write before the fault. How soon Patroni reacts depends on where in its
    /// loop the fault hits, and a cluster becomes ready at a fixed point of that loop. So the runs
    /// add 1/2, 1/4, 3/4, 1/8, … of a loop, which spreads any number of runs evenly.
    fn warm_up(&self) -> Duration {
        let loop_wait = match self.runner {
            // Its own timers are shorter, so it can wait as long as the fastest Patroni.
            Manager::PgReplica | Manager::PgReplicaFastest | Manager::PatroniFastest => {
                PatroniTiming::FASTEST.loop_wait
            }
            Manager::Patroni => PatroniTiming::DEFAULT.loop_wait,
        };
        let share = f64::from(self.run.reverse_bits()) / 2_f64.powi(32);
        WARM_UP + Duration::from_secs_f64(share * f64::from(loop_wait))
    }
}

impl Selection {
    /// All trials, round by round, with the clusters next to each other. So wherever a benchmark is
    /// interrupted, the cells of its table differ by one run at most.
    fn trials(&self) -> impl Iterator<Item = Trial> {
        let Self { runs, runners, replications, faults } = self;
        iproduct!(1..=*runs, or_all(faults), or_all(replications), or_all(runners))
            .map(|(run, &fault, &replication, &runner)| Trial { runner, replication, fault, run })
            .filter(|trial| trial.replication.is_tried_with(trial.fault))
    }
}

fn or_all<T: ValueEnum>(chosen: &[T]) -> &[T] {
    if chosen.is_empty() { T::value_variants() } else { chosen }
}

/// The name of a variant on the command line and in the results.
fn name(of: impl ValueEnum) -> String {
    of.to_possible_value().unwrap_or_default().get_name().to_owned()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_trial_is_listed_once_and_in_rounds() {
        let selection = Selection {
            runners: vec![Manager::PgReplica, Manager::Patroni],
            replications: vec![Replication::Async, Replication::Quorum],
            faults: vec![Incident::HostLost, Incident::Idle],
            runs: 3,
        };
        let all: Vec<Trial> = selection.trials().collect();
        let each: BTreeSet<Trial> = all.iter().copied().collect();
        assert_eq!((all.len(), each.len()), (24, 24));
        assert!(all[..8].iter().all(|trial| trial.run == 1));
        assert!(all.chunks(2).all(|pair| pair[1] == Trial { runner: Manager::Patroni, ..pair[0] }));
    }

    #[test]
    fn the_runs_spread_the_fault_over_the_loop_of_patroni() {
        let (replication, fault) = (Replication::Async, Incident::HostLost);
        let waits = |runner| {
            [1, 2, 3].map(|run| Trial { runner, replication, fault, run }.warm_up().as_millis())
        };
        assert_eq!(waits(Manager::Patroni), [7_000, 4_500, 9_500]);
        assert_eq!(waits(Manager::PatroniFastest), [2_500, 2_250, 2_750]);
        assert_eq!(waits(Manager::PgReplica), waits(Manager::PatroniFastest));
    }
}
