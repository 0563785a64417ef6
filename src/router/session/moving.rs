//! Moves a session to a new server. The decision table is in [`ClientSession::plan`].
//!
//! A move takes up to three round trips:
//!
//! 1. If a request was in flight, ask the new server whether that request committed.
//! 2. Restore the session's settings, prepared statements and transaction status.
//! 3. Resend the request, or send a deliberately failing statement in its place.
//!
//! # Example
//!
//! A client runs `BEGIN`, `INSERT` and `COMMIT` on n1, which crashes before acknowledging the
//! `COMMIT`. Suppose that the session's key is 42 and the `COMMIT` was request number 7. Before
//! committing, the extension writes a marker containing (42, 7) to the WAL, so any server that has
//! the commit record also has the marker. Once n2 has been promoted, the router asks n2 to search
//! for that marker.
//!
//! - If n2 finds that the marked transaction committed, the router opens an empty transaction on n2
//!   and resends the `COMMIT`. The client receives a normal success response.
//! - Otherwise the `INSERT` is lost. The router opens a transaction in which only `ROLLBACK` can
//!   succeed, and resends the `COMMIT`. The client receives SQLSTATE 40001, and can retry the
//!   transaction on the same connection.
//!
//! In both cases PostgreSQL generates the replies, so the router never has to emulate the server
//! side of the protocol.

use crate::message::{self, Message, Problem, client, server};
use crate::route::Route;

use super::replies::is_shutdown_error;
use super::request::{ClientRequest, Committed, Seen, Sent};
use super::rules::Rule;
use super::state::{Greeting, SessionState};
use super::{ClientSession, HAS_COMMITTED, Link, WITHOUT_SUPPORT};

/// A request is abandoned after this many servers have been lost while executing it. The request
/// itself may be causing the crashes.
const LOSSES_MAX: u32 = 3;

/// The first `COMMANDS_VERSION` in which the extension supports `pg_replica.repeated_request`.
const REPEATED_REQUEST_SINCE: u64 = 2;

/// The transaction status that `ReadyForQuery` reports in an aborted transaction.
const FAILED: u8 = b'E';

/// The router uses a named prepared statement so that it does not overwrite the client's unnamed
/// statement.
const OWN_STATEMENT: &[u8] = b"pg_replica_router\0";

/// A deliberate syntax error, which fails in any transaction state. The text appears in the server
/// log, so it is worded as an explanation.
const FAILING: &[u8] =
    b"pg_replica router is failing a request that was interrupted by server loss\0";

/// How a server connection was lost.
#[derive(Debug)]
pub(super) enum Loss {
    Silent,
    /// The server announced that it was closing the connection. The value is the server's fatal
    /// error, or `None` if there is no error to relay.
    Announced(Option<Vec<u8>>),
}

/// A move in progress.
#[derive(Debug)]
pub(super) struct Move {
    /// The session state reported by the new server.
    to: SessionState,
    /// The number of `ReadyForQuery` messages still expected in this round trip.
    awaited: usize,
    /// The result of the commit lookup.
    committed: Committed,
    /// `None` until the commit lookup has finished.
    plan: Option<Plan>,
}

/// How to resume a session on the new server.
#[derive(Debug)]
struct Plan {
    transaction: Transaction,
    /// Whether to resend the request. If not, a failing statement is sent in its place.
    sends_request: bool,
    /// The error to show the client instead of the server's next error.
    next_error: Option<Problem>,
}

/// The kind of placeholder transaction that the router opens on the new server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Transaction {
    None,
    /// Stands in for a transaction that has already committed. Resending the `COMMIT` then produces
    /// the reply that the client is waiting for, without changing any data.
    Empty,
    /// Stands in for a transaction that was lost. Every statement except `ROLLBACK` fails.
    Lost,
    /// Like `Lost`, but already aborted. This is used if the client saw an error in the original
    /// transaction.
    Failed,
}

impl ClientSession {
    /// Reacts to a route change. `used` is the route that was in effect at the session's last
    /// login, and `now` is the current route.
    ///
    /// After a failover that may have lost commits, the session is closed rather than moved.
    /// Otherwise a client could insert a row, be moved without noticing, and then find that the row
    /// is gone.
    pub fn follow(&mut self, used: &Route, now: &Route) {
        let is_lossy = now.cluster != used.cluster || now.last_lossy_epoch > used.epoch;
        if is_lossy && self.rules.close_sessions_after_loss() {
            let why =
                "a failover may have lost commits that this session has seen; please reconnect";
            self.close("57P01", why);
        } else if !now.continues(used) || (now.is_unreachable && !self.is_waiting()) {
            self.lose_server();
        } else if now.is_unreachable && !matches!(self.link, Link::Lost(_)) {
            let seconds = now.wait_limit().as_secs();
            self.close("57P03", &format!("the primary has not responded for {seconds} s"));
        }
        if let (Link::Lost(Loss::Silent), Some(request)) = (&self.link, &mut self.request) {
            request.is_suspect |= request.sent.is_some() && now.last_crashed_epoch == used.epoch;
        }
    }

    /// Detaches the session from its server. This is called when the connection closes or when the
    /// server is no longer the primary.
    pub fn lose_server(&mut self) {
        self.lose(if self.is_warned { Loss::Announced(None) } else { Loss::Silent });
    }

    pub(super) fn lose(&mut self, loss: Loss) {
        if matches!(self.link, Link::Lost(_) | Link::Ended(_)) {
            return;
        }
        self.to_server.clear();
        self.held.clear();
        self.next_error = None;
        self.is_warned = false;
        if let (Link::Up, Loss::Silent, Some(request)) = (&self.link, &loss, &mut self.request) {
            request.losses += u32::from(request.sent.is_some());
        }
        match self.why_pinned() {
            Some(pin) if Rule::ClosePinnedSession.holds() => {
                let why = format!(
                    "the server connection was lost, and the session cannot move because it {pin}"
                );
                self.close("57P01", &why);
            }
            Some(_) | None => self.link = Link::Lost(loss),
        }
    }

    /// Returns the reason why this session cannot move to another server, if there is one.
    #[must_use]
    pub fn why_pinned(&self) -> Option<&str> {
        let is_in_message = self.rest_of_client + self.rest_of_server > 0;
        let reasons = [
            self.server
                .start
                .is_none()
                .then_some("is on a server without pg_replica.router_support"),
            Some(self.server.pin.as_str()).filter(|pin| !pin.is_empty()),
            self.pin,
            self.login_pin,
            self.statements.pin,
            self.request.as_ref().and_then(|request| request.not_kept),
            is_in_message.then_some("was transferring a message of over 1 MiB"),
        ];
        reasons.into_iter().flatten().next()
    }

    /// Starts moving the session after the shell has logged in to the primary.
    pub fn move_to(&mut self, greeting: Greeting) {
        let Link::Lost(loss) = &mut self.link else { return };
        let to = greeting.state;
        let Some(start) = to.start else {
            let why = format!("the session cannot move to {WITHOUT_SUPPORT}");
            return self.close("57P01", &why);
        };
        let is_same_start = self.server.start.is_some_and(|lost| lost.id == start.id);
        if is_same_start && self.rules.move_only_to_another_start() {
            // The server has not restarted, so the old backend may still be executing the request.
            // A lookup could report "not committed" just before that backend commits, and resending
            // the request would then apply it twice. Close the session instead.
            let Loss::Announced(Some(fatal_error)) = loss else {
                return self.close("08006", "the connection to the server was lost");
            };
            self.to_client.append(fatal_error);
            self.link = Link::Ended(None);
            return;
        }
        if to.identity != self.server.identity {
            return self.close(
                "57P01",
                "the session's role or database has been replaced by another with the same name",
            );
        }
        let step = Move { to, awaited: 1, committed: Committed::Unknown, plan: None };
        let sent = self.request.as_ref().and_then(|request| request.sent);
        match sent {
            Some(Sent { key, number, after }) if self.rules.ask_what_was_committed() => {
                self.command("find_commit", &format!("{key:x} {number:x} {:x}", after.0));
                self.link = Link::Moving(step);
            }
            Some(_) | None => self.restore(Move { committed: Committed::Nothing, ..step }),
        }
    }

    /// Handles a message that the new server sends during the move.
    pub(super) fn continue_move(&mut self, message: Message<'_>) {
        let Link::Moving(step) = &mut self.link else { return };
        match message.kind() {
            _ if is_shutdown_error(message) => self.lose(Loss::Announced(None)),
            // This syntax error is expected, because `restore` sends `FAILING` to abort the
            // transaction. If another statement caused the error, `next_step` will notice that the
            // transaction status is wrong.
            server::ERROR if message.code() == b"42601" && self.status == FAILED => {}
            server::ERROR => {
                let why = String::from_utf8_lossy(message.field(b'M'));
                self.close(
                    "57P01",
                    &format!("could not move the session to the new primary: {why}"),
                );
            }
            server::PARAMETER if message.text(0) == b"pg_replica.committed" => {
                step.committed = match message.text(1) {
                    b"nothing" => Committed::Nothing,
                    b"commit" => Committed::ByCommit,
                    b"result" => Committed::WithResult,
                    b"state" => Committed::WithState,
                    _ => Committed::Unknown,
                };
            }
            server::PARAMETER => step.to.note(message),
            server::READY => {
                step.to.answered += 1;
                step.awaited -= 1;
                if step.awaited == 0 {
                    self.next_step(message.body().first() == Some(&FAILED));
                }
            }
            _ => {}
        }
    }

    fn next_step(&mut self, has_failed: bool) {
        let Link::Moving(mut step) = std::mem::replace(&mut self.link, Link::Up) else { return };
        match step.plan.take() {
            None => self.restore(step),
            Some(plan) if has_failed != (plan.transaction == Transaction::Failed) => {
                self.close("57P01", "could not restore the transaction state on the new primary");
            }
            Some(plan) => self.resume(step.to, plan),
        }
    }

    /// Records the result of the commit lookup, and sends the session state to the new server.
    ///
    /// The result is merged with the results from earlier moves. Suppose that a `COMMIT` took
    /// effect just before n1 crashed. The router resent the `COMMIT` to n2 in an empty transaction,
    /// but n2 crashed as well. The lookup on n3 searches only for commits made on n2, and finds
    /// nothing. If the router forgot the first result, it would tell the client to retry a
    /// transaction that has already committed.
    fn restore(&mut self, step: Move) {
        if let Some(request) = &mut self.request {
            let earlier = Rule::RememberWhatWasCommitted.holds().then_some(request.committed);
            request.committed = step.committed.max(earlier.unwrap_or_default());
            request.sent = None;
        }
        let plan = match self.plan() {
            Ok(plan) => plan,
            Err((code, why)) => return self.close(code, why),
        };
        if !plan.sends_request
            && let Some(request) = &mut self.request
        {
            request.take_changes().into_iter().for_each(|change| self.statements.apply(change));
        }
        self.command("restore_settings", &String::from_utf8_lossy(&self.server.settings.clone()));
        self.statements.put(&mut self.to_server);
        let is_repeated = self.request.as_ref().is_some_and(|request| request.was_ever_sent);
        if is_repeated && step.to.commands_version >= REPEATED_REQUEST_SINCE {
            self.execute("set pg_replica.repeated_request = on");
        }
        if plan.transaction != Transaction::None {
            self.execute("begin");
            let kind = if plan.transaction == Transaction::Empty { "empty" } else { "lost" };
            self.execute(&format!("set pg_replica.{kind}_transaction = on"));
        }
        if plan.transaction == Transaction::Failed {
            put_failing_request(&mut self.to_server, None);
        }
        message::put(&mut self.to_server, client::SYNC, &[]);
        self.link = Link::Moving(Move { plan: Some(plan), awaited: 2, ..step });
    }

    /// Decides how to resume the session, or returns the SQLSTATE and reason for closing it.
    ///
    /// The decision depends on what the request committed and on how much of the response the
    /// client has seen. The order of the match arms matters.
    fn plan(&self) -> Result<Plan, (&'static str, &'static str)> {
        let none = ClientRequest::default();
        let request = self.request.as_ref().unwrap_or(&none);
        let plan = |transaction, sends_request, code, text: &str| {
            Ok(Plan { transaction, sends_request, next_error: Some(Problem::new(code, text)) })
        };
        let close = |why| Err(("57P01", why));
        let result_lost =
            "the request committed a transaction, but the server was lost before it responded";
        let lost = "the server was lost during the transaction, and nothing was committed; retry \
                    the transaction";
        let has_results = request.seen >= Seen::Results && Rule::NeverRepeatResults.holds();
        let is_in_transaction = self.is_in_transaction() || request.seen == Seen::Begin;
        match request.committed {
            Committed::Unknown => close("the new primary could not determine the outcome"),
            // Example: `SET search_path = a; INSERT ...` committed, but the server crashed before
            // reporting the new setting. The router could restore only the old value.
            Committed::WithState => {
                close("the request also changed the session state, so the session cannot be moved")
            }
            // The client saw its transaction end, but the server was lost before it reported the
            // session's settings.
            _ if request.seen == Seen::EndOfTransaction => {
                close("the server connection was lost before the session's settings were reported")
            }
            // The client's `COMMIT` took effect. Replay it in an empty transaction to get the
            // reply.
            Committed::ByCommit if !has_results && request.losses < LOSSES_MAX => {
                plan(Transaction::Empty, true, HAS_COMMITTED, result_lost)
            }
            // Example: `COMMIT; BEGIN; ...` in one request. The router cannot tell which
            // transaction status the client expects now.
            Committed::ByCommit | Committed::WithResult if is_in_transaction => {
                close("any transaction that the request started afterward was lost")
            }
            // Example: an autocommit `INSERT ... RETURNING id`. The result cannot be reproduced
            // without inserting the row a second time.
            Committed::ByCommit | Committed::WithResult => {
                plan(Transaction::None, false, HAS_COMMITTED, result_lost)
            }
            Committed::Nothing if request.is_suspect || request.losses >= LOSSES_MAX => {
                Err(("57P02", "the request may have crashed the server; nothing was committed"))
            }
            Committed::Nothing if is_in_transaction && self.rules.fail_lost_transaction() => {
                // The transaction's earlier statements are lost. Even so, resend the request if
                // possible, because it may end the transaction. A `ROLLBACK` should succeed,
                // whereas a `COMMIT` must fail but still end the transaction.
                let is_fresh = request.seen == Seen::Nothing && !request.is_canceled;
                let kind =
                    if self.status == FAILED { Transaction::Failed } else { Transaction::Lost };
                plan(kind, is_fresh && !request.is_ping(), "40001", lost)
            }
            Committed::Nothing if request.is_canceled => {
                plan(Transaction::None, false, "57014", "the request was canceled")
            }
            // The client already has part of the result, and a retry would deliver those rows
            // twice.
            Committed::Nothing if has_results => plan(Transaction::None, false, "40001", lost),
            // Nothing was committed and no results were delivered, so a retry is safe.
            Committed::Nothing => {
                Ok(Plan { transaction: Transaction::None, sends_request: true, next_error: None })
            }
        }
    }

    /// Verifies the restored settings, then either resends the request or sends a deliberately
    /// failing statement in its place.
    fn resume(&mut self, to: SessionState, mut plan: Plan) {
        if to.settings != self.server.settings && Rule::CompareSettings.holds() {
            return self.close("57P01", "the session's settings differ on the new primary");
        }
        to.put_parameters(&self.server, &mut self.to_client);
        self.server = to;
        self.moves += 1;
        if let Some(request) = &mut self.request {
            if request.is_canceled && plan.next_error.is_none() {
                plan.sends_request = false;
                plan.next_error = Some(Problem::new("57014", "the request was canceled"));
                if !request.changes.is_empty() {
                    return self.close("57014", "the request was canceled during a failover");
                }
            }
            request.expect_replies_again(plan.sends_request);
            if plan.sends_request {
                request.note_sent(&self.server);
                self.to_server.extend_from_slice(&request.messages);
            } else {
                request.needs_sync = request.ending.is_none();
                put_failing_request(&mut self.to_server, request.ending);
            }
        }
        self.next_error = plan.next_error;
    }

    /// Sends an extension command as a separate simple query.
    fn command(&mut self, name: &str, value: &str) {
        let query = format!("set pg_replica.{name} = '{value}'\0");
        message::put(&mut self.to_server, client::QUERY, &[query.as_bytes()]);
    }

    /// Sends a statement using the extended protocol, because a simple `Query` would destroy the
    /// client's unnamed prepared statement.
    fn execute(&mut self, statement: &str) {
        let output = &mut self.to_server;
        message::put(output, client::PARSE, &[OWN_STATEMENT, statement.as_bytes(), &[0; 3]]);
        message::put(output, client::BIND, &[b"\0", OWN_STATEMENT, &[0; 6]]);
        message::put(output, client::EXECUTE, &[&[0; 5]]);
        message::put(output, client::CLOSE, &[b"S", OWN_STATEMENT]);
    }
}

/// Replaces the client's request with a statement that causes a real server error. PostgreSQL's
/// normal error handling then skips the rest of the request and aborts any open transaction, so the
/// router only has to replace the error message.
fn put_failing_request(to_server: &mut Vec<u8>, ending: Option<u8>) {
    message::put(to_server, client::PARSE, &[OWN_STATEMENT, FAILING, &[0; 2]]);
    if ending.is_some() {
        message::put(to_server, client::SYNC, &[]);
    }
}
