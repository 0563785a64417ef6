//! The guard: a separate process that kills PostgreSQL when its lease ends, even if the node has
//! crashed or hangs.

use std::future::Future;

use pg_replica_protocol::ha::GuardDeadline;
use pg_replica_protocol::ids::Epoch;

/// Why the guard did not answer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GuardError {
    /// The guard process does not run or does not answer. Without it, PostgreSQL must not become
    /// writable, and must not stay writable.
    #[error("the guard process does not answer: {0}")]
    Gone(String),
}

/// The guard of this host. It keeps running when the node ends.
pub trait Guard: Clone + Send + Sync + 'static {
    /// Sets the guard's deadline. At the deadline it kills PostgreSQL, unless it was armed again
    /// before.
    ///
    /// - **When it returns**, the guard has the deadline and enforces it even if this node dies.
    /// - **If cancelled**, the guard has either the old or the new deadline.
    /// - **A second call is harmless.** So is a late one: within an epoch the deadline only moves
    ///   forward. A call with an earlier deadline changes nothing.
    fn arm(&self, armed: GuardDeadline) -> impl Future<Output = Result<(), GuardError>> + Send;

    /// Removes the deadline of `epoch`. Call it only after PostgreSQL has ended.
    ///
    /// - **When it returns**, the guard has no deadline of this epoch. A deadline of another epoch
    ///   stays in force.
    /// - **If cancelled**, the deadline may or may not be removed.
    /// - **A second call is harmless.**
    fn disarm(&self, epoch: Epoch) -> impl Future<Output = Result<(), GuardError>> + Send;

    /// Returns the guard's deadline, or `None` if it has none. It changes nothing.
    ///
    /// A node that was restarted learns from it how long a running PostgreSQL may still write.
    fn armed(&self) -> impl Future<Output = Result<Option<GuardDeadline>, GuardError>> + Send;
}
