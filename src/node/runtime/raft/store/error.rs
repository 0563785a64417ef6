//! Errors that prevent Raft from starting on this member.

use pg_replica_protocol::control::TooOld;
use pg_replica_protocol::ids::NodeId;

use crate::env::DiskError;

use super::FILE;

/// Why the Raft store cannot be used. The store has not been modified.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The file could not be opened.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The file could not be read or written.
    #[error("could not access {FILE}: {0}")]
    Unusable(std::io::Error),
    /// The file's content is not valid.
    #[error(
        "{FILE} is damaged ({0}); remove this member from the cluster, empty its data \
         directory, and add it again under a new number"
    )]
    Damaged(String),
    /// The store belongs to another cluster.
    #[error(
        "the Raft store belongs to cluster {found:?}, but this member is configured for \
         cluster {expected:?}; correct the configuration or use another directory"
    )]
    OtherCluster {
        /// The cluster name recorded in the store.
        found: String,
        /// The configured cluster name.
        expected: String,
    },
    /// The store belongs to another member.
    #[error(
        "the Raft store belongs to member {found}, but this member is configured as \
         {expected}; correct the configuration or use another directory"
    )]
    OtherNode {
        /// The member ID recorded in the store.
        found: NodeId,
        /// The configured member ID.
        expected: NodeId,
    },
    /// The store's format level is too new for this binary.
    #[error(transparent)]
    Newer(#[from] TooOld),
    /// The store is valid, but the Raft library did not start.
    #[error("could not start Raft: {0}")]
    Failed(String),
}
