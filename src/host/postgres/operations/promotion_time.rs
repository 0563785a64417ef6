//! Estimates how long a promotion would take once replay has finished. `status` uses the estimate
//! in its failover forecast.
//!
//! A promotion scans every database directory, and creates and syncs a file for each unlogged table
//! and index. The node therefore counts those relations, and times a few fsyncs on the same disk.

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

/// Every promotion needs roughly this many fsyncs for the timeline files and the control file.
const OTHER_SYNCS: usize = 10;
/// The interval between measurements of fsync latency. The interval is short, so that a brief burst
/// of I/O does not leave the cluster reported as DEGRADED.
const INTERVAL: Duration = Duration::from_secs(5);
/// The maximum time to cache the file count, because listing the files in a large database is
/// expensive.
const COUNT_AGE_MAX: Duration = Duration::from_mins(1);

/// The last measurement.
#[derive(Debug, Default)]
pub(super) struct PromotionTime {
    ms: Arc<AtomicU64>,
    /// Locked while a measurement runs, so that a hung disk blocks only one thread.
    schedule: Arc<Mutex<Schedule>>,
}

#[derive(Debug, Default)]
struct Schedule {
    due: Option<Instant>,
    count: Option<SyncCount>,
}

/// How many files a promotion would sync.
#[derive(Debug)]
struct SyncCount {
    by_directory: Vec<(usize, PathBuf)>,
    listing_time: Duration,
    expires: Instant,
}

impl PromotionTime {
    pub(super) fn ms(&self) -> u64 {
        self.ms.load(Ordering::Relaxed)
    }

    /// Starts a new measurement in the background if one is due.
    pub(super) fn update(&self, data: &Path) {
        let Ok(mut schedule) = self.schedule.clone().try_lock_owned() else { return };
        if schedule.due > Some(Instant::now()) {
            return;
        }
        let ms = self.ms.clone();
        let data = data.to_owned();
        drop(spawn_blocking(move || {
            schedule.count.take_if(|count| count.expires <= Instant::now());
            let count = schedule.count.get_or_insert_with(|| SyncCount::of(data));
            ms.store(millis(count.promotion_time()), Ordering::Relaxed);
            schedule.due = Some(Instant::now() + INTERVAL);
        }));
    }
}

impl SyncCount {
    fn of(data: PathBuf) -> Self {
        let began = Instant::now();
        let tablespaces = entries(data.join("pg_tblspc")).flat_map(entries);
        let mut by_directory: Vec<_> = tablespaces.map(|it| (unlogged_in(&it), it)).collect();
        by_directory.push((unlogged_in(&data.join("base")) + OTHER_SYNCS, data));
        by_directory.retain(|(count, _)| *count > 0);
        let listing_time = began.elapsed();
        let expires = Instant::now() + (listing_time * 200).min(COUNT_AGE_MAX);
        Self { by_directory, listing_time, expires }
    }

    fn promotion_time(&self) -> Duration {
        // A failing fsync is reported by the disk check.
        let sync_times = self.by_directory.iter().filter_map(|(count, directory)| {
            sync_time(directory).ok()?.checked_mul(u32::try_from(*count).ok()?)
        });
        self.listing_time * 2 + sync_times.sum::<Duration>()
    }
}

fn entries(directory: PathBuf) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
}

fn unlogged_in(tablespace: &Path) -> usize {
    let files = entries(tablespace.to_owned()).flat_map(entries);
    files.filter(|file| file.as_os_str().as_encoded_bytes().ends_with(b"_init")).count()
}

/// Takes the median of three samples, so that one outlier is not multiplied by thousands of files.
fn sync_time(directory: &Path) -> io::Result<Duration> {
    let mut times = [Duration::ZERO; 3];
    for time in &mut times {
        let began = Instant::now();
        let mut file = tempfile::tempfile_in(directory)?;
        file.write_all(&[0; 8192])?;
        file.sync_all()?;
        *time = began.elapsed();
    }
    times.sort();
    Ok(times[1])
}
