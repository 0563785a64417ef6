//! Sends the extension mutated versions of everything that it parses, without superuser rights. Any
//! error is acceptable, but the server must neither crash nor report corrupt memory.
//!
//! These tests find much more on a server with assertions; see `ci/tests/assertions`.
//!
//! * `FUZZ_SECONDS=10`: how long each test runs.
//! * `FUZZ_SEED=7`: the seed, which is random by default.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use harness::{Cluster, option};
use itertools::Itertools;
use pg_replica_protocol::control::Mode;
use pg_replica_router::message::messages;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::differential::wire::{Direct, Peer, Sent};

const INPUTS_PER_SESSION: usize = 50;
const LOGIN: &str = "user\0hostile\0database\0postgres\0pg_replica.router_key\0";

const SCHEMA: &str = "create user hostile replication; create role lesser admin hostile;
    alter role hostile set statement_timeout = '1s';
    create schema hostile authorization hostile; set role hostile;
    create type hostile.pair as (a int, b text); create domain hostile.short as varchar(3);
    create table hostile.t (n int, s hostile.short, c text collate \"C\", p hostile.pair);
    insert into hostile.t values (1, 'a', 'b', (2, 'c'));
    create procedure hostile.p(inout n int) language sql as 'select n'";

/// One statement of each kind that PostgreSQL caches or describes in its own way.
const STATEMENTS: [&str; 26] = [
    "",
    "select",
    "select 1, 'ü', 2.5::numeric(4, 1), array[1], row(1, 2)",
    "select $1::int, $2::text, $3::pair",
    "table t",
    "select n into temp copied from t",
    "select table_name, is_insertable_into from information_schema.tables limit 1",
    "select $1::information_schema.sql_identifier, 'a' collate \"POSIX\", 'b' collate ucs_basic",
    "select pg_cancel_backend(1), pg_terminate_backend(1)",
    "insert into t (n) select $1 where false returning *",
    "update t set n = n where false",
    "call p($1)",
    "explain select $1::int",
    "declare c cursor with hold for table t",
    "fetch c",
    "close all",
    "prepare q as select 1",
    "execute q",
    "deallocate all",
    "show work_mem",
    "set search_path = hostile",
    "do 'begin null; end'",
    "begin",
    "savepoint s",
    "commit",
    "rollback",
];

/// Boundary values, and the OIDs of pseudo-types and of objects that `initdb` creates.
const NUMBERS: [i32; 22] = [
    i32::MIN,
    -2,
    -1,
    0,
    1,
    2,
    16,
    19,
    25,
    100,
    705,
    1_664,
    2_249,
    2_275,
    2_276,
    2_278,
    2_281,
    2_283,
    12_000,
    16_384,
    65_535,
    i32::MAX,
];

struct Fuzzer {
    address: SocketAddr,
    random: ChaCha8Rng,
    /// Valid inputs, from which the mutations start.
    corpus: Vec<Vec<u8>>,
    cluster: Cluster,
}

fn query(text: impl Into<String>) -> Vec<Sent> {
    vec![Sent::Query(vec![text.into()])]
}

fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).join("")
}

fn from_hex(text: &[u8]) -> Vec<u8> {
    let byte = |digits| u8::from_str_radix(str::from_utf8(digits).ok()?, 16).ok();
    text.chunks(2).filter_map(byte).collect()
}

impl Fuzzer {
    fn start() -> Option<Self> {
        let builder = Cluster::builder()
            .members(1)
            .mode(Mode::Async)
            .set("tls.allow_cleartext=true")
            .set("postgres.hba=['host all all samenet trust']")
            // This leaves out the errors, but not the crashes.
            .set("postgres.parameters.log_min_messages=log")
            .set("postgres.parameters.max_wal_size=64MB");
        let cluster = builder.start()?;
        cluster.await_psql(1, SCHEMA, "");
        let seed = option("FUZZ_SEED", uuid::Uuid::new_v4().as_u64_pair().0);
        println!("FUZZ_SEED={seed}");
        let (address, random) = (cluster.hosts[1].postgres, ChaCha8Rng::seed_from_u64(seed));
        Some(Self { address, random, corpus: Vec::new(), cluster })
    }

    fn log_in(&self) -> Direct {
        Direct::try_log_in(self.address, &format!("{LOGIN}7\0")).expect("the server runs").0
    }

    /// Returns what the extension reports under `name` during a request.
    fn report(server: &mut Direct, request: &[Sent], name: &str) -> Option<Vec<u8>> {
        request.iter().for_each(|message| server.send(&message.bytes()));
        let replies =
            std::iter::from_fn(|| server.receive()).take_while(|it| it[0] != b'Z').concat();
        let report =
            messages(&replies).find(|it| it.kind() == b'S' && it.text(0) == name.as_bytes());
        report.map(|it| from_hex(it.text(1)))
    }

    fn pick(&mut self) -> Vec<u8> {
        self.corpus.choose(&mut self.random).expect("there is a corpus").clone()
    }

    fn mutate(&mut self, mut bytes: Vec<u8>) -> Vec<u8> {
        for _ in 0..self.random.random_range(0..4) {
            let from = self.random.random_range(0..=bytes.len());
            let number = *NUMBERS.choose(&mut self.random).expect("there are some");
            let (removed, inserted) = match self.random.random_range(0..8) {
                0 => (1, vec![self.random.random()]),
                1 => (1, vec![self.random.random_range(0..43)]),
                2 => (2, number.to_be_bytes()[2..].to_vec()),
                3 => (4, number.to_be_bytes().to_vec()),
                4 => (self.random.random_range(0..8), number.to_string().into()),
                5 => (self.random.random_range(0..20), Vec::new()),
                6 => (0, bytes[from..].repeat(self.random.random_range(1..4))),
                _ => {
                    let other = self.pick();
                    (bytes.len(), other[self.random.random_range(0..=other.len())..].to_vec())
                }
            };
            bytes.splice(from..bytes.len().min(from + removed), inserted);
        }
        bytes
    }

    fn statement(&mut self) -> &'static str {
        STATEMENTS.choose(&mut self.random).expect("there are some")
    }

    /// Runs sessions until the time is up. `input` returns a few requests.
    fn run(
        &mut self,
        mut log_in: impl FnMut(&mut Self) -> String,
        mut input: impl FnMut(&mut Self) -> Vec<Vec<Sent>>,
    ) {
        // The crash of any backend ends this session too.
        let mut witness = Direct::log_in(self.address, 0).0;
        let end = Instant::now() + Duration::from_secs(option("FUZZ_SECONDS", 10));
        let (mut inputs, mut accepted) = (0, 0);
        while Instant::now() < end {
            let (parameters, mut sent) = (log_in(self), Vec::new());
            let mut server = Direct::try_log_in(self.address, &parameters).ok().map(|it| it.0);
            for _ in 0..INPUTS_PER_SESSION {
                let Some(open) = &mut server else { break };
                let requests = input(self);
                let replies = requests.iter().map(|request| open.ask(request)).collect_vec();
                sent.extend(requests);
                let is_corrupt = |it: &String| it.starts_with('N') && it.contains("chunk");
                assert!(!replies.iter().flatten().any(is_corrupt), "{replies:?} after {sent:?}");
                inputs += 1;
                accepted += u64::from(!replies[0].iter().any(|it| it.starts_with(['E', '!'])));
                server.take_if(|_| {
                    replies.iter().any(|it| it.last().is_none_or(|it| !it.starts_with('Z')))
                });
            }
            let is_closed = server.take().is_none();
            // The postmaster needs a moment to notice a crash.
            let probe = format!("select pg_sleep({})", if is_closed { 0.1 } else { 0.0 });
            let is_alive = witness.ask(&query(probe)).last().is_some_and(|it| it == "Z I");
            assert!(is_alive, "the server has crashed after {parameters:?} and {sent:#?}");
        }
        println!("{inputs} inputs, of which the server accepted {accepted}");
        assert!(accepted > 0 && accepted < inputs);
    }
}

fn usual_login(_: &mut Fuzzer) -> String {
    format!("{LOGIN}7\0")
}

#[test]
#[ignore = "slow"]
fn statement_shapes() {
    let Some(mut fuzzer) = Fuzzer::start() else { return };
    let mut server = fuzzer.log_in();
    server.ask(&query("declare c cursor with hold for table t; prepare q as select 1"));
    let shapes = STATEMENTS.map(|text| {
        let request = [Sent::Parse("", text.into()), Sent::Sync];
        Fuzzer::report(&mut server, &request, "pg_replica.shape").expect(text)
    });
    fuzzer.corpus = shapes.to_vec();
    fuzzer.run(usual_login, |fuzzer| {
        let index = fuzzer.random.random_range(0..STATEMENTS.len());
        // The low byte of the number of parameters.
        let parameters = shapes[index][5];
        let mut shape = fuzzer.mutate(shapes[index].clone());
        match fuzzer.random.random_range(0..8) {
            0 | 1 => shape.extend(fuzzer.statement().bytes()),
            2 => shape.extend(fuzzer.mutate(STATEMENTS[index].into())),
            _ => shape.extend(STATEMENTS[index].bytes()),
        }
        let name = if fuzzer.random.random() { "" } else { "s" };
        let comment = format!("-- pg_replica restores {}", to_hex(&shape));
        let execute = [Sent::Bind("", name, parameters), Sent::Execute("", 0), Sent::Sync];
        vec![
            vec![Sent::Close(name), Sent::Parse(name, comment), Sent::Sync],
            vec![Sent::Describe(name), Sent::Sync],
            execute.to_vec(),
            execute.to_vec(),
            query("select * from pg_prepared_statements"),
            query(if fuzzer.random.random_ratio(3, 4) { "rollback" } else { fuzzer.statement() }),
        ]
    });
}

#[test]
#[ignore = "slow"]
fn restored_settings() {
    let Some(mut fuzzer) = Fuzzer::start() else { return };
    let all = "select name || '=' || unnest(enumvals || setting) from pg_settings \
               where context = 'user' or name = 'session_replication_role'";
    let settings = fuzzer.cluster.psql(1, all);
    let special = [
        "role=lesser",
        "role=postgres",
        "session_authorization=hostile",
        "session_authorization=postgres",
        "search_path=\"a \"\"b\",C, $user",
        "temp_tablespaces=pg_default",
        "client_encoding=SJIS",
        "app.tenant=ü=",
        "pg_replica.restore_settings=00",
        "pg_replica.drain=on",
        "pg_replica.router_key=1",
    ];
    let entries = settings.lines().chain(special.repeat(10));
    fuzzer.corpus = entries.map(|entry| format!("S{entry}\0").into()).collect();
    fuzzer.run(usual_login, |fuzzer| {
        let entries = (0..fuzzer.random.random_range(0..4)).flat_map(|_| fuzzer.pick()).collect();
        let hex = to_hex(&fuzzer.mutate(entries));
        let hex = &hex[usize::from(fuzzer.random.random_ratio(1, 20)).min(hex.len())..];
        let before = ["", "", "begin;", "begin; savepoint s;"].choose(&mut fuzzer.random);
        vec![
            query(format!("{} set pg_replica.restore_settings = '{hex}'", before.unwrap_or(&""))),
            query(fuzzer.statement()),
            query(if fuzzer.random.random() { "commit" } else { "rollback" }),
            query(if fuzzer.random.random() { "discard all" } else { "" }),
        ]
    });
}

#[test]
#[ignore = "slow"]
fn session_keys_and_commands() {
    let Some(mut fuzzer) = Fuzzer::start() else { return };
    let numbers =
        ["7 0 1", "ffffffffffffffff 7fffffff 0", "7 1 1800000", "7 2 0", "-1 -1 -1", "on"];
    fuzzer.corpus = numbers.map(Vec::from).to_vec();
    let argument = |fuzzer: &mut Fuzzer| {
        let numbers = fuzzer.pick();
        String::from_utf8_lossy(&fuzzer.mutate(numbers)).replace(['\0', '\''], "")
    };
    let commands = [
        "find_commit",
        "restore_settings",
        "lost_transaction",
        "empty_transaction",
        "repeated_request",
        "drain",
    ];
    let log_in = |fuzzer: &mut Fuzzer| {
        let replication = ["", "", "", "replication\0database\0"].choose(&mut fuzzer.random);
        let (key, name) = (argument(fuzzer), argument(fuzzer));
        format!("{LOGIN}{key}\0application_name\0{name}\0{}", replication.unwrap_or(&""))
    };
    fuzzer.run(log_in, |fuzzer| {
        let command = commands.choose(&mut fuzzer.random).expect("there are some");
        let value = match fuzzer.random.random_range(0..8) {
            0 => ["default", "1", "1.5", "a, b"]
                .choose(&mut fuzzer.random)
                .unwrap_or(&"")
                .to_string(),
            1 => format!("'7 1 {:x}'", fuzzer.random.random_range(0..1_u64 << 26)),
            _ => format!("'{}'", argument(fuzzer)),
        };
        let statement = fuzzer.statement();
        vec![
            query(format!("set pg_replica.{command} = {value}")),
            vec![
                Sent::Parse("", statement.into()),
                Sent::Bind("", "", 0),
                Sent::Execute("", 0),
                Sent::Sync,
            ],
            query([fuzzer.statement(), "update t set n = n", fuzzer.statement()].join(";")),
            query(if fuzzer.random.random() { "rollback" } else { "" }),
        ]
    });
}
