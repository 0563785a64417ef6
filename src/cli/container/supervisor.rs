//! The container's init process. It starts the main process, forwards signals to it, and reaps
//! orphaned processes, which would otherwise remain as zombies.
//!
//! The supervisor also keeps the container alive while PostgreSQL is stopped for maintenance. A
//! maintenance stop is requested by creating a stop file next to the data directory, so the request
//! survives a container restart.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use std::{fs, io, thread};

use pg_replica_host::postgres::files::{append_to_file, remove_file, sibling};
use pg_replica_host::postgres::{KillReason, kill_server_blocking};
use rustix::process::{Pid, Signal, WaitOptions, kill_process, wait};
use tokio::runtime::Builder;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

use super::{CliError, failed, log};
use crate::error::start_runtime;

/// How often the stop file is polled.
const INTERVAL: Duration = Duration::from_millis(500);
/// The stop file is created empty. The supervisor writes this text to it once the server has
/// stopped.
const STOPPED: &[u8] =
    b"Run `pg_replica container --start` to remove this file and start PostgreSQL.\n";

/// The server stays stopped for as long as this file exists.
pub(super) fn stop_file(data: &Path) -> PathBuf {
    sibling(data, "stopped")
}

/// Implements `pg_replica container --stop`, returning once the server has stopped.
pub(super) fn stop(file: &Path) -> Result<(), CliError> {
    let file_error = failed(&format!("could not access {}", file.display()));
    #[allow(clippy::disallowed_methods, reason = "root may create it for the server's user")]
    fs::write(file, "").map_err(&file_error)?;
    while fs::read(file).map_err(&file_error)?.is_empty() {
        thread::sleep(INTERVAL);
    }
    log("PostgreSQL has stopped; run `pg_replica container --start` to start it again");
    Ok(())
}

/// Implements `pg_replica container --start`.
pub(super) fn start(file: &Path) -> Result<(), CliError> {
    remove_file(file).map_err(failed(&format!("could not remove {}", file.display())))
}

/// Runs the command and propagates its exit code. The command does not run while the stop file
/// exists.
pub(super) fn supervise(command: Command, data: Option<&Path>) -> Result<(), CliError> {
    let runtime = start_runtime(Builder::new_current_thread())?;
    let exit_code =
        runtime.block_on(run(command, data)).map_err(failed("could not start the main process"))?;
    if exit_code == 0 { Ok(()) } else { Err(CliError { message: String::new(), exit_code }) }
}

async fn run(mut command: Command, data: Option<&Path>) -> io::Result<u8> {
    let mut child_exited = signal(SignalKind::child())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut hang_up = signal(SignalKind::hangup())?;
    let mut quit = signal(SignalKind::quit())?;
    let mut child = None;
    let mut is_stopping = true;
    let mut must_exit = false;
    loop {
        let mut to_send = None;
        match (data.filter(|data| stop_file(data).exists()), child) {
            (None, None) => {
                child = i32::try_from(command.spawn()?.id()).ok().and_then(Pid::from_raw);
                is_stopping = false;
            }
            (Some(_), Some(_)) if !is_stopping => {
                to_send = Some(Signal::INT);
                is_stopping = true;
            }
            (Some(data), None) => {
                // The operator may start a server manually, so lock files can no longer be assumed
                // to be stale.
                command.env_remove(super::FRESH);
                acknowledge_stop(data, std::mem::take(&mut is_stopping));
            }
            (_, Some(_)) => {}
        }
        let received = match to_send {
            Some(signal) => Some(signal),
            None => tokio::select! {
                () = sleep(INTERVAL) => None,
                _ = child_exited.recv() => None,
                // SIGTERM would trigger a smart shutdown, which waits for clients to disconnect.
                _ = terminate.recv() => Some(Signal::INT),
                _ = interrupt.recv() => Some(Signal::INT),
                _ = hang_up.recv() => Some(Signal::HUP),
                _ = quit.recv() => Some(Signal::QUIT),
            },
        };
        must_exit |= to_send.is_none() && received.is_some_and(|signal| signal != Signal::HUP);
        match (child, received) {
            (None, _) if must_exit => return Ok(0),
            // An error means that the child has just exited.
            (Some(child), Some(signal)) => drop(kill_process(child, signal)),
            (None | Some(_), _) => {}
        }
        // Reap every child, since PostgreSQL and the guard run in separate process groups.
        while let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG) {
            if child.take_if(|child| *child == pid).is_some() && (must_exit || !is_stopping) {
                let by_signal = || status.terminating_signal().map_or(1, |signal| 128 + signal);
                let code = status.exit_status().unwrap_or_else(by_signal);
                return Ok(u8::try_from(code).unwrap_or(1));
            }
        }
    }
}

/// Writes to the stop file to let [`stop`] know that the server is down. If the file has just been
/// removed, it is not recreated.
fn acknowledge_stop(data: &Path, just_stopped: bool) {
    let file = &stop_file(data);
    if just_stopped {
        // An interrupted initialization leaves its temporary server running.
        kill_server_blocking(&data.join("new"), KillReason::LeftoverTemporaryServer);
        log("stopped for maintenance; run `pg_replica container --start` to resume");
    }
    if fs::metadata(file).is_ok_and(|found| found.len() == 0) {
        let _ = append_to_file(file, STOPPED);
    }
}
