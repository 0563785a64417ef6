//! The handshake with an upstream before streaming: connection, TLS, password, and two queries
//! about the upstream's WAL.
//!
//! The handshake runs as a separate task in the node process. An operation waits at most
//! `OBSERVE_TIMEOUT` for the handshake to finish. After a timeout, the next operation on the same
//! upstream resumes waiting for the same handshake.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::AbortHandle;
use pg_replica_protocol::diagnostic::Diagnostic;
use pg_replica_protocol::postgres::{OBSERVE_TIMEOUT, PostgresError, Upstream};
use tokio::sync::oneshot;

use super::operations::within;
use super::server::Core;
use super::wire::route_to;
use crate::env::engine;
use crate::streams::lock;

/// How many round trips the handshake takes: TCP, TLS, authentication and two queries.
const ROUND_TRIPS: u32 = 10;

/// How long one round trip may take.
const ROUND_TRIP_TIMEOUT: Duration = Duration::from_secs(4);

type HandshakeResult = Result<(), PostgresError>;

/// The running handshake, if any.
#[derive(Clone, Default)]
pub(super) struct UpstreamHandshake(Arc<Mutex<Option<RunningHandshake>>>);

struct RunningHandshake {
    upstream: Upstream,
    result: oneshot::Receiver<HandshakeResult>,
    task: AbortHandle,
}

impl UpstreamHandshake {
    /// Returns when the handshake with `upstream` is complete, or an error if it is not in time.
    pub(super) async fn complete(&self, core: &Arc<Core>, upstream: &Upstream) -> HandshakeResult {
        let running = self.take().filter(|handshake| handshake.upstream == *upstream);
        let mut handshake = running.unwrap_or_else(|| RunningHandshake::start(core, upstream));
        match within(OBSERVE_TIMEOUT, &mut handshake.result).await {
            Some(Ok(result)) => result,
            Some(Err(_)) => {
                Err(PostgresError::Transient("the connection to the upstream broke".into()))
            }
            None => {
                *lock(&self.0) = Some(handshake);
                let why = Diagnostic::public(format!("{} has not answered yet", upstream.node));
                Err(PostgresError::Transient(Diagnostic::public(why)))
            }
        }
    }

    pub(super) fn cancel(&self) {
        drop(self.take());
    }

    fn take(&self) -> Option<RunningHandshake> {
        lock(&self.0).take()
    }
}

impl RunningHandshake {
    fn start(core: &Arc<Core>, upstream: &Upstream) -> Self {
        let (send, result) = oneshot::channel();
        let route = route_to(upstream);
        let place = core.place();
        let registry = core.registry.clone();
        let task = engine::spawn(async move {
            let handshake = registry.handshake(place, route, ROUND_TRIPS, ROUND_TRIP_TIMEOUT);
            let outcome =
                handshake.await.map_err(Diagnostic::public).map_err(PostgresError::Transient);
            // The operation may have stopped waiting.
            let _ = send.send(outcome);
        });
        Self { upstream: upstream.clone(), result, task }
    }
}

impl Drop for RunningHandshake {
    fn drop(&mut self) {
        self.task.abort();
    }
}
