//! `pg_replica run`: the node of this host, as the service manager starts it.

use clap::Args;
use pg_replica_host::priority;

use crate::config::ConfigArgs;
use crate::error::CliError;
use crate::service;

/// The arguments of `pg_replica run`.
#[derive(Args)]
pub(super) struct Run {
    #[command(flatten)]
    config: ConfigArgs,
    /// Shut down when the standard input is closed, and so when the parent process ends.
    #[arg(long, hide = true)]
    with_parent: bool,
}

impl Run {
    pub(super) fn run(self) -> Result<(), CliError> {
        // Before the program gives up root, which may be what allows it.
        priority::raise();
        service::run_until_stopped(self.config.load()?, self.with_parent)
    }
}
