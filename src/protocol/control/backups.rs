//! The `backup.*` settings: where pgBackRest stores backups and WAL, and when backups are due.

use std::collections::BTreeMap;

use itertools::Itertools;

use crate::ids::UnixTime;

use super::parameters::{ParameterError, check_value};
use super::refusal::{Refusal, refuse};
use super::state::{ControlState, RequestOutcome};

/// The prefix of the generated `archive_command`. The stanza name is appended first, and each host
/// then adds the path to its own pgBackRest configuration file.
const ARCHIVE_COMMAND: &str = "exec pgbackrest archive-push %p --stanza=";

const MINUTE_MS: u64 = 60_000;
const DAY_MS: u64 = 24 * 60 * MINUTE_MS;

/// The first words of the pgBackRest options that belong to a repository. For example, `s3_key`
/// stands for `repo1-s3-key`.
const OF_REPOSITORY: [&str; 9] =
    ["azure", "block", "bundle", "cipher", "gcs", "hardlink", "s3", "storage", "symlink"];
/// The first words of the pgBackRest options that `pg_replica` controls. These options select the
/// database or the repository, change what is restored or expired, or run a program.
const RESERVED: [&str; 34] = [
    "archive_check",
    "archive_mode",
    "backup",
    "cipher_type",
    "cmd",
    "config",
    "db_exclude",
    "db_host",
    "db_include",
    "db_path",
    "db_port",
    "db_socket",
    "db_ssh",
    "db_user",
    "delta",
    "expire",
    "force",
    "link",
    "lock",
    "log",
    "no",
    "online",
    "pg",
    "recovery",
    "repo",
    "reset",
    "resume",
    "retention",
    "set",
    "spool",
    "stanza",
    "tablespace",
    "target",
    "type",
];
/// Settings that are interpreted by `pg_replica` rather than passed through to pgBackRest.
const OWN: [&str; 4] = ["repository", "schedule", "full_every_days", "keep_days"];

/// Why a `backup.*` setting is invalid. The messages never include the setting's value, because it
/// could be a secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "each message describes its variant")]
pub enum BackupSettingError {
    #[error(transparent)]
    Value(#[from] ParameterError),
    #[error(
        "invalid setting name backup.{}; use the name of a pgBackRest option, with underscores and \
         without \"repo-\", such as backup.s3_key",
        .0.escape_debug()
    )]
    Name(String),
    #[error("backup.{0} cannot be set, because pg_replica controls this pgBackRest option")]
    Reserved(String),
    #[error("backup.{0} must not be empty or have leading or trailing whitespace")]
    Blank(String),
    #[error("backup.{0} must be a number from 1 to 3650")]
    Days(&'static str),
    #[error("backup.schedule must be a list of UTC times, such as 01:00,13:00")]
    Schedule,
    #[error(
        "backup.repository must be an absolute path, s3://BUCKET/PATH, gcs://BUCKET/PATH or \
         azure://CONTAINER/PATH"
    )]
    Repository,
}

/// The parsed and validated `backup.*` settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupPlan {
    /// Options for pgBackRest's configuration file.
    pub options: BTreeMap<String, String>,
    /// The daily backup times, in minutes after midnight UTC.
    minutes: Vec<u64>,
    full_every_days: u64,
    keep_days: u64,
}

/// Whether the value of this setting is a password or a key.
#[must_use]
pub fn is_backup_secret(name: &str) -> bool {
    ["_key", "_secret", "_token", "_pass"].iter().any(|ending| name.ends_with(ending))
}

/// Whether this setting affects only the backup schedule or retention. Changing such a setting does
/// not require access to the repository, so it works even when the repository is full.
#[must_use]
pub fn is_backup_schedule(name: &str) -> bool {
    OWN.contains(&name) && name != "repository"
}

/// Returns a warning if changing the settings from `present` to `next` would disable backups or
/// backup encryption.
#[must_use]
pub fn lost_backup_protection(
    present: &BTreeMap<String, String>,
    next: &BTreeMap<String, String>,
) -> Option<&'static str> {
    if !present.contains_key("repository") {
        None
    } else if !next.contains_key("repository") {
        Some("this change removes backup.repository, which disables backups and WAL archiving")
    } else if present.contains_key("cipher_pass") && !next.contains_key("cipher_pass") {
        Some("this change removes backup.cipher_pass, which disables backup encryption")
    } else {
        None
    }
}

/// Whether this parameter is the `archive_command` generated for `backup.repository`.
#[must_use]
pub fn is_own_archive_command(name: &str, value: &str) -> bool {
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "-_".contains(letter);
    let stanza = value.strip_prefix(ARCHIVE_COMMAND);
    name == "archive_command" && stanza.is_some_and(|stanza| stanza.chars().all(is_plain))
}

/// Adds the parameters that make PostgreSQL archive to this stanza.
pub(super) fn archive_to(stanza: &str, parameters: &mut BTreeMap<String, String>) {
    parameters.insert("archive_mode".into(), "on".into());
    parameters.insert("archive_command".into(), format!("{ARCHIVE_COMMAND}{stanza}"));
    parameters.entry("archive_timeout".into()).or_insert("60s".into());
}

impl BackupPlan {
    /// Parses the settings. Returns `None` if no repository is configured.
    pub fn read(settings: &BTreeMap<String, String>) -> Result<Option<Self>, BackupSettingError> {
        let mut options = BTreeMap::new();
        for (name, value) in settings {
            check_value(&format!("backup.{}", name.escape_debug()), value)?;
            options.extend(option_for(name)?.map(|option| (option, value.clone())));
            if value.is_empty() || value.trim() != value {
                return Err(BackupSettingError::Blank(name.clone()));
            }
        }
        let days = |name: &'static str, default: u64| {
            let days = settings.get(name).map_or(Some(default), |text| text.parse().ok());
            days.filter(|days| (1..=3_650).contains(days)).ok_or(BackupSettingError::Days(name))
        };
        let keep_days = days("keep_days", 14)?;
        options.insert("repo1-retention-full".into(), keep_days.to_string());
        options.insert("repo1-retention-full-type".into(), "time".into());
        options.entry("start-fast".into()).or_insert("y".into());
        if settings.contains_key("cipher_pass") {
            options.insert("repo1-cipher-type".into(), "aes-256-cbc".into());
        }
        let full_every_days = days("full_every_days", 7)?;
        let schedule = settings.get("schedule").map_or("01:00", String::as_str);
        let minutes = schedule.split(',').map(minute_of_day).collect::<Option<_>>();
        let minutes = minutes.ok_or(BackupSettingError::Schedule)?;
        let Some(repository) = settings.get("repository") else { return Ok(None) };
        options.extend(location(repository).ok_or(BackupSettingError::Repository)?);
        Ok(Some(Self { options, minutes, full_every_days, keep_days }))
    }

    /// Whether a scheduled backup is due. `last` is the time when the previous backup finished. A
    /// clock error can put that time in the future, which must not prevent further backups.
    #[must_use]
    pub fn is_due(&self, last: UnixTime, now: UnixTime) -> bool {
        let day = |at: UnixTime, minute: u64| at.0.saturating_sub(minute * MINUTE_MS) / DAY_MS;
        self.minutes.iter().any(|minute| day(last, *minute) != day(now, *minute))
    }

    /// Whether the next backup must be a full backup. `last` is the start time of the previous full
    /// backup.
    #[must_use]
    pub fn is_full_due(&self, last: UnixTime, now: UnixTime) -> bool {
        now.0 / DAY_MS >= last.0 / DAY_MS + self.full_every_days
    }

    /// The earliest time that has to remain restorable.
    #[must_use]
    pub fn keep_since(&self, now: UnixTime) -> UnixTime {
        UnixTime(now.0.saturating_sub(self.keep_days * DAY_MS))
    }

    /// How many full backups it takes to cover the retention period if they are taken on schedule.
    /// At least this many are kept, so that a clock that jumps ahead cannot expire all of them.
    #[must_use]
    pub fn full_backups_to_keep(&self) -> usize {
        usize::try_from(self.keep_days / self.full_every_days + 1).unwrap_or(usize::MAX)
    }
}

impl ControlState {
    /// Switches to a new pgBackRest stanza. A fresh name ensures that two clusters never write to
    /// the same files. It also avoids a gap in the WAL archive when backups are disabled and later
    /// re-enabled.
    pub(super) fn begin_backup_stanza(&mut self) {
        let number = self.id.0.wrapping_add(self.settings.version) & 0xffff_ffff;
        let is_on = self.settings.backup.contains_key("repository");
        self.backup_stanza = is_on.then(|| format!("{}-{number:08x}", self.cluster));
        self.backup_stanza_exists = false;
    }

    pub(super) fn record_stanza(&mut self, stanza: &str) -> Result<RequestOutcome, Refusal> {
        if self.backup_stanza.as_deref() != Some(stanza) {
            return refuse(format!("the cluster no longer uses stanza {stanza}"));
        }
        self.backup_stanza_exists = true;
        Ok(RequestOutcome::Done(String::new()))
    }

    /// Builds a warning about the backup secrets left on a removed member's disk. This applies even
    /// to witnesses, because every member stores the settings. The result is empty if the backup
    /// settings contain no secrets.
    pub(super) fn exposed_backup_secrets(&self) -> String {
        let secrets = self.settings.backup.keys().filter(|name| is_backup_secret(name));
        let secrets = secrets.map(|name| format!("backup.{name}")).join(", ");
        if secrets.is_empty() {
            return String::new();
        }
        format!(
            "; its disk still holds {secrets}, so erase the disk or rotate these secrets \
             (docs/tasks/backup.md)"
        )
    }
}

/// Translates a setting into a pgBackRest option. Only pgBackRest knows whether that option exists,
/// so the member that receives a change tries it out.
fn option_for(name: &str) -> Result<Option<String>, BackupSettingError> {
    let is_word = |word: &str| {
        !word.is_empty() && word.bytes().all(|it| it.is_ascii_lowercase() || it.is_ascii_digit())
    };
    let starts_with = |words: &&str| format!("{name}_").starts_with(&format!("{words}_"));
    // Options such as `pg2-path` and `repo2-type` add another database or repository.
    let first = name.split('_').next().unwrap_or_default();
    let is_numbered = first.ends_with(|it: char| it.is_ascii_digit()) && first != "s3";
    let runs_program = name.split('_').any(|word| word == "cmd");
    let option = name.replace('_', "-");
    if OWN.contains(&name) {
        Ok(None)
    } else if !name.split('_').all(is_word) {
        Err(BackupSettingError::Name(name.to_owned()))
    } else if RESERVED.iter().any(starts_with) || is_numbered || runs_program {
        Err(BackupSettingError::Reserved(name.to_owned()))
    } else if OF_REPOSITORY.iter().any(starts_with) {
        Ok(Some(format!("repo1-{option}")))
    } else {
        Ok(Some(option))
    }
}

fn minute_of_day(text: &str) -> Option<u64> {
    let (hour, minute) = text.trim().split_once(':')?;
    let hour: u64 = hour.parse().ok()?;
    let minute: u64 = minute.parse().ok()?;
    (hour < 24 && minute < 60).then(|| hour * 60 + minute)
}

/// Translates a repository path or URL into pgBackRest options.
fn location(repository: &str) -> Option<Vec<(String, String)>> {
    let (kind, rest) = repository.split_once("://").unwrap_or(("posix", repository));
    let (bucket, path) = rest.split_once('/').unwrap_or((rest, ""));
    let of_bucket = match (kind, bucket.is_empty()) {
        ("posix", true) if !path.is_empty() => None,
        ("s3" | "gcs", false) => Some(format!("repo1-{kind}-bucket")),
        ("azure", false) => Some("repo1-azure-container".into()),
        _ => return None,
    };
    let path = format!("/{}", path.trim_end_matches('/'));
    let mut options = vec![("repo1-type".into(), kind.into()), ("repo1-path".into(), path)];
    options.extend(of_bucket.map(|option| (option, bucket.into())));
    Some(options)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(settings: &str) -> Result<Option<BackupPlan>, BackupSettingError> {
        let pairs = settings.split(' ').filter_map(|it| it.split_once('='));
        BackupPlan::read(&pairs.map(|(name, value)| (name.into(), value.into())).collect())
    }

    #[test]
    fn a_backup_is_due_once_after_each_time_of_the_schedule() {
        let plan = plan("repository=/backup schedule=01:00,13:30").unwrap().unwrap();
        let at = |text: &str| format!("2026-12-{text}Z").parse::<UnixTime>().unwrap();
        assert!(!plan.is_due(at("20 01:00"), at("20 13:29")));
        assert!(plan.is_due(at("20 01:00"), at("20 13:30")));
        assert!(!plan.is_due(at("20 13:31"), at("21 00:59")));
        assert!(plan.is_due(at("20 13:31"), at("21 05:00")), "one that was missed");
        assert!(!plan.is_full_due(at("20 01:01"), at("26 13:30")));
        assert!(plan.is_full_due(at("20 01:01"), at("27 01:00")));
    }

    #[test]
    fn no_setting_adds_an_option_that_runs_a_program() {
        let wrong = "cmd=sh host_cmd=sh s3_key=a\ncmd=sh repository=backup repository=s3:// \
                     repository=sftp://a/b schedule=24:00 keep_days=0 cipher_pass= cmd_ssh=sh \
                     s3_process_cmd=sh pg2_host=a repo1_host=a repo_host=a backup_host=a \
                     db_host=a recovery_option=a cmd-ssh=sh CMD=sh [global]=a";
        wrong.split(' ').for_each(|setting| assert!(plan(setting).is_err(), "{setting}"));
    }

    #[test]
    fn other_options_are_passed_to_pgbackrest() {
        let settings = "repository=/b archive_timeout=9 db_timeout=8 storage_host=h start_fast=n";
        let options = plan(settings).unwrap().unwrap().options;
        let names = ["archive-timeout", "db-timeout", "repo1-storage-host", "start-fast"];
        assert_eq!(names.map(|name| options[name].as_str()), ["9", "8", "h", "n"]);
    }
}
