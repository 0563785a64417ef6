//! How a new cluster begins with a backup. A restore leaves the settings and rights of the old
//! cluster on the first member, whose node bootstraps the new one with them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use pg_replica_host::postgres::{Fetch, PostgresInstance, Purpose, SavedCluster, replace_file};
use pg_replica_node::api::read_settings;
use pg_replica_node::runtime::NodeConfig;
use pg_replica_protocol::certificate_names::DOMAIN;
use pg_replica_protocol::control::{Mode, Settings, check_parameter};

use crate::config::{Config, read_settings_file};
use crate::screen::print_line;

/// Which backup to restore.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct BackupChoice {
    /// The repository, such as /backup, or a file for `pg_replica config apply` that has its
    /// settings.
    #[arg(long, value_name = "REPOSITORY|FILE")]
    pub(crate) from: Option<String>,
    /// Restore the database as it was at this time, such as "2026-12-22 10:00+01" [default: the
    /// end of the archive].
    #[arg(long, value_name = "TIME")]
    pub(crate) target_time: Option<String>,
    /// Whose backup to restore, if the repository has several clusters.
    #[arg(long, value_name = "NAME", requires = "from")]
    pub(crate) stanza: Option<String>,
    /// The new cluster makes no backups, for example because you need only one table of it.
    #[arg(long, requires = "from")]
    pub(crate) no_backups: bool,
}

impl BackupChoice {
    /// Finds the backup, and the settings that it gives to a cluster with this configuration.
    pub(crate) async fn find(
        &self,
        config: &Config,
        instance: &PostgresInstance,
    ) -> Result<Fetch, String> {
        let from = self.from.clone().unwrap_or_default();
        let backup = if Path::new(&from).is_file() {
            read_settings(&read_settings_file(from.as_ref())?)?.backup
        } else {
            BTreeMap::from([("repository".into(), from)])
        };
        let mut fetch =
            Fetch::plan(instance, &backup, self.stanza.clone(), self.target_time.clone()).await?;
        let SavedCluster { cluster, settings, grants, .. } = &mut fetch.saved;
        (settings.version, settings.paused) = (0, false);
        settings.parameters.extend(config.postgres.parameters.clone());
        settings.parameters.retain(|name, _| !Settings::ARCHIVING.contains(&name.as_str()));
        // Another release may have made the backup.
        settings.parameters.retain(|name, value| {
            let warn = |why| print_line(&format!("leaving out {name} of the backup: {why}"));
            check_parameter(name, value).map_err(warn).is_ok()
        });
        settings.backup.extend(backup);
        settings.backup.retain(|_, _| !self.no_backups);
        // A single member waits for its first standby instead.
        if config.candidates() < 2 && config.members.len() > 1 {
            settings.mode = Mode::Async;
        }
        let [old, new] = [&*cluster, &config.cluster].map(|name| format!(".{name}{DOMAIN}"));
        *grants = grants.iter().map(|(name, it)| (name.replace(&old, &new), it.clone())).collect();
        Ok(fetch)
    }
}

/// Fills the data directory, and gives the instance the parameters that its database needs.
pub(crate) async fn for_new_cluster(
    fetch: &Fetch,
    config: &Config,
    instance: &mut PostgresInstance,
) -> Result<Option<String>, String> {
    let (file, saved) = (file(config), serde_json::to_vec(&fetch.saved));
    // From here on, a node that starts too early waits for this database, and creates no other.
    let written = saved.map_err(io::Error::other).and_then(|saved| replace_file(&file, &saved));
    written.map_err(|why| format!("cannot write {}: {why}", file.display()))?;
    instance.parameters.clone_from(&fetch.saved.settings.parameters);
    let restored = fetch.run(instance, Purpose::NewCluster, print_line).await;
    restored.inspect_err(|_| drop(fs::remove_file(file)))
}

/// Whether an earlier attempt has filled the data directory.
pub(crate) fn is_complete(config: &Config, instance: &PostgresInstance) -> bool {
    file(config).exists() && instance.data.join("PG_VERSION").exists()
}

/// The configuration of the runtime, with what a restore has left.
pub(super) fn node_config(config: &Config) -> Result<NodeConfig, String> {
    let file = file(config);
    if !file.exists() {
        return Ok(config.node_config());
    }
    let saved = fs::read(&file).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
    let SavedCluster { system_id: adopts, settings, grants, .. } =
        saved.map_err(|why| format!("cannot read {}: {why}", file.display()))?;
    Ok(NodeConfig {
        adopts,
        settings,
        grants: Some(grants),
        waits_for_first_copy: true,
        ..config.node_config()
    })
}

fn file(config: &Config) -> PathBuf {
    config.state_dir.join("restored.json")
}
