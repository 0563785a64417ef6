//! Tests of the network between members, over real sockets.
#![allow(clippy::disallowed_methods, reason = "these tests use real sockets and real time")]

use std::time::Duration;

use openraft_rt_tokio::TokioRuntime;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep};

use super::*;

const SECOND: Duration = Duration::from_secs(1);

fn identity(node: u64) -> Identity {
    Identity { node: NodeId(node), cluster: "test".into() }
}

async fn member(node: u64) -> (OsNetwork, Peer) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let network = OsNetwork::on(Tcp, listener, identity(node), None);
    (network, Peer { node: NodeId(node), address, store_id: StoreId(node) })
}

/// Answers every request with a `Hello` that contains `store_id`.
fn serve(network: OsNetwork, store_id: u64) {
    drop(tokio::spawn(async move {
        while let Some(incoming) = network.accept(StoreId(store_id)).await {
            let members = BTreeMap::from([(incoming.from, StoreId(store_id))]);
            incoming.reply.send(wire::Response::Hello {
                store_id: StoreId(store_id),
                cluster: "test".into(),
                initialised: true,
                members,
            });
        }
    }));
}

async fn hello(caller: &OsNetwork, peer: &Peer) -> Result<Response<TokioRuntime>, NetworkError> {
    caller.call(peer, wire::Request::<TokioRuntime>::Hello, SECOND).await
}

#[tokio::test]
async fn a_request_gets_its_response_and_the_server_knows_the_caller() {
    let ((one, _), (two, to_two)) = (member(1).await, member(2).await);
    serve(two, 2);
    sleep(Duration::from_millis(20)).await;
    for _ in 0..3 {
        let Ok(wire::Response::Hello { store_id, members, .. }) = hello(&one, &to_two).await else {
            panic!("no answer");
        };
        assert_eq!(store_id, StoreId(2));
        assert!(members.contains_key(&NodeId(1)));
    }
}

#[tokio::test]
async fn a_request_to_a_member_with_another_store_id_fails() {
    let ((one, _), (two, to_two)) = (member(1).await, member(2).await);
    serve(two, 7);
    sleep(Duration::from_millis(20)).await;
    assert_eq!(hello(&one, &to_two).await.unwrap_err(), NetworkError::WrongStoreId(NodeId(2)));
}

#[tokio::test]
async fn a_closed_port_fails_at_once_and_a_silent_server_after_the_deadline() {
    let (one, _) = member(1).await;
    let gone =
        Peer { node: NodeId(2), address: "127.0.0.1:1".into(), store_id: StoreId::default() };
    assert_eq!(hello(&one, &gone).await.unwrap_err(), NetworkError::Unreachable(NodeId(2)));
    // A server that accepts and never answers, like a frozen host.
    let frozen = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = frozen.local_addr().unwrap().to_string();
    let began = Instant::now();
    let answer = hello(&one, &Peer { address, ..gone }).await;
    assert!(answer.is_err() && began.elapsed() < SECOND * 2);
}

#[tokio::test]
async fn invalid_clients_do_not_disturb_a_member() {
    let ((one, _), (two, to_two)) = (member(1).await, member(2).await);
    serve(two, 2);
    for bytes in [&b"GET / HTTP/1.1\r\n\r\n"[..], &[0xff; 64], &[0, 0, 0, 2, b'{', b'}'], &[]] {
        let mut client = TcpStream::connect(&to_two.address).await.unwrap();
        client.write_all(bytes).await.unwrap();
        client.shutdown().await.unwrap();
        let mut answer = Vec::new();
        // The server may or may not answer, but it has to close the connection.
        let _ = tokio::time::timeout(SECOND * 5, client.read_to_end(&mut answer)).await.unwrap();
    }
    assert!(hello(&one, &to_two).await.is_ok());
}

#[tokio::test]
async fn idle_clients_cannot_keep_a_member_out() {
    let ((one, _), (two, to_two)) = (member(1).await, member(2).await);
    serve(two, 2);
    let mut clients = Vec::new();
    for _ in 0..server::CONNECTIONS_MAX + 10 {
        clients.push(TcpStream::connect(&to_two.address).await.unwrap());
    }
    assert!(hello(&one, &to_two).await.is_ok());
}

#[tokio::test]
async fn a_client_of_another_cluster_or_protocol_version_gets_the_reason() {
    let (two, to_two) = member(2).await;
    serve(two, 2);
    sleep(Duration::from_millis(20)).await;
    let good = Handshake {
        protocol: OLDEST_PROTOCOL,
        newest_protocol: PROTOCOL,
        cluster: "test".into(),
        from: NodeId(1),
        store_id: StoreId::default(),
    };
    let cases = [
        (
            Handshake { protocol: 99, newest_protocol: 100, ..good.clone() },
            "version 100 of the protocol",
        ),
        (Handshake { cluster: "other".into(), ..good.clone() }, "belongs to the cluster other"),
    ];
    let written = |greeting: &Handshake| serde_json::to_vec(greeting).unwrap();
    let mut cases = cases.map(|(greeting, expected)| (written(&greeting), expected)).to_vec();
    // Only the field `protocol` is common to all versions.
    cases.push((
        br#"{"protocol":0,"name":"n1","store":[1]}"#.to_vec(),
        "version 0 of the protocol, and n2 speaks versions 1 and 2: update",
    ));
    for (body, expected) in cases {
        let mut stream = TcpStream::connect(&to_two.address).await.unwrap();
        stream.write_u32(u32::try_from(body.len()).unwrap()).await.unwrap();
        stream.write_all(&body).await.unwrap();
        let mut answer = vec![0; stream.read_u32().await.unwrap() as usize];
        stream.read_exact(&mut answer).await.unwrap();
        let Ok(HandshakeReply::Refused(why)) = serde_json::from_slice(&answer) else {
            panic!("{} was accepted", String::from_utf8_lossy(&body));
        };
        assert!(why.contains(expected), "{why}");
    }
}

#[tokio::test]
async fn a_restarted_member_is_reached_again() {
    let (one, _) = member(1).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let peer = Peer { node: NodeId(2), address: address.to_string(), store_id: StoreId(2) };
    let before = OsNetwork::on(Tcp, listener, identity(2), None);
    let serving = tokio::spawn({
        let before = before.clone();
        async move {
            while let Some(incoming) = before.accept(StoreId(2)).await {
                drop(incoming.reply);
            }
        }
    });
    sleep(Duration::from_millis(20)).await;
    let unanswered = one.call(&peer, wire::Request::Hello, Duration::from_millis(200)).await;
    assert_eq!(unanswered.unwrap_err(), NetworkError::TimedOut(NodeId(2)));
    serving.abort();
    drop(before);
    sleep(Duration::from_millis(50)).await;
    let again = loop {
        match TcpListener::bind(address).await {
            Ok(listener) => break listener,
            Err(_) => sleep(Duration::from_millis(20)).await,
        }
    };
    serve(OsNetwork::on(Tcp, again, identity(2), None), 2);
    let began = Instant::now();
    while hello(&one, &peer).await.is_err() {
        assert!(began.elapsed() < SECOND * 10, "the restarted member was never reached");
        sleep(Duration::from_millis(50)).await;
    }
}
