//! Random sequences of operations, which reach states that the other tests do not cover.
//!
//! There are two hosts, and at most one primary. After each step, both servers must be in the
//! expected state. At the end, the servers are joined into one cluster again, and both must have
//! all of the last primary's rows.

use pg_replica_node::env::Postgres;
use pg_replica_protocol::ids::Epoch;
use pg_replica_protocol::postgres::{Observation, Process, ServerRole, StopMode};
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::cluster::{TestCluster, WRITE_TIMEOUT, WriteResult, as_primary};

const STEPS: u32 = 14;

/// The expected state of a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ServerState {
    Primary,
    /// Stopped, and may restart as the primary of its epoch.
    StoppedPrimary,
    /// A running standby without an upstream.
    Detached,
    Streaming,
    StoppedStandby,
    /// Stopped, and the other server was promoted since.
    Diverged,
}

struct RandomOperations<C> {
    cluster: C,
    epoch: u64,
    states: [ServerState; 2],
    /// The rows that were acknowledged and that the next primary must have.
    rows: Vec<u64>,
    next_row: u64,
}

impl<C: TestCluster> RandomOperations<C> {
    async fn new(cluster: C) -> Self {
        cluster.bootstrap_with_standbys(&[2]).await;
        let states = [ServerState::Primary, ServerState::Streaming];
        Self { cluster, epoch: 1, states, rows: Vec::new(), next_row: 1 }
    }

    fn state(&self, node: u64) -> ServerState {
        self.states[usize::try_from(node - 1).unwrap()]
    }

    fn set_state(&mut self, node: u64, state: ServerState) {
        self.states[usize::try_from(node - 1).unwrap()] = state;
    }

    fn other(node: u64) -> u64 {
        3 - node
    }

    /// The primary of the current epoch, running or stopped.
    fn primary(&self) -> u64 {
        let is_primary = |node: &u64| {
            matches!(self.state(*node), ServerState::Primary | ServerState::StoppedPrimary)
        };
        [1, 2].into_iter().find(is_primary).unwrap()
    }

    async fn step(&mut self, random: &mut ChaCha8Rng) {
        let primary = self.primary();
        let standby = Self::other(primary);
        let is_running = self.state(primary) == ServerState::Primary;
        match (random.random_range(0..8), self.state(standby)) {
            (0 | 1, _) => self.write(primary, is_running).await,
            (2, _) if is_running => self.stop(primary, random).await,
            (2, _) => self.restart_primary(primary).await,
            (3, ServerState::Streaming | ServerState::Detached) => self.stop(standby, random).await,
            (3 | 4, ServerState::StoppedStandby) => {
                self.cluster.start_detached(standby).await;
                self.set_state(standby, ServerState::Detached);
            }
            (4, ServerState::Streaming) => {
                self.cluster.server(standby).detach().await.unwrap();
                self.set_state(standby, ServerState::Detached);
            }
            (5 | 6, ServerState::Detached) if is_running => {
                self.cluster.follow(standby, primary, self.epoch).await;
                self.set_state(standby, ServerState::Streaming);
            }
            (5..=7, ServerState::Diverged) if is_running => {
                self.rejoin(standby, primary, random).await;
            }
            (7, ServerState::Streaming) if is_running => {
                self.change_primary(primary, standby, random).await;
            }
            _ => self.write(primary, is_running).await,
        }
    }

    async fn write(&mut self, primary: u64, is_running: bool) {
        let row = self.next_row;
        self.next_row += 1;
        let result = self.cluster.write(primary, row, WRITE_TIMEOUT).await;
        let expected = if is_running { WriteResult::Acknowledged } else { WriteResult::Refused };
        assert_eq!(result, expected);
        if is_running {
            self.rows.push(row);
        }
        let on_standby = self.cluster.write(Self::other(primary), row, WRITE_TIMEOUT).await;
        assert_eq!(on_standby, WriteResult::Refused);
    }

    async fn stop(&mut self, node: u64, random: &mut ChaCha8Rng) {
        let mode = if random.random_bool(0.5) { StopMode::Fast } else { StopMode::Immediate };
        self.cluster.server(node).stop(mode).await.unwrap();
        let was_primary = self.state(node) == ServerState::Primary;
        let stopped =
            if was_primary { ServerState::StoppedPrimary } else { ServerState::StoppedStandby };
        self.set_state(node, stopped);
    }

    async fn restart_primary(&mut self, node: u64) {
        self.cluster.start_primary(node, &as_primary(self.epoch)).await;
        self.set_state(node, ServerState::Primary);
    }

    /// A switchover, in which the standby receives everything, or a failover.
    async fn change_primary(&mut self, old: u64, new: u64, random: &mut ChaCha8Rng) {
        let is_switchover = random.random_bool(0.5);
        let mode = if is_switchover { StopMode::Fast } else { StopMode::Immediate };
        self.cluster.server(old).stop(mode).await.unwrap();
        self.set_state(old, ServerState::Diverged);
        self.epoch += 1;
        self.cluster.promote(new, self.epoch).await;
        self.set_state(new, ServerState::Primary);
        let rows = self.cluster.rows(new).await;
        assert!(self.rows.starts_with(&rows), "{rows:?} is not a prefix of {:?}", self.rows);
        if is_switchover {
            assert_eq!(rows, self.rows, "a clean shutdown sends all rows");
        }
        self.rows = rows;
    }

    async fn rejoin(&mut self, node: u64, primary: u64, random: &mut ChaCha8Rng) {
        let source = self.cluster.upstream(primary, self.epoch);
        let server = self.cluster.server(node);
        if random.random_bool(0.7) {
            server.rewind(&source).await.unwrap();
        } else {
            server.base_backup(std::slice::from_ref(&source)).await.unwrap();
        }
        self.cluster.start_with_upstream(node, &source).await;
        self.cluster.follow(node, primary, self.epoch).await;
        self.set_state(node, ServerState::Streaming);
    }

    async fn check(&self) {
        for node in [1, 2] {
            let expected = self.state(node);
            let is_expected = |seen: &Observation| {
                let is_down = matches!(seen.process, Process::Down { .. });
                let is_standby = seen.role == ServerRole::Standby;
                let is_up = seen.process == Process::Up;
                match expected {
                    ServerState::Primary => is_up && !is_standby && seen.accepts_clients,
                    ServerState::StoppedPrimary | ServerState::Diverged => {
                        is_down && !seen.may_write()
                    }
                    ServerState::StoppedStandby => is_down && is_standby,
                    ServerState::Detached => is_up && is_standby && seen.receiver.is_none(),
                    ServerState::Streaming => is_up && is_standby,
                }
            };
            self.cluster.wait_until(node, &format!("is {expected:?}"), is_expected).await;
        }
        let history = self.cluster.server(self.primary()).observe().await.unwrap().history;
        assert_eq!(history.last().map(|origin| origin.epoch), Some(Epoch(self.epoch)));
    }

    /// Makes both servers one cluster again, and compares their rows.
    async fn finish(&mut self, random: &mut ChaCha8Rng) {
        let primary = self.primary();
        let standby = Self::other(primary);
        if self.state(primary) == ServerState::StoppedPrimary {
            self.restart_primary(primary).await;
        }
        match self.state(standby) {
            ServerState::Diverged => self.rejoin(standby, primary, random).await,
            ServerState::StoppedStandby => {
                self.cluster.start_detached(standby).await;
                self.cluster.follow(standby, primary, self.epoch).await;
            }
            ServerState::Primary
            | ServerState::StoppedPrimary
            | ServerState::Detached
            | ServerState::Streaming => {
                self.cluster.follow(standby, primary, self.epoch).await;
            }
        }
        let row = self.next_row;
        self.cluster.commit(primary, row).await;
        self.rows.push(row);
        self.cluster.wait_for_rows(standby, &self.rows).await;
        assert_eq!(self.cluster.rows(primary).await, self.rows);
    }
}

async fn run(cluster: impl TestCluster, seed: u64) {
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    let mut operations = RandomOperations::new(cluster).await;
    for _ in 0..STEPS {
        operations.step(&mut random).await;
        operations.check().await;
    }
    operations.finish(&mut random).await;
}

pub(crate) async fn random_operations_with_seed_1(cluster: impl TestCluster) {
    run(cluster, 1).await;
}

pub(crate) async fn random_operations_with_seed_2(cluster: impl TestCluster) {
    run(cluster, 2).await;
}

pub(crate) async fn random_operations_with_seed_3(cluster: impl TestCluster) {
    run(cluster, 3).await;
}
