//! Tests argument parsing, and sends requests over real sockets to nodes with a fake backend.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::Parser;
use pg_replica_host::OsClock;
use pg_replica_node::api::fixtures::{FakeBackend, TestNode, primary, report, serve_here};
use pg_replica_node::api::requests::{Configure, DirectRequest, Switchover};
use pg_replica_node::api::{Access, RequestEnd, Status, router};
use pg_replica_node::env::Clock as _;
use pg_replica_node::runtime::wire::MemberReport;
use pg_replica_protocol::control::ClusterRequest;
use pg_replica_protocol::ha::MemberRequest;
use serde_json::{Value, json};

use crate::client::{ApiArgs, ApiClient, ClientError};

use super::super::{ClusterCommand, config};

#[derive(Debug, Parser)]
struct CommandLine {
    #[command(subcommand)]
    subcommand: ClusterCommand,
}

fn parse(line: &str) -> Result<ClusterCommand, clap::Error> {
    let words = std::iter::once("pg_replica").chain(line.split(' '));
    CommandLine::try_parse_from(words).map(|parsed| parsed.subcommand)
}

#[test]
fn settings_are_shown_with_the_keys_that_set_accepts() {
    let settings = json!({
        "mode": "async", "synchronous_mode": false, "maximum_lag_on_failover": 1,
        "timing": { "lease_ms": 2000 },
        "postgresql": { "parameters": { "work_mem": "8MB" } },
    });
    let shown = config::text(&settings);
    assert_eq!(
        shown,
        "mode                 async\nparameters.work_mem  8MB\ntiming.lease_ms      2000\n"
    );
    let words = ["mode=async", "timing.lease_ms=3000", "parameters.a.b=x=y", "parameters.gone="];
    let patch = config::patch(&words.map(str::to_owned)).unwrap();
    let expected = json!({
        "mode": "async", "timing": { "lease_ms": 3000 },
        "parameters": { "a.b": "x=y", "gone": null },
    });
    assert_eq!(patch, expected);
    assert!(config::patch(&["mode".into()]).unwrap_err().to_string().contains("KEY=VALUE"));
}

#[test]
fn valid_command_lines_are_accepted_and_others_are_refused() {
    for line in [
        "status",
        "status --watch",
        "status --watch 5 --json --api a:1,b:2",
        "history",
        "switchover --yes",
        "switchover --to n2 -y",
        "failover --to n2 --accept-data-loss",
        "pause",
        "resume",
        "config show",
        "config set mode=async",
        "members list",
        "members add n4 --address h:1 --postgres h:2 --priority 3",
        "members add n5 --address h:1 --witness",
        "members tag n4 --no-failover true",
        "members remove n4 --yes",
        "explain n2",
    ] {
        parse(line).unwrap_or_else(|why| panic!("{line}: {why}"));
    }
    for line in ["failover", "config set", "members add n4 --address h:1", "explain", "statsu"] {
        assert!(parse(line).is_err(), "{line}");
    }
}

/// Serves a node's API on a local socket, and returns the address and the fake backend.
async fn node(access: Access) -> (String, Arc<FakeBackend>) {
    let backend = FakeBackend::at(1_001);
    *backend.wall_ms.lock().unwrap() = Some(OsClock.wall_ms());
    let routes = router(TestNode::standby().board, backend.clone(), access);
    (serve_here(routes).await, backend)
}

fn client(addresses: &[&str], token_file: Option<PathBuf>) -> ApiClient {
    let api = addresses.iter().map(ToString::to_string).collect();
    ApiClient::new(&ApiArgs { api, token_file, ca: None, cert: None, key: None, json: false })
}

#[tokio::test]
async fn a_client_certificate_without_its_key_is_refused() {
    let api = vec![CLOSED_PORT.into()];
    let cert = Some("n1.crt".into());
    let args = ApiArgs { api, cert, ..ApiArgs::default() };
    let refused = ApiClient::new(&args).get::<Value>("/status").await.unwrap_err();
    assert_eq!(refused.exit_code(), 2);
    assert!(refused.to_string().contains("--cert and --key must be used together"), "{refused}");
}

const CLOSED_PORT: &str = "127.0.0.1:1";

#[tokio::test]
async fn a_page_comes_from_the_first_node_that_responds() {
    let (address, _) = node(Access::ForDatabase).await;
    let pasted = format!("http://{address}/");
    let status: Status = client(&[CLOSED_PORT, &pasted], None).get("/status").await.unwrap();
    assert_eq!((status.member.as_str(), status.primary.as_deref()), ("n2", Some("n1")));
    let error = client(&[CLOSED_PORT], None).get::<Status>("/status").await.unwrap_err();
    assert_eq!(error.exit_code(), 4);
    assert!(error.to_string().contains("--api"), "{error}");
}

/// The kernel still accepts connections on behalf of a frozen process, so a listener that never
/// responds behaves the same way.
#[tokio::test]
async fn a_frozen_node_is_skipped() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let frozen = listener.local_addr().unwrap().to_string();
    let (address, backend) = node(Access::ForDatabase).await;
    let client = client(&[&frozen, &address], None);
    let began = OsClock.now();
    let status: Status = client.get("/status").await.unwrap();
    assert_eq!(status.member, "n2");
    client.send_request(Switchover::default()).await.unwrap();
    assert_eq!(backend.requests.lock().unwrap().len(), 1);
    let took = OsClock.now().since(began);
    assert!(took < Duration::from_secs(4), "{took:?}");
}

#[tokio::test]
async fn a_request_has_the_same_id_at_every_node() {
    let (one, first) = node(Access::ForDatabase).await;
    let (two, second) = node(Access::ForDatabase).await;
    *first.end.lock().unwrap() = Some(RequestEnd::Unknown("repeat the request".into()));
    let client_of_all = client(&[CLOSED_PORT, &one, &two], None);
    let response = client_of_all.send_request(Switchover::default()).await.unwrap();
    assert_eq!(response["message"], "executed");
    let id = first.requests.lock().unwrap()[0].0;
    assert_eq!(*second.requests.lock().unwrap(), [(id, ClusterRequest::Switchover { to: None })]);
    assert_eq!(response["id"], id.0);
    // If no node returns the outcome, the client reports it as unknown.
    let alone = client(&[&one, CLOSED_PORT], None);
    let end = alone.send_request(Switchover::default()).await.unwrap_err();
    assert_eq!((end.exit_code(), end.to_string().as_str()), (3, "repeat the request"));
}

#[tokio::test]
async fn if_a_node_does_not_reach_the_raft_leader_the_next_node_is_tried() {
    let (one, first) = node(Access::ForDatabase).await;
    let (two, second) = node(Access::ForDatabase).await;
    let why = String::from("n2 knows no Raft leader");
    *first.end.lock().unwrap() = Some(RequestEnd::NotAccepted(why.clone()));
    let request = |nodes: &[&str]| {
        let client = client(nodes, None);
        async move { client.send_request(Switchover::default()).await }
    };
    request(&[&one, &two]).await.unwrap();
    assert_eq!((first.requested().len(), second.requested().len()), (1, 1));
    let refused = request(&[&one, CLOSED_PORT]).await.unwrap_err();
    assert_eq!(refused, ClientError::Refused(format!("{one}: {why}")));
    // If no node can reach the leader, the first response is used.
    let status: Status = client(&[&one, &two], None).get("/status").await.unwrap();
    assert!(status.raft_leader_unreachable.is_some());
    let (connected, third) = node(Access::ForDatabase).await;
    *third.reports.lock().unwrap() =
        vec![MemberReport { report: report(1, &primary(1_000)), age_ms: 20 }];
    let status: Status = client(&[&one, &connected], None).get("/status").await.unwrap();
    assert_eq!(status.raft_leader_unreachable, None);
}

#[tokio::test]
async fn only_the_cluster_can_refuse_a_request_that_may_have_been_executed() {
    let (one, first) = node(Access::ForDatabase).await;
    *first.end.lock().unwrap() = Some(RequestEnd::Unknown("no answer".into()));
    let for_network =
        Access::ForNetwork { token_hash: None, allows_cleartext: false, hosts: Vec::new() };
    let (protected, _) = node(for_network).await;
    let end = client(&[&one, &protected], None).send_request(Switchover::default()).await;
    assert_eq!(end.unwrap_err(), ClientError::Unknown("no answer".into()));

    let (two, second) = node(Access::ForDatabase).await;
    *second.end.lock().unwrap() = Some(RequestEnd::Refused("no standby".into()));
    let end = client(&[&one, &two], None).send_request(Switchover::default()).await;
    assert_eq!(end.unwrap_err(), ClientError::Refused("no standby".into()));
}

#[tokio::test]
async fn a_restart_that_may_have_happened_is_not_requested_again() {
    let (one, first) = node(Access::ForDatabase).await;
    let (two, second) = node(Access::ForDatabase).await;
    let client = client(&[&one, &two], None);
    let restart = DirectRequest { member: "n8".into(), request: MemberRequest::Restart };
    let end = client.send_request(restart).await.unwrap_err();
    assert_eq!((end.exit_code(), end.to_string().as_str()), (3, "n8 did not answer"));
    let requests = |backend: &FakeBackend| *backend.member_requests.lock().unwrap();
    assert_eq!((requests(&first), requests(&second)), (1, 0));
}

#[tokio::test]
async fn the_reason_for_a_refusal_comes_from_the_node() {
    let (address, backend) = node(Access::ForDatabase).await;
    *backend.end.lock().unwrap() = Some(RequestEnd::Refused("paused already".into()));
    let patch = config::patch(&["pause=true".into()]).unwrap();
    let open = client(&[&address], None);
    let refused = open.send_request(Configure(patch)).await.unwrap_err();
    assert_eq!(refused, ClientError::Refused("paused already".into()));
    let for_network =
        Access::ForNetwork { token_hash: None, allows_cleartext: false, hosts: Vec::new() };
    let (protected, backend) = node(for_network).await;
    let without_token = client(&[&protected], None);
    let refused = without_token.send_request(Switchover::default()).await.unwrap_err();
    assert!(refused.to_string().contains("--token-file"), "{refused}");
    assert_eq!(backend.requested(), []);
}

/// People often append options to a command from the shell's history.
#[test]
fn the_connection_options_may_come_last() {
    for line in [
        "config set mode=async --api https://db1:8008 --ca ca.crt --cert n1.crt --key n1.key",
        "config --api https://db1:8008 --ca ca.crt --cert n1.crt set --key n1.key mode=async",
    ] {
        let Ok(ClusterCommand::Config(config)) = parse(line) else { panic!("{line}") };
        let ApiArgs { api, ca, cert, key, .. } = config.api;
        assert_eq!(api, ["https://db1:8008"], "{line}");
        let files = [ca, cert, key].map(|file| file.map(|path| path.display().to_string()));
        assert_eq!(files, ["ca.crt", "n1.crt", "n1.key"].map(|name| Some(name.to_owned())));
    }
    let Ok(ClusterCommand::Members(members)) = parse("members list --json --api db1:8008,db2:8008")
    else {
        panic!("it is valid")
    };
    assert!(members.api.json && members.api.api == ["db1:8008", "db2:8008"]);
}
