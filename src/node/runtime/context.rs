//! What the loop of a node and its tasks have in common, and how the tasks reach the loop.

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
use super::postgres::WrittenHistory;
use super::questions::forced_quorums::ForcedQuorums;
use super::questions::standing::AwaitedVoters;
use super::raft::RaftHandle;
use super::serve::senders::Senders;
use super::wire::{Request, Response};
use super::{NodeConfig, NodeEnv, Observer, RunError};

/// What the loop receives.
pub(crate) enum NodeInput {
    /// An event for the core.
    Event(Box<Event>),
    /// A heartbeat of another member.
    Heartbeat { report: Box<Report>, ask: Ask, reply: ReplyTo<Response> },
    /// A request for the latest reports of all members.
    Reports { reply: ReplyTo<Response> },
    /// An operator's request for this member's PostgreSQL.
    MemberRequest { member_request: MemberRequest, reply: ReplyTo<Response> },
    /// A question about this member's database, before a recovery.
    DatabaseCopy { reply: oneshot::Sender<DatabaseCopy> },
    /// An error after which the node has to stop.
    Fatal(RunError),
}

/// What the loop and its tasks have in common.
pub(crate) struct NodeContext<E: NodeEnv> {
    pub(super) env: E,
    pub(super) config: Arc<NodeConfig>,
    pub(super) raft: RaftHandle<E>,
    pub(super) inbox: mpsc::Sender<NodeInput>,
    pub(super) observer: Arc<dyn Observer>,
    pub(super) written_history: WrittenHistory,
    pub(super) refusals: RefusalLog,
    pub(super) senders: Mutex<Senders>,
    /// `None` if this member has not had to wait for a voter.
    pub(super) awaited: Mutex<Option<AwaitedVoters>>,
    /// Whom this node believes until it is a member.
    pub(super) introduced: Mutex<BTreeSet<NodeId>>,
    pub(super) forced_quorums: ForcedQuorums,
    /// Is closed when the node ends, which stops all tasks. It never has a permit.
    pub(super) ended: Arc<Semaphore>,
}

impl<E: NodeEnv> NodeContext<E> {
    /// Sends an input to the loop. Does nothing if the loop has ended: a request then times out.
    pub(super) async fn send(&self, input: NodeInput) {
        let _ = self.inbox.send(input).await;
    }

    /// Sends an event to the core.
    pub(super) async fn send_event(&self, event: Event) {
        self.send(NodeInput::Event(Box::new(event))).await;
    }

    /// The same from inside the loop, which must not wait for room in its own inbox.
    pub(super) fn post_event(self: &Arc<Self>, event: Event) {
        let context = self.clone();
        self.spawn(async move { context.send_event(event).await });
    }

    /// Sends a request in which this member speaks for itself.
    pub(super) async fn call(
        &self,
        peer: &Peer,
        request: Request,
        deadline: Duration,
    ) -> Result<Response, NetworkError> {
        let version = self.raft.control().version;
        self.raft.process().call(self.env.network(), (peer, version), request, deadline).await
    }

    /// Starts a task that is dropped when the node ends. Boxed, because the future is many
    /// kilobytes long and would be copied several times.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let ended = self.ended.clone();
        let task = Box::pin(task);
        drop(E::Rt::spawn(async move {
            drop(select(pin!(ended.acquire()), task).await);
        }));
    }

    /// From now on, commands that this member proposes say how much of the history the event log
    /// has.
    pub(super) fn note_written_history(&self, report: &Report) {
        let elected = &self.raft.control().elected;
        let (epoch, written) = report.written_history;
        if elected.primary == Some(report.node) && elected.epoch == epoch {
            self.raft.set_written_history(written);
        }
    }

    /// The address of a member: from the control state, or in a new cluster from the configuration.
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
