//! A temporary directory for one test, deleted when the test ends.

use std::fs;
use std::os::unix::fs::{PermissionsExt, lchown};
use std::path::{Path, PathBuf};

use pg_replica_host::account::Account;
use rustix::fs::{StatVfsMountFlags, statvfs};

use super::machine::account;

/// Enough space for three small members with their WAL.
const CLUSTER_BYTES: u64 = 1 << 30;

/// The directory. It belongs to the account that runs the nodes.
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
        give_to_nodes(&folder);
        Self(folder)
    }

    pub(crate) fn root(&self) -> &Path {
        &self.0
    }

    /// The path of `name` in this directory, as a string for an argument.
    pub(crate) fn path(&self, name: &str) -> String {
        self.0.join(name).display().to_string()
    }

    /// Creates the file with the members' secret, and returns its path. It is also their token.
    pub(crate) fn secret(&self) -> String {
        let secret = self.path("secret");
        fs::write(&secret, "q7Lw0cXe5RmB2hTz9VkA4sYd8NfG1uJp\n").expect("it can be written");
        fs::set_permissions(&secret, fs::Permissions::from_mode(0o600)).expect("it is ours");
        give_to_nodes(Path::new(&secret));
        secret
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// Gives a file, or a folder with everything in it, to the account that runs the nodes.
pub(crate) fn give_to_nodes(path: &Path) {
    fn give(path: &Path, account: &Account) {
        lchown(path, Some(account.user), Some(account.group)).expect("this is root");
        for entry in fs::read_dir(path).into_iter().flatten().flatten() {
            give(&entry.path(), account);
        }
    }
    account().inspect(|account| give(path, account));
}
