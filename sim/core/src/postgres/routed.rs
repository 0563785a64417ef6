//! Models the extension's support for routed sessions: state reports, commit markers and draining.
//!
//! The model's connections carry typed messages rather than bytes, so a session's backend is split
//! in two. [`RoutedBackend`] speaks the PostgreSQL wire protocol with the router, while the server
//! handles everything that other sessions can see. The backend supports `begin`, `insert N`,
//! `commit`, `rollback` and the router's commands.

use std::time::Duration;

use pg_replica_protocol::ids::{Lsn, NodeId};
use pg_replica_router::message::{self, Message};
use pg_replica_router::session::Greeting;

use super::durable::Marker;
use super::process::RunningServer;
use super::session::Session;
use super::state::Running;
use super::wire::{ClientRequest, ClientResponse, Link, Registry};
use crate::env::clock::sleep;
use crate::env::endpoint::Endpoint;
use crate::record::facts::Row;

/// As in `extension/drain.c`: how long a drain waits, and how long new transactions do.
const DRAIN_LIMIT: Duration = Duration::from_secs(2);
const CLOSED_FOR: Duration = Duration::from_secs(5);
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Clone, Copy)]
pub(super) enum RoutedRequest {
    Greet,
    /// It is refused during a drain.
    Begin,
    Commit(Row, Marker),
    End,
    FindCommit {
        key: u64,
        request: u64,
        after: Lsn,
    },
}

impl Running {
    /// The drain follows the checkpoint before a planned shutdown.
    fn is_after_checkpoint(&self, now: Duration, within: Duration) -> bool {
        self.checkpoint_ends.is_some_and(|end| (end..end + within).contains(&now))
    }

    pub(super) fn is_draining(&self, now: Duration) -> bool {
        self.is_after_checkpoint(now, DRAIN_LIMIT)
            && self.routed_transactions.iter().any(|it| self.sessions.contains_key(it))
    }
}

impl RunningServer<'_> {
    pub(super) fn on_routed_request(&mut self, link: Link, number: u64, request: RoutedRequest) {
        let mut reports = vec![("lsn", format!("{:x}", self.dir.written().0))];
        match request {
            RoutedRequest::Greet => {
                let start = self.core.node.0 << 32 | self.run.generation;
                let has_lease = self.run.is_writable() && self.core.fence_allows_commits(self.run);
                let epoch = if has_lease { self.run.epoch.0 } else { 0 };
                reports.push(("server", format!("{start:x} {epoch:x}")));
            }
            RoutedRequest::Begin if self.run.is_after_checkpoint(self.now, CLOSED_FOR) => {
                return link.send_to_client(number, ClientResponse::Refused("a drain".into()));
            }
            RoutedRequest::Begin => _ = self.run.routed_transactions.insert(link.number),
            RoutedRequest::End => _ = self.run.routed_transactions.remove(&link.number),
            RoutedRequest::Commit(row, marker) => {
                return self.write(link, number, row, Some(marker));
            }
            RoutedRequest::FindCommit { key, request, after } => {
                let is_its =
                    |it: &Marker| key == u64::from(it.key) && request <= u64::from(it.request);
                let found = self.dir.markers_after(after).find(is_its);
                let answer = found.map(|it| if it.is_commit { "commit" } else { "result" });
                let is_gone = self.dir.upgraded.is_some_and(|it| after < it.first_lsn);
                let answer = if is_gone { Some("perhaps") } else { answer };
                reports.push(("committed", answer.unwrap_or("nothing").into()));
            }
        }
        link.send_to_client(number, ClientResponse::Reports(reports));
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Transaction {
    None,
    Open(Option<Row>),
    Lost,
    Failed,
}

/// A routed session on its server. Its functions return `None` if the connection has ended.
pub(crate) struct RoutedBackend {
    pub(crate) output: Vec<u8>,
    /// What the router still reads when the connection has ended.
    pub(crate) last_words: Vec<u8>,
    session: Session,
    key: u32,
    request: u32,
    transaction: Transaction,
}

impl RoutedBackend {
    /// Returns a function that tells whether the connection's packets are getting through.
    pub(crate) fn link_probe(&self) -> impl Fn() -> bool + use<> {
        let link = self.session.link.clone();
        move || link.is_open()
    }

    pub(crate) async fn log_in(
        servers: &Registry,
        (from, to): (Endpoint, NodeId),
        key: u32,
    ) -> Option<(Self, Greeting)> {
        let (session, transaction) = (servers.connect(from, to).await.ok()?, Transaction::None);
        let mut backend = Self {
            output: Vec::new(),
            last_words: Vec::new(),
            session,
            key,
            request: 1,
            transaction,
        };
        backend.ask(RoutedRequest::Greet).await?;
        let greeting = Greeting::parse(key.into(), &std::mem::take(&mut backend.output));
        Some((backend, greeting))
    }

    pub(crate) async fn take(&mut self, input: &[u8]) -> Option<()> {
        let text = |it: Message<'_>, at| String::from_utf8_lossy(it.text(at)).into_owned();
        for message in message::messages(input) {
            match message.kind() {
                b'Q' => self.run(&text(message, 0)).await?,
                // Only the router sends this, and executes the statement at once.
                b'P' => self.run(&text(message, 1)).await?,
                _ => {}
            }
            if matches!(message.kind(), b'Q' | b'S') {
                let status = match self.transaction {
                    Transaction::None => b"I",
                    Transaction::Open(_) | Transaction::Lost => b"T",
                    Transaction::Failed => b"E",
                };
                message::put(&mut self.output, b'Z', &[status]);
                self.request += 1;
            }
        }
        Some(())
    }

    async fn run(&mut self, statement: &str) -> Option<()> {
        use Transaction::{Failed, Lost, Open};
        let words: Vec<&str> = statement.split([' ', '\'']).filter(|it| !it.is_empty()).collect();
        let row = |number: &str| Row::routed(number.parse().expect("the client sends a number"));
        let (key, request) = (self.key, self.request);
        let commit =
            |row, is_commit| RoutedRequest::Commit(row, Marker { key, request, is_commit });
        let before = self.transaction;
        let fails =
            words[0] == "pg_replica" || (matches!(before, Lost | Failed) && words != ["rollback"]);
        let (requests, after) = match (&words[..], before) {
            (["commit"], Open(Some(row))) => (vec![commit(row, true)], Transaction::None),
            (["commit" | "rollback"], _) => (vec![RoutedRequest::End], Transaction::None),
            (_, Open(_) | Lost | Failed) if fails => (Vec::new(), Failed),
            (["begin"], _) => (vec![RoutedRequest::Begin], Open(None)),
            (["insert", number], Open(_)) => (Vec::new(), Open(Some(row(number)))),
            (["insert", it], _) => (vec![RoutedRequest::Begin, commit(row(it), false)], before),
            ([_, "pg_replica.lost_transaction", ..], _) => (Vec::new(), Lost),
            (&[_, "pg_replica.find_commit", _, key, request, after], _) => {
                let number = |it| u64::from_str_radix(it, 16).expect("the router sends numbers");
                let [key, request, after] = [key, request, after].map(number);
                (vec![RoutedRequest::FindCommit { key, request, after: Lsn(after) }], before)
            }
            _ => (Vec::new(), before),
        };
        for request in requests {
            if self.ask(request).await.is_none() {
                // Only a real shutdown says so. It would be just as true after a crash.
                let has_waited = matches!(request, RoutedRequest::Begin);
                let report = format!("pg_replica.uncommitted\0{:x}\0", self.request);
                has_waited.then(|| message::put(&mut self.last_words, b'S', &[report.as_bytes()]));
                return None;
            }
        }
        self.transaction = after;
        let (kind, body) = match words[0] {
            "pg_replica" => (b'E', "C42601\0".into()),
            _ if fails => (b'E', "C40001\0".into()),
            tag => (b'C', tag.to_uppercase()),
        };
        message::put(&mut self.output, kind, &[body.as_bytes(), b"\0"]);
        Some(())
    }

    async fn ask(&mut self, request: RoutedRequest) -> Option<()> {
        loop {
            match (self.session.send_request(ClientRequest::Routed(request)).await?, request) {
                (ClientResponse::Reports(reports), _) => {
                    for (name, value) in reports {
                        let body = format!("pg_replica.{name}\0{value}\0");
                        message::put(&mut self.output, b'S', &[body.as_bytes()]);
                    }
                    return Some(());
                }
                (ClientResponse::Committed { .. }, _) => return Some(()),
                (ClientResponse::Refused(_), RoutedRequest::Begin) => {
                    sleep(DRAIN_POLL_INTERVAL).await
                }
                // Without a lease, the extension ends a routed session.
                _ => return None,
            }
        }
    }
}
