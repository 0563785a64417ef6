//! Generates random sessions using all protocol messages and transaction commands.

use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::wire::Sent::{self, Bind, Call, Close, Describe, Execute, Flush, Parse, Query, Sync};

pub(super) const SCHEMA: &str = "create table t (row int); create schema tenant;
    create table tenant.own as select 7 as seven; create view people as select;
    create role guest; grant all on t to guest;
    create unlogged table staging (row int); create view staged as table staging;
    create table parted (row int) partition by list (row);
    create unlogged table part partition of parted default;
    create collation bytes from \"C\"; select from pg_replication_origin_create('origin');
    set seed = 0.5; create table seeded as select random()";

/// What a promotion does to the unlogged tables.
pub(super) const EMPTY_UNLOGGED: &str = "delete from staging; delete from part";

/// What another session does to `people`. The first one is how each run begins.
pub(super) const PEOPLE: [&str; 3] =
    ["1::int8 as price, 'a' as email", "'a' as email, 1::int8 as price", "1.5::float8 as price"];

const SETTINGS: &str = "select session_user, current_user, current_setting('search_path'), \
    current_setting('work_mem'), nullif(current_setting('app.x', true), ''), \
    current_setting('transaction_isolation'), current_setting('transaction_read_only')";

const BELONGINGS: &str = "select array(select pg_listening_channels()), to_regclass('scratch'), \
    array(select name from pg_cursors where is_holdable), \
    array(select (name, statement, parameter_types) from pg_prepared_statements order by 1), \
    array(select objid from pg_locks where locktype = 'advisory' and pid = pg_backend_pid()), \
    array(select slot_name from pg_replication_slots where active_pid = pg_backend_pid()), \
    array(table public.staging), array(table public.parted), \
    pg_replication_origin_session_is_setup(), random() in (table public.seeded)";

const BEGINS: [&str; 3] = ["begin", "begin", "begin isolation level serializable, read only"];
const ENDS: [&str; 5] = ["commit", "commit", "rollback", "commit and chain", "rollback and chain"];

/// The first so many groups never pin a session.
const NEVER_PINNING: usize = 14;

/// Statements that belong together. A session runs the first few of a group, in this order.
const GROUPS: [&[&str]; 34] = [
    &["insert", "select array_agg(row order by row) from t"],
    &["insert", "insert"],
    &["insert", "savepoint s", "insert", "rollback to s", "release s"],
    &["savepoint s", "select 1 / 0", "rollback to s", "insert"],
    &["table people"],
    &["select email from people where price = $1"],
    &["set local search_path = tenant", "table own"],
    &["set search_path = tenant, public", "table own", "reset search_path"],
    &["set local role guest", "table t", "table people"],
    &["set role guest", SETTINGS, "reset role"],
    &["set work_mem = '7MB'", "select set_config('app.x', 'ü', false)", "reset all"],
    &["set standard_conforming_strings = off", "select 'a\\tb'", "reset all"],
    &["set client_encoding = latin1", "select length('ü')", "reset client_encoding"],
    &["select pg_advisory_xact_lock(1)", ""],
    &["select pg_advisory_lock(2)", "select pg_advisory_unlock_all()"],
    &["listen a", "unlisten *"],
    &["create temp table scratch ()", "discard temp"],
    // PostgreSQL crashes if a client describes a prepared FETCH whose cursor is closed.
    &["declare c cursor with hold for select 1", "move c", "close c"],
    &["prepare p as select 1", "execute p", "deallocate p"],
    &["deallocate a", "deallocate all", "discard all"],
    &["select repeat('x', 9000) from generate_series(1, 3)"],
    &["select pg_cancel_backend(pg_backend_pid()), pg_sleep(9)"],
    &["do $$ begin raise notice 'n'; insert into t values (0); end $$"],
    &["select setseed(0.5)", "copy t to stdout", "show work_mem", "not sql"],
    &["select set_config('seed', '0.5', false)", "discard all"],
    &["insert into staging values (-1)", "insert into t table staged", "discard all"],
    &["insert into parted values (-2)", "insert into t table parted"],
    &["do $$ begin insert into staged values (-3); end $$", "copy staging to stdout"],
    &[
        "select pg_replication_origin_session_setup('origin')",
        "insert",
        "select pg_replication_origin_session_reset()",
    ],
    &[
        "select from pg_create_physical_replication_slot('slot', false, true)",
        "select pg_drop_replication_slot('slot')",
    ],
    &["set session authorization guest", SETTINGS, "reset session authorization"],
    &["set session characteristics as transaction read only", "insert", "reset all"],
    &["table people", "discard plans", "discard sequences"],
    &["select 'a' collate bytes, $1::information_schema.cardinal_number"],
];

#[derive(Clone, Debug)]
pub(super) enum Step {
    Request(Vec<Sent>),
    /// Another session gives `people` these columns, unless a transaction is open.
    Migration(&'static str),
}

pub(super) fn session(seed: u64) -> Vec<Step> {
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    let (mut steps, mut names) = (Vec::new(), vec!["d", "c", "b", "a"]);
    for round in 0..2 {
        let mut statements = transaction(&mut random, round);
        while !statements.is_empty() {
            let count = if random.random_ratio(1, 5) { statements.len().min(2) } else { 1 };
            let some: Vec<String> = statements.drain(..count).collect();
            steps.extend(requests(&mut random, &some, &mut names).into_iter().map(Step::Request));
        }
        if random.random() {
            steps.push(Step::Migration(pick(&mut random, &PEOPLE)));
        }
        let odd = [vec![Sync], vec![Call], vec![Close("a"), Sync], vec![query(SETTINGS)]];
        steps.push(Step::Request(pick(&mut random, &odd)));
    }
    let last = [SETTINGS, "rollback", BELONGINGS, "set search_path = tenant, public"];
    steps.extend(last.map(|text| Step::Request(vec![query(text)])));
    for name in ["", "a", "b", "c", "d"].into_iter().filter(|name| !names.contains(name)) {
        steps.push(Step::Request(vec![Describe(name), Bind("", name, 0), Execute("", 0), Sync]));
    }
    steps
}

fn pick<T: Clone>(random: &mut ChaCha8Rng, all: &[T]) -> T {
    all.choose(random).expect("no list is empty").clone()
}

fn query(text: &str) -> Sent {
    Query(vec![text.to_owned()])
}

fn transaction(random: &mut ChaCha8Rng, round: usize) -> Vec<String> {
    let mut statements = Vec::new();
    // A pinned session is simply closed, so too many of them would leave few moves to compare.
    let second = if random.random_ratio(1, 3) { &GROUPS[..NEVER_PINNING] } else { &GROUPS };
    for groups in [&GROUPS[..8], second] {
        let group = pick(random, groups);
        let count = if random.random() { group.len() } else { random.random_range(0..group.len()) };
        statements.extend(&group[..count]);
    }
    if random.random_ratio(2, 3) {
        statements.insert(0, pick(random, &BEGINS));
        statements.push(pick(random, &ENDS));
    }
    let text = |(row, statement): (usize, &str)| match statement {
        "insert" => format!("insert into public.t values ({row})"),
        _ => statement.to_owned(),
    };
    (100 * round + 1..).zip(statements).map(text).collect()
}

/// The statements in one of the forms that drivers use.
fn requests(
    random: &mut ChaCha8Rng,
    statements: &[String],
    names: &mut Vec<&'static str>,
) -> Vec<Vec<Sent>> {
    let form = random.random_range(0..7);
    // In a `Query`, an empty statement gets no reply of its own.
    if form < 2 && (statements.len() == 1 || !statements.contains(&String::new())) {
        return vec![vec![Query(statements.to_vec())]];
    }
    let mut all = Vec::new();
    for text in statements {
        let name = names.pop_if(|_| random.random()).unwrap_or_default();
        let parameters = u8::from(text.contains("$1"));
        let bind = |portal| Bind(portal, name, parameters);
        all.push(Parse(name, text.clone()));
        all.extend(match form {
            2 => vec![Describe(name), Sync, bind(""), Execute("", 0)],
            3 => vec![Describe(name), Flush, bind(""), Execute("", 0)],
            4 => vec![bind(""), Execute("", 0), Flush],
            5 if text.contains("repeat") => vec![bind("p"), Execute("p", 1), Sync, Execute("p", 0)],
            _ => vec![bind(""), Execute("", 0)],
        });
    }
    all.push(Sync);
    all.split_inclusive(|message| *message == Sync).map(Vec::from).collect()
}
