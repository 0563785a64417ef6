//! Delays startup until the node's disks are mounted, and monitors free disk space.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::thread::sleep;
use std::time::Duration;

use pg_replica_host::postgres::files::make_directory;
use pg_replica_node::api::StatusBoard;
use pg_replica_protocol::postgres::DiskSpace;

use crate::config::Config;
use crate::error::CliError;

const INTERVAL: Duration = Duration::from_millis(100);
/// The node exits after this many failed checks, so that `systemctl start` fails and systemd
/// retries.
const CHECKS: u32 = 100;
/// How often the free space is measured.
const SPACE_INTERVAL: Duration = Duration::from_secs(5);

/// Waits until the configured directories are on their expected file systems.
pub(super) fn wait_until_mounted(config: &Config) -> Result<(), CliError> {
    for _ in 0..CHECKS {
        if config.disks().check().is_ok() {
            break;
        }
        sleep(INTERVAL);
    }
    let disks = config.disks();
    disks.check().map_err(|why| CliError::failed(why.to_string()))?;
    // Errors are ignored here, because an unwritable state directory is reported later in startup.
    let made = make_directory(&config.state_dir);
    let _ = made.and_then(|()| disks.record());
    Ok(())
}

/// Periodically reports how much disk space is free and whether the node's binary has been
/// replaced.
pub(super) async fn watch(config: Config, board: Arc<StatusBoard>) {
    let config = Arc::new(config);
    loop {
        let config = config.clone();
        let disks = tokio::task::spawn_blocking(move || measure(&config)).await;
        let binary_replaced = replaced_binary();
        board.note(|host| {
            host.disks = disks.unwrap_or_default();
            host.binary_replaced = binary_replaced;
        });
        tokio::time::sleep(SPACE_INTERVAL).await;
    }
}

fn measure(config: &Config) -> BTreeMap<String, DiskSpace> {
    let mut directories = vec![("state".to_owned(), config.state_dir.clone())];
    if let Some(data) = &config.postgres.data_dir {
        directories.push(("data".into(), data.clone()));
        directories.push(("wal".into(), data.join("pg_wal")));
        // This list is sent with every heartbeat. To keep it short, list each disk only once, even
        // if it holds many tablespaces.
        let device = |directory: &Path| fs::metadata(directory).map(|it| it.dev()).ok();
        let mut devices = BTreeSet::from([device(data)]);
        for link in fs::read_dir(data.join("pg_tblspc")).into_iter().flatten().flatten() {
            if devices.insert(device(&link.path())) {
                directories
                    .push((format!("tablespace {}", link.file_name().display()), link.path()));
            }
        }
    }
    directories.into_iter().filter_map(|(name, it)| Some((name, space_in(&it)?))).collect()
}

fn space_in(directory: &Path) -> Option<DiskSpace> {
    let disk = directory.ancestors().find_map(|it| rustix::fs::statvfs(it).ok())?;
    Some(DiskSpace {
        free_bytes: disk.f_bavail.saturating_mul(disk.f_frsize),
        size_bytes: disk.f_blocks.saturating_mul(disk.f_frsize),
    })
}

/// Detects whether the binary has been replaced since the node started. A package update does not
/// restart the service, because all members might be updated at the same time.
fn replaced_binary() -> Option<String> {
    let binary = fs::read_link("/proc/self/exe").ok()?;
    let path = binary.to_str()?.strip_suffix(" (deleted)")?;
    Some(format!("{path} was replaced after the service started"))
}
