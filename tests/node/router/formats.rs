//! Tests the extension formats that must stay compatible across releases: commit markers and
//! serialized settings. See `docs/internals/formats.md`.

use std::net::SocketAddr;
use std::process::Command;

use harness::{Cluster, outcome};
use pg_replica_protocol::control::Mode;

use super::differential::wire::{Direct, Peer, Sent};

/// The first request of the session with `KEY` has committed, with a result.
const MARKER: &str = include_str!("../../formats/0.1.0/marker.hex");
const KEY: u64 = 0x0123_4567_89ab_cdef;
const SETTINGS: &str = include_str!("../../formats/0.1.0/session-settings.txt");

#[test]
fn markers_and_settings_are_as_frozen_and_no_later_marker_is_overlooked() {
    // Not in memory: /dev/shm may forbid the test's library.
    let builder = Cluster::builder()
        .members(1)
        .mode(Mode::Async)
        .on_disk()
        .set("tls.allow_cleartext=true")
        .set("postgres.hba=['host all postgres samenet trust']");
    let Some(cluster) = builder.start() else { return };
    cluster.await_psql(1, "create table if not exists t ()", "");
    let address = cluster.hosts[1].postgres;
    let oid = |rows: &str| -> u32 {
        value(address, &format!("select oid from {rows} = 'postgres'")).parse().expect("an OID")
    };
    let (role, database) = (oid("pg_roles where rolname"), oid("pg_database where datname"));
    let hex = |oid: u32| format!("{:08x}", oid.swap_bytes());
    let marker = MARKER.trim().replace("ROLE", &hex(role)).replace("DATABASE", &hex(database));
    a_commit_writes(address, &marker);
    create_write_marker(address, &cluster.path(0, "write_marker.so"));
    later_markers_are_found(address, &marker);
    settings_are_described_as(address, &SETTINGS.replace("ROLE", &role.to_string()));
}

fn a_commit_writes(address: SocketAddr, marker: &str) {
    // Two commits, because the header of a WAL page may split one marker.
    for _ in 0..2 {
        replies(address, KEY, "insert into t default values");
    }
    let search = format!(
        "select bool_or(position('\\x{marker}' in pg_read_binary_file('pg_wal/' || name)) > 0) \
         from pg_ls_waldir()"
    );
    assert_eq!(value(address, &search), "t");
}

fn create_write_marker(address: SocketAddr, library: &str) {
    let directory = value(address, "select setting from pg_config where name = 'PKGLIBDIR'");
    let mut compiler = Command::new("cc");
    compiler.args(["-shared", "-fPIC", "-Wl,--no-as-needed", "-o", library]);
    compiler.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/node/router/write_marker.c"));
    outcome(compiler.arg(format!("{directory}/pg_replica.so"))).expect("it compiles");
    let create = format!("create function write_marker() returns pg_lsn language c as '{library}'");
    replies(address, 0, &create);
}

fn later_markers_are_found(address: SocketAddr, marker: &str) {
    let head = marker.strip_suffix("02").expect("the outcome comes last");
    for (tail, end, expected) in [
        ("01", "commit", "commit"),
        ("02", "commit", "result"),
        ("03", "commit", "state"),
        ("04", "rollback", "perhaps"),
        ("02 ffffffffffffffffff", "commit", "result"),
        ("02 ff", "rollback", "nothing"),
        ("00", "commit", "perhaps"),
        ("05", "rollback", "perhaps"),
        ("ff ff", "commit", "perhaps"),
    ] {
        let from = value(address, "select to_hex((pg_current_wal_insert_lsn() - '0/0')::bigint)");
        // The last insert flushes the WAL.
        let write = format!(
            "begin; insert into t default values; set test.marker = '{head}{tail}'; \
             select write_marker(); {end}; insert into t default values"
        );
        replies(address, 0, &write);
        let find = format!("set pg_replica.find_commit = '{KEY:x} 1 {from}'");
        assert_eq!(report(address, &find, "committed"), expected, "{tail}, {end}");
    }
}

fn settings_are_described_as(address: SocketAddr, lines: &str) {
    let frozen =
        value(address, &format!("select encode('{}', 'hex')", lines.replace('\n', "\\000")));
    let set = "set work_mem = '7MB'; set app.tenant = 'a=b'; set random_page_cost = 1.1; \
               set enable_seqscan = false; set datestyle = german";
    assert_eq!(report(address, set, "settings"), frozen);
    let restore = format!("set pg_replica.restore_settings = '{frozen}'");
    assert_eq!(report(address, &restore, "settings"), frozen);
}

/// The only value of the query's only row.
fn value(address: SocketAddr, query: &str) -> String {
    let row = replies(address, 0, query).into_iter().find(|it| it[0] == b'D').expect(query);
    String::from_utf8_lossy(&row[11..]).into_owned()
}

/// What a routed session reports under this name after the query.
fn report(address: SocketAddr, query: &str, name: &str) -> String {
    let (replies, name) = (replies(address, 1, query), format!("pg_replica.{name}\0"));
    let found = replies.iter().find_map(|it| it[5..].strip_prefix(name.as_bytes())).expect(query);
    String::from_utf8_lossy(found).replace('\0', "")
}

/// Runs the query as the first request of a session with this key.
fn replies(address: SocketAddr, key: u64, query: &str) -> Vec<Vec<u8>> {
    let mut server = Direct::log_in(address, key).0;
    server.send(&Sent::Query(vec![query.into()]).bytes());
    let all = std::iter::from_fn(|| server.receive()).take_while(|it| it[0] != b'Z');
    all.inspect(|it| assert_ne!(it[0], b'E', "{query}: {}", it.escape_ascii())).collect()
}
