//! State shared between a node's event loop and its background tasks.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select;
use openraft_rt::AsyncRuntime;
use parking_lot::Mutex;
use pg_replica_protocol::ha::{Ask, Event, MemberRequest, Report};
use pg_replica_protocol::ids::{NodeId, StoreId};
use tokio::sync::{Semaphore, mpsc, oneshot};

use crate::env::{NetworkError, Peer, ReplyTo};
use crate::refusal_log::RefusalLog;

use super::force_quorum::DatabaseCopy;
use super::polling::forced_quorums::ForcedQuorums;
use super::polling::identity::AwaitedVoters;
use super::polling::links::Links;
use super::postgres::WrittenHistory;
use super::raft::RaftHandle;
use super::serve::senders::Senders;
use super::wire::{Request, Response};
use super::{NodeConfig, NodeEnv, Observer, RunError};

/// A message to the event loop.
pub(crate) enum NodeInput {
    /// An event for the core.
    Event(Box<Event>),
    /// A heartbeat from another member.
    Heartbeat { report: Box<Report>, ask: Ask, reply: ReplyTo<Response> },
    /// A request for the latest reports of all members.
    Reports { reply: ReplyTo<Response> },
    /// An operator request that targets this member's PostgreSQL server.
    MemberRequest { member_request: MemberRequest, reply: ReplyTo<Response> },
    /// A request for this member's WAL position, made before forcing a quorum.
    DatabaseCopy { reply: oneshot::Sender<DatabaseCopy> },
    /// An error that requires the node to exit.
    Fatal(RunError),
}

/// Gives background tasks access to the environment, Raft and the event loop's inbox.
pub(crate) struct NodeContext<E: NodeEnv> {
    pub(super) env: E,
    pub(super) config: Arc<NodeConfig>,
    pub(super) raft: RaftHandle<E>,
    pub(super) inbox: mpsc::Sender<NodeInput>,
    pub(super) observer: Arc<dyn Observer>,
    pub(super) written_history: WrittenHistory,
    pub(super) refusals: RefusalLog,
    pub(super) senders: Mutex<Senders>,
    /// The voters that this member has been waiting for since boot, or `None` if no wait was
    /// needed.
    pub(super) awaited: Mutex<Option<AwaitedVoters>>,
    /// The peers that this node trusts until it has joined the cluster.
    pub(super) introduced: Mutex<BTreeSet<NodeId>>,
    pub(super) forced_quorums: ForcedQuorums,
    pub(super) links: Links,
    /// A cancellation signal for all tasks. The semaphore never has any permits, and is closed when
    /// the node exits.
    pub(super) ended: Arc<Semaphore>,
}

impl<E: NodeEnv> NodeContext<E> {
    /// Sends an input to the event loop. If the loop has exited, the input is dropped and any
    /// associated request times out.
    pub(super) async fn send(&self, input: NodeInput) {
        let _ = self.inbox.send(input).await;
    }

    /// Sends an event to the core.
    pub(super) async fn send_event(&self, event: Event) {
        self.send(NodeInput::Event(Box::new(event))).await;
    }

    /// Like `send_event`, but for use inside the event loop. The loop would deadlock if it waited
    /// for space in its own inbox.
    pub(super) fn post_event(self: &Arc<Self>, event: Event) {
        let context = self.clone();
        self.spawn(async move { context.send_event(event).await });
    }

    /// Sends a request on behalf of this member. The request is stamped so that the receiver can
    /// verify the sender.
    pub(super) async fn call(
        &self,
        peer: &Peer,
        request: Request,
        deadline: Duration,
    ) -> Result<Response, NetworkError> {
        let version = self.raft.control().version;
        self.raft.process().call(self.env.network(), (peer, version), request, deadline).await
    }

    /// Spawns a task that is canceled when the node exits. The future is boxed because it can be
    /// many kilobytes in size and would otherwise be copied several times.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let ended = self.ended.clone();
        let task = Box::pin(task);
        drop(E::Rt::spawn(async move {
            drop(select(pin!(ended.acquire()), task).await);
        }));
    }

    /// Records how much history the current primary has written to the event log. This position is
    /// attached to the commands that this member proposes.
    pub(super) fn note_written_history(&self, report: &Report) {
        let elected = &self.raft.control().elected;
        let (epoch, written) = report.written_history;
        if elected.primary == Some(report.node) && elected.epoch == epoch {
            self.raft.set_written_history(epoch, written);
        }
    }

    /// Looks up a member's address in the control state, falling back to the configuration during
    /// bootstrap.
    pub(super) fn peer(&self, node: NodeId) -> Option<Peer> {
        let control = self.raft.control();
        if let Some(member) = control.members.get(&node) {
            let address = self.raft.process().new_addresses.address_of(node, &member.address);
            return Some(Peer { node, address, store_id: member.store_id });
        }
        let member = self.config.initial_members.get(&node)?;
        Some(Peer { node, address: member.address.clone(), store_id: StoreId::default() })
    }
}
