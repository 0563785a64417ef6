//! `pg_replica guard`: the process that kills PostgreSQL when its lease expires. The code is in
//! `src/host/guard`.

use std::path::PathBuf;

use clap::Args;
use pg_replica_host::guard::{GuardPlan, serve};
use pg_replica_host::priority;

use crate::error::CliError;

/// The arguments of `pg_replica guard`.
#[derive(Args)]
pub(super) struct Guard {
    /// Socket on which the guard listens for its node.
    #[arg(long, value_name = "PATH")]
    socket: PathBuf,
    /// Data directory of the PostgreSQL server to kill.
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
    /// Watchdog device of the kernel, such as /dev/watchdog.
    #[arg(long, value_name = "DEVICE")]
    watchdog: Option<PathBuf>,
    /// Kill PostgreSQL and exit as soon as the node is gone.
    #[arg(long)]
    with_node: bool,
}

impl Guard {
    pub(super) fn run(self) -> Result<(), CliError> {
        let plan = GuardPlan {
            socket: self.socket,
            data: self.data,
            watchdog: self.watchdog,
            with_node: self.with_node,
        };
        priority::raise();
        serve(plan).map_err(|error| CliError::failed(format!("guard: {error}")))
    }
}
