//! Keeps a node from starting before its disks are mounted.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::thread::sleep;
use std::time::Duration;

use crate::config::Config;
use crate::error::CliError;

const INTERVAL: Duration = Duration::from_millis(100);
/// After so many checks the node ends, so that `systemctl start` fails. systemd tries again.
const CHECKS: u32 = 100;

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
