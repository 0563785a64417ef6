//! The client's end of a session.
//!
//! Sessions have no timeouts. A client that gives up simply drops the session, leaving the outcome
//! of its commit unknown. A session stays open during a partition, and resumes when the link is
//! restored.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use pg_replica_protocol::ids::{Lsn, NodeId};
use tokio::sync::oneshot;

use super::wire::{ClientRequest, ClientResponse, Input, Link, Peer, Registry};
use crate::env::clock::{sleep, true_now};
use crate::env::endpoint::Endpoint;
use crate::env::engine;
use crate::env::fabric::Port;
use crate::record::facts::Row;
use crate::streams::lock;
use crate::workload;

/// The outcome of a write, as its client knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WriteOutcome {
    /// The server acknowledged the commit.
    Acknowledged {
        /// The row that the table held before.
        found: Option<Row>,
    },
    /// The server reported an error; nothing was written.
    Refused(String),
    /// The session ended before the answer: the row may be committed.
    Broken,
}

/// Why a session could not be opened.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ConnectError(pub String);

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the session has ended")]
pub struct SessionEnded;

/// The result of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VisibleRows {
    pub rows: u64,
    /// The end of the last visible commit.
    pub upto: Lsn,
}

/// An open session. Dropping it closes it.
pub struct Session {
    pub(super) link: Link,
    inbox: Arc<ClientInbox>,
    requests: AtomicU64,
}

/// Where the server's responses arrive.
#[derive(Default)]
pub(super) struct ClientInbox {
    primary: AtomicBool,
    pending: Mutex<PendingResponse>,
}

#[derive(Default)]
struct PendingResponse {
    broken: bool,
    waiting: Option<(u64, oneshot::Sender<ClientResponse>)>,
}

impl Registry {
    /// Opens a session from `from` to the server of `to`. It waits without a limit.
    pub async fn connect(&self, from: Endpoint, to: NodeId) -> Result<Session, ConnectError> {
        let inbox = Arc::new(ClientInbox::default());
        let link = self.link(from, to, Port::Postgres, Peer::Client(inbox.clone()));
        // Created before the first message, so that dropping the future closes the session.
        let session = Session { link: link.clone(), inbox, requests: AtomicU64::new(0) };
        let answer = session.inbox.expect_response(0);
        link.send_to_server(Input::Connect(link.clone()));
        match answer.await {
            Ok(ClientResponse::Opened { primary }) => {
                session.inbox.primary.store(primary, Ordering::Relaxed);
                Ok(session)
            }
            Ok(ClientResponse::Closed(why) | ClientResponse::Refused(why)) => {
                Err(ConnectError(why))
            }
            Ok(
                ClientResponse::Committed { .. }
                | ClientResponse::Reports(_)
                | ClientResponse::VisibleRows { .. },
            )
            | Err(_) => Err(ConnectError("the connection broke".to_owned())),
        }
    }
}

impl Session {
    /// Inserts a row and commits.
    pub async fn write(&self, row: Row) -> WriteOutcome {
        match self.send_request(ClientRequest::Write(row)).await {
            Some(ClientResponse::Committed { found }) => WriteOutcome::Acknowledged { found },
            Some(ClientResponse::Refused(why)) => WriteOutcome::Refused(why),
            Some(
                ClientResponse::Opened { .. }
                | ClientResponse::Closed(_)
                | ClientResponse::Reports(_)
                | ClientResponse::VisibleRows { .. },
            )
            | None => WriteOutcome::Broken,
        }
    }

    pub async fn read(&self) -> Result<VisibleRows, SessionEnded> {
        match self.send_request(ClientRequest::Read).await {
            Some(ClientResponse::VisibleRows { rows, upto, primary }) => {
                self.inbox.primary.store(primary, Ordering::Relaxed);
                Ok(VisibleRows { rows, upto })
            }
            Some(
                ClientResponse::Opened { .. }
                | ClientResponse::Closed(_)
                | ClientResponse::Reports(_)
                | ClientResponse::Committed { .. }
                | ClientResponse::Refused(_),
            )
            | None => Err(SessionEnded),
        }
    }

    /// Whether the server was a primary when the session was opened, or at the last read.
    #[must_use]
    pub fn is_primary(&self) -> bool {
        self.inbox.primary.load(Ordering::Relaxed)
    }

    /// Whether the client knows that the session has ended.
    #[must_use]
    pub fn is_broken(&self) -> bool {
        self.inbox.pending().broken
    }

    /// The member to which the session is connected.
    #[must_use]
    pub fn server(&self) -> NodeId {
        self.link.server
    }

    pub(super) async fn send_request(&self, request: ClientRequest) -> Option<ClientResponse> {
        if self.is_broken() {
            return None;
        }
        let number = self.requests.fetch_add(1, Ordering::Relaxed) + 1;
        let answer = self.inbox.expect_response(number);
        self.link.send_to_server(Input::ClientRequest(self.link.clone(), number, request));
        answer.await.ok()
    }
}

impl workload::Servers for Registry {
    type Session = Session;

    fn now(&self) -> Duration {
        true_now()
    }

    fn sleep(&self, span: Duration) -> impl Future<Output = ()> + Send {
        // The deadline counts from this call, not from the first poll.
        sleep(span)
    }

    async fn connect(&self, from: Endpoint, to: NodeId) -> Result<Session, String> {
        self.connect(from, to).await.map_err(|refused| refused.0)
    }
}

impl workload::Session for Session {
    async fn write(&self, row: Row) -> workload::Written {
        match self.write(row).await {
            WriteOutcome::Acknowledged { found } => workload::Written::Acknowledged { found },
            WriteOutcome::Refused(_) => workload::Written::Refused,
            WriteOutcome::Broken => workload::Written::Broken,
        }
    }

    async fn read(&self) -> bool {
        self.read().await.is_ok()
    }

    fn is_writable(&self) -> bool {
        self.is_primary()
    }

    fn is_broken(&self) -> bool {
        self.is_broken()
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        // After the simulation has ended, nothing can be sent.
        if !self.is_broken() && engine::elapsed().is_some() {
            self.link.send_to_server(Input::Closed(self.link.clone()));
        }
    }
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Session({} of {})", self.link.number, self.link.server)
    }
}

impl ClientInbox {
    /// Takes a response of the server. A response to a request that was given up is dropped.
    pub(super) fn receive(&self, request: u64, answer: ClientResponse) {
        let mut pending = self.pending();
        if matches!(answer, ClientResponse::Closed(_)) {
            pending.broken = true;
        }
        let expected = pending.waiting.as_ref().is_some_and(|(number, _)| *number == request);
        if !expected && !pending.broken {
            return;
        }
        if let Some((_, send)) = pending.waiting.take() {
            // The client may have stopped waiting.
            let _ = send.send(answer);
        }
    }

    fn expect_response(&self, request: u64) -> oneshot::Receiver<ClientResponse> {
        let (send, receive) = oneshot::channel();
        self.pending().waiting = Some((request, send));
        receive
    }

    fn pending(&self) -> MutexGuard<'_, PendingResponse> {
        lock(&self.pending)
    }
}
