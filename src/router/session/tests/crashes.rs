//! Tests the router's guarantees: reported commit outcomes are accurate, no request commits twice,
//! and a session never resumes with different settings.
//!
//! Each seed generates a sequence of client requests. The sequence is run repeatedly, with a server
//! failure at a different step each time; in some runs the replacement server fails too. The
//! outcomes reported to the client are then compared with the database contents.

use anyhow::{Context, anyhow, bail};
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::message::{self, Next, client, server};
use crate::session::rules::{BROKEN, Rule};
use crate::session::{ClientSession, HAS_COMMITTED, MAY_HAVE_COMMITTED, Need};

use super::model::{Backend, Database};

const SEEDS: u64 = 60;

/// How a server is lost.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Crash,
    /// Only the connection breaks. The server still executes the messages it has received.
    BrokenConnection,
    /// The server crashes, and one of the session's settings cannot be restored afterward.
    CrashAndRevoke,
}

struct World {
    random: ChaCha8Rng,
    session: ClientSession,
    database: Database,
    backend: Backend,
    /// A backend that has lost its connection, and its unread messages.
    orphan: Option<(Backend, Vec<u8>)>,
    start: u64,
    logins: u64,
    from_client: Vec<u8>,
    from_server: Vec<u8>,
    steps: usize,
    faults: Vec<(usize, Fault)>,
}

/// The replies that the client received for one request.
#[derive(Debug, Default)]
struct Answer {
    rows: Vec<String>,
    tags: Vec<String>,
    parsed: usize,
    /// The SQLSTATE and message of each error.
    errors: Vec<(String, String)>,
    /// `None` if the session has ended.
    status: Option<u8>,
}

impl World {
    fn new(seed: u64, faults: Vec<(usize, Fault)>) -> Self {
        let (backend, greeting) = Backend::log_in(1, 1);
        Self {
            random: ChaCha8Rng::seed_from_u64(seed),
            session: ClientSession::new(greeting),
            database: Database::default(),
            backend,
            orphan: None,
            start: 1,
            logins: 1,
            from_client: Vec::new(),
            from_server: Vec::new(),
            steps: 0,
            faults,
        }
    }

    /// Delivers one message or injects one fault. Returns `false` if there is nothing left to do.
    fn step(&mut self) -> bool {
        self.session.read_client(&mut self.from_client);
        self.steps += 1;
        if let Some(&(_, fault)) = self.faults.iter().find(|(step, _)| *step == self.steps) {
            self.lose_server(fault);
        } else if self.session.need() == Need::Server {
            self.logins += 1;
            let greeting;
            (self.backend, greeting) = Backend::log_in(self.start, self.logins);
            self.session.move_to(greeting);
        } else if self.session.need() != Need::Relay {
            return false;
        } else if let Next::Whole(message) = message::next(&self.backend.output) {
            let size = message.0.len();
            self.from_server.extend(self.backend.output.drain(..size));
            self.session.read_server(&mut self.from_server);
        } else if let Next::Whole(message) = message::next(&self.session.to_server) {
            let size = message.0.len();
            self.backend.take(&mut self.database, message);
            self.session.to_server.drain(..size);
        } else {
            return false;
        }
        true
    }

    fn lose_server(&mut self, fault: Fault) {
        let backend = std::mem::take(&mut self.backend);
        if fault == Fault::BrokenConnection {
            self.orphan = Some((backend, self.session.to_server.clone()));
        } else {
            self.start += 1;
            self.orphan = None;
        }
        if fault == Fault::CrashAndRevoke {
            self.database.forbidden = Some("a".into());
        }
        self.session.lose_server();
    }

    fn settle(&mut self) {
        while self.step() {}
        if let Some((mut backend, unread)) = self.orphan.take() {
            message::messages(&unread).for_each(|it| backend.take(&mut self.database, it));
        }
    }

    /// Sends the statements as one request, using a randomly chosen protocol variant.
    fn ask(&mut self, statements: &[String]) -> (Answer, usize) {
        let form = self.random.random_range(0..4);
        if form == 0 {
            let query = statements.join("; ");
            message::put(&mut self.from_client, client::QUERY, &[query.as_bytes(), b"\0"]);
        }
        let mut parses = 0;
        let extended = if form > 0 { statements } else { &[] };
        for statement in extended {
            // `show` was prepared at the beginning.
            let name: &[u8] = if statement == "show" { b"show\0" } else { b"\0" };
            if statement != "show" {
                let parse = [name, statement.as_bytes(), &[0; 3]];
                message::put(&mut self.from_client, client::PARSE, &parse);
                parses += 1;
            }
            if form == 3 {
                message::put(&mut self.from_client, client::FLUSH, &[]);
                self.settle();
            }
            message::put(&mut self.from_client, client::BIND, &[b"\0", name, &[0; 6]]);
            message::put(&mut self.from_client, client::EXECUTE, &[&[0; 5]]);
        }
        if form > 0 {
            message::put(&mut self.from_client, client::SYNC, &[]);
        }
        (self.answer(), parses)
    }

    fn answer(&mut self) -> Answer {
        self.settle();
        let mut answer = Answer::default();
        let text =
            |bytes: &[u8]| String::from_utf8_lossy(&bytes[..bytes.len().min(200)]).into_owned();
        for reply in message::messages(&std::mem::take(&mut self.session.to_client)) {
            match reply.kind() {
                // An error that follows `ReadyForQuery` is not part of this response. It means that
                // the idle session was closed.
                server::ERROR if answer.status.is_some() => {}
                b'D' => answer.rows.push(text(reply.body())),
                server::COMMAND_COMPLETE => answer.tags.push(text(reply.text(0))),
                server::PARSE_COMPLETE => answer.parsed += 1,
                server::ERROR => answer.errors.push((text(reply.code()), text(reply.field(b'M')))),
                server::READY => answer.status = Some(reply.body()[0]),
                _ => {}
            }
        }
        answer
    }
}

/// The state that the client expects, based on the replies it has received.
#[derive(Default)]
struct Client {
    /// The rows inserted and the setting changed by the open transaction.
    open: (Vec<u64>, Option<String>),
    committed: Vec<u64>,
    /// Rows whose commit outcome was reported as unknown.
    in_doubt: Vec<u64>,
    setting: String,
    listens: bool,
    is_in_transaction: bool,
}

impl Client {
    /// Runs one request, checks the replies, and returns whether the session is still open.
    fn ask(&mut self, world: &mut World, statements: &[String]) -> anyhow::Result<bool> {
        let (answer, parses) = world.ask(statements);
        let wrong = |what: &str| Err(anyhow!("{what}: {statements:?} got {answer:?}"));
        if answer.parsed > parses || answer.tags.len() > statements.len() {
            return wrong("a reply came twice");
        }
        let mut rows = answer.rows.iter();
        for (index, statement) in statements.iter().enumerate() {
            let has_succeeded = index < answer.tags.len();
            match statement.split_once(' ').unwrap_or((statement, "")) {
                ("insert", row) => self.open.0.push(row.parse().unwrap()),
                ("set", value) => self.open.1 = Some(value.into()),
                _ if !has_succeeded => {}
                ("begin", _) => self.is_in_transaction = true,
                ("commit", _) => self.end_transaction(true),
                ("rollback", _) => self.end_transaction(false),
                ("listen", _) => self.listens = true,
                ("show", _) if rows.next() != self.open.1.as_ref().or(Some(&self.setting)) => {
                    return wrong("the setting has changed");
                }
                ("select", count) if rows.by_ref().count() != count.parse::<usize>().unwrap() => {
                    return wrong("the number of rows is wrong");
                }
                _ => {}
            }
        }
        let is_lost = |(code, _): &(String, String)| ["40001", "57P01", "08006"].contains(&&**code);
        match answer.errors.iter().find(|error| !is_lost(error)) {
            None if answer.errors.is_empty() && answer.status.is_none() => {
                return wrong("it hangs");
            }
            None if answer.errors.is_empty() && self.is_in_transaction => {}
            None => self.end_transaction(answer.errors.is_empty()),
            Some((code, _)) if code == HAS_COMMITTED => self.end_transaction(true),
            Some((code, _)) if code == MAY_HAVE_COMMITTED => self.in_doubt.append(&mut self.open.0),
            Some(_) => return wrong("an unexpected error"),
        }
        if self.listens && !world.backend.listens && world.session.need() != Need::End {
            return wrong("the session has moved without its LISTEN");
        }
        let is_open = world.session.need() != Need::End;
        if is_open && answer.status != Some(b'I') && !answer.errors.is_empty() {
            return self.ask(world, &["rollback".into()]);
        }
        Ok(is_open)
    }

    fn end_transaction(&mut self, commits: bool) {
        let (rows, setting) = std::mem::take(&mut self.open);
        self.is_in_transaction = false;
        if commits {
            self.committed.extend(rows);
            self.setting = setting.unwrap_or(self.setting.clone());
        }
    }
}

/// Transaction templates, in which commas separate the requests.
const TRANSACTIONS: [&str; 11] = [
    "insert",
    "insert; insert",
    "select 3",
    "set a",
    "set b; insert",
    "show",
    "begin, insert, commit",
    "begin; insert, show, insert, commit",
    "begin; select 3, insert, commit",
    "begin, insert, set b, commit",
    "begin, insert, rollback",
];

/// Runs one scenario and returns its final state. Fails if a guarantee is violated.
fn run(seed: u64, faults: &[(usize, Fault)]) -> anyhow::Result<World> {
    let mut world = World::new(seed, Vec::new());
    let mut client = Client::default();
    message::put(&mut world.from_client, client::PARSE, &[b"show\0show\0\0\0"]);
    message::put(&mut world.from_client, client::SYNC, &[]);
    world.answer();
    world.steps = 0;
    world.faults = faults.to_vec();
    let mut draw = || TRANSACTIONS[world.random.random_range(0..TRANSACTIONS.len())];
    let first = draw();
    let second = draw();
    let third = draw();
    let pin = if seed.is_multiple_of(10) { "listen" } else { "show" };
    let mut rows = 0..;
    'session: for transaction in [first, pin, second, third, "show"] {
        for request in transaction.split(", ") {
            let mut numbered = |it| {
                if it == "insert" {
                    format!("{it} {}", rows.next().unwrap())
                } else {
                    String::from(it)
                }
            };
            let statements: Vec<String> = request.split("; ").map(&mut numbered).collect();
            if !client.ask(&mut world, &statements)? {
                break 'session;
            }
            if !client.is_in_transaction {
                break;
            }
        }
    }
    let mut stored = world.database.rows.clone();
    for row in &client.in_doubt {
        stored.iter().position(|it| it == row).map(|at| stored.remove(at));
    }
    if stored != client.committed {
        bail!("told {:?}, stored {:?}", client.committed, world.database.rows);
    }
    Ok(world)
}

/// Runs a seed repeatedly, injecting a fault at each possible step. Each fault is tested both with
/// and without a subsequent crash.
fn check(seed: u64) -> anyhow::Result<()> {
    for step in 1..=run(seed, &[])?.steps {
        let single = [Fault::Crash, Fault::BrokenConnection, Fault::CrashAndRevoke];
        let second = (1..30).skip(usize::try_from(seed % 3).unwrap()).step_by(3);
        let double = second.map(|later| vec![(step, Fault::Crash), (step + later, Fault::Crash)]);
        for faults in single.into_iter().map(|fault| vec![(step, fault)]).chain(double) {
            run(seed, &faults).with_context(|| format!("seed {seed}, {faults:?}"))?;
        }
    }
    Ok(())
}

#[test]
fn what_a_client_is_told_is_true_wherever_the_server_is_lost() {
    (0..SEEDS).try_for_each(check).unwrap();
}

#[test]
fn a_crash_closes_only_sessions_with_state_that_cannot_move() {
    let mut moved = 0;
    for seed in (0..SEEDS).filter(|seed| !seed.is_multiple_of(10)) {
        for step in 1..=run(seed, &[]).unwrap().steps {
            let session = run(seed, &[(step, Fault::Crash)]).unwrap().session;
            let why = session.problem().map_or("", |problem| &problem.text);
            let is_by_state = why.contains("changed the session") || why.contains("settings");
            assert!(why.is_empty() || is_by_state, "seed {seed}, step {step}: {why}");
            moved += session.moves();
        }
    }
    assert!(moved > 1_000, "{moved}");
}

#[test]
fn each_broken_rule_is_noticed() {
    for rule in [
        Rule::RememberWhatWasCommitted,
        Rule::NeverRepeatResults,
        Rule::CompareSettings,
        Rule::ClosePinnedSession,
    ] {
        BROKEN.set(Some(rule));
        assert!((0..SEEDS).try_for_each(check).is_err(), "{rule:?}");
    }
}

#[test]
fn random_bytes_cause_no_panic() {
    let mut random = ChaCha8Rng::seed_from_u64(1);
    for _ in 0..3_000 {
        let mut bytes = Vec::new();
        for _ in 0..20 {
            let kinds = b"BCdcEHFPQSX123CEGZSTDN";
            let kind = kinds[random.random_range(0..kinds.len())];
            let body: Vec<u8> = (0..random.random_range(0..4)).map(|_| random.random()).collect();
            bytes.extend([random.random(), 5 + u8::try_from(body.len()).unwrap()]);
            message::put(&mut bytes, kind, &[&body]);
        }
        crate::parse_in_every_way(&bytes);
    }
}
