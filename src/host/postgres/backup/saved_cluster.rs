//! The parts of the control state that are saved with the backups: settings, access rules and
//! members.
//!
//! A restore does not roll this state back to the target time, because that would reinstate access
//! that has since been revoked. Each stanza holds only the newest version of the state. When an
//! older stanza is restored, the access rules are taken from the cluster's newest stanza. A restore
//! does without whatever it cannot read.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use futures_util::future::join_all;
use itertools::Itertools;
use pg_replica_protocol::certificate_names::DOMAIN;
use pg_replica_protocol::control::{ControlState, Grant, Member, Settings, is_backup_secret};
use pg_replica_protocol::ids::{ClusterId, Epoch, NodeId, StoreId, UnixTime};
use ring::digest;
use serde::{Deserialize, Serialize};

use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::configuration::user_files::UserFile;
use crate::postgres::data_directory::tablespaces;

use super::error::{PgBackRestError, is_pgbackrest_error};
use super::jobs::backup_directories;
use super::repository::Repository;
use super::stanzas;
use super::tasks::now;

const FILE: &str = "pg_replica.json";
/// The files in the data directory that grant access.
pub(super) const ACCESS_FILES: [UserFile; 2] = [UserFile::Hba, UserFile::Ident];
/// Used in place of an empty `pg_hba.conf`, which PostgreSQL would reject.
const ONLY_LOCAL_LOGINS: &str = "local all all peer\n";
/// Recovery fails if this parameter is lower than it was when the WAL was written. We therefore
/// save the highest value ever configured.
const MAX_PREPARED: &str = "max_prepared_transactions";

/// The content of `pg_replica.json` in a stanza.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct SavedCluster {
    /// The name of the cluster that saved the file.
    pub cluster: String,
    /// Distinguishes this cluster's stanzas from those of another cluster with the same name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    id: Option<ClusterId>,
    /// When the contents last changed. The file's modification time is unreliable, because copying
    /// a repository resets it.
    saved_at: UnixTime,
    /// The epoch of the primary that wrote the file.
    pub(super) epoch: Epoch,
    /// The stanzas with the same cluster name that existed before this one.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) earlier_stanzas: BTreeSet<String>,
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
    /// Whether the cluster has stopped using this stanza. If so, this file is no longer kept up to
    /// date.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_superseded: bool,
}

/// What a restore could read of the saved cluster.
pub struct SavedState {
    /// The settings, access rules and members. They are empty as far as they are unknown.
    pub cluster: SavedCluster,
    /// Why the stanza's own file could not be read, if that was the case.
    pub unreadable: Option<String>,
    /// Where the access rules in `cluster` were taken from.
    pub access: AccessSource,
    /// Whether the cluster may have stopped using the saved repository or passphrase.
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
        /// The newest readable stanza that is known to belong to this cluster.
        known: Option<String>,
        /// Why the rules are unknown or may be outdated.
        reason: String,
    },
}

impl SavedCluster {
    /// Captures the current state. This may block, because it reads files in the data directory.
    pub(super) fn current(instance: &PostgresInstance, control: &ControlState) -> Result<Self> {
        let mut settings = control.configured_settings();
        settings.backup.retain(|name, _| !is_backup_secret(name));
        let rules_of = |file: &UserFile| Some((file.name().to_owned(), file.own_rules(instance)?));
        // Skip invalid files. PostgreSQL is not using their rules, and they would make a restore
        // fail.
        let good_files = ACCESS_FILES.iter().filter(|file| file.is_good(instance));
        let mut members = control.members.clone();
        members.values_mut().for_each(|member| member.store_id = StoreId::default());
        Ok(Self {
            cluster: control.cluster.clone(),
            id: Some(control.id),
            epoch: control.last_timeline().map(|it| it.origin.epoch).unwrap_or_default(),
            settings,
            grants: control.grants.clone(),
            access_files: good_files.filter_map(rules_of).collect(),
            members,
            removed_members: control.removed_members.clone(),
            authorities: authorities_of(instance),
            tablespaces: tablespaces::used_by(&instance.data)?.into_iter().collect(),
            ..Self::default()
        })
    }

    /// Combines the current state with the historical information that exists only in the saved
    /// file, such as former tablespace locations.
    fn merged_with(&self, saved: &Self) -> Self {
        let mut merged = self.clone();
        merged.saved_at = saved.saved_at;
        merged.earlier_stanzas.clone_from(&saved.earlier_stanzas);
        merged.tablespaces.extend(saved.tablespaces.iter().cloned());
        let highest = saved.max_prepared_transactions();
        if highest > merged.max_prepared_transactions() {
            merged.settings.parameters.insert(MAX_PREPARED.into(), highest.to_string());
        }
        for (name, rules) in &saved.access_files {
            merged.access_files.entry(name.clone()).or_insert_with(|| rules.clone());
        }
        merged
    }

    /// Adds the only saved parameter that recovery and adoption need. The others might not work on
    /// this host. The node applies them later, and does without them if PostgreSQL rejects them.
    pub fn add_recovery_parameters(&self, parameters: &mut BTreeMap<String, String>) {
        if let Some(value) = self.settings.parameters.get(MAX_PREPARED) {
            parameters.entry(MAX_PREPARED.into()).or_insert_with(|| value.clone());
        }
    }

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
    let hash = |key: &str| {
        let digest = digest::digest(&digest::SHA256, key.as_bytes());
        digest.as_ref().iter().map(|byte| format!("{byte:02x}")).join("")
    };
    authorities.keys_of_authorities().lines().map(hash).collect()
}

impl Repository {
    /// `None` if no primary has saved the file in this stanza yet.
    pub(super) async fn saved_cluster(&self) -> Result<Option<SavedCluster>> {
        let Some(text) = self.get(FILE).await? else { return Ok(None) };
        serde_json::from_str(&text).map(Some).with_context(|| format!("{FILE} is damaged"))
    }

    /// Brings the file up to date.
    pub(super) async fn save(&self, current: &SavedCluster) -> Result<()> {
        static WRITE_LOCK: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
        let _guard = WRITE_LOCK.lock().await;
        let is_damaged = |why: &anyhow::Error| {
            why.is::<serde_json::Error>()
                || is_pgbackrest_error(why, PgBackRestError::is_undecryptable)
        };
        let saved = match self.saved_cluster().await {
            Err(why) if is_damaged(&why) => None,
            saved => saved?,
        };
        let mut next = current.clone();
        if let Some(saved) = saved {
            next = current.merged_with(&saved);
            // A former primary that resumes after a freeze must not overwrite its successor's file.
            if saved.epoch > next.epoch || saved == next {
                return Ok(());
            }
        } else {
            next.earlier_stanzas.extend(self.related_stanzas().await?);
        }
        next.saved_at = now();
        self.put(FILE, &serde_json::to_vec(&next)?, &[]).await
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
}

/// The files of the stanzas with one cluster name, keyed by stanza. An error means that a file is
/// missing, damaged or encrypted with a different passphrase.
type SavedFiles = BTreeMap<String, Result<SavedCluster>>;

/// Returns `None` for a stanza that was never used, unless its file `is_needed`. A restored cluster
/// leaves such a stanza if the operator discards it at once, to restore to another time.
async fn read_file(
    settings: &BTreeMap<String, String>,
    stanza: &str,
    is_needed: bool,
) -> Result<Option<SavedCluster>> {
    let repository = stanzas::open(settings, stanza)?;
    let file = repository.saved_cluster().await?;
    if file.is_none() && (is_needed || !backup_directories(&repository).await?.is_empty()) {
        bail!("{FILE} is missing");
    }
    Ok(file)
}

impl SavedState {
    /// Returns this stanza's settings, combined with the newest membership and access rules found
    /// in any of the cluster's stanzas. `access_from` selects the access rules of a specific stanza
    /// instead, and this function fails only if those cannot be read.
    pub(super) async fn read(
        settings: &BTreeMap<String, String>,
        stanza: &str,
        access_from: Option<&str>,
        host: &PostgresInstance,
    ) -> Result<Self> {
        let read = async |name: String| {
            let file = read_file(settings, &name, name == stanza).await;
            Some((name, file.transpose()?))
        };
        let others = stanzas::open(settings, stanza)?.related_stanzas().await;
        let names = others.iter().flatten().cloned().chain([stanza.to_owned()]);
        let files = SavedFiles::from_iter(join_all(names.map(read)).await.into_iter().flatten());
        let mut state = Self::of(stanza, &files, &authorities_of(host));
        if let Err(why) = others {
            state.distrust_access(None, format!("could not list the other stanzas: {why:#}"));
        }
        if let Some(name) = access_from {
            state.take_access_from(name, &files)?;
        }
        Ok(state)
    }

    fn of(stanza: &str, files: &SavedFiles, trusted_by_host: &BTreeSet<String>) -> Self {
        let own = match &files[stanza] {
            Ok(own) => own,
            Err(why) => return Self::unknown(stanza, format!("{why:#}")),
        };
        let readable = files.iter().filter_map(|(name, it)| Some((&**name, it.as_ref().ok()?)));
        let (newest_stanza, newest) = readable
            .filter(|(_, cluster)| cluster.id == own.id)
            .max_by_key(|(_, cluster)| (cluster.settings.version, cluster.saved_at))
            .unwrap_or((stanza, own));
        let mut state = Self {
            cluster: own.clone(),
            unreadable: None,
            access: AccessSource::Stanza { name: newest_stanza.into(), saved_at: newest.saved_at },
            has_outdated_backup_settings: newest.is_superseded,
        };
        state.cluster.update_members(newest);
        state.cluster.copy_access_from(newest);

        let mut doubt =
            newest.is_superseded.then(|| "the cluster has switched to another stanza".into());
        let saved_at = |file: &Result<SavedCluster>| file.as_ref().ok().map(|it| it.saved_at);
        for (name, file) in files.iter().sorted_by_key(|(_, file)| saved_at(file)) {
            match file {
                Err(_) if newest.earlier_stanzas.contains(name) => {}
                Err(_) => {
                    doubt = Some(format!("the later stanza \"{name}\" could not be read"));
                    state.has_outdated_backup_settings = true;
                }
                Ok(other) if other.id == newest.id || other.saved_at < newest.saved_at => {}
                // The other cluster may have replaced this one after an earlier restore, or may be
                // a test copy.
                Ok(other) => {
                    if newest.may_grant_more_than(other) {
                        doubt = Some(format!(
                            "a later cluster with the same name saved different access rules in \
                             stanza \"{name}\""
                        ));
                    }
                    if !other.authorities.is_disjoint(trusted_by_host) {
                        state.cluster.update_members(other);
                    }
                }
            }
        }
        if let Some(reason) = doubt {
            state.distrust_access(Some(newest_stanza.into()), reason);
        }
        state
    }

    fn unknown(stanza: &str, why: String) -> Self {
        let name = stanzas::cluster_of(stanza).to_owned();
        let mut cluster = SavedCluster { cluster: name, ..SavedCluster::default() };
        cluster.forget_access();
        Self {
            cluster,
            unreadable: Some(why),
            access: AccessSource::Unknown { known: None, reason: "they could not be read".into() },
            has_outdated_backup_settings: false,
        }
    }

    fn distrust_access(&mut self, known: Option<String>, reason: String) {
        self.cluster.forget_access();
        self.access = AccessSource::Unknown { known, reason };
    }

    fn take_access_from(&mut self, stanza: &str, files: &SavedFiles) -> Result<()> {
        let source = files.get(stanza).and_then(|file| file.as_ref().ok()).with_context(|| {
            let readable = files.iter().filter(|(_, file)| file.is_ok()).map(|(name, _)| name);
            format!(
                "could not read access rules from stanza \"{stanza}\"\nHINT: Omit --access-from, \
                 or choose a readable stanza ({}).",
                readable.format(", ")
            )
        })?;
        self.cluster.copy_access_from(source);
        self.access = AccessSource::Stanza { name: stanza.into(), saved_at: source.saved_at };
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;
    use pg_replica_protocol::control::AccessRole;

    use super::*;

    /// A cluster in which each of `names` has a grant and an `hba` rule.
    fn cluster(id: u64, version: u64, names: &[&str]) -> SavedCluster {
        let grant = Grant { role: AccessRole::Admin, token_hash: None };
        let hba = names.iter().map(|name| format!("host all {name} all trust")).collect();
        SavedCluster {
            id: Some(ClusterId(id)),
            settings: Settings { version, hba, ..Settings::default() },
            grants: names.iter().map(|name| ((*name).to_owned(), grant.clone())).collect(),
            ..SavedCluster::default()
        }
    }

    /// Returns the names that still have access after the restore. The stanzas are named `0`, `1`
    /// and so on in chronological order, starting with `own`.
    fn restored_with(
        own: SavedCluster,
        later: Vec<Result<SavedCluster>>,
        access_from: Option<&str>,
    ) -> Vec<String> {
        let file = |(at, content): (u64, Result<SavedCluster>)| {
            (at.to_string(), content.map(|it| SavedCluster { saved_at: UnixTime(at), ..it }))
        };
        let files = (0..).zip([Ok(own)].into_iter().chain(later)).map(file).collect();
        let mut state = SavedState::of("0", &files, &BTreeSet::new());
        access_from.into_iter().for_each(|name| state.take_access_from(name, &files).unwrap());
        assert_eq!(state.cluster.settings.hba.len(), state.cluster.grants.len());
        state.cluster.grants.into_keys().collect()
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
    fn an_earlier_stanza_does_not_have_to_be_readable() {
        let own = SavedCluster { earlier_stanzas: ["1".into()].into(), ..cluster(1, 2, &["bob"]) };
        assert_eq!(restored(own, vec![Err(anyhow!("the old passphrase"))]), ["bob"]);
    }

    #[test]
    fn only_local_logins_remain_if_the_file_is_damaged() {
        let files = [("main-1".to_owned(), Err(anyhow!("damaged")))].into();
        let state = SavedState::of("main-1", &files, &BTreeSet::new());
        assert_eq!(state.cluster.access_file(UserFile::Hba), Some(ONLY_LOCAL_LOGINS));
        assert_eq!(state.cluster.cluster, "main");
    }
}
