//! Requests and responses between members.

use std::fmt;
use std::future::Future;
use std::time::Duration;

use pg_replica_protocol::ids::{NodeId, StoreId};

/// The member that a request is sent to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// The member ID that the peer's certificate must match.
    pub node: NodeId,
    /// The node's address, such as `10.0.0.2:7400`.
    pub address: String,
    /// The peer's expected store ID, or zero to skip the check.
    pub store_id: StoreId,
}

/// Why a request got no response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NetworkError {
    /// The peer's host refused or closed the connection, usually because the node is not running.
    /// The request had no effect.
    #[error("{0} refused the connection")]
    Refused(NodeId),
    /// No connection could be established, for example because the attempt timed out. This says
    /// nothing about the peer's node. The request had no effect.
    #[error("could not connect to {0}")]
    Unreachable(NodeId),
    /// A node is running at that address, but one side does not trust the other's certificate. The
    /// request had no effect.
    #[error(
        "{0} is reachable, but TLS certificate verification failed; check the CA on both hosts"
    )]
    Untrusted(NodeId),
    /// The deadline passed. The request may have been carried out.
    #[error("{0} did not respond in time")]
    TimedOut(NodeId),
    /// The peer has an unexpected store ID, because its disk was replaced or the address now
    /// belongs to another node. The request had no effect.
    #[error(
        "{0} has a store ID that does not match the cluster's records (was its disk replaced?); \
         remove the member and add it under a new number"
    )]
    WrongStoreId(NodeId),
}

impl NetworkError {
    /// Whether the request may have been executed even though no response arrived.
    #[must_use]
    pub fn outcome_unknown(&self) -> bool {
        matches!(self, Self::TimedOut(_))
    }
}

/// A handle for responding to one request. If the handle is dropped without sending a response, the
/// request times out.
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

/// A request received from another node.
#[derive(Debug)]
pub struct Incoming<Q, R> {
    /// The sender's authenticated member ID.
    pub from: NodeId,
    /// The IP address that the request came from.
    pub source: String,
    /// The decoded request body.
    pub request: Q,
    /// The channel for sending the response.
    pub reply: ReplyTo<R>,
}

/// A predicate that tests whether a sender is known. Unknown senders are limited to basic discovery
/// requests.
pub type IsKnown = Box<dyn Fn(NodeId) -> bool + Send>;

/// The network, as one member sees it. It may lose, delay, reorder and duplicate requests, and the
/// callers have to cope with that.
pub trait Network: Clone + Send + Sync + 'static {
    /// The type of request that members send to each other.
    type Request: Send + 'static;
    /// The corresponding response type.
    type Response: Send + 'static;

    /// Sends `request` to `peer` and returns the response. Gives up after `deadline`.
    ///
    /// - **After a `TimedOut` error**, the request may still have been executed.
    /// - **If canceled**, the request may still be carried out.
    /// - **A second call** sends the request a second time.
    fn call(
        &self,
        peer: &Peer,
        request: Self::Request,
        deadline: Duration,
    ) -> impl Future<Output = Result<Self::Response, NetworkError>> + Send;

    /// Completes when a peer closes an established connection, for example because the peer's
    /// process has died. This is only a hint, which lets the node react without waiting for the
    /// next heartbeat.
    fn connection_lost(&self) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }

    /// Sets the predicate that identifies known senders. Only known senders may send large messages
    /// or hold connections that are protected from eviction.
    fn set_known(&self, _: IsKnown) {}

    /// Returns the next incoming request, or `None` once the network has been shut down.
    ///
    /// `store_id` is this member's own store ID. Requests addressed to a different store ID are
    /// rejected before they reach the caller.
    fn accept(
        &self,
        store_id: StoreId,
    ) -> impl Future<Output = Option<Incoming<Self::Request, Self::Response>>> + Send;
}
