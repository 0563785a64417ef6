//! Runs the node on a Tokio runtime, and restarts it on a fresh runtime after a forced quorum.

use std::time::Duration;

use pg_replica_host::{account, priority};
use pg_replica_node::runtime::RunError;
use tokio::runtime::Builder;

use crate::config::LoadedConfig;
use crate::error::{CliError, start_runtime};

use super::ServiceError;

/// How long a restarting node waits for the tasks on the old runtime to finish. A task may be
/// blocked in fsync.
const TASK_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// Waits for the disks to be mounted, and then runs the node until it is stopped.
pub(crate) fn run_until_stopped(loaded: LoadedConfig, with_parent: bool) -> Result<(), CliError> {
    super::install_log(loaded.config.log);
    super::disks::wait_until_mounted(&loaded.config)?;
    if !priority::raise() && !with_parent {
        tracing::info!(
            "could not raise pg_replica's scheduling priority above PostgreSQL's, so heavy load on \
             this host can cause a failover; increase RLIMIT_NICE to allow the higher priority"
        );
    }
    account::hide_memory();
    loop {
        let mut builder = Builder::new_multi_thread();
        // Use two threads, so that one can renew the lease while the other is blocked on a busy
        // disk.
        builder.worker_threads(2);
        let runtime = start_runtime(builder)?;
        // Spawn the main loop so that it runs on the same threads as the tasks it communicates
        // with.
        let node = runtime.spawn(super::run(loaded.clone(), with_parent));
        let ended = runtime.block_on(node).map_err(|why| CliError::failed(why.to_string()))?;
        if !matches!(ended, Err(ServiceError::Node(RunError::QuorumForced))) {
            // Do not wait for tasks that are blocked on a hung disk.
            runtime.shutdown_background();
            return ended.map_err(|why| CliError::failed(why.to_string()));
        }
        // Canceling all tasks closes the old Raft group's files and connections.
        runtime.shutdown_timeout(TASK_SHUTDOWN_TIMEOUT);
    }
}
