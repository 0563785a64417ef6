//! Carries out a [`RestorePlan`]. All work is done in a directory beside the data directory, so a
//! restore that fails or is interrupted leaves no database behind.

use std::process::Stdio;
use std::{fs, io};

use anyhow::{Context, Result, anyhow, bail, ensure};
use pg_replica_protocol::diagnostic::ToDiagnostic;

use crate::guard::kill_postgres;
use crate::postgres::configuration::instance::{PostgresInstance, make_directory, shell_word};
use crate::postgres::configuration::{settings, user_files};
use crate::postgres::data_directory::move_into_place;
use crate::postgres::data_directory::restore::{Purpose, restore};
use crate::postgres::data_directory::wal_directory::{new_wal_directory, remove_with_wal};
use crate::postgres::files::{remove_file, replace_file};
use crate::postgres::wal::completeness;

use super::catalog::TAIL_SUFFIX;
use super::plan::{RestorePlan, tablespace_leftovers};
use super::repository::{Backup, Repository};
use super::saved_cluster::ACCESS_FILES;

impl RestorePlan {
    /// Fills the data directory. The caller has checked [`Self::occupied_directories`].
    pub async fn run(&self, instance: &PostgresInstance, report: impl Fn(&str)) -> Result<()> {
        let installation = instance.installation.of_version(self.major);
        instance.installation.change_to(&installation?);
        instance.prepare().context("cannot prepare this host")?;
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
            .with_context(|| format!("cannot create {}", instance.data.display()))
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
            // An older backup does not help if the whole repository is unavailable.
            ensure!(repository.info().await?.is_some(), "the repository has disappeared");
        }
        bail!(
            "none of the backups that lead to the target could be restored\n\
             HINT: The warnings above say why. `pg_replica restore --check` looks for damage."
        )
    }

    async fn recover(
        &self,
        repository: &Repository,
        work: &PostgresInstance,
        report: impl Fn(&str),
    ) -> Result<()> {
        let cannot_prepare = || format!("cannot prepare {}", work.data.display());
        self.write_configuration(work).with_context(cannot_prepare)?;
        revert_broken_parameters(work, &report).await.with_context(cannot_prepare)?;
        // The replay of `CREATE TABLESPACE` fails if its directory does not exist.
        for directory in &self.cluster.tablespaces {
            make_directory(directory)
                .with_context(|| format!("cannot create {}", directory.display()))?;
        }

        let mut wanted = vec![
            ("restore_command", self.restore_command(repository)),
            ("recovery_target_timeline", self.end.timeline.0.to_string()),
        ];
        // A standby replays all of the archive, and gets the rest from the primary.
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
        // PostgreSQL takes each exit code up to 125 for a missing file, and only 1 means that.
        let get = format!(
            "pgbackrest --config={} --stanza={} archive-get %f %p || exit $(($? == 1 ? 1 : 255))",
            shell_word(repository.config.path()),
            self.stanza()
        );
        if self.purpose == Purpose::Standby {
            return get;
        }
        // PostgreSQL reads ahead, and a damaged file beyond the target must not end the recovery.
        let (_timeline, number) = self.first_unusable_segment.split_at(8);
        format!("case %f in *{number}) exit 1;; esac; {get}")
    }

    fn write_configuration(&self, work: &PostgresInstance) -> io::Result<()> {
        // This host may have less memory than the one that made the backup.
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
            // The last good version is also from the time of the backup.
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
    prepared.with_context(|| format!("cannot prepare {}", work.data.display()))?;
    // By default, pgBackRest refuses a backup that the newest timeline has abandoned.
    let mut command = repository.command(&["restore", "--target-timeline=current"]);
    command.arg(format!("--set={}", backup.label));
    let wal = work.wal_parent.as_deref().map(new_wal_directory);
    command.args(wal.iter().map(|directory| format!("--link-map=pg_wal={}", directory.display())));
    let copied = repository.run(command).await;
    let output = copied.inspect_err(|_| drop(wal.map(fs::remove_dir_all)))?;
    output.warnings.iter().for_each(|warning| report(&format!("WARNING: {warning}")));
    Ok(())
}

/// The backup's `postgresql.conf` may have a typo, which the running cluster has tolerated, or may
/// include a file that this host does not have. The last good version has its includes expanded.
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

/// PostgreSQL looks in `pg_wal` for a segment that `restore_command` does not find.
async fn fetch_tail(repository: &Repository, path: &str, work: &PostgresInstance) -> Result<()> {
    let name = path.rsplit('/').next().unwrap_or(path).trim_end_matches(TAIL_SUFFIX);
    let file = fs::File::create(work.data.join("pg_wal").join(name))?;
    let mut command = repository.command(&["repo-get", path]);
    let status = command.stdout(Stdio::from(file)).kill_on_drop(true).status().await?;
    ensure!(status.success(), "cannot read {path} from the repository");
    Ok(())
}

fn remove_leftovers(work: &PostgresInstance) -> io::Result<()> {
    kill_postgres(&work.data);
    tablespace_leftovers(&work.data).iter().try_for_each(fs::remove_dir_all)?;
    remove_with_wal(work, &work.data)
}
