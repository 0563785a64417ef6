//! Tests message sequences that the protocol allows but common drivers never send. These sequences
//! must not cause a hang. If the router can no longer track a session, it must close that session
//! when the server is lost.

use crate::message;
use crate::session::{ClientSession, Greeting, Need};

/// Exchanges empty messages of the given types, then drops the server connection. Spaces in `turns`
/// separate the client's turns from the server's. Returns the message types that reached the
/// server, along with the session.
fn converse(turns: &str) -> (String, ClientSession) {
    let mut session = ClientSession::new(Greeting::for_test(1));
    let mut from_client = Vec::new();
    for (turn, kinds) in turns.split(' ').enumerate() {
        let mut from_server = Vec::new();
        let input = if turn % 2 == 0 { &mut from_client } else { &mut from_server };
        kinds.bytes().for_each(|kind| message::put(input, kind, &[]));
        session.read_server(&mut from_server);
        session.read_client(&mut from_client);
    }
    let passed = message::messages(&session.to_server).map(|it| char::from(it.kind())).collect();
    session.lose_server();
    (passed, session)
}

#[test]
fn a_session_whose_answers_cannot_be_counted_gets_every_message_through_and_never_moves() {
    for (turns, expected) in [
        ("PBEdcSQQ 12GCZ", "PBEdcSQQ"),
        ("PBES 12G dcS CZ", "PBESdcS"),
        ("PBEQQS 12E", "PBEQQS"),
        ("Q G dHSc CZ", "QdHSc"),
    ] {
        let (passed, session) = converse(turns);
        assert_eq!(passed, expected);
        assert_eq!(session.problem().map(|it| it.code), Some("08007"), "{turns}");
    }
}

#[test]
fn a_request_is_not_sent_again_without_its_copy_data() {
    assert_eq!(converse("Qdc").1.need(), Need::End);
}

#[test]
fn a_pipeline_and_a_usual_copy_leave_the_session_free_to_move() {
    for (turns, expected) in
        [("PBESPBES 12", "PBES"), ("Q G ddc CZ Q", "QddcQ"), ("CQ 3EZ Q", "CQQ")]
    {
        let (passed, session) = converse(turns);
        assert_eq!((&*passed, session.need()), (expected, Need::Server));
    }
}

#[test]
fn a_client_that_has_every_reply_to_its_preparations_waits_for_nothing() {
    for (turns, expected) in [
        ("PDH 1tT", Need::Nothing),
        ("H", Need::Nothing),
        ("PDH 1t", Need::Server),
        ("PBH 12", Need::Server),
    ] {
        assert_eq!(converse(turns).1.need(), expected, "{turns}");
    }
}

#[test]
fn one_request_cannot_fill_the_memory() {
    let is_pinned_by = |is_from_client: bool, kind: u8, body: &[u8]| {
        let mut session = ClientSession::new(Greeting::for_test(1));
        let mut input = Vec::new();
        message::put(&mut input, b'B', &[]);
        session.read_client(&mut input);
        for _ in 0..40 {
            message::put(&mut input, kind, &[body, &vec![b'x'; 500_000], b"\0"]);
            if is_from_client {
                session.read_client(&mut input)
            } else {
                session.read_server(&mut input)
            }
        }
        session.pin.is_some() && session.held.len() < 3 << 20
    };
    assert!(is_pinned_by(true, b'P', b"\0"));
    assert!(is_pinned_by(false, b'S', b"pg_replica.deallocated\0="));
}
