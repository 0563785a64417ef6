//! The endpoints of a network link.

use std::fmt;

use pg_replica_protocol::ids::NodeId;

/// One end of a network link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Endpoint {
    Host(NodeId),
    Client(u32),
    /// The host from which an operator sends requests.
    Operator,
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Host(node) => write!(f, "{node}"),
            Self::Client(number) => write!(f, "client{number}"),
            Self::Operator => f.write_str("operator"),
        }
    }
}
