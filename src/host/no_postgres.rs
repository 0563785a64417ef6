//! PostgreSQL and guard of a member that may be a witness and then has neither.

use std::collections::{BTreeMap, BTreeSet};

use pg_replica_node::env::{Guard, GuardError, Postgres};
use pg_replica_node::event_log::RecentHistory;
use pg_replica_protocol::ha::GuardDeadline;
use pg_replica_protocol::ids::{ClusterId, Epoch, Lsn, Moment, NodeId, SystemId};
use pg_replica_protocol::postgres::{
    Check, CheckFailure, Observation, PostgresError, RewindReport, StartMode, StopMode,
    SyncStandbys, TimelineOrigin, Upstream,
};

/// A part that only data members have. `None` on a witness, where every operation fails or does
/// nothing.
#[derive(Clone, Debug)]
pub struct DataMemberOnly<T>(pub Option<T>);

impl<P: Postgres> DataMemberOnly<P> {
    fn server(&self) -> Result<&P, PostgresError> {
        let none =
            || PostgresError::Permanent("this member is a witness and has no PostgreSQL".into());
        self.0.as_ref().ok_or_else(none)
    }
}

impl<P: Postgres> Postgres for DataMemberOnly<P> {
    async fn observe(&self) -> Result<Observation, PostgresError> {
        match &self.0 {
            Some(server) => server.observe().await,
            None => Ok(Observation::of_empty_directory()),
        }
    }

    async fn ended(&self) {
        match &self.0 {
            Some(server) => server.ended().await,
            None => std::future::pending().await,
        }
    }

    async fn check(&self, check: &Check) -> Result<(), CheckFailure> {
        self.server().map_err(|why| CheckFailure::Refused(why.to_string()))?.check(check).await
    }

    async fn initdb(&self, cluster: ClusterId, epoch: Epoch) -> Result<SystemId, PostgresError> {
        self.server()?.initdb(cluster, epoch).await
    }

    async fn base_backup(&self, sources: &[Upstream]) -> Result<(), PostgresError> {
        self.server()?.base_backup(sources).await
    }

    async fn rewind(&self, source: &Upstream) -> Result<RewindReport, PostgresError> {
        self.server()?.rewind(source).await
    }

    async fn start(&self, how: &StartMode) -> Result<(), PostgresError> {
        self.server()?.start(how).await
    }

    async fn promote(&self, epoch: Epoch) -> Result<TimelineOrigin, PostgresError> {
        self.server()?.promote(epoch).await
    }

    async fn follow(&self, upstream: &Upstream) -> Result<(), PostgresError> {
        self.server()?.follow(upstream).await
    }

    async fn detach(&self) -> Result<(), PostgresError> {
        self.server()?.detach().await
    }

    async fn release_replay(&self) -> Result<(), PostgresError> {
        self.server()?.release_replay().await
    }

    async fn set_sync_standbys(&self, sync: &SyncStandbys) -> Result<(), PostgresError> {
        self.server()?.set_sync_standbys(sync).await
    }

    async fn set_parameters(
        &self,
        parameters: &BTreeMap<String, String>,
    ) -> Result<(), PostgresError> {
        self.server()?.set_parameters(parameters).await
    }

    async fn maintain(
        &self,
        members: &BTreeSet<NodeId>,
        relayed: &BTreeMap<NodeId, Lsn>,
    ) -> Result<(), PostgresError> {
        self.server()?.maintain(members, relayed).await
    }

    async fn checkpoint(&self) -> Result<(), PostgresError> {
        self.server()?.checkpoint().await
    }

    async fn purge(&self) -> Result<(), PostgresError> {
        self.server()?.purge().await
    }

    async fn accept_clients(&self) -> Result<(), PostgresError> {
        self.server()?.accept_clients().await
    }

    async fn extend_lease(&self, epoch: Epoch, until: Moment) -> Result<(), PostgresError> {
        self.server()?.extend_lease(epoch, until).await
    }

    async fn record_history(&self, history: &RecentHistory) -> Result<(), PostgresError> {
        self.server()?.record_history(history).await
    }

    async fn stop(&self, how: StopMode) -> Result<(), PostgresError> {
        match &self.0 {
            Some(server) => server.stop(how).await,
            None => Ok(()),
        }
    }
}

impl<G: Guard> Guard for DataMemberOnly<G> {
    async fn arm(&self, armed: GuardDeadline) -> Result<(), GuardError> {
        match &self.0 {
            Some(guard) => guard.arm(armed).await,
            None => Err(GuardError::Gone("this member is a witness and has no guard".into())),
        }
    }

    async fn disarm(&self, epoch: Epoch) -> Result<(), GuardError> {
        match &self.0 {
            Some(guard) => guard.disarm(epoch).await,
            None => Ok(()),
        }
    }

    async fn armed(&self) -> Result<Option<GuardDeadline>, GuardError> {
        match &self.0 {
            Some(guard) => guard.armed().await,
            None => Ok(None),
        }
    }
}
