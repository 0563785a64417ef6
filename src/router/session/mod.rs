//! The state machine for one client session. A session can outlive its server connection. The state
//! machine takes bytes and events as input and produces bytes as output, while the caller performs
//! all I/O.
//!
//! 1. A *request* is everything a client sends up to the point where the server responds with
//!    `ReadyForQuery`. The router forwards one request at a time, and keeps a copy until the
//!    request completes (`request`).
//! 2. Replies are buffered until the request completes, unless the client is waiting for them or
//!    the buffer grows too large. When a server crashes, the client has usually not seen any
//!    replies yet, so the request can be retried transparently (`replies`).
//! 3. The extension reports the session's settings, and any state that *pins* the session to its
//!    server, such as a temporary table (`state`).
//! 4. Sessions move lazily. After losing its server, a session reconnects only once the client has
//!    a request pending and a primary is available.
//! 5. The router asks the new server whether the in-flight request committed. The router then
//!    restores the session state, and either resends the request or fails it (`moving`).
//!
//! After a move, a session either behaves exactly as it would have on a single server, or receives
//! an error.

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

/// The SQLSTATE for a request that committed but whose result was lost. The SQL standard reserves
/// subclasses starting with `R` for implementation-defined conditions.
pub const HAS_COMMITTED: &str = "08R01";
/// The SQLSTATE for a request whose outcome is unknown. Apart from this code and [`HAS_COMMITTED`],
/// all router errors guarantee that the request did not commit.
pub const MAY_HAVE_COMMITTED: &str = "08007";

/// Describes a server that does not report the state of its sessions.
pub(crate) const WITHOUT_SUPPORT: &str = "a server without router support \
    (pg_replica.router_support is off, or the server log says why)";

/// The transaction status that `ReadyForQuery` reports when no transaction is open.
const IDLE: u8 = b'I';

/// The reason shown when a session is pinned for exceeding the per-request memory limit.
const TOO_MANY_CHANGES: &str = "has prepared or removed too many statements in one request";

/// What a session needs from the shell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// The shell must relay bytes between the session, the client and the server.
    Relay,
    /// The session has no server, and does not need one until the client sends a request.
    Nothing,
    /// The shell must log in to the primary and call [`ClientSession::move_to`].
    Server,
    /// The session is closed. The shell must still flush any remaining output.
    End,
}

#[derive(Debug)]
enum Link {
    Up,
    Lost(Loss),
    Moving(Move),
    /// Carries the error if the session was closed by the router.
    Ended(Option<Problem>),
}

/// Everything the router must track in order to move one client's session to another server.
#[derive(Debug)]
pub struct ClientSession {
    /// Pending output for the client. The shell removes bytes as it sends them.
    pub to_client: Vec<u8>,
    /// Pending output for the server. The shell removes bytes as it sends them.
    pub to_server: Vec<u8>,
    /// The SQLSTATEs of errors raised by the router. The shell drains them into its metrics.
    pub errors: Vec<&'static str>,
    /// The safety rules in effect. Only the simulator ever disables one.
    pub rules: Rules,
    link: Link,
    /// Whether the server has sent a warning that it is about to close the connection.
    is_warned: bool,
    /// Whether only this backend is being terminated, for example by `pg_terminate_backend`. The
    /// server itself keeps running.
    is_terminated: bool,
    /// The state reported by the server. Until a move completes, this still describes the old
    /// server.
    server: SessionState,
    statements: Statements,
    /// The transaction status in the last `ReadyForQuery` sent to the client.
    status: u8,
    request: Option<ClientRequest>,
    /// Buffered replies that have not been released to the client yet.
    held: Vec<u8>,
    /// An error to send to the client in place of the server's next error. It is discarded if a
    /// statement succeeds first.
    next_error: Option<Problem>,
    /// The reason why the router can no longer track this session. Once this is set, the session is
    /// pinned permanently and all messages are passed straight through.
    pin: Option<&'static str>,
    /// See [`Self::pin_login`].
    login_pin: Option<&'static str>,
    /// Oversized messages are streamed rather than buffered. These two fields count the bytes still
    /// to come from the client and from the server.
    rest_of_client: usize,
    rest_of_server: usize,
    /// Whether the client has sent input that cannot be buffered. That input is not consumed until
    /// a server is available.
    has_large_input: bool,
    moves: u64,
}

impl ClientSession {
    /// Creates a session after a successful login, and queues the server's `ParameterStatus`
    /// messages for the client.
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
            login_pin: None,
            rest_of_client: 0,
            rest_of_server: 0,
            has_large_input: false,
            moves: 0,
        }
    }

    /// Pins a session for which the shell cannot log in again. Its requests are still tracked.
    pub fn pin_login(&mut self, reason: &'static str) {
        self.login_pin = Some(reason);
    }

    /// Returns what the shell must do next for this session.
    #[must_use]
    pub fn need(&self) -> Need {
        match self.link {
            Link::Up | Link::Moving(_) => Need::Relay,
            Link::Lost(_) if self.is_waiting() => Need::Server,
            Link::Lost(_) => Need::Nothing,
            Link::Ended(_) => Need::End,
        }
    }

    /// Whether the client is waiting for a response.
    #[must_use]
    pub fn is_waiting(&self) -> bool {
        self.request.is_some() || self.has_large_input
    }

    /// Whether the session is connected to a server and is not in the middle of a move.
    #[must_use]
    pub fn is_up(&self) -> bool {
        matches!(self.link, Link::Up)
    }

    /// Whether a transaction block is open, from the client's point of view.
    #[must_use]
    pub fn is_in_transaction(&self) -> bool {
        self.status != IDLE
    }

    /// Whether the client has asked to cancel the in-flight request.
    #[must_use]
    pub fn is_canceled(&self) -> bool {
        self.request.as_ref().is_some_and(|request| request.is_canceled)
    }

    /// The number of times this session has moved to another server.
    #[must_use]
    pub fn moves(&self) -> u64 {
        self.moves
    }

    /// Returns the fatal error, if the router has closed this session.
    #[must_use]
    pub fn problem(&self) -> Option<&Problem> {
        if let Link::Ended(problem) = &self.link { problem.as_ref() } else { None }
    }

    /// Merges a WAL position observed elsewhere with the session's own position, and returns the
    /// later of the two. The update is skipped if the positions belong to different server runs.
    ///
    /// After a failover, the search for a commit marker starts at the position that was known when
    /// the request was sent. If positions were not shared, a session that had been idle for an hour
    /// would force the new primary to scan an hour of WAL.
    pub fn share_lsn(&mut self, start: ServerStart, lsn: Lsn) -> Lsn {
        if self.server.start != Some(start) {
            return lsn;
        }
        self.server.lsn = self.server.lsn.max(lsn);
        self.server.lsn
    }

    /// Marks the in-flight request as canceled, so that it is not re-executed after a move.
    pub fn cancel(&mut self) {
        if let Some(request) = &mut self.request {
            request.is_canceled = true;
        }
    }

    /// Closes the session with a fatal error. The error tells the client what happened to its
    /// in-flight request.
    ///
    /// `code` is used only when it is certain that nothing was committed. For example, if no
    /// primary appears in time, a request that was never sent fails with `57P03`. A request that
    /// was sent to the old primary fails with [`MAY_HAVE_COMMITTED`] instead, because retrying it
    /// might not be safe.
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
                    format!("the last request committed a transaction; {why}"),
                )
            }
        });
    }

    fn end(&mut self, problem: Problem) {
        if matches!(self.link, Link::Ended(_)) {
            return;
        }
        // If a large message is only partly sent, the client would parse the error as part of that
        // message.
        if self.rest_of_server == 0 {
            problem.put(&mut self.to_client, "FATAL");
        }
        self.errors.push(problem.code);
        self.link = Link::Ended(Some(problem));
    }

    /// Consumes as much client input as possible, removing it from `input`. Call this again after
    /// any other event, because a pipelined request stays in `input` until the previous one
    /// completes.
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

    /// Returns the number of bytes consumed.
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
                self.close("08P01", "invalid message length received from the client");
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

    /// Decides whether this message can be consumed now, and if so adds it to the current request.
    fn admits(&mut self, kind: u8, size: usize, whole: Option<Message<'_>>) -> bool {
        let is_up = self.is_up();
        let is_copy_message =
            matches!(kind, client::COPY_DATA | client::COPY_DONE | client::COPY_FAIL);
        let open = self.request.as_ref();
        if let Some(request) = open.filter(|it| it.is_complete() && !is_copy_message) {
            if request.may_be_stuck() {
                self.pin.get_or_insert("has sent a message sequence that cannot be tracked");
            } else if self.pin.is_none() {
                return false;
            }
        }
        let is_simple = matches!(kind, client::QUERY | client::FUNCTION_CALL);
        if is_simple && open.is_some_and(|it| it.needs_sync && !it.is_complete()) {
            // The server would ignore this message while waiting for a `Sync`, so the client would
            // hang.
            self.close(
                "57P01",
                "the server connection was lost partway through a request; please reconnect",
            );
            return false;
        }
        let can_be_kept = open.is_none_or(|request| request.has_room_for(size) && !is_copy_message);
        self.has_large_input = !is_up && (whole.is_none() || !can_be_kept);
        if self.has_large_input || kind == client::TERMINATE {
            return !self.has_large_input;
        }
        if is_copy_message {
            // The server ignores COPY messages that arrive outside a request.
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
