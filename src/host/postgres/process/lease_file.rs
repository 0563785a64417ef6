//! The lease file, which tells the commit fence (`extension/lease.c`) how long the server may keep
//! serving clients.
//!
//! The file is in shared memory, so a slow disk cannot delay a renewal. This also ensures that the
//! file does not survive a reboot, which resets the clock. The file gets a new random name whenever
//! the server starts, so other users on the host cannot create it in advance. The node and the
//! server both hold a shared lock on the file. Lease files that are no longer locked are removed
//! when a server starts.
#![allow(clippy::disallowed_methods, reason = "the lease file is in memory")]

use std::fs::{self, File, OpenOptions};
use std::io::{self, Seek, SeekFrom};
use std::net::IpAddr;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use pg_replica_node::env::Entropy;
use pg_replica_protocol::ids::{Epoch, Moment};

use crate::OsEntropy;
use crate::guard::command_line;

use super::postmaster::Postmaster;

/// The server parameter that holds the lease file's path.
pub(crate) const PARAMETER: &str = "pg_replica.lease_file";

const DIRECTORY: &str = "/dev/shm";
const PREFIX: &str = "pg_replica-lease-";

/// The server maps one page. If the file were shorter, reading it could crash the server.
const SIZE: u64 = 4096;

/// The file format version. The extension refuses to start with any other version.
const FORMAT: u64 = 1;

/// The offset of the epoch in which the server is the primary.
const EPOCH_OFFSET: u64 = 24;

/// The offset of the flag that says whether commits require standby confirmation.
const NEEDS_STANDBYS_OFFSET: u64 = 32;

/// The offset of the time until which logins wait for a lease, instead of being refused.
const LOGINS_WAIT_OFFSET: u64 = 40;

/// The offset of the flag that says whether the primary has begun to step down.
const IS_REVOKED_OFFSET: u64 = 48;

/// The offset of the members' IP addresses, and how many there is room for.
const MEMBER_HOSTS_OFFSET: u64 = 56;
const MEMBER_HOSTS_MAX: usize = 64;

/// The running server's lease file.
#[derive(Debug, Default)]
pub(crate) struct LeaseFile {
    /// `None` until a file is created or opened.
    opened: Mutex<Option<OpenFile>>,
    /// The epoch whose leases are no longer passed on, even if the server restarts.
    revoked: Mutex<Option<Epoch>>,
    /// Kept for the next server's file, so that it has them before the first login.
    member_hosts: Mutex<Vec<IpAddr>>,
}

#[derive(Debug)]
struct OpenFile {
    file: File,
    /// The epoch in which the server is or will be the primary. Leases for other epochs are
    /// ignored.
    epoch: Option<Epoch>,
    /// The epoch and expiry time of the latest lease.
    lease: (Epoch, Moment),
}

impl LeaseFile {
    /// Opens the lease file of a server started by a previous node process. Does nothing if a file
    /// is already open.
    pub(crate) fn open_of_running(&self, server: &Postmaster) -> io::Result<()> {
        let mut revoked = self.revoked.lock();
        let mut opened = self.opened.lock();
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
            let epoch = Epoch(read_number(&file, EPOCH_OFFSET)?);
            let is_revoked = read_number(&file, IS_REVOKED_OFFSET)? != 0;
            Ok((file, epoch, is_revoked))
        };
        let (file, epoch, is_revoked) = read().map_err(|why: io::Error| {
            io::Error::new(why.kind(), format!("{}: {why}", path.display()))
        })?;
        if is_revoked {
            *revoked = Some(epoch);
        }
        let lease = (epoch, Moment::default());
        *opened = Some(OpenFile { file, epoch: Some(epoch), lease });
        Ok(())
    }

    pub(crate) fn is_open(&self) -> bool {
        self.opened.lock().is_some()
    }

    /// Creates the lease file that the server will use when it next starts. It initially contains
    /// no lease. `epoch` is the epoch in which the server will be primary, or `None` for a standby.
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
            io::Error::new(why.kind(), format!("could not create {}: {why}", path.display()))
        })?;
        *self.opened.lock() = Some(opened);
        self.write_member_hosts()?;
        let revoked = *self.revoked.lock();
        if let Some(revoked) = revoked
            && epoch == Some(revoked)
        {
            self.revoke(revoked)?;
        }
        remove_unused();
        Ok(path)
    }

    /// Extends the lease. An older epoch or an earlier expiry time is ignored.
    pub(crate) fn extend(
        &self,
        epoch: Epoch,
        until: Moment,
        logins_wait_until: Moment,
    ) -> io::Result<()> {
        let revoked = self.revoked.lock();
        match &mut *self.opened.lock() {
            Some(opened) if opened.lease < (epoch, until) && *revoked != Some(epoch) => {
                opened.lease = (epoch, until);
                opened.write()?;
                opened
                    .file
                    .write_all_at(&nanos(logins_wait_until).to_ne_bytes(), LOGINS_WAIT_OFFSET)
            }
            Some(_) | None => Ok(()),
        }
    }

    /// I14: ends the lease now, and ignores all renewals for this epoch. The file records this, so
    /// that a restarted node does the same.
    pub(crate) fn revoke(&self, epoch: Epoch) -> io::Result<()> {
        *self.revoked.lock() = Some(epoch);
        let Some(opened) = &mut *self.opened.lock() else { return Ok(()) };
        opened.lease = (epoch, Moment::default());
        opened.write()?;
        opened.file.write_all_at(&1u64.to_ne_bytes(), IS_REVOKED_OFFSET)
    }

    /// I3: while this flag is set, commits are not acknowledged if `synchronous_standby_names` is
    /// empty.
    pub(crate) fn set_needs_standbys(&self, needs_standbys: bool) -> io::Result<()> {
        let Some(opened) = &*self.opened.lock() else { return Ok(()) };
        opened.file.write_all_at(&u64::from(needs_standbys).to_ne_bytes(), NEEDS_STANDBYS_OFFSET)
    }

    /// Tells the server which sessions come from the members' hosts (`extension/port_activity.c`).
    pub(crate) fn set_member_hosts(&self, hosts: Vec<IpAddr>) -> io::Result<()> {
        *self.member_hosts.lock() = hosts;
        self.write_member_hosts()
    }

    fn write_member_hosts(&self) -> io::Result<()> {
        let mut table = [[0; 16]; MEMBER_HOSTS_MAX];
        for (entry, host) in table.iter_mut().zip(&*self.member_hosts.lock()) {
            *entry = match host {
                IpAddr::V4(host) => host.to_ipv6_mapped().octets(),
                IpAddr::V6(host) => host.octets(),
            };
        }
        let Some(opened) = &*self.opened.lock() else { return Ok(()) };
        opened.file.write_all_at(table.as_flattened(), MEMBER_HOSTS_OFFSET)
    }

    /// Records the epoch in which the server is about to be promoted.
    pub(crate) fn set_epoch(&self, epoch: Epoch) -> io::Result<()> {
        let mut file = self.opened.lock();
        let Some(opened) = &mut *file else { return Ok(()) };
        opened.epoch = Some(epoch);
        opened.write()
    }
}

impl OpenFile {
    /// The expiry time is written twice, the second time with all bits inverted, so that a reader
    /// can detect a torn write.
    fn write(&self) -> io::Result<()> {
        let (epoch, until) = self.lease;
        let until = if self.epoch == Some(epoch) { until } else { Moment::default() };
        let end = nanos(until);
        let epoch = self.epoch.unwrap_or_default().0;
        self.file.write_all_at(&[FORMAT, end, !end, epoch].map(u64::to_ne_bytes).concat(), 0)
    }
}

fn read_number(file: &File, offset: u64) -> io::Result<u64> {
    let mut bytes = [0; 8];
    file.read_exact_at(&mut bytes, offset)?;
    Ok(u64::from_ne_bytes(bytes))
}

fn nanos(moment: Moment) -> u64 {
    u64::try_from(moment.since_origin().as_nanos()).unwrap_or(u64::MAX)
}

/// Opens and locks the file for use as the server's standard input. The server inherits the lock
/// along with the file descriptor. The file is positioned at its end, so the input appears empty.
pub(super) fn as_input(path: &Path) -> io::Result<File> {
    let mut file = File::open(path)?;
    file.lock_shared()?;
    file.seek(SeekFrom::End(0))?;
    Ok(file)
}

/// Removes this account's unused lease files, including those of nodes that were never restarted.
fn remove_unused() {
    // Skip empty files, because another node may have just created one and not locked it yet.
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
