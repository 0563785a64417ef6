//! One session of a client, across servers. It takes bytes and events, and gives bytes.
//!
//! 1. A *request* is what a client sends until the server answers with `ReadyForQuery`. The router
//!    lets one request through at a time, and keeps it until then (`request`).
//! 2. It holds the replies back until they are complete, as far as the client can bear that. So
//!    after a crash the client has usually seen none of them (`replies`).
//! 3. The extension reports the session's settings, and what *pins* it to its server (`state`).
//! 4. When the server is lost, the session waits for its client's next request, and for a primary.
//! 5. It asks the next server what the open request has committed, restores the state there, and
//!    sends the request again or makes it fail (`moving`).
//!
//! After a move, a session behaves exactly as it would have on one server, or it gets an error.

mod moving;
mod replies;
mod request;
mod rules;
mod state;
mod statements;
#[cfg(test)]
mod tests;

use pg_replica_protocol::ids::Lsn;
use pg_replica_protocol::rules::Rules;

pub use crate::message::Problem;
use crate::message::{self, Message, Next, client};

use moving::{Loss, Move};
use request::{ClientRequest, Committed};
pub use state::{Greeting, ServerStart, SessionState};
use statements::Statements;

/// The SQLSTATE for a request that has committed, and whose result is lost. The standard leaves
/// codes with this letter to implementations.
pub const HAS_COMMITTED: &str = "08R01";
/// The SQLSTATE for a request that may have committed. After any other error of the router, it has
/// not.
pub const MAY_HAVE_COMMITTED: &str = "08007";

/// The status in `ReadyForQuery` outside a transaction.
const IDLE: u8 = b'I';

/// Why a session is pinned whose request would take too much of the router's memory.
const TOO_MANY_CHANGES: &str = "has prepared or removed too many statements in one request";

/// What a session needs from the shell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// Its bytes are to be carried to and from client and server.
    Relay,
    /// It has no server, and needs none until its client sends a request.
    Nothing,
    /// A login to the primary, for [`ClientSession::move_to`].
    Server,
    /// It has ended. The rest of its output is still to be sent.
    End,
}

#[derive(Debug)]
enum Link {
    Up,
    Lost(Loss),
    Moving(Move),
    /// With the router's error, if the router has ended it.
    Ended(Option<Problem>),
}

/// A client's session.
#[derive(Debug)]
pub struct ClientSession {
    /// Bytes for the client. The shell removes what it has sent.
    pub to_client: Vec<u8>,
    /// The same for the server.
    pub to_server: Vec<u8>,
    /// The SQLSTATE of each error of the router. The shell removes what it has counted.
    pub errors: Vec<&'static str>,
    /// All are kept, except in a simulation.
    pub rules: Rules,
    link: Link,
    /// Whether the server has warned that it is about to end.
    is_warned: bool,
    /// Whether somebody ends this session on purpose, while the server goes on.
    is_terminated: bool,
    /// The session on its server. During a move, that is still the lost one.
    server: SessionState,
    statements: Statements,
    /// The status of the transaction, as the client was last told.
    status: u8,
    request: Option<ClientRequest>,
    /// Replies that the client has not got yet.
    held: Vec<u8>,
    /// What the client gets in place of the server's next error, unless a statement succeeds first.
    next_error: Option<Problem>,
    /// Why the router has lost track of the session, for good. It then lets every message through.
    pin: Option<&'static str>,
    /// How much is still to come of a large message of the client, and of the server.
    rest_of_client: usize,
    rest_of_server: usize,
    /// Whether input waits that can only be passed to a server, because it cannot be kept.
    has_large_input: bool,
    moves: u64,
}

impl ClientSession {
    /// A session that has just logged in. Its client gets the server's parameters.
    #[must_use]
    pub fn new(greeting: Greeting) -> Self {
        let mut to_client = Vec::new();
        greeting.state.put_parameters(&SessionState::default(), &mut to_client);
        Self {
            to_client,
            to_server: Vec::new(),
            errors: Vec::new(),
            rules: Rules::ALL_KEPT,
            link: Link::Up,
            is_warned: false,
            is_terminated: false,
            server: greeting.state,
            statements: Statements::default(),
            status: IDLE,
            request: None,
            held: Vec::new(),
            next_error: None,
            pin: None,
            rest_of_client: 0,
            rest_of_server: 0,
            has_large_input: false,
            moves: 0,
        }
    }

    /// What it needs now.
    #[must_use]
    pub fn need(&self) -> Need {
        match self.link {
            Link::Up | Link::Moving(_) => Need::Relay,
            Link::Lost(_) if self.is_waiting() => Need::Server,
            Link::Lost(_) => Need::Nothing,
            Link::Ended(_) => Need::End,
        }
    }

    /// Whether its client waits for an answer.
    #[must_use]
    pub fn is_waiting(&self) -> bool {
        self.request.is_some() || self.has_large_input
    }

    /// Whether its requests reach a server.
    #[must_use]
    pub fn is_up(&self) -> bool {
        matches!(self.link, Link::Up)
    }

    /// Whether its client has an open transaction.
    #[must_use]
    pub fn is_in_transaction(&self) -> bool {
        self.status != IDLE
    }

    /// Whether its client waits for a request that it has cancelled.
    #[must_use]
    pub fn is_cancelled(&self) -> bool {
        self.request.as_ref().is_some_and(|request| request.is_cancelled)
    }

    /// How often it has moved to another server.
    #[must_use]
    pub fn moves(&self) -> u64 {
        self.moves
    }

    /// The error with which the router has ended it.
    #[must_use]
    pub fn problem(&self) -> Option<&Problem> {
        if let Link::Ended(problem) = &self.link { problem.as_ref() } else { None }
    }

    /// Takes a position that another source has seen on the same start of the server, and returns
    /// the later one. The search for a commit begins there, so a later one makes it shorter.
    pub fn share_lsn(&mut self, start: ServerStart, lsn: Lsn) -> Lsn {
        if self.server.start != Some(start) {
            return lsn;
        }
        self.server.lsn = self.server.lsn.max(lsn);
        self.server.lsn
    }

    /// The client wants its request to be cancelled. It is never sent again.
    pub fn cancel(&mut self) {
        if let Some(request) = &mut self.request {
            request.is_cancelled = true;
        }
    }

    /// Ends the session, because it cannot go on for this reason. The error says what is known
    /// about the open request; `code` applies if no request can have committed.
    pub fn close(&mut self, code: &'static str, why: &str) {
        let known = if self.pin.is_some() {
            // Requests are no longer being tracked, so assume the worst.
            Some((Committed::Unknown, true))
        } else {
            self.request.as_ref().map(|request| (request.committed, request.sent.is_some()))
        };
        self.end(match known {
            None | Some((Committed::Nothing, false)) => Problem::new(code, why),
            Some((Committed::Nothing | Committed::Unknown, _)) => Problem::new(
                MAY_HAVE_COMMITTED,
                format!("the last request may have committed; {why}"),
            ),
            Some((Committed::ByCommit | Committed::WithResult | Committed::WithState, _)) => {
                Problem::new(
                    HAS_COMMITTED,
                    format!("the last request has committed a transaction; {why}"),
                )
            }
        });
    }

    fn end(&mut self, problem: Problem) {
        if matches!(self.link, Link::Ended(_)) {
            return;
        }
        // In the middle of another message, the client would take the error for a part of it.
        if self.rest_of_server == 0 {
            problem.put(&mut self.to_client, "FATAL");
        }
        self.errors.push(problem.code);
        self.link = Link::Ended(Some(problem));
    }

    /// Takes as much of the client's input as it can now, and removes that. Call it again after
    /// every other event: a request waits until the one before it is answered.
    pub fn read_client(&mut self, input: &mut Vec<u8>) {
        let mut taken = 0;
        while !matches!(self.link, Link::Ended(_)) {
            let count = self.take_from_client(&input[taken..]);
            if count == 0 {
                break;
            }
            taken += count;
        }
        input.drain(..taken);
    }

    /// Returns how many bytes it has taken.
    fn take_from_client(&mut self, input: &[u8]) -> usize {
        if self.rest_of_client > 0 {
            let count = self.rest_of_client.min(input.len());
            self.to_server.extend_from_slice(&input[..count]);
            self.rest_of_client -= count;
            return count;
        }
        let (kind, size, whole) = match message::next(input) {
            Next::Whole(message) => (message.kind(), message.0.len(), Some(message)),
            Next::Large(kind, size) => (kind, size, None),
            Next::Incomplete => return 0,
            Next::Invalid => {
                self.close("08P01", "the client has sent a message with an invalid length");
                return 0;
            }
        };
        if !self.admits(kind, size, whole) {
            return 0;
        }
        let count = size.min(input.len());
        if self.is_up() {
            self.to_server.extend_from_slice(&input[..count]);
            self.rest_of_client = size - count;
        }
        if kind == client::TERMINATE {
            self.link = Link::Ended(None);
        }
        count
    }

    /// Whether this message is next. If so, it becomes a part of the open request.
    fn admits(&mut self, kind: u8, size: usize, whole: Option<Message<'_>>) -> bool {
        let is_up = self.is_up();
        let is_copy_message =
            matches!(kind, client::COPY_DATA | client::COPY_DONE | client::COPY_FAIL);
        let open = self.request.as_ref();
        if let Some(request) = open.filter(|it| it.is_complete() && !is_copy_message) {
            if request.may_be_stuck() {
                self.pin.get_or_insert("has mixed messages whose answers cannot be counted");
            } else if self.pin.is_none() {
                return false;
            }
        }
        let is_simple = matches!(kind, client::QUERY | client::FUNCTION_CALL);
        if is_simple && open.is_some_and(|it| it.needs_sync && !it.is_complete()) {
            // Until a `Sync`, the server ignores this message, so the client would hang.
            self.close("57P01", "the server was lost during an unfinished request; connect again");
            return false;
        }
        let can_be_kept = open.is_none_or(|request| request.has_room_for(size) && !is_copy_message);
        self.has_large_input = !is_up && (whole.is_none() || !can_be_kept);
        if self.has_large_input || kind == client::TERMINATE {
            return !self.has_large_input;
        }
        if is_copy_message {
            // Outside a request, the server ignores it.
            if let Some(request) = &mut self.request {
                request.stop_keeping("was in a COPY");
                request.awaits_copy_end &= kind == client::COPY_DATA;
            }
            return true;
        }
        let request = self.request.get_or_insert_default();
        if is_up {
            request.note_sent(&self.server);
        }
        if self.pin.is_none() {
            request.add(kind, whole);
        }
        if kind == client::PARSE && whole.is_none() {
            self.pin = Some("has prepared a statement of over 1 MiB");
        }
        self.review_request();
        true
    }
}
