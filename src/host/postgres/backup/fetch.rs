//! From a repository to a recovered data directory. All work is done in a directory beside it, so a
//! restore that fails or is interrupted leaves no database behind.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::{fs, io};

use pg_replica_protocol::ids::UnixTime;

use crate::guard::kill_postgres;
use crate::postgres::configuration::instance::{PostgresInstance, make_folder, shell_word};
use crate::postgres::configuration::settings;
use crate::postgres::data_directory::restore::{Purpose, RecoveryError, restore};
use crate::postgres::data_directory::wal_folder::{new_wal_folder, remove_with_wal};
use crate::postgres::data_directory::{move_into_place, tablespaces};
use crate::postgres::files::{is_empty, replace_file, sibling};
use crate::postgres::wal::completeness;

use super::repository::{Backup, Repository, SavedCluster};

/// A restore that has found its backup, and has not changed anything yet.
pub struct Fetch {
    /// The cluster that has made the backup.
    pub saved: SavedCluster,
    /// The last backup before the time, and the one before that. A primary may have completed its
    /// backup just before it was lost, with WAL that its successor never had.
    pub backups: Vec<Backup>,
    repository: Repository,
    /// The instance, with the directory beside the data directory.
    beside: PostgresInstance,
    time: Option<String>,
    /// Whether the replay has to reach the newest WAL file.
    wants_all: bool,
}

impl Fetch {
    /// Chooses the backup for this `time`; `None` means the end of the archive, and `gap` its
    /// first missing file.
    pub async fn plan(
        instance: &PostgresInstance,
        settings: &BTreeMap<String, String>,
        stanza: Option<String>,
        time: Option<String>,
    ) -> Result<Self, String> {
        let (wants_all, time) = (time.is_none(), time.filter(|time| time != "gap"));
        let target = time.as_deref().map_or(Ok(UnixTime(u64::MAX)), str::parse)?;
        if !is_empty(&instance.data).map_err(|why| why.to_string())? {
            let data = instance.data.display();
            return Err(format!("{data} is not empty; stop its node, and move it away first"));
        }
        instance.disks.check()?;
        instance.prepare().map_err(|why| format!("cannot prepare this host: {why}"))?;
        let all = Repository::new(instance, settings, stanza)?.backups().await?;
        let oldest = only_stanza(&all)?;
        // pgBackRest rounds the end of a backup down to a second.
        let is_before = |it: &&Backup| it.ended_at.0 + 1_000 <= target.0;
        let backups: Vec<_> = all.iter().filter(is_before).rev().take(2).cloned().collect();
        if backups.is_empty() {
            let first = UnixTime(oldest.ended_at.0 + 1_000);
            return Err(format!("the oldest backup reaches back to {first}; choose a later time"));
        }
        let beside =
            PostgresInstance { data: sibling(&instance.data, "restoring"), ..instance.clone() };
        let repository = Repository::new(&beside, settings, Some(oldest.stanza.clone()))?;
        // PostgreSQL cannot read the zone `Z` in this parameter.
        let time = time.map(|it| it.replace('Z', "+00"));
        Ok(Self { saved: repository.saved().await?, backups, repository, beside, time, wants_all })
    }

    /// Fills the data directory. Returns the time of the last commit after the backup, if any.
    pub async fn run(
        &self,
        instance: &PostgresInstance,
        purpose: Purpose,
        report: impl Fn(&str),
    ) -> Result<Option<String>, String> {
        self.check_tablespaces()?;
        let mut recovered = self.recover(&self.backups[0], purpose, &report).await;
        if let (Err(RecoveryError::OtherTimeline), Some(older)) = (&recovered, self.backups.get(1))
        {
            recovered = self.recover(older, purpose, &report).await;
        }
        let last_commit = recovered.inspect_err(|_| drop(self.remove_leftovers()));
        let last_commit = last_commit.map_err(|why| why.to_string())?;
        completeness::set_restored(&instance.data)
            .and_then(|()| completeness::set_complete(&self.beside.data))
            .and_then(|()| move_into_place(&self.beside.data, &instance.data))
            .map_err(|why| format!("cannot create {}: {why}", instance.data.display()))?;
        Ok(last_commit)
    }

    async fn recover(
        &self,
        backup: &Backup,
        purpose: Purpose,
        report: impl Fn(&str),
    ) -> Result<Option<String>, RecoveryError> {
        let Self { repository, beside, .. } = self;
        let cannot = |why: io::Error| format!("cannot prepare {}: {why}", beside.data.display());
        self.remove_leftovers().and_then(|()| make_folder(&beside.data)).map_err(cannot)?;
        report(&format!("copying the backup {} of {}", backup.label, backup.stanza));
        let mut command = repository.command(&["restore", "--set", &backup.label]);
        let wal = beside.wal_parent.as_deref().map(new_wal_folder);
        command.args(wal.iter().map(|folder| format!("--link-map=pg_wal={}", folder.display())));
        let copied = repository.run(command).await;
        copied.inspect_err(|_| drop(wal.map(fs::remove_dir_all)))?;
        // This host may have less memory than that of the backup.
        let file = beside.data.join(settings::FILE);
        let own =
            beside.parameters.iter().map(|it| format!("{} = {}\n", it.0, settings::quoted(it.1)));
        let text = fs::read_to_string(&file).unwrap_or_default() + &own.collect::<String>();
        replace_file(&file, text.as_bytes()).map_err(cannot)?;
        // PostgreSQL takes each exit code up to 125 for the end of the archive, and only 1 is that.
        let restore_command = format!(
            "pgbackrest --config={} --stanza={} archive-get %f %p || exit $(($? == 1 ? 1 : 255))",
            shell_word(repository.config.path()),
            backup.stanza
        );
        let mut wanted = vec![("restore_command", restore_command)];
        wanted.extend(self.time.clone().map(|time| ("recovery_target_time", time)));
        let last_wal = Some(&*backup.last_wal).filter(|_| self.wants_all);
        restore(beside, purpose, &wanted, last_wal, report).await
    }

    /// These folders may still have the tablespaces of the original.
    fn check_tablespaces(&self) -> Result<(), String> {
        let is_free = |it: &&PathBuf| tablespaces::contents(it).is_ok_and(|all| all.is_empty());
        let Some(used) = self.saved.tablespaces.iter().find(|it| !is_free(it)) else {
            return Ok(());
        };
        Err(format!(
            "the backup needs {} for a tablespace, but that folder is in use; move its content \
             away, or restore on another host",
            used.display()
        ))
    }

    /// Deletes only tablespaces whose folders were free when this restore began.
    fn remove_leftovers(&self) -> io::Result<()> {
        let data = &self.beside.data;
        kill_postgres(data);
        let used = tablespaces::used_by(data).unwrap_or_default();
        for folder in used.into_iter().filter(|it| self.saved.tablespaces.contains(it)) {
            tablespaces::contents(&folder)?.iter().try_for_each(fs::remove_dir_all)?;
        }
        remove_with_wal(&self.beside, data)
    }
}

/// The oldest backup, unless the backups are of several clusters. A guess could restore the wrong
/// database.
fn only_stanza(all: &[Backup]) -> Result<&Backup, String> {
    let stanzas: BTreeSet<&str> = all.iter().map(|it| it.stanza.as_str()).collect();
    if stanzas.len() <= 1 {
        return all
            .first()
            .ok_or("no backup was found; check the repository and the stanza".into());
    }
    let newest = stanzas.iter().filter_map(|name| all.iter().rfind(|it| it.stanza == *name));
    let named: Vec<_> =
        newest.map(|it| format!("{} (last backup {})", it.stanza, it.ended_at)).collect();
    Err(format!(
        "the repository has several clusters; name the stanza of one: {}",
        named.join(", ")
    ))
}
