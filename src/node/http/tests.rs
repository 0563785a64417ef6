//! Tests of HTTP server and client over real sockets: callers, TLS, HTTP/1.0 and invalid requests.
#![allow(clippy::disallowed_methods, reason = "these tests use real sockets and real time")]

use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::http::Method;
use axum::routing::get;
use pg_replica_protocol::ids::NodeId;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsConnector;

use crate::api::Caller;
use crate::api::fixtures::serve_here;
use crate::certificate_authority::{CertificatePlan, provide};
use crate::net::{Certificates, client_config_for_any_member};
use crate::sockets::Tcp;

use super::*;

const SECOND: Duration = Duration::from_secs(1);

async fn describe_caller(request: Request) -> String {
    let caller = request.extensions().get::<Caller>().expect("a caller");
    let Caller { loopback, encrypted, certificate } = caller;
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
async fn requests_that_only_read_cannot_keep_a_health_check_out() {
    let (arrived, mut arrivals) = tokio::sync::mpsc::unbounded_channel();
    let never_answer = move || {
        arrived.send(()).unwrap();
        std::future::pending::<()>()
    };
    let router = Router::new().route("/who", get(describe_caller));
    let address = serve_here(router.route("/slow", get(never_answer))).await;
    let mut waiting = Vec::new();
    for _ in 0..server::CONNECTIONS_MAX {
        let mut stream = TcpStream::connect(&address).await.unwrap();
        stream.write_all(b"GET /slow HTTP/1.0\r\n\r\n").await.unwrap();
        arrivals.recv().await;
        waiting.push(stream);
    }
    let check = HttpRequest {
        method: Method::GET,
        path: "/who",
        token: None,
        from: None,
        body: Vec::new(),
    };
    assert_eq!(check.send(&address, None, 5 * SECOND).await.unwrap().status, 200);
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

/// The certificates of a cluster, in a temporary folder.
struct TestCertificates(std::path::PathBuf);

impl TestCertificates {
    fn new(name: &str) -> Self {
        let folder = std::env::temp_dir().join(format!("http-{name}-{}", std::process::id()));
        let _ = std::fs::remove_dir_all(&folder);
        let wanted = CertificatePlan {
            cluster: "main".into(),
            nodes: [NodeId(1)].into(),
            hosts: Vec::new(),
            folder: folder.clone(),
            secret: None,
        };
        provide(&wanted).unwrap();
        Self(folder)
    }

    fn file(&self, name: &str) -> std::path::PathBuf {
        self.0.join(name)
    }

    fn connector(&self, own: Option<&str>) -> TlsConnector {
        let own = own.map(|n| (self.file(&format!("{n}.crt")), self.file(&format!("{n}.key"))));
        let own = own.as_ref().map(|(cert, key)| (cert.as_path(), key.as_path()));
        let config = client_config_for_any_member(&self.file("ca.crt"), own).unwrap();
        TlsConnector::from(std::sync::Arc::new(config))
    }
}

impl Drop for TestCertificates {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

#[tokio::test]
async fn with_tls_client_and_server_identify_each_other_by_their_certificates() {
    let authority = TestCertificates::new("own");
    let (ca, cert, key) =
        (authority.file("ca.crt"), authority.file("n1.crt"), authority.file("n1.key"));
    let certificates = Certificates::read(&ca, &cert, &key).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let router = Router::new().route("/who", get(describe_caller));
    drop(tokio::spawn(serve::<Tcp>(
        listener,
        router,
        Some(certificates.acceptor_for_any_client()),
    )));
    let request = || HttpRequest::get("/who");
    let caller_seen = async |tls: Option<&TlsConnector>| {
        let answer = request().send(&address, tls, SECOND).await.unwrap();
        String::from_utf8(answer.body).unwrap()
    };
    assert!(caller_seen(None).await.contains("encrypted: false, certificate: None"));
    assert!(
        caller_seen(Some(&authority.connector(None)))
            .await
            .contains("encrypted: true, certificate: None")
    );
    let operator = caller_seen(Some(&authority.connector(Some("operator")))).await;
    assert!(operator.contains("certificate: Some(\"operator.main.pg-replica\")"), "{operator}");

    let other = TestCertificates::new("other");
    let other_cluster = request().send(&address, Some(&other.connector(None)), SECOND).await;
    assert!(matches!(&other_cluster, Err(HttpError::NotSent(why)) if why.contains("CA")));
    // The operator's certificate is for clients only, so no server can use it.
    let (cert, key) = (authority.file("operator.crt"), authority.file("operator.key"));
    let certificates = Certificates::read(&ca, &cert, &key).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let impostor = listener.local_addr().unwrap().to_string();
    drop(tokio::spawn(serve::<Tcp>(
        listener,
        Router::new(),
        Some(certificates.acceptor_for_any_client()),
    )));
    let refused = request().send(&impostor, Some(&authority.connector(None)), SECOND).await;
    assert!(matches!(refused, Err(HttpError::NotSent(_))), "{refused:?}");
    // A client that stops during the TLS handshake does not delay others.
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
