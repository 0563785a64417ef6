//! Keeps a node from starting before its disks are mounted.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::thread::sleep;
use std::time::Duration;

use pg_replica_host::mounts;

use crate::config::{Config, resolved};
use crate::error::CliError;

const INTERVAL: Duration = Duration::from_millis(100);
/// After so many checks the node ends, so that `systemctl start` fails. systemd tries again.
const CHECKS: u32 = 100;

/// Waits until the directories of the configuration are on the disks where they belong.
pub(super) fn wait_until_mounted(config: &Config) -> Result<(), CliError> {
    let record = config.state_dir.join(mounts::RECORD);
    for _ in 0..CHECKS {
        if mounts::check(&folders(config), &record).is_ok() {
            break;
        }
        sleep(INTERVAL);
    }
    let folders = folders(config);
    mounts::check(&folders, &record).map_err(CliError::failed)?;
    // If the state directory cannot be written, the node says so in a moment.
    let made = DirBuilder::new().recursive(true).mode(0o700).create(&config.state_dir);
    let _ = made.and_then(|()| mounts::record(&folders, &record));
    Ok(())
}

/// Links are followed as far as their targets exist.
fn folders(config: &Config) -> Vec<PathBuf> {
    let postgres = config.postgres.iter();
    let of_postgres = postgres.flat_map(|it| it.wal_dir.iter().chain([&it.data_dir]));
    of_postgres.chain([&config.state_dir]).map(|folder| resolved(folder)).collect()
}
