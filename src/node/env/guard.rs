//! The interface to the guard, a separate process that kills PostgreSQL if its lease is not
//! renewed for too long, even if the node has crashed or hung.

use std::future::Future;

use pg_replica_protocol::ha::GuardDeadline;
use pg_replica_protocol::ids::Epoch;

/// An error from communicating with the guard.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GuardError {
    /// The guard process is not running or not responding. PostgreSQL must not become or remain
    /// writable without a guard.
    #[error("the guard process is not responding: {0}")]
    Gone(String),
}

/// This host's guard process, which keeps running after the node exits.
pub trait Guard: Clone + Send + Sync + 'static {
    /// Arms the guard with a deadline. Unless the guard is re-armed in time, it will kill
    /// PostgreSQL at that deadline.
    ///
    /// - **When it returns**, the guard has received the deadline and will enforce it even if this
    ///   node dies.
    /// - **If canceled**, either the old or the new deadline is in effect.
    /// - **Idempotent.** Delayed calls are also harmless, because within an epoch the deadline only
    ///   moves forward.
    fn arm(&self, armed: GuardDeadline) -> impl Future<Output = Result<(), GuardError>> + Send;

    /// Clears the deadline for `epoch`. Call this only after PostgreSQL has exited.
    ///
    /// - **When it returns**, the guard has no deadline for this epoch. A deadline for any other
    ///   epoch remains in effect.
    /// - **If canceled**, the deadline may or may not be removed.
    /// - **Idempotent.**
    fn disarm(&self, epoch: Epoch) -> impl Future<Output = Result<(), GuardError>> + Send;

    /// Returns the guard's current deadline, if any, without changing it.
    ///
    /// A restarted node uses this to find out how long a running PostgreSQL server may keep
    /// accepting writes.
    fn armed(&self) -> impl Future<Output = Result<Option<GuardDeadline>, GuardError>> + Send;
}
