//! Tests the HTTP server and client over real sockets, covering caller identification, TLS,
//! HTTP/1.0 and invalid requests.
#![allow(clippy::disallowed_methods, reason = "these tests use real sockets and real time")]

use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::http::Method;
use axum::routing::get;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsConnector;

use crate::api::Caller;
use crate::api::fixtures::{certificates_of, serve_here};
use crate::net::client_config_for_any_member;
use crate::sockets::Tcp;

use super::*;

const SECOND: Duration = Duration::from_secs(1);

async fn describe_caller(request: Request) -> String {
    let caller = request.extensions().get::<Caller>().expect("a caller");
    let Caller { loopback, encrypted, names, .. } = caller;
    let certificate = names.first();
    format!("loopback: {loopback}, encrypted: {encrypted}, certificate: {certificate:?}")
}

async fn serve_callers() -> String {
    serve_here(Router::new().route("/who", get(describe_caller))).await
}

#[tokio::test]
async fn a_request_is_handled_with_its_caller_and_answered() {
    let address = serve_callers().await;
    let request = |path: &'static str| HttpRequest {
        method: Method::GET,
        path,
        token: Some("t"),
        from: None,
        redact: false,
        body: b"{}".to_vec(),
    };
    let answer = request("/who").send(&address, None, SECOND).await.unwrap();
    assert_eq!(
        (answer.status, &answer.body[..]),
        (200, &b"loopback: true, encrypted: false, certificate: None"[..])
    );
    assert_eq!(request("/").send(&address, None, SECOND).await.unwrap().status, 404);
    assert!(matches!(
        request("no path").send(&address, None, SECOND).await,
        Err(HttpError::NotSent(_))
    ));
    let gone = request("/who").send("127.0.0.1:1", None, SECOND).await;
    assert!(matches!(gone, Err(HttpError::NotSent(_))), "{gone:?}");
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let silent_address = silent.local_addr().unwrap().to_string();
    let unanswered = request("/who").send(&silent_address, None, Duration::from_millis(100)).await;
    assert!(matches!(unanswered, Err(HttpError::NoAnswer(_))), "{unanswered:?}");
}

#[tokio::test]
async fn only_a_request_for_the_route_keeps_its_connection_open() {
    let address = serve_here(Router::new().fallback(describe_caller)).await;
    let mut connection = HttpConnection::open(&Tcp, &address, None).await.unwrap();
    for path in ["/route", "/route?apis", "/status"] {
        assert_eq!(connection.send(HttpRequest::get(path), SECOND).await.unwrap().status, 200);
    }
    connection.send(HttpRequest::get("/route"), SECOND).await.unwrap_err();
}

#[tokio::test]
async fn unauthorized_requests_cannot_lock_out_a_health_check() {
    let (arrived, mut arrivals) = tokio::sync::mpsc::unbounded_channel();
    let never_answer = move || {
        arrived.send(()).unwrap();
        std::future::pending::<()>()
    };
    let router = Router::new().route("/who", get(describe_caller));
    let address = serve_here(router.route("/slow", axum::routing::post(never_answer))).await;
    let mut waiting = Vec::new();
    for _ in 0..server::CONNECTIONS_MAX {
        let mut stream = TcpStream::connect(&address).await.unwrap();
        stream.write_all(b"POST /slow HTTP/1.0\r\n\r\n").await.unwrap();
        arrivals.recv().await;
        waiting.push(stream);
    }
    let check = HttpRequest {
        method: Method::GET,
        path: "/who",
        token: None,
        from: None,
        redact: false,
        body: Vec::new(),
    };
    assert_eq!(check.send(&address, None, 5 * SECOND).await.unwrap().status, 200);
}

#[tokio::test]
async fn a_client_that_hangs_up_does_not_cancel_its_request() {
    let (done, mut steps) = tokio::sync::mpsc::unbounded_channel();
    let act_and_record = move || async move {
        done.send("acted").unwrap();
        tokio::time::sleep(SECOND / 5).await;
        done.send("recorded").unwrap();
    };
    let address = serve_here(Router::new().route("/", axum::routing::post(act_and_record))).await;
    let mut stream = TcpStream::connect(&address).await.unwrap();
    stream.write_all(b"POST / HTTP/1.0\r\n\r\n").await.unwrap();
    assert_eq!(steps.recv().await, Some("acted"));
    drop(stream);
    assert_eq!(tokio::time::timeout(5 * SECOND, steps.recv()).await, Ok(Some("recorded")));
}

#[tokio::test]
async fn http_1_0_without_a_host_header_is_answered_and_garbage_is_not() {
    let address = serve_callers().await;
    let mut check = TcpStream::connect(&address).await.unwrap();
    check.write_all(b"OPTIONS /nowhere HTTP/1.0\r\n\r\n").await.unwrap();
    let mut answer = String::new();
    check.read_to_string(&mut answer).await.unwrap();
    assert!(answer.starts_with("HTTP/1.0 404"), "{answer}");
    let mut garbage = TcpStream::connect(&address).await.unwrap();
    garbage.write_all(&[0xff; 40_000]).await.unwrap();
    let mut answer = Vec::new();
    // The server may send an error before it closes the connection.
    let _ = garbage.read_to_end(&mut answer).await;
    let mut check = TcpStream::connect(&address).await.unwrap();
    check.write_all(b"HEAD /who HTTP/1.0\r\n\r\n").await.unwrap();
    let mut answer = String::new();
    check.read_to_string(&mut answer).await.unwrap();
    assert!(answer.starts_with("HTTP/1.0 200") && answer.ends_with("\r\n\r\n"), "{answer}");
}

/// Creates a client that trusts the given CA and presents a certificate for the name `own`.
fn connector(authority: &str, own: Option<&str>) -> TlsConnector {
    let [authority, certificate, key] = certificates_of(own.unwrap_or("x"), authority).pem();
    let config = client_config_for_any_member(&authority, own.map(|_| (&certificate, &key)));
    TlsConnector::from(std::sync::Arc::new(config.unwrap()))
}

async fn serve_as(name: &str) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let router = Router::new().route("/who", get(describe_caller));
    drop(tokio::spawn(serve::<Tcp>(listener, router, Some(certificates_of(name, "main")))));
    address
}

#[tokio::test]
async fn with_tls_client_and_server_identify_each_other_by_their_certificates() {
    let address = serve_as("n1.main.pg-replica").await;
    let request = || HttpRequest::get("/who");
    let caller_seen = async |tls: Option<&TlsConnector>| {
        let answer = request().send(&address, tls, SECOND).await.unwrap();
        String::from_utf8(answer.body).unwrap()
    };
    assert!(caller_seen(None).await.contains("encrypted: false, certificate: None"));
    let anonymous = connector("main", None);
    assert!(caller_seen(Some(&anonymous)).await.contains("encrypted: true, certificate: None"));
    let alice = caller_seen(Some(&connector("main", Some("alice.example.org")))).await;
    assert!(alice.contains("certificate: Some(\"alice.example.org\")"), "{alice}");

    let other_cluster = request().send(&address, Some(&connector("other", None)), SECOND).await;
    assert!(matches!(&other_cluster, Err(HttpError::NotSent(why)) if why.contains("CA")));
    let impostor = serve_as("printer.example.org").await;
    let refused = request().send(&impostor, Some(&anonymous), SECOND).await;
    assert!(matches!(refused, Err(HttpError::NotSent(_))), "{refused:?}");
    // A client that stalls during the TLS handshake must not delay other clients.
    let mut stalled = TcpStream::connect(&address).await.unwrap();
    stalled.write_all(&[0x16, 3, 1]).await.unwrap();
    assert!(caller_seen(None).await.contains("loopback: true"));
}

#[test]
fn a_token_file_that_others_can_read_is_refused() {
    let path = std::env::temp_dir().join(format!("pg_replica-token-{}", std::process::id()));
    std::fs::write(&path, "open-sesame\n").unwrap();
    let mode = |mode| std::fs::set_permissions(&path, PermissionsExt::from_mode(mode)).unwrap();
    mode(0o644);
    assert!(read_token(&path).unwrap_err().to_string().contains("chmod 600"));
    mode(0o600);
    assert_eq!(read_token(&path).unwrap(), "open-sesame");
    std::fs::write(&path, " \n").unwrap();
    assert!(read_token(&path).is_err());
    std::fs::remove_file(&path).unwrap();
    assert!(read_token(&path).unwrap_err().to_string().contains("pg_replica-token"));
}
