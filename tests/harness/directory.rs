//! A temporary directory for one test, deleted when the test ends.

use std::fs;
use std::os::unix::fs::{PermissionsExt, lchown};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use pg_replica_host::account::Account;
use rustix::fs::{StatVfsMountFlags, statvfs};

use crate::account;

/// Enough space for three small members with their WAL.
const CLUSTER_BYTES: u64 = 1 << 30;

/// The directory. It belongs to the account that runs the nodes.
#[derive(Debug)]
pub struct Directory(PathBuf);

impl Directory {
    #[must_use]
    pub fn on_disk() -> Self {
        Self::inside(&std::env::temp_dir())
    }

    /// A directory in memory, where other tests cannot delay an fsync. It is on disk if `/dev/shm`
    /// is too small for a cluster, or if PostgreSQL could not load the extension from there.
    #[must_use]
    pub fn in_memory() -> Self {
        let memory = Path::new("/dev/shm");
        let is_usable = statvfs(memory).is_ok_and(|mount| {
            mount.f_bavail * mount.f_frsize >= CLUSTER_BYTES
                && !mount.f_flag.contains(StatVfsMountFlags::NOEXEC)
        });
        if is_usable { Self::inside(memory) } else { Self::on_disk() }
    }

    pub(crate) fn inside(parent: &Path) -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let path = parent.join(format!("pg_replica-test-{}-{number}", std::process::id()));
        let _ = fs::remove_dir_all(&path);
        fs::create_dir_all(&path).expect("a temporary directory can be created");
        give_to_nodes(&path);
        Self(path)
    }

    #[must_use]
    pub fn root(&self) -> &Path {
        &self.0
    }

    /// The path of `name` in this directory, as a string for use in arguments.
    #[must_use]
    pub fn path(&self, name: &str) -> String {
        self.0.join(name).display().to_string()
    }

    /// Writes a file that belongs to the nodes' account, and returns its path.
    #[track_caller]
    pub fn write(&self, name: &str, content: &str) -> String {
        let path = self.path(name);
        fs::write(&path, content).expect("the file can be written");
        give_to_nodes(path.as_ref());
        path
    }

    /// Creates a subdirectory that belongs to the nodes' account, and returns its path.
    #[track_caller]
    pub fn create(&self, name: &str) -> String {
        let path = self.path(name);
        fs::create_dir_all(&path).expect("the directory can be created");
        give_to_nodes(path.as_ref());
        path
    }

    /// Creates the file with the members' secret, and returns its path. It is also their token.
    #[must_use]
    pub fn secret(&self) -> String {
        let secret = self.write("secret", "q7Lw0cXe5RmB2hTz9VkA4sYd8NfG1uJp\n");
        fs::set_permissions(&secret, fs::Permissions::from_mode(0o600)).expect("it exists");
        secret
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// Gives a file, or a directory with everything in it, to the account that runs the nodes.
pub fn give_to_nodes(path: &Path) {
    fn give(path: &Path, account: &Account) {
        lchown(path, Some(account.user), Some(account.group)).expect("the test runs as root");
        if path.is_symlink() {
            return;
        }
        for entry in fs::read_dir(path).into_iter().flatten().flatten() {
            give(&entry.path(), account);
        }
    }
    if let Some(account) = account() {
        give(path, &account);
    }
}
