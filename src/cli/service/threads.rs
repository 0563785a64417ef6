//! The threads of a node.

use pg_replica_host::{account, priority};
use tokio::runtime::Builder;

use crate::config::LoadedConfig;
use crate::error::{CliError, start_runtime};

/// Runs the node of this host until it is stopped.
pub(crate) fn run_until_stopped(loaded: LoadedConfig, with_parent: bool) -> Result<(), CliError> {
    super::install_log(loaded.config.log);
    super::disks::wait_until_mounted(&loaded.config)?;
    let mut builder = Builder::new_multi_thread();
    // While one thread waits for a busy disk, the other one renews the lease.
    builder.worker_threads(2);
    if !priority::raise() && !with_parent {
        tracing::info!(
            "the node may not raise its priority above PostgreSQL's, so a very busy host can cause \
             a failover; the limit RLIMIT_NICE would allow it"
        );
    }
    account::hide_memory();
    let runtime = start_runtime(builder)?;
    // The main loop is a task, so that it shares these threads with the tasks that it talks to.
    let node = runtime.spawn(super::run(loaded, with_parent));
    let ended = runtime.block_on(node).map_err(|why| CliError::failed(why.to_string()))?;
    // Do not wait for tasks that are blocked by a disk that hangs.
    runtime.shutdown_background();
    ended.map_err(|why| CliError::failed(why.to_string()))
}
