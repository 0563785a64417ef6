//! `pg_replica router` is a proxy that runs on the application's host and moves client sessions to
//! the new primary after a failover or switchover. Its guarantees are documented in
//! `docs/applications/router.md`.
//!
//! - [`session`] is the state machine for one client session. It performs no I/O.
//! - [`route`] selects the primary and the usable standbys, also without I/O.
//! - [`message`] parses and builds PostgreSQL wire protocol messages.
//! - `shell` owns the sockets. It accepts clients, polls the cluster, logs in to servers and drives
//!   the sessions.

pub mod message;
pub mod route;
pub mod session;
mod shell;

pub use shell::{CertificateFiles, Listen, Options, Router, SESSIONS_MAX};

/// Feeds arbitrary bytes to every parser in this crate. This is the entry point for `tests/fuzz`.
#[cfg(any(fuzzing, test))]
pub fn parse_in_every_way(bytes: &[u8]) {
    use session::{ClientSession, Greeting};

    let _ = message::Opening::parse(bytes);
    let greeting = || Greeting::for_test(1);
    let mut session = ClientSession::new(greeting());
    let mut from_client = Vec::new();
    let mut from_server = Vec::new();
    let mut rest = bytes;
    // Each step is encoded as an opcode byte, a length byte and a payload.
    while let [opcode, length, tail @ ..] = rest {
        let input;
        (input, rest) = tail.split_at(tail.len().min(usize::from(*length)));
        match opcode % 8 {
            0..=2 => from_client.extend(input),
            3..=5 => from_server.extend(input),
            6 => session.cancel(),
            _ => {
                from_server.clear();
                session.lose_server();
                session.move_to(Greeting::for_test(u64::from(*length)));
            }
        }
        session.read_server(&mut from_server);
        session.read_client(&mut from_client);
    }
}
