//! Checks the repository against the primary's timeline history and WAL.
//!
//! S3 charges for every request, so a routine check looks only at the newest WAL and at the list of
//! backups. The rest comes from the last [`StanzaSurvey`], which lists every file in the stanza.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use itertools::Itertools;
use pg_replica_node::api::{RequestEnd, Snapshot, WaitUntil};
use pg_replica_protocol::backup::RecoveryWindow;
use pg_replica_protocol::control::{ClusterRequest, Credential};
use pg_replica_protocol::diagnostic::Diagnostic;
use pg_replica_protocol::ids::{Lsn, Timeline, UnixTime};
use tokio::time::Instant;

use crate::postgres::backup::archive_map::ArchiveMap;
use crate::postgres::backup::catalog::{Catalog, CompleteUntil, Fingerprints, now};
use crate::postgres::backup::inventory::{Integrity, Inventory, ListedBackup};
use crate::postgres::backup::remaining_wal::read_until_first_commit;
use crate::postgres::backup::repository::{Backup, Repository, StanzaInfo};
use crate::postgres::backup::saved_cluster::{CurrentCluster, SavedCluster};
use crate::postgres::backup::tasks::{describe, holds_lease};
use crate::postgres::files::blocking;
use crate::postgres::wal::archive;
use crate::postgres::wal::control_file::ControlFile;
use crate::postgres::wal::records::{SegmentState, Timestamp};
use crate::postgres::wal::timeline_history::{TimelineHistory, history_file};

use super::Scheduler;
use super::jobs::{Job, expire};

/// Safety margin for commits that do not appear in the primary's WAL. A session may have taken its
/// commit timestamp without having written the record yet. A successor may also have acknowledged
/// commits before this primary's lease expired.
const UNSEEN_COMMITS: i64 = 3 * Timestamp::SECOND;

/// How often the whole stanza is listed if nothing unusual happens.
const SURVEY_INTERVAL: Duration = Duration::from_hours(4);

/// The contents of the stanza. Routine checks add the newly archived WAL.
pub(super) struct StanzaSurvey {
    taken_at: Instant,
    settings: BTreeMap<String, String>,
    /// The listing of the stanza's backup directory. It changes when a backup is added or removed.
    backup_directory: String,
    fingerprints: Fingerprints,
    inventory: Inventory,
    /// How far the primary had archived its WAL when `inventory` was last updated.
    archived_to: Lsn,
    /// The contents of `pg_replica.json`, if known.
    saved: Option<SavedCluster>,
}

pub(super) struct CheckResult {
    pub(super) repository: Repository,
    pub(super) window: Option<RecoveryWindow>,
    pub(super) problem: Option<Diagnostic>,
    pub(super) warnings: Vec<String>,
    pub(super) due_verification: Option<Job>,
    pub(super) is_backup_due: bool,
    pub(super) last_backup_at: Option<UnixTime>,
    needs_full_backup: bool,
}

impl CheckResult {
    pub(super) fn backup_job(&self, wants_full: bool) -> Job {
        Job::Backup { is_full: wants_full || self.needs_full_backup }
    }
}

/// The primary's own view of its archiving progress.
struct PrimaryWal {
    history: TimelineHistory,
    segment_bytes: u64,
    archived_to: Lsn,
    complete_until: Option<CompleteUntil>,
}

impl Scheduler<'_> {
    pub(super) async fn check(&mut self) -> Result<CheckResult> {
        let began = now();
        let seen = self.board.snapshot();
        let repository = Repository::of_cluster(self.tasks.instance(), &seen.control)?;
        // Read the primary's progress before listing the repository, so that the listing includes
        // every file that the primary has reported as archived.
        let primary = self.read_primary_wal(&seen).await?;
        let updated = match self.survey.take() {
            Some(survey) => survey.updated(&repository, &seen, &primary).await?,
            None => None,
        };
        let is_routine = updated.is_some();
        let mut survey = match updated {
            Some(survey) => survey,
            None => self.take_survey(&repository, &seen, &primary).await?,
        };
        // If saving fails, report the error later. The repository may be full, in which case we
        // still need to expire old backups.
        let current = self.tasks.current_cluster_with_locales(&self.board.snapshot()).await?;
        let mut failures = Vec::from_iter(survey.save(&repository, &current).await.err());
        ensure!(
            !waits_for_restart(&seen),
            "archiving requires a restart; run `pg_replica restart --pending`"
        );

        self.update_catalog(&repository, &mut survey.inventory, &primary).await?;
        if !is_routine && self.job.is_none() && holds_lease(&self.board.snapshot()) {
            match expire(&repository, &survey.inventory.backups).await {
                Ok(false) => {}
                Ok(true) => return Box::pin(self.check()).await,
                Err(why) => failures.push(why.context("could not expire old backups")),
            }
        }
        failures.extend(self.store_catalog(&repository).await.err());
        if !is_routine || !failures.is_empty() {
            repository.ensure_stanza_is_present().await?;
        }

        let lossy_timelines = current.merged_with(survey.saved.as_ref()).lossy_timelines;
        let catalog = self.catalog.get_or_insert_default();
        let mut result = judge(repository, catalog, &survey, &lossy_timelines, &primary, began);
        let may_back_up = self.job.is_none() && Instant::now() >= self.next_job_at;
        if is_routine && result.is_backup_due && may_back_up {
            // An incremental backup must not build on files that have been lost since the survey.
            return Box::pin(self.check()).await;
        }
        result.problem = failures.last().map(describe).or(result.problem);
        self.survey = failures.is_empty().then_some(survey);
        Ok(result)
    }

    async fn take_survey(
        &mut self,
        repository: &Repository,
        seen: &Snapshot,
        primary: &PrimaryWal,
    ) -> Result<StanzaSurvey> {
        let backup_directory = list_backup_directory(repository).await?;
        let info = self.find_stanza(repository, seen).await?;
        if self.catalog.is_none() {
            self.stored_catalog = Catalog::load(repository).await?;
        }
        let catalog = self.catalog.get_or_insert_with(|| self.stored_catalog.clone());
        let fingerprints = repository.fingerprints(&info.backups).await?;
        let backups = catalog.assess(&info.backups, &fingerprints);
        Ok(StanzaSurvey {
            taken_at: Instant::now(),
            settings: seen.control.settings.backup.clone(),
            backup_directory,
            fingerprints,
            inventory: Inventory::read(repository, &info, backups).await?,
            archived_to: primary.archived_to,
            saved: None,
        })
    }

    async fn read_primary_wal(&self, seen: &Snapshot) -> Result<PrimaryWal> {
        let observed = seen.observed.as_ref().map(|(observed, _)| observed);
        let position = observed.and_then(|it| Some((it.history.last()?.timeline, it.flush_lsn?)));
        let (timeline, flush_lsn) = position.context("PostgreSQL is not running")?;
        let instance = self.tasks.instance();
        let segment_bytes = ControlFile::read(instance).await?.segment_bytes;
        let data = instance.data.clone();
        let read = move || PrimaryWal::read(&data, timeline, flush_lsn, segment_bytes);
        let primary = blocking(read).await?;
        ensure!(holds_lease(&self.board.snapshot()), "this member is no longer the primary");
        Ok(primary)
    }

    /// Looks up the stanza, and creates it on first use. Fails if the stanza was created earlier
    /// but has disappeared.
    async fn find_stanza(&self, repository: &Repository, seen: &Snapshot) -> Result<StanzaInfo> {
        let mut info = repository.info().await?;
        if !seen.control.backup_stanza_exists {
            if info.is_none() {
                repository.run_short(&["stanza-create"]).await?;
                info = repository.info().await?;
            }
            let request = ClusterRequest::RecordStanza { stanza: repository.stanza.clone() };
            let name = seen.control.names().of(seen.node);
            let by = Credential::Node(format!("{name}, the primary")).into();
            let id = self.backend.new_request_id();
            let end = self.backend.send_request(id, request, Some(by), WaitUntil::Ended).await;
            ensure!(matches!(end, RequestEnd::Done(_)), "could not record the new stanza: {end}");
        }
        let Some(info) = info else {
            bail!(
                "this cluster's stanza is missing from the repository; remount the repository or, \
                 if the backups are lost, run `pg_replica pgbackrest stanza-create` on the \
                 primary"
            );
        };
        Ok(info)
    }

    async fn update_catalog(
        &mut self,
        repository: &Repository,
        inventory: &mut Inventory,
        primary: &PrimaryWal,
    ) -> Result<()> {
        let catalog = self.catalog.get_or_insert_default();
        let complete_to = primary.complete_to(catalog, &inventory.backups);
        inventory.ignore_early_segments(&primary.history, complete_to, primary.segment_bytes);
        catalog.retry_bad_segments(repository).await;
        catalog.read_new_wal(repository, inventory).await?;
        let data = &self.tasks.instance().data;
        if repair_histories(repository, catalog, data, &primary.history).await {
            inventory.history_files = repository.list(&inventory.archive, &[]).await?;
            catalog.read_new_wal(repository, inventory).await?;
        }
        catalog.complete_until = primary.complete_until.or(catalog.complete_until);
        Ok(())
    }

    async fn store_catalog(&mut self, repository: &Repository) -> Result<()> {
        if let Some(catalog) = self.catalog.as_ref().filter(|it| **it != self.stored_catalog) {
            catalog.store(repository).await.context("could not write to the repository")?;
            self.stored_catalog.clone_from(catalog);
        }
        Ok(())
    }
}

impl StanzaSurvey {
    /// Adds the newly archived WAL. Returns `None` if it is time for a new survey.
    async fn updated(
        mut self,
        repository: &Repository,
        seen: &Snapshot,
        primary: &PrimaryWal,
    ) -> Result<Option<Self>> {
        // A new primary first archives the remaining segments of earlier timelines.
        let timeline_start = primary.history.start_lsn().unwrap_or_default();
        let is_valid = self.taken_at.elapsed() < SURVEY_INTERVAL
            && self.settings == seen.control.settings.backup
            && !self.inventory.archive.is_empty()
            && self.archived_to.0 + primary.segment_bytes > timeline_start.0
            && self.backup_directory == list_backup_directory(repository).await?;
        if !is_valid {
            return Ok(None);
        }
        let range = (self.archived_to.min(primary.archived_to), primary.archived_to);
        self.inventory.update(repository, primary.history.timeline, range).await?;
        Ok(Some(Self { archived_to: primary.archived_to, ..self }))
    }

    async fn save(&mut self, repository: &Repository, current: &CurrentCluster) -> Result<()> {
        if self.saved.as_ref().is_some_and(|saved| current.merged_with(Some(saved)) == *saved) {
            return Ok(());
        }
        let saved = repository.save(current).await;
        self.saved = match &saved {
            Ok(saved) => Some(saved.clone()),
            Err(_) => repository.saved_cluster().await.ok().flatten(),
        };
        saved.map(drop).context("could not save the settings and access rules")
    }
}

async fn list_backup_directory(repository: &Repository) -> Result<String> {
    let directory = format!("backup/{}", repository.stanza);
    repository.run_short(&["repo-ls", "--output=json", &directory]).await
}

impl PrimaryWal {
    /// The position up to which the archive should have no gaps. It can be ahead of `archived_to`,
    /// because a new primary archives some segments a second time.
    fn complete_to(&self, catalog: &Catalog, backups: &[ListedBackup]) -> Lsn {
        let ends = backups.iter().map(|listed| (listed.backup.timeline, listed.backup.stop_lsn));
        let known = ends.chain(catalog.newest_commit.map(|(timeline, it)| (timeline, it.lsn)));
        let own = known.filter(|position| self.history.contains(*position));
        own.map(|(_, lsn)| lsn).fold(self.archived_to, Lsn::max)
    }

    fn has_abandoned(&self, backup: &Backup) -> bool {
        !self.history.contains((backup.timeline, backup.stop_lsn))
    }

    fn read(
        data: &Path,
        timeline: Timeline,
        flush_lsn: Lsn,
        segment_bytes: u64,
    ) -> io::Result<Self> {
        let now = Timestamp::from(now());
        let (_, archived_to) = archive::state(data, None, flush_lsn, segment_bytes)?;
        let name = archive::segment_name(timeline, archived_to, segment_bytes);
        let unarchived = read_until_first_commit(&data.join("pg_wal").join(name));
        let time = unarchived.ok().and_then(|reader| match reader.records.first() {
            _ if reader.has_skipped_record => None,
            Some(first) => first.time().map(|time| time.min(now)),
            None if matches!(reader.state, SegmentState::Unused | SegmentState::EndOfWal) => {
                Some(now)
            }
            None => None,
        });
        let time = time.map(|time| Timestamp(time.0 - UNSEEN_COMMITS));
        Ok(Self {
            history: TimelineHistory::read(data, timeline)?,
            segment_bytes,
            archived_to,
            complete_until: time.map(|time| CompleteUntil { timeline, archived_to, time }),
        })
    }
}

fn waits_for_restart(seen: &Snapshot) -> bool {
    let mut pending = seen.observed.iter().flat_map(|(it, _)| &it.details.pending_restart);
    pending.any(|name| name == "archive_mode")
}

/// Re-archives any history files that are missing or damaged in the repository, and returns whether
/// it wrote any. Taking a new backup would not repair such damage, because recovery cannot follow a
/// timeline without its history file.
async fn repair_histories(
    repository: &Repository,
    catalog: &Catalog,
    data: &Path,
    own: &TimelineHistory,
) -> bool {
    let mut has_written = false;
    for timeline in catalog.timelines().filter(|it| own.contains((*it, Lsn(1)))) {
        let file = history_file(data, timeline);
        let Ok(text) = std::fs::read_to_string(&file) else { continue };
        let archived = catalog.histories.get(&timeline).map_or("", |it| &it.text);
        if TimelineHistory::parse(timeline, archived) != TimelineHistory::parse(timeline, &text) {
            let name = file.file_name().unwrap_or_default().to_string_lossy();
            tracing::warn!("{name} is missing or damaged in the repository; archiving it again");
            has_written |= repository.put(&name, text.as_bytes(), &[]).await.is_ok();
        }
    }
    has_written
}

/// Assesses the contents of the repository, and decides which job is due.
fn judge(
    repository: Repository,
    catalog: &Catalog,
    survey: &StanzaSurvey,
    lossy_timelines: &BTreeSet<Timeline>,
    primary: &PrimaryWal,
    began: UnixTime,
) -> CheckResult {
    let inventory = &survey.inventory;
    let map = ArchiveMap::new(catalog, inventory, lossy_timelines, now().into());
    let protecting = map.backups_for_present(&primary.history, primary.archived_to);
    let is_protected = protecting.iter().any(|it| it.integrity == Integrity::Verified);
    let is_damaged = |listed: &ListedBackup| listed.integrity == Integrity::Damaged;
    let newest = inventory.backups.last();
    let last_backup_at = inventory.backups.iter().rfind(|it| !is_damaged(it));
    let last_backup_at = last_backup_at.map(|it| it.backup.ended_at);

    // An incremental backup builds on the newest backup, which must therefore be intact.
    let last_full = inventory.backups.iter().rfind(|it| it.backup.is_full);
    let needs_full_backup = newest.is_none_or(|it| it.integrity >= Integrity::Changed)
        || last_full.is_none_or(|it| repository.plan.is_full_due(it.backup.began_at, began));
    // A verification reads the whole stanza. An incremental backup is worth that only if the
    // recovery window depends on it. Otherwise, a restore can fall back to the full backup.
    let needs_verification = |listed: &ListedBackup| match listed.integrity {
        Integrity::Verified | Integrity::Damaged => false,
        Integrity::Changed => true,
        Integrity::Unverified => {
            let is_needed = |it: &&ListedBackup| it.backup.label == listed.backup.label;
            listed.backup.is_full || !is_protected && protecting.first().is_some_and(is_needed)
        }
    };
    let due_verification = inventory.backups.iter().any(needs_verification).then(|| Job::Verify {
        fingerprints: survey.fingerprints.clone(),
        damaged_segment: catalog.directories.values().flat_map(|it| &it.damaged).next().cloned(),
    });
    let is_backup_due = protecting.is_empty()
        || newest.is_none_or(|it| is_damaged(it) || primary.has_abandoned(&it.backup))
        || last_backup_at.is_none_or(|last| repository.plan.is_due(last, began));

    CheckResult {
        window: map.recovery_window(began),
        problem: newest
            .and_then(|newest| problem(newest, protecting.is_empty(), primary))
            .map(Diagnostic::public),
        warnings: warnings(&map, catalog, inventory, primary),
        due_verification,
        is_backup_due,
        last_backup_at,
        needs_full_backup,
        repository,
    }
}

fn problem(newest: &ListedBackup, is_unprotected: bool, primary: &PrimaryWal) -> Option<String> {
    let backup = &newest.backup;
    let label = &backup.label;
    if newest.integrity == Integrity::Damaged {
        Some(format!("backup {label} is damaged; a new full backup is due"))
    } else if is_unprotected && primary.has_abandoned(backup) {
        Some(format!(
            "backup {label} is on a timeline that was abandoned in a failover; a new backup is due"
        ))
    } else if is_unprotected {
        Some(format!("WAL since backup {label} is missing or damaged; a new backup is due"))
    } else if backup.has_corrupt_pages {
        Some(format!(
            "backup {label} found corrupt pages on the primary, so the last clean backup is being \
             kept; run `pg_replica pgbackrest info --set={label}` to list the affected files"
        ))
    } else {
        None
    }
}

fn warnings(
    map: &ArchiveMap<'_>,
    catalog: &Catalog,
    inventory: &Inventory,
    primary: &PrimaryWal,
) -> Vec<String> {
    let mut warnings = Vec::new();
    let damaged = inventory.backups.iter().filter(|it| it.integrity == Integrity::Damaged);
    let labels = damaged.map(|it| &it.backup.label).collect_vec();
    if let Some(first) = labels.first() {
        warnings.push(format!(
            "backup {first} is damaged (total damaged backups: {}); check the repository's \
             storage, and delete the backup with `pg_replica pgbackrest expire --set={first}`",
            labels.len()
        ));
    }
    if let Some(path) = catalog.directories.values().flat_map(|it| &it.unread).next() {
        warnings.push(format!("could not read {path}; the primary's log has the reason"));
    }
    if let Some(gap) = map.first_missing_wal(&primary.history) {
        warnings.push(format!(
            "archived WAL after {} is missing or damaged; `pg_replica backup list` shows the gaps \
             in the recovery window",
            gap.lsn
        ));
    }
    warnings
}
