//! How long a promotion would take after its replay, for the forecast of `status`.
//!
//! A promotion reads the folders of all databases, and creates and syncs a file for each unlogged
//! table and index. So the node counts those, and measures a few such syncs on the same disk.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use pg_replica_protocol::ids::millis;
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

/// About so many syncs are a part of every promotion: the timeline's files and the control file.
const OTHER_SYNCS: usize = 10;
/// The shortest and the longest pause between two measurements.
const PAUSES: (Duration, Duration) = (Duration::from_secs(5), Duration::from_mins(1));

/// The last measurement.
#[derive(Debug, Default)]
pub(super) struct PromotionTime {
    ms: Arc<AtomicU64>,
    /// When the next one is due. Locked while one runs, so a disk that hangs keeps only one thread.
    due: Arc<Mutex<Option<Instant>>>,
}

impl PromotionTime {
    pub(super) fn ms(&self) -> u64 {
        self.ms.load(Ordering::Relaxed)
    }

    /// Measures again in the background, if that is due.
    pub(super) fn update(&self, data: &Path) {
        let due = self.due.clone().try_lock_owned().ok();
        let Some(mut due) = due.filter(|due| **due <= Some(Instant::now())) else { return };
        let (ms, data) = (self.ms.clone(), data.to_owned());
        drop(spawn_blocking(move || {
            let began = Instant::now();
            let tablespaces = entries(data.join("pg_tblspc")).flat_map(entries);
            let mut syncs: Vec<_> = tablespaces.map(|it| (unlogged_in(&it), it)).collect();
            syncs.push((unlogged_in(&data.join("base")) + OTHER_SYNCS, data));
            let reading = began.elapsed();
            // The check of the disks reports a sync that fails.
            let times =
                syncs.iter().filter(|(count, _)| *count > 0).filter_map(|(count, folder)| {
                    sync_time(folder).ok()?.checked_mul(u32::try_from(*count).ok()?)
                });
            ms.store(millis(reading * 2 + times.sum::<Duration>()), Ordering::Relaxed);
            *due = Some(Instant::now() + (reading * 200).clamp(PAUSES.0, PAUSES.1));
        }));
    }
}

fn entries(folder: PathBuf) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path())
}

fn unlogged_in(tablespace: &Path) -> usize {
    let files = entries(tablespace.to_owned()).flat_map(entries);
    files.filter(|file| file.as_os_str().as_encoded_bytes().ends_with(b"_init")).count()
}

/// The median of three, so that one slow sync does not count for thousands.
fn sync_time(folder: &Path) -> io::Result<Duration> {
    let mut times = [Duration::ZERO; 3];
    for time in &mut times {
        let began = Instant::now();
        let mut file = tempfile::tempfile_in(folder)?;
        file.write_all(&[0; 8192])?;
        file.sync_all()?;
        *time = began.elapsed();
    }
    times.sort();
    Ok(times[1])
}
