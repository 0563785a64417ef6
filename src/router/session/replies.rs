//! Buffers the server's replies and forwards them to the client.
//!
//! A request can be retried transparently only if the client has seen none of its results, so
//! replies are held back until `ReadyForQuery` whenever possible. The router updates its session
//! state when replies are released rather than when they arrive. That state therefore always
//! matches what the client has seen.

use crate::message::{self, KEPT_BYTES_MAX, Message, Next, server};

use super::moving::Loss;
use super::request::{ClientRequest, Seen};
use super::state::REPORT;
use super::statements::Change;
use super::{ClientSession, IDLE, Link, TOO_MANY_CHANGES};

/// Buffered replies are released to the client as soon as they exceed this limit, which is twice
/// the size of PostgreSQL's send buffer.
const HELD_BYTES_MAX: usize = 16 << 10;

/// The SQLSTATEs that mean the server is going away. In order, they indicate a shutdown, a crash, a
/// missing lease, and an acknowledgment blocked by the commit fence.
const SHUTDOWN_CODES: [&[u8]; 4] = [b"57P01", b"57P02", b"57P03", b"08007"];

pub(super) fn is_shutdown_error(message: Message<'_>) -> bool {
    message.is_fatal() && SHUTDOWN_CODES.contains(&message.code())
}

impl ClientSession {
    /// Consumes input from the server, leaving any incomplete message in `input`.
    pub fn read_server(&mut self, input: &mut Vec<u8>) {
        let mut taken = 0;
        while matches!(self.link, Link::Up | Link::Moving(_)) {
            let count = self.take_from_server(&input[taken..]);
            if count == 0 {
                break;
            }
            taken += count;
        }
        input.drain(..taken);
    }

    /// Returns the number of bytes consumed.
    fn take_from_server(&mut self, input: &[u8]) -> usize {
        if self.rest_of_server == 0 {
            match message::next(input) {
                Next::Whole(message) => {
                    if self.is_up() {
                        self.hold(message)
                    } else {
                        self.continue_move(message)
                    }
                    return message.0.len();
                }
                Next::Large(kind, size) if self.is_up() => self.begin_large_reply(kind, size),
                Next::Large(..) | Next::Invalid => {
                    self.close("08P01", "invalid message length received from the server");
                }
                Next::Incomplete => {}
            }
        }
        let count = self.rest_of_server.min(input.len());
        self.to_client.extend_from_slice(&input[..count]);
        self.rest_of_server -= count;
        count
    }

    fn begin_large_reply(&mut self, kind: u8, size: usize) {
        self.release();
        if let Some(request) = &mut self.request {
            request.seen = request.seen.max(Seen::Results);
            request.has_seen_error |= kind == server::ERROR;
        }
        if self.is_up() {
            self.rest_of_server = size;
        }
    }

    fn hold(&mut self, message: Message<'_>) {
        use server::{
            COPY_BOTH, COPY_DATA, COPY_DONE, COPY_IN, COPY_OUT, NOTICE, NOTIFICATION, READY,
        };
        let is_report = message.kind() == server::PARAMETER;
        self.is_terminated |= is_report && message.text(0) == b"pg_replica.terminated";
        if is_report
            && let Some(request) = &mut self.request
            && message.text(0) == b"pg_replica.uncommitted"
        {
            // The old server confirms that this request committed nothing, so the commit lookup can
            // be skipped. This matters in a major upgrade, where the new server cannot search the
            // old WAL.
            request.sent.take_if(|sent| message.text(1) == format!("{:x}", sent.number).as_bytes());
        }
        if is_shutdown_error(message) && !self.is_terminated {
            return self.lose(Loss::Announced(Some(message.0.to_vec())));
        }
        // Suppress the warning that precedes a shutdown or crash restart. Forwarding it would also
        // release the buffered replies, which could prevent a retry.
        if message.kind() == NOTICE && SHUTDOWN_CODES[..2].contains(&message.code()) {
            self.is_warned = true;
            return;
        }
        self.held.extend_from_slice(message.0);
        let is_urgent = matches!(
            message.kind(),
            READY | NOTICE | NOTIFICATION | COPY_IN | COPY_OUT | COPY_BOTH | COPY_DATA | COPY_DONE
        );
        let can_wait = self.pin.is_none()
            && self.request.as_ref().is_some_and(ClientRequest::can_buffer_replies);
        if is_report && self.held.len() > 2 * KEPT_BYTES_MAX {
            self.pin = Some(TOO_MANY_CHANGES);
            return self.release();
        }
        // Never release the buffered replies when a state report arrives. The report must take
        // effect together with the next `ReadyForQuery`.
        let is_due = !is_report && (!can_wait || self.held.len() > HELD_BYTES_MAX);
        if is_urgent || is_due || message.is_fatal() {
            self.release();
        }
    }

    fn release(&mut self) {
        let mut held = std::mem::take(&mut self.held);
        for message in message::messages(&held) {
            if self.is_up() {
                self.deliver(message);
                self.review_request();
            }
        }
        held.clear();
        held.shrink_to(HELD_BYTES_MAX / 4);
        self.held = held;
    }

    fn deliver(&mut self, message: Message<'_>) {
        let passes = match message.kind() {
            server::NOTICE | server::NOTIFICATION => true,
            // The shape report describes a statement's parameters and result columns. It is treated
            // as part of the reply to `Parse`, so a new server must send the same report if the
            // request is resent.
            server::PARAMETER if message.text(0) == b"pg_replica.shape" => {
                self.note_reply(message);
                false
            }
            server::PARAMETER => self.note_parameter(message),
            _ if message.is_fatal() => {
                self.link = Link::Ended(None);
                true
            }
            _ => self.note_reply(message),
        };
        if passes {
            self.to_client.extend_from_slice(message.0);
        }
    }

    /// Records a `ParameterStatus` message, and returns whether to forward it to the client.
    fn note_parameter(&mut self, message: Message<'_>) -> bool {
        self.server.note(message);
        let change = match (message.text(0), message.text(1)) {
            (b"pg_replica.deallocated", [b'=', name @ ..]) => Some(Change::Remove(name.to_vec())),
            (b"pg_replica.deallocated", _) => Some(Change::RemoveAllNamed),
            _ => None,
        };
        if let (Some(request), Some(change), None) = (&mut self.request, change, self.pin) {
            request.note_change(change);
        }
        !message.text(0).starts_with(REPORT)
    }

    /// Records a reply to the current request, and returns whether to forward it to the client.
    fn note_reply(&mut self, message: Message<'_>) -> bool {
        let Some(request) = &mut self.request else {
            if message.kind() == server::READY {
                self.finish_request(message);
            }
            return true;
        };
        if let Some(is_same) = request.repeats(message) {
            if !is_same {
                self.close(
                    "57P01",
                    "the new primary responded differently when the request was resent",
                );
            }
            return false;
        }
        let had_error = request.has_seen_error;
        if message.kind() != server::READY {
            request.note_reply(message);
        }
        match message.kind() {
            server::READY => self.finish_request(message),
            server::COMMAND_COMPLETE => self.next_error = None,
            server::COPY_IN | server::COPY_OUT | server::COPY_BOTH => {
                request.stop_keeping("was in a COPY");
                request.awaits_copy_end = message.kind() != server::COPY_OUT;
                // The server ignores a `Sync` during COPY, but responds to a `Sync` after COPY has
                // ended. The router cannot tell which will happen, so it can no longer match
                // replies to requests.
                if request.awaits_copy_end && !request.is_simple() {
                    self.pin = Some("has used COPY FROM in the extended protocol");
                }
            }
            server::ERROR => {
                let Some(problem) = self.next_error.take() else { return true };
                if !had_error {
                    problem.put(&mut self.to_client, "ERROR");
                    self.errors.push(problem.code);
                }
                return false;
            }
            _ => {}
        }
        true
    }

    fn finish_request(&mut self, ready: Message<'_>) {
        self.status = ready.body().first().copied().unwrap_or(IDLE);
        self.server.answered += 1;
        if self.status == IDLE {
            self.next_error = None;
        }
        self.forget_request();
    }

    /// Enforces the request's memory limit, and completes the request if no `ReadyForQuery` is
    /// expected. Called after every message.
    pub(super) fn review_request(&mut self) {
        let Some(request) = &self.request else { return };
        if request.has_too_many_changes() {
            self.pin = Some(TOO_MANY_CHANGES);
        } else if request.is_settled() && self.pin.is_none() {
            self.forget_request();
        }
    }

    fn forget_request(&mut self) {
        for change in self.request.take().into_iter().flat_map(|mut it| it.take_changes()) {
            self.statements.apply(change);
        }
    }
}
