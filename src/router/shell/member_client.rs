//! An HTTP client for polling the members. Connections stay open between polls, because a TLS
//! handshake is far more expensive for the member than the request itself.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pg_replica_node::http::{HttpConnection, HttpError, HttpRequest, HttpResponse};
use pg_replica_node::sockets::Tcp;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::ClientConfig;

pub(super) struct MemberClient {
    tls: TlsConnector,
    /// At most one idle connection per address. A connection is removed from the map while in use.
    idle: Mutex<BTreeMap<String, HttpConnection>>,
}

impl MemberClient {
    pub(super) fn new(tls: ClientConfig) -> Self {
        Self { tls: Arc::new(tls).into(), idle: Mutex::default() }
    }

    /// Makes the next request to this address open a new connection.
    pub(super) fn disconnect(&self, address: &str) {
        self.idle.lock().remove(address);
    }

    pub(super) async fn get(
        &self,
        address: &str,
        path: &str,
        limit: Duration,
    ) -> Result<HttpResponse, HttpError> {
        let send = async |mut connection: HttpConnection| {
            let response = connection.send(HttpRequest::get(path), limit).await?;
            self.idle.lock().insert(address.to_owned(), connection);
            Ok(response)
        };
        let kept = self.idle.lock().remove(address);
        // Members routinely close old connections, so a failure here does not mean that the member
        // is unhealthy.
        if let Some(connection) = kept
            && let Ok(response) = send(connection).await
        {
            return Ok(response);
        }
        send(HttpConnection::open(&Tcp, address, Some(&self.tls)).await?).await
    }
}
