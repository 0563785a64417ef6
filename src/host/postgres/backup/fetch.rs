//! Executes a [`RestorePlan`]. The restore is staged next to the data directory, so that a failed
//! or interrupted restore never leaves a partial database in the data directory itself.

use std::process::Stdio;
use std::{fs, io};

use anyhow::{Context, Result, bail, ensure};
use pg_replica_protocol::diagnostic::ToDiagnostic;

use crate::postgres::configuration::instance::{PostgresInstance, make_directory, shell_word};
use crate::postgres::configuration::{settings, user_files};
use crate::postgres::data_directory::move_into_place;
use crate::postgres::data_directory::restore::{Purpose, restore};
use crate::postgres::data_directory::wal_directory::{new_wal_directory, remove_with_wal};
use crate::postgres::files::{remove_file, replace_file};
use crate::postgres::process::kill::{KillReason, kill_server_blocking};
use crate::postgres::wal::completeness;

use super::catalog::TAIL_SUFFIX;
use super::plan::{RestorePlan, tablespace_leftovers};
use super::repository::{Backup, Repository};
use super::saved_cluster::ACCESS_FILES;

impl RestorePlan {
    /// Restores the data directory. The caller must have checked [`Self::occupied_directories`].
    pub async fn run(&self, instance: &PostgresInstance, report: impl Fn(&str)) -> Result<()> {
        let installation = instance.installation.of_version(self.major);
        instance.installation.change_to(&installation?);
        instance.prepare().context("could not prepare this host for the restore")?;
        let work = PostgresInstance { data: Self::work_directory(instance), ..instance.clone() };
        let repository = Repository::new(&work, &self.settings, self.stanza())?;
        let restored = async {
            self.copy_first_intact_backup(&repository, &work, &report).await?;
            self.recover(&repository, &work, &report).await
        };
        restored.await.inspect_err(|_| drop(remove_leftovers(&work)))?;
        completeness::set_restored(&instance.data)
            .and_then(|()| completeness::set_complete(&work.data))
            .and_then(|()| move_into_place(&work.data, &instance.data))
            .with_context(|| format!("could not create {}", instance.data.display()))
    }

    async fn copy_first_intact_backup(
        &self,
        repository: &Repository,
        work: &PostgresInstance,
        report: impl Fn(&str),
    ) -> Result<()> {
        for backup in self.backups.iter().map(|listed| &listed.backup) {
            report(&format!("copying backup {}", backup.label));
            let Err(why) = copy(repository, backup, work, &report).await else { return Ok(()) };
            report(&format!("WARNING: could not restore backup {}: {why:#}", backup.label));
            // There is no point in trying an older backup if the whole repository is unavailable.
            ensure!(
                repository.info().await?.is_some(),
                "the stanza is no longer in the repository"
            );
        }
        bail!(
            "none of the backups for this target could be restored\nHINT: See the warnings above, \
             and run `pg_replica restore --check` to look for damage."
        )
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
        // missing file only with exit code 1. Map other failures to 255, so that they abort
        // recovery.
        let get = format!(
            "pgbackrest --config={} --stanza={} archive-get %f %p || exit $(($? == 1 ? 1 : 255))",
            shell_word(repository.config.path()),
            self.stanza()
        );
        if self.purpose == Purpose::Standby {
            return get;
        }
        // PostgreSQL may read ahead past the target. Report the first unusable segment as missing,
        // so that it cannot abort recovery.
        let (_timeline, number) = self.first_unusable_segment.split_at(8);
        format!("case %f in *{number}) exit 1;; esac; {get}")
    }

    fn write_configuration(&self, work: &PostgresInstance) -> io::Result<()> {
        // Apply the local parameters, because this host may have less memory than the original
        // host.
        let file = work.data.join(settings::FILE);
        let mut text = fs::read_to_string(&file).unwrap_or_default();
        for (name, value) in &work.parameters {
            text += &format!("{name} = {}\n", settings::quoted(value));
        }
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
    let prepared = remove_leftovers(work).and_then(|()| make_directory(&work.data));
    prepared.with_context(|| format!("could not prepare {}", work.data.display()))?;
    // By default, pgBackRest rejects a backup that is not in the history of the newest timeline.
    let mut command = repository.command(&["restore", "--target-timeline=current"]);
    command.arg(format!("--set={}", backup.label));
    let wal = work.wal_parent.as_deref().map(new_wal_directory);
    command.args(wal.iter().map(|directory| format!("--link-map=pg_wal={}", directory.display())));
    let copied = repository.run(command).await;
    let output = copied.inspect_err(|_| drop(wal.map(fs::remove_dir_all)))?;
    output.warnings.iter().for_each(|warning| report(&format!("WARNING: {warning}")));
    Ok(())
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
    let file = fs::File::create(work.data.join("pg_wal").join(name))?;
    let mut command = repository.command(&["repo-get", path]);
    let status = command.stdout(Stdio::from(file)).kill_on_drop(true).status().await?;
    ensure!(status.success(), "could not read {path} from the repository");
    Ok(())
}

fn remove_leftovers(work: &PostgresInstance) -> io::Result<()> {
    kill_server_blocking(&work.data, KillReason::LeftoverTemporaryServer);
    tablespace_leftovers(&work.data).iter().try_for_each(fs::remove_dir_all)?;
    remove_with_wal(work, &work.data)
}
