//! Verifies that the node's disks are mounted.
//!
//! If a disk is not mounted, its mount point is an empty directory. The node would mistake that for
//! a lost database, and copy the primary's data onto the root file system.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};

use crate::postgres::files::replace_file;

/// The file in the state directory that lists the mount points seen at the last startup.
pub const RECORD: &str = "mounts";
const FSTAB: &str = "/etc/fstab";

/// Whether something is mounted at this path.
#[must_use]
pub fn is_mount_point(path: &Path) -> bool {
    let device = |path: &Path| statx(CWD, path, AtFlags::empty(), StatxFlags::BASIC_STATS).ok();
    let Some(own) = device(path) else { return false };
    if own.stx_attributes_mask.contains(StatxAttributes::MOUNT_ROOT) {
        return own.stx_attributes.contains(StatxAttributes::MOUNT_ROOT);
    }
    // Linux before 5.8 does not report this attribute, so compare device numbers.
    let number = |it: &rustix::fs::Statx| (it.stx_dev_major, it.stx_dev_minor);
    device(&path.join("..")).is_some_and(|parent| number(&parent) != number(&own))
}

/// The mount points at or above this path, excluding `/`.
pub fn mount_points_of(path: &Path) -> impl Iterator<Item = &Path> {
    path.ancestors().filter(|directory| directory.parent().is_some() && is_mount_point(directory))
}

/// The directories whose disks must be mounted.
#[derive(Clone, Debug, Default)]
pub struct Disks {
    /// The paths, with symbolic links resolved.
    pub directories: Vec<PathBuf>,
    /// The path of the [`RECORD`] file.
    pub record: PathBuf,
}

/// The error returned when the disk that should hold a directory is not mounted.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "no disk is mounted at {point}, so {directory} would be on the wrong disk; mount the disk, or \
     remove the entry from {listed_in} if the disk is permanently gone"
)]
pub struct MissingMount {
    point: PathBuf,
    directory: PathBuf,
    listed_in: PathBuf,
}

impl Disks {
    /// Fails if a disk that should hold one of the directories is not mounted. The expected mount
    /// points are read from `/etc/fstab` and the [`RECORD`] file.
    pub fn check(&self) -> Result<(), MissingMount> {
        let text = |file: &Path| fs::read_to_string(file).unwrap_or_default();
        let fstab = text(Path::new(FSTAB));
        let recorded = text(&self.record);
        let of_fstab = fstab_points(&fstab).map(|point| (point, Path::new(FSTAB)));
        let of_record = recorded.lines().map(|line| (line.into(), &*self.record));
        for (point, source) in of_fstab.chain(of_record) {
            let needed = self.directories.iter().find(|directory| directory.starts_with(&point));
            if let Some(directory) = needed
                && !is_mount_point(&point)
            {
                return Err(MissingMount {
                    point,
                    directory: directory.clone(),
                    listed_in: source.to_owned(),
                });
            }
        }
        Ok(())
    }

    /// Saves the current mount points for later calls to [`Self::check`].
    pub fn record(&self) -> io::Result<()> {
        // Ignore the bind mounts that systemd's sandboxing adds, for example on the state
        // directory.
        let device = |path: &Path| rustix::fs::stat(path).map(|it| it.st_dev).ok();
        let points = self.directories.iter().flat_map(|directory| mount_points_of(directory));
        let disks: BTreeSet<_> = points.filter(|it| device(it) != device(&it.join(".."))).collect();
        let text: String = disks.iter().map(|point| format!("{}\n", point.display())).collect();
        if fs::read_to_string(&self.record).unwrap_or_default() == text {
            return Ok(());
        }
        replace_file(&self.record, text.as_bytes())
    }
}

fn fstab_points(fstab: &str) -> impl Iterator<Item = PathBuf> {
    let lines = fstab.lines().filter(|line| !line.trim_start().starts_with('#'));
    let points = lines.filter_map(|line| line.split_whitespace().nth(1));
    points.filter(|point| *point != "/").map(|point| point.replace("\\040", " ").into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fstab_names_the_mount_points() {
        let fstab =
            "# /dev/a /old ext4\nUUID=1 / ext4 defaults\n/dev/b\t/srv/my\\040db xfs nofail\n";
        assert_eq!(Vec::from_iter(fstab_points(fstab)), [Path::new("/srv/my db")]);
    }

    #[test]
    fn a_disk_of_the_last_start_has_to_be_mounted() {
        let file = std::env::temp_dir().join(format!("pg_replica-mounts-{}", std::process::id()));
        let directories = ["/proc/self/main", "/nowhere/data/main"].map(PathBuf::from);
        let disks = Disks { directories: directories.into(), record: file.clone() };
        disks.record().unwrap();
        assert_eq!(fs::read_to_string(&file).unwrap(), "/proc\n");
        assert_eq!(disks.check(), Ok(()));
        fs::write(&file, "/unused\n/nowhere/data\n").unwrap();
        let refused = disks.check().unwrap_err().to_string();
        fs::remove_file(&file).unwrap();
        assert!(refused.starts_with("no disk is mounted at /nowhere/data,"), "{refused}");
    }
}
