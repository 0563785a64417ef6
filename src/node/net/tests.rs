//! Tests the member-to-member transport over real sockets.
#![allow(clippy::disallowed_methods, reason = "these tests use real sockets and real time")]

use std::time::Duration;

use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep};

use crate::api::fixtures::certificates_of;

use super::*;

const SECOND: Duration = Duration::from_secs(1);

fn identity(node: u64) -> Identity {
    Identity { node: NodeId(node), cluster: "test".into() }
}

fn tls(node: u64) -> Certificates {
    certificates_of(&format!("n{node}.test.pg-replica"), "test")
}

async fn member(node: u64) -> (OsNetwork, Peer) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let network = OsNetwork::on(Tcp, listener, identity(node), tls(node), Rules::ALL_KEPT);
    (network, Peer { node: NodeId(node), address, store_id: StoreId(node) })
}

/// Answers every request with a `Hello` that contains `store_id`.
fn serve(network: OsNetwork, store_id: u64) {
    drop(tokio::spawn(async move {
        while let Some(incoming) = network.accept(StoreId(store_id)).await {
            let members = BTreeMap::from([(incoming.from, StoreId(store_id))]);
            incoming.reply.send(Response::Hello {
                store_id: StoreId(store_id),
                cluster: "test".into(),
                initialized: true,
                members,
                removed: [].into(),
                is_restored: false,
                release: Release::THIS,
            });
        }
    }));
}

async fn hello(caller: &OsNetwork, peer: &Peer) -> Result<Response, NetworkError> {
    caller.call(peer, Request::Hello, SECOND).await
}

#[tokio::test]
async fn a_request_gets_its_response_and_the_server_knows_the_caller() {
    let (one, _) = member(1).await;
    let (two, to_two) = member(2).await;
    serve(two, 2);
    sleep(Duration::from_millis(20)).await;
    for _ in 0..3 {
        let Ok(Response::Hello { store_id, members, .. }) = hello(&one, &to_two).await else {
            panic!("no answer");
        };
        assert_eq!(store_id, StoreId(2));
        assert!(members.contains_key(&NodeId(1)));
    }
}

#[tokio::test]
async fn a_request_to_a_member_with_another_store_id_fails() {
    let (one, _) = member(1).await;
    let (two, to_two) = member(2).await;
    serve(two, 7);
    sleep(Duration::from_millis(20)).await;
    assert_eq!(hello(&one, &to_two).await.unwrap_err(), NetworkError::WrongStoreId(NodeId(2)));
}

#[tokio::test]
async fn a_new_member_is_reached_at_the_address_of_a_former_one() {
    let (one, _) = member(1).await;
    let (five, to_five) = member(5).await;
    serve(five, 5);
    sleep(Duration::from_millis(20)).await;
    let unknown = |node| Peer { node: NodeId(node), store_id: StoreId(0), ..to_five.clone() };
    assert_eq!(hello(&one, &unknown(2)).await.unwrap_err(), NetworkError::Unreachable(NodeId(2)));
    assert!(hello(&one, &unknown(5)).await.is_ok());
}

#[tokio::test]
async fn a_closed_port_fails_at_once_and_a_silent_server_after_the_deadline() {
    let (one, _) = member(1).await;
    let gone =
        Peer { node: NodeId(2), address: "127.0.0.1:1".into(), store_id: StoreId::default() };
    assert_eq!(hello(&one, &gone).await.unwrap_err(), NetworkError::Refused(NodeId(2)));
    // A server that accepts and never answers, like a frozen host.
    let frozen = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = frozen.local_addr().unwrap().to_string();
    let began = Instant::now();
    let answer = hello(&one, &Peer { address, ..gone }).await;
    assert!(answer.is_err() && began.elapsed() < SECOND * 2);
}

#[tokio::test]
async fn invalid_clients_do_not_disturb_a_member() {
    let (one, _) = member(1).await;
    let (two, to_two) = member(2).await;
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
    let (one, _) = member(1).await;
    let (two, to_two) = member(2).await;
    serve(two, 2);
    let mut clients = Vec::new();
    for _ in 0..server::CONNECTIONS_MAX + 10 {
        clients.push(TcpStream::connect(&to_two.address).await.unwrap());
    }
    assert!(hello(&one, &to_two).await.is_ok());
}

#[tokio::test]
async fn the_certificate_of_a_removed_member_cannot_keep_a_member_out() {
    let (one, _) = member(1).await;
    let (two, to_two) = member(2).await;
    serve(two, 2);
    sleep(Duration::from_millis(20)).await;
    let first = serde_json::to_vec(&Handshake { from: NodeId(3), ..handshake() });
    let first = first.unwrap();
    let removed = tls(3).now();
    let mut clients = Vec::new();
    for _ in 0..server::CONNECTIONS_MAX {
        let stream = TcpStream::connect(&to_two.address).await.unwrap();
        stream.set_nodelay(true).unwrap();
        let mut stream = removed.connect(stream, NodeId(2), "test").await.unwrap();
        stream.write_u32(u32::try_from(first.len()).unwrap()).await.unwrap();
        stream.write_all(&first).await.unwrap();
        stream.read_u32().await.unwrap();
        clients.push(stream);
    }
    assert!(hello(&one, &to_two).await.is_ok());
}

/// Returns a valid handshake from n1.
fn handshake() -> Handshake {
    identity(1).handshake(StoreId::default())
}

/// Starts n2 and sends `first` as the handshake message. Returns n2's reply.
async fn reply_to(first: &impl Serialize) -> HandshakeReply {
    let (two, to_two) = member(2).await;
    serve(two, 2);
    sleep(Duration::from_millis(20)).await;
    let body = serde_json::to_vec(first).unwrap();
    let stream = TcpStream::connect(&to_two.address).await.unwrap();
    let mut stream = tls(1).now().connect(stream, NodeId(2), "test").await.unwrap();
    stream.write_u32(u32::try_from(body.len()).unwrap()).await.unwrap();
    stream.write_all(&body).await.unwrap();
    let mut reply = vec![0; stream.read_u32().await.unwrap() as usize];
    stream.read_exact(&mut reply).await.unwrap();
    serde_json::from_slice(&reply).unwrap()
}

#[tokio::test]
async fn clients_of_the_first_and_of_a_later_release_are_accepted() {
    let first = json!({ "version": "0.1.0", "level": 1 });
    for release in [first, json!({ "version": "9.0.0", "level": 9, "more": true })] {
        let sent = json!({ "release": release, "cluster": "test", "from": 1, "store_id": 2 });
        let own = json!({ "release": Release::THIS, "cluster": "test", "from": 2, "store_id": 2 });
        assert_eq!(json!(reply_to(&sent).await), json!({ "Accepted": own }));
    }
    assert_eq!(
        json!(Envelope { id: 7, body: Request::Hello }),
        json!({ "id": 7, "body": "Hello" })
    );
}

#[tokio::test]
async fn a_client_of_another_cluster_or_with_another_certificate_gets_the_reason() {
    let cases = [
        (json!(Handshake { cluster: "other".into(), ..handshake() }), "to cluster other"),
        (json!(Handshake { from: NodeId(3), ..handshake() }), "does not belong to n3"),
    ];
    for (first, expected) in cases {
        let HandshakeReply::Refused(why) = reply_to(&first).await else {
            panic!("{first} was accepted");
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
    let before = OsNetwork::on(Tcp, listener, identity(2), tls(2), Rules::ALL_KEPT);
    let serving = tokio::spawn({
        let before = before.clone();
        async move {
            while let Some(incoming) = before.accept(StoreId(2)).await {
                drop(incoming.reply);
            }
        }
    });
    sleep(Duration::from_millis(20)).await;
    let unanswered = one.call(&peer, Request::Hello, Duration::from_millis(200)).await;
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
    serve(OsNetwork::on(Tcp, again, identity(2), tls(2), Rules::ALL_KEPT), 2);
    let began = Instant::now();
    while hello(&one, &peer).await.is_err() {
        assert!(began.elapsed() < SECOND * 10, "the restarted member was never reached");
        sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test]
async fn an_open_connection_ends_when_its_ca_is_no_longer_trusted() {
    let (one, _) = member(1).await;
    let (two, to_two) = member(2).await;
    let in_use = two.0.tls.clone();
    serve(two, 2);
    sleep(Duration::from_millis(20)).await;
    assert!(hello(&one, &to_two).await.is_ok());
    assert!(in_use.replace(&tls(2)) && hello(&one, &to_two).await.is_ok(), "the same CA");
    in_use.replace(&certificates_of("n2.test.pg-replica", "another CA"));
    assert!(hello(&one, &to_two).await.is_err());
}
