//! A client's main loop.
//!
//! A client has only the list of member IDs, and no information about roles or epochs.

use std::future::Future;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::{Either, select};
use pg_replica_protocol::ids::NodeId;

use crate::env::endpoint::Endpoint;
use crate::record::facts::Row;
use crate::streams::{Stream, lock};

use super::history::{Ended, History, Operation};
use super::{ClientKind, ClientPlan, Servers, Session, Written};

/// The pause after no member took writes.
const ROUND_PAUSE: Duration = Duration::from_millis(50);
/// After how many refused writes in a row a client searches for another server. A single refusal
/// may be temporary.
const REFUSALS_MAX: u32 = 2;

struct Open<S> {
    session: S,
    server: NodeId,
    since: Duration,
    unanswered: u32,
    refused: u32,
}

pub(super) struct Client<S: Servers> {
    servers: S,
    plan: ClientPlan,
    members: Vec<NodeId>,
    stream: Stream,
    history: Arc<Mutex<History>>,
    stopping: Arc<AtomicBool>,
    open: Option<Open<S::Session>>,
    last_member: usize,
    next_row: u64,
}

impl<S: Servers> Client<S> {
    pub(super) fn new(
        servers: S,
        plan: ClientPlan,
        members: Vec<NodeId>,
        stream: Stream,
        history: Arc<Mutex<History>>,
        stopping: Arc<AtomicBool>,
    ) -> Self {
        assert!(!members.is_empty(), "a client needs at least one member");
        let open = None;
        Self {
            servers,
            plan,
            members,
            stream,
            history,
            stopping,
            open,
            last_member: 0,
            next_row: 1,
        }
    }

    pub(super) async fn run(mut self) {
        while !self.is_stopping() {
            let think = self.plan.think;
            let pause = self.stream.between(think / 2, think + think / 2);
            self.servers.sleep(pause).await;
            if self.is_stopping() {
                return;
            }
            if self.open.as_ref().is_none_or(|open| open.session.is_broken()) {
                self.open = None;
                self.find_primary().await;
            }
            match self.plan.kind {
                ClientKind::Writer => self.write().await,
                ClientKind::Reader => self.read().await,
            }
        }
    }

    /// Tries all members once, beginning with the last one that served it, until one is a primary.
    async fn find_primary(&mut self) {
        for step in 0..self.members.len() {
            let index = (self.last_member + step) % self.members.len();
            let server = self.members[index];
            let connecting = self.servers.connect(Endpoint::Client(self.plan.number), server);
            let connected = within(&self.servers, self.plan.connect_timeout, connecting).await;
            if let Some(Ok(session)) = connected
                && session.is_writable()
            {
                self.last_member = index;
                let since = self.servers.now();
                self.open = Some(Open { session, server, since, unanswered: 0, refused: 0 });
                return;
            }
            if self.is_stopping() {
                return;
            }
        }
        self.servers.sleep(ROUND_PAUSE).await;
    }

    async fn write(&mut self) {
        let Some(open) = &mut self.open else { return };
        let row = Row { client: self.plan.number, number: self.next_row };
        self.next_row += 1;
        let invoked = self.servers.now();
        lock(&self.history).begin(row, invoked);
        let written = within(&self.servers, self.plan.timeout, open.session.write(row)).await;
        let (ended, found) = match written {
            Some(Written::Acknowledged { found }) => (Ended::Acknowledged, found),
            Some(Written::Refused) => (Ended::Refused, None),
            Some(Written::Broken) | None => (Ended::Unknown, None),
        };
        let (server, ended_at) = (open.server, self.servers.now());
        let operation = Operation { row, server, invoked, ended_at, ended, found };
        lock(&self.history).record(operation, open.since);
        let disconnect = match written {
            Some(Written::Acknowledged { .. }) => {
                (open.unanswered, open.refused) = (0, 0);
                false
            }
            Some(Written::Refused) => {
                open.refused += 1;
                open.refused >= REFUSALS_MAX
            }
            Some(Written::Broken) => true,
            None => {
                open.unanswered += 1;
                open.unanswered >= self.plan.unanswered_max
            }
        };
        if disconnect {
            if written.is_none() && self.plan.tries_next_member {
                self.last_member = (self.last_member + 1) % self.members.len();
            }
            self.open = None;
        }
    }

    async fn read(&mut self) {
        let Some(open) = &mut self.open else { return };
        let answered = within(&self.servers, self.plan.timeout, open.session.read()).await;
        match answered {
            Some(true) => open.unanswered = 0,
            Some(false) => open.unanswered = self.plan.unanswered_max,
            None => open.unanswered += 1,
        }
        // A reader wants the newest rows, so it leaves a server that has become a standby.
        if open.unanswered >= self.plan.unanswered_max || !open.session.is_writable() {
            self.open = None;
            return;
        }
        lock(&self.history).note_read();
    }

    fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Relaxed)
    }
}

/// Waits for `future`, but at most for `span`; `None` if that was too short.
async fn within<S: Servers, F: Future>(
    servers: &S,
    span: Duration,
    future: F,
) -> Option<F::Output> {
    match select(pin!(future), pin!(servers.sleep(span))).await {
        Either::Left((output, _)) => Some(output),
        Either::Right(((), _)) => None,
    }
}
