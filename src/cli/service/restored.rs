//! Bootstraps a new cluster from a backup. The restore saves the old cluster's settings, access
//! rules and member list on one member. That member then uses them to bootstrap the new
//! cluster.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::{Context, Result, bail, ensure};
use itertools::Itertools;
use pg_replica_host::postgres::files::{make_directory, remove_file, replace_file};
use pg_replica_host::postgres::{
    AccessSource, PostgresInstance, Purpose, Restore, RestoreRequest, SavedCluster, SavedState,
    StanzaSummary, backups_of, is_unused,
};
use pg_replica_node::api::read_settings;
use pg_replica_node::runtime::{Addresses, NodeConfig, initial_voters};
use pg_replica_protocol::certificate_names::admin_name;
use pg_replica_protocol::control::{
    AccessRole, Grant, Member, MemberKind, MemberTags, Mode, Settings, check_bootstrap,
    check_parameter,
};
use pg_replica_protocol::ids::{NodeId, StoreId, SystemId, UnixTime};
use serde::{Deserialize, Serialize};

use crate::config::{Config, read_settings_file};
use crate::screen::print_line;

/// The file in the state directory that names the restore which created a cluster of containers.
const ORIGIN_FILE: &str = "restored_from";
/// The file in the state directory that holds the [`RestoreRecord`].
const RECORD_FILE: &str = "restored.json";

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
    /// The timeline to follow: a number, `latest`, or `current` for that of the backup [default:
    /// latest].
    #[arg(long, value_name = "TIMELINE")]
    pub(crate) target_timeline: Option<String>,
    /// The backup to restore. By default, pgBackRest chooses the newest one that ended before the
    /// target time or LSN, or else the newest of all.
    #[arg(long, value_name = "LABEL", requires = "from")]
    pub(crate) backup: Option<String>,
    /// Accept a restore without a target that cannot reach the end of the archive, for example
    /// because a WAL segment is missing.
    #[arg(long, requires = "from")]
    pub(crate) accept_data_loss: bool,
    /// The stanza to restore, if the repository has several.
    #[arg(long, value_name = "NAME", requires = "from")]
    pub(crate) stanza: Option<String>,
    /// Refuse if a cluster with the same name has backups in a later stanza. Use this wherever the
    /// restore could run again unattended.
    #[arg(long, requires = "from")]
    pub(crate) only_if_newest: bool,
    /// Stanzas that --only-if-newest and --list disregard, separated by commas.
    #[arg(long, value_name = "NAMES", value_delimiter = ',', requires = "from")]
    pub(crate) ignore_stanzas: Vec<String>,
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
    /// Any other options for `pgbackrest restore`, such as --process-max=8.
    #[arg(last = true, value_name = "PGBACKREST_OPTIONS", requires = "from")]
    pub(crate) pgbackrest_options: Vec<String>,
}

/// A restore whose settings and members have been adapted to the local configuration.
pub(crate) struct PreparedRestore {
    pub(crate) restore: Restore,
    pub(crate) warnings: Vec<String>,
}

/// The content of `restored.json` in the state directory.
#[derive(Serialize, Deserialize)]
struct RestoreRecord {
    /// The pgBackRest command.
    command: String,
    /// Where recovery has ended, once it has.
    summary: Option<String>,
    system_id: Option<SystemId>,
    cluster: SavedCluster,
}

impl BackupChoice {
    /// The options for `pgbackrest restore`.
    fn options(&self) -> Result<Vec<String>> {
        let time = self.target_time.as_deref().map(complete_time).transpose()?;
        let targets = [("time", &time), ("lsn", &self.target_lsn), ("name", &self.target_name)];
        let mut options = Vec::new();
        for (kind, target) in targets {
            let Some(target) = target else { continue };
            options.extend([format!("--type={kind}"), format!("--target={target}")]);
        }
        options.extend(self.target_timeline.iter().map(|it| format!("--target-timeline={it}")));
        options.extend(self.backup.iter().map(|label| format!("--set={label}")));
        options.extend(self.pgbackrest_options.iter().cloned());
        Ok(options)
    }

    /// Interprets `--from` as either a settings file or a repository location.
    pub(crate) fn settings(&self) -> Result<Settings> {
        let from = self.from.clone().unwrap_or_default();
        if Path::new(&from).is_file() {
            let file = read_settings_file(from.as_ref())?;
            return read_settings(&file);
        }
        Ok(Settings { backup: [("repository".into(), from)].into(), ..Settings::default() })
    }

    /// Describes the backups of clusters with this name; see [`backups_of`].
    pub(crate) async fn existing(&self, cluster: &str) -> Result<Option<Vec<StanzaSummary>>> {
        let stanzas = backups_of(cluster, &self.settings()?.backup).await?;
        Ok(stanzas.map(|all| self.without_ignored(all)))
    }

    fn without_ignored(&self, mut stanzas: Vec<StanzaSummary>) -> Vec<StanzaSummary> {
        stanzas.retain(|stanza| !self.ignore_stanzas.iter().any(|name| name == stanza.name()));
        stanzas
    }

    /// Keeps a restore from being repeated. Suppose that a cluster was restored from stanza A in
    /// March, has backed up to stanza B ever since, and loses all its disks in June. If the request
    /// is still in its configuration, it would come back with the data of March, and look healthy.
    async fn check_newest(&self, restore: &Restore) -> Result<()> {
        let newer = restore.newer_stanzas().await.context("could not look for newer backups")?;
        let newer = self.without_ignored(newer);
        ensure!(
            newer.is_empty(),
            "refusing to restore stanza {}, because a newer cluster of the same name has \
             backups\n  {}\nHINT: Choose the newest stanza with --stanza. To go back to the older \
             one, add --ignore-stanzas {}.",
            restore.stanza(),
            newer.iter().join("\n  "),
            newer.iter().map(StanzaSummary::name).join(",")
        );
        Ok(())
    }

    /// Reads the stanza, and adapts the saved settings and members to the local configuration.
    pub(crate) async fn prepare(
        &self,
        config: &Config,
        instance: &PostgresInstance,
        purpose: Purpose,
    ) -> Result<PreparedRestore> {
        let given = self.settings()?;
        let request = RestoreRequest {
            settings: given.backup.clone(),
            stanza: self.stanza.clone(),
            access_from: self.access_from.clone(),
            options: self.options()?,
            purpose,
            accepts_data_loss: self.accept_data_loss,
        };
        let mut restore = Restore::open(instance, request).await?;
        if self.only_if_newest {
            self.check_newest(&restore).await?;
        }
        let saved = &mut restore.saved;
        let mut warnings = Vec::new();
        if let Some(why) = &saved.unreadable {
            warnings.push(format!(
                "could not read the saved settings and members, so this host's configuration file \
                 is used instead: {why}"
            ));
            let hba = std::mem::take(&mut saved.cluster.settings.hba);
            saved.cluster.settings = Settings { hba, ..config.node_config().settings };
        }
        if let AccessSource::Unknown { known, reason } = &saved.access {
            saved.cluster.settings.hba.clone_from(&given.hba);
            let remedy = known.as_ref().map(|it| format!("add --access-from {it}, or "));
            warnings.push(format!(
                "no access rules are restored, because {reason}. To allow more than local logins, \
                 {}use `pg_replica config set hba=RULE` and `pg_replica access grant` afterward",
                remedy.unwrap_or_default()
            ));
        }
        if purpose == Purpose::NewCluster {
            if saved.cluster.cluster != config.cluster {
                restrict_copy(&config.settings.hba, &mut saved.cluster.settings.hba);
            }
            self.choose_members(config, instance, &mut saved.cluster, &mut warnings);
            warnings.extend(make_first_primary(config, &mut saved.cluster.members));
            self.adapt_settings(config, given, saved, &mut warnings);
            saved.cluster.rename_grants(&config.cluster);
        }
        Ok(PreparedRestore { restore, warnings })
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
        warnings: &mut Vec<String>,
    ) {
        let shares_identity = cluster.shares_identity_with(instance);
        let own = cluster.members.get(&config.member);
        let was_member = own.is_some_and(|it| it.address == config.me().peers.to_string());
        let has_changed = config.join || !cluster.members.keys().eq(config.members.keys());
        if shares_identity && was_member && has_changed && !self.config_members {
            let mut members = cluster.members.clone();
            make_first_primary(config, &mut members);
            if config.join || is_initial_voter(config, &members) {
                return;
            }
            warnings.push(
                "this member would not be a voter among the saved members, so those in its \
                 configuration file are used instead"
                    .into(),
            );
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

    fn adapt_settings(
        &self,
        config: &Config,
        given: Settings,
        saved: &mut SavedState,
        warnings: &mut Vec<String>,
    ) {
        let SavedCluster { members, settings, .. } = &mut saved.cluster;
        settings.version = 0;
        settings.paused = false;
        settings.parameters.extend(config.postgres.parameters.clone());
        settings.parameters.retain(|name, _| !Settings::ARCHIVING.contains(&name.as_str()));
        // The backup may come from a release that accepted different parameters.
        settings.parameters.retain(|name, value| {
            let warn = |why| warnings.push(format!("skipping parameter {name}: {why}"));
            check_parameter(name, value).map_err(warn).is_ok()
        });
        settings.backup.extend(given.backup);
        if self.no_backups {
            settings.backup.clear();
        } else if saved.has_outdated_backup_settings {
            // The first backup could otherwise be unencrypted, or use a leaked passphrase.
            settings.backup.clear();
            warnings.push(
                "the new cluster takes no backups, because this stanza's repository or passphrase \
                 may be outdated. Enable backups with the current settings afterward"
                    .into(),
            );
        }
        // `quorum-sync` requires two members that can be promoted. A single-member cluster keeps
        // its mode, which takes effect once it has a standby.
        if members.values().filter(|it| it.is_candidate()).count() < 2 && members.len() > 1 {
            settings.mode = Mode::Async;
        }
    }
}

/// Converts a time to the one format that pgBackRest understands, which includes the seconds.
fn complete_time(text: &str) -> Result<String> {
    let coarse = text.parse::<UnixTime>()?;
    // Commits have timestamps in microseconds, but `UnixTime` has only milliseconds.
    let (_, rest) = text.split_once('.').unwrap_or_default();
    let fraction: String = rest.chars().take_while(char::is_ascii_digit).take(6).collect();
    let seconds = UnixTime(coarse.0 - coarse.0 % 1_000).to_string();
    let point = if fraction.is_empty() { "" } else { "." };
    Ok(seconds.replace("+00:00", &format!("{point}{fraction}+00")))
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

/// The restored member initializes Raft, so it must be a voter.
fn is_initial_voter(config: &Config, members: &BTreeMap<NodeId, Member>) -> bool {
    initial_voters(members).any(|(node, _)| *node == config.member)
}

/// Fails unless this host can start a cluster with the chosen members.
pub(crate) fn check_members(config: &Config, cluster: &SavedCluster) -> Result<()> {
    let mut members = cluster.members.clone();
    // Each node reports its real store ID when it starts.
    members.iter_mut().for_each(|(node, member)| member.store_id = StoreId(node.0));
    ensure!(
        !members.is_empty(),
        "this host is configured with `join = true`, and the backup does not list it as a member; \
         create configuration files for a new cluster with `pg_replica init`"
    );
    if let Err(why) = check_bootstrap(&members, &cluster.settings) {
        bail!(
            "cannot bootstrap a cluster with these members: {why}; list the desired members in \
             each host's configuration file, and add --config-members"
        );
    }

    let voters = initial_voters(&members).filter(|(_, it)| it.kind == MemberKind::Data);
    ensure!(
        is_initial_voter(config, &members),
        "this member will not be a voter; run this command on one of {}",
        voters.map(|(node, _)| node).format(", ")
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

/// Fails if the restore would overwrite a database.
pub(crate) fn check_unoccupied(restore: &Restore, instance: &PostgresInstance) -> Result<()> {
    if let Some(directory) = restore.occupied_directories(instance).first() {
        bail!(
            "{} is in use; stop pg_replica and move the directory elsewhere, or use another host",
            directory.display()
        );
    }
    Ok(())
}

/// Restores the data directory, unless an earlier attempt has done so, and prepares `instance`
/// for the adoption. Returns a sentence that says where recovery has ended.
pub(crate) async fn for_new_cluster(
    restore: &Restore,
    config: &Config,
    instance: &mut PostgresInstance,
) -> Result<String> {
    let mut record = RestoreRecord {
        command: restore.command(),
        summary: None,
        system_id: restore.system_id(),
        cluster: restore.saved.cluster.clone(),
    };
    let earlier = RestoreRecord::read(config).ok().flatten();
    if let Some(earlier) = earlier.filter(|it| it.command == record.command)
        && earlier.summary.is_some()
        && is_unused(instance)
    {
        print_line("An earlier attempt has already recovered the database.");
        record.summary = earlier.summary;
        record.write(config)?;
    } else {
        check_unoccupied(restore, instance)?;
        // Write the record first, and keep it if the restore fails. If the members are started
        // anyway, they then report the missing database instead of creating an empty one.
        record.write(config)?;
        let staged = restore.stage(instance, print_line).await?;
        record.summary = Some(staged.summary.clone());
        record.write(config)?;
        staged.install().await?;
    }
    record.cluster.add_recovery_parameters(&mut instance.parameters);
    Ok(record.summary.unwrap_or_default())
}

impl RestoreRecord {
    fn read(config: &Config) -> Result<Option<Self>> {
        let file = file(config);
        if !file.exists() {
            return Ok(None);
        }
        let record = fs::read(&file).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
        record.with_context(|| format!("could not read {}", file.display()))
    }

    fn write(&self, config: &Config) -> Result<()> {
        let file = file(config);
        make_directory(&config.state_dir)
            .and_then(|()| replace_file(&file, &serde_json::to_vec(self)?))
            .with_context(|| format!("could not write {}", file.display()))
    }
}

/// Builds the runtime configuration, including any cluster state saved by a restore.
pub(super) fn node_config(config: &Config) -> Result<NodeConfig> {
    let mut node = config.node_config();
    let Some(RestoreRecord { cluster: saved, system_id, .. }) = RestoreRecord::read(config)? else {
        return Ok(node);
    };
    for (number, member) in &saved.members {
        let known = Addresses { node: member.address.clone(), postgres: member.postgres.clone() };
        node.addresses.entry(*number).or_insert(known);
    }
    Ok(NodeConfig {
        initial_members: saved.members,
        adopts: system_id,
        settings: saved.settings,
        grants: Some(saved.grants),
        removed_members: saved.removed_members,
        waits_for_first_standby: true,
        is_restored: true,
        ..node
    })
}

fn file(config: &Config) -> PathBuf {
    config.state_dir.join(RECORD_FILE)
}

/// Reads which restore created the cluster; `None` if none was recorded.
pub(crate) fn origin(state_dir: &Path) -> Result<Option<String>> {
    let file = state_dir.join(ORIGIN_FILE);
    match fs::read_to_string(&file) {
        Err(why) if why.kind() == io::ErrorKind::NotFound => Ok(None),
        read => read.map(Some).with_context(|| format!("could not read {}", file.display())),
    }
}

/// Records which restore creates the cluster. If none does, the record of an earlier attempt goes
/// too, because the node would otherwise wait for that attempt's database.
pub(crate) fn record_origin(state_dir: &Path, origin: Option<&str>) -> Result<()> {
    let file = state_dir.join(ORIGIN_FILE);
    let written = make_directory(state_dir).and_then(|()| match origin {
        Some(origin) => replace_file(&file, origin.as_bytes()),
        None => remove_file(&file).and_then(|()| remove_file(&state_dir.join(RECORD_FILE))),
    });
    written.with_context(|| format!("could not write to {}", state_dir.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_time_gets_seconds_and_keeps_its_microseconds() {
        let complete = |text| complete_time(text).unwrap();
        assert_eq!(complete("2026-12-24 03:00+01"), "2026-12-24 02:00:00+00");
        assert_eq!(complete("2026-12-24 03:00:05.999999Z"), "2026-12-24 03:00:05.999999+00");
        assert!(complete_time("2026-12-24 03:00").is_err());
    }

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
