//! `pg_replica router`: a process beside the application that moves its sessions to the next
//! primary. `docs/applications/router.md` says opcode it promises.
//!
//! * [`session`] decides everything about one session, without any input or output.
//! * [`route`] chooses the primary and the standbys, also without any.
//! * [`message`] splits and builds the messages of PostgreSQL's protocol.
//! * `shell` has the sockets: it listens, follows the cluster, logs in, and drives the sessions.

pub mod message;
pub mod route;
pub mod session;
mod shell;

pub use shell::{CertificateFiles, Listen, Options, Router, SESSIONS_MAX};

/// Gives the bytes to each parser, for `tests/fuzz`.
#[cfg(any(fuzzing, test))]
pub fn parse_in_every_way(bytes: &[u8]) {
    use session::{ClientSession, Greeting};

    let _ = message::Opening::parse(bytes);
    let greeting = || Greeting::for_test(1);
    let mut session = ClientSession::new(greeting());
    let mut from_client = Vec::new();
    let mut from_server = Vec::new();
    let mut rest = bytes;
    // Each step is one byte that says opcode happens, one for a length, and the input.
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
