//! The guard is a separate process that acts as a backstop. If the lease has not been renewed for
//! `unresponsive_ms` and the node has not stopped PostgreSQL, the guard kills the server.
//!
//! This file contains the client that runs in the node. It starts the guard on demand, and talks to
//! the guard over a Unix socket in the node's directory. The guard survives a node crash, so the
//! deadline stays in force while the node restarts. `process` contains the guard's main loop,
//! `protocol` the messages, and `kill` the code that finds and signals processes.

mod kill;
mod process;
mod protocol;

use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use pg_replica_node::env::{Guard, GuardError};
use pg_replica_protocol::ha::GuardDeadline;
use pg_replica_protocol::ids::Epoch;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::sync::{Mutex, oneshot};
use tokio::time::{sleep, timeout};

use crate::account::SECRET_VARIABLES;

pub(crate) use kill::{KnownServer, kill_remaining_processes, kill_upgrade_tools};
pub use kill::{children, command_line, is_server_process, kill_copy_tools, server_processes};
pub use process::{GuardPlan, serve};
use protocol::{GuardReply, GuardRequest};

/// The reply timeout. A healthy guard replies immediately.
const REPLY_TIMEOUT: Duration = Duration::from_millis(500);
/// How long to wait for a new guard to start listening.
const START_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay between attempts to connect to a new guard.
const CONNECT_INTERVAL: Duration = Duration::from_millis(5);

/// This host's guard. Clones share one connection.
#[derive(Clone, Debug)]
pub struct OsGuard(Arc<GuardConnection>);

#[derive(Debug)]
struct GuardConnection {
    program: PathBuf,
    plan: GuardPlan,
    /// The lock is held from sending a request until its reply arrives, because replies are matched
    /// to requests only by their order.
    stream: Mutex<Option<BufReader<UnixStream>>>,
}

impl OsGuard {
    /// Creates the client. If no guard is running, the first request starts one as `program guard
    /// …`.
    #[must_use]
    pub fn new(program: &Path, plan: GuardPlan) -> Self {
        Self(Arc::new(GuardConnection {
            program: program.to_owned(),
            plan,
            stream: Mutex::default(),
        }))
    }

    /// Stops the guard during node shutdown. The guard first kills PostgreSQL if it is still
    /// running. Does nothing if there is no guard.
    pub async fn shut_down(&self) {
        if UnixStream::connect(&self.0.plan.socket).await.is_ok() {
            let _ = self.request(GuardRequest::Shutdown).await;
        }
    }

    async fn request(&self, request: GuardRequest) -> Result<GuardReply, GuardError> {
        let mut stream = self.0.stream.lock().await;
        // The guard may have exited since the last request, in which case we reconnect once.
        if let Some(mut open) = stream.take()
            && let Ok(reply) = exchange(&mut open, request).await
        {
            *stream = Some(open);
            return Ok(reply);
        }
        let gone = |error: io::Error| GuardError::Gone(error.to_string());
        let mut open = self.0.connect().await.map_err(gone)?;
        let reply = exchange(&mut open, request).await.map_err(gone)?;
        *stream = Some(open);
        Ok(reply)
    }
}

async fn exchange(
    stream: &mut BufReader<UnixStream>,
    request: GuardRequest,
) -> io::Result<GuardReply> {
    let conversation = async {
        stream.get_mut().write_all(format!("{request}\n").as_bytes()).await?;
        let mut reply = String::new();
        stream.read_line(&mut reply).await?;
        reply.trim().parse().map_err(io::Error::other)
    };
    timeout(REPLY_TIMEOUT, conversation).await?
}

impl GuardConnection {
    async fn connect(&self) -> io::Result<BufReader<UnixStream>> {
        if let Ok(stream) = UnixStream::connect(&self.plan.socket).await {
            return Ok(BufReader::new(stream));
        }
        // This path always refers to the running binary. It works even if a package update has
        // replaced the file, or if our account cannot access the installation directory.
        let mut command = Command::new("/proc/self/exe");
        for secret in SECRET_VARIABLES {
            command.env_remove(secret);
        }
        let guard = command
            .arg0(&self.program)
            .args(self.plan.arguments())
            .current_dir("/")
            .env_remove("NOTIFY_SOCKET")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .spawn()?;
        connect_to_new_guard(&self.plan.socket, guard).await
    }
}

/// Waits until the guard is listening. If the guard fails during startup, this returns an error
/// immediately, so that the next request can start another guard before the lease expires. Waiting
/// for [`START_TIMEOUT`] would take too long. Exit code 0 is not a failure: it means that another
/// guard was started concurrently and is about to listen.
async fn connect_to_new_guard(
    socket: &Path,
    mut guard: Child,
) -> io::Result<BufReader<UnixStream>> {
    let (failed, mut has_failed) = oneshot::channel();
    // Reap the process, so that it does not become a zombie.
    drop(tokio::spawn(async move {
        if let Ok(status) = guard.wait().await {
            tracing::info!("the guard process exited ({status})");
            if !status.success() {
                let _ = failed.send(());
            }
        }
    }));
    let trying = async {
        while has_failed.try_recv().is_err() {
            if let Ok(stream) = UnixStream::connect(socket).await {
                return Ok(BufReader::new(stream));
            }
            sleep(CONNECT_INTERVAL).await;
        }
        Err(io::Error::other("the guard exited during startup"))
    };
    timeout(START_TIMEOUT, trying)
        .await
        .map_err(|_| io::Error::other("the guard was started but is not listening"))?
}

impl Guard for OsGuard {
    async fn arm(&self, armed: GuardDeadline) -> Result<(), GuardError> {
        self.request(GuardRequest::Arm(armed)).await.map(|_| ())
    }

    async fn disarm(&self, epoch: Epoch) -> Result<(), GuardError> {
        self.request(GuardRequest::Disarm(epoch)).await.map(|_| ())
    }

    async fn armed(&self) -> Result<Option<GuardDeadline>, GuardError> {
        match self.request(GuardRequest::Query).await? {
            GuardReply::Deadline(armed) => Ok(Some(armed)),
            GuardReply::Done | GuardReply::NoDeadline => Ok(None),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn error_of_guard(script: &str) -> String {
        let guard = Command::new("sh").args(["-c", script]).spawn().unwrap();
        connect_to_new_guard(Path::new("/nonexistent"), guard).await.unwrap_err().to_string()
    }

    #[tokio::test]
    async fn only_a_guard_that_failed_is_given_up_before_the_timeout() {
        assert_eq!(error_of_guard("kill -9 $$").await, "the guard exited during startup");
        assert_eq!(error_of_guard("exit 1").await, "the guard exited during startup");
        assert_eq!(error_of_guard("exit 0").await, "the guard was started but is not listening");
    }
}
