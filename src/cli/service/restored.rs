//! Bootstraps a new cluster from a backup. The restore saves the old cluster's settings, access
//! rules and member list on one member. That member then uses them to bootstrap the new
//! cluster.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use itertools::Itertools;
use pg_replica_host::postgres::{
    AccessSource, PostgresInstance, Purpose, RestorePlan, RestoreRequest, RestoreTarget,
    SavedCluster, backups_of, replace_file,
};
use pg_replica_node::api::read_settings;
use pg_replica_node::runtime::{Addresses, NodeConfig, initial_voters};
use pg_replica_protocol::certificate_names::admin_name;
use pg_replica_protocol::control::{
    AccessRole, Grant, Member, MemberKind, MemberTags, Mode, Settings, check_bootstrap,
    check_parameter,
};
use pg_replica_protocol::ids::{NodeId, StoreId, Timeline};

use crate::config::{Config, read_settings_file};
use crate::screen::print_line;

/// What to restore.
#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct BackupChoice {
    /// Backup repository, such as /backup. Alternatively, specify a file that contains the
    /// repository settings, in the same format as for `pg_replica config apply`.
    #[arg(long, value_name = "REPOSITORY|FILE")]
    pub(crate) from: Option<String>,
    /// Restore the database as it was at this time, such as "2026-12-22 10:00+01" [default: the
    /// end of the archive].
    #[arg(long, value_name = "TIME", group = "target")]
    pub(crate) target_time: Option<String>,
    /// Stop after the WAL record at this position, such as 0/3000060.
    #[arg(long, value_name = "LSN", group = "target")]
    pub(crate) target_lsn: Option<String>,
    /// Stop at this named restore point, created with `pg_create_restore_point()`.
    #[arg(long, value_name = "NAME", group = "target")]
    pub(crate) target_name: Option<String>,
    /// Recovery target timeline. If the target is a time or a restore point, the default is the
    /// timeline that was current at that point. Otherwise the default is the newest timeline.
    #[arg(long, value_name = "NUMBER")]
    pub(crate) target_timeline: Option<u32>,
    /// Use only this backup. By default, the restore uses the newest backup that can reach the
    /// recovery target. If that backup is damaged, older backups are tried.
    #[arg(long, value_name = "LABEL", requires = "from")]
    pub(crate) backup: Option<String>,
    /// The stanza to restore, if the repository has several.
    #[arg(long, value_name = "NAME", requires = "from")]
    pub(crate) stanza: Option<String>,
    /// Restore the access rules from this stanza. By default, the cluster's latest saved rules are
    /// restored. If those rules might be out of date, no rules are restored.
    #[arg(long, value_name = "STANZA", requires = "from")]
    pub(crate) access_from: Option<String>,
    /// Disable backups in the new cluster, for example when you only need to retrieve one table.
    #[arg(long, requires = "from")]
    pub(crate) no_backups: bool,
    /// Use the member list from this host's configuration file. By default, the old cluster's most
    /// recent member list is used, provided that it includes this host.
    #[arg(long, requires = "from")]
    pub(crate) config_members: bool,
}

impl BackupChoice {
    fn target(&self) -> Result<RestoreTarget> {
        match (&self.target_time, &self.target_lsn, &self.target_name) {
            (Some(time), ..) => time.parse().map(RestoreTarget::Time).map_err(anyhow::Error::msg),
            (_, Some(lsn), _) => RestoreTarget::lsn(lsn),
            (.., Some(name)) => Ok(RestoreTarget::Name(name.clone())),
            (None, None, None) => Ok(RestoreTarget::Latest),
        }
    }

    /// Interprets `--from` as either a settings file or a repository location.
    fn settings(&self) -> Result<Settings> {
        let from = self.from.clone().unwrap_or_default();
        if Path::new(&from).is_file() {
            let file = read_settings_file(from.as_ref())?;
            return read_settings(&file);
        }
        Ok(Settings { backup: [("repository".into(), from)].into(), ..Settings::default() })
    }

    /// Describes the backups of clusters with this name, in one line per stanza.
    pub(crate) async fn existing(&self, cluster: &str) -> Result<Vec<String>> {
        let settings = self.settings()?.backup;
        let Some(repository) = settings.get("repository") else { return Ok(Vec::new()) };
        // Do not require pgBackRest just to look into a directory that holds no repository.
        let has_stanzas = Path::new(repository).join("backup").try_exists();
        if repository.starts_with('/') && has_stanzas.is_ok_and(|exists| !exists) {
            return Ok(Vec::new());
        }
        backups_of(cluster, &settings).await
    }

    /// Plans the restore, and adapts the restored settings and member list to the local
    /// configuration.
    pub(crate) async fn plan(
        &self,
        config: &Config,
        instance: &PostgresInstance,
        purpose: Purpose,
    ) -> Result<RestorePlan> {
        let given = self.settings()?;
        let request = RestoreRequest {
            settings: given.backup.clone(),
            stanza: self.stanza.clone(),
            access_from: self.access_from.clone(),
            backup: self.backup.clone(),
            timeline: self.target_timeline.map(Timeline),
            target: self.target()?,
            purpose,
            report: print_line,
        };
        let mut plan = RestorePlan::new(instance, request).await?;
        // With outdated settings, the first backup could be unencrypted or use a leaked passphrase.
        let makes_backups = purpose == Purpose::NewCluster && !self.no_backups;
        if makes_backups && plan.cluster.has_outdated_backup_settings {
            bail!(
                "the repository or passphrase for the new cluster's backups may be \
                 outdated\nDETAIL: Stanza {} has been superseded, and the newer stanza cannot be \
                 read with these settings.\nHINT: Add --no-backups. After the restore, enable \
                 backups with the current settings.",
                plan.stanza()
            );
        }
        if matches!(plan.access, AccessSource::Unknown { .. }) {
            plan.cluster.settings.hba.clone_from(&given.hba);
        }
        if plan.cluster.cluster != config.cluster {
            restrict_copy(&config.settings.hba, &mut plan.cluster.settings.hba);
        }
        self.choose_members(config, instance, &mut plan.cluster);
        if purpose == Purpose::NewCluster {
            plan.warnings.extend(make_first_primary(config, &mut plan.cluster.members));
        }
        self.adapt_settings(config, given, &mut plan);
        plan.cluster.rename_grants(&config.cluster);
        Ok(plan)
    }

    /// Chooses between the member list in the backup and the one in the configuration file, and
    /// stores the result in `cluster.members`.
    ///
    /// A configuration file lists the members that existed when its host was set up. If a member
    /// was replaced later, the older files still list the old member, and only the backup has the
    /// correct list.
    fn choose_members(
        &self,
        config: &Config,
        instance: &PostgresInstance,
        cluster: &mut SavedCluster,
    ) {
        let shares_identity = cluster.shares_identity_with(instance);
        let own = cluster.members.get(&config.member);
        let was_member = own.is_some_and(|it| it.address == config.me().peers.to_string());
        let has_changed = config.join || !cluster.members.keys().eq(config.members.keys());
        if shares_identity && was_member && has_changed && !self.config_members {
            return;
        }

        let saved = std::mem::replace(&mut cluster.members, config.node_config().initial_members);
        if shares_identity {
            cluster
                .removed_members
                .extend(saved.keys().filter(|it| !config.members.contains_key(it)));
        } else {
            cluster.removed_members.clear();
        }
        if cluster.cluster == config.cluster {
            cluster
                .members
                .iter_mut()
                .for_each(|(node, member)| inherit_tags(*node, member, &saved));
        }
    }

    fn adapt_settings(&self, config: &Config, given: Settings, plan: &mut RestorePlan) {
        let SavedCluster { members, settings, .. } = &mut plan.cluster;
        settings.version = 0;
        settings.paused = false;
        settings.parameters.extend(config.postgres.parameters.clone());
        settings.parameters.retain(|name, _| !Settings::ARCHIVING.contains(&name.as_str()));
        // The backup may come from a release that accepted different parameters.
        settings.parameters.retain(|name, value| {
            let warn = |why| plan.warnings.push(format!("skipping parameter {name}: {why}"));
            check_parameter(name, value).map_err(warn).is_ok()
        });
        settings.backup.extend(given.backup);
        if self.no_backups {
            settings.backup.clear();
        }
        // `quorum-sync` requires two members that can be promoted. A single-member cluster keeps
        // its mode, which takes effect once it has a standby.
        if members.values().filter(|it| it.is_candidate()).count() < 2 && members.len() > 1 {
            settings.mode = Mode::Async;
        }
    }
}

/// Restricts access to a backup that is restored under a different cluster name, such as a staging
/// copy. Only the networks passed to `init --clients` may connect. A restore under the original
/// name ignores the rules in the configuration file. Those rules date from the cluster's first
/// start and may have been revoked since.
fn restrict_copy(configured: &[String], restored: &mut Vec<String>) {
    if configured.is_empty() {
        return;
    }
    // The restored rules still apply to Unix-domain sockets and to physical replication.
    let reject_others = ["host all all all reject".to_owned()];
    *restored = [configured, &reject_others, restored].concat();
}

/// Gives a configured member the tags that it had in the old cluster. On the same host, the saved
/// tags are newer than the configuration file. On a new host, tags in that file take precedence.
fn inherit_tags(node: NodeId, member: &mut Member, saved: &BTreeMap<NodeId, Member>) {
    let is_same = |(number, old): &(&NodeId, &Member)| {
        old.kind == member.kind
            && old.name == member.name
            && (old.name.is_some() || **number == node)
    };
    let Some((_, old)) = saved.iter().find(is_same) else { return };
    let has_own_tags =
        member.no_failover || member.tags.no_vote || member.priority != Member::DEFAULT_PRIORITY;
    if old.address == member.address || !has_own_tags {
        member.priority = old.priority;
        member.no_failover = old.no_failover;
        member.tags = old.tags;
    }
}

/// This member will be the first primary, because it has the only copy of the database. Removes the
/// tags that make this impossible, and returns a warning if its tags are not respected.
fn make_first_primary(config: &Config, members: &mut BTreeMap<NodeId, Member>) -> Option<String> {
    let own = members.get_mut(&config.member).filter(|own| !own.is_candidate())?;
    let consequence = if own.tags.no_vote {
        own.tags = MemberTags { no_vote: false, delay_seconds: 0, ..own.tags };
        "loses its no_vote tag and any replay delay"
    } else {
        "is tagged no_failover"
    };
    Some(format!(
        "this member will be the first primary, although it {consequence}; to avoid that, run the \
         restore on another member"
    ))
}

/// Fails unless this host can start a cluster with the planned members.
pub(crate) fn check_members(config: &Config, cluster: &SavedCluster) -> Result<()> {
    let mut members = cluster.members.clone();
    // Each node reports its real store ID when it starts.
    members.iter_mut().for_each(|(node, member)| member.store_id = StoreId(node.0));
    ensure!(
        !members.is_empty(),
        "this host is configured with `join = true` but was not a member of the backed-up cluster; \
         create configuration files for a new cluster with `pg_replica init`"
    );
    if let Err(why) = check_bootstrap(&members, &cluster.settings) {
        bail!(
            "cannot bootstrap a cluster with these members: {why}; list the desired members in \
             each host's configuration file, and add --config-members"
        );
    }

    // The restored member initializes Raft, so it must be a voter.
    let voters = initial_voters(&members).map(|(node, _)| *node).collect_vec();
    ensure!(
        voters.contains(&config.member),
        "this member will not be a voter; run this command on one of {}",
        voters.iter().filter(|it| members[it].kind == MemberKind::Data).join(", ")
    );

    // If the cluster uses a shared secret, reusing a member number adds no risk, because any member
    // can already issue any certificate.
    let reused = members.keys().filter(|node| cluster.removed_members.contains(node)).join(", ");
    ensure!(
        reused.is_empty() || config.tls_files().is_none(),
        "{reused} was removed from the cluster, and its old certificate would become valid again; \
         give this member a new number, or create a new CA with `pg_replica certs`"
    );
    Ok(())
}

/// Grants the admin role to the admin certificate. Commands that run in a container need this
/// certificate to access the cluster. The private key is derived from the shared secret, so this
/// does not widen access.
pub(crate) fn grant_admin(config: &Config, cluster: &mut SavedCluster) {
    let admin = Grant { role: AccessRole::Admin, token_hash: None };
    cluster.grants.entry(admin_name(&config.cluster)).or_insert(admin);
}

/// Fails if the restore would overwrite a database. Problems that we merely predict are reported as
/// warnings, because the operator can fix them while the backup is being copied.
pub(crate) async fn check_host(plan: &RestorePlan, host: &PostgresInstance) -> Result<()> {
    let instance = plan.instance_on(host)?;
    if let Some(directory) = plan.occupied_directories(&instance).first() {
        bail!(
            "{} is in use; stop pg_replica and move the directory elsewhere, or use another host",
            directory.display()
        );
    }
    for problem in plan.problems(&instance).await {
        print_line(&format!("WARNING: {problem}"));
    }
    Ok(())
}

/// Restores the data directory, and configures `instance` with the restored parameters.
pub(crate) async fn for_new_cluster(
    plan: &RestorePlan,
    config: &Config,
    instance: &mut PostgresInstance,
) -> Result<()> {
    let file = file(config);
    // Write this file first, and keep it if the restore fails. If the members are started anyway,
    // they then report the missing database instead of creating an empty one.
    fs::create_dir_all(&config.state_dir)
        .and_then(|()| replace_file(&file, &serde_json::to_vec(&plan.cluster)?))
        .with_context(|| format!("could not write {}", file.display()))?;
    instance.parameters.clone_from(&plan.cluster.settings.parameters);
    plan.run(instance, print_line).await
}

/// Whether an earlier attempt has already restored the data directory.
pub(crate) fn is_complete(config: &Config, instance: &PostgresInstance) -> bool {
    file(config).exists() && instance.data.join("PG_VERSION").exists()
}

/// Builds the runtime configuration, including any cluster state saved by a restore.
pub(super) fn node_config(config: &Config) -> Result<NodeConfig> {
    let file = file(config);
    let mut node = config.node_config();
    if !file.exists() {
        return Ok(node);
    }
    let saved = fs::read(&file).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
    let saved: SavedCluster =
        saved.with_context(|| format!("could not read {}", file.display()))?;
    for (number, member) in &saved.members {
        let known = Addresses { node: member.address.clone(), postgres: member.postgres.clone() };
        node.addresses.entry(*number).or_insert(known);
    }
    Ok(NodeConfig {
        initial_members: saved.members,
        adopts: saved.system_id,
        settings: saved.settings,
        grants: Some(saved.grants),
        removed_members: saved.removed_members,
        waits_for_first_standby: true,
        is_restored: true,
        ..node
    })
}

fn file(config: &Config) -> PathBuf {
    config.state_dir.join("restored.json")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_with_its_own_clients_rejects_those_of_the_original() {
        let original = "hostssl all all 10.0.0.0/24 scram-sha-256";
        let own = "hostssl all all 127.0.0.1/32 scram-sha-256";
        let mut rules = vec![original.to_owned()];
        restrict_copy(&[], &mut rules);
        assert_eq!(rules, [original]);
        restrict_copy(&[own.to_owned()], &mut rules);
        assert_eq!(rules, [own, "host all all all reject", original]);
    }
}
