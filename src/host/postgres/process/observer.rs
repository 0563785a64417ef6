//! The connection to the observer, which is the extension's background worker
//! (`extension/observer.c`).
//!
//! The node uses this connection instead of SQL to observe the server, and for every step of a
//! failover. The connection needs no login, catalog, lock or connection slot, so no client can
//! block it.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use pg_replica_protocol::diagnostic;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::server_state::ServerState;
use super::session::{LOCAL_TIMEOUT, SessionError, no_connection};
use super::{POLL_INTERVAL, poll_pause};

/// How long to wait for the observer to start. It is forked during server startup, so it should
/// respond as soon as it gets CPU time.
const START_TIMEOUT: Duration = Duration::from_secs(5);

/// Each request is a single byte.
#[derive(Clone, Copy)]
#[repr(u8)]
enum ObserverRequest {
    State = b'?',
    TerminateClientBackends = b'c',
    TerminateAllSessions = b'a',
    ResumeReplay = b'r',
}

pub(crate) struct ObserverClient {
    socket: PathBuf,
    /// Each request takes the connection out of this field and puts it back afterward. A canceled
    /// request therefore closes the connection, and cannot leave a stale reply behind.
    connection: Mutex<Option<BufReader<UnixStream>>>,
}

impl ObserverClient {
    pub(crate) fn new(socket: PathBuf) -> Self {
        Self { socket, connection: Mutex::default() }
    }

    /// Returns the server's state, sampled after this call was made.
    pub(crate) async fn state(&self) -> Result<ServerState, SessionError> {
        self.call(ObserverRequest::State).await
    }

    /// Terminates the clients' ordinary sessions, and returns how many there were. Replication
    /// connections and backups continue.
    pub(crate) async fn terminate_client_backends(&self) -> Result<usize, SessionError> {
        self.call(ObserverRequest::TerminateClientBackends).await
    }

    /// Terminates every session that could hold a lock or a snapshot, and returns the number of
    /// clients among them.
    pub(crate) async fn terminate_all_sessions(&self) -> Result<usize, SessionError> {
        self.call(ObserverRequest::TerminateAllSessions).await
    }

    /// Resumes WAL replay, and returns whether it had been paused.
    pub(crate) async fn resume_replay(&self) -> Result<bool, SessionError> {
        self.call(ObserverRequest::ResumeReplay).await
    }

    async fn call<T: DeserializeOwned>(&self, request: ObserverRequest) -> Result<T, SessionError> {
        let reply = timeout(LOCAL_TIMEOUT, self.request(request))
            .await
            .map_err(|_| SessionError::TimedOut(LOCAL_TIMEOUT))?
            .map_err(|error| no_connection(&error, &self.socket.display().to_string()))?;
        // A setting can contain bytes that are not UTF-8.
        serde_json::from_str(&String::from_utf8_lossy(&reply)).map_err(|error| {
            SessionError::Failed(diagnostic!(
                "could not parse the reply from the pg_replica extension ({}); install the \
                 extension version that matches the pg_replica binary",
                error.to_string()
            ))
        })
    }

    /// Polls until the state satisfies `condition`. The caller must apply a timeout.
    pub(crate) async fn wait_until(
        &self,
        mut condition: impl FnMut(&ServerState) -> bool,
    ) -> Result<(), SessionError> {
        let began = Instant::now();
        while !condition(&self.state().await?) {
            poll_pause(began).await;
        }
        Ok(())
    }

    /// Waits for the observer of a newly started server to respond.
    pub(crate) async fn wait_until_listening(&self) -> Result<(), SessionError> {
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            let state = self.state().await;
            if state.is_ok() || Instant::now() > deadline {
                return state.map(drop);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn request(&self, request: ObserverRequest) -> io::Result<Vec<u8>> {
        let mut kept = self.connection.lock().await;
        // The cached connection fails if the server has been restarted.
        if let Some(mut connection) = kept.take()
            && let Ok(reply) = request_on(&mut connection, request).await
        {
            *kept = Some(connection);
            return Ok(reply);
        }
        let mut connection = BufReader::new(UnixStream::connect(&self.socket).await?);
        let reply = request_on(&mut connection, request).await?;
        *kept = Some(connection);
        Ok(reply)
    }
}

async fn request_on(
    connection: &mut BufReader<UnixStream>,
    request: ObserverRequest,
) -> io::Result<Vec<u8>> {
    connection.write_u8(request as u8).await?;
    let mut reply = Vec::new();
    connection.read_until(b'\n', &mut reply).await?;
    if !reply.ends_with(b"\n") {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(reply)
}
