//! Commands from the node to the running server on its host.

use pg_replica_protocol::ids::{Epoch, Moment};
use pg_replica_protocol::postgres::{PostgresError, SyncStandbys, TimelineOrigin, Upstream};
use tokio::sync::oneshot;

/// Where the result goes. If it is dropped, the node sees its connection break.
pub(super) type Reply<T> = oneshot::Sender<Result<T, PostgresError>>;

pub(super) enum Control {
    /// End recovery and become a primary.
    Promote(Epoch, Reply<TimelineOrigin>),
    Follow(Upstream, Reply<()>),
    /// Stop streaming.
    Detach(Reply<()>),
    SetSync(SyncStandbys, Reply<()>),
    Checkpoint(Reply<()>),
    AcceptClients(Reply<()>),
    /// Let the commit fence acknowledge commits of this epoch until this time.
    ExtendLease((Epoch, Moment), Moment, Reply<()>),
    /// Shut down in fast mode.
    StopFast,
}
