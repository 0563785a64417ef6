//! Fuzzes the router's parsing of client and server messages, with a failover at an arbitrary
//! point.
#![no_main]

/// A query, a failover, and the answers of the next server.
const CONVERSATION: &[u8] = b"\0\x07Q\0\0\0\x06a\0\x07\x02--\
    \x03\x22S\0\0\0\x21pg_replica.committed\0nothing\0\
    \x03\x0cZ\0\0\0\x05IZ\0\0\0\x05I\x03\x0dC\0\0\0\x06a\0Z\0\0\0\x05T";

fn examples() -> impl Iterator<Item = Vec<u8>> {
    [CONVERSATION, b"\0\x03\0\0user\0app\0\0"].into_iter().map(Vec::from)
}

libfuzzer_sys::fuzz_target!(init: fuzz::start_from(examples()), |bytes: &[u8]| {
    pg_replica_router::parse_in_every_way(bytes);
});
