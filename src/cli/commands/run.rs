//! `pg_replica run`: the node of this host, as the service manager starts it.

use std::time::Duration;

use clap::Args;
use pg_replica_host::priority;

use crate::config::ConfigArgs;
use crate::error::CliError;
use crate::service;

/// systemd starts a node again after 300 ms, for the sake of one that was killed. One that has
/// failed would fill the log at that rate.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(2);

/// The arguments of `pg_replica run`.
#[derive(Args)]
pub(super) struct RunArgs {
    #[command(flatten)]
    config: ConfigArgs,
    /// Shut down when the standard input is closed, and so when the parent process ends.
    #[arg(long, hide = true)]
    with_parent: bool,
}

impl RunArgs {
    pub(super) fn run(self) -> Result<(), CliError> {
        // Before the program gives up root, which may be what allows it.
        priority::raise();
        let or_last_good = |error| self.config.last_good(&error).ok_or(error);
        // After the exit code of this error, systemd does not start the node again.
        let loaded =
            self.config.load_in_two_steps().or_else(|error| or_last_good(error).map(Ok))?;
        let loaded = loaded.or_else(or_last_good).map_err(CliError::from);
        match loaded.and_then(|loaded| service::run_until_stopped(loaded, self.with_parent)) {
            Err(error) if std::env::var_os("NOTIFY_SOCKET").is_some() => {
                eprintln!("{}", error.message);
                #[allow(clippy::disallowed_methods, reason = "no node runs any more")]
                std::thread::sleep(PAUSE_AFTER_FAILURE);
                Err(CliError::failed(""))
            }
            result => result,
        }
    }
}
