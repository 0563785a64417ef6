//! Keeps a node from starting before its disks are mounted, and measures their free space.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::sync::Arc;
use std::thread::sleep;
use std::time::Duration;

use pg_replica_node::api::{DiskSpace, StatusBoard};

use crate::config::Config;
use crate::error::CliError;

const INTERVAL: Duration = Duration::from_millis(100);
/// After so many checks the node ends, so that `systemctl start` fails. systemd tries again.
const CHECKS: u32 = 100;
/// How often the free space is measured.
const SPACE_INTERVAL: Duration = Duration::from_secs(5);

/// Waits until the directories of the configuration are on the disks where they belong.
pub(super) fn wait_until_mounted(config: &Config) -> Result<(), CliError> {
    for _ in 0..CHECKS {
        if config.disks().check().is_ok() {
            break;
        }
        sleep(INTERVAL);
    }
    let disks = config.disks();
    disks.check().map_err(CliError::failed)?;
    // If the state directory cannot be written, the node says so in a moment.
    let made = DirBuilder::new().recursive(true).mode(0o700).create(&config.state_dir);
    let _ = made.and_then(|()| disks.record());
    Ok(())
}

/// Keeps the metrics of the disks up to date.
pub(super) async fn watch_space(config: Config, board: Arc<StatusBoard>) {
    let mut folders = vec![("state", config.state_dir.clone())];
    if let Some(data) = &config.postgres.data_dir {
        folders.extend([("data", data.clone()), ("wal", data.join("pg_wal"))]);
    }
    loop {
        let spaces = folders.clone().into_iter().filter_map(|(name, folder)| {
            let disk = folder.ancestors().find_map(|it| rustix::fs::statvfs(it).ok())?;
            let [free_bytes, size_bytes] =
                [disk.f_bavail, disk.f_blocks].map(|it| it.saturating_mul(disk.f_frsize));
            Some((name, DiskSpace { free_bytes, size_bytes }))
        });
        let spaces = tokio::task::spawn_blocking(|| spaces.collect()).await;
        board.note(|host| host.disks = spaces.unwrap_or_default());
        tokio::time::sleep(SPACE_INTERVAL).await;
    }
}
