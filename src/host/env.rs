//! The environment of a node on a real host.

use openraft_rt_tokio::TokioRuntime;
use pg_replica_node::env::Env;
use pg_replica_node::net::OsNetwork;

use super::guard::OsGuard;
use super::postgres::OsPostgres;
use super::{OsClock, OsDisk, OsEntropy};

/// The production implementation of [`Env`].
#[derive(Clone, Debug)]
pub struct OsEnv {
    clock: OsClock,
    entropy: OsEntropy,
    network: OsNetwork,
    disk: OsDisk,
    postgres: Option<OsPostgres>,
    guard: Option<OsGuard>,
}

impl OsEnv {
    /// Assembles the environment. A witness has neither `postgres` nor `guard`.
    #[must_use]
    pub fn new(
        network: OsNetwork,
        disk: OsDisk,
        postgres: Option<OsPostgres>,
        guard: Option<OsGuard>,
    ) -> Self {
        Self { clock: OsClock, entropy: OsEntropy, network, disk, postgres, guard }
    }
}

impl Env for OsEnv {
    type Rt = TokioRuntime;
    type Clock = OsClock;
    type Network = OsNetwork;
    type Disk = OsDisk;
    type Postgres = OsPostgres;
    type Guard = OsGuard;
    type Entropy = OsEntropy;

    fn clock(&self) -> &OsClock {
        &self.clock
    }

    fn network(&self) -> &OsNetwork {
        &self.network
    }

    fn disk(&self) -> &OsDisk {
        &self.disk
    }

    fn postgres(&self) -> Option<&OsPostgres> {
        self.postgres.as_ref()
    }

    fn guard(&self) -> Option<&OsGuard> {
        self.guard.as_ref()
    }

    fn entropy(&self) -> &OsEntropy {
        &self.entropy
    }
}
