//! Tracks a session's in-flight request: the messages the client has sent and the replies it has
//! received.

use std::collections::VecDeque;

use pg_replica_protocol::ids::Lsn;

use crate::message::{self, KEPT_BYTES_MAX, Message, client, server};

use super::state::SessionState;
use super::statements::{Change, STATEMENT_BYTES_MAX, Statement};

/// What a request committed before its server was lost. When several results are merged, the
/// variant declared last wins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Committed {
    #[default]
    Nothing,
    /// The request's first statement was a successful `COMMIT`, and nothing else was committed.
    ByCommit,
    /// The request committed in some other way, such as autocommit, and its result was lost.
    WithResult,
    /// The request committed, and also changed session state that was never reported to the router.
    WithState,
    /// The new server could not determine the outcome.
    Unknown,
}

/// The information needed to find a request's commit markers in the WAL.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sent {
    pub(super) key: u64,
    pub(super) number: u64,
    /// A WAL position that the server had already reached when the request was sent.
    pub(super) after: Lsn,
}

/// How much of the response the client has received. The variants are ordered, and the value never
/// decreases.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Seen {
    #[default]
    Nothing,
    /// Only replies that another server can reproduce, such as `ParseComplete`.
    Preliminaries,
    /// A row, a `CommandComplete` or an error.
    Results,
    /// The `CommandComplete` for a `BEGIN`.
    Begin,
    /// The end of a transaction. Settings may have changed as a result, and the server has not
    /// reported the new values yet.
    EndOfTransaction,
}

#[derive(Debug, Default)]
#[allow(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub(super) struct ClientRequest {
    /// A copy of the client's messages, for resending. Empty if `not_kept` is set.
    pub(super) messages: Vec<u8>,
    /// Why the request could not be buffered. Such a request cannot be resent.
    pub(super) not_kept: Option<&'static str>,
    /// The type of the request's final message (`Sync`, `Query` or `FunctionCall`), once it has
    /// arrived.
    pub(super) ending: Option<u8>,
    /// Whether the client sent `Flush`, and may therefore be waiting for intermediate replies.
    has_flush: bool,
    /// Whether the request contains any extended-protocol message.
    is_extended: bool,
    /// Whether the request does more than prepare, describe or close statements.
    runs_statement: bool,
    /// The number of `Parse`, `Bind`, `Describe`, `Execute` and `Close` messages in the request.
    steps: usize,
    /// The number of `steps` for which the server has sent a complete reply.
    answered: usize,
    /// Whether the router injected an error before the request was complete. If so, the server is
    /// discarding messages until the next `Sync`.
    pub(super) needs_sync: bool,
    /// Whether the server is reading COPY data and the client has not yet sent `CopyDone` or
    /// `CopyFail`.
    pub(super) awaits_copy_end: bool,
    pub(super) is_canceled: bool,
    /// Set when the request is sent to a server. Cleared once the outcome has been recorded in
    /// `committed`.
    pub(super) sent: Option<Sent>,
    /// Whether the request was ever sent to a server, regardless of the outcome.
    pub(super) was_ever_sent: bool,
    pub(super) committed: Committed,
    /// The number of servers that disappeared without warning while executing this request.
    pub(super) losses: u32,
    /// Whether this request may have crashed PostgreSQL. When a backend crashes, PostgreSQL sends a
    /// warning to all other sessions. A session that received no warning is therefore the likely
    /// cause.
    pub(super) is_suspect: bool,
    pub(super) seen: Seen,
    pub(super) has_seen_error: bool,
    /// A copy of the preliminary replies already delivered to the client.
    replies: Vec<u8>,
    /// The number of bytes at the end of `replies` that the new server has yet to reproduce.
    to_repeat: usize,
    /// Changes to prepared statements that are awaiting the server's acknowledgment. Each change
    /// is paired with its step number.
    unconfirmed: VecDeque<(usize, Change)>,
    /// Changes to prepared statements for which the client has received an acknowledgment.
    pub(super) changes: Vec<Change>,
    /// Total memory used by this request's prepared statement changes.
    change_bytes: usize,
}

/// Maximum size of the saved preliminary replies. If the replies exceed this limit, the request is
/// never resent.
const REPLY_BYTES_MAX: usize = 64 << 10;

/// The message types that mark the end of the reply to one extended-protocol message.
const LAST_REPLIES: [u8; 8] = [
    server::PARSE_COMPLETE,
    server::BIND_COMPLETE,
    server::ROW_DESCRIPTION,
    server::NO_DATA,
    server::COMMAND_COMPLETE,
    server::EMPTY_QUERY,
    server::PORTAL_SUSPENDED,
    server::CLOSE_COMPLETE,
];

impl ClientRequest {
    pub(super) fn is_complete(&self) -> bool {
        self.ending.is_some()
    }

    pub(super) fn is_simple(&self) -> bool {
        self.is_complete() && !self.is_extended
    }

    /// Whether replies can be held until `ReadyForQuery` without blocking the client.
    pub(super) fn can_buffer_replies(&self) -> bool {
        self.is_simple() || (self.ending == Some(client::SYNC) && !self.has_flush)
    }

    /// Whether the request looks complete but the server may still be waiting for input. After an
    /// error in the extended protocol, the server skips every `Query` until it receives a `Sync`.
    pub(super) fn may_be_stuck(&self) -> bool {
        let ends_with_query = self.is_extended && self.ending != Some(client::SYNC);
        self.awaits_copy_end || (ends_with_query && self.has_seen_error)
    }

    /// Whether the request did nothing but prepare statements, and all its replies have been
    /// delivered. In that case the client is idle even though it has not sent `Sync`. The asyncpg
    /// driver behaves this way.
    pub(super) fn is_settled(&self) -> bool {
        let is_answered = self.answered >= self.steps;
        !self.runs_statement && is_answered && !self.has_seen_error && !self.needs_sync
    }

    /// Whether the request is a bare `Sync`, which some drivers use to test the connection.
    pub(super) fn is_ping(&self) -> bool {
        self.messages.first() == Some(&client::SYNC)
    }

    /// Returns the changes that the request has made to prepared statements, assuming that
    /// execution stops here.
    pub(super) fn take_changes(&mut self) -> Vec<Change> {
        // Any `Query` destroys the unnamed statement. So does a `Parse` for the unnamed statement,
        // even if it fails.
        let next = self.unconfirmed.front().filter(|(step, _)| *step == self.answered + 1);
        let was_replacing = matches!(next, Some((_, Change::Prepare(name, _))) if name.is_empty());
        if was_replacing || self.ending == Some(client::QUERY) {
            self.changes.push(Change::Remove(Vec::new()));
        }
        std::mem::take(&mut self.changes)
    }

    pub(super) fn has_too_many_changes(&self) -> bool {
        self.change_bytes > STATEMENT_BYTES_MAX
    }

    /// Records a change reported by the server, such as the effect of `DEALLOCATE`.
    pub(super) fn note_change(&mut self, change: Change) {
        self.change_bytes += change.bytes();
        self.changes.push(change);
    }

    pub(super) fn has_room_for(&self, bytes: usize) -> bool {
        self.messages.len() + bytes <= KEPT_BYTES_MAX
    }

    pub(super) fn note_sent(&mut self, server: &SessionState) {
        let sent = Sent { key: server.key, number: server.answered, after: server.lsn };
        self.sent.get_or_insert(sent);
        self.was_ever_sent = true;
    }

    /// Adds a client message to the request. `whole` is `None` if the message is too large to
    /// buffer.
    pub(super) fn add(&mut self, kind: u8, whole: Option<Message<'_>>) {
        match whole.filter(|message| self.has_room_for(message.0.len())) {
            Some(message) if self.not_kept.is_none() => self.messages.extend_from_slice(message.0),
            Some(_) => {}
            None => self.stop_keeping("was sending a request of over 1 MiB"),
        }
        self.is_extended |= !matches!(kind, client::QUERY | client::FUNCTION_CALL);
        let prepares = matches!(kind, client::PARSE | client::DESCRIBE | client::CLOSE);
        self.steps += usize::from(prepares || matches!(kind, client::BIND | client::EXECUTE));
        self.runs_statement |= !prepares && kind != client::FLUSH;
        let statement = whole.and_then(|it| it.text(0).strip_prefix(b"S"));
        let change = match (kind, whole, statement) {
            (client::SYNC | client::QUERY | client::FUNCTION_CALL, ..) => {
                self.ending = Some(kind);
                return;
            }
            (client::FLUSH, ..) => {
                self.has_flush = true;
                return;
            }
            // After an error the server discards messages until `Sync`, so there are no changes to
            // track.
            _ if self.has_seen_error => return,
            (client::PARSE, Some(parse), _) => {
                let statement = Statement { text: parse.text(1).to_vec(), shape: Vec::new() };
                Change::Prepare(parse.text(0).to_vec(), statement)
            }
            (client::CLOSE, _, Some(name)) => Change::Remove(name.to_vec()),
            (client::PARSE | client::CLOSE, ..) => Change::Nothing,
            _ => return,
        };
        self.change_bytes += change.bytes();
        self.unconfirmed.push_back((self.steps, change));
    }

    pub(super) fn stop_keeping(&mut self, why: &'static str) {
        self.messages = Vec::new();
        self.not_kept = Some(why);
    }

    /// Records a reply that is being delivered to the client.
    pub(super) fn note_reply(&mut self, reply: Message<'_>) {
        let seen = match (reply.kind(), reply.body()) {
            (server::PARSE_COMPLETE | server::CLOSE_COMPLETE, _) => {
                self.changes.extend(self.unconfirmed.pop_front().map(|(_, change)| change));
                Seen::Preliminaries
            }
            (server::PARAMETER, _) => {
                if let Some((_, Change::Prepare(_, statement))) = self.unconfirmed.front_mut() {
                    statement.shape = reply.text(1).to_vec();
                    self.change_bytes += statement.shape.len();
                }
                Seen::Preliminaries
            }
            (server::NO_DATA | server::ROW_DESCRIPTION, _) => Seen::Preliminaries,
            (server::BIND_COMPLETE | server::PARAMETER_DESCRIPTION, _) => Seen::Preliminaries,
            (server::COMMAND_COMPLETE, b"BEGIN\0" | b"START TRANSACTION\0") => Seen::Begin,
            (server::COMMAND_COMPLETE, b"COMMIT\0" | b"ROLLBACK\0" | b"DISCARD ALL\0") => {
                Seen::EndOfTransaction
            }
            _ => Seen::Results,
        };
        self.answered += usize::from(LAST_REPLIES.contains(&reply.kind()));
        self.has_seen_error |= reply.kind() == server::ERROR;
        self.seen = self.seen.max(seen);
        if self.seen == Seen::Preliminaries && self.replies.len() + reply.0.len() < REPLY_BYTES_MAX
        {
            self.replies.extend_from_slice(reply.0);
        } else {
            self.seen = self.seen.max(Seen::Results);
        }
    }

    /// Prepares to suppress the duplicate replies to a resent request.
    ///
    /// Suppose that a client sends `Parse`, `Bind` and `Flush`. The server responds with
    /// `ParseComplete` and `BindComplete`, and then crashes. The router resends all three messages,
    /// so the new server produces both replies again. The duplicates must match the originals and
    /// must not reach the client.
    pub(super) fn expect_replies_again(&mut self, is_sent_again: bool) {
        self.to_repeat = if is_sent_again { self.replies.len() } else { 0 };
    }

    /// If a duplicate reply is expected, returns whether `reply` matches the original. Returns
    /// `None` if the reply is new to the client.
    pub(super) fn repeats(&mut self, reply: Message<'_>) -> Option<bool> {
        let earlier =
            message::messages(&self.replies[self.replies.len() - self.to_repeat..]).next()?;
        self.to_repeat -= earlier.0.len();
        Some(earlier.0 == reply.0)
    }
}
