//! A repository of pgBackRest. Each cluster has a stanza in it, and a file with its settings.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use pg_replica_node::env::Clock;
use pg_replica_node::event_log;
use pg_replica_protocol::control::{
    BackupPlan, ControlState, Grant, HIDDEN_VALUE, Settings, is_backup_secret,
};
use pg_replica_protocol::ids::{Epoch, SystemId, UnixTime};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tempfile::NamedTempFile;
use tokio::process::Command;
use tokio::time::timeout;

use crate::OsClock;
use crate::postgres::configuration::instance::{PostgresInstance, command_for};
use crate::postgres::configuration::names::NODE_ROLE;
use crate::postgres::data_directory::CONTROL_FILE;
use crate::postgres::programs::run_with;

/// How long the repository may take for anything but a backup or a restore.
const ANSWER_LIMIT: Duration = Duration::from_secs(25);
/// The file with a [`SavedCluster`]. It lies among the WAL, because `archive-push` is the only
/// command with which every version of pgBackRest stores a single file.
const SAVED_FILE: &str = "pg_replica.json";

/// A repository, with a configuration file that lasts as long as this value.
pub struct Repository {
    pub(super) plan: BackupPlan,
    pub(super) stanza: Option<String>,
    pub(super) config: NamedTempFile,
    /// The values that no error may show.
    secrets: Vec<String>,
}

/// A complete backup.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names say it")]
pub struct Backup {
    pub stanza: String,
    pub label: String,
    pub is_full: bool,
    pub began_at: UnixTime,
    pub ended_at: UnixTime,
    pub database_bytes: u64,
    /// What it has added to the repository.
    pub stored_bytes: u64,
    /// The newest WAL file in the archive of its stanza.
    pub last_wal: String,
}

/// What a restore needs of the control state. The repository has only the newest version, so a
/// restore brings back no right that was revoked.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "`ControlState` describes them")]
pub struct SavedCluster {
    pub cluster: String,
    pub epoch: Epoch,
    pub system_id: Option<SystemId>,
    pub settings: Settings,
    pub grants: BTreeMap<String, Grant>,
    /// The folders that tablespaces have ever had. Replay writes there, whatever they contain.
    pub tablespaces: BTreeSet<PathBuf>,
}

impl SavedCluster {
    pub(super) fn of(control: &ControlState, tablespaces: BTreeSet<PathBuf>) -> Self {
        let ControlState { cluster, system_id, grants, .. } = control.clone();
        let mut settings = control.configured_settings();
        settings.backup.retain(|name, _| !is_backup_secret(name));
        Self { cluster, epoch: control.elected.epoch, system_id, settings, grants, tablespaces }
    }
}

impl Repository {
    /// The repository of these settings `backup.*`. Without a stanza, it lists all backups.
    pub fn new(
        instance: &PostgresInstance,
        settings: &BTreeMap<String, String>,
        stanza: Option<String>,
    ) -> Result<Self, String> {
        let plan = BackupPlan::read(settings)?.ok_or("backups are off; set backup.repository")?;
        let write = || {
            let mut file = NamedTempFile::new_in(instance.socket_folder())?;
            file.write_all(config_text(instance, &plan, stanza.as_deref()).as_bytes())
                .map(|()| file)
        };
        let config = write().map_err(|why| format!("cannot configure pgBackRest: {why}"))?;
        let secrets = settings.iter().filter(|(name, _)| is_backup_secret(name));
        Ok(Self { plan, stanza, config, secrets: secrets.map(|it| it.1.clone()).collect() })
    }

    /// Fails unless this host can create a stanza in the repository of these settings. A host that
    /// has no database yet can only try to read.
    pub async fn try_out(
        instance: &PostgresInstance,
        settings: &BTreeMap<String, String>,
    ) -> Result<(), String> {
        let stanza = format!("probe_{}", OsClock.wall_ms());
        let probe = Self::new(instance, settings, Some(stanza.clone()))?;
        if !instance.data.join(CONTROL_FILE).exists() {
            return probe.ask(probe.command(&["repo-ls"])).await.map(drop);
        }
        probe.ask(probe.command(&["stanza-create", "--no-online"])).await?;
        for folder in [format!("backup/{stanza}"), format!("archive/{stanza}")] {
            probe.ask(probe.command(&["repo-rm", "--recurse", &folder])).await?;
        }
        Ok(())
    }

    /// The backups, oldest first within each stanza.
    pub async fn backups(&self) -> Result<Vec<Backup>, String> {
        /// Other codes mean that a stanza or a backup is missing.
        const UNREADABLE: u64 = 99;
        let text = self.ask(self.command(&["info", "--output=json"])).await?;
        let stanzas: Vec<Value> = serde_json::from_str(&text).map_err(|why| why.to_string())?;
        let mut backups = Vec::new();
        for stanza in &stanzas {
            let status = &stanza["repo"][0]["status"];
            if status["code"] == UNREADABLE {
                let why = self.sentence(status["message"].as_str().unwrap_or_default());
                let names: Vec<_> = stanzas.iter().filter_map(|it| it["name"].as_str()).collect();
                let advice = format!("; name one of the stanzas {}", names.join(", "));
                return Err(if names.len() > 1 { why + &advice } else { why });
            }
            let own = stanza["backup"].as_array().into_iter().flatten();
            backups.extend(own.filter_map(|backup| Backup::read(stanza, backup)));
        }
        if let Some(stanza) = &self.stanza {
            // `info` also lists backups that somebody has deleted. A label begins with that of its
            // full backup.
            let folders = self.ask(self.command(&["repo-ls", &format!("backup/{stanza}")])).await?;
            let exists = |label: &str| folders.lines().any(|folder| folder == label);
            backups.retain(|it| exists(&it.label) && it.label.split('_').take(1).all(exists));
        }
        Ok(backups)
    }

    /// Writes the file with the cluster's settings, unless it is up to date.
    pub(super) async fn save(&self, mut wanted: SavedCluster) -> Result<(), String> {
        static ONE_WRITER: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
        let _alone = ONE_WRITER.lock().await;
        let saved = self.saved().await.ok();
        wanted.tablespaces.extend(saved.iter().flat_map(|it| it.tablespaces.clone()));
        let text = serde_json::to_vec(&wanted).map_err(|why| why.to_string())?;
        if saved == Some(wanted) { Ok(()) } else { self.push_saved(&text).await }
    }

    /// The settings and rights of the stanza's cluster.
    pub(super) async fn saved(&self) -> Result<SavedCluster, String> {
        let archive = format!("archive/{}", self.stanza.as_deref().unwrap_or_default());
        // A stanza belongs to one database, so it has one folder, such as `17-1`.
        let folder = self.ask(self.command(&["repo-ls", "--filter=^[0-9]+-1$", &archive])).await?;
        let folder = folder.lines().next().ok_or(format!("{archive} is not in the repository"))?;
        let file = format!("{archive}/{folder}/{SAVED_FILE}");
        let text = self.ask(self.command(&["repo-get", &file])).await?;
        serde_json::from_str(&text).map_err(|_| format!("{file} in the repository is damaged"))
    }

    async fn push_saved(&self, bytes: &[u8]) -> Result<(), String> {
        let failed = |why| format!("cannot prepare {SAVED_FILE}: {why}");
        let folder = tempfile::tempdir_in(self.config.path().with_file_name("")).map_err(failed)?;
        let file = folder.path().join(SAVED_FILE);
        std::fs::write(&file, bytes).map_err(failed)?;
        // With a full queue, pgBackRest would drop the file and report success.
        let mut command = self.command(&["archive-push", "--reset-archive-push-queue-max"]);
        command.arg("--no-archive-async").arg(file);
        self.ask(command).await.map(drop)
    }

    pub(super) fn command(&self, arguments: &[&str]) -> Command {
        let mut command = command_for(Path::new("pgbackrest"));
        command.arg(format!("--config={}", self.config.path().display()));
        command.args(self.stanza.iter().map(|it| format!("--stanza={it}"))).args(arguments);
        // The session of a backup is idle for hours.
        command.env("PGOPTIONS", "-c idle_session_timeout=0 -c statement_timeout=0");
        command
    }

    /// Runs a command that takes no time if the repository works.
    pub(super) async fn ask(&self, mut command: Command) -> Result<String, String> {
        // Otherwise pgBackRest retries for minutes before it tells the reason.
        command.arg("--io-timeout=5");
        let silent = || format!("the repository does not answer within {ANSWER_LIMIT:?}");
        timeout(ANSWER_LIMIT, self.run(command)).await.map_err(|_| silent())?
    }

    pub(super) async fn run(&self, command: Command) -> Result<String, String> {
        let mut error = None;
        let note = |line: &str| {
            error = error.take().or_else(|| Some(line.split_once("ERROR: ")?.1.to_owned()));
            true
        };
        let printed = run_with(command, note).await;
        printed.map(|it| it.stdout).map_err(|why| match error {
            Some(error) => self.sentence(&error),
            None => format!("{why}; is the package pgbackrest installed?"),
        })
    }

    /// It goes to the log. The lines after the first may have the headers of a request.
    fn sentence(&self, error: &str) -> String {
        let first = error.lines().next().unwrap_or_default().trim_end_matches(':');
        let hide = |text: String, secret: &String| text.replace(secret, HIDDEN_VALUE);
        format!("pgBackRest: {}", self.secrets.iter().fold(first.to_owned(), hide))
    }
}

impl Backup {
    fn read(stanza: &Value, info: &Value) -> Option<Self> {
        let seconds = |name: &str| info["timestamp"][name].as_u64();
        Some(Self {
            stanza: stanza["name"].as_str()?.into(),
            last_wal: stanza["archive"][0]["max"].as_str().unwrap_or_default().into(),
            label: info["label"].as_str()?.into(),
            is_full: info["type"] == "full",
            began_at: UnixTime(seconds("start")?.saturating_mul(1_000)),
            ended_at: UnixTime(seconds("stop")?.saturating_mul(1_000)),
            database_bytes: info["info"]["size"].as_u64()?,
            stored_bytes: info["info"]["repository"]["delta"].as_u64()?,
        })
    }
}

pub(super) fn config_text(
    instance: &PostgresInstance,
    plan: &BackupPlan,
    stanza: Option<&str>,
) -> String {
    let options: String = plan.options.iter().map(|(name, it)| format!("{name}={it}\n")).collect();
    let (own, socket) = (instance.home.join("pgbackrest"), instance.socket_folder());
    format!(
        "# Written by pg_replica, which overwrites changes.\n[global]\n{options}\
         start-fast=y\nlock-path={own}\nspool-path={own}\n\
         log-level-console=off\nlog-level-file=off\nlog-level-stderr=warn\n\
         [{}]\npg1-path={}\npg1-socket-path={}\npg1-port={}\npg1-user={NODE_ROLE}\n\
         pg1-database={}\n",
        stanza.unwrap_or("none"),
        instance.data.display(),
        socket.display(),
        instance.port,
        event_log::DATABASE,
        own = own.display(),
    )
}
