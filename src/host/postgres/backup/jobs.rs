//! The pgBackRest commands that the primary runs: `stanza-create`, `backup`, `expire` and `verify`.

use std::collections::BTreeSet;

use anyhow::Result;
use itertools::Itertools;
use pg_replica_protocol::backup::Verification;
use pg_replica_protocol::ids::UnixTime;

use super::error::{PgBackRestError, is_pgbackrest_error};
use super::repository::{Backup, Repository};
use super::tasks::now;

/// Substrings that identify harmless pgBackRest warnings. These warnings only describe how files
/// are selected for copying, and are expected after every failover.
const HARMLESS_WARNINGS: [&str; 3] =
    ["enabling delta", "no prior backup exists", "cannot be resumed"];

/// A command that may take hours.
pub(super) enum Job {
    Backup {
        is_full: bool,
    },
    /// Verifies the whole stanza, whose newest full backup has this label.
    Verify {
        full_backup: String,
    },
}

pub(super) enum JobResult {
    BackedUp { warnings: Vec<String> },
    Verified(Verification),
}

impl Job {
    pub(super) async fn run(self, repository: Repository) -> Result<JobResult> {
        match self {
            Self::Backup { is_full: true } => back_up(&repository, "full").await,
            Self::Backup { is_full: false } => match back_up(&repository, "incr").await {
                // The label of an incremental backup is prefixed with the label of its full backup.
                // The only way to get a label that sorts later is to take a new full backup.
                Err(why) if is_pgbackrest_error(&why, PgBackRestError::is_label_too_early) => {
                    tracing::warn!(
                        "taking a full backup because the incremental backup failed: {why}"
                    );
                    back_up(&repository, "full").await
                }
                result => result,
            },
            Self::Verify { full_backup } => verify(&repository, full_backup).await,
        }
    }
}

/// Creates the stanza, or completes an interrupted attempt. pgBackRest refuses to do the latter if
/// only some of the stanza's files were written, so those are removed first. No WAL is lost with
/// them that any backup could use.
pub(super) async fn create_stanza(repository: &Repository) -> Result<()> {
    match repository.run_short(&["stanza-create"]).await {
        Err(why) if is_pgbackrest_error(&why, PgBackRestError::is_incomplete_stanza) => {
            if !backup_directories(repository).await?.is_empty() {
                return Err(why);
            }
            tracing::info!("removing the files of an interrupted stanza-create: {why}");
            repository.remove_stanza().await?;
            repository.run_short(&["stanza-create"]).await.map(drop)
        }
        result => result.map(drop),
    }
}

async fn verify(repository: &Repository, full_backup: String) -> Result<JobResult> {
    let mut command = repository.command(&["verify", "--output=text", "--verbose"]);
    // Retry only once. pgBackRest waits 15 s per unreadable file before a second retry, so a single
    // truncated bundle on S3 could delay the result for hours.
    command.arg("--job-retry=1");
    let output = repository.run(command).await;
    let output = output.map_err(|why| why.context("could not verify the backups"))?;
    // The exit code is 0 even if files are damaged.
    let is_ok = output.stdout.lines().any(|line| line == "status: ok");
    if is_ok {
        tracing::info!("pgbackrest verify found no errors");
    } else {
        tracing::warn!("pgbackrest verify found errors: {}", output.stdout.lines().join(";"));
    }
    Ok(JobResult::Verified(Verification { at: now(), is_ok, full_backup }))
}

async fn back_up(repository: &Repository, kind: &str) -> Result<JobResult> {
    let mut command = repository.command(&["backup", "--type", kind]);
    if let Some(zone) = time_zone_after(&backup_directories(repository).await?, now()) {
        command.env("TZ", zone);
    }
    let output = repository.run(command).await.map_err(|why| {
        if !is_pgbackrest_error(&why, PgBackRestError::is_archive_timeout) {
            return why;
        }
        why.context("archiving is too far behind; speed it up, or raise backup.archive_timeout")
    })?;
    tracing::info!("backup finished (type {kind})");
    let is_harmless = |text: &String| HARMLESS_WARNINGS.iter().any(|part| text.contains(part));
    let (harmless, warnings): (Vec<_>, Vec<_>) = output.warnings.into_iter().partition(is_harmless);
    harmless.iter().take(1).for_each(|text| tracing::info!("{text}"));
    warnings.iter().for_each(|text| tracing::warn!("{text}"));
    Ok(JobResult::BackedUp { warnings })
}

/// Chooses a time zone that makes the new backup's label sort after all existing labels. Returns
/// `None` if UTC already does.
///
/// A label contains the backup's local start time, and pgBackRest requires labels to increase.
/// Suppose a backup was labeled 14:00 because the clock was two hours fast. Once the clock is
/// corrected, every backup would fail until 14:00. Running pgBackRest in a time zone just over two
/// hours east of UTC avoids that.
fn time_zone_after(labels: &BTreeSet<String>, now: UnixTime) -> Option<String> {
    let began_at = |label: &String| {
        // For example, 20261222-010000F_20261223-010000I.
        let own = label.rsplit('_').next()?.trim_end_matches(char::is_alphabetic);
        format!("{}Z", own.replace('-', "T")).parse::<UnixTime>().ok()
    };
    let ahead_ms = labels.iter().filter_map(began_at).max()?.0.checked_sub(now.0)?;
    // POSIX offsets are negative east of UTC, and are limited to 24 hours.
    let minutes = (ahead_ms / 60_000 + 1).min(24 * 60);
    Some(format!("UTC-{}:{:02}", minutes / 60, minutes % 60))
}

/// Deletes the backups and WAL that have fallen outside the `backup.keep_days` retention period.
/// Returns whether any backups were deleted. Unlike pgBackRest's own retention, this always keeps
/// as many full backups as the schedule produces in that period, and one without corrupt pages.
pub(super) async fn expire(repository: &Repository, backups: &[Backup]) -> Result<bool> {
    let keep_since = repository.plan.keep_since(now());
    let covers_retention = |backup: &Backup| {
        backup.is_full && !backup.has_corrupt_pages && backup.ended_at < keep_since
    };
    let mut full_backups = backups.iter().positions(|backup| backup.is_full);
    let Some(needed) = full_backups.nth_back(repository.plan.full_backups_to_keep() - 1) else {
        return Ok(false);
    };
    let Some(oldest_kept @ 1..) = backups[..=needed].iter().rposition(covers_retention) else {
        return Ok(false);
    };
    let (expired, kept) = backups.split_at(oldest_kept);

    // pgBackRest's retention count includes backups that are on disk but missing from its backup
    // list, so our count must include them too.
    let mut labels = backup_directories(repository).await?;
    labels.extend(kept.iter().map(|backup| backup.label.clone()));
    let is_counted = |label: &&String| label.ends_with('F') && **label >= kept[0].label;
    let retention = format!("--repo1-retention-full={}", labels.iter().filter(is_counted).count());
    let command =
        || repository.command(&["expire", "--repo1-retention-full-type=count", &retention]);
    if repository.run(command()).await.is_err() {
        // `pgbackrest expire` fails on a full disk, because it rewrites the backup list before
        // deleting anything. Free up space by deleting the backups directly.
        for backup in expired.iter().rev() {
            remove_backup(repository, &backup.label).await?;
        }
        repository.run(command()).await?;
    }
    let remaining = repository.info().await?.map_or(0, |info| info.backups.len());
    tracing::info!("expired all backups older than {}", kept[0].label);
    Ok(remaining < backups.len())
}

/// Deletes the files left by failed backups. These backups cannot be resumed, and their files may
/// have filled up the repository. A successor's backup looks the same while it is running, so
/// nothing is deleted unless `is_primary` still holds.
pub(super) async fn remove_unfinished_backups(
    repository: &Repository,
    is_primary: impl Fn() -> bool,
) -> Result<()> {
    let Some(info) = repository.info().await? else { return Ok(()) };
    let mut labels = backup_directories(repository).await?;
    labels.retain(|label| info.backups.iter().all(|backup| backup.label != *label));
    for label in labels {
        let files = repository.names_in(&format!("backup/{}/{label}", repository.stanza)).await?;
        let is_complete = files.iter().any(|name| name == "backup.manifest");
        if !is_complete && is_primary() {
            remove_backup(repository, &label).await?;
        }
    }
    Ok(())
}

/// The labels of all backups that have a directory, whether they are complete or not.
pub(super) async fn backup_directories(repository: &Repository) -> Result<BTreeSet<String>> {
    let names = repository.names_in(&format!("backup/{}", repository.stanza)).await?;
    Ok(names.into_iter().filter(|name| name.starts_with(|it: char| it.is_ascii_digit())).collect())
}

async fn remove_backup(repository: &Repository, label: &str) -> Result<()> {
    repository.remove(&format!("backup/{}/{label}", repository.stanza)).await
}
