//! Plans a restore by choosing the stanza, the backups to try, and the exact record at which
//! recovery stops. Planning is read-only, so it can run while the original cluster is still up.
//!
//! Errors from this module state the problem on the first line, and the remedy on a `HINT:` line.

mod host;
mod target;

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail, ensure};
use itertools::Itertools;
use pg_replica_protocol::ids::{Lsn, Timeline};

use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::data_directory::restore::Purpose;
use crate::postgres::wal::records::RecordReader;

use super::archive_map::ArchiveMap;
use super::catalog::{Catalog, now};
use super::inventory::{Integrity, Inventory, ListedBackup, TAIL_SUFFIX};
use super::repository::{Patience, Repository, StanzaInfo};
use super::saved_cluster::{AccessSource, SavedCluster};
use super::verify::Verification;

use target::Locator;
pub use target::{RecoveryEnd, RestoreTarget};

/// What the operator wants to restore.
#[derive(Clone, Debug)]
pub struct RestoreRequest {
    /// The `backup.*` settings needed to access the repository.
    pub settings: BTreeMap<String, String>,
    /// The stanza to restore. May be omitted if the repository contains only one.
    pub stanza: Option<String>,
    /// The stanza to take the access rules from. Defaults to the newest rules.
    pub access_from: Option<String>,
    /// The label of the backup to use. By default, a backup is chosen automatically.
    pub backup: Option<String>,
    /// The timeline to follow. Defaults to whichever timeline was current at the recovery target.
    pub timeline: Option<Timeline>,
    /// The point to which the database is restored.
    pub target: RestoreTarget,
    /// What the restored directory is for.
    pub purpose: Purpose,
    /// Shows progress and warnings to the operator.
    pub report: fn(&str),
}

/// A restore that has been planned but not yet executed.
pub struct RestorePlan {
    /// The settings, access rules and members to install.
    pub cluster: SavedCluster,
    /// Where the access rules in `cluster` were taken from.
    pub access: AccessSource,
    /// The candidate backups, in the order in which they will be tried.
    pub backups: Vec<ListedBackup>,
    /// The timeline and LSN that the target resolved to.
    pub end: RecoveryEnd,
    /// Non-fatal problems to report to the operator.
    pub warnings: Vec<String>,
    /// The PostgreSQL major version of the backups.
    pub major: u32,
    /// Whether the stanza is encrypted. The new cluster's backups get the same passphrase.
    pub is_encrypted: bool,
    pub(super) purpose: Purpose,
    pub(super) repository: Repository,
    pub(super) settings: BTreeMap<String, String>,
    /// The path of the incomplete last segment, if there is one.
    pub(super) tail: Option<String>,
    pub(super) segment_bytes: u64,
    /// The paths of the segments that the backups need, by segment number. Stops at the first gap.
    segments: BTreeMap<u64, String>,
}

impl RestorePlan {
    /// Reads the repository, and verifies the WAL that the cluster has not verified yet.
    pub async fn new(instance: &PostgresInstance, request: RestoreRequest) -> Result<Self> {
        let (repository, others) = choose_stanza(instance, &request).await?;
        let info = repository.info().await.map_err(with_passphrase_hint)?;
        let info = info.filter(|info| !info.backups.is_empty()).with_context(|| {
            format!(
                "stanza \"{}\" contains no backups\nHINT: Choose another stanza with --stanza.",
                repository.stanza
            )
        })?;
        let access_from = request.access_from.as_deref();
        let (mut cluster, access) =
            repository.cluster_to_restore(&others, access_from, instance).await?;
        let mut catalog = Catalog::load(&repository).await?;
        let listed = catalog.recorded_backups(&repository, &info).await?;
        let inventory = Inventory::read(&repository, &info, listed).await?;
        catalog.retry_bad_segments(&repository).await;
        catalog.read_new_wal(&repository, &inventory).await?;
        // The archive may contain timelines that are newer than the saved cluster state. We do not
        // know whether those failovers lost commits, so assume that they did.
        let known = cluster.timeline.unwrap_or_default();
        cluster.lossy_timelines.extend(catalog.timelines().filter(|timeline| *timeline > known));

        let map = ArchiveMap::new(&catalog, &inventory, &cluster.lossy_timelines, now().into());
        let locator = Locator { map: &map, catalog: &catalog, repository: &repository };
        let end = locator.find(&request.target, request.timeline).await?;
        let backups = choose_backups(&locator, &inventory, &end, request.backup.as_deref())?;
        let history = locator.history(end.timeline)?;
        let tail = map.files_from(history, end.lsn).find(|path| path.ends_with(TAIL_SUFFIX));
        let mut warnings = warnings(&request, &cluster, &inventory, &backups[0], &end);
        if !map.has_wal(history, backups[0].backup.start_lsn, end.lsn) {
            warnings.push("this backup needs WAL that appears to be missing or damaged".into());
        }
        let segment_bytes = catalog.segment_bytes();
        let start = backups.iter().map(|it| it.backup.start_lsn).fold(end.lsn, Lsn::min);
        let numbers = start.0 / segment_bytes..=end.lsn.0 / segment_bytes;
        Ok(Self {
            warnings,
            segment_bytes,
            segments: numbers.zip(map.files_from(history, start).map(str::to_owned)).collect(),
            tail: tail.map(str::to_owned),
            cluster,
            access,
            backups,
            end,
            major: info.major,
            is_encrypted: info.is_encrypted,
            purpose: request.purpose,
            repository,
            settings: request.settings,
        })
    }

    /// Reads the candidate backups until one of them turns out to be intact, and then its WAL.
    pub async fn verify(&self) -> Result<()> {
        let mut verification = None;
        for backup in self.backups.iter().map(|listed| &listed.backup) {
            let label = &backup.label;
            // Older versions of pgBackRest verify all backups at once.
            let done =
                verification.take().filter(|it: &Verification| it.is_intact(label).is_some());
            let done = match done {
                Some(done) => done,
                None => {
                    self.repository.report(&format!("verifying backup {label}"));
                    self.repository.verify(Some(label)).await?
                }
            };
            if backup.labels().any(|label| done.is_intact(label) == Some(false)) {
                self.repository.report(&format!("WARNING: backup {label} is damaged"));
            } else {
                let why = done.read_error().unwrap_or("pgBackRest gave no reason");
                ensure!(done.is_intact(label).is_some(), "could not read backup {label}: {why}");
                return self.verify_wal(backup.start_lsn).await;
            }
            verification = Some(done);
        }
        bail!("all backups for this target are damaged")
    }

    async fn verify_wal(&self, start: Lsn) -> Result<()> {
        self.repository.report("verifying the WAL");
        for number in start.0 / self.segment_bytes..=self.end.lsn.0 / self.segment_bytes {
            let path = self.segments.get(&number).context("WAL is missing or damaged")?;
            let is_intact = self.repository.read_wal(path, &mut RecordReader::default()).await?;
            ensure!(is_intact, "{path} is damaged\nHINT: Choose a target before that file.");
        }
        Ok(())
    }

    /// The name of the stanza to restore from.
    #[must_use]
    pub fn stanza(&self) -> &str {
        &self.repository.stanza
    }
}

/// Returns the stanza to restore, together with the other stanzas in the repository. Fails if the
/// choice is ambiguous, because guessing could restore the wrong database.
async fn choose_stanza(
    instance: &PostgresInstance,
    request: &RestoreRequest,
) -> Result<(Repository, Vec<Repository>)> {
    let open = |name: &str| {
        let mut repository = Repository::new(instance, &request.settings, name)?;
        repository.patience = Patience::Long(request.report);
        anyhow::Ok(repository)
    };
    let mut names = open("none")?.names_in("backup").await?;
    names.retain(|name| !name.starts_with("probe_"));
    let mut all: Vec<_> = names.iter().map(|name| open(name)).try_collect()?;
    ensure!(
        !all.is_empty(),
        "the repository contains no backups\nHINT: Check the --from option, and make sure that \
         the repository is mounted on this host."
    );
    if let Some(index) = names.iter().position(|name| Some(name) == request.stanza.as_ref()) {
        return Ok((all.remove(index), all));
    }

    let mut lines = Vec::new();
    let mut candidates = Vec::new();
    for (index, repository) in all.iter().enumerate() {
        let Some(line) = describe(repository).await else { continue };
        lines.push(format!("  {line}"));
        candidates.push(index);
    }
    let problem = match (&request.stanza, &candidates[..]) {
        (None, [index]) => return Ok((all.remove(*index), all)),
        (_, []) => bail!("the repository contains no complete backups\nHINT: Check --from."),
        (None, _) => "the repository contains several stanzas".into(),
        (Some(name), _) => format!("stanza \"{name}\" does not exist in the repository"),
    };
    bail!("{problem}\n{}\nHINT: Choose one of these with --stanza.", lines.join("\n"))
}

/// Describes each stanza that holds backups of a cluster with this name, or cannot be read.
pub async fn backups_of(cluster: &str, settings: &BTreeMap<String, String>) -> Result<Vec<String>> {
    let mut lines = Vec::new();
    for stanza in Repository::for_listing(settings, "none")?.names_in("backup").await? {
        if stanza.rsplit_once('-').is_some_and(|(name, _)| name == cluster) {
            lines.extend(describe(&Repository::for_listing(settings, &stanza)?).await);
        }
    }
    Ok(lines)
}

/// Returns `None` if the stanza has no complete backup.
async fn describe(repository: &Repository) -> Option<String> {
    let content = match repository.info().await {
        Ok(info) => {
            let StanzaInfo { major, backups, .. } = info?;
            let (oldest, newest) = backups.first().zip(backups.last())?;
            format!("PostgreSQL {major}, backups from {} to {}", oldest.ended_at, newest.ended_at)
        }
        Err(why) => format!("could not be read ({why:#})"),
    };
    Some(format!("{}: {content}", repository.stanza))
}

fn with_passphrase_hint(error: anyhow::Error) -> anyhow::Error {
    anyhow::anyhow!(
        "{error:#}\nHINT: Use --from with a settings file that contains this stanza's \
         backup.cipher_pass. If the stanza is not encrypted, omit that setting."
    )
}

/// Lists the backups that can be rolled forward to `end`, in order of preference. Our records may
/// be wrong, so damaged backups come last instead of being left out.
fn choose_backups(
    locator: &Locator<'_>,
    inventory: &Inventory,
    end: &RecoveryEnd,
    label: Option<&str>,
) -> Result<Vec<ListedBackup>> {
    let history = locator.history(end.timeline)?;
    let mut backups = locator.map.backups_for(history, end.lsn).into_iter().cloned().collect_vec();
    backups.sort_by_key(|it| (it.integrity == Integrity::Damaged, it.backup.has_corrupt_pages));
    let Some(label) = label else {
        ensure!(
            !backups.is_empty(),
            "there is no backup with continuous WAL up to the target\n{} To try anyway, choose a \
             backup with --backup.",
            locator.hint()
        );
        return Ok(backups);
    };

    let Some(listed) = inventory.backups.iter().find(|listed| listed.backup.label == label) else {
        let labels = inventory.backups.iter().map(|listed| &listed.backup.label).join(", ");
        bail!("backup \"{label}\" does not exist\nHINT: Choose one of {labels}.");
    };
    let backup = &listed.backup;
    let reason = if !history.contains((backup.timeline, backup.stop_lsn)) {
        format!("belongs to timeline {}, which does not lead to the target", backup.timeline.0)
    } else if backup.stop_lsn > end.lsn {
        format!("finished at {}, after the target", backup.ended_at)
    } else {
        return Ok(vec![listed.clone()]);
    };
    bail!("backup {label} {reason}\nHINT: Omit --backup, or choose another target.")
}

fn warnings(
    request: &RestoreRequest,
    cluster: &SavedCluster,
    inventory: &Inventory,
    chosen: &ListedBackup,
    end: &RecoveryEnd,
) -> Vec<String> {
    let mut warnings = Vec::new();
    let label = &chosen.backup.label;
    let later = inventory.backups.iter().filter(|listed| listed.backup.label > *label);
    for ListedBackup { backup, integrity, .. } in later.filter(|it| it.backup.stop_lsn <= end.lsn) {
        if *integrity == Integrity::Damaged {
            warnings.push(format!("skipping backup {}, which is damaged", backup.label));
        } else if backup.has_corrupt_pages {
            warnings.push(format!("skipping backup {}, which has corrupt pages", backup.label));
        }
    }
    if chosen.integrity == Integrity::Damaged {
        warnings.push(format!("backup {label} was found to be damaged, so the restore may fail"));
    }
    if chosen.backup.has_corrupt_pages {
        warnings.push(format!("backup {label} has corrupt pages; check the database with amcheck"));
    }
    if request.target == RestoreTarget::Latest && cluster.is_superseded {
        warnings.push(
            "the cluster stopped archiving to this stanza, so any later commits are missing".into(),
        );
    }
    if request.target == RestoreTarget::Latest
        && request.timeline.is_none()
        && let Some(newest) = cluster.timeline.filter(|newest| *newest > end.timeline)
    {
        warnings.push(format!(
            "the cluster had switched to timeline {}, but no commits on that timeline were \
             archived",
            newest.0
        ));
    }
    warnings
}
