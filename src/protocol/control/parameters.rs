//! Validation of cluster-wide PostgreSQL parameters.
//!
//! A parameter change reaches every member within a second, so a harmful value could take down the
//! whole cluster at once. Everything that can be validated without a server is checked here, before
//! the change is proposed.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use crate::diagnostic::HIDDEN;

/// PostgreSQL parameters that are managed by pg_replica. Operators cannot change them, because
/// replication, fencing and failover depend on them.
pub const OWN_PARAMETERS: &[&str] = &[
    "cluster_name",
    "config_file",
    "data_directory",
    "data_sync_retry",
    "db_user_namespace",
    "external_pid_file",
    "fsync",
    "full_page_writes",
    "hba_file",
    "hot_standby",
    "ident_file",
    "lc_messages",
    "listen_addresses",
    "max_slot_wal_keep_size",
    "port",
    "post_auth_delay",
    "pre_auth_delay",
    "primary_conninfo",
    "primary_slot_name",
    "promote_trigger_file",
    "recovery_end_command",
    "recovery_target",
    "recovery_target_action",
    "recovery_target_inclusive",
    "recovery_target_lsn",
    "recovery_target_name",
    "recovery_target_time",
    "recovery_target_timeline",
    "recovery_target_xid",
    "restart_after_crash",
    "restore_command",
    "ssl",
    "ssl_ca_file",
    "ssl_cert_file",
    "ssl_key_file",
    "synchronous_commit",
    "synchronous_standby_names",
    "unix_socket_directories",
    "update_process_title",
    "wal_log_hints",
    "wal_sender_shutdown_timeout",
];

/// Whether this parameter is managed by pg_replica. The comparison is case-insensitive.
#[must_use]
pub fn is_own_parameter(name: &str) -> bool {
    OWN_PARAMETERS.contains(&name.to_ascii_lowercase().as_str())
}

/// Whether the value of this parameter can make PostgreSQL run a program or load a library.
#[must_use]
pub fn runs_programs(name: &str) -> bool {
    const ENDINGS: [&str; 6] =
        ["command", "_library", "_libraries", "_path", "_provider", "_destdir"];
    // These parameters can make the logging collector append to any file, including
    // `postgresql.auto.conf`.
    const LOG_PATH: [&str; 2] = ["log_directory", "log_filename"];
    let name = name.to_ascii_lowercase();
    ENDINGS.iter().any(|ending| name.ends_with(ending)) || LOG_PATH.contains(&name.as_str())
}

/// Returns the value for output that ends up in logs. Only a built-in parameter with a single word
/// or a list of words is shown. Anything else might contain a password, for example in a command.
#[must_use]
pub fn loggable_value<'a>(name: &str, value: &'a str) -> &'a str {
    let is_word =
        |word: &str| word.trim().chars().all(|it| it.is_alphanumeric() || "._-/".contains(it));
    if !name.contains('.') && value.split(',').all(is_word) { value } else { HIDDEN }
}

/// Directives that make PostgreSQL read another file, which could set any parameter.
const DIRECTIVES: [&str; 3] = ["include", "include_dir", "include_if_exists"];
/// The extension's Boolean parameters that operators are allowed to set. PostgreSQL cannot validate
/// them until it has loaded the extension, and then it merely ignores an invalid value.
const SWITCHES: [&str; 3] =
    ["pg_replica.allow_scram_relay", "pg_replica.commit_fence", "pg_replica.router_support"];
const BOOLEANS: [&str; 8] = ["on", "off", "true", "false", "yes", "no", "1", "0"];
/// The only other parameter of the extension that operators are allowed to set.
const DRAIN_TIMEOUT: &str = "pg_replica.drain_timeout";

/// The control state is copied on every change, so the number and size of parameters are limited.
const PARAMETERS_MAX: usize = 500;
/// See [`PARAMETERS_MAX`].
const TEXT_BYTES_MAX: usize = 8_192;

/// The minimum value for the parameters in [`COUNTS`]. PostgreSQL's defaults all meet this minimum.
const COUNT_MIN: u64 = 10;
/// Resource limits that would break the cluster if they were set too low.
const COUNTS: [&str; 3] = ["max_connections", "max_replication_slots", "max_wal_senders"];

/// Duration parameters, each with its allowed range in milliseconds and its error message.
const DURATIONS: [(&str, RangeInclusive<u64>, &str); 5] = [
    (DRAIN_TIMEOUT, 0..=4_000, "must be at most 4s"),
    (
        "recovery_min_apply_delay",
        0..=0,
        "must be 0, because any other value would delay every failover",
    ),
    ("wal_receiver_timeout", 1_000..=u64::MAX, "must be 0 or at least 1s to avoid disconnects"),
    ("wal_sender_timeout", 1_000..=u64::MAX, "must be 0 or at least 1s to avoid disconnects"),
    ("wal_retrieve_retry_interval", 1..=5_000, "must be at most 5s to keep failovers fast"),
];

/// Why a PostgreSQL parameter is rejected. The messages never quote a value that could be secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "each message describes its variant")]
pub enum ParameterError {
    #[error("{0:?} is not the name of a PostgreSQL parameter")]
    InvalidName(String),
    #[error("{0} cannot be changed, because pg_replica sets it")]
    Reserved(String),
    #[error("standbys cannot replicate with wal_level \"minimal\"; use \"replica\" or \"logical\"")]
    MinimalWalLevel,
    #[error(
        "log_directory must be an absolute path outside the data directory, so that a rewind or \
         base backup does not replace the logs"
    )]
    RelativeLogDirectory,
    #[error("{0} must be an integer of at least {COUNT_MIN}, to leave room for replication")]
    CountTooLow(String),
    #[error("{0} must be \"on\" or \"off\"")]
    NotBoolean(String),
    #[error("{name} {rule}")]
    DurationOutOfRange { name: String, rule: &'static str },
    #[error("{0} must be an integer with a unit, such as 2s or 500ms")]
    InvalidDuration(String),
    #[error("{0} must be one line of at most {TEXT_BYTES_MAX} bytes, without control characters")]
    InvalidValue(String),
    #[error(
        "\"{HIDDEN}\" is a placeholder, not the value of {0}; use the admin role to read the \
         actual value"
    )]
    Redacted(String),
    #[error("a cluster can have at most {PARAMETERS_MAX} parameters")]
    TooMany,
}

/// Rejects a parameter that could harm the cluster.
pub fn check_parameter(name: &str, value: &str) -> Result<(), ParameterError> {
    let is_word = |word: &str| {
        word.starts_with(|first: char| first.is_ascii_alphabetic() || first == '_')
            && word.chars().all(|letter| letter.is_ascii_alphanumeric() || letter == '_')
    };
    let name = name.to_ascii_lowercase();
    // PostgreSQL's configuration file syntax allows one dot in a name.
    if !name.splitn(2, '.').all(is_word) || DIRECTIVES.contains(&name.as_str()) {
        return Err(ParameterError::InvalidName(name));
    }
    let is_switch = SWITCHES.contains(&name.as_str());
    let is_internal = name.starts_with("pg_replica.") && !is_switch && name != DRAIN_TIMEOUT;
    if is_own_parameter(&name) || is_internal {
        return Err(ParameterError::Reserved(name));
    }
    check_value(&name, value)?;
    if is_switch && !BOOLEANS.iter().any(|known| value.eq_ignore_ascii_case(known)) {
        return Err(ParameterError::NotBoolean(name));
    }
    if name == "wal_level" && value.eq_ignore_ascii_case("minimal") {
        return Err(ParameterError::MinimalWalLevel);
    }
    if name == "log_directory" && !value.starts_with('/') {
        return Err(ParameterError::RelativeLogDirectory);
    }
    if COUNTS.contains(&name.as_str()) && decimal(value).is_none_or(|count| count < COUNT_MIN) {
        return Err(ParameterError::CountTooLow(name));
    }
    let Some((_, range, rule)) = DURATIONS.iter().find(|(known, ..)| *known == name) else {
        return Ok(());
    };
    match milliseconds(value) {
        Some(ms) if ms == 0 || range.contains(&ms) => Ok(()),
        Some(_) => Err(ParameterError::DurationOutOfRange { name, rule }),
        None => Err(ParameterError::InvalidDuration(name)),
    }
}

/// Rejects a value that cannot be written as a single line of a configuration file.
pub(super) fn check_value(name: &str, value: &str) -> Result<(), ParameterError> {
    if value.contains(char::is_control) || name.len() + value.len() > TEXT_BYTES_MAX {
        return Err(ParameterError::InvalidValue(name.to_owned()));
    }
    if value == HIDDEN {
        return Err(ParameterError::Redacted(name.to_owned()));
    }
    Ok(())
}

/// Applies parameter changes. A value of `None` removes the parameter. Only new values are
/// validated, so an existing bad value can always be corrected. Names are stored in lower case,
/// because PostgreSQL treats them as case-insensitive.
pub(super) fn change_parameters(
    parameters: &mut BTreeMap<String, String>,
    changes: &BTreeMap<String, Option<String>>,
) -> Result<(), ParameterError> {
    for (name, value) in changes {
        parameters.retain(|known, _| !known.eq_ignore_ascii_case(name));
        let Some(value) = value else { continue };
        check_value(name, value)?;
        parameters.insert(name.to_ascii_lowercase(), value.clone());
        if parameters.len() > PARAMETERS_MAX {
            return Err(ParameterError::TooMany);
        }
    }
    Ok(())
}

/// Parses a decimal number. Leading zeros are rejected, because PostgreSQL would read the number as
/// octal.
fn decimal(text: &str) -> Option<u64> {
    let text = text.trim();
    text.parse().ok().filter(|number: &u64| number.to_string() == text)
}

fn milliseconds(text: &str) -> Option<u64> {
    const UNITS: [(&str, u64); 5] =
        [("ms", 1), ("s", 1_000), ("min", 60_000), ("h", 3_600_000), ("d", 86_400_000)];
    let with_unit = |(unit, ms): &(&str, u64)| decimal(text.strip_suffix(unit)?)?.checked_mul(*ms);
    decimal(text).or_else(|| UNITS.iter().find_map(with_unit))
}
