//! Writing, syncing and removing the files of the data directory and of the node's home.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::{Path, PathBuf};

use pg_replica_protocol::postgres::PostgresError;
use rustix::fs::{AtFlags, Mode, OFlags, openat, renameat, unlinkat};
use rustix::io::Errno;
use rustix::process::geteuid;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::{block_in_place, spawn_blocking};

use crate::priority;

/// Replaces the file at `path`. After a crash it has either the old or the new content.
pub fn replace_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    beside_other_tasks(|| write_and_rename(path, bytes, true))
}

/// Does the same, but does not wait for the disk. After a crash, the file may be empty.
pub(super) fn replace_file_unsynced(path: &Path, bytes: &[u8]) -> io::Result<()> {
    beside_other_tasks(|| write_and_rename(path, bytes, false))
}

fn write_and_rename(path: &Path, bytes: &[u8], sync: bool) -> io::Result<()> {
    let folder = open_folder(path.parent().unwrap_or(Path::new("/")))?;
    let (name, new) = (path.file_name().unwrap_or_default(), sibling(path, "new"));
    let new = new.file_name().unwrap_or_default();
    // A link to another file may be here. It is not followed, but replaced.
    match unlinkat(&folder, new, AtFlags::empty()) {
        Ok(()) | Err(Errno::NOENT) => {}
        Err(error) => return Err(error.into()),
    }
    let flags = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY | OFlags::CLOEXEC;
    let mut file = fs::File::from(openat(&folder, new, flags, Mode::RUSR | Mode::WUSR)?);
    file.write_all(bytes)?;
    if sync {
        file.sync_all()?;
    }
    set_owner(&file, &folder.metadata()?)?;
    renameat(&folder, new, &folder, name)?;
    if sync { folder.sync_all() } else { Ok(()) }
}

/// Opens a folder to write in it. The server's account can put a link to another folder in its
/// place. A node that runs as root follows that link only to a folder of the same account.
fn open_folder(path: &Path) -> io::Result<fs::File> {
    let opened = fs::File::open(path)?;
    let (folder, named) = (opened.metadata()?, fs::symlink_metadata(path)?);
    let is_link = (folder.dev(), folder.ino()) != (named.dev(), named.ino());
    if is_link && ![0, folder.uid()].contains(&named.uid()) && geteuid().is_root() {
        return Err(io::Error::other(format!(
            "{} is a symbolic link, and not one of root: use the path that it leads to",
            path.display()
        )));
    }
    Ok(opened)
}

/// Gives the file to the owner of its folder: the node may run as root, PostgreSQL never does. Only
/// root can do that. In Kubernetes, the folder of the volume belongs to root, and the node does not
/// run as root.
fn set_owner(file: &fs::File, folder: &fs::Metadata) -> io::Result<()> {
    if geteuid().is_root() && file.metadata()?.uid() != folder.uid() {
        fchown(file, Some(folder.uid()), Some(folder.gid()))?;
    }
    Ok(())
}

/// Makes the creation, renaming and removal of files in this folder durable.
pub(super) fn sync_folder(folder: &Path) -> io::Result<()> {
    beside_other_tasks(|| fs::File::open(folder)?.sync_all())
}

/// Syncs the whole file system that contains `folder`. That may take minutes, so it does not block
/// the threads that renew the lease.
pub(super) async fn sync_file_system(folder: PathBuf) -> io::Result<()> {
    blocking(move || {
        let file = fs::File::open(folder)?;
        rustix::fs::syncfs(&file).map_err(io::Error::from)
    })
    .await
}

/// Does work that may block for long in a thread of its own.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let work = move || priority::at_usual_priority(work);
    spawn_blocking(work).await.map_err(io::Error::other)?
}

/// Does work that waits for the disk, which may be busy. Meanwhile another thread goes on with the
/// node's other tasks: they renew the lease.
fn beside_other_tasks<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => block_in_place(work),
        // Here no other task has to go on: there is no runtime, or it belongs to a short command.
        _ => work(),
    }
}

/// `data` and `new` give `data.new`, in the same folder.
pub fn sibling(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(format!(".{suffix}"));
    path.with_file_name(name)
}

/// Removes a file if it exists.
pub fn remove_file(file: &Path) -> io::Result<()> {
    beside_other_tasks(|| if_it_exists(fs::remove_file(file)))
}

/// Removes a folder with everything in it, if it exists.
pub(super) fn remove_folder(folder: &Path) -> io::Result<()> {
    beside_other_tasks(|| if_it_exists(fs::remove_dir_all(folder)))
}

fn if_it_exists(removed: io::Result<()>) -> io::Result<()> {
    match removed {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Whether the folder is empty or does not exist.
pub(super) fn is_empty(folder: &Path) -> io::Result<bool> {
    match fs::read_dir(folder) {
        Ok(mut entries) => Ok(entries.next().is_none()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(true),
        Err(error) => Err(error),
    }
}

/// The operation failed because of this file system error. Trying again may help.
pub(super) fn transient(error: io::Error) -> PostgresError {
    PostgresError::Transient(error.to_string())
}

/// A file of the data directory has content that it never should have.
pub(super) fn damaged(why: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

/// Reading a file of the data directory has failed: for good if the file is [`damaged`].
pub(super) fn unreadable(error: io::Error) -> PostgresError {
    match error.kind() == io::ErrorKind::InvalidData {
        true => PostgresError::Permanent(error.to_string()),
        false => transient(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replacing_a_file_does_not_write_through_a_link_that_was_put_there() {
        let folder = std::env::temp_dir().join(format!("pg-files-{}", std::process::id()));
        fs::create_dir_all(&folder).unwrap();
        let (other, ours) = (folder.join("other"), folder.join("ours"));
        fs::write(&other, "x").unwrap();
        std::os::unix::fs::symlink(&other, sibling(&ours, "new")).unwrap();
        replace_file(&ours, b"y").unwrap();
        let read = [&other, &ours].map(|file| fs::read_to_string(file).unwrap());
        fs::remove_dir_all(&folder).unwrap();
        assert_eq!(read, ["x", "y"]);
    }

    #[test]
    fn root_writes_no_file_through_another_users_link() {
        if !geteuid().is_root() {
            return;
        }
        let folder = std::env::temp_dir().join(format!("pg-links-{}", std::process::id()));
        let (real, link) = (folder.join("real"), folder.join("link"));
        fs::create_dir_all(&real).unwrap();
        std::os::unix::fs::symlink(&real, &link).unwrap();
        let of_root = replace_file(&link.join("file"), b"x");
        std::os::unix::fs::lchown(&link, Some(1000), None).unwrap();
        let of_other = replace_file(&link.join("file"), b"y");
        let content = fs::read(real.join("file")).unwrap();
        fs::remove_dir_all(&folder).unwrap();
        of_root.unwrap();
        assert!(of_other.unwrap_err().to_string().contains("is a symbolic link"));
        assert_eq!(content, b"x");
    }
}
