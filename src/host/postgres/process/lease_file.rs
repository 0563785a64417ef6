//! The lease file, through which the commit fence learns until when the server may confirm commits.
//! `extension/lease.c` reads it.
//!
//! It is in memory: a slow disk cannot delay a renewal, and a reboot, after which the clock starts
//! again, removes the file. Each start of the server gets a file with a new random name, which no
//! other user of the host can have taken. The node and the server hold a shared lock on it, and
//! each start removes the files that nobody has locked.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use pg_replica_node::env::Entropy;
use pg_replica_protocol::ids::{Epoch, Moment};

use crate::OsEntropy;
use crate::guard::command_line;

use super::postmaster::Postmaster;

/// The parameter with the path of the lease file.
pub(crate) const PARAMETER: &str = "pg_replica.lease_file";

const DIRECTORY: &str = "/dev/shm";
const PREFIX: &str = "pg_replica-lease-";

/// The server maps one page. If the file were shorter, reading it could crash the server.
const SIZE: u64 = 4096;

/// The number of the file's format. The library refuses to start with another one.
const FORMAT: u64 = 1;

/// Where the file says whether commits need standbys.
const NEEDS_STANDBYS_OFFSET: u64 = 32;

/// The lease file of the running server; none before its first start.
#[derive(Debug, Default)]
pub(crate) struct LeaseFile(Mutex<Option<OpenFile>>);

#[derive(Debug)]
struct OpenFile {
    file: File,
    /// The epoch in which the server is the primary, or will be. A lease of another epoch is
    /// ignored.
    epoch: Option<Epoch>,
    /// The last lease.
    lease: (Epoch, Moment),
}

impl LeaseFile {
    /// Opens the file of a server that an earlier node process has started, unless this one has
    /// already opened or created a file.
    pub(crate) fn open_of_running(&self, server: &Postmaster) -> io::Result<()> {
        let mut opened = self.0.lock();
        if opened.is_some() {
            return Ok(());
        }
        let command = command_line(server.pid);
        let setting = format!("{PARAMETER}=");
        let path = command.split(|byte| *byte == 0).find_map(|word| {
            let word = std::str::from_utf8(word).ok()?;
            Some(PathBuf::from(word.strip_prefix(&setting)?))
        });
        let Some(path) = path else { return Ok(()) };
        let read = || {
            let file = OpenOptions::new().read(true).write(true).open(&path)?;
            let mut epoch = [0; 8];
            file.read_exact_at(&mut epoch, 24)?;
            Ok((file, Epoch(u64::from_ne_bytes(epoch))))
        };
        let (file, epoch) = read().map_err(|why: io::Error| {
            io::Error::new(why.kind(), format!("{}: {why}", path.display()))
        })?;
        let lease = (epoch, Moment::default());
        *opened = Some(OpenFile { file, epoch: Some(epoch), lease });
        Ok(())
    }

    pub(crate) fn is_open(&self) -> bool {
        self.0.lock().is_some()
    }

    /// Creates the file for the next start of the server, without a lease. `epoch` is the one in
    /// which the server will be the primary; `None` for a standby.
    pub(crate) fn create(&self, epoch: Option<Epoch>) -> io::Result<PathBuf> {
        let path = Path::new(DIRECTORY).join(format!("{PREFIX}{:016x}", OsEntropy.next_u64()));
        let create = || {
            let mut options = OpenOptions::new();
            let file = options.read(true).write(true).create_new(true).mode(0o600).open(&path)?;
            file.lock_shared()?;
            file.set_len(SIZE)?;
            let opened = OpenFile { file, epoch, lease: (Epoch::default(), Moment::default()) };
            opened.write()?;
            Ok(opened)
        };
        let opened = create().map_err(|why: io::Error| {
            io::Error::new(why.kind(), format!("cannot create {}: {why}", path.display()))
        })?;
        *self.0.lock() = Some(opened);
        remove_unused();
        Ok(path)
    }

    /// Extends the lease. An earlier end or epoch changes nothing.
    pub(crate) fn extend(&self, epoch: Epoch, until: Moment) -> io::Result<()> {
        match &mut *self.0.lock() {
            Some(opened) if opened.lease < (epoch, until) => {
                opened.lease = (epoch, until);
                opened.write()
            }
            Some(_) | None => Ok(()),
        }
    }

    /// I3: while this is set, an empty `synchronous_standby_names` confirms no commit.
    pub(crate) fn set_needs_standbys(&self, needs_standbys: bool) -> io::Result<()> {
        let Some(opened) = &*self.0.lock() else { return Ok(()) };
        opened.file.write_all_at(&u64::from(needs_standbys).to_ne_bytes(), NEEDS_STANDBYS_OFFSET)
    }

    /// The server is about to be promoted in this epoch.
    pub(crate) fn set_epoch(&self, epoch: Epoch) -> io::Result<()> {
        let mut file = self.0.lock();
        let Some(opened) = &mut *file else { return Ok(()) };
        opened.epoch = Some(epoch);
        opened.write()
    }
}

impl OpenFile {
    /// The end is written twice, the second time with all bits inverted, so that a reader notices
    /// an incomplete change.
    fn write(&self) -> io::Result<()> {
        let (epoch, until) = self.lease;
        let until = if self.epoch == Some(epoch) { until } else { Moment::default() };
        let end = u64::try_from(until.since_origin().as_nanos()).unwrap_or(u64::MAX);
        let epoch = self.epoch.unwrap_or_default().0;
        self.file.write_all_at(&[FORMAT, end, !end, epoch].map(u64::to_ne_bytes).concat(), 0)
    }
}

/// An empty standard input for the server, through which it holds its lock.
pub(super) fn as_input(path: &Path) -> io::Result<File> {
    let mut file = File::open(path)?;
    file.lock_shared()?;
    file.seek(SeekFrom::End(0))?;
    Ok(file)
}

/// Removes this account's files of earlier starts, also those of nodes that never ran again.
fn remove_unused() {
    // An empty file is about to be locked.
    let is_own = |it: fs::Metadata| it.uid() == rustix::process::geteuid().as_raw() && it.len() > 0;
    for entry in fs::read_dir(DIRECTORY).into_iter().flatten().flatten() {
        if entry.file_name().to_string_lossy().starts_with(PREFIX)
            && entry.metadata().is_ok_and(is_own)
            && File::open(entry.path()).is_ok_and(|file| file.try_lock().is_ok())
        {
            let _ = fs::remove_file(entry.path());
        }
    }
}
