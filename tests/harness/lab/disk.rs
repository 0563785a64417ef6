//! Disks that can be full, slow or stalled, or lose power. Each host gets two of them if the
//! scenario includes such faults.
//!
//! Each disk is a loop-mounted image file in the lab's directory. To fill a disk, we create a file
//! that uses up the remaining space. To stall it, we freeze the file system, which puts any writer
//! into uninterruptible sleep. A slow disk is frozen repeatedly, with short breaks in between. In a
//! power failure, the file system is shut down without writing its caches or its journal.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use rustix::fs::{FallocateFlags, fallocate, statvfs, syncfs};
use rustix::ioctl::{Opcode, Setter, ioctl, opcode};
use rustix::mount::{UnmountFlags, unmount};

use super::{Lab, LinkKind, run};

/// The size of the disk with the node's state.
const STORE_BYTES: u64 = 512 << 20;
/// The size of the disk with the data directory, which also needs space for a base backup.
const DATA_BYTES: u64 = 1 << 30;
/// The file that fills a disk.
const BALLAST: &str = "ballast";
/// How long a slow disk works between two freezes: long enough for a small file and its sync.
const THAWED_FOR: Duration = Duration::from_millis(10);

#[derive(Debug)]
pub struct Disks {
    /// The disk with the node's state.
    pub store: Disk,
    pub data: Disk,
}

impl Disks {
    /// Creates and mounts both disks.
    pub fn make(store: &Path, data: &Path) -> io::Result<Self> {
        Ok(Self { store: Disk::make(store, STORE_BYTES)?, data: Disk::make(data, DATA_BYTES)? })
    }

    /// See [`Disk::lose_power`].
    pub fn lose_power(&mut self) -> io::Result<()> {
        self.store.lose_power()?;
        self.data.lose_power()
    }

    /// Ends all disk faults.
    pub fn heal(&mut self) -> io::Result<()> {
        for disk in [&mut self.store, &mut self.data] {
            disk.set_speed(DiskSpeed::Normal)?;
            disk.set_full(false)?;
        }
        Ok(())
    }
}

/// How long a write to a disk takes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DiskSpeed {
    /// As long as on the real disk.
    #[default]
    Normal,
    /// About this long.
    Slow(Duration),
    /// Until the fault ends.
    Stalled,
}

#[derive(Debug)]
pub struct Disk {
    at: PathBuf,
    speed: DiskSpeed,
    /// The thread that keeps it slow.
    freeze_loop: Option<FreezeLoop>,
    full: bool,
}

impl Disk {
    /// Creates a disk, and mounts it.
    pub fn make(at: &Path, bytes: u64) -> io::Result<Self> {
        let image = image_of(at);
        File::create_new(&image)?.set_len(bytes)?;
        // The file system is complete at once, and reserves no blocks for root.
        let format = "-qFm0 -J size=8 -E lazy_itable_init=0,lazy_journal_init=0";
        let image = image.display().to_string();
        let format: Vec<&str> = format.split(' ').chain([image.as_str()]).collect();
        run("mkfs.ext4", &format)?;
        fs::create_dir_all(at)?;
        mount(at)?;
        Ok(Self { at: at.to_owned(), speed: DiskSpeed::Normal, freeze_loop: None, full: false })
    }

    /// Drops every write that has not been synced, and mounts the disk again. Its users must have
    /// been killed.
    pub fn lose_power(&mut self) -> io::Result<()> {
        self.remove_delay()?;
        self.load(&image_of(&self.at))?;
        self.apply_speed()
    }

    /// Saves the content of the disk as an image. Nothing may be writing to it.
    pub fn save(&self, image: &Path) -> io::Result<()> {
        syncfs(File::open(&self.at)?)?;
        copy_image(&image_of(&self.at), image)
    }

    /// Shuts the file system down, and mounts a copy of this image instead.
    ///
    /// The old file system cannot simply be mounted again. It lives on until every mount namespace
    /// that was created in the meantime has ended.
    pub fn load(&self, image: &Path) -> io::Result<()> {
        shut_down(&self.at)?;
        let copy = self.at.with_extension("copy");
        copy_image(image, &copy)?;
        unmount(&self.at, UnmountFlags::DETACH)?;
        fs::rename(copy, image_of(&self.at))?;
        mount(&self.at)
    }

    /// Sets how long writes take from now on.
    pub fn set_speed(&mut self, speed: DiskSpeed) -> io::Result<()> {
        if self.speed == speed {
            return Ok(());
        }
        self.remove_delay()?;
        self.speed = speed;
        self.apply_speed()
    }

    /// Whether writes wait until the fault ends.
    #[must_use]
    pub fn is_stalled(&self) -> bool {
        self.speed == DiskSpeed::Stalled
    }

    #[must_use]
    pub fn is_full(&self) -> bool {
        self.full
    }

    /// Fills the disk, or frees the space again.
    pub fn set_full(&mut self, full: bool) -> io::Result<()> {
        if self.full == full {
            return Ok(());
        }
        let at = self.at.clone();
        self.without_delay(|| if full { fill(&at) } else { fs::remove_file(at.join(BALLAST)) })??;
        self.full = full;
        Ok(())
    }

    /// Does something that would wait forever on a stalled disk, such as killing a process.
    pub fn without_delay<T>(&mut self, act: impl FnOnce() -> T) -> io::Result<T> {
        self.remove_delay()?;
        let done = act();
        self.apply_speed()?;
        Ok(done)
    }

    fn apply_speed(&mut self) -> io::Result<()> {
        match self.speed {
            DiskSpeed::Normal => Ok(()),
            DiskSpeed::Slow(by) => {
                self.freeze_loop = Some(FreezeLoop::begin(self.at.clone(), by)?);
                Ok(())
            }
            DiskSpeed::Stalled => freeze(&self.at, true),
        }
    }

    fn remove_delay(&mut self) -> io::Result<()> {
        match self.speed {
            DiskSpeed::Normal => Ok(()),
            DiskSpeed::Slow(_) => self.freeze_loop.take().map_or(Ok(()), FreezeLoop::end),
            DiskSpeed::Stalled => freeze(&self.at, false),
        }
    }
}

/// A thread that freezes a file system again and again. When its owner is gone it ends, and leaves
/// the file system unfrozen.
#[derive(Debug)]
struct FreezeLoop {
    /// Nothing is ever sent: the thread notices when the sender is dropped.
    owner: Sender<()>,
    thread: JoinHandle<io::Result<()>>,
}

impl FreezeLoop {
    fn begin(at: PathBuf, frozen_for: Duration) -> io::Result<Self> {
        let (owner, owner_gone) = channel();
        let name = "slow disk".to_owned();
        let freeze_loop = move || Self::run(&at, frozen_for, &owner_gone);
        let thread = std::thread::Builder::new().name(name).spawn(freeze_loop)?;
        Ok(Self { owner, thread })
    }

    fn run(at: &Path, frozen_for: Duration, owner_gone: &Receiver<()>) -> io::Result<()> {
        let goes_on = |span| owner_gone.recv_timeout(span) == Err(RecvTimeoutError::Timeout);
        loop {
            freeze(at, true)?;
            let again = goes_on(frozen_for);
            freeze(at, false)?;
            if !again || !goes_on(THAWED_FOR) {
                return Ok(());
            }
        }
    }

    fn end(self) -> io::Result<()> {
        drop(self.owner);
        self.thread
            .join()
            .map_err(|_| io::Error::other("the thread that slows down a disk has panicked"))?
    }
}

fn image_of(at: &Path) -> PathBuf {
    at.with_extension("disk")
}

fn copy_image(from: &Path, to: &Path) -> io::Result<()> {
    run("cp", &["--sparse=always", &from.display().to_string(), &to.display().to_string()])
}

/// By default, ext4 makes up for some missing syncs, and writes its journal every five seconds.
fn mount(at: &Path) -> io::Result<()> {
    let [image, at] = [&image_of(at), at].map(|path| path.display().to_string());
    run("mount", &["-t", "ext4", "-o", "loop,noauto_da_alloc,commit=600", &image, &at])
}

/// Stops all writing to the device at once.
fn shut_down(at: &Path) -> io::Result<()> {
    const EXT4_IOC_SHUTDOWN: Opcode = opcode::read::<u32>(b'X', 125);
    const EXT4_GOING_FLAGS_NOLOGFLUSH: u32 = 2;
    let directory = File::open(at)?;
    // SAFETY: despite its direction bits, this request only reads one `u32`.
    unsafe {
        ioctl(directory, Setter::<EXT4_IOC_SHUTDOWN, u32>::new(EXT4_GOING_FLAGS_NOLOGFLUSH))?
    };
    Ok(())
}

/// Takes all the space that is left. Writes into existing files still work.
fn fill(at: &Path) -> io::Result<()> {
    let ballast = File::create(at.join(BALLAST))?;
    let space = statvfs(at)?;
    let block = space.f_frsize;
    let (mut end, mut piece) = (0, space.f_bavail * block);
    while piece >= block {
        match fallocate(&ballast, FallocateFlags::empty(), end, piece) {
            Ok(()) => end += piece,
            // The file system needs some blocks for its own metadata.
            Err(rustix::io::Errno::NOSPC) => piece = piece / 2 / block * block,
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

pub(super) fn freeze(at: &Path, frozen: bool) -> io::Result<()> {
    run("fsfreeze", &[if frozen { "-f" } else { "-u" }, &at.display().to_string()])
}

/// Checks whether this machine can break disks: creates disks, applies each fault and removes them.
pub fn probe_disks() -> io::Result<()> {
    let lab = Lab::build(0, LinkKind::Kernel, false)?;
    let mut disks = Disks::make(&lab.directory().join("store"), &lab.directory().join("data"))?;
    disks.store.set_full(true)?;
    disks.store.set_speed(DiskSpeed::Slow(THAWED_FOR))?;
    disks.store.set_speed(DiskSpeed::Stalled)?;
    disks.heal()
}
