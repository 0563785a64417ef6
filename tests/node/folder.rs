//! A temporary directory for one test, deleted when the test ends.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use rustix::fs::{StatVfsMountFlags, statvfs};

/// Enough space for three small members with their WAL.
const CLUSTER_BYTES: u64 = 1 << 30;

/// The directory. Other accounts can enter it, because PostgreSQL may run under another account.
pub(crate) struct Folder(PathBuf);

impl Folder {
    pub(crate) fn new(name: &str) -> Self {
        Self::inside(&std::env::temp_dir(), name)
    }

    /// A directory in memory, where other tests cannot delay an fsync. It is on disk if `/dev/shm`
    /// is too small for a cluster, or if PostgreSQL could not load the extension from there.
    pub(crate) fn in_memory(name: &str) -> Self {
        let memory = Path::new("/dev/shm");
        let is_usable = statvfs(memory).is_ok_and(|mount| {
            mount.f_bavail * mount.f_frsize >= CLUSTER_BYTES
                && !mount.f_flag.contains(StatVfsMountFlags::NOEXEC)
        });
        if is_usable { Self::inside(memory, name) } else { Self::new(name) }
    }

    fn inside(parent: &Path, name: &str) -> Self {
        let folder = parent.join(format!("pg_replica-test-{name}-{}", std::process::id()));
        let _ = fs::remove_dir_all(&folder);
        fs::create_dir_all(&folder).expect("a temporary directory can be created");
        Self(folder)
    }

    /// A directory that every account can write to.
    pub(crate) fn writable_for_all(name: &str) -> Self {
        let folder = Self::new(name);
        set_mode(&folder.0, 0o777);
        folder
    }

    pub(crate) fn root(&self) -> &Path {
        &self.0
    }

    /// The path of `name` in this directory, as a string for an argument.
    pub(crate) fn path(&self, name: &str) -> String {
        self.0.join(name).display().to_string()
    }

    pub(crate) fn is_empty(&self) -> bool {
        fs::read_dir(&self.0).expect("the directory exists").next().is_none()
    }

    /// Creates the file with the password of the PostgreSQL servers, and returns its path.
    pub(crate) fn secret(&self) -> String {
        let secret = self.path("secret");
        fs::write(&secret, "0123456789abcdef\n").expect("it can be written");
        set_mode(Path::new(&secret), 0o600);
        secret
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).expect("it is ours");
}
