//! Requests between members over the simulated network.
//!
//! Messages are passed as values, without serialization. Connection refusals also travel over the
//! network, so a caller behind a broken link sees only a timeout. Requests are refused if the
//! process is not listening, and time out if the process is listening but not reading.

use std::collections::BTreeMap;
use std::fmt;
use std::future::{Future, pending};
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::{Either, select};
use pg_replica_node::env::{Incoming, Network, NetworkError, Peer, ReplyTo};
use pg_replica_node::runtime::wire::{Request, Response};
use pg_replica_protocol::ids::{NodeId, StoreId};
use pg_replica_protocol::rules::Rules;
use serde_json::{Value, json};
use tokio::sync::{Mutex as TurnLock, mpsc, oneshot};

use crate::env::clock::{HostClock, sleep};
use crate::env::endpoint::Endpoint;
use crate::env::fabric::{Fabric, Port};
use crate::streams::lock;

/// How many unread requests a member queues, like the backlog of a listening socket. Further
/// requests are dropped, and their callers time out.
const INBOX_REQUESTS: usize = 256;

/// Delivers requests to the members that listen. Its clones are the same.
#[derive(Clone)]
pub struct Exchange(Arc<Inner>);

/// The network of one node process.
#[derive(Clone)]
pub struct SimNetwork {
    exchange: Exchange,
    node: NodeId,
    /// The member that it claims to be.
    member: NodeId,
    clock: HostClock,
    listener: Arc<ListeningNode>,
}

struct Inner {
    fabric: Fabric,
    rules: Rules,
    listeners: Mutex<BTreeMap<NodeId, Arc<ListeningNode>>>,
    /// `None` unless the messages are to be kept.
    kept: Mutex<Option<Vec<Value>>>,
}

/// A node process that listens for requests.
struct ListeningNode {
    inbox: Mutex<Option<mpsc::Sender<ReceivedRequest>>>,
    received: TurnLock<mpsc::Receiver<ReceivedRequest>>,
    /// The store ID of the process; `None` until it accepts requests.
    store_id: Mutex<Option<StoreId>>,
}

type ReceivedRequest = Incoming<Request, Response>;
type CallResult = Result<Response, NetworkError>;
/// Where the caller waits for its result. The first result is taken, later ones are ignored.
type ReplySlot = Arc<Mutex<Option<oneshot::Sender<CallResult>>>>;

/// A request on its way. A duplicated packet is a clone of it.
#[derive(Clone)]
struct SentRequest {
    from: Endpoint,
    member: NodeId,
    to: NodeId,
    store_id: StoreId,
    request: Request,
    reply_slot: ReplySlot,
}

impl Exchange {
    /// Creates an exchange over `fabric`. No member listens yet.
    #[must_use]
    pub fn new(fabric: Fabric, rules: Rules) -> Self {
        Self(Arc::new(Inner { fabric, rules, listeners: Mutex::default(), kept: Mutex::default() }))
    }

    pub(crate) fn keep_messages(&self) {
        *lock(&self.0.kept) = Some(Vec::new());
    }

    pub(crate) fn take_messages(&self) -> Vec<Value> {
        lock(&self.0.kept).take().unwrap_or_default()
    }

    /// The network for a node process that starts now. Requests to the previous process are
    /// dropped.
    #[must_use]
    pub fn open(&self, node: NodeId, clock: HostClock) -> SimNetwork {
        let (sender, receiver) = mpsc::channel(INBOX_REQUESTS);
        let listener = Arc::new(ListeningNode {
            inbox: Mutex::new(Some(sender)),
            received: TurnLock::new(receiver),
            store_id: Mutex::default(),
        });
        self.close(node);
        lock(&self.0.listeners).insert(node, listener.clone());
        SimNetwork { exchange: self.clone(), node, member: node, clock, listener }
    }

    /// The node process of `node` has ended: requests to it are refused.
    pub fn close(&self, node: NodeId) {
        let listener = lock(&self.0.listeners).remove(&node);
        if let Some(listener) = listener {
            let inbox = lock(&listener.inbox).take();
            drop(inbox);
        }
    }

    /// Sends a request that does not come from a member, with a deadline in true time. The member
    /// sees 0 as the sender, which is never a member's ID.
    pub async fn operator_call(
        &self,
        from: Endpoint,
        to: NodeId,
        request: Request,
        deadline: Duration,
    ) -> CallResult {
        // A node passes on what it was asked over HTTP in its own name.
        let member = if let Endpoint::Host(node) = from { node } else { to };
        self.call((from, member), to, StoreId::default(), request, sleep(deadline)).await
    }

    async fn call(
        &self,
        (from, member): (Endpoint, NodeId),
        to: NodeId,
        store_id: StoreId,
        request: Request,
        deadline: impl Future<Output = ()>,
    ) -> CallResult {
        let (sender, reply) = oneshot::channel();
        let reply_slot = Arc::new(Mutex::new(Some(sender)));
        let copy = lock(&self.0.kept).is_some().then(|| request.clone());
        let sent = SentRequest { from, member, to, store_id, request, reply_slot };
        let exchange = self.clone();
        let deliver = move || exchange.deliver_request(sent.clone());
        self.0.fabric.send(from, Endpoint::Host(to), Port::Node, deliver);
        let reply = pin!(async {
            match reply.await {
                Ok(result) => result,
                // The request or its response was lost. The caller finds out at its deadline.
                Err(_) => pending().await,
            }
        });
        match select(reply, pin!(deadline)).await {
            Either::Left((result, _)) => result.inspect(|response| {
                if let Some(kept) = &mut *lock(&self.0.kept) {
                    kept.push(json!([copy, response]));
                }
            }),
            Either::Right(((), _)) => Err(NetworkError::TimedOut(to)),
        }
    }

    /// Handles a request that has arrived at its host.
    fn deliver_request(&self, sent: SentRequest) {
        let SentRequest { from, member, to, store_id, request, reply_slot } = sent;
        let listener = lock(&self.0.listeners).get(&to).cloned();
        let listening = listener.and_then(|listener| {
            let own = *lock(&listener.store_id);
            let inbox = lock(&listener.inbox).clone();
            own.zip(inbox)
        });
        let is_refused = self.0.fabric.refuses(from, Endpoint::Host(to), Port::Node);
        let Some((own, inbox)) = listening.filter(|_| !is_refused) else {
            self.reply(to, from, reply_slot, Err(NetworkError::Refused(to)));
            return;
        };
        let expected = store_id == StoreId::default() || store_id == own;
        if !expected && self.0.rules.refuse_wiped_member() {
            self.reply(to, from, reply_slot, Err(NetworkError::WrongStoreId(to)));
            return;
        }
        let exchange = self.clone();
        let reply =
            ReplyTo::new(move |response| exchange.reply(to, from, reply_slot, Ok(response)));
        let source = from.to_string();
        // If the queue is full, the request is dropped, as by a full listen backlog.
        drop(inbox.try_send(Incoming { from: member, source, request, reply }));
    }

    fn reply(&self, from: NodeId, to: Endpoint, reply_slot: ReplySlot, result: CallResult) {
        let mut result = Some(result);
        let deliver = move || {
            let caller = lock(&reply_slot).take();
            if let (Some(caller), Some(result)) = (caller, result.take()) {
                // The caller may have stopped waiting.
                drop(caller.send(result));
            }
        };
        self.0.fabric.reply(Endpoint::Host(from), to, Port::Node, deliver);
    }
}

impl fmt::Debug for Exchange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Exchange")
    }
}

impl SimNetwork {
    /// The same network, for a process that claims to be `member`.
    #[must_use]
    pub fn claiming(self, member: NodeId) -> Self {
        Self { member, ..self }
    }
}

impl Network for SimNetwork {
    type Request = Request;
    type Response = Response;

    async fn call(&self, peer: &Peer, request: Request, deadline: Duration) -> CallResult {
        let until = self.clock.sleep_until(self.clock.now() + deadline);
        let from = (Endpoint::Host(self.node), self.member);
        self.exchange.call(from, peer.node, peer.store_id, request, until).await
    }

    async fn accept(&self, store_id: StoreId) -> Option<ReceivedRequest> {
        *lock(&self.listener.store_id) = Some(store_id);
        self.listener.received.lock().await.recv().await
    }
}

impl fmt::Debug for SimNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SimNetwork({})", self.node)
    }
}
