//! Checks that this host meets the requirements of a restore.

use std::fs;
use std::path::{Path, PathBuf};

use pg_replica_node::api::bytes_text;
use rustix::fs::{Access, access};

use crate::postgres::backup::repository::{installed_version, version_numbers};
use crate::postgres::configuration::instance::{PostgresInstance, free_bytes};
use crate::postgres::configuration::parameters::check_libraries;
use crate::postgres::data_directory::tablespaces;
use crate::postgres::files::{is_empty, sibling};

use super::RestorePlan;

impl RestorePlan {
    /// The directory in which the restore is staged, so that an interruption cannot leave partial
    /// data in `instance.data`.
    pub(in crate::postgres::backup) fn work_directory(instance: &PostgresInstance) -> PathBuf {
        sibling(&instance.data, "restoring")
    }

    /// Lists any problems on this host that prevent the restore, and how to fix them.
    pub async fn blockers(&self, instance: &PostgresInstance) -> Vec<String> {
        let mut blockers = Vec::from_iter(instance.disks.check().err().map(|why| why.to_string()));
        match instance.installation.of_version(self.major) {
            Ok(installation) => {
                let instance = PostgresInstance { installation, ..instance.clone() };
                let parameters = &self.cluster.settings.parameters;
                if let Err(why) = check_libraries(&instance, parameters).await {
                    blockers.push(why.reveal().to_owned());
                }
            }
            Err(why) => {
                blockers.push(format!("the backup requires PostgreSQL {}: {why}", self.major))
            }
        }
        blockers.extend(self.check_pgbackrest().await);
        let parent = instance.data.parent().unwrap_or(&instance.data);
        let tablespaces = self.cluster.tablespaces.iter().map(PathBuf::as_path);
        for directory in tablespaces.chain([parent, &instance.home]) {
            if access(nearest_existing(directory), Access::WRITE_OK).is_err() {
                blockers.push(format!(
                    "cannot write to {}; create this directory and make it writable by user \"{}\"",
                    directory.display(),
                    instance.user
                ));
            }
        }
        // Skip the space check if there are tablespaces, because the data may be spread over
        // several disks. Also skip it after an interrupted restore, because deleting the leftover
        // files will free up space.
        let needed = self.backups[0].backup.database_bytes;
        let free = free_bytes(nearest_existing(parent));
        if needed > free
            && self.cluster.tablespaces.is_empty()
            && !Self::work_directory(instance).exists()
        {
            blockers.push(format!(
                "the database needs {}, but {} has only {} free; enlarge that disk, or restore on \
                 another host",
                bytes_text(needed),
                parent.display(),
                bytes_text(free)
            ));
        }
        blockers
    }

    /// Checks that the installed pgBackRest is new enough. An older version can list and verify a
    /// block incremental backup, but cannot restore it.
    async fn check_pgbackrest(&self) -> Option<String> {
        let made_by = &self.backups[0].backup.pgbackrest_version;
        let installed = installed_version().await.ok()?;
        let has_blocks = self.cluster.settings.backup.get("block").is_some_and(|it| it == "y");
        let is_older = installed.iter().take(2).lt(version_numbers(made_by).iter().take(2));
        (has_blocks && is_older).then(|| {
            format!(
                "the backup was taken by pgBackRest {made_by} with backup.block enabled, so older \
                 versions cannot restore it; install pgBackRest {made_by} on this host"
            )
        })
    }

    /// Lists the directories that already contain another database. They must be moved out of the
    /// way before the restore.
    #[must_use]
    pub fn occupied_directories(&self, instance: &PostgresInstance) -> Vec<PathBuf> {
        let mut occupied = Vec::new();
        if !is_empty(&instance.data).unwrap_or(false) {
            occupied.push(instance.data.clone());
        }
        let leftovers = tablespace_leftovers(&Self::work_directory(instance));
        for tablespace in &self.cluster.tablespaces {
            let contents = tablespaces::contents(tablespace).unwrap_or(vec![tablespace.clone()]);
            occupied.extend(contents.into_iter().filter(|it| !leftovers.contains(it)));
        }
        occupied
    }
}

/// Lists the tablespace directories that an interrupted restore left behind. A directory that is
/// older than `work` cannot have come from that restore. It belongs to the original database, which
/// the operator has moved back into place.
pub(in crate::postgres::backup) fn tablespace_leftovers(work: &Path) -> Vec<PathBuf> {
    let created = |path: &Path| fs::metadata(path).and_then(|it| it.created()).ok();
    let Some(began) = created(work) else { return Vec::new() };
    let linked = tablespaces::used_by(work).unwrap_or_default();
    let contents = linked.iter().flat_map(|it| tablespaces::contents(it).unwrap_or_default());
    contents.filter(|path| created(path).is_some_and(|at| at >= began)).collect()
}

fn nearest_existing(path: &Path) -> &Path {
    path.ancestors().find(|ancestor| ancestor.exists()).unwrap_or(path)
}
