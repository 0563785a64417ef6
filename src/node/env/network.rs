//! Requests and responses between members.

use std::fmt;
use std::future::Future;
use std::time::Duration;

use pg_replica_protocol::ids::{NodeId, StoreId};

/// The member that a request is sent to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// The member.
    pub node: NodeId,
    /// The address of its node, such as `10.0.0.2:7400`.
    pub address: String,
    /// The store ID that it is expected to have; zero if the caller does not know it yet.
    pub store_id: StoreId,
}

/// Why a request got no response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NetworkError {
    /// Nothing was sent, or the peer refused the connection. The request had no effect.
    #[error("cannot connect to {0}")]
    Unreachable(NodeId),
    /// A node runs at that address, but one side does not trust the other's certificate. The
    /// request had no effect.
    #[error("{0} answers, but TLS fails because of a certificate; check the CA on both hosts")]
    Untrusted(NodeId),
    /// The deadline passed. The request may have been carried out.
    #[error("{0} did not answer in time")]
    TimedOut(NodeId),
    /// The node at that address has another store ID than expected: its disk was replaced, or the
    /// address belongs to another node now. The request had no effect.
    #[error(
        "{0} has a different store ID than the cluster has on record (was its disk replaced?); \
         remove the member and add it under a new number"
    )]
    WrongStoreId(NodeId),
}

impl NetworkError {
    /// Whether the request may have been carried out although no response came.
    #[must_use]
    pub fn outcome_unknown(&self) -> bool {
        matches!(self, Self::TimedOut(_))
    }
}

/// Sends the response to one request. If it is dropped unused, the caller's request times out.
pub struct ReplyTo<R>(Box<dyn FnOnce(R) + Send>);

impl<R> ReplyTo<R> {
    /// Wraps the function that delivers the response.
    pub fn new(send: impl FnOnce(R) + Send + 'static) -> Self {
        Self(Box::new(send))
    }

    /// Sends the response.
    pub fn send(self, response: R) {
        (self.0)(response);
    }
}

impl<R> fmt::Debug for ReplyTo<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ReplyTo")
    }
}

/// A request that has arrived.
#[derive(Debug)]
pub struct Incoming<Q, R> {
    /// The sender.
    pub from: NodeId,
    /// The IP address that the request came from.
    pub source: String,
    /// The request.
    pub request: Q,
    /// For the response.
    pub reply: ReplyTo<R>,
}

/// Whether a sender may ask more than who this node is.
pub type IsKnown = Box<dyn Fn(NodeId) -> bool + Send>;

/// The network, as one member sees it. It may lose, delay, reorder and duplicate requests, and the
/// callers have to cope with that.
pub trait Network: Clone + Send + Sync + 'static {
    /// What members ask each other.
    type Request: Send + 'static;
    /// What they answer.
    type Response: Send + 'static;

    /// Sends `request` to `peer` and returns the response. Gives up after `deadline`.
    ///
    /// - **After an error** the request may have been carried out, if the error is `TimedOut`.
    /// - **If cancelled**, the request may still be carried out.
    /// - **A second call** sends the request a second time.
    fn call(
        &self,
        peer: &Peer,
        request: Self::Request,
        deadline: Duration,
    ) -> impl Future<Output = Result<Self::Response, NetworkError>> + Send;

    /// Returns when a peer has closed an established connection, as its kernel does when its
    /// process dies. This is only a hint that saves waiting for the next heartbeat.
    fn connection_lost(&self) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }

    /// Only known senders get memory for long messages, and connections that cannot be evicted.
    fn set_known(&self, _: IsKnown) {}

    /// Returns the next request to this member, or `None` once the network was shut down.
    ///
    /// `store_id` is this member's own store ID. Requests for another store ID are refused and are
    /// not returned here.
    fn accept(
        &self,
        store_id: StoreId,
    ) -> impl Future<Output = Option<Incoming<Self::Request, Self::Response>>> + Send;
}
