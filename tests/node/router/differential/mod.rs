//! After the router moves a session, the session must either behave exactly as it would on a single
//! server or receive an error.
//!
//! A generated session runs against a real server through the router's `ClientSession`, and loses
//! its backend at a chosen message. The session is then replayed without the router. During the
//! replay, an error is injected wherever the router made a statement fail. Both runs must produce
//! identical replies and rows.
//!
//! * `SESSIONS=0..10000`: the seeds.
//! * `CHANGE_EVERY=50`: try only every 50th message of each session.

mod generate;
pub(super) mod wire;

use std::net::SocketAddr;

use harness::Cluster;
use pg_replica_protocol::control::Mode;

use generate::{EMPTY_UNLOGGED, PEOPLE, SCHEMA, Step};
use wire::{Changes, Direct, Peer, Routed, Sent, is_error, is_last};

const HAS_COMMITTED: &str = "! 08R01";
const MAY_HAVE_COMMITTED: &str = "! 08007";
const NOTHING_COMMITTED: [&str; 5] = ["! 40001", "! 55000", "! 57014", "! 57P01", "! 57P02"];
const IDLE: &str = "Z I";

#[test]
#[ignore = "slow"]
fn a_moved_session_behaves_as_on_one_server_or_gets_an_error() {
    let builder = Cluster::builder()
        .members(1)
        .mode(Mode::Async)
        .set("tls.allow_cleartext=true")
        .set("postgres.hba=['host all postgres samenet trust']");
    let Some(cluster) = builder.start() else { return };
    cluster.await_psql(1, SCHEMA, "");
    let address = cluster.hosts[1].postgres;
    let mut bench = Bench { address, other: Direct::log_in(address, 0).0, people: "" };
    let number = |text: &str| text.parse::<usize>().expect("a number");
    let every = std::env::var("CHANGE_EVERY").map_or(7, |it| number(&it));
    let seeds = std::env::var("SESSIONS").unwrap_or("0..60".into());
    let (first, end) = seeds.split_once("..").expect("SESSIONS is FIRST..END");
    let (mut runs, mut complete, mut differences) = (0, 0, Vec::new());
    for seed in number(first)..number(end) {
        let steps = generate::session(seed as u64);
        let messages = bench.run_routed(&steps, Changes::default()).messages;
        for at in (1 + seed % every..=messages).step_by(every) {
            // In some runs the next server is lost as well, often during the move.
            let again = (at % 3 == 0).then_some(at + 2 + (seed + at) % 40);
            let changes =
                Changes { at: [at].into_iter().chain(again).collect(), cancels: at % 11 == 0 };
            let routed = bench.run_routed(&steps, changes.clone());
            runs += 1;
            complete += usize::from(routed.answers.len() == steps.len());
            if let Err(why) = bench.compare(&steps, &routed) {
                differences.push(format!("session {seed}, {changes:?}: {why}"));
                break;
            }
        }
    }
    println!("{runs} runs of the sessions {seeds}; in {complete} the session reached its end");
    assert!(differences.is_empty(), "{}", differences.join("\n"));
    assert!(runs < 500 || 2 * complete > runs, "the router closes most sessions");
}

struct Bench {
    address: SocketAddr,
    /// The session that runs migrations and reads the committed rows.
    other: Direct,
    people: &'static str,
}

/// What a client of the router has seen.
struct Transcript {
    /// For each step: whether the server was lost before it, and the replies.
    answers: Vec<(bool, Vec<String>)>,
    rows: Vec<String>,
    messages: usize,
}

impl Bench {
    fn sql(&mut self, statement: &str) -> Vec<String> {
        let replies = self.other.ask(&[Sent::Query(vec![statement.into()])]);
        assert!(!replies.iter().any(|it| is_error(it)), "{statement}: {replies:?}");
        replies
    }

    fn rows(&mut self) -> Vec<String> {
        self.sql("select array_agg(row order by row) from t")
    }

    fn migrate(&mut self, columns: &'static str) {
        if std::mem::replace(&mut self.people, columns) != columns {
            self.sql(&format!("drop view people; create view people as select {columns}"));
        }
    }

    fn reset(&mut self) {
        self.migrate(PEOPLE[0]);
        self.sql(&format!("truncate t; {EMPTY_UNLOGGED}"));
    }

    fn run_routed(&mut self, steps: &[Step], changes: Changes) -> Transcript {
        self.reset();
        let mut client = Routed::log_in(self.address, changes);
        let (mut answers, mut is_idle) = (Vec::new(), true);
        for step in steps {
            match step {
                Step::Migration(columns) => {
                    self.migrate(if is_idle { columns } else { self.people });
                    answers.push((false, Vec::new()));
                }
                Step::Request(request) => {
                    let (was_lost, replies) = (!client.has_server(), client.ask(request));
                    is_idle = replies.last().is_some_and(|it| it == IDLE);
                    answers.push((was_lost, replies.clone()));
                    if is_final(&replies) {
                        break;
                    }
                }
            }
        }
        let messages = client.messages;
        drop(client);
        Transcript { answers, rows: self.rows(), messages }
    }

    fn compare(&mut self, steps: &[Step], routed: &Transcript) -> Result<(), String> {
        self.reset();
        let mut client = Direct::log_in(self.address, 0).0;
        let (mut is_idle, mut is_lost) = (true, false);
        for (step, (was_lost, replies)) in steps.iter().zip(&routed.answers) {
            let request = match step {
                Step::Request(request) => request,
                Step::Migration(columns) => {
                    self.migrate(if is_idle { columns } else { self.people });
                    continue;
                }
            };
            let wrong = |what: &str| Err(format!("{request:?} got {replies:?}, {what}"));
            is_lost |= *was_lost && !is_idle;
            if is_lost && hides_loss(request, replies) {
                return wrong("but the transaction is lost");
            }
            let own = replies.iter().rposition(|it| it.starts_with('!'));
            let expected = match own.map(|at| replies[at].as_str()) {
                None => client.ask(request),
                Some(error @ (HAS_COMMITTED | MAY_HAVE_COMMITTED)) => {
                    let possible = self.possible_rows(&mut client, request, error);
                    let is_true = possible.contains(&routed.rows);
                    return if is_true { Ok(()) } else { wrong("which is not true") };
                }
                Some(error) if NOTHING_COMMITTED.contains(&error) => {
                    fail_alike(&mut client, request, replies)
                }
                Some(_) => return wrong("which is not documented"),
            };
            if expected != *replies {
                return wrong(&format!("but one server answers {expected:?}"));
            }
            is_idle = replies.last().is_some_and(|it| it == IDLE);
            is_lost &= !replies.iter().any(|it| it == "C ROLLBACK.");
            is_lost = (is_lost || own.is_some()) && !is_idle;
        }
        drop(client);
        let rows = self.rows();
        if rows == routed.rows { Ok(()) } else { Err(format!("{:?}, not {rows:?}", routed.rows)) }
    }

    /// The committed rows after each message of the request, as far as the error allows them.
    fn possible_rows(
        &mut self,
        to: &mut Direct,
        request: &[Sent],
        error: &str,
    ) -> Vec<Vec<String>> {
        let (before, mut possible) = (self.rows(), Vec::new());
        for message in request.iter().cloned() {
            let flush = (!message.ends_request()).then_some(Sent::Flush);
            let replies = to.ask(&Vec::from_iter([message].into_iter().chain(flush)));
            possible.extend(Some(self.rows()).filter(|rows| *rows != before));
            if replies.iter().any(|it| is_error(it)) {
                break;
            }
        }
        // A commit may leave the rows as they are.
        if possible.is_empty() || error == MAY_HAVE_COMMITTED {
            possible.push(before);
        }
        possible
    }
}

/// Whether the session has ended, or its client cannot know how far the request has run.
fn is_final(replies: &[String]) -> bool {
    replies.last().is_none_or(|it| !it.starts_with('Z'))
        || replies.iter().any(|it| it == HAS_COMMITTED || it == MAY_HAVE_COMMITTED)
}

/// In a lost transaction, no statement but `ROLLBACK` may succeed.
fn hides_loss(request: &[Sent], replies: &[String]) -> bool {
    let first = if let Sent::Query(statements) = &request[0] {
        statements.first()
    } else if let Sent::Parse(_, statement) = &request[0] {
        Some(statement)
    } else {
        None
    };
    let success = replies.iter().find(|it| it.starts_with(['C', 'D', 'I', 'V']));
    success.is_some_and(|it| it != "C ROLLBACK." || first.is_some_and(|it| it != "rollback"))
}

/// Runs what has succeeded through the router, and then a message that fails. Returns the replies,
/// with the router's error in the place of that failure.
fn fail_alike(client: &mut Direct, request: &[Sent], routed: &[String]) -> Vec<String> {
    let is_simple = request[0].ends_request();
    let ends_step = |it: &String| if is_simple { it.starts_with('C') } else { is_last(it) };
    let count = routed.iter().filter(|it| ends_step(it)).count();
    let same: Vec<Sent> = match &request[0] {
        Sent::Query(statements) if count > 0 => {
            vec![Sent::Query([&statements[..count], &["select 1 / 0".into()]].concat())]
        }
        Sent::Query(_) => vec![Sent::Query(vec!["not sql".into()])],
        Sent::Parse(..)
        | Sent::Describe(_)
        | Sent::Bind(..)
        | Sent::Execute(..)
        | Sent::Close(_)
        | Sent::Call
        | Sent::Flush
        | Sent::Sync => {
            let mut messages = request.iter().filter(|it| **it != Sent::Flush).cloned();
            let done: Vec<Sent> = messages.by_ref().take(count).collect();
            // A `Parse` that fails has removed the unnamed statement.
            let name = if matches!(messages.next(), Some(Sent::Parse("", _))) { "" } else { "x" };
            [done, vec![Sent::Parse(name, "not sql".into()), Sent::Sync]].concat()
        }
    };
    let mut replies = client.ask(&same);
    let mut status = replies.pop();
    replies.pop();
    // The rows before the error are a part of the failure.
    let failure = routed.iter().rposition(ends_step).map_or(0, |at| at + 1);
    replies.extend(routed[failure..].iter().filter(|it| !it.starts_with('Z')).cloned());
    // A COMMIT that fails ends its transaction. It may have been prepared earlier.
    let may_commit = !is_simple || format!("{request:?}").contains("commit");
    if may_commit && routed.last().is_some_and(|it| it == IDLE) {
        let (parse, bind) = (Sent::Parse("x", "rollback".into()), Sent::Bind("", "x", 0));
        status =
            client.ask(&[parse, bind, Sent::Execute("", 0), Sent::Close("x"), Sent::Sync]).pop();
    }
    replies.extend(status.filter(|_| !is_final(routed)));
    replies
}
