//! Fuzzes the parsers for local input: data directory files, the output of PostgreSQL's tools, and
//! the control state in the Raft store. Every input is fed to every parser.
#![no_main]

use pg_replica_node::api::fixtures::cluster;
use pg_replica_protocol::control::ControlState;

const TEXTS: [&str; 4] = [
    "1\t0/3000000\tno recovery target specified\n2\t0/5000A0\tno recovery target specified\n",
    r#"{"format":1,"epochs":{"1":1,"2":4},"requested_promotion":[5,2],"started":true}"#,
    "Database cluster state: in production\nLatest checkpoint's TimeLineID: 2\n",
    "n2_e4",
];

fn examples() -> impl Iterator<Item = Vec<u8>> {
    TEXTS.map(Vec::from).into_iter().chain(serde_json::to_vec(&cluster()))
}

libfuzzer_sys::fuzz_target!(init: fuzz::start_from(examples()), |bytes: &[u8]| {
    pg_replica_host::postgres::parse_in_every_way(bytes);
    let decode = |bytes: &[u8]| serde_json::from_slice::<ControlState>(bytes);
    if let Ok(state) = decode(bytes) {
        assert_eq!(serde_json::to_vec(&state).and_then(|bytes| decode(&bytes)).ok(), Some(state));
    }
});
