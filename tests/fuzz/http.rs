//! Every HTTP request must get a response, and unauthenticated requests must not change anything.
//! An input consists of a line with the method and path, header lines, a blank line and the body.
#![no_main]

use axum::body::Body;
use axum::http::Request;
use pg_replica_node::api::fixtures::{TestApi, TestNode, cluster};
use pg_replica_node::api::{Access, Caller, token_hash};
use pg_replica_protocol::control::Command;
use pg_replica_protocol::ids::{CommandId, UnixTime};
use pg_replica_protocol::rules::Rules;

const BODIES: [&str; 5] = [
    "",
    r#"{"leader":"n1","candidate":"n2","scheduled_at":"2030-01-01T00:00:00+00:00"}"#,
    r#"{"pause":true,"lease_ms":3000,"postgresql":{"parameters":{"work_mem":"8MB"}}}"#,
    r#"{"name":"a.example.org","role":"operator"}"#,
    r#"{"member":4,"kind":"data","peers":"db4:7400","postgres":"db4:5432"}"#,
];

/// Each request that the documentation names, with each of the bodies.
fn examples() -> impl Iterator<Item = String> {
    let quoted = include_str!("../../docs/reference/http.md").split('`');
    let requests =
        quoted.filter(|it| it.split_once(" /").is_some_and(|(method, _)| method.len() < 8));
    requests.flat_map(|it| BODIES.map(|body| format!("{it}\nhost:db1\naccept:*/*\n\n{body}")))
}

fn request(text: &str, token: Option<&str>) -> Option<Request<Body>> {
    let (head, body) = text.split_once("\n\n")?;
    let mut lines = head.lines();
    let (method, path) = lines.next()?.split_once(' ')?;
    let caller = Caller { encrypted: true, ..Caller::default() };
    let mut request = Request::builder().method(method).uri(path).extension(caller);
    let token = token.map(|token| ("authorization", token));
    for (name, value) in token.into_iter().chain(lines.filter_map(|line| line.split_once(':'))) {
        request = request.header(name, value);
    }
    request.body(Body::from(body.to_owned())).ok()
}

async fn send(text: &str) {
    // Made at run time, so that the fuzzer cannot find it in the program.
    let token = token_hash(text);
    let token_hash = Some(token_hash(&token));
    let access = Access::ForNetwork { token_hash, allows_cleartext: false, hosts: Vec::new() };
    let api = TestApi::with(&TestNode::primary(), 1_001, access);
    let Some(of_stranger) = request(text, None) else { return };
    api.send(of_stranger).await;
    assert!(api.backend.requested().is_empty());
    assert_eq!(api.backend.member_requests.lock().ok().as_deref(), Some(&0));

    let Some(of_admin) = request(text, Some(&format!("Bearer {token}"))) else { return };
    api.send(of_admin).await;
    for request in api.backend.requested() {
        let command = Command::Operate { id: CommandId(1), request, by: None };
        cluster().apply(&command, UnixTime::default(), Rules::ALL_KEPT);
    }
}

libfuzzer_sys::fuzz_target!(init: fuzz::start_from(examples()), |text: &str| {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_time().start_paused(true).build().expect("a runtime").block_on(send(text));
});
