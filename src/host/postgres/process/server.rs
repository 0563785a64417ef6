//! Starting, reloading and stopping the server.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use pg_replica_protocol::diagnostic;
use pg_replica_protocol::diagnostic::Diagnostic;
use pg_replica_protocol::postgres::PostgresError;
use rustix::process::{Signal, kill_process};
use tokio::process::Child;
use tokio::time::{Instant, sleep};

use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::configuration::parameters::{self, LIBRARIES};
use crate::postgres::configuration::settings;
use crate::postgres::directory_state::DirectoryState;
use crate::postgres::files::{transient, volatile};
use crate::postgres::programs::{classify, error_lines};
use crate::priority::make_program_usual;

use super::kill::{KillReason, KillTarget, kill, kill_server};
use super::postmaster::{PostmasterStatus, is_running, kill_orphaned_loggers, postmaster};
use super::public_socket::socket_directories;
use super::server_messages::{self, StartMessages};
use super::{POLL_INTERVAL, lease_file, poll_pause, server_log};

/// How long to wait for a consistent standby to accept connections before treating it as stuck.
const STUCK_AFTER: Duration = Duration::from_millis(500);

/// Why the server failed to start.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum ServerStartError {
    /// The server exited during startup. Retrying with different parameters might succeed.
    #[error(transparent)]
    Exited(PostgresError),
    #[error(transparent)]
    Other(#[from] PostgresError),
}

impl From<ServerStartError> for PostgresError {
    fn from(error: ServerStartError) -> Self {
        match error {
            ServerStartError::Exited(why) | ServerStartError::Other(why) => why,
        }
    }
}

/// Starts the server and waits until it accepts connections. `overrides` take precedence over the
/// configuration files, and `lease_file` is passed to the commit fence.
///
/// Returns `false` if a standby without an upstream reaches consistency but does not accept
/// connections (see [`super::stuck_startup`]).
pub(crate) async fn start(
    instance: &PostgresInstance,
    lease_file: &Path,
    overrides: &[(&str, u64)],
    has_no_upstream: bool,
) -> Result<bool, ServerStartError> {
    remove_stale_locks(instance).map_err(transient)?;
    kill_orphaned_loggers(&instance.data);
    let log = server_log::open(instance).map_err(transient)?;
    let messages = StartMessages::from_now(instance);
    let libraries = parameters::libraries(instance).await?;
    let mut command = instance.server_command(&[]);
    command
        // The command line takes precedence over all configuration files.
        .args(["-c", &format!("{LIBRARIES}={libraries}")])
        .args(["-c", &format!("hba_file={}", instance.hba_file().display())])
        .args(["-c", &format!("ident_file={}", instance.ident_file().display())])
        .args(["-c", &format!("{}={}", lease_file::PARAMETER, lease_file.display())])
        .args(["-c", &format!("pg_replica.api_socket={}", instance.api_socket().display())])
        .args(["-c", &format!("unix_socket_directories={}", socket_directories(instance))])
        .args(settings::fixed(instance).map(|(name, value)| format!("--{name}={value}")))
        .arg(format!("--pg_replica.message_file={}", server_messages::path(instance).display()))
        .arg(format!("--pg_replica.observer_socket={}", instance.observer_socket().display()))
        .stdin(lease_file::as_input(lease_file).map_err(transient)?)
        .stdout(Stdio::from(log.try_clone().map_err(transient)?))
        .stderr(Stdio::from(log))
        // Ctrl-C in a terminal must reach the node only.
        .process_group(0);
    for (name, value) in overrides {
        command.args(["-c", &format!("{name}={value}")]);
    }
    let child = command.spawn().map_err(transient)?;
    make_program_usual(child.id());
    let server = StartingServer(Some(child));
    wait_until_ready(instance, server, &messages, has_no_upstream).await
}

/// A killed server leaves lock files behind. If its PID has been reused, PostgreSQL refuses to
/// start for as long as the other process exists.
pub(crate) fn remove_stale_locks(instance: &PostgresInstance) -> std::io::Result<()> {
    if is_running(&instance.data) {
        return Ok(());
    }
    let mut socket_lock = instance.socket_file().into_os_string();
    socket_lock.push(".lock");
    volatile::remove_file(&instance.data.join("postmaster.pid"))?;
    volatile::remove_file(Path::new(&socket_lock))
}

/// Kills the server if startup is canceled.
struct StartingServer(Option<Child>);

impl Drop for StartingServer {
    fn drop(&mut self) {
        if let Some(mut child) = self.0.take() {
            kill(KillTarget::Spawned(&mut child), KillReason::StartCanceled);
        }
    }
}

async fn wait_until_ready(
    instance: &PostgresInstance,
    mut server: StartingServer,
    messages: &StartMessages<'_>,
    has_no_upstream: bool,
) -> Result<bool, ServerStartError> {
    const CONSISTENT: &str = "consistent recovery state reached";
    /// PostgreSQL 15 and later log this repeatedly while waiting for WAL.
    const OUT_OF_WAL: &str = "waiting for WAL to become available";
    let mut consistent_since = None;
    let mut accepts_sessions = true;
    loop {
        let ended = server.0.as_mut().and_then(|child| child.try_wait().ok().flatten());
        if let Some(status) = ended {
            let why = error_lines(&messages.read_after_exit());
            let why = diagnostic!(
                "PostgreSQL exited during startup ({}): {}",
                Diagnostic::public(status),
                why
            );
            return Err(ServerStartError::Exited(classify(why)));
        }
        if postmaster(&instance.data).is_some_and(|server| server.status == PostmasterStatus::Ready)
        {
            break;
        }
        let is_undecided = has_no_upstream && consistent_since.is_none();
        let log = if is_undecided { messages.read() } else { String::new() };
        if consistent_since.is_some() || count_messages(&log, CONSISTENT) > 0 {
            let since = consistent_since.get_or_insert_with(Instant::now);
            accepts_sessions = since.elapsed() < STUCK_AFTER;
            if !accepts_sessions {
                break;
            }
        } else if count_messages(&log, OUT_OF_WAL) >= 2
            && DirectoryState::read(&instance.data).is_ok_and(|state| state.is_complete())
        {
            kill_server(&instance.data, KillReason::WalMissing).await;
            DirectoryState::NeedsWal.write(&instance.data).map_err(transient)?;
            let why = "WAL needed to reach a consistent state is missing from the disk, and will \
                       be streamed from the primary on the next startup";
            return Err(PostgresError::Transient(why.into()).into());
        }
        sleep(POLL_INTERVAL).await;
    }
    // The server is our child process, so we have to reap it when it exits.
    if let Some(mut child) = server.0.take() {
        drop(tokio::spawn(async move {
            if let Ok(status) = child.wait().await {
                tracing::info!("PostgreSQL has stopped ({status})");
            }
        }));
    }
    Ok(accepts_sessions)
}

/// Counts the startup process's messages in `log` that start with `text`.
fn count_messages(log: &str, text: &str) -> usize {
    let messages = log.lines().filter_map(|line| server_log::message_of("startup LOG", line));
    messages.filter(|message| message.starts_with(text)).count()
}

/// Requests a fast shutdown and waits until every process has exited. There is no timeout, so the
/// caller must cancel a shutdown that stalls.
pub(crate) async fn stop_fast(data: &Path) {
    if let Some(server) = postmaster(data) {
        let _ = kill_process(server.pid, Signal::INT);
    }
    let began = Instant::now();
    // Check the postmaster first. `is_running` scans all processes, and calling it on every poll
    // would slow down the shutdown.
    while postmaster(data).is_some() || is_running(data) {
        poll_pause(began).await;
    }
}

/// Signals the server to reload its configuration files.
pub(crate) fn reload(data: &Path) {
    if let Some(server) = postmaster(data) {
        let _ = kill_process(server.pid, Signal::HUP);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_cannot_speak_for_the_startup_process() {
        let text = "consistent recovery state reached";
        let said =
            |rest: &str| count_messages(&format!("2026-12-22 02:00:00.123 UTC [8] {rest}"), text);
        assert_eq!(said(&format!("startup LOG:  {text} at 0/3000000")), 1);
        assert_eq!(said(&format!("client backend ::1 ERROR:  [8] startup LOG:  {text}")), 0);
        assert_eq!(said(&format!("client backend ::1 ERROR:  \n\t2 [8] startup LOG:  {text}")), 0);
    }
}
