//! The environment of a node on a real host.

use openraft_rt_tokio::TokioRuntime;
use pg_replica_node::env::Env;
use pg_replica_node::net::OsNetwork;

use super::guard::OsGuard;
use super::postgres::OsPostgres;
use super::{DataMemberOnly, OsClock, OsDisk, OsEntropy};

/// The environment of a node on a real host.
#[derive(Clone, Debug)]
pub struct OsEnv {
    clock: OsClock,
    entropy: OsEntropy,
    network: OsNetwork,
    disk: OsDisk,
    postgres: DataMemberOnly<OsPostgres>,
    guard: DataMemberOnly<OsGuard>,
}

impl OsEnv {
    /// Combines the parts. A witness has neither `postgres` nor `guard`.
    #[must_use]
    pub fn new(
        network: OsNetwork,
        disk: OsDisk,
        postgres: Option<OsPostgres>,
        guard: Option<OsGuard>,
    ) -> Self {
        let (postgres, guard) = (DataMemberOnly(postgres), DataMemberOnly(guard));
        Self { clock: OsClock, entropy: OsEntropy, network, disk, postgres, guard }
    }
}

impl Env for OsEnv {
    type Rt = TokioRuntime;
    type Clock = OsClock;
    type Network = OsNetwork;
    type Disk = OsDisk;
    type Postgres = DataMemberOnly<OsPostgres>;
    type Guard = DataMemberOnly<OsGuard>;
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

    fn postgres(&self) -> &DataMemberOnly<OsPostgres> {
        &self.postgres
    }

    fn guard(&self) -> &DataMemberOnly<OsGuard> {
        &self.guard
    }

    fn entropy(&self) -> &OsEntropy {
        &self.entropy
    }
}
