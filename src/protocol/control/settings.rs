//! Cluster-wide settings. They are part of the control state, so they are the same on every member
//! and can be changed at run time.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use derive_more::Display;
use serde::{Deserialize, Serialize};

use super::backups::{BackupPlan, BackupSettingError};
use super::parameters::{ParameterError, change_parameters, check_value};

/// The replication mode, which determines when a commit is acknowledged.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Display, Serialize, Deserialize,
)]
#[serde(rename_all = "kebab-case")]
#[display("{}", self.name())]
pub enum Mode {
    /// Commits are acknowledged once the primary has flushed them. A failover may lose the most
    /// recent commits (I4).
    Async,
    /// Commits are acknowledged only after a quorum of standbys has flushed them, so a failover
    /// cannot lose them (I3).
    #[default]
    QuorumSync,
}

impl Mode {
    /// The user-facing names of all modes.
    pub const NAMES: [&str; 2] = [Self::Async.name(), Self::QuorumSync.name()];

    /// The name used in configuration files, on the command line and in JSON.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Async => "async",
            Self::QuorumSync => "quorum-sync",
        }
    }
}

/// A string that is not one of [`Mode::NAMES`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown mode {0:?}; expected one of {names}", names = Mode::NAMES.join(", "))]
pub struct ParseModeError(String);

impl FromStr for Mode {
    type Err = ParseModeError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mode = [Self::Async, Self::QuorumSync].into_iter().find(|mode| mode.name() == text);
        mode.ok_or_else(|| ParseModeError(text.to_owned()))
    }
}

/// Upper limit for every duration setting. One hour is ample in practice, and small enough that
/// sums of settings cannot overflow.
const DURATION_MAX_MS: u64 = 3_600_000;
/// Lower limit for `failover_timeout_ms`. TCP takes this long to retransmit a lost packet.
const FAILOVER_TIMEOUT_MIN_MS: u64 = 200;
/// The time that a member gets to make itself heard after a disturbance has ended.
const RECONNECT_ALLOWANCE: Duration = Duration::from_millis(200);
/// The lowest value of [`Timing::stall_limit`]. It allows a standby to restart, so that routine
/// maintenance does not remove the standby from the synchronous set and then add it back.
const STALL_LIMIT_MIN: Duration = Duration::from_secs(3);
/// How long replication may take to resume after a disturbance has ended.
const RESUME_TIME: Duration = Duration::from_secs(2);
/// Lower limit for [`Timing::replication_timeout`]. A standby reports once a second, and the rest
/// allows for packet loss.
const REPLICATION_TIMEOUT_MIN: Duration = Duration::from_millis(2_500);
/// Upper limit for `heartbeat_ms`. PostgreSQL's state is polled once per heartbeat, and the health
/// checks need recent data.
const HEARTBEAT_MAX_MS: u64 = 2_000;
/// Lower limit for `promote_ms`. A promotion takes a few hundred milliseconds even on an idle host.
const PROMOTE_MIN_MS: u64 = 1_000;
/// Upper limit for `clock_rate_ppm`. At 20%, it is far beyond the drift of any real clock.
const CLOCK_RATE_MAX_PPM: u64 = 200_000;
/// Lower limit for `unresponsive_ms`. A single login or fsync may take up to a quarter of this
/// time.
const UNRESPONSIVE_MIN_MS: u64 = 10_000;
/// To the periodic checks, a disturbance can look this much longer than it was. They count from
/// their last success before it, and have to be repeated after it.
const CHECKS_ALLOWANCE: Duration = Duration::from_secs(8);

/// The timeouts and intervals that govern leases and failover.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Timing {
    /// The longest disturbance that the cluster rides out without intervening (I15). Every timeout
    /// that judges silence is derived from this one.
    pub failover_timeout_ms: u64,
    /// How long the primary may accept writes after a successful lease renewal. The lease starts
    /// when the renewal request is sent (L1).
    pub lease_ms: u64,
    /// How often the primary renews its lease and every member sends a report.
    pub heartbeat_ms: u64,
    /// L4: the maximum difference in clock rate between any two hosts, in parts per million.
    pub clock_rate_ppm: u64,
    /// The time allowed for the primary to restart after a PostgreSQL crash. If the restart takes
    /// longer, another member is elected.
    pub restart_ms: u64,
    /// How long a promotion may stall before another member is elected.
    pub promote_ms: u64,
    /// How long a clean shutdown may stall before PostgreSQL is killed.
    pub stop_ms: u64,
    /// If a running primary cannot serve clients for this long, another member is elected. If it
    /// has no lease for this long, it is killed. Read it through [`Self::unresponsive`].
    pub unresponsive_ms: u64,
    /// L6: how long an election waits for all members to report. The election waits only if it
    /// would otherwise depend on a member that has restarted and not yet caught up.
    pub election_wait_ms: u64,
}

/// Why a [`Timing`] is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{why}")]
pub struct TimingError {
    /// The fields whose values break a rule. The first one is the most likely to be wrong.
    pub fields: Vec<&'static str>,
    /// A message that names the fields and states the rule.
    pub why: String,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            failover_timeout_ms: 2_000,
            lease_ms: 1_000,
            heartbeat_ms: 200,
            clock_rate_ppm: 10_000,
            restart_ms: 5_000,
            promote_ms: 5_000,
            stop_ms: 2_000,
            unresponsive_ms: 15_000,
            election_wait_ms: 15_000,
        }
    }
}

impl Timing {
    /// Every duration, paired with its field name. The destructuring is exhaustive, so that adding
    /// a field without listing it here is a compile error.
    pub fn durations_mut(&mut self) -> [(&'static str, &mut u64); 8] {
        let Self {
            failover_timeout_ms,
            lease_ms,
            heartbeat_ms,
            clock_rate_ppm: _,
            restart_ms,
            promote_ms,
            stop_ms,
            unresponsive_ms,
            election_wait_ms,
        } = self;
        [
            ("failover_timeout_ms", failover_timeout_ms),
            ("lease_ms", lease_ms),
            ("heartbeat_ms", heartbeat_ms),
            ("restart_ms", restart_ms),
            ("promote_ms", promote_ms),
            ("stop_ms", stop_ms),
            ("unresponsive_ms", unresponsive_ms),
            ("election_wait_ms", election_wait_ms),
        ]
    }

    /// Read-only version of [`Self::durations_mut`].
    pub fn durations(&self) -> impl Iterator<Item = (&'static str, u64)> + use<> {
        self.clone().durations_mut().map(|(name, ms)| (name, *ms)).into_iter()
    }

    /// Lists the values that are not the defaults, for the history.
    fn differences_from_default(&self) -> String {
        let values = |it: &Self| it.durations().chain([("clock_rate_ppm", it.clock_rate_ppm)]);
        let differences: Vec<_> = (values(self).zip(values(&Self::default())))
            .filter(|(value, default)| value != default)
            .map(|((name, value), _)| format!("{name} {value}"))
            .collect();
        if differences.is_empty() { "defaults".into() } else { differences.join(", ") }
    }

    /// `failover_timeout_ms` as a `Duration`.
    #[must_use]
    pub fn failover_timeout(&self) -> Duration {
        Duration::from_millis(self.failover_timeout_ms)
    }

    /// How long a member may go unheard before it is suspected of having failed. Its last heartbeat
    /// can precede a disturbance by one interval, and its next one can follow just as late. With
    /// the default settings, a pause of 2 s therefore looks like up to 2.4 s of silence.
    #[must_use]
    pub fn suspect(&self) -> Duration {
        self.failover_timeout() + self.heartbeat_allowance()
    }

    /// The value of [`Self::suspect`] with the lowest failover timeout. It applies whenever there
    /// is positive evidence of a failure, so that patience does not delay such a failover.
    #[must_use]
    pub fn shortest_suspect(&self) -> Duration {
        Duration::from_millis(FAILOVER_TIMEOUT_MIN_MS) + self.heartbeat_allowance()
    }

    fn heartbeat_allowance(&self) -> Duration {
        let heartbeat = Duration::from_millis(self.heartbeat_ms);
        heartbeat + heartbeat.max(RECONNECT_ALLOWANCE)
    }

    /// How long either end of a replication connection waits for a sign of life from the other.
    #[must_use]
    pub fn replication_timeout(&self) -> Duration {
        self.suspect().max(REPLICATION_TIMEOUT_MIN)
    }

    /// How long commits or replication may stall because of a disturbance that has to be ridden
    /// out. TCP's backoff makes the stall last longer than the disturbance.
    #[must_use]
    pub fn stall_limit(&self) -> Duration {
        STALL_LIMIT_MIN.max(self.suspect() + RESUME_TIME)
    }

    /// How long a running primary may fail its checks, or be without a lease. This is
    /// `unresponsive_ms`, unless a disturbance that has to be ridden out could last that long.
    #[must_use]
    pub fn unresponsive(&self) -> Duration {
        Duration::from_millis(self.unresponsive_ms).max(self.failover_timeout() + CHECKS_ALLOWANCE)
    }

    /// `lease_ms` as a `Duration`.
    #[must_use]
    pub fn lease(&self) -> Duration {
        Duration::from_millis(self.lease_ms)
    }

    /// L4: how long to wait until a lease of `lease_ms` has definitely expired, even on a host with
    /// a slower clock. For example, the default tolerance of 1% adds 10 ms to a one-second lease.
    #[must_use]
    pub fn lease_wait(&self, lease_ms: u64) -> Duration {
        Duration::from_micros(lease_ms * 1_000 + lease_ms * self.clock_rate_ppm / 1_000)
    }

    /// Validates each duration, and then the constraints between them.
    pub fn check(&self) -> Result<(), TimingError> {
        let t = self;
        // Check the bounds first, so that the arithmetic below cannot overflow.
        t.check_bounds()?;
        if t.heartbeat_ms * 3 > t.lease_ms {
            let why = format!(
                "lease_ms is {} and heartbeat_ms is {}, but a lease must be at least three \
                 heartbeats long",
                t.lease_ms, t.heartbeat_ms
            );
            return Err(TimingError { fields: vec!["lease_ms", "heartbeat_ms"], why });
        }
        Ok(())
    }

    fn check_bounds(&self) -> Result<(), TimingError> {
        for (name, value) in self.durations() {
            if value == 0 || value > DURATION_MAX_MS {
                let why = format!("{name} is {value}, but must be from 1 to {DURATION_MAX_MS}");
                return Err(TimingError { fields: vec![name], why });
            }
        }
        if self.failover_timeout_ms < FAILOVER_TIMEOUT_MIN_MS {
            let why = format!(
                "failover_timeout_ms is {}, but must be at least {FAILOVER_TIMEOUT_MIN_MS}, or a \
                 single lost heartbeat could cause a failover",
                self.failover_timeout_ms
            );
            return Err(TimingError { fields: vec!["failover_timeout_ms"], why });
        }
        if self.heartbeat_ms > HEARTBEAT_MAX_MS {
            let why = format!(
                "heartbeat_ms is {}, but must be at most {HEARTBEAT_MAX_MS}; to wait longer \
                 before a failover, raise failover_timeout_ms",
                self.heartbeat_ms
            );
            return Err(TimingError { fields: vec!["heartbeat_ms"], why });
        }
        if self.unresponsive_ms < UNRESPONSIVE_MIN_MS {
            let why = format!(
                "unresponsive_ms is {}, but must be at least {UNRESPONSIVE_MIN_MS}, or a single \
                 slow login or fsync could cause a failover",
                self.unresponsive_ms
            );
            return Err(TimingError { fields: vec!["unresponsive_ms"], why });
        }
        if self.promote_ms < PROMOTE_MIN_MS {
            let why = format!(
                "promote_ms is {}, but must be at least {PROMOTE_MIN_MS}, or every promotion would \
                 time out",
                self.promote_ms
            );
            return Err(TimingError { fields: vec!["promote_ms"], why });
        }
        if self.clock_rate_ppm > CLOCK_RATE_MAX_PPM {
            let why = format!(
                "clock_rate_ppm is {}, but must be at most {CLOCK_RATE_MAX_PPM}",
                self.clock_rate_ppm
            );
            return Err(TimingError { fields: vec!["clock_rate_ppm"], why });
        }
        Ok(())
    }
}

/// The cluster-wide settings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    /// Incremented on every change.
    pub version: u64,
    /// When commits are acknowledged.
    pub mode: Mode,
    /// In `quorum-sync` mode, whether commits continue on the primary alone while no standby is
    /// available.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_single_copy: bool,
    /// Lease and failover timing.
    pub timing: Timing,
    /// L4: the longest lease that the cluster has ever used. A new Raft leader waits this long,
    /// because the last renewal may have been granted before `timing.lease_ms` was reduced.
    pub longest_lease_ms: u64,
    /// I4: how many bytes of WAL an automatic failover may lose in `async` mode.
    pub max_lag_bytes: u64,
    /// I1: if this is set and a majority of the voters have restarted, the election waits for every
    /// data member. While the voters were down, an operator may have run `force-quorum` on one of
    /// those members.
    pub wait_for_all: bool,
    /// Whether automatic failover is disabled. A primary whose lease expires is still fenced.
    pub paused: bool,
    /// PostgreSQL parameters for every member.
    pub parameters: BTreeMap<String, String>,
    /// Lines of `pg_hba.conf` for every member.
    pub hba: Vec<String>,
    /// See [`BackupPlan`].
    pub backup: BTreeMap<String, String>,
}

/// A validation error in the cluster's settings or in a proposed change.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "each message describes its variant")]
pub enum InvalidSettings {
    #[error(transparent)]
    Timing(#[from] TimingError),
    #[error(transparent)]
    Parameter(#[from] ParameterError),
    #[error(transparent)]
    Backup(#[from] BackupSettingError),
    #[error("longest_lease_ms is {0}, but must be at most {DURATION_MAX_MS}")]
    LeaseTooLong(u64),
    #[error(
        "pg_replica manages WAL archiving when backup.repository is set; remove the parameter {0}"
    )]
    ArchivingConflict(&'static str),
}

impl Settings {
    /// The parameters that control WAL archiving.
    pub const ARCHIVING: [&str; 3] = ["archive_command", "archive_library", "archive_mode"];

    /// Validates the durations and parameter values.
    pub fn check(&self) -> Result<(), InvalidSettings> {
        self.timing.check()?;
        if self.longest_lease_ms > DURATION_MAX_MS {
            return Err(InvalidSettings::LeaseTooLong(self.longest_lease_ms));
        }
        for (name, value) in &self.parameters {
            check_value(name, value)?;
        }
        Ok(())
    }

    /// Validates a change and returns the resulting settings.
    pub fn after(&self, change: &SettingsChange) -> Result<Self, InvalidSettings> {
        let mut next = self.clone();
        if let Some(timing) = &change.timing {
            timing.check()?;
            next.timing = timing.clone();
            next.longest_lease_ms = next.longest_lease_ms.max(timing.lease_ms);
        }
        next.mode = change.mode.unwrap_or(next.mode);
        next.allow_single_copy = change.allow_single_copy.unwrap_or(next.allow_single_copy);
        next.wait_for_all = change.wait_for_all.unwrap_or(next.wait_for_all);
        next.max_lag_bytes = change.max_lag_bytes.unwrap_or(next.max_lag_bytes);
        change_parameters(&mut next.parameters, &change.parameters)?;
        next.hba = change.hba.clone().unwrap_or(next.hba);
        next.hba.iter().try_for_each(|line| check_value("each hba rule", line))?;
        next.backup.retain(|name, _| !change.backup.contains_key(name));
        next.backup.extend(change.backup.clone().into_iter().filter_map(|it| Some((it.0, it.1?))));
        let own_archive = Self::ARCHIVING.iter().find(|it| next.parameters.contains_key(**it));
        if let (Some(_), Some(name)) = (BackupPlan::read(&next.backup)?, own_archive) {
            return Err(InvalidSettings::ArchivingConflict(name));
        }
        next.version += 1;
        Ok(next)
    }
}

impl Default for Settings {
    fn default() -> Self {
        let timing = Timing::default();
        Self {
            version: 0,
            mode: Mode::default(),
            allow_single_copy: false,
            longest_lease_ms: timing.lease_ms,
            timing,
            max_lag_bytes: 1 << 20,
            wait_for_all: false,
            paused: false,
            parameters: BTreeMap::new(),
            hba: Vec::new(),
            backup: BTreeMap::new(),
        }
    }
}

/// A change to the settings. Fields that are `None` are left unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SettingsChange {
    /// If set, the change is refused unless the settings are still at this version.
    pub expected_version: Option<u64>,
    /// The new mode.
    pub mode: Option<Mode>,
    /// The new value of [`Settings::allow_single_copy`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allow_single_copy: Option<bool>,
    /// The new durations.
    pub timing: Option<Timing>,
    /// The new limit on data loss in an automatic failover.
    pub max_lag_bytes: Option<u64>,
    /// The new value of [`Settings::wait_for_all`].
    pub wait_for_all: Option<bool>,
    /// PostgreSQL parameters to change. A value of `None` removes the parameter.
    pub parameters: BTreeMap<String, Option<String>>,
    /// Replaces all of [`Settings::hba`].
    pub hba: Option<Vec<String>>,
    /// Backup settings to change. A value of `None` removes the setting.
    pub backup: BTreeMap<String, Option<String>>,
}

/// Lists parameter names only, because the values may be secret.
impl fmt::Display for SettingsChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            expected_version: _,
            mode,
            allow_single_copy,
            timing,
            max_lag_bytes,
            wait_for_all,
            parameters,
            hba,
            backup,
        } = self;
        let mut changes = Vec::new();
        changes.extend(mode.map(|mode| format!("mode {mode}")));
        changes.extend(allow_single_copy.map(|allows| format!("allow_single_copy {allows}")));
        changes
            .extend(timing.as_ref().map(|t| format!("timing ({})", t.differences_from_default())));
        changes.extend(max_lag_bytes.map(|bytes| format!("max_lag_bytes {bytes}")));
        changes.extend(wait_for_all.map(|waits| format!("wait_for_all {waits}")));
        changes.extend(hba.as_ref().map(|_| "hba set".to_owned()));
        let backup = backup.iter().map(|(name, value)| (format!("backup.{name}"), value.clone()));
        changes.extend(parameters.clone().into_iter().chain(backup).map(
            |(name, value)| match value {
                Some(_) => format!("{name} set"),
                None => format!("{name} removed"),
            },
        ));
        if changes.is_empty() { f.write_str("nothing") } else { f.write_str(&changes.join(", ")) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error(change: impl FnOnce(&mut Timing)) -> String {
        let mut timing = Timing::default();
        change(&mut timing);
        let TimingError { fields, why } = timing.check().expect_err("the durations are wrong");
        assert!(fields.iter().all(|field| why.contains(field)), "{fields:?}: {why}");
        why
    }

    #[test]
    fn the_default_settings_are_valid() {
        assert_eq!(Settings::default().check(), Ok(()));
    }

    #[test]
    fn every_duration_is_listed_under_the_name_of_its_field() {
        let mut timing = Timing::default();
        timing.durations_mut().into_iter().zip(1..).for_each(|((_, ms), number)| *ms = number);
        let mut fields: BTreeMap<String, u64> =
            serde_json::from_value(serde_json::to_value(&timing).unwrap()).unwrap();
        fields.retain(|name, _| name.ends_with("_ms"));
        assert_eq!(fields, timing.durations().map(|(name, ms)| (name.into(), ms)).collect());
    }

    #[test]
    fn a_mode_has_the_same_name_in_text_and_in_json() {
        for name in Mode::NAMES {
            let mode: Mode = name.parse().unwrap();
            assert_eq!(serde_json::to_value(mode).unwrap(), name);
        }
        let why = "sync".parse::<Mode>().unwrap_err().to_string();
        assert_eq!(why, "unknown mode \"sync\"; expected one of async, quorum-sync");
    }

    /// A panic while applying a committed command would put every member into a crash loop.
    #[test]
    fn a_duration_out_of_bounds_is_refused_before_any_arithmetic() {
        for (index, (name, _)) in Timing::default().durations().enumerate() {
            for value in [0, DURATION_MAX_MS + 1, u64::MAX / 2, u64::MAX] {
                let why = error(|timing| *timing.durations_mut()[index].1 = value);
                assert!(why.starts_with(&format!("{name} is {value}, but must be")), "{why}");
            }
        }
        assert!(error(|t| t.clock_rate_ppm = u64::MAX).contains("clock_rate_ppm"));
    }

    #[test]
    fn a_heartbeat_is_at_most_two_seconds_long() {
        let slow = Timing { lease_ms: 60_000, ..Timing::default() };
        assert_eq!(Timing { heartbeat_ms: 2_000, ..slow.clone() }.check(), Ok(()));
        let why = error(|timing| *timing = Timing { heartbeat_ms: 2_001, ..slow });
        assert!(why.contains("at most 2000"), "{why}");
    }

    #[test]
    fn the_wait_for_the_longest_lease_does_not_overflow() {
        let longest = Timing { clock_rate_ppm: CLOCK_RATE_MAX_PPM, ..Timing::default() };
        let wait = longest.lease_wait(DURATION_MAX_MS);
        assert_eq!(wait, Duration::from_millis(DURATION_MAX_MS / 5 * 6));
        let too_long = Settings { longest_lease_ms: u64::MAX, ..Settings::default() };
        assert!(too_long.check().is_err());
    }
}
