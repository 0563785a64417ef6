//! A pgBackRest repository, and the commands that we run on it. Each cluster has its own stanza.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::Write;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use pg_replica_node::env::Clock;
use pg_replica_node::event_log;
use pg_replica_protocol::control::{BackupPlan, ControlState, is_backup_secret};
use pg_replica_protocol::diagnostic::HIDDEN;
use pg_replica_protocol::ids::{Lsn, SystemId, Timeline, UnixTime};
use pg_replica_protocol::postgres::PostgresError;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tempfile::NamedTempFile;
use tokio::process::Command;
use tokio::time::{sleep, timeout};

use crate::OsClock;
use crate::postgres::configuration::instance::{PostgresInstance, command_for};
use crate::postgres::configuration::names::NODE_ROLE;
use crate::postgres::directory_state::CONTROL_FILE;
use crate::postgres::files::volatile;
use crate::postgres::programs::{run, run_with};
use crate::postgres::wal::parse_lsn;

use super::error::PgBackRestError;

/// Timeout for a repository operation on a single small file.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(25);
/// Timeout for deleting a backup, which may consist of hundreds of thousands of files.
const REMOVAL_TIMEOUT: Duration = Duration::from_mins(10);
/// The pause before the first retry. It doubles after each further failure.
const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// How long a backup waits for its WAL to be archived, unless `backup.archive_timeout` is set.
const ARCHIVE_TIMEOUT: Duration = Duration::from_mins(15);
/// pgBackRest reads the passphrase from this variable, but ignores it unless a cipher type is
/// configured.
const PASSPHRASE_VARIABLE: &str = "PGBACKREST_REPO1_CIPHER_PASS";
/// The start of the name of a temporary stanza; see [`Repository::try_out`].
pub(super) const PROBE_PREFIX: &str = "probe_";

/// A handle to one stanza. It owns a temporary pgBackRest configuration file, which is deleted on
/// drop.
pub struct Repository {
    pub(super) plan: BackupPlan,
    pub(super) stanza: String,
    pub(super) config: NamedTempFile,
    /// Values that must be redacted from error messages.
    secrets: Vec<String>,
    pub(super) patience: Patience,
}

/// How long to keep trying when the repository is slow or connections break.
#[derive(Clone, Copy)]
pub(super) enum Patience {
    /// For the node, which should report the problem soon and will try again later.
    Brief,
    /// For a restore, which must succeed wherever plain pgBackRest would.
    Long,
}

/// The output of a successful pgBackRest command.
pub(super) struct CommandOutput {
    pub(super) stdout: String,
    pub(super) warnings: Vec<String>,
}

/// A stanza as reported by `pgbackrest info`.
#[derive(Clone, Debug)]
pub(super) struct StanzaInfo {
    pub(super) is_encrypted: bool,
    /// The major version of PostgreSQL.
    pub(super) major: u32,
    pub(super) system_id: Option<SystemId>,
    /// Oldest first.
    pub(super) backups: Vec<Backup>,
}

/// A completed backup.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Backup {
    /// The pgBackRest backup label, such as `20261222-010000F`.
    pub label: String,
    /// Whether this is a full backup, which does not depend on any other.
    pub is_full: bool,
    /// When the backup started.
    pub began_at: UnixTime,
    /// When the backup finished, truncated to whole seconds.
    pub ended_at: UnixTime,
    /// The timeline on which the backup was taken.
    pub timeline: Timeline,
    /// Where the restored database becomes consistent.
    pub stop_lsn: Lsn,
    /// The size of the restored database.
    pub database_bytes: u64,
    /// The space that this backup added to the repository.
    pub stored_bytes: u64,
    /// Whether pgBackRest found page checksum failures in the database.
    pub has_corrupt_pages: bool,
}

/// The backups in the cluster's stanza, for `pg_replica backup list`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct BackupList {
    /// The name of the stanza that the cluster currently writes to.
    pub stanza: String,
    /// The backups, oldest first.
    pub backups: Vec<Backup>,
}

impl Repository {
    /// Opens a stanza in the repository described by the given `backup.*` settings.
    pub(super) fn new(
        instance: &PostgresInstance,
        settings: &BTreeMap<String, String>,
        stanza: &str,
    ) -> Result<Self> {
        let directory = instance.socket_directory();
        Self::open(settings, stanza, &directory, |plan| config_text(instance, plan, stanza))
    }

    /// Opens a stanza only to read it, which needs no database or state directory on this host.
    pub(super) fn for_reading(settings: &BTreeMap<String, String>, stanza: &str) -> Result<Self> {
        Self::open(settings, stanza, &std::env::temp_dir(), repository_config_text)
    }

    fn open(
        settings: &BTreeMap<String, String>,
        stanza: &str,
        directory: &Path,
        text: impl FnOnce(&BackupPlan) -> String,
    ) -> Result<Self> {
        let plan = BackupPlan::read(settings)?;
        let plan = plan.context("backups are not configured; set backup.repository")?;
        let mut config =
            NamedTempFile::new_in(directory).context("could not configure pgBackRest")?;
        let text = text(&plan);
        config.write_all(text.as_bytes()).context("could not configure pgBackRest")?;
        let secrets = settings.iter().filter(|(name, _)| is_backup_secret(name));
        let secrets = secrets.map(|(_, value)| value.clone()).collect();
        Ok(Self { plan, stanza: stanza.to_owned(), config, secrets, patience: Patience::Brief })
    }

    /// The stanza to which this cluster writes.
    pub fn of_cluster(instance: &PostgresInstance, control: &ControlState) -> Result<Self> {
        let stanza = control.backup_stanza.as_deref().unwrap_or_default();
        Self::new(instance, &control.settings.backup, stanza)
    }

    /// Tests the settings by creating and removing a temporary stanza. On a host without a
    /// database, only read access is tested.
    pub async fn try_out(
        instance: &PostgresInstance,
        settings: &BTreeMap<String, String>,
    ) -> Result<()> {
        let stanza = format!("{PROBE_PREFIX}{}", OsClock.wall_ms());
        let probe = Self::new(instance, settings, &stanza)?;
        // pgBackRest only warns about a misspelt option.
        let command = probe.command(&["repo-ls", "--io-timeout=5"]);
        let warnings = within(RESPONSE_TIMEOUT, probe.run(command)).await?.warnings;
        if let Some(warning) = warnings.into_iter().find(|it| it.contains("configuration file")) {
            bail!(warning);
        }
        if !instance.data.join(CONTROL_FILE).exists() {
            return Ok(());
        }
        probe.run_short(&["stanza-create", "--no-online"]).await?;
        probe.remove_stanza().await
    }

    /// Lists the backups as `pgbackrest info` does, without examining their files.
    pub async fn backup_list(&self) -> Result<BackupList> {
        let missing = || format!("stanza \"{}\" does not exist in the repository", self.stanza);
        let info = self.info().await?.with_context(missing)?;
        Ok(BackupList { stanza: self.stanza.clone(), backups: info.backups })
    }

    /// Runs `pgbackrest info`. Returns `None` if the stanza does not exist.
    pub(super) async fn info(&self) -> Result<Option<StanzaInfo>> {
        self.retry(|| self.read_info()).await
    }

    async fn read_info(&self) -> Result<Option<StanzaInfo>> {
        const MISSING_PATH: u64 = 1;
        const MISSING_DATA: u64 = 3;
        const UNREADABLE: u64 = 99;
        let text = self.run_once(&["info", "--output=json"]).await?;
        // If the passphrase is missing, pgBackRest may include encrypted bytes in its output, which
        // makes the JSON invalid.
        let Ok(stanzas) = serde_json::from_str::<Value>(&text) else {
            bail!("the stanza is damaged or is encrypted with a different passphrase");
        };
        let stanza = &stanzas[0];
        let status = &stanza["repo"][0]["status"];
        match status["code"].as_u64() {
            None | Some(MISSING_PATH | MISSING_DATA) => return Ok(None),
            Some(UNREADABLE) => bail!(self.error(status["message"].as_str().unwrap_or_default())),
            Some(_) => {}
        }
        let major = stanza["db"][0]["version"].as_str().and_then(|it| it.parse().ok());
        let backups = stanza["backup"].as_array().into_iter().flatten();
        Ok(Some(StanzaInfo {
            is_encrypted: stanza["cipher"].as_str().is_some_and(|cipher| cipher != "none"),
            major: major.unwrap_or_default(),
            system_id: stanza["db"][0]["system-id"].as_u64().map(SystemId),
            backups: backups.filter_map(Backup::read).collect(),
        }))
    }

    /// Lists the entries of a directory, given relative to the repository root.
    pub(super) async fn names_in(&self, directory: &str) -> Result<Vec<String>> {
        let text = self.run_short(&["repo-ls", directory]).await?;
        Ok(text.lines().map(str::to_owned).collect())
    }

    pub(super) async fn remove(&self, directory: &str) -> Result<()> {
        let command = self.command(&["repo-rm", "--recurse", directory]);
        within(REMOVAL_TIMEOUT, self.run(command)).await.map(drop)
    }

    pub(super) async fn remove_stanza(&self) -> Result<()> {
        self.remove(&format!("backup/{}", self.stanza)).await?;
        self.remove(&format!("archive/{}", self.stanza)).await
    }

    /// The stanza's WAL directory, such as `archive/main-1f2e3d4c/17-1`. A stanza has only one such
    /// directory, because we never reuse a stanza for another database. Returns `None` until
    /// something has been archived.
    pub(super) async fn archive_directory(&self) -> Result<Option<String>> {
        let parent = format!("archive/{}", self.stanza);
        let names = self.run_short(&["repo-ls", "--filter=^[0-9]+-1$", &parent]).await?;
        Ok(names.lines().next().map(|name| format!("{parent}/{name}")))
    }

    /// Reads a text file that [`Self::put`] has stored. Returns `None` if the file is missing.
    pub(super) async fn get(&self, name: &str) -> Result<Option<String>> {
        let Some(directory) = self.archive_directory().await? else { return Ok(None) };
        if !self.names_in(&directory).await?.iter().any(|it| it == name) {
            return Ok(None);
        }
        self.run_short(&["repo-get", &format!("{directory}/{name}")]).await.map(Some)
    }

    /// Stores a file in the WAL archive. We use `archive-push` because no other command can store a
    /// single file in every pgBackRest version. Existing files are overwritten, except for WAL
    /// segments.
    pub(super) async fn put(&self, name: &str, bytes: &[u8], options: &[&str]) -> Result<()> {
        let failed = || format!("could not prepare {name} for upload to the repository");
        let parent = self.config.path().with_file_name("");
        let directory = tempfile::tempdir_in(parent).with_context(failed)?;
        let file = directory.path().join(name);
        volatile::replace_file(&file, bytes).with_context(failed)?;
        // Disable the queue limit. Otherwise, if the queue were full, pgBackRest would drop the
        // file and still report success.
        let mut command = self.command(&["archive-push", "--reset-archive-push-queue-max"]);
        command.args(["--no-archive-async", "--io-timeout=5"]).args(options).arg(file);
        within(RESPONSE_TIMEOUT, self.run(command)).await.map(drop)
    }

    pub(super) fn command(&self, arguments: &[&str]) -> Command {
        let mut command = pgbackrest();
        command.arg(format!("--config={}", self.config.path().display()));
        command.arg(format!("--stanza={}", self.stanza)).args(arguments);
        command
    }

    /// Runs a command that should finish quickly, and returns its output.
    pub(super) async fn run_short(&self, arguments: &[&str]) -> Result<String> {
        self.retry(|| self.run_once(arguments)).await
    }

    async fn run_once(&self, arguments: &[&str]) -> Result<String> {
        let mut command = self.command(arguments);
        let output = match self.patience {
            Patience::Brief => {
                // With the default timeout, pgBackRest retries for minutes before it fails.
                command.arg("--io-timeout=5");
                within(RESPONSE_TIMEOUT, self.run(command)).await
            }
            Patience::Long => self.run(command).await,
        };
        Ok(output?.stdout)
    }

    /// Repeats an operation that pgBackRest has failed. pgBackRest retries a request that gets no
    /// response, but gives up if the connection breaks in the middle of a response.
    async fn retry<T, F: Future<Output = Result<T>>>(
        &self,
        mut attempt: impl FnMut() -> F,
    ) -> Result<T> {
        let retries = match self.patience {
            Patience::Brief => 2,
            Patience::Long => 4,
        };
        for failures in 0..retries {
            match attempt().await {
                Err(why) if why.is::<PgBackRestError>() => {}
                result => return result,
            }
            sleep(RETRY_PAUSE * (1 << failures)).await;
        }
        attempt().await
    }

    pub(super) async fn run(&self, command: Command) -> Result<CommandOutput> {
        self.run_and_show(command, |_| {}).await
    }

    /// Like [`Self::run`], but also passes each line of pgBackRest's log to `show`.
    pub(super) async fn run_and_show(
        &self,
        command: Command,
        mut show: impl FnMut(&str),
    ) -> Result<CommandOutput> {
        let mut error = None;
        let mut warnings = Vec::new();
        let mut note = |line: &str| {
            if let Some((_, text)) = line.split_once("ERROR: ") {
                error.get_or_insert_with(|| self.error(text));
            } else if let Some((_, text)) = line.split_once("WARN: ") {
                warnings.push(self.error(text).to_string());
            }
            show(&self.redact(line));
            false
        };
        let output = run_with(command, &mut note).await.map(|mut it| {
            let stdout = it.stdout.split_off(config_warnings(it.stdout.as_bytes()).len());
            it.stdout.lines().for_each(|line| _ = note(line));
            stdout
        });
        match (output, error) {
            (Ok(stdout), _) => Ok(CommandOutput { stdout, warnings }),
            (Err(_), Some(error)) => Err(error.into()),
            (Err(why), None) => Err(anyhow!("{why}; is the pgbackrest package installed?")),
        }
    }

    /// Makes an error safe to log. Secrets are redacted, and only the first line is kept because
    /// later lines may contain HTTP request headers.
    fn error(&self, text: &str) -> PgBackRestError {
        let first = text.lines().next().unwrap_or_default().trim_end_matches(':');
        PgBackRestError { message: self.redact(first) }
    }

    fn redact(&self, text: &str) -> String {
        self.secrets.iter().fold(text.to_owned(), |text, secret| text.replace(secret, HIDDEN))
    }
}

/// Returns the warnings about unknown options at the start of a command's standard output. Recent
/// versions of pgBackRest write them there, whatever the log levels are.
fn config_warnings(output: &[u8]) -> &[u8] {
    let lines = output.split_inclusive(|byte| *byte == b'\n');
    let warnings = lines.take_while(|line| line.starts_with(b"P00   WARN: configuration file"));
    &output[..warnings.map(<[u8]>::len).sum()]
}

/// Builds the command for `pg_replica pgbackrest`, using the configuration that the node has
/// written. Our options are passed in the environment, so that the operator's arguments take
/// precedence.
pub fn pgbackrest_for_operator(
    instance: &PostgresInstance,
    arguments: &[OsString],
) -> Result<std::process::Command> {
    let file = instance.backup_config();
    let text = instance.read_text(&file)?;
    let mut sections = text.lines().filter_map(|line| line.strip_prefix('[')?.strip_suffix(']'));
    let Some(stanza) = sections.next_back() else {
        bail!(
            "backups are not configured on this host: {} does not exist\nHINT: Set \
             backup.repository, and start pg_replica on this host.",
            file.display()
        );
    };
    let mut command = pgbackrest();
    command.env("PGBACKREST_CONFIG", file).env("PGBACKREST_STANZA", stanza);
    // Log to standard error, because commands such as `info` and `repo-get` use standard output.
    command.env("PGBACKREST_LOG_LEVEL_STDERR", "info").args(arguments);
    Ok(command.into_std())
}

/// The version of this host's pgBackRest, such as `[2, 55, 1]`.
pub(in crate::postgres) async fn installed_version() -> Result<Vec<u32>, PostgresError> {
    let mut command = pgbackrest();
    command.arg("version");
    let text = run(command).await?.stdout;
    Ok(text.split([' ', '.', '\n']).filter_map(|word| word.parse().ok()).collect())
}

fn pgbackrest() -> Command {
    let mut command = command_for(Path::new("pgbackrest"));
    // Backup labels use local time and must be increasing, so all hosts need the same time zone.
    command.env("TZ", "UTC");
    // A backup's database session can be idle for hours.
    command.env("PGOPTIONS", "-c idle_session_timeout=0 -c statement_timeout=0");
    command
}

async fn within<T>(limit: Duration, work: impl Future<Output = Result<T>>) -> Result<T> {
    let timed_out = || format!("the repository did not respond within {} s", limit.as_secs());
    timeout(limit, work).await.ok().with_context(timed_out)?
}

impl Backup {
    fn read(info: &Value) -> Option<Self> {
        let time = |name: &str| Some(UnixTime(info["timestamp"][name].as_u64()? * 1_000));
        let first_segment = info["archive"]["start"].as_str()?;
        Some(Self {
            label: info["label"].as_str()?.into(),
            is_full: info["type"] == "full",
            began_at: time("start")?,
            ended_at: time("stop")?,
            timeline: Timeline(u32::from_str_radix(first_segment.get(..8)?, 16).ok()?),
            stop_lsn: parse_lsn(info["lsn"]["stop"].as_str()?)?,
            database_bytes: info["info"]["size"].as_u64()?,
            stored_bytes: info["info"]["repository"]["delta"].as_u64()?,
            has_corrupt_pages: info["error"] == true,
        })
    }
}

/// Builds the pgBackRest configuration file. It disables these options:
///
/// - `resume` would let a new primary continue a backup under the same label. If the former primary
///   was only frozen, it could wake up and overwrite the backup's files.
/// - `expire-auto` would delete all old backups if the clock jumped ahead; see `jobs::expire`.
/// - `archive-async` can make `archive-get` hang on the last segment.
pub(super) fn config_text(instance: &PostgresInstance, plan: &BackupPlan, stanza: &str) -> String {
    let default_timeout = ARCHIVE_TIMEOUT.as_secs().to_string();
    format!(
        "{}resume=n\nexpire-auto=n\nlock-path={own}\nspool-path={own}\n\
         [global:backup]\narchive-timeout={}\n\
         [global:restore]\nlog-level-stderr=info\n\
         [global:archive-get]\narchive-async=n\n\
         [{stanza}]\npg1-path={}\npg1-socket-path={}\npg1-port={}\npg1-user={NODE_ROLE}\n\
         pg1-database={}\n",
        repository_config_text(plan),
        plan.options.get("archive-timeout").unwrap_or(&default_timeout),
        instance.data.display(),
        instance.socket_directory().display(),
        instance.port,
        event_log::DATABASE,
        own = instance.home.join("pgbackrest").display(),
    )
}

/// The start of the `[global]` section, which is enough to read the repository.
fn repository_config_text(plan: &BackupPlan) -> String {
    let mut options = plan.options.clone();
    if std::env::var_os(PASSPHRASE_VARIABLE).is_some() {
        options.insert("repo1-cipher-type".into(), "aes-256-cbc".into());
    }
    let options: String = options.iter().map(|(name, it)| format!("{name}={it}\n")).collect();
    format!(
        "# Written by pg_replica, which overwrites changes.\n[global]\n{options}\
         log-level-console=off\nlog-level-file=off\nlog-level-stderr=warn\n"
    )
}
