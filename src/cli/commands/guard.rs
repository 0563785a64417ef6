//! `pg_replica guard`: the process that kills PostgreSQL if its lease stays expired. The code is
//! in `src/host/guard`.

use std::path::PathBuf;

use clap::Args;
use pg_replica_host::guard::{GuardPlan, OsGuard, serve};
use pg_replica_host::priority;
use tokio::runtime::Builder;

use crate::error::{CliError, start_runtime};

/// The arguments of `pg_replica guard`.
#[derive(Args)]
pub(super) struct GuardArgs {
    /// Socket on which the guard accepts connections from pg_replica.
    #[arg(long, value_name = "PATH")]
    socket: PathBuf,
    /// Data directory of the PostgreSQL server to kill.
    #[arg(long, value_name = "DIR", required_unless_present = "shut_down")]
    data: Option<PathBuf>,
    /// Kernel watchdog device, such as /dev/watchdog.
    #[arg(long, value_name = "DEVICE")]
    watchdog: Option<PathBuf>,
    /// Kill PostgreSQL and exit as soon as pg_replica exits.
    #[arg(long)]
    with_node: bool,
    /// Instead of starting a guard, tell the guard listening on --socket to kill PostgreSQL and
    /// exit.
    #[arg(long)]
    shut_down: bool,
}

impl GuardArgs {
    pub(super) fn run(self) -> Result<(), CliError> {
        let plan = GuardPlan {
            socket: self.socket,
            data: self.data.unwrap_or_default(),
            watchdog: self.watchdog,
            with_node: self.with_node,
        };
        if self.shut_down {
            let guard = OsGuard::new("pg_replica".as_ref(), plan);
            start_runtime(Builder::new_current_thread())?.block_on(guard.shut_down());
            return Ok(());
        }
        priority::raise();
        serve(plan).map_err(|error| CliError::failed(format!("guard: {error}")))
    }
}
