//! Executes a [`RestorePlan`]. The restore is staged next to the data directory, so that a failed
//! or interrupted restore never leaves a partial database in the data directory itself.
//!
//! The next attempt keeps that work. It continues the recovery if the target has not moved back.
//! Otherwise, `pgbackrest restore --delta` copies only the files that differ from the backup.

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use anyhow::{Context, Result, anyhow, bail, ensure};
use pg_replica_protocol::diagnostic::ToDiagnostic;
use tokio::time::sleep;

use crate::guard::kill_copy_tools;

use crate::postgres::configuration::instance::{PostgresInstance, make_directory, shell_word};
use crate::postgres::configuration::{settings, user_files};
use crate::postgres::data_directory::restore::{Purpose, restore};
use crate::postgres::data_directory::wal_directory::{
    new_wal_directory, own_directory_of, remove_with_wal,
};
use crate::postgres::data_directory::{move_into_place, tablespaces};
use crate::postgres::files::{remove_file, replace_file};
use crate::postgres::process::kill::{KillReason, kill_server_blocking};
use crate::postgres::wal::archive::segment_name;
use crate::postgres::wal::completeness;

use super::inventory::TAIL_SUFFIX;
use super::plan::RestorePlan;
use super::repository::{Backup, Repository};
use super::saved_cluster::ACCESS_FILES;
use super::unfinished::{Recovery, UnfinishedRestore};

/// The pauses in seconds before the attempts to fetch a WAL file.
const FETCH_PAUSES: &str = "0 0 1 1 2 4 8 15 30 60";
/// The same, for a file after the target.
const READ_AHEAD_PAUSES: &str = "0 0 1 2";
/// How often the restore looks for the tablespace directories that it has created.
const CLAIM_INTERVAL: Duration = Duration::from_millis(100);

impl RestorePlan {
    /// Restores the data directory. The caller must have checked [`Self::occupied_directories`].
    pub async fn run(&self, instance: &PostgresInstance, report: impl Fn(&str)) -> Result<()> {
        instance.installation.change_to(&instance.installation.of_version(self.major)?);
        instance.prepare().context("could not prepare this host for the restore")?;
        let lock = fs::File::open(instance.socket_directory())?;
        lock.try_lock().ok().context("another restore is running on this host")?;
        let work = PostgresInstance { data: Self::work_directory(instance), ..instance.clone() };
        kill_server_blocking(&work.data, KillReason::LeftoverTemporaryServer);
        kill_copy_tools(&work.data);
        remove_file(&work.data.join("postmaster.pid"))?;

        let restored = tokio::select! {
            restored = self.restore_into(&work, report) => restored,
            Err(why) = self.keep_claiming_tablespaces(&work.data) => Err(why.into()),
        };
        restored.map_err(|why| {
            anyhow!(
                "{why:#}\nHINT: Run the restore again to resume it. The unfinished work is kept \
                 in {}.",
                work.data.display()
            )
        })?;
        UnfinishedRestore::remove(&work.data)
            .and_then(|()| completeness::set_restored(&instance.data))
            .and_then(|()| completeness::set_complete(&work.data))
            .and_then(|()| move_into_place(&work.data, &instance.data))
            .with_context(|| format!("could not create {}", instance.data.display()))
    }

    /// The tablespace locations were unoccupied at the start, so everything in them is ours.
    async fn keep_claiming_tablespaces(&self, work: &Path) -> io::Result<Infallible> {
        loop {
            let directories = directories_in(&self.cluster.tablespaces);
            UnfinishedRestore::update(work, |record| record.claim(directories))?;
            sleep(CLAIM_INTERVAL).await;
        }
    }

    async fn restore_into(&self, work: &PostgresInstance, report: impl Fn(&str)) -> Result<()> {
        let mut repository = Repository::new(work, &self.settings, self.stanza())?;
        repository.patience = self.repository.patience;
        let set_recovery =
            |recovery| UnfinishedRestore::update(&work.data, |it| it.recovery = recovery);
        let backup = match self.resumable_backup(work) {
            Some(backup) => {
                report(&format!("resuming the recovery of backup {}", backup.label));
                backup
            }
            None => {
                set_recovery(None)?;
                let backup = self.copy_first_usable_backup(&repository, work, &report).await?;
                remove_later_tablespaces(&work.data)?;
                backup
            }
        };
        set_recovery(Some(self.recovery_of(backup)))?;
        self.recover(&repository, work, &report).await
    }

    fn recovery_of(&self, backup: &Backup) -> Recovery {
        let has_target = self.purpose == Purpose::NewCluster;
        Recovery {
            stanza: self.stanza().into(),
            backup: backup.label.clone(),
            timeline: self.end.timeline,
            target: has_target.then_some((self.end.lsn, self.end.is_inclusive)),
        }
    }

    /// The backup whose interrupted recovery can be continued to this plan's target, if any.
    fn resumable_backup(&self, work: &PostgresInstance) -> Option<&Backup> {
        let record = UnfinishedRestore::load(&work.data);
        let earlier = record.recovery.as_ref()?;
        let is_kept =
            |location: &PathBuf| directories_in([location]).iter().any(|it| record.owns(it));
        let is_complete = tablespaces::used_by(&work.data).ok()?.iter().all(is_kept)
            && ["recovery.signal", "pg_wal"].iter().all(|name| work.data.join(name).exists());
        let backups = self.backups.iter().map(|listed| &listed.backup);
        backups.filter(|_| is_complete).find(|backup| {
            let wanted = self.recovery_of(backup);
            let is_on_the_way = earlier.target.is_some() == wanted.target.is_some()
                && earlier.target <= wanted.target;
            is_on_the_way && *earlier == Recovery { target: earlier.target, ..wanted }
        })
    }

    async fn copy_first_usable_backup(
        &self,
        repository: &Repository,
        work: &PostgresInstance,
        report: impl Fn(&str),
    ) -> Result<&Backup> {
        for backup in self.backups.iter().map(|listed| &listed.backup) {
            report(&format!("copying backup {}", backup.label));
            let copied = repository.retry(|| copy(repository, backup, work, &report)).await;
            let Err(why) = copied else { return Ok(backup) };
            report(&format!("WARNING: could not restore backup {}: {why:#}", backup.label));
            // There is no point in trying an older backup if the whole repository is unavailable.
            let info = repository.info().await?;
            ensure!(info.is_some(), "the stanza is no longer in the repository");
        }
        bail!("none of the backups for this target could be restored; see the warnings above")
    }

    async fn recover(
        &self,
        repository: &Repository,
        work: &PostgresInstance,
        report: impl Fn(&str),
    ) -> Result<()> {
        let cannot_prepare = || format!("could not prepare {}", work.data.display());
        self.write_configuration(work).with_context(cannot_prepare)?;
        revert_broken_parameters(work, &report).await.with_context(cannot_prepare)?;
        // The replay of `CREATE TABLESPACE` fails if its directory does not exist.
        for directory in &self.cluster.tablespaces {
            make_directory(directory)
                .with_context(|| format!("could not create {}", directory.display()))?;
        }

        let mut wanted = vec![
            ("restore_command", self.restore_command(repository)),
            ("recovery_target_timeline", self.end.timeline.0.to_string()),
        ];
        // A standby does not need a recovery target, because it replays the whole archive and then
        // streams the remaining WAL from the primary.
        if self.purpose == Purpose::NewCluster {
            wanted.push(("recovery_target_lsn", self.end.lsn.to_string()));
            wanted.push(("recovery_target_inclusive", self.end.is_inclusive.to_string()));
            if let Some(tail) = &self.tail {
                fetch_tail(repository, tail, work).await?;
            }
        }
        restore(work, self.purpose, &wanted, report).await.map(drop)
    }

    fn restore_command(&self, repository: &Repository) -> String {
        // PostgreSQL treats any exit code up to 125 as "file not found", but pgBackRest reports a
        // missing file only with exit code 1. Retry other failures, and then abort recovery with
        // 255. Also abort if this process has been killed, so that the next attempt can resume.
        // Asynchronous fetching is disabled because it can hang on the last segment.
        let get = |pauses: &str, exit_code: u8| {
            format!(
                "for pause in {pauses}; do sleep $pause; kill -0 {} || exit 255; \
                 pgbackrest --config={} --stanza={} --no-archive-async archive-get %f %p; \
                 case $? in 0) exit 0;; 1) exit 1;; esac; done; exit {exit_code}",
                std::process::id(),
                shell_word(repository.config.path()),
                self.stanza()
            )
        };
        if self.purpose == Purpose::Standby {
            return get(FETCH_PAUSES, 255);
        }
        // PostgreSQL reads ahead past the target. A damaged segment there must not abort recovery,
        // so it is reported as missing. The comparison skips the timeline in the segment's name.
        let target = segment_name(self.end.timeline, self.end.lsn, self.segment_bytes);
        format!(
            "name=%f; if [ \"${{name#????????}}\" \\> {} ]; then {}; fi; {}",
            &target[8..],
            get(READ_AHEAD_PAUSES, 1),
            get(FETCH_PAUSES, 255)
        )
    }

    fn write_configuration(&self, work: &PostgresInstance) -> io::Result<()> {
        // Apply the local parameters, because this host may have less memory than the original
        // host.
        let file = work.data.join(settings::FILE);
        let text =
            fs::read_to_string(&file).unwrap_or_default() + &settings::lines(&work.parameters);
        replace_file(&file, text.as_bytes())?;

        for file in ACCESS_FILES {
            let Some(rules) = self.cluster.access_file(file) else { continue };
            if file.own_rules(work).as_deref() != Some(rules) {
                replace_file(&work.data.join(file.name()), rules.as_bytes())?;
            }
            // Remove the last known good copy of the file, because it still contains the outdated
            // rules from the backup.
            remove_file(&file.copy(work))?;
        }
        Ok(())
    }
}

async fn copy(
    repository: &Repository,
    backup: &Backup,
    work: &PostgresInstance,
    report: impl Fn(&str),
) -> Result<()> {
    let cannot_prepare = || format!("could not prepare {}", work.data.display());
    // By default, pgBackRest rejects a backup that is not in the history of the newest timeline.
    let mut command = repository.command(&["restore", "--target-timeline=current"]);
    command.arg(format!("--set={}", backup.label)).current_dir(&work.data);
    // pgBackRest accepts `--delta` only if it finds one of these files.
    if ["backup.manifest", "PG_VERSION"].iter().any(|name| work.data.join(name).exists()) {
        command.arg("--delta");
    } else {
        remove_with_wal(work, &work.data).with_context(cannot_prepare)?;
        make_directory(&work.data).with_context(cannot_prepare)?;
    }
    if let Some(parent) = &work.wal_parent {
        let wal = own_directory_of(work, &work.data).unwrap_or_else(|| new_wal_directory(parent));
        command.arg(format!("--link-map=pg_wal={}", wal.display()));
    }

    let output = repository.run(command).await?;
    output.warnings.iter().for_each(|warning| report(&format!("WARNING: {warning}")));
    Ok(())
}

/// The directories that PostgreSQL has created in these tablespace locations.
fn directories_in<'a>(locations: impl IntoIterator<Item = &'a PathBuf>) -> Vec<PathBuf> {
    locations.into_iter().flat_map(|it| tablespaces::contents(it).unwrap_or_default()).collect()
}

/// Removes the tablespaces that an earlier attempt created and that this backup lacks. They hold
/// pages from a later time, which replay would keep.
fn remove_later_tablespaces(work: &Path) -> io::Result<()> {
    let used = directories_in(&tablespaces::used_by(work)?);
    let record = UnfinishedRestore::load(work);
    let mut later = record.own_directories().filter(|it| *it != work && !used.contains(it));
    later.try_for_each(fs::remove_dir_all)
}

/// The backup's `postgresql.conf` may contain a typo that the running cluster tolerated, or include
/// a file that is missing on this host. Reverting to the last known good copy fixes both problems,
/// because that copy has the included files inlined.
async fn revert_broken_parameters(
    work: &PostgresInstance,
    report: impl Fn(&str),
) -> io::Result<()> {
    for broken in user_files::check(work).await? {
        if broken.file.has_parameters()
            && let Some(warning) = user_files::revert(work, broken.file)?
        {
            report(&format!("WARNING: {warning}\nDETAIL: {}", broken.to_diagnostic().reveal()));
        }
    }
    user_files::include_for_start_by_hand(work);
    Ok(())
}

/// Downloads the incomplete last segment to `pg_wal`, where PostgreSQL looks for segments that
/// `restore_command` cannot find.
async fn fetch_tail(repository: &Repository, path: &str, work: &PostgresInstance) -> Result<()> {
    let name = path.rsplit('/').next().unwrap_or(path).trim_end_matches(TAIL_SUFFIX);
    let downloaded = repository.download(path).await;
    let mut tail = downloaded.with_context(|| format!("could not read {path}"))?;
    std::io::copy(&mut tail, &mut fs::File::create(work.data.join("pg_wal").join(name))?)?;
    Ok(())
}
