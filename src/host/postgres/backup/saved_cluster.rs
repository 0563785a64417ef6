//! The parts of the control state that are saved with the backups: settings, access rules and
//! members.
//!
//! A restore does not roll this state back to the target time, because that would reinstate access
//! that has since been revoked. Each stanza holds only the newest version of the state. When an
//! older stanza is restored, the access rules are taken from the cluster's newest stanza.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use anyhow::{Context, Result, anyhow};
use itertools::Itertools;
use pg_replica_protocol::certificate_names::DOMAIN;
use pg_replica_protocol::control::{ControlState, Grant, Member, Settings, is_backup_secret};
use pg_replica_protocol::ids::{ClusterId, Epoch, NodeId, StoreId, SystemId, Timeline, UnixTime};
use serde::{Deserialize, Serialize};

use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::configuration::user_files::UserFile;
use crate::postgres::data_directory::tablespaces;

use super::catalog::{hash, now};
use super::repository::{ListedFile, Repository};

const FILE: &str = "pg_replica.json";
/// The files in the data directory that grant access.
pub(super) const ACCESS_FILES: [UserFile; 2] = [UserFile::Hba, UserFile::Ident];
/// Used in place of an empty `pg_hba.conf`, which PostgreSQL would reject.
const ONLY_LOCAL_LOGINS: &str = "local all all peer\n";
/// Recovery fails if this parameter is lower than it was when the WAL was written. We therefore
/// save the highest value ever configured.
const MAX_PREPARED: &str = "max_prepared_transactions";

/// The content of `pg_replica.json` in a stanza.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SavedCluster {
    /// The name of the cluster that saved the file.
    pub cluster: String,
    /// Distinguishes this cluster's stanzas from those of another cluster with the same name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    id: Option<ClusterId>,
    /// When the contents last changed. The file's modification time is unreliable, because copying
    /// a repository resets it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    saved_at: Option<UnixTime>,
    /// The epoch of the primary that wrote the file.
    pub(super) epoch: Epoch,
    /// The timeline of the primary that wrote the file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) timeline: Option<Timeline>,
    /// The timelines created by failovers that may have lost acknowledged commits.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) lossy_timelines: BTreeSet<Timeline>,
    /// PostgreSQL's system identifier.
    pub system_id: Option<SystemId>,
    /// The cluster settings, excluding repository secrets.
    pub settings: Settings,
    /// The access roles granted to certificates and tokens.
    pub grants: BTreeMap<String, Grant>,
    /// The rules in the primary's `pg_hba.conf` and `pg_ident.conf`, by file name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub access_files: BTreeMap<String, String>,
    /// The current members, with their store IDs cleared.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub members: BTreeMap<NodeId, Member>,
    /// The IDs of removed members, whose certificates may still be valid.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub removed_members: BTreeSet<NodeId>,
    /// Identifies the CAs that the members trust. Each entry is the hash of a CA's public key.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    authorities: BTreeSet<String>,
    /// Every tablespace location that was ever used. WAL replay writes to these directories even if
    /// they already contain other data.
    pub tablespaces: BTreeSet<PathBuf>,
    /// The primary's `postgresql.conf` and `postgresql.auto.conf`, without comments and with their
    /// includes expanded. `restore --check` tries these, but a restore uses those in the backup.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(super) parameter_files: String,
    /// Every operating system locale that a database has ever used.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) locales: BTreeSet<String>,
    /// Whether the cluster has stopped using this stanza. If so, this file is no longer kept up to
    /// date.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_superseded: bool,
    /// Set during a restore if the cluster has since stopped using the saved repository or
    /// passphrase.
    #[serde(skip)]
    pub has_outdated_backup_settings: bool,
}

/// Where the access rules for a restore come from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AccessSource {
    /// The rules are the newest in the repository, or were chosen by the operator.
    Stanza {
        /// The stanza that the rules were read from.
        name: String,
        /// When the rules were last saved.
        saved_at: UnixTime,
    },
    /// No access rules are restored, because the saved rules may grant access that has since been
    /// revoked.
    Unknown {
        /// The newest stanza that is known to belong to this cluster.
        known: String,
        /// Why the rules in that stanza may be outdated.
        reason: String,
    },
}

/// The state that the primary is about to save. It has not yet been merged with the file in the
/// stanza.
#[derive(Clone, PartialEq)]
pub(super) struct CurrentCluster {
    cluster: SavedCluster,
    last_lossy_epoch: Epoch,
}

impl CurrentCluster {
    /// Captures the current state. This may block, because it reads files in the data directory.
    pub(super) fn read(instance: &PostgresInstance, control: &ControlState) -> Result<Self> {
        let mut settings = control.configured_settings();
        settings.backup.retain(|name, _| !is_backup_secret(name));
        let rules_of = |file: &UserFile| Some((file.name().to_owned(), file.own_rules(instance)?));
        // Skip invalid files. PostgreSQL is not using their rules, and they would make a restore
        // fail.
        let good_files = ACCESS_FILES.iter().filter(|file| file.is_good(instance));
        let parameter_files = UserFile::ALL.into_iter().filter(|file| file.has_parameters());
        let mut members = control.members.clone();
        members.values_mut().for_each(|member| member.store_id = StoreId::default());
        let origin = control.last_timeline().map(|record| record.origin);
        let cluster = SavedCluster {
            cluster: control.cluster.clone(),
            id: Some(control.id),
            saved_at: None,
            epoch: origin.map(|origin| origin.epoch).unwrap_or_default(),
            timeline: origin.map(|origin| origin.timeline),
            lossy_timelines: BTreeSet::new(),
            system_id: control.system_id,
            settings,
            grants: control.grants.clone(),
            access_files: good_files.filter_map(rules_of).collect(),
            members,
            removed_members: control.removed_members.clone(),
            authorities: authorities_of(instance),
            tablespaces: tablespaces::used_by(&instance.data)?.into_iter().collect(),
            parameter_files: parameter_files.filter_map(|file| file.last_good(instance)).join("\n"),
            locales: BTreeSet::new(),
            is_superseded: false,
            has_outdated_backup_settings: false,
        };
        Ok(Self { cluster, last_lossy_epoch: control.last_lossy_epoch })
    }

    pub(super) fn add_locales<'a>(&mut self, locales: impl Iterator<Item = &'a str>) {
        self.cluster.locales.extend(locales.map(str::to_owned));
    }

    /// Combines the current state with the historical information that exists only in the saved
    /// file, such as former tablespace locations.
    pub(super) fn merged_with(&self, saved: Option<&SavedCluster>) -> SavedCluster {
        let mut merged = self.cluster.clone();
        if let Some(saved) = saved {
            merged.saved_at = saved.saved_at;
            merged.tablespaces.extend(saved.tablespaces.iter().cloned());
            merged.locales.extend(saved.locales.iter().cloned());
            merged.lossy_timelines.clone_from(&saved.lossy_timelines);
            let highest = saved.max_prepared_transactions();
            if highest > merged.max_prepared_transactions() {
                merged.settings.parameters.insert(MAX_PREPARED.into(), highest.to_string());
            }
            for (name, rules) in &saved.access_files {
                merged.access_files.entry(name.clone()).or_insert_with(|| rules.clone());
            }
        }
        // The control state records only the most recent lossy failover, so treat every timeline
        // since the last save as lossy.
        if self.last_lossy_epoch > saved.map_or(Epoch::default(), |saved| saved.epoch) {
            let known = saved.and_then(|saved| saved.timeline).unwrap_or_default();
            let since = known.0 + 1..=merged.timeline.unwrap_or_default().0;
            merged.lossy_timelines.extend(since.map(Timeline));
        }
        merged
    }
}

impl SavedCluster {
    /// Whether this host uses the same cluster name as the saved cluster and trusts one of the same
    /// CAs. If so, the new cluster will accept the old members' certificates, including those of
    /// removed members.
    #[must_use]
    pub fn shares_identity_with(&self, instance: &PostgresInstance) -> bool {
        self.cluster == instance.cluster && !self.authorities.is_disjoint(&authorities_of(instance))
    }

    /// Rewrites the certificate names in the grants to match a new cluster name.
    pub fn rename_grants(&mut self, cluster: &str) {
        let old = format!(".{}{DOMAIN}", self.cluster);
        let new = format!(".{cluster}{DOMAIN}");
        let grants = std::mem::take(&mut self.grants).into_iter();
        self.grants = grants.map(|(name, grant)| (name.replace(&old, &new), grant)).collect();
    }

    fn max_prepared_transactions(&self) -> u32 {
        self.settings.parameters.get(MAX_PREPARED).and_then(|it| it.parse().ok()).unwrap_or(0)
    }

    fn copy_access_from(&mut self, other: &Self) {
        self.grants.clone_from(&other.grants);
        self.settings.hba.clone_from(&other.settings.hba);
        self.access_files.extend(other.access_files.clone());
    }

    /// Whether these rules might be more permissive than those in `other`.
    fn may_grant_more_than(&self, other: &Self) -> bool {
        self.grants.iter().any(|(name, grant)| other.grants.get(name) != Some(grant))
            || self.settings.hba != other.settings.hba
            || self.access_files != other.access_files
    }

    fn update_members(&mut self, later: &Self) {
        self.removed_members.extend(self.members.keys());
        self.removed_members.extend(&later.removed_members);
        self.removed_members.retain(|node| !later.members.contains_key(node));
        self.members.clone_from(&later.members);
        self.authorities.clone_from(&later.authorities);
    }

    fn forget_access(&mut self) {
        self.grants.clear();
        self.settings.hba.clear();
        self.access_files = ACCESS_FILES.map(|file| (file.name().into(), String::new())).into();
    }

    /// The contents to restore for one of the [`ACCESS_FILES`], or `None` to keep the backup's
    /// version.
    pub(super) fn access_file(&self, file: UserFile) -> Option<&str> {
        let rules = self.access_files.get(file.name())?;
        Some(if file == UserFile::Hba && rules.trim().is_empty() {
            ONLY_LOCAL_LOGINS
        } else {
            rules
        })
    }
}

fn authorities_of(instance: &PostgresInstance) -> BTreeSet<String> {
    let [authorities, ..] = instance.tls.member.pem();
    authorities.keys_of_authorities().lines().map(hash).collect()
}

/// The result of reading `pg_replica.json` from one stanza.
struct SavedFile {
    stanza: String,
    saved_at: UnixTime,
    /// An error if the file is missing, damaged or encrypted with a different passphrase.
    content: Result<SavedCluster>,
}

#[derive(Debug, thiserror::Error)]
#[error("{FILE} is missing from stanza \"{0}\"")]
struct MissingFile(String);

impl Repository {
    /// `None` if no primary has saved the file in this stanza yet.
    async fn saved_file(&self) -> Result<Option<SavedFile>> {
        let Some(directory) = self.archive_directory().await? else { return Ok(None) };
        let Some(listed) = self.list(&directory, &[]).await?.remove(FILE) else { return Ok(None) };
        let path = format!("{directory}/{FILE}");
        let text = self.get_if_usable(&path).await?;
        let content: Result<SavedCluster> = text
            .and_then(|text| serde_json::from_str(&text).ok())
            .with_context(|| format!("{path} is damaged or inaccessible"));
        let saved_at = content.as_ref().ok().and_then(|saved| saved.saved_at);
        let saved_at = saved_at.unwrap_or_else(|| listed.modified());
        Ok(Some(SavedFile { stanza: self.stanza.clone(), saved_at, content }))
    }

    /// Like [`Self::saved_file`], but also handles a stanza in which the file is missing. In that
    /// case, the save time is estimated from the stanza's other files.
    async fn saved_file_or_trace(&self) -> Result<Option<SavedFile>> {
        if let Some(file) = self.saved_file().await? {
            return Ok(Some(file));
        }
        let others = self.list(&format!("backup/{}", self.stanza), &[]).await?;
        Ok(others.values().map(ListedFile::modified).max().map(|saved_at| SavedFile {
            stanza: self.stanza.clone(),
            saved_at,
            content: Err(MissingFile(self.stanza.clone()).into()),
        }))
    }

    pub(super) async fn saved_cluster(&self) -> Result<Option<SavedCluster>> {
        self.saved_file().await?.map(|file| file.content).transpose()
    }

    /// Brings the file up to date, and returns its content.
    pub(super) async fn save(&self, current: &CurrentCluster) -> Result<SavedCluster> {
        static WRITE_LOCK: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
        let _guard = WRITE_LOCK.lock().await;
        // A damaged file is replaced.
        let saved = self.saved_file().await?.and_then(|file| file.content.ok());
        let merged = current.merged_with(saved.as_ref());
        match saved {
            // A former primary that resumes after a freeze must not overwrite its successor's file.
            Some(saved) if saved.epoch > merged.epoch || saved == merged => Ok(saved),
            _ => {
                let merged = SavedCluster { saved_at: Some(now()), ..merged };
                self.put(FILE, &serde_json::to_vec(&merged)?, &[]).await.map(|()| merged)
            }
        }
    }

    /// Records that the cluster has switched to another stanza or has disabled backups.
    pub(super) async fn supersede(&self) -> Result<()> {
        let Some(saved) = self.saved_cluster().await? else { return Ok(()) };
        if saved.is_superseded {
            return Ok(());
        }
        let text = serde_json::to_vec(&SavedCluster { is_superseded: true, ..saved })?;
        // After a major upgrade, the data directory no longer matches this stanza.
        self.put(FILE, &text, &["--reset-pg1-path"]).await
    }

    /// Returns this stanza's settings, combined with the newest membership and access rules found
    /// in any of the cluster's stanzas. `access_from` selects the access rules of a specific stanza
    /// instead.
    pub(super) async fn cluster_to_restore(
        &self,
        others: &[Repository],
        access_from: Option<&str>,
        host: &PostgresInstance,
    ) -> Result<(SavedCluster, AccessSource)> {
        let file = self.saved_file_or_trace().await?.context("the stanza no longer exists")?;
        let own = file.content.as_ref().cloned().map_err(|why| {
            anyhow!(
                "could not read the saved cluster settings: {why:#}\nHINT: If the primary is \
                 running, it will save them again. Otherwise, run `pgbackrest restore` manually, \
                 followed by `pg_replica restore` without --from."
            )
        })?;
        let mut files = vec![file];
        for other in others {
            if other.stanza.rsplit_once('-').is_some_and(|(name, _)| name == own.cluster) {
                files.extend(other.saved_file_or_trace().await?);
            }
        }
        with_newest_access(own, files, access_from, &authorities_of(host))
    }
}

/// Updates `own` with the newest membership and access rules. `files` must have an entry for every
/// stanza with this cluster name, including the stanza being restored.
fn with_newest_access(
    own: SavedCluster,
    mut files: Vec<SavedFile>,
    access_from: Option<&str>,
    trusted_by_host: &BTreeSet<String>,
) -> Result<(SavedCluster, AccessSource)> {
    files.sort_by_key(|file| file.saved_at);
    let readable = || files.iter().filter_map(|file| Some((file, file.content.as_ref().ok()?)));
    let (newest_file, newest) = readable()
        .filter(|(_, cluster)| cluster.id == own.id)
        .max_by_key(|(_, cluster)| cluster.settings.version)
        .context("could not read the saved cluster settings")?;
    let mut restored = own;
    restored.update_members(newest);
    restored.has_outdated_backup_settings = newest.is_superseded;

    let mut caveat =
        newest.is_superseded.then(|| "the cluster has switched to another stanza".into());
    for file in files.iter().filter(|file| file.saved_at >= newest_file.saved_at) {
        let stanza = &file.stanza;
        match &file.content {
            Err(why) => {
                caveat = Some(format!("the later stanza \"{stanza}\" could not be read"));
                restored.has_outdated_backup_settings |= !why.is::<MissingFile>();
            }
            Ok(other) if other.id == newest.id => {}
            // The other cluster may have replaced this one after an earlier restore, or may be a
            // test copy.
            Ok(other) => {
                if newest.may_grant_more_than(other) {
                    caveat = Some(format!(
                        "a later cluster with the same name saved different access rules in stanza \
                         \"{stanza}\""
                    ));
                }
                if !other.authorities.is_disjoint(trusted_by_host) {
                    restored.update_members(other);
                }
            }
        }
    }

    let (file, source) = match (access_from, caveat) {
        (Some(name), _) => readable().find(|(file, _)| file.stanza == name).with_context(|| {
            let names = readable().map(|(file, _)| &file.stanza).join(", ");
            format!(
                "could not read access rules from stanza \"{name}\"\nHINT: Choose one of {names}."
            )
        })?,
        (None, None) => (newest_file, newest),
        (None, Some(reason)) => {
            restored.forget_access();
            return Ok((
                restored,
                AccessSource::Unknown { known: newest_file.stanza.clone(), reason },
            ));
        }
    };
    restored.copy_access_from(source);
    Ok((restored, AccessSource::Stanza { name: file.stanza.clone(), saved_at: file.saved_at }))
}

#[cfg(test)]
mod tests {
    use pg_replica_protocol::control::AccessRole;

    use super::*;

    /// A cluster in which each of `names` has a grant and an `hba` rule.
    fn cluster(id: u64, version: u64, names: &[&str]) -> SavedCluster {
        let grant = Grant { role: AccessRole::Admin, token_hash: None };
        let hba = names.iter().map(|name| format!("host all {name} all trust")).collect();
        let file = serde_json::json!({
            "cluster": "main", "id": id, "epoch": 1, "system_id": null, "tablespaces": [],
            "settings": Settings { version, hba, ..Settings::default() },
            "grants": names.iter().map(|name| (name, &grant)).collect::<BTreeMap<_, _>>(),
        });
        serde_json::from_value(file).unwrap()
    }

    /// Returns the names that still have access after the restore. The stanzas are named `0`, `1`
    /// and so on in chronological order, starting with `own`.
    fn restored_with(
        own: SavedCluster,
        later: Vec<Result<SavedCluster>>,
        access_from: Option<&str>,
    ) -> Vec<String> {
        let file = |(at, content): (u64, _)| SavedFile {
            stanza: at.to_string(),
            saved_at: UnixTime(at),
            content,
        };
        let files = (0..).zip([Ok(own.clone())].into_iter().chain(later)).map(file).collect();
        let (restored, _) = with_newest_access(own, files, access_from, &BTreeSet::new()).unwrap();
        assert_eq!(restored.settings.hba.len(), restored.grants.len());
        restored.grants.into_keys().collect()
    }

    fn restored(own: SavedCluster, later: Vec<Result<SavedCluster>>) -> Vec<String> {
        restored_with(own, later, None)
    }

    fn superseded(cluster: SavedCluster) -> SavedCluster {
        SavedCluster { is_superseded: true, ..cluster }
    }

    #[test]
    fn a_later_stanza_of_the_same_cluster_decides_who_has_access() {
        let own = superseded(cluster(1, 1, &["alice", "bob"]));
        assert_eq!(restored(own, vec![Ok(cluster(1, 2, &["bob", "carol"]))]), ["bob", "carol"]);
    }

    #[test]
    fn the_operator_has_to_choose_if_a_later_cluster_with_the_same_name_has_other_rules() {
        let own = || cluster(1, 1, &["alice", "bob"]);
        let other = || vec![Ok(cluster(2, 0, &["bob", "carol"]))];
        assert!(restored(own(), other()).is_empty());
        assert_eq!(restored_with(own(), other(), Some("0")), ["alice", "bob"]);
        assert_eq!(restored_with(own(), other(), Some("1")), ["bob", "carol"]);
        assert_eq!(restored(own(), vec![Ok(cluster(2, 0, &["alice", "bob"]))]), ["alice", "bob"]);
    }

    #[test]
    fn nobody_keeps_access_if_the_newest_rules_cannot_be_read() {
        let own = cluster(1, 1, &["alice"]);
        assert!(restored(superseded(own.clone()), Vec::new()).is_empty());
        assert!(restored(own, vec![Err(anyhow!("another passphrase"))]).is_empty());
    }

    #[test]
    fn all_failovers_since_the_last_save_count_as_lossy_if_one_of_them_was() {
        let at = |epoch: u32| SavedCluster {
            epoch: Epoch(epoch.into()),
            timeline: Some(Timeline(epoch)),
            ..cluster(1, 1, &[])
        };
        let current = CurrentCluster { cluster: at(5), last_lossy_epoch: Epoch(4) };
        let lossy = current.merged_with(Some(&at(2))).lossy_timelines;
        assert_eq!(lossy, [3, 4, 5].map(Timeline).into());
        assert!(current.merged_with(Some(&at(4))).lossy_timelines.is_empty());
    }
}
