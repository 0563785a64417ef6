//! `pg_replica restore`: runs archive recovery on a backup that has been copied into the data
//! directory.
//!
//! A running node never replays WAL from the archive, because the archive also contains abandoned
//! timelines. Recovery is therefore performed before the node starts, by a temporary server that
//! rejects all clients.

use anyhow::{Context, bail};
use std::process::Stdio;
use std::time::Duration;
use std::{fs, io};

use rustix::process::{Pid, Signal, kill_process};
use tokio::process::Child;
use tokio::time::{Instant, sleep};

use crate::postgres::configuration::hba;
use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::configuration::settings::value_in;
use crate::postgres::files::{remove_file, replace_file, sync_file_system};
use crate::postgres::process::{POLL_INTERVAL, server_log};
use crate::postgres::programs::error_lines;
use crate::postgres::wal::completeness;
use crate::postgres::wal::control_file::ControlFile;
use crate::postgres::wal::timeline_epochs::{self, TimelineEpochs};
use crate::postgres::wal::timeline_history::{TimelineHistory, newest_with_wal};

use super::adopt::check_stopped;
use super::roles::run_single_user;
use super::{check_startable, unfinished_rewind, volumes};

/// Where `pg_replica restore` and backup tools write recovery settings.
const SETTINGS_FILE: &str = "postgresql.auto.conf";
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// What PostgreSQL logs if there is no WAL left and the target was not reached.
const TARGET_NOT_REACHED: &str = "recovery ended before configured recovery target was reached";

/// What PostgreSQL logs if the backup needs WAL that was abandoned in a failover.
const OTHER_TIMELINE: [&str; 3] =
    ["FATAL:  requested timeline", "WAL ends before", "before consistent recovery point"];

/// The recovery settings. At most one target may be set. Their order matters, because setting a
/// target to an empty string also clears any target that was set earlier.
const SETTINGS: [&str; 8] = [
    "restore_command",
    "recovery_target_timeline",
    "recovery_target_inclusive",
    "recovery_target",
    "recovery_target_name",
    "recovery_target_xid",
    "recovery_target_lsn",
    "recovery_target_time",
];

/// Overrides for the settings inherited from the member where the backup was taken.
const OVERRIDES: [(&str, &str); 12] = [
    ("max_logical_replication_workers", "0"),
    ("log_min_messages", "warning"),
    ("recovery_target_action", "promote"),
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

/// Recovers the backup in the instance's data directory. The settings in `wanted` override those
/// written by the backup tool, and `report` receives progress messages. Returns the time of the
/// last replayed commit, or `None` if nothing was committed after the backup.
pub async fn restore(
    instance: &PostgresInstance,
    purpose: Purpose,
    wanted: &[(&'static str, String)],
    mut report: impl FnMut(&str),
) -> anyhow::Result<Option<String>> {
    check_stopped(instance)?;
    let data = instance.data.display();
    let signal = instance.data.join("recovery.signal");
    let standby_signal = instance.data.join("standby.signal");
    let label = instance.data.join("backup_label");
    if !signal.exists() && !label.exists() {
        bail!(
            "{data} does not contain a freshly restored backup (neither backup_label nor \
             recovery.signal exists); copy the backup into this directory first, or use --from"
        );
    }
    let arguments = arguments(instance, purpose, wanted)?;
    let cannot_prepare = || format!("could not prepare {data}");
    // These marker files are stale now that the backup has replaced the data directory.
    unfinished_rewind::remove(&instance.data).with_context(cannot_prepare)?;
    volumes::forget(&instance.data).with_context(cannot_prepare)?;
    completeness::set_complete(&instance.data).with_context(cannot_prepare)?;
    check_startable(instance)?;
    instance.prepare().with_context(cannot_prepare)?;
    hba::write(instance, false).with_context(cannot_prepare)?;
    if purpose == Purpose::NewCluster {
        remove_file(&instance.data.join(timeline_epochs::FILE)).with_context(cannot_prepare)?;
    }
    replace_file(&signal, b"").with_context(cannot_prepare)?;
    remove_file(&standby_signal).with_context(cannot_prepare)?;
    remove_file(&instance.data.join("postmaster.pid")).with_context(cannot_prepare)?;

    let log_from = server_log::length(instance);
    let server = start(instance, &arguments).context("could not run postgres")?;
    let exited_early = recover(instance, server, log_from, &mut report).await?;
    let text = server_log::read_since(&instance.server_log(), log_from);
    let reached_end = text.contains(TARGET_NOT_REACHED);
    let last_commit = text.lines().rev().find_map(|line| {
        line.split_once("last completed transaction was at log time ").map(|(_, time)| time.into())
    });
    match purpose {
        Purpose::Standby if reached_end => {
            add_epochs(instance).with_context(cannot_prepare)?;
            completeness::set_restored(&instance.data).with_context(cannot_prepare)?;
            replace_file(&standby_signal, b"").with_context(cannot_prepare)?;
            remove_file(&signal).with_context(cannot_prepare)?;
        }
        Purpose::NewCluster if !exited_early => {
            for warning in finish_new_database(instance, &arguments).await? {
                report(&format!("WARNING: {warning}"));
            }
        }
        Purpose::NewCluster | Purpose::Standby => {
            bail!(failure(instance, &text, last_commit));
        }
    }
    sync_file_system(instance.data.clone()).await.with_context(cannot_prepare)?;
    Ok(last_commit)
}

fn failure(instance: &PostgresInstance, log: &str, last_commit: Option<String>) -> String {
    if OTHER_TIMELINE.iter().any(|sign| log.contains(sign)) {
        return "the target timeline does not include this backup; restore an earlier one".into();
    }
    if !log.contains(TARGET_NOT_REACHED) {
        let why = error_lines(log);
        let file = instance.server_log();
        return format!("recovery failed: {why}; see the log in {}", file.display());
    }
    let end = last_commit.map_or("no commits were archived after the backup".into(), |last| {
        format!("the last archived commit was at {last}")
    });
    format!(
        "the archive ends before the target ({end}); omit the target to restore to the end of the \
         archive"
    )
}

/// Disables archiving and subscriptions in the restored database, and returns PostgreSQL's
/// warnings. The original cluster may still be running, so the restored copy must not write to the
/// same archive. It also must not consume changes that are meant for the original cluster's
/// subscriptions.
async fn finish_new_database(
    instance: &PostgresInstance,
    arguments: &[String],
) -> anyhow::Result<Vec<String>> {
    let file = instance.data.join(SETTINGS_FILE);
    let text = instance.read_text(&file)? + "\narchive_mode = 'off'\narchive_command = ''\n";
    replace_file(&file, text.as_bytes())?;

    let mut single_user = instance.command("postgres");
    single_user.args(["--single", "-D"]).arg(&instance.data).args(arguments);
    single_user.args(["--default_transaction_read_only=off", "--search_path=pg_catalog"]);
    let sql = [DISABLE_SUBSCRIPTIONS, WARN_OF_INVALID_DATABASES].concat();
    Ok(run_single_user(single_user, &sql, "prepare the recovered database").await?)
}

fn add_epochs(instance: &PostgresInstance) -> io::Result<()> {
    let mut epochs = TimelineEpochs::read(&instance.data)?;
    let newest = newest_with_wal(&instance.data);
    epochs.add_by_number(&TimelineHistory::read(&instance.data, newest)?);
    epochs.write(&instance.data)
}

/// The server's arguments. They take precedence over all configuration files.
fn arguments(
    instance: &PostgresInstance,
    purpose: Purpose,
    wanted: &[(&'static str, String)],
) -> anyhow::Result<Vec<String>> {
    let file = instance.data.join(SETTINGS_FILE);
    let text = fs::read_to_string(&file).unwrap_or_default();
    let has_target = wanted.iter().any(|(name, _)| is_target(name)) || purpose == Purpose::Standby;
    let mut settings = SETTINGS.map(|name| {
        let wanted = wanted.iter().find(|(other, _)| *other == name);
        let value = match wanted {
            Some((_, value)) => value.clone(),
            None if has_target && is_target(name) => String::new(),
            None => value_in(&text, name),
        };
        (name, value)
    });
    if settings[0].1.is_empty() {
        bail!(
            "restore_command is not set, so PostgreSQL cannot read the archive; specify \
             --restore-command, or have the backup tool write the setting to {}",
            file.display()
        );
    }
    if settings[1].1.is_empty() {
        "latest".clone_into(&mut settings[1].1);
    }
    if settings[2].1.is_empty() {
        "on".clone_into(&mut settings[2].1);
    }
    if purpose == Purpose::Standby {
        // This target is unreachable, so the server replays all WAL and exits without being
        // promoted.
        "FFFFFFFF/FFFFFFFF".clone_into(&mut settings[6].1);
    }
    // Empty values go first, because an empty target clears any target that precedes it.
    settings.sort_by_key(|(_, value)| !value.is_empty());
    let own = [
        ("port", instance.port.to_string()),
        ("unix_socket_directories", instance.socket_directory().display().to_string()),
        ("hba_file", instance.hba_file().display().to_string()),
    ];
    let overrides = OVERRIDES.map(|(name, value)| (name, value.to_owned()));
    let all = overrides.into_iter().chain(own).chain(settings);
    Ok(all.flat_map(|(name, value)| ["-c".into(), format!("{name}={value}")]).collect())
}

fn is_target(name: &str) -> bool {
    name.starts_with("recovery_target")
        && !matches!(name, "recovery_target_timeline" | "recovery_target_inclusive")
}

fn start(instance: &PostgresInstance, arguments: &[String]) -> io::Result<Child> {
    let log = server_log::open(instance)?;
    let mut command = instance.command("postgres");
    command.arg("-D").arg(&instance.data).args(arguments);
    command.stdout(Stdio::from(log.try_clone()?)).stderr(Stdio::from(log));
    command.kill_on_drop(true).spawn()
}

/// Waits for recovery to finish, and then shuts the server down. Returns `true` if the server
/// exited during recovery, or if the shutdown failed.
async fn recover(
    instance: &PostgresInstance,
    mut server: Child,
    log_from: u64,
    report: &mut impl FnMut(&str),
) -> anyhow::Result<bool> {
    let mut reported = Instant::now();
    loop {
        if server.try_wait()?.is_some() {
            return Ok(true);
        }
        // PostgreSQL removes recovery.signal shortly before recovery finishes. While that file
        // exists, the control file may still show the state of the primary at the time of the
        // backup. Note that `crashed` is also true for a running primary.
        let is_promoted = !instance.data.join("recovery.signal").exists()
            && ControlFile::read(instance).await?.crashed;
        if is_promoted {
            let process = server.id().and_then(|id| Pid::from_raw(id.cast_signed()));
            if let Some(process) = process {
                kill_process(process, Signal::INT)?;
            }
            let status = server.wait().await?;
            return Ok(!status.success());
        }
        if reported.elapsed() > REPORT_INTERVAL {
            reported = Instant::now();
            let text = server_log::read_since(&instance.server_log(), log_from);
            let file = text.lines().rev().find_map(|line| {
                line.split_once("restored log file ").map(|(_, file)| file.to_owned())
            });
            let what =
                file.map_or("waiting for the archive".into(), |it| format!("replaying {it}"));
            report(&what);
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
        assert_eq!(value_in(text, "restore_command"), "tool 'x' %f \"%p\"");
        assert_eq!(value_in(text, "recovery_target_time"), "2026");
        assert_eq!(value_in(text, "recovery_target_lsn"), "");
    }
}
