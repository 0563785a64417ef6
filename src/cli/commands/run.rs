//! `pg_replica run`: runs this host's node, normally under a service manager.

use std::time::Duration;

use clap::Args;
use pg_replica_host::priority;

use crate::config::ConfigArgs;
use crate::error::CliError;
use crate::service;

/// How long a failed node waits before exiting. systemd restarts the service after only 300 ms, so
/// without this delay, repeated failures would flood the log.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(2);

/// The arguments of `pg_replica run`.
#[derive(Args)]
pub(super) struct RunArgs {
    #[command(flatten)]
    config: ConfigArgs,
    /// Shut down when standard input is closed, which happens when the parent process exits.
    #[arg(long, hide = true)]
    with_parent: bool,
}

impl RunArgs {
    pub(super) fn run(self) -> Result<(), CliError> {
        // Raising the priority may require root, so do it before dropping privileges.
        priority::raise();
        let or_last_good = |error| self.config.last_good(&error).ok_or(error);
        // If this fails, the process exits with code 2, which tells systemd not to restart the
        // service.
        let loaded =
            self.config.load_in_two_steps().or_else(|error| or_last_good(error).map(Ok))?;
        let loaded = loaded.or_else(or_last_good).map_err(CliError::from);
        match loaded.and_then(|loaded| service::run_until_stopped(loaded, self.with_parent)) {
            Err(error) if std::env::var_os("NOTIFY_SOCKET").is_some() => {
                pg_replica_host::log_queue::write(format!("{}\n", error.message));
                std::thread::sleep(PAUSE_AFTER_FAILURE);
                Err(CliError::failed(""))
            }
            result => result,
        }
    }
}
