//! The stanzas in a repository. A cluster starts a new stanza after a restore, a major upgrade or a
//! change of passphrase, so one repository may hold several.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use anyhow::{Context, Result, anyhow, bail};
use itertools::Itertools;

use super::jobs::backup_directories;
use super::repository::{PROBE_PREFIX, Patience, Repository, StanzaInfo};

/// A stanza that has backups, or that cannot be read.
pub struct StanzaSummary {
    name: String,
    /// What the stanza contains, or why it cannot be read.
    contents: Result<String>,
}

impl StanzaSummary {
    /// The stanza's name, such as `main-5f3c0d11`.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Whether `pgbackrest info` could read the stanza.
    #[must_use]
    pub fn is_readable(&self) -> bool {
        self.contents.is_ok()
    }
}

impl fmt::Display for StanzaSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.contents {
            Ok(contents) => write!(f, "{}: {contents}", self.name),
            Err(why) => write!(f, "{}: could not be read ({why:#})", self.name),
        }
    }
}

/// The name of the cluster that created this stanza.
pub(super) fn cluster_of(stanza: &str) -> &str {
    stanza.rsplit_once('-').map_or(stanza, |(cluster, _)| cluster)
}

impl Repository {
    /// The names of the other stanzas of clusters with the same name.
    pub(super) async fn related_stanzas(&self) -> Result<Vec<String>> {
        let mut names = self.names_in("backup").await?;
        names.retain(|name| *name != self.stanza && cluster_of(name) == cluster_of(&self.stanza));
        Ok(names)
    }
}

/// Opens a stanza for a command that an operator is waiting for.
pub(super) fn open(settings: &BTreeMap<String, String>, stanza: &str) -> Result<Repository> {
    let mut repository = Repository::for_reading(settings, stanza)?;
    repository.patience = Patience::Long;
    Ok(repository)
}

/// Lists all stanzas. Unlike pgBackRest, this fails if the repository's directory does not exist.
async fn names(settings: &BTreeMap<String, String>) -> Result<Vec<String>> {
    if let Some(path) = settings.get("repository").filter(|it| it.starts_with('/')) {
        let cannot_read = || format!("could not read the repository {path}");
        std::fs::read_dir(path).with_context(cannot_read)?;
        // Do not require pgBackRest just to look into a directory that holds no repository.
        if !Path::new(path).join("backup").try_exists().with_context(cannot_read)? {
            return Ok(Vec::new());
        }
    }
    let mut names = Repository::for_reading(settings, "none")?.names_in("backup").await?;
    names.retain(|name| !name.starts_with(PROBE_PREFIX));
    Ok(names)
}

/// Leaves out the stanzas that have no complete backup.
pub(super) async fn summarize(
    settings: &BTreeMap<String, String>,
    names: Vec<String>,
) -> Result<Vec<StanzaSummary>> {
    let describe = |StanzaInfo { major, backups, .. }: StanzaInfo| {
        let (oldest, newest) = backups.first().zip(backups.last())?;
        Some(format!("PostgreSQL {major}, backups from {} to {}", oldest.ended_at, newest.ended_at))
    };
    let mut summaries = Vec::new();
    for name in names {
        let repository = open(settings, &name)?;
        let info = match repository.info().await {
            Ok(None) if !backup_directories(&repository).await?.is_empty() => {
                Err(anyhow!("it has backups, but its backup.info or archive.info is missing"))
            }
            info => info,
        };
        if let Some(contents) = info.map(|info| info.and_then(describe)).transpose() {
            summaries.push(StanzaSummary { name, contents });
        }
    }
    Ok(summaries)
}

/// Describes the backups of clusters with this name. Returns `None` if the repository has no
/// stanzas at all, in which case it is either new or not mounted.
pub async fn backups_of(
    cluster: &str,
    settings: &BTreeMap<String, String>,
) -> Result<Option<Vec<StanzaSummary>>> {
    let mut names = names(settings).await?;
    if names.is_empty() {
        return Ok(None);
    }
    names.retain(|name| cluster_of(name) == cluster);
    summarize(settings, names).await.map(Some)
}

/// Returns the only stanza with backups. If there are several, guessing could restore the wrong
/// database.
pub(super) async fn only_stanza(settings: &BTreeMap<String, String>) -> Result<String> {
    match &summarize(settings, names(settings).await?).await?[..] {
        [] => bail!(
            "the repository contains no backups\nHINT: Check the --from option, and make sure that \
             the repository is mounted on this host."
        ),
        [only] => Ok(only.name.clone()),
        several => bail!(
            "the repository contains several stanzas\n  {}\nHINT: Choose one with --stanza.",
            several.iter().join("\n  ")
        ),
    }
}
