//! The open request of a session: what the client has sent, and which replies it has got.

use std::collections::VecDeque;

use pg_replica_protocol::ids::Lsn;

use crate::message::{self, KEPT_BYTES_MAX, Message, client, server};

use super::state::SessionState;
use super::statements::{Change, STATEMENT_BYTES_MAX, Statement};

/// What a request has committed on servers that are lost. A later value overrides an earlier one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Committed {
    #[default]
    Nothing,
    /// Its first statement was `COMMIT`, and nothing else was committed.
    ByCommit,
    /// Any other commit. Its result is lost.
    WithResult,
    /// A commit after which the session differs from what the router knows.
    WithState,
    /// The server cannot tell.
    Unknown,
}

/// Where the commit markers of a request are.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sent {
    pub(super) key: u64,
    pub(super) number: u64,
    /// The WAL had reached this position before the request was sent.
    pub(super) after: Lsn,
}

/// How much of the answer the client has. A later value overrides an earlier one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Seen {
    #[default]
    Nothing,
    /// Replies that any server would give, such as `ParseComplete`.
    Preliminaries,
    /// A row, the end of a statement, or an error.
    Results,
    /// The end of a `BEGIN`.
    Begin,
    /// The end of a transaction, whose settings were not reported any more.
    EndOfTransaction,
}

#[derive(Debug, Default)]
#[allow(clippy::struct_excessive_bools, reason = "they are independent facts")]
pub(super) struct ClientRequest {
    /// The client's messages so far; empty if the request is not kept.
    pub(super) messages: Vec<u8>,
    /// Why it is not kept, and so can never be sent again.
    pub(super) not_kept: Option<&'static str>,
    /// The type of the message after which the server sends `ReadyForQuery`; `None` before it.
    pub(super) ending: Option<u8>,
    /// Whether the client wants replies before the end.
    has_flush: bool,
    /// Whether it has a message of the extended protocol.
    is_extended: bool,
    /// Whether it has a message that does more than prepare, describe or close.
    runs_statement: bool,
    /// How many `Parse`, `Bind`, `Describe`, `Execute` and `Close` it has.
    steps: usize,
    /// How many of those have a complete reply.
    answered: usize,
    /// Whether the router has made it fail before its end, so that the server skips to a `Sync`.
    pub(super) needs_sync: bool,
    /// Whether the server reads the data of a COPY, and the client has not ended them.
    pub(super) awaits_copy_end: bool,
    pub(super) is_cancelled: bool,
    /// `None` while `committed` has everything that any server did with it.
    pub(super) sent: Option<Sent>,
    /// Whether the request has been sent to any server, even one that has committed nothing.
    pub(super) was_ever_sent: bool,
    pub(super) committed: Committed,
    /// How many servers were lost without a word while they had it.
    pub(super) losses: u32,
    /// Whether PostgreSQL has crashed on one of them. It warns every session but the one that has
    /// caused the crash.
    pub(super) is_suspect: bool,
    pub(super) seen: Seen,
    pub(super) has_seen_error: bool,
    /// The first replies that the client has got.
    replies: Vec<u8>,
    /// How many bytes of those the present server has still to repeat.
    to_repeat: usize,
    /// What the messages do that have no reply yet, each with the number of its step.
    unconfirmed: VecDeque<(usize, Change)>,
    /// What the client knows to be done.
    pub(super) changes: Vec<Change>,
    /// The memory of all changes so far.
    change_bytes: usize,
}

/// So many bytes of replies are kept. A request with more is not sent again.
const REPLY_BYTES_MAX: usize = 64 << 10;

/// The replies that end a step.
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

    /// Whether the client needs no reply before `ReadyForQuery`.
    pub(super) fn can_buffer_replies(&self) -> bool {
        self.is_simple() || (self.ending == Some(client::SYNC) && !self.has_flush)
    }

    /// Whether the server may need more input, although the request looks complete. After an error
    /// in the extended protocol, it skips every `Query` until a `Sync`.
    pub(super) fn may_be_stuck(&self) -> bool {
        let ends_with_query = self.is_extended && self.ending != Some(client::SYNC);
        self.awaits_copy_end || (ends_with_query && self.has_seen_error)
    }

    /// Whether it has only prepared statements, and the client has every reply. Such a client waits
    /// for nothing, although it has sent no `Sync`. asyncpg does that.
    pub(super) fn is_settled(&self) -> bool {
        let is_answered = self.answered >= self.steps;
        !self.runs_statement && is_answered && !self.has_seen_error && !self.needs_sync
    }

    /// Whether it is only a `Sync`, with which some drivers test their connection.
    pub(super) fn is_ping(&self) -> bool {
        self.messages.first() == Some(&client::SYNC)
    }

    /// What has happened to the prepared statements, if the request runs no further.
    pub(super) fn take_changes(&mut self) -> Vec<Change> {
        // A `Query` removes the unnamed statement, and so does a `Parse` that fails.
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

    /// The server has reported this change.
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

    /// Adds a message of the client; `whole` is `None` for a large one.
    pub(super) fn add(&mut self, kind: u8, whole: Option<Message<'_>>) {
        match whole.filter(|message| self.has_room_for(message.0.len())) {
            Some(message) if self.not_kept.is_none() => self.messages.extend_from_slice(message.0),
            Some(_) => {}
            None => self.stop_keeping("was in a request of over 1 MiB"),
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
            // After an error the server confirms nothing, however much the client sends.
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

    /// The client gets this reply.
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

    /// A request that is sent again gets its first replies again. The client must not see them.
    pub(super) fn expect_replies_again(&mut self, is_sent_again: bool) {
        self.to_repeat = if is_sent_again { self.replies.len() } else { 0 };
    }

    /// `None` if the client lacks this reply. Otherwise, whether it has got the same one.
    pub(super) fn repeats(&mut self, reply: Message<'_>) -> Option<bool> {
        let earlier =
            message::messages(&self.replies[self.replies.len() - self.to_repeat..]).next()?;
        self.to_repeat -= earlier.0.len();
        Some(earlier.0 == reply.0)
    }
}
