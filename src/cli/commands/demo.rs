//! `pg_replica demo`, which is also what `node` does without a command.

use std::time::Duration;

use clap::Args;
use pg_replica_protocol::control::Mode;
use tokio::runtime::Builder;

use crate::demo::{self, DemoOptions};
use crate::error::{CliError, start_runtime};

/// Enough clients to notice every outage, without slowing the host down.
const WRITERS: u32 = 4;

/// The arguments of `pg_replica demo`.
#[derive(Args)]
pub(super) struct DemoArgs {
    /// Stop after N seconds of writing, count the rows, and fail if an acknowledged row is lost.
    #[arg(long, value_name = "N")]
    seconds: Option<u64>,
    /// Replication mode: with `quorum-sync` a commit waits for a standby, with `async` it does not.
    /// Your own cluster uses `async`, unless you change that.
    #[arg(long, value_name = "MODE", default_value_t = Mode::QuorumSync)]
    mode: Mode,
    /// Number of clients that write all the time.
    #[arg(long, value_name = "N", default_value_t = WRITERS)]
    #[arg(value_parser = clap::value_parser!(u32).range(0..=64))]
    writers: u32,
    /// At the end, print the acknowledged rows, the lost rows and the outages as JSON.
    #[arg(long, requires = "seconds")]
    json: bool,
}

impl Default for DemoArgs {
    fn default() -> Self {
        Self { seconds: None, mode: Mode::QuorumSync, writers: WRITERS, json: false }
    }
}

impl DemoArgs {
    pub(super) fn run(self) -> Result<(), CliError> {
        let runtime = start_runtime(Builder::new_current_thread())?;
        let Self { mode, writers, json, seconds } = self;
        let options =
            DemoOptions { mode, writers, duration: seconds.map(Duration::from_secs), json };
        runtime.block_on(demo::run(options)).map_err(CliError::failed)
    }
}
