//! The first process of a container: it starts the real one, passes signals on, and waits for
//! processes that have lost their parent. Without that, each of them would stay as a zombie.

use std::io;
use std::process::Command;

use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};
use tokio::runtime::Builder;
use tokio::signal::unix::{SignalKind, signal};

use super::{CliError, failed};
use crate::error::start_runtime;

/// Runs the command. This process then ends in the same way.
pub(super) fn supervise(command: Command) -> Result<(), CliError> {
    let runtime = start_runtime(Builder::new_current_thread())?;
    let exit_code = runtime.block_on(run(command)).map_err(failed("cannot start"))?;
    if exit_code == 0 { Ok(()) } else { Err(CliError { message: String::new(), exit_code }) }
}

async fn run(mut command: Command) -> io::Result<u8> {
    let mut ended = signal(SignalKind::child())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut hang_up = signal(SignalKind::hangup())?;
    let mut quit = signal(SignalKind::quit())?;
    let child = command.spawn()?.id();
    let child = i32::try_from(child).ok().and_then(Pid::from_raw).ok_or(io::ErrorKind::Other)?;
    loop {
        let received = tokio::select! {
            _ = ended.recv() => None,
            // PostgreSQL waits for its clients after SIGTERM, and disconnects them after SIGINT.
            _ = terminate.recv() => Some(Signal::INT),
            _ = interrupt.recv() => Some(Signal::INT),
            _ = hang_up.recv() => Some(Signal::HUP),
            _ = quit.recv() => Some(Signal::QUIT),
        };
        if let Some(signal) = received {
            // An error means that it has just ended.
            let _ = kill_process(child, signal);
        }
        while let Ok(Some((pid, status))) = waitpid(None, WaitOptions::NOHANG) {
            if pid == child {
                let by_signal = || status.terminating_signal().map_or(1, |signal| 128 + signal);
                let code = status.exit_status().unwrap_or_else(by_signal);
                return Ok(u8::try_from(code).unwrap_or(1));
            }
        }
    }
}
