//! Simulated clients, and the record of what they did and observed.
//!
//! A client has its own host on the network and knows only the list of members. It searches for a
//! server that accepts writes, starting with the last one that it used, and then uses that
//! connection until it closes. A *patient* client keeps its connection even during a network
//! partition, to reveal whether a former primary is still responding. Every row is written once. If
//! a write gets no response, its outcome stays unknown.
//!
//! The clients use two small traits, so that they can also work with servers other than the model.

mod client;
mod history;
mod linearizability;

use std::future::Future;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use pg_replica_protocol::ids::NodeId;

use crate::env::endpoint::Endpoint;
use crate::env::engine;
use crate::record::facts::Row;
use crate::scenario;
use crate::streams::{Stream, Streams, lock};

pub use history::{Ended, History, Operation};
pub use linearizability::{Anomaly, Consistency, check_final_rows, find_anomalies};

/// Servers that clients can connect to.
pub trait Servers: Clone + Send + Sync + 'static {
    type Session: Session;

    /// The current time of the world of these servers.
    fn now(&self) -> Duration;
    fn sleep(&self, span: Duration) -> impl Future<Output = ()> + Send;
    /// Opens a session, or returns why that failed. It may wait forever: the client has a timeout.
    fn connect(
        &self,
        from: Endpoint,
        to: NodeId,
    ) -> impl Future<Output = Result<Self::Session, String>> + Send;
}

/// An open session. Dropping it closes it.
pub trait Session: Send + Sync + 'static {
    /// Writes a row, stores it in the shared register and commits. It may wait forever.
    fn write(&self, row: Row) -> impl Future<Output = Written> + Send;
    /// Reads the table; returns false if the session ended. It may wait forever.
    fn read(&self) -> impl Future<Output = bool> + Send;
    /// Whether the server said that it is a primary.
    fn is_writable(&self) -> bool;
    /// Whether the session is known to have ended.
    fn is_broken(&self) -> bool;
}

/// The outcome of a write, as the session knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Written {
    /// The server acknowledged the commit.
    Acknowledged {
        /// The row that was in the register before, if there was one.
        found: Option<Row>,
    },
    /// The server reported an error; nothing was written.
    Refused,
    /// The session ended before the answer: the row may be committed.
    Broken,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientKind {
    /// Writes one row after another.
    Writer,
    /// Reads the table on a primary.
    Reader,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientPlan {
    /// The number of the client. Its host and its rows are named after it.
    pub number: u32,
    pub kind: ClientKind,
    /// The average pause between two operations. The real pause is 0.5 to 1.5 times as long.
    pub think: Duration,
    /// How long it waits for the answer to a write or a read.
    pub timeout: Duration,
    /// How long it waits for a connection.
    pub connect_timeout: Duration,
    /// After how many unanswered operations in a row it gives up a connection that is still open.
    pub unanswered_max: u32,
    /// Whether it then continues with the next member. Otherwise it tries the one that did not
    /// answer again, which may still claim to be a primary.
    pub tries_next_member: bool,
}

impl ClientPlan {
    /// A writer that tries another server after the first unanswered write. It measures outages
    /// well.
    #[must_use]
    pub fn quick_writer(number: u32, think: Duration) -> Self {
        Self {
            number,
            kind: ClientKind::Writer,
            think,
            timeout: Duration::from_millis(250),
            connect_timeout: Duration::from_millis(100),
            unanswered_max: 1,
            tries_next_member: false,
        }
    }

    /// A writer that keeps its connection during a partition of several seconds.
    #[must_use]
    pub fn patient_writer(number: u32, think: Duration) -> Self {
        Self {
            timeout: Duration::from_secs(1),
            connect_timeout: Duration::from_millis(500),
            unanswered_max: 10,
            ..Self::quick_writer(number, think)
        }
    }

    /// The clients of a plan, ordered by number: first the patient writers, then the other writers,
    /// then the readers.
    #[must_use]
    pub fn all(plan: &scenario::Workload) -> Vec<Self> {
        let client = |number| {
            if number >= plan.writers {
                Self::reader(number, plan.think)
            } else if number < plan.stale {
                Self::patient_writer(number, plan.think)
            } else {
                Self { timeout: plan.timeout, ..Self::quick_writer(number, plan.think) }
            }
        };
        (0..plan.clients()).map(client).collect()
    }

    #[must_use]
    pub fn reader(number: u32, think: Duration) -> Self {
        Self { kind: ClientKind::Reader, ..Self::patient_writer(number, think) }
    }
}

#[derive(Clone, Debug)]
pub struct Workload {
    history: Arc<Mutex<History>>,
    stopping: Arc<AtomicBool>,
    streams: Streams,
}

impl Workload {
    /// A workload without clients.
    #[must_use]
    pub fn new(streams: Streams) -> Self {
        Self { history: Arc::default(), stopping: Arc::default(), streams }
    }

    /// Starts a client as a task of the caller's madsim node.
    pub fn start<S: Servers>(&self, servers: &S, plan: ClientPlan, members: &[NodeId]) {
        drop(engine::spawn(self.client_task(servers, plan, members)));
    }

    /// The future of a client, for callers that do not use madsim.
    pub fn client_task<S: Servers>(
        &self,
        servers: &S,
        plan: ClientPlan,
        members: &[NodeId],
    ) -> impl Future<Output = ()> + Send + use<S> {
        let client = client::Client::new(
            servers.clone(),
            plan.clone(),
            members.to_vec(),
            self.stream(plan.number),
            Arc::clone(&self.history),
            Arc::clone(&self.stopping),
        );
        client.run()
    }

    /// Lets every client end after its current operation.
    pub fn stop(&self) {
        self.stopping.store(true, Ordering::Relaxed);
    }

    /// Reads the history of all clients.
    pub fn history<T>(&self, look: impl FnOnce(&History) -> T) -> T {
        look(&lock(&self.history))
    }

    /// Whether any client has received an acknowledgment since `from`.
    pub fn acknowledged_since(&self, from: Duration) -> bool {
        self.history(|history| {
            let last = history.operations().iter().rev().take(64);
            last.into_iter().any(|o| o.ended == Ended::Acknowledged && o.ended_at >= from)
        })
    }

    /// The name of each writer, and when it last committed. The `stale` writers are left out,
    /// because they cling to a former primary on purpose.
    pub fn last_commits(&self, plan: &scenario::Workload) -> Vec<(String, Duration)> {
        let last = |client| self.last_acknowledgment(client).unwrap_or_default();
        (plan.stale..plan.writers)
            .map(|client| (format!("client {client}"), last(client)))
            .collect()
    }

    /// When this client last received an acknowledgment.
    fn last_acknowledgment(&self, client: u32) -> Option<Duration> {
        self.history(|history| {
            let mut operations = history.operations().iter().rev();
            let last =
                operations.find(|o| o.row.client == client && o.ended == Ended::Acknowledged);
            last.map(|operation| operation.ended_at)
        })
    }

    /// The random stream of a client. Each client has its own, so that one more client does not
    /// change the others.
    fn stream(&self, client: u32) -> Stream {
        /// The stream before this one belongs to `Concern::Workload` itself.
        const WORKLOAD_STREAMS: u64 = (5 << 56) + 1;
        Stream::of(self.streams.seed(), WORKLOAD_STREAMS + u64::from(client))
    }
}
