//! Restores a backup. pgBackRest chooses and copies the backup, and PostgreSQL decides where
//! recovery stops, just as they would without us.
//!
//! The restore is staged next to the data directory, so that a failure never leaves a partial
//! database in the data directory itself. The next attempt uses `pgbackrest restore --delta`, which
//! copies only the files that differ from the backup.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, anyhow, bail, ensure};
use itertools::Itertools;
use pg_replica_protocol::diagnostic::ToDiagnostic;
use pg_replica_protocol::ids::{SystemId, Timeline};
use tokio::time::sleep;

use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::configuration::user_files;
use crate::postgres::data_directory::restore::{Purpose, Recovered, RecoverySettings, recover};
use crate::postgres::data_directory::staging::{self, Staging};
use crate::postgres::data_directory::tablespaces;
use crate::postgres::directory_state::{
    DirectoryState, StagedWork, UnfinishedRestore, staging_directory,
};
use crate::postgres::files::{
    is_empty, make_directory, remove_directory, remove_file, replace_file, volatile,
};
use crate::postgres::process::server_log;
use crate::postgres::wal::archive::start_of;
use crate::postgres::wal::control_file::ControlFile;

use super::remaining_wal::TAIL_SUFFIX;
use super::repository::{Patience, Repository, StanzaInfo};
use super::saved_cluster::{ACCESS_FILES, SavedState};
use super::stanzas::{self, StanzaSummary};

/// The pauses in seconds before the attempts to fetch a WAL file.
const FETCH_PAUSES: &str = "0 0 1 2 4 8";
/// How often a running restore records that it is still active.
const ACTIVITY_INTERVAL: Duration = Duration::from_secs(1);
/// pgBackRest may create a tablespace's directory at any moment, so its activity is recorded ahead.
const COPY_AHEAD: Duration = Duration::from_secs(2);
const SEGMENT_NAME_LENGTH: usize = 24;

/// What the operator wants to restore.
#[derive(Clone, Debug)]
pub struct RestoreRequest {
    /// The `backup.*` settings needed to access the repository.
    pub settings: BTreeMap<String, String>,
    /// The stanza to restore. May be omitted if the repository contains only one.
    pub stanza: Option<String>,
    /// The stanza to take the access rules from. Defaults to the newest rules.
    pub access_from: Option<String>,
    /// The options for `pgbackrest restore`, including the recovery target.
    pub options: Vec<String>,
    /// What the restored directory is for.
    pub purpose: Purpose,
    /// Whether a restore without a target may end before the archive does.
    pub accepts_data_loss: bool,
}

/// A restore that has not started yet.
pub struct Restore {
    /// The settings, access rules and members to install.
    pub saved: SavedState,
    request: RestoreRequest,
    repository: Repository,
    info: StanzaInfo,
}

/// A recovered database that is not yet in the data directory.
pub struct StagedRestore {
    /// States the backup, the timeline and the last replayed commit.
    pub summary: String,
    state: DirectoryState,
    staging: Staging,
}

impl Restore {
    /// Opens the stanza and reads the saved state, without changing anything.
    pub async fn open(host: &PostgresInstance, request: RestoreRequest) -> Result<Self> {
        let stanza = match &request.stanza {
            Some(stanza) => stanza.clone(),
            None => stanzas::only_stanza(&request.settings).await?,
        };
        let repository = stanzas::open(&request.settings, &stanza)?;
        let info = repository.info().await.map_err(|why| {
            anyhow!(
                "{why:#}\nHINT: If the stanza is encrypted, use --from with a settings file that \
                 contains its backup.cipher_pass. Otherwise, omit that setting."
            )
        })?;
        let Some(info) = info else {
            bail!(
                "stanza \"{stanza}\" is missing from the repository, or has lost its info \
                 files\nHINT: Make sure that the repository is mounted, and list its stanzas with \
                 `pg_replica restore --list`."
            );
        };
        let access_from = request.access_from.as_deref();
        let saved = SavedState::read(&request.settings, &stanza, access_from, host).await?;
        Ok(Self { saved, request, repository, info })
    }

    /// The name of the stanza to restore from.
    #[must_use]
    pub fn stanza(&self) -> &str {
        &self.repository.stanza
    }

    /// What the restored directory is for.
    #[must_use]
    pub fn purpose(&self) -> Purpose {
        self.request.purpose
    }

    /// The system identifier of the database in the stanza.
    #[must_use]
    pub fn system_id(&self) -> Option<SystemId> {
        self.info.system_id
    }

    /// The stanzas with backups that clusters of the same name have started since this one.
    ///
    /// The times of the backups cannot tell. If a restored cluster runs next to the original for a
    /// while, the original's last backup may well be the later one.
    pub async fn newer_stanzas(&self) -> Result<Vec<StanzaSummary>> {
        let mut names = self.repository.related_stanzas().await?;
        names.retain(|name| !self.saved.cluster.earlier_stanzas.contains(name));
        stanzas::summarize(&self.request.settings, names).await
    }

    /// The pgBackRest command, without the options that depend on this host.
    #[must_use]
    pub fn command(&self) -> String {
        let quoted = |word: &String| match word.contains(' ') {
            true => format!(" '{word}'"),
            false => format!(" {word}"),
        };
        let options = self.request.options.iter().map(quoted).join("");
        format!("pgbackrest restore --stanza={}{options}", self.stanza())
    }

    /// The output of `pgbackrest info`.
    pub async fn describe_backups(&self) -> Result<String> {
        self.repository.run_short(&["info"]).await
    }

    /// Lists the directories that already contain another database. They must be moved out of the
    /// way before the restore.
    #[must_use]
    pub fn occupied_directories(&self, instance: &PostgresInstance) -> Vec<PathBuf> {
        let mut occupied = Vec::new();
        if !is_empty(&instance.data).unwrap_or(false) {
            occupied.push(instance.data.clone());
        }
        let leftovers = leftovers(&instance.data).unwrap_or_default();
        for tablespace in self.tablespaces().into_iter().flatten() {
            let contents = tablespaces::contents(tablespace).unwrap_or(vec![tablespace.clone()]);
            occupied.extend(contents.into_iter().filter(|it| !leftovers.contains(it)));
        }
        occupied
    }

    /// Every location that the restore may write a tablespace to, or `None` if only pgBackRest
    /// knows them. Without `--delta`, pgBackRest itself refuses to overwrite a tablespace.
    fn tablespaces(&self) -> Option<&BTreeSet<PathBuf>> {
        let is_mapped = self.request.options.iter().any(|it| it.starts_with("--tablespace-map"));
        let is_known = self.saved.unreadable.is_none() && !is_mapped;
        is_known.then_some(&self.saved.cluster.tablespaces)
    }

    /// Copies and recovers the backup in a directory next to the data directory. The caller must
    /// have checked [`Self::occupied_directories`].
    pub async fn stage(
        &self,
        instance: &PostgresInstance,
        report: impl Fn(&str),
    ) -> Result<StagedRestore> {
        instance.disks.check().map_err(anyhow::Error::msg)?;
        let major = self.info.major;
        let installation = instance.installation.of_version(major);
        let installation =
            installation.with_context(|| format!("the backup requires PostgreSQL {major}"))?;
        instance.installation.change_to(&installation);
        instance.prepare().context("could not prepare this host for the restore")?;
        let staging = Staging::claim(instance).await?;
        let mut staged = PostgresInstance { data: staging.path(), ..instance.clone() };
        self.saved.cluster.add_recovery_parameters(&mut staged.parameters);
        let work = self.resume_or_begin(&instance.data, &staging).await;
        let work = work.with_context(|| format!("could not prepare {}", staged.data.display()))?;

        match self.restore_into(&instance.data, &staged, (&staging, &work), report).await {
            Ok((summary, state)) => Ok(StagedRestore { summary, state, staging }),
            Err(why) => {
                bail!(
                    "{why:#}\nThe unfinished work is kept in {}. Running the restore again \
                     resumes it.",
                    staged.data.display()
                )
            }
        }
    }

    /// Leaves either an empty staging directory, or one in which `--delta` works and is safe.
    async fn resume_or_begin(&self, data: &Path, staging: &Staging) -> io::Result<StagedWork> {
        let locations = self.tablespaces().cloned().unwrap_or_default();
        let Some(mut work) = self.resumable_work(data)? else {
            staging.discard().await?;
            let work = StagedWork { tablespaces: locations, ..StagedWork::default() };
            return staging.begin(self.active_for(COPY_AHEAD, work));
        };
        // This attempt may remove the links to tablespaces that an earlier one has created.
        work.tablespaces.extend(staging::tablespaces_of(data, &work)?);
        work.tablespaces.extend(locations);
        let work = self.active_for(COPY_AHEAD, work);
        staging.record(work.clone())?;
        volatile::remove_file(&staging.path().join("postmaster.pid"))?;
        Ok(work)
    }

    fn resumable_work(&self, data: &Path) -> io::Result<Option<StagedWork>> {
        let Some(work) = StagedWork::read(data)? else { return Ok(None) };
        let Some(earlier) = &work.restore else { return Ok(None) };
        // pgBackRest accepts `--delta` only if it finds one of these files.
        let staged = staging_directory(data);
        let has_files = ["backup.manifest", "PG_VERSION"].iter().any(|it| staged.join(it).exists());
        // `--delta` overwrites whatever is in a tablespace, and other options may select others.
        let knows_tablespaces = self.tablespaces().is_some() || earlier.command == self.command();
        let present = directories_in(&staging::tablespaces_of(data, &work)?)?;
        let owns_tablespaces = present == staging::own_directories(data, &work)?;
        Ok((has_files && knows_tablespaces && owns_tablespaces).then_some(work))
    }

    fn active_for(&self, span: Duration, work: StagedWork) -> StagedWork {
        let active_until = SystemTime::now() + span;
        StagedWork {
            restore: Some(UnfinishedRestore { command: self.command(), active_until }),
            ..work
        }
    }

    /// Runs a step that may change tablespaces, and records until when it has done so.
    async fn while_active<T>(
        &self,
        (staging, work): (&Staging, &StagedWork),
        ahead: Duration,
        step: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let record = |span| staging.record(self.active_for(span, work.clone()));
        let keep_recording = async {
            loop {
                sleep(ACTIVITY_INTERVAL).await;
                if let Err(why) = record(ahead) {
                    return why;
                }
            }
        };
        let result = tokio::select! {
            result = step => result,
            why = keep_recording => Err(why.into()),
        };
        let recorded = record(Duration::ZERO);
        result.and_then(|value| Ok(recorded.map(|()| value)?))
    }

    /// Returns the summary, and the state of the recovered directory.
    async fn restore_into(
        &self,
        data: &Path,
        staged: &PostgresInstance,
        (staging, work): (&Staging, &StagedWork),
        report: impl Fn(&str),
    ) -> Result<(String, DirectoryState)> {
        let mut repository = Repository::new(staged, &self.request.settings, self.stanza())?;
        repository.patience = Patience::Long;
        let copy = self.copy(&repository, staged, work.wal_directory.as_deref(), &report);
        let label = self.while_active((staging, work), COPY_AHEAD, copy).await?;
        // Read these first, because their file may be reverted.
        let mut settings = RecoverySettings::read(staged);
        settings.set("restore_command", self.restore_command(settings.get("restore_command")));
        self.prepare_recovery(data, staged, &report)
            .await
            .with_context(|| format!("could not prepare {}", staged.data.display()))?;

        // List the archive before the recovery, because a running cluster keeps adding to it.
        let newest = newest_wal_file(&repository, chosen_timeline(staged, &settings).await?).await;
        let log_position = server_log::length(staged);
        let recovery = recover(staged, self.request.purpose, &settings, log_position, &report);
        let recovered = self.while_active((staging, work), Duration::ZERO, recovery).await?;
        if self.request.purpose == Purpose::NewCluster
            && !settings.has_target()
            && let Err(why) = newest.and_then(|newest| check_end(&recovered, newest.as_deref()))
        {
            ensure!(
                self.request.accepts_data_loss,
                "{why:#}\nDETAIL: Restored backup {label} {recovered}.\nHINT: Repair the \
                 repository, or choose another backup or timeline. To do without the later WAL, \
                 add --accept-data-loss."
            );
            report(&format!("WARNING: {why:#}"));
        }
        Ok((format!("Restored backup {label} {recovered}."), recovered.state))
    }

    /// Runs `pgbackrest restore`, and returns the label of the backup that it chose.
    async fn copy(
        &self,
        repository: &Repository,
        staged: &PostgresInstance,
        wal_directory: Option<&Path>,
        report: impl Fn(&str),
    ) -> Result<String> {
        let options = &self.request.options;
        let mut command = repository.command(&["restore"]);
        // pgBackRest refuses a second `--pg1-path`, which would direct `--delta` at other data.
        command.arg(format!("--pg1-path={}", staged.data.display()));
        command.args(options).current_dir(&staged.data);
        if !is_empty(&staged.data)? && !options.iter().any(|it| it == "--delta") {
            command.arg("--delta");
        }
        if let Some(wal) = wal_directory {
            command.arg(format!("--link-map=pg_wal={}", wal.display()));
        }

        let mut label = None;
        let show = |line: &str| {
            if let Some((_, rest)) = line.split_once("restore backup set ") {
                label = rest.split(',').next().map(str::to_owned);
            }
            report(line);
        };
        repository.run_and_show(command, show).await?;
        Ok(label.unwrap_or("(not logged by pgBackRest)".into()))
    }

    async fn prepare_recovery(
        &self,
        data: &Path,
        staged: &PostgresInstance,
        report: impl Fn(&str),
    ) -> io::Result<()> {
        remove_later_tablespaces(data)?;
        // The replay of `CREATE TABLESPACE` fails if its directory does not exist. That matters
        // only if the WAL contains such a record.
        for directory in self.tablespaces().into_iter().flatten() {
            if let Err(why) = make_directory(directory) {
                report(&format!("WARNING: could not create {}: {why}", directory.display()));
            }
        }
        for file in ACCESS_FILES {
            let Some(rules) = self.saved.cluster.access_file(file) else { continue };
            if file.own_rules(staged).as_deref() != Some(rules) {
                replace_file(&staged.data.join(file.name()), rules.as_bytes())?;
            }
            // Remove the last known good copy of the file, because it still contains the outdated
            // rules from the backup.
            remove_file(&file.copy(staged))?;
        }
        revert_broken_parameters(staged, report).await
    }

    /// Wraps the `restore_command` that pgBackRest has written, which exits with 1 only if a file
    /// is missing. PostgreSQL would take any other failure for a missing file too, so those are
    /// retried. Recovery is aborted if this process has been killed.
    fn restore_command(&self, command: &str) -> String {
        if command.is_empty() {
            return String::new();
        }
        let fetch = |command: &str| {
            format!(
                "for pause in {FETCH_PAUSES}; do sleep $pause; kill -0 {} || exit 255; \
                 ({command}); code=$?; [ $code -gt 1 ] || break; done",
                std::process::id()
            )
        };
        match self.request.purpose {
            Purpose::NewCluster => {
                let tail = fetch(&command.replace("%f", &format!("%f{TAIL_SUFFIX}")));
                format!("{}; if [ $code = 1 ]; then {tail}; fi; exit $code", fetch(command))
            }
            // A standby streams the remaining WAL from the primary.
            Purpose::Standby => format!("{}; exit $code", fetch(command)),
        }
    }
}

impl StagedRestore {
    /// Moves the database into the data directory.
    pub async fn install(self) -> Result<()> {
        Ok(self.staging.install(self.state, None).await?)
    }
}

/// The timeline that recovery will follow, or `None` if it looks for the newest one.
async fn chosen_timeline(
    staged: &PostgresInstance,
    settings: &RecoverySettings,
) -> Result<Option<Timeline>> {
    Ok(match settings.get("recovery_target_timeline") {
        "current" => Some(ControlFile::read(staged).await?.checkpoint_timeline),
        other => other.parse().ok().map(Timeline),
    })
}

/// The name of the last WAL file in the archive, leaving out the timelines after `limit`.
async fn newest_wal_file(
    repository: &Repository,
    limit: Option<Timeline>,
) -> Result<Option<String>> {
    let cannot_list = "could not check whether recovery has reached the end of the archive";
    let archive = repository.archive_directory().await.context(cannot_list)?;
    let archive = archive.context(cannot_list)?;
    // Each directory is named after the first 16 digits of its segments.
    let mut directories = repository.names_in(&archive).await.context(cannot_list)?;
    directories.retain(|name| name.len() == 16 && is_hexadecimal(name));
    directories.retain(|name| limit.is_none_or(|limit| timeline_of(name) <= limit));
    for directory in directories.iter().sorted().rev() {
        let files = repository.names_in(&format!("{archive}/{directory}")).await;
        let is_wal = |name: &String| {
            name.get(..SEGMENT_NAME_LENGTH).is_some_and(is_hexadecimal) && !name.ends_with(".tmp")
        };
        if let Some(newest) = files.context(cannot_list)?.into_iter().filter(is_wal).max() {
            return Ok(Some(newest));
        }
    }
    Ok(None)
}

fn is_hexadecimal(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn timeline_of(name: &str) -> Timeline {
    Timeline(u32::from_str_radix(&name[..8], 16).unwrap_or_default())
}

/// Without a target, PostgreSQL takes the first segment that it cannot fetch for the end of the
/// archive. Likewise, it never finds the timelines after a missing history file.
fn check_end(recovered: &Recovered, newest: Option<&str>) -> Result<()> {
    let Some(newest) = newest else { return Ok(()) };
    let start = start_of(&newest[..SEGMENT_NAME_LENGTH], recovered.segment_bytes);
    ensure!(
        timeline_of(newest) <= recovered.target_timeline && start < Some(recovered.end),
        "recovery ended at {}, but the archive holds later WAL, up to {}",
        recovered.end,
        newest.split('-').next().unwrap_or(newest)
    );
    Ok(())
}

/// The directories that PostgreSQL has created in these tablespace locations.
fn directories_in(locations: &[PathBuf]) -> io::Result<Vec<PathBuf>> {
    locations.iter().map(|location| tablespaces::contents(location)).flatten_ok().collect()
}

/// The tablespace directories that an unfinished restore or base backup has created.
fn leftovers(data: &Path) -> io::Result<Vec<PathBuf>> {
    StagedWork::read(data)?.map_or(Ok(Vec::new()), |staged| staging::own_directories(data, &staged))
}

/// Removes the tablespaces that an earlier attempt created and that this backup lacks. They hold
/// pages from a later time, which replay would keep.
fn remove_later_tablespaces(data: &Path) -> io::Result<()> {
    let used = directories_in(&tablespaces::used_by(&staging_directory(data))?)?;
    let mut later = leftovers(data)?.into_iter().filter(|it| !used.contains(it));
    later.try_for_each(|directory| remove_directory(&directory))
}

/// The backup's `postgresql.conf` may contain a typo that the running cluster tolerated, or include
/// a file that is missing on this host. Reverting to the last known good copy fixes both problems,
/// because that copy has the included files inlined.
async fn revert_broken_parameters(
    staged: &PostgresInstance,
    report: impl Fn(&str),
) -> io::Result<()> {
    for broken in user_files::check(staged).await? {
        if broken.file.has_parameters()
            && let Some(warning) = user_files::revert(staged, broken.file)?
        {
            report(&format!("WARNING: {warning}\nDETAIL: {}", broken.to_diagnostic().reveal()));
        }
    }
    user_files::include_for_start_by_hand(staged);
    Ok(())
}

#[cfg(test)]
mod tests {
    use pg_replica_protocol::ids::Lsn;

    use super::*;

    #[test]
    fn recovery_has_to_reach_the_newest_file_in_the_archive() {
        let reaches = |timeline: u32, end: u64, newest: &str| {
            let recovered = Recovered {
                timeline: Timeline(1),
                target_timeline: Timeline(timeline),
                end: Lsn(end),
                segment_bytes: 16 << 20,
                last_commit: None,
                state: DirectoryState::Ready,
            };
            check_end(&recovered, Some(newest)).is_ok()
        };
        assert!(reaches(1, 6 << 24, "000000010000000000000005-checksum.gz"));
        assert!(reaches(1, (5 << 24) + 900, "000000010000000000000005.tail"));
        assert!(!reaches(1, 5 << 24, "000000010000000000000005-checksum.gz"), "it is damaged");
        assert!(!reaches(1, 9 << 24, "000000020000000000000005-checksum.gz"), "no history file");
        assert!(!reaches(2, 3 << 24, "000000010000000000000005-checksum.gz"), "a gap");
    }
}
