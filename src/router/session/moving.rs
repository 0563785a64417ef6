//! The move of a session to the next server. [`ClientSession::plan`] has the decision.
//!
//! The router sends the next server three things, each after the answer to the one before: the
//! question what the open request has committed; the session's state; and the request.

use crate::message::{self, Message, Problem, client, server};
use crate::route::{Route, WAIT_LIMIT};

use super::replies::is_shutdown_error;
use super::request::{ClientRequest, Committed, Seen, Sent};
use super::rules::Rule;
use super::state::{Greeting, SessionState};
use super::{ClientSession, HAS_COMMITTED, Link};

/// A request may also be what kills whole hosts. It fails once so many were lost while they had it.
const LOSSES_MAX: u32 = 3;

/// The first `COMMANDS_VERSION` of the extension that has `pg_replica.repeated_request`.
const REPEATED_REQUEST_SINCE: u64 = 2;

/// The status in `ReadyForQuery` after an error in a transaction.
const FAILED: u8 = b'E';

/// The name of the router's own prepared statement. The client's unnamed one must survive.
const OWN_STATEMENT: &[u8] = b"pg_replica_router\0";

/// A statement that fails in every state. The server log shows it.
const FAILING: &[u8] = b"pg_replica router fails a request that was lost with its server\0";

/// The end of a connection to a server.
#[derive(Debug)]
pub(super) enum Loss {
    Silent,
    /// With the server's last error; `None` if it has only warned.
    Announced(Option<Vec<u8>>),
}

/// A move in progress.
#[derive(Debug)]
pub(super) struct Move {
    /// The session on the next server.
    to: SessionState,
    /// How many `ReadyForQuery` are still to come in this step.
    awaited: usize,
    /// The server's answer to the question.
    committed: Committed,
    /// `None` while the question is open.
    plan: Option<Plan>,
}

/// How a session goes on.
#[derive(Debug)]
struct Plan {
    transaction: Transaction,
    /// Whether the request is sent again. Otherwise a failing statement replaces it.
    sends_request: bool,
    /// What the client gets in place of the next error.
    next_error: Option<Problem>,
}

/// What the router opens on the next server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Transaction {
    None,
    /// One for a `COMMIT` that has happened. The server then sends what the client waits for.
    Empty,
    /// One in which only `ROLLBACK` succeeds.
    Lost,
    /// The same for a transaction in which the client has seen an error.
    Failed,
}

impl ClientSession {
    /// Does what the newest route means for a session whose last login has `used` another one.
    pub fn follow(&mut self, used: &Route, now: &Route) {
        let is_lossy = now.cluster != used.cluster || now.last_lossy_epoch > used.epoch;
        if is_lossy && self.rules.close_sessions_after_loss() {
            let why = "a failover may have lost commits that this session has seen; connect again";
            self.close("57P01", why);
        } else if !now.continues(used) || (now.is_unreachable && !self.is_waiting()) {
            self.lose_server();
        } else if now.is_unreachable && !matches!(self.link, Link::Lost(_)) {
            let seconds = WAIT_LIMIT.as_secs();
            self.close("57P03", &format!("the primary has been silent for {seconds} s"));
        }
        if let (Link::Lost(Loss::Silent), Some(request)) = (&self.link, &mut self.request) {
            request.is_suspect |= request.sent.is_some() && now.last_crashed_epoch == used.epoch;
        }
    }

    /// The connection to the server has ended, or the cluster has given that server up.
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

    /// What the session has that cannot move to another server.
    #[must_use]
    pub fn why_pinned(&self) -> Option<&str> {
        let is_in_message = self.rest_of_client + self.rest_of_server > 0;
        let reasons = [
            self.server.start.is_none().then_some("is on a server that does not report its state"),
            Some(self.server.pin.as_str()).filter(|pin| !pin.is_empty()),
            self.pin,
            self.statements.pin,
            self.request.as_ref().and_then(|request| request.not_kept),
            is_in_message.then_some("was in a message of over 1 MiB"),
        ];
        reasons.into_iter().flatten().next()
    }

    /// Goes on with a new login to the primary.
    pub fn move_to(&mut self, greeting: Greeting) {
        let Link::Lost(loss) = &mut self.link else { return };
        let to = greeting.state;
        let Some(start) = to.start else {
            return self.close("57P01", "the new primary does not report the state of sessions");
        };
        let is_same_start = self.server.start.is_some_and(|lost| lost.id == start.id);
        if is_same_start && self.rules.move_only_to_another_start() {
            // The old session may still run.
            let Loss::Announced(Some(fatal_error)) = loss else {
                return self.close("08006", "the connection to the server broke");
            };
            self.to_client.append(fatal_error);
            self.link = Link::Ended(None);
            return;
        }
        if to.identity != self.server.identity {
            return self.close("57P01", "another role or database now has the session's name");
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

    /// Takes a message of the next server.
    pub(super) fn continue_move(&mut self, message: Message<'_>) {
        let Link::Moving(step) = &mut self.link else { return };
        match message.kind() {
            _ if is_shutdown_error(message) => self.lose(Loss::Announced(None)),
            // Probably from `FAILING`. If not, the status of the transaction will be wrong.
            server::ERROR if message.code() == b"42601" && self.status == FAILED => {}
            server::ERROR => {
                let why = String::from_utf8_lossy(message.field(b'M'));
                self.close("57P01", &format!("the session cannot move to the new primary: {why}"));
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
                self.close("57P01", "the new primary cannot begin a transaction");
            }
            Some(plan) => self.resume(step.to, plan),
        }
    }

    /// Sends the session's state.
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

    /// How the session goes on, or the SQLSTATE and the reason with which it is closed.
    fn plan(&self) -> Result<Plan, (&'static str, &'static str)> {
        let none = ClientRequest::default();
        let request = self.request.as_ref().unwrap_or(&none);
        let plan = |transaction, sends_request, code, text: &str| {
            Ok(Plan { transaction, sends_request, next_error: Some(Problem::new(code, text)) })
        };
        let close = |why| Err(("57P01", why));
        let result_lost = "the request has committed a transaction; then its server was lost";
        let lost = "the transaction was lost with its server, and nothing was committed; repeat it";
        let has_results = request.seen >= Seen::Results && Rule::NeverRepeatResults.holds();
        let is_in_transaction = self.is_in_transaction() || request.seen == Seen::Begin;
        match request.committed {
            Committed::Unknown => close("the new primary cannot tell"),
            // Example: `SET search_path = a; INSERT ...` committed, but the server crashed before
            // reporting the new setting. The router could restore only the old value.
            Committed::WithState => close("it has changed the session, which cannot move"),
            // The client saw its transaction end, but the settings report that follows never
            // arrived.
            _ if request.seen == Seen::EndOfTransaction => {
                close("the server is gone, and the session's settings are not known")
            }
            // The client's `COMMIT` took effect. Replay it in an empty transaction to get the
            // reply.
            Committed::ByCommit if !has_results && request.losses < LOSSES_MAX => {
                plan(Transaction::Empty, true, HAS_COMMITTED, result_lost)
            }
            // Example: `COMMIT; BEGIN; ...` in one request. The router cannot tell which
            // transaction status the client expects now.
            Committed::ByCommit | Committed::WithResult if is_in_transaction => {
                close("a transaction that it may have begun afterwards is lost")
            }
            // Example: an autocommit `INSERT ... RETURNING id`. The result cannot be reproduced
            // without inserting the row a second time.
            Committed::ByCommit | Committed::WithResult => {
                plan(Transaction::None, false, HAS_COMMITTED, result_lost)
            }
            Committed::Nothing if request.is_suspect || request.losses >= LOSSES_MAX => {
                Err(("57P02", "the request may have crashed its server; nothing was committed"))
            }
            Committed::Nothing if is_in_transaction && self.rules.fail_lost_transaction() => {
                // The request may be a ROLLBACK, or a COMMIT, which ends the transaction.
                let is_fresh = request.seen == Seen::Nothing && !request.is_cancelled;
                let kind =
                    if self.status == FAILED { Transaction::Failed } else { Transaction::Lost };
                plan(kind, is_fresh && !request.is_ping(), "40001", lost)
            }
            Committed::Nothing if request.is_cancelled => {
                plan(Transaction::None, false, "57014", "the request was cancelled")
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

    /// Checks the restored session, and sends the request.
    fn resume(&mut self, to: SessionState, mut plan: Plan) {
        if to.settings != self.server.settings && Rule::CompareSettings.holds() {
            return self.close("57P01", "the new primary gives the session other settings");
        }
        to.put_parameters(&self.server, &mut self.to_client);
        self.server = to;
        self.moves += 1;
        if let Some(request) = &mut self.request {
            if request.is_cancelled && plan.next_error.is_none() {
                plan.sends_request = false;
                plan.next_error = Some(Problem::new("57014", "the request was cancelled"));
                if !request.changes.is_empty() {
                    return self.close("57014", "the request was cancelled during a failover");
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

    /// Sends one of the extension's commands, as a request of its own.
    fn command(&mut self, name: &str, value: &str) {
        let query = format!("set pg_replica.{name} = '{value}'\0");
        message::put(&mut self.to_server, client::QUERY, &[query.as_bytes()]);
    }

    /// Sends a statement in the extended protocol. A `Query` would drop the unnamed statement.
    fn execute(&mut self, statement: &str) {
        let output = &mut self.to_server;
        message::put(output, client::PARSE, &[OWN_STATEMENT, statement.as_bytes(), &[0; 3]]);
        message::put(output, client::BIND, &[b"\0", OWN_STATEMENT, &[0; 6]]);
        message::put(output, client::EXECUTE, &[&[0; 5]]);
        message::put(output, client::CLOSE, &[b"S", OWN_STATEMENT]);
    }
}

/// The server then does what follows an error: it skips the rest of the request, and marks an open
/// transaction as failed.
fn put_failing_request(to_server: &mut Vec<u8>, ending: Option<u8>) {
    message::put(to_server, client::PARSE, &[OWN_STATEMENT, FAILING, &[0; 2]]);
    if ending.is_some() {
        message::put(to_server, client::SYNC, &[]);
    }
}
