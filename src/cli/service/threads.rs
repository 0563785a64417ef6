//! The threads of a node.

use std::time::Duration;

use pg_replica_host::{account, priority};
use pg_replica_node::runtime::RunError;
use tokio::runtime::Builder;

use crate::config::LoadedConfig;
use crate::error::{CliError, start_runtime};

use super::ServiceError;

/// How long a node that begins again waits for the tasks of its last run. One may be syncing.
const TASK_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs the node of this host until it is stopped.
pub(crate) fn run_until_stopped(loaded: LoadedConfig, with_parent: bool) -> Result<(), CliError> {
    super::install_log(loaded.config.log);
    super::disks::wait_until_mounted(&loaded.config)?;
    if !priority::raise() && !with_parent {
        tracing::info!(
            "the node may not raise its priority above PostgreSQL's, so a very busy host can cause \
             a failover; the limit RLIMIT_NICE would allow it"
        );
    }
    account::hide_memory();
    loop {
        let mut builder = Builder::new_multi_thread();
        // While one thread waits for a busy disk, the other one renews the lease.
        builder.worker_threads(2);
        let runtime = start_runtime(builder)?;
        // The main loop is a task, so that it shares these threads with the tasks that it talks to.
        let node = runtime.spawn(super::run(loaded.clone(), with_parent));
        let ended = runtime.block_on(node).map_err(|why| CliError::failed(why.to_string()))?;
        if !matches!(ended, Err(ServiceError::Node(RunError::QuorumForced))) {
            // Do not wait for tasks that are blocked by a disk that hangs.
            runtime.shutdown_background();
            return ended.map_err(|why| CliError::failed(why.to_string()));
        }
        // That ends every task, and so closes all files and connections of the old Raft group.
        runtime.shutdown_timeout(TASK_SHUTDOWN_TIMEOUT);
    }
}
