//! `pg_replica restore`: runs archive recovery on a backup that has been copied into the data
//! directory.
//!
//! A running node never replays WAL from the archive, because the archive also contains abandoned
//! timelines. Recovery is therefore performed before the node starts, by a temporary server that
//! rejects all clients.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::{fmt, fs, io};

use anyhow::{Context, Result, bail, ensure};
use pg_replica_protocol::ids::{Lsn, Timeline};
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::Child;
use tokio::time::sleep;

use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::configuration::settings::value_in;
use crate::postgres::directory_state::{DirectoryState, sync_volumes};
use crate::postgres::files::{remove_file, replace_file, volatile};
use crate::postgres::process::kill::{KillReason, kill_server_blocking};
use crate::postgres::process::server::remove_stale_locks;
use crate::postgres::process::{POLL_INTERVAL, server_log};
use crate::postgres::programs::error_lines;
use crate::postgres::wal::control_file::ControlFile;
use crate::postgres::wal::timeline_epochs::{self, TimelineEpochs};
use crate::postgres::wal::timeline_history::{TimelineHistory, newest_with_wal};
use crate::postgres::wal::waldump::WalReader;

use super::adopt::check_stopped;
use super::single_user::{ANY_DATABASE, run_single_user};
use super::{check_binaries, volumes};

/// Where backup tools write recovery settings.
const SETTINGS_FILE: &str = "postgresql.auto.conf";

/// What PostgreSQL logs if there is no WAL left and the target was not reached.
const TARGET_NOT_REACHED: &str = "recovery ended before configured recovery target was reached";
const LAST_COMMIT: &str = "last completed transaction was at log time ";

/// The recovery targets, of which at most one may be set.
const TARGETS: [&str; 5] = [
    "recovery_target",
    "recovery_target_name",
    "recovery_target_xid",
    "recovery_target_lsn",
    "recovery_target_time",
];
/// The other recovery settings, and their defaults.
const OTHER_SETTINGS: [(&str, &str); 3] = [
    ("restore_command", ""),
    ("recovery_target_timeline", "latest"),
    ("recovery_target_inclusive", "on"),
];

/// Overrides for the settings inherited from the member where the backup was taken.
const OVERRIDES: [(&str, &str); 16] = [
    ("max_logical_replication_workers", "0"),
    ("log_min_messages", "warning"),
    ("lc_messages", "C"),
    ("recovery_target_action", "promote"),
    ("recovery_min_apply_delay", "0"),
    ("recovery_end_command", ""),
    ("archive_cleanup_command", ""),
    ("hot_standby", "off"),
    ("archive_mode", "off"),
    ("listen_addresses", ""),
    ("ssl", "off"),
    ("primary_conninfo", ""),
    ("primary_slot_name", ""),
    ("synchronous_standby_names", ""),
    ("logging_collector", "off"),
    ("log_destination", "stderr"),
];

const DISABLE_SUBSCRIPTIONS: &str = "update pg_subscription set subenabled = false;\n";
/// `DROP DATABASE` marks the database as invalid and deletes its files before committing. Stopping
/// recovery just before that commit is therefore too late to save the database.
const WARN_OF_INVALID_DATABASES: &str = "do $$ declare dropped name; begin \
    for dropped in select datname from pg_database where datconnlimit = -2 loop \
        raise warning 'database % is unusable, because DROP DATABASE had already begun; \
            to get it back, restore to an earlier time', quote_ident(dropped); \
    end loop; end $$;\n";

/// What the restored data directory will be used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// Bootstrapping a new cluster.
    NewCluster,
    /// Seeding a standby of the running cluster.
    Standby,
}

/// The settings that tell PostgreSQL where to find WAL, and where to stop.
#[derive(Clone, Debug)]
pub struct RecoverySettings(BTreeMap<&'static str, String>);

impl RecoverySettings {
    /// Reads the settings that a backup tool has written.
    #[must_use]
    pub fn read(instance: &PostgresInstance) -> Self {
        Self::parse(&instance.read_text(&instance.data.join(SETTINGS_FILE)).unwrap_or_default())
    }

    fn parse(text: &str) -> Self {
        let value = |(name, default): (&'static str, &str)| {
            let value = value_in(text, name);
            (name, if value.is_empty() { default.to_owned() } else { value })
        };
        let targets = TARGETS.map(|name| (name, ""));
        Self(targets.into_iter().chain(OTHER_SETTINGS).map(value).collect())
    }

    /// Overrides a setting. A recovery target replaces any other target.
    pub fn set(&mut self, name: &'static str, value: String) {
        if TARGETS.contains(&name) {
            self.0.extend(TARGETS.map(|target| (target, String::new())));
        }
        self.0.insert(name, value);
    }

    pub(crate) fn get(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    fn require_restore_command(&self) -> Result<()> {
        ensure!(
            !self.get("restore_command").is_empty(),
            "restore_command is not set, so PostgreSQL cannot read the archive; specify \
             --restore-command, or have the backup tool write the setting to {SETTINGS_FILE}"
        );
        Ok(())
    }

    /// Whether recovery stops at a target, rather than at the end of the WAL.
    #[must_use]
    pub fn has_target(&self) -> bool {
        TARGETS.iter().any(|name| !self.get(name).is_empty())
    }
}

/// Where a recovery has ended.
#[derive(Clone, Debug)]
pub struct Recovered {
    /// The timeline of the last replayed record.
    pub(crate) timeline: Timeline,
    /// The timeline that recovery was heading for. It may begin after `end`.
    pub(crate) target_timeline: Timeline,
    pub(crate) end: Lsn,
    pub(crate) segment_bytes: u64,
    /// The time of the last replayed commit, as PostgreSQL has logged it.
    pub(crate) last_commit: Option<String>,
    /// The state of the recovered directory.
    pub(in crate::postgres) state: DirectoryState,
}

impl fmt::Display for Recovered {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "up to {} on timeline {}; ", self.end, self.timeline.0)?;
        match &self.last_commit {
            Some(time) => write!(f, "the last replayed commit was at {time}"),
            None => f.write_str("no commit was replayed after the start of the backup"),
        }
    }
}

/// Whether the data directory holds a database that no cluster has started since its restore.
#[must_use]
pub fn is_unused(instance: &PostgresInstance) -> bool {
    let is_only_adopted = |epochs: TimelineEpochs| epochs.is_adopted && !epochs.has_any();
    matches!(DirectoryState::read(&instance.data), Ok(DirectoryState::AwaitsAdoption { .. }))
        || TimelineEpochs::read(&instance.data).is_ok_and(is_only_adopted)
}

/// Recovers a backup that another tool has copied into the data directory, and passes PostgreSQL's
/// messages to `report`. After a failure or an interruption, it can be called again.
pub async fn restore_in_place(
    instance: &PostgresInstance,
    purpose: Purpose,
    settings: &RecoverySettings,
    report: impl Fn(&str),
) -> Result<Recovered> {
    let data = instance.data.display();
    let cannot_prepare = || format!("could not prepare {data}");
    let state = DirectoryState::read(&instance.data).with_context(cannot_prepare)?;
    if matches!(state, DirectoryState::Recovering { .. }) {
        kill_server_blocking(&instance.data, KillReason::LeftoverTemporaryServer);
    }
    check_stopped(instance)?;
    check_binaries(instance)?;
    instance.prepare().with_context(cannot_prepare)?;

    let log_position = match state {
        _ if is_fresh_backup(instance) => {
            settings.require_restore_command()?;
            server_log::length(instance)
        }
        DirectoryState::Recovering { log_position } => log_position,
        DirectoryState::AwaitsAdoption { log_position } if purpose == Purpose::NewCluster => {
            let mut log = RecoveryLog::starting_at(log_position);
            log.read(instance, purpose, |_| {});
            return find_end(instance, purpose, log_position, log.last_commit).await;
        }
        DirectoryState::Empty
        | DirectoryState::Ready
        | DirectoryState::Replaceable { .. }
        | DirectoryState::AwaitsRewind
        | DirectoryState::BeingRewound
        | DirectoryState::NeedsWal
        | DirectoryState::AwaitsAdoption { .. }
        | DirectoryState::Restored { .. }
        | DirectoryState::Converting { .. }
        | DirectoryState::Unknown => bail!(
            "{data} does not contain a freshly restored backup (neither backup_label nor \
             recovery.signal exists); copy the backup into this directory first, or use --from"
        ),
    };
    let recovering = DirectoryState::Recovering { log_position };
    recovering.write(&instance.data).with_context(cannot_prepare)?;
    let recovered = recover(instance, purpose, settings, log_position, report).await?;
    // The tool that copied the backup may not have synced it.
    sync_volumes(&instance.data).await.with_context(cannot_prepare)?;
    recovered.state.clone().write(&instance.data).with_context(cannot_prepare)?;
    Ok(recovered)
}

/// Whether recovery has yet to finish with a backup. `pg_rewind` also writes a `backup_label`.
fn is_fresh_backup(instance: &PostgresInstance) -> bool {
    let label = fs::read_to_string(instance.data.join("backup_label"));
    has_file(instance, "recovery.signal")
        || label.is_ok_and(|label| !label.contains("BACKUP METHOD: pg_rewind"))
}

/// Runs recovery in the instance's data directory, unless an earlier attempt has finished that. The
/// messages of that attempt begin at `log_position` in the server log.
pub(crate) async fn recover(
    instance: &PostgresInstance,
    purpose: Purpose,
    settings: &RecoverySettings,
    log_position: u64,
    report: impl Fn(&str),
) -> Result<Recovered> {
    let cannot_prepare = || format!("could not prepare {}", instance.data.display());
    check_binaries(instance)?;
    volumes::forget(&instance.data).with_context(cannot_prepare)?;
    let arguments = arguments(instance, purpose, settings);

    let mut log = RecoveryLog::starting_at(log_position);
    if !is_fresh_backup(instance) && has_left_recovery(instance).await? {
        log.read(instance, purpose, |_| {});
    } else {
        settings.require_restore_command()?;
        log = RecoveryLog::starting_at(server_log::length(instance));
        prepare_recovery(instance, purpose).with_context(cannot_prepare)?;
        let server = start(instance, &arguments).context("could not run postgres")?;
        let is_promoted = await_end(instance, server, || log.read(instance, purpose, &report));
        let has_succeeded = match (purpose, is_promoted.await?) {
            (Purpose::NewCluster, is_promoted) => is_promoted,
            (Purpose::Standby, _) => log.has_run_out_of_wal,
        };
        if !has_succeeded {
            bail!(log.failure());
        }
    }

    let recovered = find_end(instance, purpose, log_position, log.last_commit).await?;
    match purpose {
        Purpose::Standby => finish_standby(instance).with_context(cannot_prepare)?,
        Purpose::NewCluster => {
            for warning in finish_new_database(instance, &arguments).await? {
                report(&format!("WARNING: {warning}"));
            }
        }
    }
    Ok(recovered)
}

/// The access rules of the temporary server.
fn hba_file(instance: &PostgresInstance) -> PathBuf {
    instance.home.join("recovery.hba")
}

fn has_file(instance: &PostgresInstance, name: &str) -> bool {
    instance.data.join(name).exists()
}

async fn has_left_recovery(instance: &PostgresInstance) -> Result<bool> {
    let control = ControlFile::read(instance).await?;
    Ok(control.crashed || (control.clean && !control.in_recovery))
}

fn prepare_recovery(instance: &PostgresInstance, purpose: Purpose) -> io::Result<()> {
    let file = |name: &str| instance.data.join(name);
    replace_file(&file("recovery.signal"), b"")?;
    if purpose == Purpose::NewCluster {
        remove_file(&file(timeline_epochs::FILE))?;
    }
    volatile::replace_file(&hba_file(instance), b"local all all reject\n")?;
    remove_file(&file("standby.signal"))?;
    remove_stale_locks(instance)
}

/// What the temporary server has logged so far.
struct RecoveryLog {
    position: u64,
    last_commit: Option<String>,
    has_run_out_of_wal: bool,
    /// The lines that explain why the server has exited.
    errors: String,
}

impl RecoveryLog {
    fn starting_at(position: u64) -> Self {
        Self { position, last_commit: None, has_run_out_of_wal: false, errors: String::new() }
    }

    fn read(&mut self, instance: &PostgresInstance, purpose: Purpose, report: impl Fn(&str)) {
        loop {
            let (text, next) = server_log::read_lines(&instance.server_log(), self.position);
            if text.is_empty() {
                return;
            }
            self.position = next;
            for line in text.lines() {
                if let Some((_, time)) = line.split_once(LAST_COMMIT) {
                    self.last_commit = Some(time.into());
                }
                if line.contains("FATAL:") || line.contains("PANIC:") {
                    self.errors += &format!("{line}\n");
                }
                self.has_run_out_of_wal |= line.contains(TARGET_NOT_REACHED);
                // A standby's recovery is meant to end with this error.
                if purpose == Purpose::NewCluster || !self.has_run_out_of_wal {
                    report(line);
                }
            }
        }
    }

    fn failure(&self) -> String {
        if !self.has_run_out_of_wal {
            return format!("recovery failed: {}", error_lines(&self.errors));
        }
        let end = match &self.last_commit {
            Some(time) => format!("The last replayed commit was at {time}."),
            None => "No commit was replayed.".into(),
        };
        format!(
            "{TARGET_NOT_REACHED}\nDETAIL: {end}\nHINT: Choose another target, backup or timeline. \
             Without a target, recovery continues to the end of the archive."
        )
    }
}

async fn find_end(
    instance: &PostgresInstance,
    purpose: Purpose,
    log_position: u64,
    last_commit: Option<String>,
) -> Result<Recovered> {
    let control = ControlFile::read(instance).await?;
    let segment_bytes = control.segment_bytes;
    if purpose == Purpose::Standby {
        let timeline = newest_with_wal(&instance.data).max(control.timeline);
        let start = TimelineHistory::read(&instance.data, timeline)?.start_lsn();
        let wal = WalReader::new(instance, segment_bytes);
        let end = wal.end_of_wal(timeline, control.checkpoint, start.unwrap_or_default()).await;
        let end = end.unwrap_or(control.min_recovery_point.1);
        return Ok(Recovered {
            timeline,
            target_timeline: timeline,
            end,
            segment_bytes,
            last_commit,
            state: DirectoryState::Restored { catch_up_to: None },
        });
    }
    // The promotion has added the target timeline to the history, even if recovery stopped before
    // that timeline began.
    let history = TimelineHistory::read(&instance.data, control.timeline)?;
    let last = history.switches.last().context("the server was not promoted")?;
    let reached = history.switches.iter().find(|it| it.lsn >= last.lsn).unwrap_or(last);
    Ok(Recovered {
        timeline: reached.timeline,
        target_timeline: last.timeline,
        end: last.lsn,
        segment_bytes,
        last_commit,
        state: DirectoryState::AwaitsAdoption { log_position },
    })
}

fn finish_standby(instance: &PostgresInstance) -> io::Result<()> {
    add_epochs(&instance.data)?;
    replace_file(&instance.data.join("standby.signal"), b"")?;
    remove_file(&instance.data.join("recovery.signal"))
}

/// Disables archiving and subscriptions in the restored database, and returns PostgreSQL's
/// warnings. The original cluster may still be running, so the restored copy must not write to the
/// same archive. It also must not consume changes that are meant for the original cluster's
/// subscriptions.
async fn finish_new_database(
    instance: &PostgresInstance,
    arguments: &[String],
) -> Result<Vec<String>> {
    let file = instance.data.join(SETTINGS_FILE);
    let text = instance.read_text(&file)? + "\narchive_mode = 'off'\narchive_command = ''\n";
    replace_file(&file, text.as_bytes())?;

    let server = || {
        let mut command = instance.command("postgres");
        command.args(["--single", "-D"]).arg(&instance.data).args(arguments);
        command
    };
    let sql = [DISABLE_SUBSCRIPTIONS, WARN_OF_INVALID_DATABASES].concat();
    let what = "prepare the recovered database";
    Ok(run_single_user(instance, server, &ANY_DATABASE, &sql, what).await?)
}

fn add_epochs(data: &Path) -> io::Result<()> {
    let mut epochs = TimelineEpochs::read(data)?;
    epochs.add_by_number(&TimelineHistory::read(data, newest_with_wal(data))?);
    epochs.write(data)
}

/// The server's arguments. They take precedence over all configuration files. The local parameters
/// are included because this host may have less memory than the original host.
fn arguments(
    instance: &PostgresInstance,
    purpose: Purpose,
    settings: &RecoverySettings,
) -> Vec<String> {
    let mut settings = settings.clone();
    if purpose == Purpose::Standby {
        // This target is unreachable, so the server replays all WAL and exits without being
        // promoted.
        settings.set("recovery_target_lsn", "FFFFFFFF/FFFFFFFF".into());
    }
    let mut settings = Vec::from_iter(settings.0);
    // Empty values go first, because an empty target clears any target that precedes it.
    settings.sort_by_key(|(_, value)| !value.is_empty());
    let local = instance.parameters.iter().map(|(name, value)| (name.as_str(), value.clone()));
    let overrides = OVERRIDES.map(|(name, value)| (name, value.to_owned()));
    let own = [
        ("data_directory", instance.data.display().to_string()),
        ("port", instance.port.to_string()),
        ("unix_socket_directories", instance.socket_directory().display().to_string()),
        ("hba_file", hba_file(instance).display().to_string()),
    ];
    let all = local.chain(overrides).chain(own).chain(settings);
    all.flat_map(|(name, value)| ["-c".into(), format!("{name}={value}")]).collect()
}

fn start(instance: &PostgresInstance, arguments: &[String]) -> io::Result<Child> {
    let log = server_log::open(instance)?;
    let mut command = instance.command("postgres");
    command.arg("-D").arg(&instance.data).args(arguments);
    command.stdout(Stdio::from(log.try_clone()?)).stderr(Stdio::from(log));
    command.kill_on_drop(true).spawn()
}

/// Waits for recovery to finish, and then shuts the server down. Returns `false` if the server
/// exited during recovery, or if the shutdown failed.
async fn await_end(
    instance: &PostgresInstance,
    mut server: Child,
    mut read_log: impl FnMut(),
) -> Result<bool> {
    loop {
        let has_exited = server.try_wait()?.is_some();
        read_log();
        if has_exited {
            return Ok(false);
        }
        // PostgreSQL removes recovery.signal shortly before recovery finishes. While that file
        // exists, the control file may still show the state of the primary at the time of the
        // backup. Note that `crashed` is also true for a running primary.
        if !has_file(instance, "recovery.signal") && ControlFile::read(instance).await?.crashed {
            read_log();
            let process = server.id().and_then(|id| Pid::from_raw(id.cast_signed()));
            if let Some(process) = process {
                kill_process(process, Signal::INT)?;
            }
            return Ok(server.wait().await?.success());
        }
        sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_settings_of_a_backup_tool_are_read() {
        let text = "# Removed by pgBackRest: # restore_command = 'old'\n\
                    restore_command = 'tool ''x'' %f \"%p\"'\nrecovery_target_time = '2026'\n";
        let mut settings = RecoverySettings::parse(text);
        assert_eq!(settings.get("restore_command"), "tool 'x' %f \"%p\"");
        assert_eq!(settings.get("recovery_target_time"), "2026");
        assert_eq!(settings.get("recovery_target_timeline"), "latest");

        settings.set("recovery_target_name", "before".into());
        assert_eq!(settings.get("recovery_target_time"), "");
        assert!(settings.has_target());
    }
}
