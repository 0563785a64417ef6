//! Checks every combination of endpoint and caller against the roles in `docs/reference/http.md`.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::body::Body;
use axum::http::{Request, StatusCode};
use base64::prelude::{BASE64_STANDARD, Engine};
use itertools::Itertools;
use pg_replica_protocol::certificate_names::{admin_name, member_name};
use pg_replica_protocol::control::AccessRole::{self, Admin, Operator, Viewer};
use pg_replica_protocol::control::{
    ClusterRequest, Command, Grant, Member, MemberKind, SettingsChange,
};
use pg_replica_protocol::ha::Event;
use pg_replica_protocol::ids::{CommandId, NodeId};

use crate::api::fixtures::{TestApi, TestNode, apply, assert_reference};
use crate::api::{Access, Caller, PROBES, endpoints, routes, token_hash};

const DOCUMENT: &str = include_str!("../../../../docs/reference/http.md");

/// Parses the documented table into endpoints, example bodies and required roles.
fn documented() -> Vec<(String, String, AccessRole)> {
    let table = DOCUMENT.split_once("\n| role | requests |\n").unwrap().1.lines().skip(1);
    let mut rows = Vec::new();
    for line in table.take_while(|line| line.starts_with('|')) {
        let (role, requests) = line[1..].split_once('|').unwrap();
        let role = role.trim().trim_matches('`').parse().unwrap_or(AccessRole::None);
        for request in requests.split('`').skip(1).step_by(2) {
            let (endpoint, body) = request.split_at(request.find(" {").unwrap_or(request.len()));
            rows.push((endpoint.to_owned(), body.to_owned(), role));
        }
    }
    let checks = PROBES.iter().flat_map(|(path, _)| ["GET", "OPTIONS"].map(|it| [it, path]));
    rows.extend(checks.map(|words| (words.join(" "), String::new(), AccessRole::None)));
    rows
}

/// The primary n1 of a cluster with grants, the witness n4, and the removed member n5.
fn api(anonymous: AccessRole) -> (TestApi, String) {
    let mut node = TestNode::primary();
    let mut control = (*node.board.snapshot().control).clone();
    let member = |number: u64, kind| ClusterRequest::AddMember {
        node: NodeId(number),
        member: Member {
            kind,
            address: format!("db{number}.example.org:7400"),
            postgres: format!("db{number}.example.org:5432"),
            ..control.members[&NodeId(1)].clone()
        },
    };
    let parameters = [("archive_command".into(), Some("hunter2".into()))].into();
    let mut requests = vec![
        member(4, MemberKind::Witness),
        member(5, MemberKind::Data),
        ClusterRequest::RemoveMember { node: NodeId(5) },
        ClusterRequest::Configure(SettingsChange { parameters, ..SettingsChange::default() }),
    ];
    for role in [Viewer, Operator, Admin] {
        let token = (format!("{role}-token"), Some(token_hash(&format!("secret-of-{role}"))));
        for (name, token_hash) in [(format!("{role}.example.org"), None), token] {
            requests.push(ClusterRequest::Grant { name, grant: Grant { role, token_hash } });
        }
    }
    requests.extend(
        (anonymous == AccessRole::None)
            .then(|| ClusterRequest::Revoke { name: "anonymous".into() }),
    );
    for (id, request) in (1..).zip(requests) {
        apply(&mut control, &Command::Operate { id: CommandId(id), request, by: None });
    }
    let cluster = control.cluster.clone();
    node.step(1_001, Event::Control(Arc::new(control)));
    let token_hash = Some(token_hash("of-the-host"));
    let hosts = vec!["db.example.org".into()];
    let access = Access::ForNetwork { token_hash, allows_cleartext: false, hosts };
    (TestApi::with(&node, 1_001, access), cluster)
}

type Headers = Vec<(&'static str, String)>;

/// Every kind of caller, with the role it has when anonymous access is disabled.
fn callers(cluster: &str) -> Vec<(Caller, Headers, AccessRole)> {
    let encrypted = Caller { encrypted: true, ..Caller::default() };
    let local = Caller { loopback: true, ..Caller::default() };
    let named = |name: String| Caller { names: vec![name], ..encrypted.clone() };
    let member = |number, cluster| named(member_name(NodeId(number), cluster));
    let bearer = |token: &str| vec![("authorization", format!("Bearer {token}"))];
    let basic = ("authorization", format!("Basic {}", BASE64_STANDARD.encode("x:secret-of-admin")));
    let origin = ("origin", "https://evil.example".to_owned());
    let mut all = vec![
        (Caller::default(), vec![], AccessRole::None),
        (local.clone(), vec![], AccessRole::None),
        (named("printer.example.org".into()), vec![], AccessRole::None),
        (named("admin-token".into()), vec![], AccessRole::None),
        (named(admin_name(cluster)), vec![], Admin),
        (named(admin_name(cluster)), vec![origin.clone()], AccessRole::None),
        (member(2, cluster), vec![], Admin),
        (member(2, "other"), vec![], AccessRole::None),
        (member(4, cluster), vec![], Viewer),
        (member(5, cluster), vec![], AccessRole::None),
        (local, bearer("of-the-host"), Admin),
        (encrypted.clone(), bearer("wrong"), AccessRole::None),
        (encrypted.clone(), bearer(&token_hash("secret-of-admin")), AccessRole::None),
        (Caller::default(), bearer("secret-of-admin"), AccessRole::None),
        (encrypted.clone(), vec![basic.clone()], Admin),
        (encrypted.clone(), vec![basic, origin], AccessRole::None),
    ];
    for role in [Viewer, Operator, Admin] {
        all.push((named(format!("{role}.example.org")), vec![], role));
        all.push((encrypted.clone(), bearer(&format!("secret-of-{role}")), role));
    }
    all
}

fn request(endpoint: &str, body: &str, caller: &Caller, headers: &Headers) -> Request<Body> {
    let (method, path) = endpoint.split_once(' ').unwrap();
    let mut request = Request::builder().method(method).uri(path.replace(['{', '}'], ""));
    for (name, value) in headers {
        request = request.header(*name, value);
    }
    request.extension(caller.clone()).body(Body::from(body.to_owned())).unwrap()
}

#[test]
fn the_reference_lists_every_endpoint() {
    let by_body = [
        (Operator, r#"POST /failover {"candidate": "n2"}"#),
        (Operator, r#"PATCH /config {"pause": true}"#),
        (Admin, r#"POST /failover {"candidate": "n2", "accept_data_loss": true}"#),
        (Admin, r#"PATCH /config {"mode": "async"}"#),
    ];
    let mut rows = by_body.map(|(role, request)| (role, request.to_owned())).to_vec();
    let prose = DOCUMENT.split_once("<!-- generated").unwrap().0;
    for route in routes() {
        let is_check = PROBES.iter().any(|(path, _)| *path == route.path);
        let endpoint = format!("{} {}", route.method, route.path);
        let name = if is_check { route.path } else { &endpoint };
        assert!(prose.contains(&format!("`{name}`")), "describe `{name}` in http.md");
        if !is_check && !by_body.iter().any(|(_, request)| request.starts_with(&endpoint)) {
            rows.push((route.needs, endpoint));
        }
    }
    let mut table = "| role | requests |\n|---|---|\n".to_owned();
    for role in [AccessRole::None, Viewer, Operator, Admin] {
        let requests = rows.iter().filter(|row| row.0 == role).map(|row| &row.1).join("`, `");
        table += &format!("| {role} | `{requests}` |\n");
    }
    assert_reference("http.md", &table);
}

#[test]
fn every_endpoint_has_a_row() {
    let served = endpoints().into_iter().map(|(method, path)| format!("{method} {path}"));
    let rows: BTreeSet<String> = documented().into_iter().map(|(endpoint, ..)| endpoint).collect();
    assert_eq!(served.collect::<BTreeSet<_>>(), rows);
}

#[tokio::test]
async fn every_caller_gets_what_the_table_says_and_no_more() {
    for anonymous in [Viewer, AccessRole::None] {
        let (api, cluster) = api(anonymous);
        for (caller, headers, own) in callers(&cluster) {
            for (endpoint, body, needed) in documented() {
                let what = format!("{endpoint}{body} of {caller:?} with {headers:?}");
                let effects = || {
                    (api.backend.requested().len(), *api.backend.member_requests.lock().unwrap())
                };
                let before = effects();
                let (status, answer) = api.send(request(&endpoint, &body, &caller, &headers)).await;
                let is_refused =
                    [StatusCode::UNAUTHORIZED, StatusCode::FORBIDDEN].contains(&status);
                assert_eq!(is_refused, own.max(anonymous) < needed, "{what}: {status}");
                assert!(!is_refused || effects() == before, "{what}");
                let shows_value = String::from_utf8_lossy(&answer).contains("hunter2");
                assert_eq!(shows_value, own == Admin && endpoint == "GET /config", "{what}");
            }
        }
    }
}

#[tokio::test]
async fn no_client_can_name_the_author_of_a_request() {
    let (api, cluster) = api(Viewer);
    let caller = Caller { names: vec![admin_name(&cluster)], ..Caller::default() };
    let (_, answer) =
        api.send(request("POST /switchover", r#"{"by": "bob"}"#, &caller, &vec![])).await;
    assert!(String::from_utf8_lossy(&answer).contains("unknown field `by`"));
}

#[tokio::test]
async fn pages_are_served_only_under_host_names_that_an_attacker_cannot_register() {
    let (api, _) = api(Viewer);
    let code = async |endpoint, host: &str| {
        let headers = vec![("host", host.to_owned())];
        api.send(request(endpoint, "", &Caller::default(), &headers)).await.0
    };
    for own in ["10.0.0.9:8008", "[::1]:8008", "db1", "DB.example.org", "db4.example.org:8008"] {
        assert_eq!(code("GET /config", own).await, StatusCode::OK, "{own}");
    }
    for foreign in ["evil.example", "db1.evil.example:8008", "10.0.0.9.evil.example", "evil."] {
        assert_eq!(code("GET /config", foreign).await, StatusCode::FORBIDDEN, "{foreign}");
        assert_eq!(code("GET /primary", foreign).await, StatusCode::OK, "{foreign}");
    }
}
