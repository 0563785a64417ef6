//! A pgBackRest repository, and the commands that we run on it. Each cluster has its own stanza.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::File;
use std::io::{Read, Seek, SeekFrom, Write};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use pg_replica_node::env::Clock;
use pg_replica_node::event_log;
use pg_replica_protocol::control::{BackupPlan, ControlState, is_backup_secret};
use pg_replica_protocol::diagnostic::HIDDEN;
use pg_replica_protocol::ids::{Lsn, Timeline, UnixTime};
use pg_replica_protocol::postgres::PostgresError;
use ring::digest;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tempfile::NamedTempFile;
use tokio::io::{AsyncRead, AsyncReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};

use crate::OsClock;
use crate::postgres::configuration::instance::{PostgresInstance, command_for};
use crate::postgres::configuration::names::NODE_ROLE;
use crate::postgres::data_directory::CONTROL_FILE;
use crate::postgres::programs::{run, run_with};
use crate::postgres::wal::parse_lsn;
use crate::postgres::wal::records::{PAGE_BYTES, RecordReader};
use crate::priority::make_program_usual;

use super::error::{Cause, PgBackRestError};

/// How much of a download is searched for [`config_warnings`].
const CONFIG_WARNING_BYTES_MAX: u64 = 16 << 10;
/// Timeout for a repository operation on a single small file.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(25);
/// Timeout for transferring a WAL segment, or for listing hundreds of thousands of files.
const TRANSFER_TIMEOUT: Duration = Duration::from_mins(10);
/// The pause before the first retry. It doubles after each further failure.
const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// How long a backup waits for its WAL to be archived, unless `backup.archive_timeout` is set.
const ARCHIVE_TIMEOUT: Duration = Duration::from_mins(15);
/// pgBackRest reads the passphrase from this variable, but ignores it unless a cipher type is
/// configured.
const PASSPHRASE_VARIABLE: &str = "PGBACKREST_REPO1_CIPHER_PASS";
/// The file name extensions of compressed WAL, and the matching decompression commands.
const DECOMPRESSORS: [(&str, &str); 4] =
    [("gz", "gzip"), ("zst", "zstd"), ("lz4", "lz4"), ("bz2", "bzip2")];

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
    /// For a restore, which must succeed wherever plain pgBackRest would. The function shows the
    /// operator what is taking so long.
    Long(fn(&str)),
}

/// The output of a successful pgBackRest command.
pub(super) struct CommandOutput {
    pub(super) stdout: String,
    /// The log output, at the level requested on the command line.
    pub(super) log: String,
    pub(super) warnings: Vec<String>,
}

/// A stanza as reported by `pgbackrest info`.
#[derive(Clone, Debug)]
pub(super) struct StanzaInfo {
    pub(super) is_encrypted: bool,
    /// The major version of PostgreSQL.
    pub(super) major: u32,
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
    /// The labels of the backups that this one depends on.
    pub references: Vec<String>,
    /// When the backup started.
    pub began_at: UnixTime,
    /// When the backup finished, truncated to whole seconds.
    pub ended_at: UnixTime,
    /// The timeline on which the backup was taken.
    pub timeline: Timeline,
    /// Where WAL replay starts.
    pub start_lsn: Lsn,
    /// Where the restored database becomes consistent.
    pub stop_lsn: Lsn,
    /// The size of the restored database.
    pub database_bytes: u64,
    /// The space that this backup added to the repository.
    pub stored_bytes: u64,
    /// Whether pgBackRest found page checksum failures in the database.
    pub has_corrupt_pages: bool,
    /// The pgBackRest version that took the backup.
    pub pgbackrest_version: String,
}

/// The files under a repository directory, keyed by relative path.
pub(super) type Listing = BTreeMap<String, ListedFile>;

#[derive(Clone, Copy, Debug, Deserialize)]
pub(super) struct ListedFile {
    pub(super) size: u64,
    /// When the file was last written, in seconds since 1970.
    pub(super) time: i64,
}

/// An entry in the output of `pgbackrest repo-ls`. A directory has no size or time.
#[derive(Deserialize)]
struct ListedEntry {
    size: Option<u64>,
    time: Option<i64>,
}

impl ListedFile {
    pub(super) fn modified(&self) -> UnixTime {
        UnixTime(u64::try_from(self.time).unwrap_or_default() * 1_000)
    }
}

impl Repository {
    /// Opens a stanza in the repository described by the given `backup.*` settings.
    pub(super) fn new(
        instance: &PostgresInstance,
        settings: &BTreeMap<String, String>,
        stanza: &str,
    ) -> Result<Self> {
        // `restore --check` may run before the host has a state directory.
        let own = instance.socket_directory();
        let directory = if own.exists() { own } else { std::env::temp_dir() };
        Self::open(settings, stanza, &directory, |plan| config_text(instance, plan, stanza))
    }

    /// Opens a stanza only to list its contents, which needs no database on this host.
    pub(super) fn for_listing(settings: &BTreeMap<String, String>, stanza: &str) -> Result<Self> {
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
        let extension = settings.get("compress_type").map_or("gz", String::as_str);
        if let Some(mut command) = decompressor(extension) {
            spawn(command.arg("--help").stdout(Stdio::null()).stderr(Stdio::null()))?;
        }
        let stanza = format!("probe_{}", OsClock.wall_ms());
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
        probe.remove(&format!("backup/{stanza}")).await?;
        probe.remove(&format!("archive/{stanza}")).await
    }

    /// Runs `pgbackrest info`. Returns `None` if the stanza does not exist.
    pub(super) async fn info(&self) -> Result<Option<StanzaInfo>> {
        self.retry(|| self.read_info()).await
    }

    /// Confirms that files did not seem to be missing merely because the repository is unmounted.
    pub(super) async fn ensure_stanza_is_present(&self) -> Result<()> {
        self.info().await?.map(drop).context("the stanza is no longer in the repository")
    }

    async fn read_info(&self) -> Result<Option<StanzaInfo>> {
        const MISSING_PATH: u64 = 1;
        const MISSING_DATA: u64 = 3;
        const UNREADABLE: u64 = 99;
        let text = self.run_once(RESPONSE_TIMEOUT, &["info", "--output=json"]).await?;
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
            backups: backups.filter_map(Backup::read).collect(),
        }))
    }

    /// Lists the entries of a directory, given relative to the repository root.
    pub(super) async fn names_in(&self, directory: &str) -> Result<Vec<String>> {
        let text = self.run_short(&["repo-ls", directory]).await?;
        Ok(text.lines().map(str::to_owned).collect())
    }

    /// Lists the files in a directory. Pass `--recurse` in `options` to include subdirectories.
    pub(super) async fn list(&self, directory: &str, options: &[&str]) -> Result<Listing> {
        let arguments = [&["repo-ls", "--output=json", directory], options].concat();
        let text = self.retry(|| self.run_once(TRANSFER_TIMEOUT, &arguments)).await?;
        let entries: BTreeMap<String, ListedEntry> = serde_json::from_str(&text)
            .context("could not parse the file listing from pgBackRest")?;
        let files = entries.into_iter().filter_map(|(path, entry)| {
            Some((path, ListedFile { size: entry.size?, time: entry.time? }))
        });
        Ok(files.collect())
    }

    pub(super) async fn remove(&self, directory: &str) -> Result<()> {
        let command = self.command(&["repo-rm", "--recurse", directory]);
        within(TRANSFER_TIMEOUT, self.run(command)).await.map(drop)
    }

    /// The stanza's WAL directory, such as `archive/main-1f2e3d4c/17-1`. A stanza has only one such
    /// directory, because we never reuse a stanza for another database. Returns `None` until
    /// something has been archived.
    pub(super) async fn archive_directory(&self) -> Result<Option<String>> {
        let parent = format!("archive/{}", self.stanza);
        let names = self.run_short(&["repo-ls", "--filter=^[0-9]+-1$", &parent]).await?;
        Ok(names.lines().next().map(|name| format!("{parent}/{name}")))
    }

    /// Reads a text file. Returns `None` if the file is missing, corrupt or
    /// inaccessible, but fails if a later attempt could succeed.
    pub(super) async fn get_if_usable(&self, path: &str) -> Result<Option<String>> {
        match self.run_short(&["repo-get", path]).await {
            Err(why) if why.is::<PgBackRestError>() && Cause::of(&why) != Cause::Transient => {
                Ok(None)
            }
            text => text.map(Some),
        }
    }

    /// Stores a file in the WAL archive. We use `archive-push` because no other command can store a
    /// single file in every pgBackRest version. Existing files are overwritten, except for WAL
    /// segments.
    pub(super) async fn put(&self, name: &str, bytes: &[u8], options: &[&str]) -> Result<()> {
        let failed = || format!("could not prepare {name} for upload to the repository");
        let parent = self.config.path().with_file_name("");
        let directory = tempfile::tempdir_in(parent).with_context(failed)?;
        let file = directory.path().join(name);
        std::fs::write(&file, bytes).with_context(failed)?;
        // Disable the queue limit. Otherwise, if the queue were full, pgBackRest would drop the
        // file and still report success.
        let mut command = self.command(&["archive-push", "--reset-archive-push-queue-max"]);
        command.args(["--no-archive-async", "--io-timeout=5"]).args(options).arg(file);
        within(RESPONSE_TIMEOUT, self.run(command)).await.map(drop)
    }

    /// Downloads a file. Returns a temporary file that is positioned at the start of the contents.
    pub(super) async fn download(&self, path: &str) -> Result<File> {
        let downloaded = tempfile::tempfile_in(self.config.path().with_file_name(""))?;
        let mut file = &downloaded;
        let attempt = || async move {
            file.set_len(0)?;
            file.rewind()?;
            let mut command = self.command(&["repo-get", path]);
            let program = spawn(command.stdout(file.try_clone()?).stderr(Stdio::piped()))?;
            let output = program.wait_with_output().await?;
            let log = String::from_utf8_lossy(&output.stderr);
            let why = log.split_once("ERROR: ").map_or("the download failed", |(_, why)| why);
            ensure!(output.status.success(), self.error(why));
            Ok(())
        };
        self.retry(|| self.within(TRANSFER_TIMEOUT, attempt())).await?;
        let mut start = Vec::new();
        file.rewind()?;
        file.take(CONFIG_WARNING_BYTES_MAX).read_to_end(&mut start)?;
        file.seek(SeekFrom::Start(config_warnings(&start).len() as u64))?;
        Ok(downloaded)
    }

    /// Feeds an archived segment to `reader`, and returns whether the segment is intact. An error
    /// means that the segment could not be read, which says nothing about its contents.
    pub(super) async fn read_wal(&self, path: &str, reader: &mut RecordReader) -> Result<bool> {
        let name = path.rsplit('/').next().unwrap_or(path);
        let (stem, extension) = name.split_once('.').unwrap_or((name, ""));
        let (segment, expected) = stem.split_once('-').unwrap_or((stem, ""));
        let file = match self.download(path).await {
            Err(why) if Cause::of(&why) == Cause::Damage => return Ok(false),
            downloaded => downloaded?,
        };

        reader.begin_segment(segment);
        let mut command = decompressor(extension).unwrap_or_else(|| command_for(Path::new("cat")));
        let mut program = spawn(command.stdin(file).stdout(Stdio::piped()).stderr(Stdio::null()))?;
        let pages = program.stdout.take().context("could not read the decompressed WAL")?;
        let checksum = read_pages(pages, reader).await?;
        let status = program.wait().await?;
        ensure!(status.code().is_some(), "could not decompress {path}: {status}");
        Ok(status.success() && (expected.is_empty() || checksum == expected))
    }

    pub(super) fn command(&self, arguments: &[&str]) -> Command {
        let mut command = pgbackrest();
        command.arg(format!("--config={}", self.config.path().display()));
        command.arg(format!("--stanza={}", self.stanza)).args(arguments);
        command
    }

    /// Runs a command that should finish quickly, and returns its output.
    pub(super) async fn run_short(&self, arguments: &[&str]) -> Result<String> {
        self.retry(|| self.run_once(RESPONSE_TIMEOUT, arguments)).await
    }

    async fn run_once(&self, limit: Duration, arguments: &[&str]) -> Result<String> {
        let mut command = self.command(arguments);
        if matches!(self.patience, Patience::Brief) && limit == RESPONSE_TIMEOUT {
            // With the default timeout, pgBackRest retries for minutes before it reports the error.
            command.arg("--io-timeout=5");
        }
        Ok(self.within(limit, self.run(command)).await?.stdout)
    }

    async fn within<T>(&self, limit: Duration, work: impl Future<Output = Result<T>>) -> Result<T> {
        match self.patience {
            Patience::Brief => within(limit, work).await,
            Patience::Long(_) => work.await,
        }
    }

    /// Repeats an operation after transient errors. pgBackRest retries a request that gets no
    /// response, but gives up if the connection breaks in the middle of a response.
    pub(super) async fn retry<T, F: Future<Output = Result<T>>>(
        &self,
        mut attempt: impl FnMut() -> F,
    ) -> Result<T> {
        let retries = match self.patience {
            Patience::Brief => 2,
            Patience::Long(_) => 8,
        };
        for failures in 0..retries {
            match attempt().await {
                Err(why) if Cause::of(&why) == Cause::Transient => {
                    self.report(&format!("retrying after an error: {why:#}"));
                }
                result => return result,
            }
            sleep(RETRY_PAUSE * (1 << failures)).await;
        }
        attempt().await
    }

    /// Shows progress to the operator, if one is waiting.
    pub(super) fn report(&self, text: &str) {
        if let Patience::Long(report) = self.patience {
            report(text);
        }
    }

    pub(super) async fn run(&self, command: Command) -> Result<CommandOutput> {
        let mut error = None;
        let mut warnings = Vec::new();
        let mut note = |line: &str| {
            if let Some((_, text)) = line.split_once("ERROR: ") {
                error.get_or_insert_with(|| self.error(text));
            } else if let Some((_, text)) = line.split_once("WARN: ") {
                warnings.push(self.error(text).to_string());
            }
            false
        };
        let output = run_with(command, &mut note).await.map(|mut it| {
            let stdout = it.stdout.split_off(config_warnings(it.stdout.as_bytes()).len());
            it.stdout.lines().for_each(|line| _ = note(line));
            (stdout, it.stderr)
        });
        match (output, error) {
            (Ok((stdout, log)), _) => Ok(CommandOutput { stdout, log, warnings }),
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

    pub(super) fn redact(&self, text: &str) -> String {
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

/// Parses a string such as `pgBackRest 2.55.1` into comparable version numbers.
pub(in crate::postgres) fn version_numbers(text: &str) -> Vec<u32> {
    text.split([' ', '.', '\n']).filter_map(|word| word.parse().ok()).collect()
}

/// The version of this host's pgBackRest; see [`version_numbers`].
pub(in crate::postgres) async fn installed_version() -> Result<Vec<u32>, PostgresError> {
    let mut command = pgbackrest();
    command.arg("version");
    Ok(version_numbers(&run(command).await?.stdout))
}

fn pgbackrest() -> Command {
    let mut command = command_for(Path::new("pgbackrest"));
    // Backup labels use local time and must be increasing, so all hosts need the same time zone.
    command.env("TZ", "UTC");
    // A backup's database session can be idle for hours.
    command.env("PGOPTIONS", "-c idle_session_timeout=0 -c statement_timeout=0");
    command
}

fn decompressor(extension: &str) -> Option<Command> {
    let (_, program) = DECOMPRESSORS.iter().find(|(known, _)| *known == extension)?;
    let mut command = command_for(Path::new(program));
    command.arg("-dc");
    Some(command)
}

fn spawn(command: &mut Command) -> Result<Child> {
    let program = command.as_std().get_program().to_string_lossy().into_owned();
    let child = command.kill_on_drop(true).spawn();
    let child = child.map_err(|why| anyhow!("could not run {program}: {why}; is it installed?"))?;
    make_program_usual(child.id());
    Ok(child)
}

/// Feeds the stream to `reader` and returns its SHA-1 checksum. pgBackRest includes the same
/// checksum in the segment's file name.
async fn read_pages(stream: impl AsyncRead + Unpin, reader: &mut RecordReader) -> Result<String> {
    let mut stream = BufReader::with_capacity(16 * PAGE_BYTES, stream);
    let mut checksum = digest::Context::new(&digest::SHA1_FOR_LEGACY_USE_ONLY);
    let mut page = Box::new([0; PAGE_BYTES]);
    loop {
        match stream.read_exact(&mut *page).await {
            Ok(_) => {}
            Err(why) if why.kind() == std::io::ErrorKind::UnexpectedEof => {
                return Ok(hex(checksum.finish()));
            }
            Err(why) => return Err(why.into()),
        }
        checksum.update(&*page);
        reader.read_page(&page);
    }
}

pub(super) fn hex(digest: digest::Digest) -> String {
    digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

async fn within<T>(limit: Duration, work: impl Future<Output = Result<T>>) -> Result<T> {
    let timed_out = || format!("the repository did not respond within {} s", limit.as_secs());
    timeout(limit, work).await.ok().with_context(timed_out)?
}

impl Backup {
    /// The labels of this backup and of every backup that it depends on.
    pub(super) fn labels(&self) -> impl Iterator<Item = &String> {
        self.references.iter().chain([&self.label])
    }

    fn read(info: &Value) -> Option<Self> {
        let time = |name: &str| Some(UnixTime(info["timestamp"][name].as_u64()? * 1_000));
        let lsn = |name: &str| parse_lsn(info["lsn"][name].as_str()?);
        let first_segment = info["archive"]["start"].as_str()?;
        Some(Self {
            label: info["label"].as_str()?.into(),
            is_full: info["type"] == "full",
            references: serde_json::from_value(info["reference"].clone()).unwrap_or_default(),
            began_at: time("start")?,
            ended_at: time("stop")?,
            timeline: Timeline(u32::from_str_radix(first_segment.get(..8)?, 16).ok()?),
            start_lsn: lsn("start")?,
            stop_lsn: lsn("stop")?,
            database_bytes: info["info"]["size"].as_u64()?,
            stored_bytes: info["info"]["repository"]["delta"].as_u64()?,
            has_corrupt_pages: info["error"] == true,
            pgbackrest_version: info["backrest"]["version"].as_str()?.into(),
        })
    }
}

/// Builds the pgBackRest configuration file. Two options that are enabled by default are unsafe in
/// a cluster:
///
/// - `resume` would let a new primary continue a backup under the same label. If the former primary
///   was only frozen, it could wake up and overwrite the backup's files.
/// - `expire-auto` would delete old backups before the new one has been verified.
pub(super) fn config_text(instance: &PostgresInstance, plan: &BackupPlan, stanza: &str) -> String {
    let default_timeout = ARCHIVE_TIMEOUT.as_secs().to_string();
    format!(
        "{}resume=n\nexpire-auto=n\nlock-path={own}\nspool-path={own}\n\
         [global:backup]\narchive-timeout={}\n\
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
