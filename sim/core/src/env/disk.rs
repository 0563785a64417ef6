//! Simulated disks, which can lose unsynced writes on power failure.
//!
//! Each file has two versions: the page cache, which processes read, and the durable contents,
//! which survive a power failure. Pending writes and barriers are kept in a journal. A barrier is a
//! sync that has been issued but has not yet completed.

use std::collections::{BTreeMap, VecDeque};
use std::future::Future;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use std::{fmt, io};

use pg_replica_node::env::{Disk, DiskError};
use tokio::sync::Notify;

use crate::env::clock::{sleep_until_true, true_now};
use crate::streams::{Stream, lock};

/// "Input/output error".
const EIO: i32 = 5;
/// "Bad file descriptor".
const EBADF: i32 = 9;
/// "No space left on device".
const ENOSPC: i32 = 28;

const TYPICAL_SYNC: Duration = Duration::from_micros(2_500);

/// The disk of a host. Its clones are the same disk.
#[derive(Clone)]
pub struct SimDisk(Arc<Inner>);

/// A handle to a file. It fails once the process that opened it has ended.
pub struct SimFile {
    disk: SimDisk,
    name: String,
    process: u64,
}

struct Inner {
    stream: Stream,
    state: Mutex<State>,
    unstalled: Notify,
    no_longer_slow: Notify,
}

struct State {
    files: BTreeMap<String, FileData>,
    /// Counts the processes that used this disk. Handles of older processes fail, so that
    /// destructors that run during a simulated crash cannot write.
    process: u64,
    /// Counts the boots of the host.
    boot: u64,
    /// The costs and syncs of the work that `execute` is running; `None` outside of it.
    running_work: Option<RunningWork>,
    /// When all issued syncs are finished. The next sync queues behind them.
    busy_until: Duration,
    next_barrier: u64,
    faults: Faults,
}

#[derive(Default)]
struct RunningWork {
    cost: Duration,
    barriers: Vec<(String, u64)>,
}

struct Faults {
    stalled: bool,
    stalls: u64,
    slow: f64,
    full: bool,
    failing_writes: bool,
    failing_syncs: bool,
}

#[derive(Default)]
struct FileData {
    cached: Vec<u8>,
    durable: Vec<u8>,
    journal: VecDeque<Entry>,
    /// The contents before and after bits have flipped.
    flipped: Option<(Vec<u8>, Vec<u8>)>,
}

enum Entry {
    Write {
        offset: usize,
        data: Vec<u8>,
    },
    Length(usize),
    /// Everything before the barrier becomes durable before anything after it.
    Barrier(u64),
}

impl SimDisk {
    #[must_use]
    pub fn new(stream: Stream) -> Self {
        let faults = Faults {
            stalled: false,
            stalls: 0,
            slow: 1.0,
            full: false,
            failing_writes: false,
            failing_syncs: false,
        };
        let state = State {
            files: BTreeMap::new(),
            process: 0,
            boot: 0,
            running_work: None,
            busy_until: Duration::ZERO,
            next_barrier: 0,
            faults,
        };
        let (unstalled, no_longer_slow) = (Notify::new(), Notify::new());
        Self(Arc::new(Inner { stream, state: Mutex::new(state), unstalled, no_longer_slow }))
    }

    /// Stalls the disk: syncs do not finish until the stall ends.
    pub fn set_stalled(&self, stalled: bool) {
        let faults = &mut self.state().faults;
        faults.stalls += u64::from(stalled && !faults.stalled);
        faults.stalled = stalled;
        if !stalled {
            self.0.unstalled.notify_waiters();
        }
    }

    /// Syncs take `factor` times as long as usual. When a slow disk is healthy again, the syncs
    /// in its queue finish at once, as after a stall: the fault must not outlast its end.
    pub fn set_slow(&self, factor: f64) {
        let mut state = self.state();
        if state.faults.slow > 1.0 && factor <= 1.0 {
            state.busy_until = Duration::ZERO;
            self.0.no_longer_slow.notify_waiters();
        }
        state.faults.slow = factor.max(0.0);
    }

    /// While the disk is full, no file can grow.
    pub fn set_full(&self, full: bool) {
        self.state().faults.full = full;
    }

    /// Makes writes fail, syncs fail, or both. After a failed sync the data may or may not be on
    /// disk, and later syncs succeed without writing it, as on Linux.
    pub fn set_failing(&self, writes: bool, syncs: bool) {
        let mut state = self.state();
        state.faults.failing_writes = writes;
        state.faults.failing_syncs = syncs;
    }

    /// Flips a few bits of each file, or flips them back if the file was not changed since.
    /// Returns whether the fault has just begun for a file.
    pub fn set_flipped(&self, flipped: bool) -> bool {
        let (stream, mut has_begun) = (&self.0.stream, false);
        for file in self.state().files.values_mut().filter(|it| it.flipped.is_some() != flipped) {
            match file.flipped.take() {
                Some((sound, damaged)) if damaged == file.cached => file.cached = sound,
                Some(_) => continue,
                None => {
                    // Most of a store is empty.
                    let sound = file.cached.clone();
                    let used: Vec<usize> = (0..sound.len()).filter(|at| sound[*at] != 0).collect();
                    for _ in (0..=stream.below(3)).filter(|_| !used.is_empty()) {
                        let header = &used[..used.len().min(128)];
                        let at = stream.pick(if stream.chance(0.2) { header } else { &used });
                        file.cached[*at] ^= 1 << stream.below(8);
                    }
                    (file.flipped, has_begun) = (Some((sound, file.cached.clone())), true);
                }
            }
            file.journal.clear();
            file.durable.clone_from(&file.cached);
        }
        has_begun
    }

    /// Ends every fault.
    pub fn heal(&self) {
        self.set_failing(false, false);
        self.set_full(false);
        self.set_slow(1.0);
        self.set_stalled(false);
    }

    /// The process that used the disk has ended. The page cache survives, the process's file
    /// handles do not.
    pub fn process_crash(&self) {
        let mut state = self.state();
        state.process += 1;
        state.busy_until = Duration::ZERO;
    }

    /// The host has gone down, and will boot again.
    pub fn host_crash(&self) {
        self.state().boot += 1;
    }

    /// The host lost power. Durable data survives. Any part of the other writes may have reached
    /// the disk, whole or torn, except writes that were waiting for an earlier sync to finish.
    pub fn power_loss(&self) {
        self.process_crash();
        let stream = &self.0.stream;
        for bytes in self.state().files.values_mut() {
            bytes.power_loss(stream);
        }
    }

    /// Writes a small file that no model reads back, and returns whether that succeeded.
    pub async fn write_small_file(&self) -> io::Result<()> {
        self.wait_while_stalled().await;
        let faults = &self.state().faults;
        if faults.full {
            return Err(io::Error::from_raw_os_error(ENOSPC));
        }
        if faults.failing_writes { Err(io::Error::from_raw_os_error(EIO)) } else { Ok(()) }
    }

    /// The same, and waits for the sync.
    pub async fn sync_small_file(&self) -> io::Result<()> {
        let slow = self.state().faults.slow;
        if slow > 1.0 {
            sleep_until_true(true_now() + TYPICAL_SYNC.mul_f64(slow)).await;
        }
        self.write_small_file().await?;
        let fails = self.state().faults.failing_syncs;
        if fails { Err(io::Error::from_raw_os_error(EIO)) } else { Ok(()) }
    }

    /// The number of the current stall; `None` if the disk is not stalled.
    #[must_use]
    pub fn current_stall(&self) -> Option<u64> {
        let faults = &self.state().faults;
        faults.stalled.then_some(faults.stalls)
    }

    /// Replaces the disk by an empty one.
    pub fn wipe(&self) {
        self.process_crash();
        self.state().files.clear();
    }

    /// The durable contents of all files, by their names.
    #[must_use]
    pub fn snapshot(&self) -> BTreeMap<String, Vec<u8>> {
        self.state().files.iter().map(|(name, file)| (name.clone(), file.durable.clone())).collect()
    }

    /// Replaces all files by those of a snapshot.
    pub fn restore(&self, snapshot: BTreeMap<String, Vec<u8>>) {
        self.process_crash();
        let file = |bytes: Vec<u8>| FileData {
            cached: bytes.clone(),
            durable: bytes,
            ..FileData::default()
        };
        self.state().files =
            snapshot.into_iter().map(|(name, bytes)| (name, file(bytes))).collect();
    }

    /// What a process would read from `name` now; `None` if the file does not exist.
    #[must_use]
    pub fn contents(&self, name: &str) -> Option<Vec<u8>> {
        self.state().files.get(name).map(|bytes| bytes.cached.clone())
    }

    /// What certainly survives a power loss in `name`; `None` if the file does not exist.
    #[must_use]
    pub fn durable_contents(&self, name: &str) -> Option<Vec<u8>> {
        self.state().files.get(name).map(|bytes| bytes.durable.clone())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.0.state)
    }

    /// Runs the work at once. Returns its result and the time at which its syncs finish.
    fn execute<T>(&self, work: impl FnOnce() -> T) -> (T, u64, Option<Duration>, RunningWork) {
        let process = {
            let mut state = self.state();
            state.running_work = Some(RunningWork::default());
            state.process
        };
        let result = work();
        let mut state = self.state();
        let running_work = state.running_work.take().unwrap_or_default();
        if running_work.barriers.is_empty() {
            return (result, process, None, running_work);
        }
        let cost = running_work.cost.mul_f64(state.faults.slow);
        state.busy_until = state.busy_until.max(true_now()) + cost;
        (result, process, Some(state.busy_until), running_work)
    }

    async fn wait_while_stalled(&self) {
        while self.state().faults.stalled {
            // The stall cannot end between the check and the wait, because there is one thread.
            self.0.unstalled.notified().await;
        }
    }

    /// The syncs have finished: everything before their barriers is durable.
    fn make_durable(&self, process: u64, running_work: &RunningWork) {
        let mut state = self.state();
        if state.process != process {
            return;
        }
        for (name, barrier) in &running_work.barriers {
            if let Some(bytes) = state.files.get_mut(name) {
                bytes.make_durable(*barrier);
            }
        }
    }
}

impl Disk for SimDisk {
    type File = SimFile;

    fn open(&self, name: &str) -> Result<SimFile, DiskError> {
        let mut state = self.state();
        state.files.entry(name.to_owned()).or_default();
        Ok(SimFile { disk: self.clone(), name: name.to_owned(), process: state.process })
    }

    fn boot_mark(&self, _name: &str) -> Option<String> {
        Some(self.state().boot.to_string())
    }

    fn run<T, F>(&self, work: F) -> impl Future<Output = T> + Send
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        let disk = self.clone();
        async move {
            let (result, process, done_at, running_work) = disk.execute(work);
            if let Some(done_at) = done_at {
                tokio::select! {
                    biased;
                    () = sleep_until_true(done_at) => {}
                    () = disk.0.no_longer_slow.notified() => {}
                }
                disk.wait_while_stalled().await;
                disk.make_durable(process, &running_work);
            }
            result
        }
    }
}

impl fmt::Debug for SimDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SimDisk")
    }
}

impl SimFile {
    fn with<T>(
        &self,
        act: impl FnOnce(&mut FileData, &Faults) -> io::Result<T>,
    ) -> Result<T, io::Error> {
        let mut state = self.disk.state();
        if state.process != self.process {
            return Err(io::Error::from_raw_os_error(EBADF));
        }
        let State { files, faults, .. } = &mut *state;
        let bytes =
            files.get_mut(&self.name).expect("only `wipe` removes files, and it ends the process");
        act(bytes, faults)
    }

    fn charge(&self, cost: Duration) {
        if let Some(running_work) = &mut self.disk.state().running_work {
            running_work.cost += cost;
        }
    }
}

impl fmt::Debug for SimFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SimFile({})", self.name)
    }
}

impl redb::StorageBackend for SimFile {
    fn len(&self) -> Result<u64, io::Error> {
        self.with(|bytes, _| Ok(bytes.cached.len() as u64))
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), io::Error> {
        self.with(|bytes, _| {
            let start = to_usize(offset)?;
            let end = start.saturating_add(out.len());
            let part = bytes.cached.get(start..end);
            out.copy_from_slice(part.ok_or_else(|| io::Error::from(io::ErrorKind::UnexpectedEof))?);
            Ok(())
        })
    }

    fn set_len(&self, length: u64) -> Result<(), io::Error> {
        self.with(|bytes, faults| {
            let length = to_usize(length)?;
            faults.check_write(length > bytes.cached.len())?;
            bytes.cached.resize(length, 0);
            bytes.journal.push_back(Entry::Length(length));
            Ok(())
        })
    }

    fn sync_data(&self) -> Result<(), io::Error> {
        const WORST: Duration = Duration::from_millis(60);
        let stream = &self.disk.0.stream;
        let cost = stream.long_tail(TYPICAL_SYNC, WORST);
        let barrier = {
            let mut state = self.disk.state();
            state.next_barrier += 1;
            state.next_barrier
        };
        self.with(|bytes, faults| {
            if faults.failing_syncs {
                bytes.fail_sync(stream);
                return Err(io::Error::from_raw_os_error(EIO));
            }
            bytes.journal.push_back(Entry::Barrier(barrier));
            Ok(())
        })?;
        let mut state = self.disk.state();
        match &mut state.running_work {
            Some(running_work) => {
                running_work.cost += cost;
                running_work.barriers.push((self.name.clone(), barrier));
            }
            // Outside of `run` the sync finishes at once.
            None => {
                if let Some(bytes) = state.files.get_mut(&self.name) {
                    bytes.make_durable(barrier);
                }
            }
        }
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), io::Error> {
        const PER_WRITE: Duration = Duration::from_micros(10);
        self.with(|bytes, faults| {
            let start = to_usize(offset)?;
            faults.check_write(start + data.len() > bytes.cached.len())?;
            put(&mut bytes.cached, start, data);
            bytes.journal.push_back(Entry::Write { offset: start, data: data.to_vec() });
            Ok(())
        })?;
        self.charge(PER_WRITE);
        Ok(())
    }
}

impl Faults {
    fn check_write(&self, grows: bool) -> io::Result<()> {
        if self.failing_writes {
            return Err(io::Error::from_raw_os_error(EIO));
        }
        if self.full && grows {
            return Err(io::Error::from_raw_os_error(ENOSPC));
        }
        Ok(())
    }
}

impl FileData {
    /// Makes everything before `barrier` durable. Does nothing if a later barrier already did.
    fn make_durable(&mut self, barrier: u64) {
        let is_it = |entry: &Entry| matches!(entry, Entry::Barrier(number) if *number == barrier);
        let Some(end) = self.journal.iter().position(is_it) else { return };
        for entry in self.journal.drain(..=end) {
            entry.apply_to(&mut self.durable);
        }
    }

    /// A sync failed: each write since the last sync is lost with probability 1/2, and the page
    /// cache no longer knows that it still has to write it.
    fn fail_sync(&mut self, stream: &Stream) {
        let last = self.journal.iter().rposition(|entry| matches!(entry, Entry::Barrier(_)));
        let owed = self.journal.split_off(last.map_or(0, |last| last + 1));
        let kept = owed.into_iter().filter(|_| stream.chance(0.5));
        self.journal.extend(kept);
    }

    /// Draws how many unfinished syncs had in fact finished, and which later writes reached the
    /// disk. Writes behind the next barrier were never issued.
    fn power_loss(&mut self, stream: &Stream) {
        let barriers =
            self.journal.iter().filter(|entry| matches!(entry, Entry::Barrier(_))).count() as u64;
        let mut ended = stream.below(barriers + 1);
        for entry in std::mem::take(&mut self.journal) {
            match entry {
                Entry::Barrier(_) if ended == 0 => break,
                Entry::Barrier(_) => ended -= 1,
                Entry::Write { .. } | Entry::Length(_) if ended > 0 => {
                    entry.apply_to(&mut self.durable);
                }
                Entry::Write { .. } | Entry::Length(_) => match stream.below(3) {
                    0 => {}
                    1 => entry.apply_to(&mut self.durable),
                    _ => entry.torn(stream).apply_to(&mut self.durable),
                },
            }
        }
        self.cached.clone_from(&self.durable);
    }
}

impl Entry {
    fn apply_to(self, bytes: &mut Vec<u8>) {
        match self {
            Self::Write { offset, data } => put(bytes, offset, &data),
            Self::Length(length) => bytes.resize(length, 0),
            Self::Barrier(_) => {}
        }
    }

    /// Keeps only the first part of a write. A change of the length happens completely or not at
    /// all.
    fn torn(self, stream: &Stream) -> Self {
        match self {
            Self::Write { offset, mut data } => {
                let kept = stream.below(data.len() as u64 + 1);
                data.truncate(usize::try_from(kept).expect("it is at most a length"));
                Self::Write { offset, data }
            }
            Self::Length(_) | Self::Barrier(_) => self,
        }
    }
}

fn put(bytes: &mut Vec<u8>, offset: usize, data: &[u8]) {
    let end = offset + data.len();
    if bytes.len() < end {
        bytes.resize(end, 0);
    }
    bytes[offset..end].copy_from_slice(data);
}

fn to_usize(offset: u64) -> io::Result<usize> {
    usize::try_from(offset).map_err(|_| io::Error::from(io::ErrorKind::InvalidInput))
}
