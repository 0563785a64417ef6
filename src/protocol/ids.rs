//! The basic types of the project: identifiers, WAL positions and instants.
//!
//! Start reading here. A cluster has **members** (n1, n2, ...). They use **Raft** to agree on small
//! decisions, above all on which member is the **primary**; PostgreSQL's own streaming replication
//! carries the data. Three counters look alike and mean different things:
//!
//! | type | counts | belongs to |
//! |---|---|---|
//! | [`Term`] | elections of a Raft leader | Raft |
//! | [`Epoch`] | elections of a primary | this project |
//! | [`Timeline`] | promotions, as PostgreSQL numbers them | PostgreSQL |
//!
//! Each has a type of its own, so that the compiler rejects code that mixes them up. Such a mistake
//! could lose data.

use std::fmt;
use std::ops::{Add, Sub};
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use time::format_description::well_known::Iso8601;
use time::{Date, OffsetDateTime, Time};

/// Declares a type for one kind of number, and the prefix that it is printed with.
macro_rules! number {
    ($(#[$doc:meta])* $name:ident($inner:ty), $prefix:literal) => {
        $(#[$doc])*
        #[derive(
            Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize,
            Deserialize,
        )]
        #[serde(transparent)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($prefix, "{}"), self.0)
            }
        }
    };
}

number!(
    /// A member of the cluster: n1, n2, and so on. A cluster never uses a number twice, not even
    /// after the member was removed. People see names instead (`control/names.rs`).
    NodeId(u64), "n"
);

/// A string that is neither a member ID (`n2`) nor a plain number.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a valid member ID, such as \"n2\"")]
pub struct ParseNodeIdError(String);

impl FromStr for NodeId {
    type Err = ParseNodeIdError;

    /// Accepts both `n2` and `2`.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let number = text.strip_prefix('n').unwrap_or(text).parse();
        number.map(Self).map_err(|_| ParseNodeIdError(text.to_owned()))
    }
}

number!(
    /// The number of an election of a primary. Each election increases it by one, so an epoch has
    /// at most one primary (I2). Zero means that no primary has been elected yet.
    Epoch(u64), "e"
);
number!(
    /// The term of a Raft leader. It concerns Raft only and is never compared with an [`Epoch`].
    Term(u64), "t"
);
number!(
    /// A timeline of PostgreSQL, which starts a new one at every promotion.
    ///
    /// Two standbys that are promoted independently may both call their new timeline 2. Only the
    /// number together with the [`Epoch`] in which the timeline was created is unique.
    Timeline(u32), "tl"
);
number!(
    /// PostgreSQL's system identifier. `initdb` creates it, and every copy of the database keeps
    /// it.
    SystemId(u64), "sys"
);
number!(
    /// The identity of a member's Raft store: a random number, drawn when the store is created.
    ///
    /// A member whose disk was replaced has a new store ID. The others refuse it, because it has
    /// forgotten its Raft votes and could vote twice in one term (I8).
    StoreId(u64), "store-"
);
number!(
    /// The identity of a cluster: a random number, fixed at its bootstrap. Two clusters may have
    /// the same name, and a new cluster may be built on the database of an earlier one.
    ClusterId(u64), "cluster-"
);
number!(
    /// The ID of an operator's request. The sender chooses it and repeats it when it tries again,
    /// so that the cluster carries out the request only once (I10).
    ///
    /// An ID starts with the date and time, so newer requests have greater IDs. The cluster
    /// remembers only the latest requests. For an ID below those it answers that the outcome is
    /// unknown.
    CommandId(u64), "c"
);
number!(
    /// The number of an action that the core asked for. A result is matched to its action by this
    /// number; the core ignores results of actions that it no longer waits for.
    ActionId(u64), "a"
);

impl ActionId {
    /// Increases `last` by one and returns it as the next ID.
    pub(crate) fn next_after(last: &mut u64) -> Self {
        *last += 1;
        Self(*last)
    }
}

impl Epoch {
    /// The epoch of the next election.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

impl CommandId {
    /// The number of random bits below the milliseconds. Together they fit into 53 bits, which
    /// every JSON parser reads without rounding.
    const RANDOM_BITS: u32 = 11;

    /// A new ID, from the wall-clock time and a random number.
    #[must_use]
    pub fn fresh(wall_ms: u64, random: u64) -> Self {
        Self((wall_ms << Self::RANDOM_BITS) | (random >> (64 - Self::RANDOM_BITS)))
    }

    /// The wall-clock time in this ID, in milliseconds since 1970.
    #[must_use]
    pub fn wall_ms(self) -> u64 {
        self.0 >> Self::RANDOM_BITS
    }
}

/// A log sequence number: a byte position in PostgreSQL's write-ahead log (WAL).
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct Lsn(pub u64);

impl Lsn {
    /// How many bytes `self` is ahead of `other`; zero if it is behind.
    #[must_use]
    pub fn ahead_of(self, other: Self) -> u64 {
        self.0.saturating_sub(other.0)
    }
}

impl fmt::Display for Lsn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:X}/{:X}", self.0 >> 32, self.0 & 0xffff_ffff)
    }
}

/// The end of the WAL in a data directory. The standby with the greatest one has the most data.
///
/// Positions are ordered by epoch first: WAL from a later epoch is more advanced, even if its LSN
/// is smaller. A former primary may have written much WAL that no other member received; it does
/// not count.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct WalPosition {
    /// The epoch in which the timeline was created.
    pub epoch: Epoch,
    /// The latest timeline in the data directory.
    pub timeline: Timeline,
    /// The flush LSN: all WAL before it is safely on disk.
    pub flush_lsn: Lsn,
}

impl fmt::Display for WalPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}({})@{}", self.timeline, self.epoch, self.flush_lsn)
    }
}

/// A time of the wall clock, in milliseconds since 1970.
///
/// It is for people and for monitoring. No decision about who may write depends on it.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct UnixTime(pub u64);

impl fmt::Display for UnixTime {
    /// `2026-12-22 17:30:00+00:00`, as PostgreSQL and Python write it.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let at = OffsetDateTime::from_unix_timestamp_nanos(i128::from(self.0) * 1_000_000);
        let at = at.unwrap_or(OffsetDateTime::new_utc(Date::MAX, Time::MIDNIGHT));
        let (hour, minute, second, micros) = at.to_hms_micro();
        write!(f, "{} {hour:02}:{minute:02}:{second:02}", at.date())?;
        if micros > 0 {
            write!(f, ".{micros:06}")?;
        }
        f.write_str("+00:00")
    }
}

/// A string that is not an ISO 8601 timestamp with a time zone, or is earlier than 1970.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} is not a valid timestamp with time zone, such as \"2026-12-24 03:00+01:00\" or \
     \"2026-12-24 02:00Z\""
)]
pub struct ParseTimeError(String);

impl FromStr for UnixTime {
    type Err = ParseTimeError;

    /// Reads ISO 8601 with a time zone. A space may separate date, time and zone.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let compact = text.trim().replacen(' ', "T", 1).replace(' ', "");
        let at = OffsetDateTime::parse(&compact, &Iso8601::PARSING).ok();
        let ms = at.and_then(|at| u64::try_from(at.unix_timestamp_nanos() / 1_000_000).ok());
        ms.map(Self).ok_or_else(|| ParseTimeError(text.to_owned()))
    }
}

/// An instant on the monotonic clock of one host. The clock also runs while the host is suspended.
///
/// Another host's clock has a different origin, so a `Moment` is never sent in a message. Messages
/// carry durations instead.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Moment(Duration);

impl Moment {
    /// The instant `since_start` after the clock's origin.
    #[must_use]
    pub const fn from_origin(since_start: Duration) -> Self {
        Self(since_start)
    }

    /// The time from the clock's origin to this instant.
    #[must_use]
    pub const fn since_origin(self) -> Duration {
        self.0
    }

    /// The time from `earlier` to this instant; zero if `earlier` is in fact later.
    #[must_use]
    pub fn since(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }

    /// The instant `span` before this one, but not before the clock's origin.
    #[must_use]
    pub fn before(self, span: Duration) -> Self {
        Self(self.0.saturating_sub(span))
    }

    /// The next multiple of `period` on this clock. Periodic work waits for such a tick, so an
    /// idle node wakes up once for many tasks.
    #[must_use]
    pub fn next_tick(self, period: Duration) -> Self {
        let passed = self.0.as_nanos().checked_rem(period.as_nanos()).unwrap_or_default();
        self.before(Duration::from_nanos_u128(passed)) + period
    }
}

impl Add<Duration> for Moment {
    type Output = Self;
    fn add(self, span: Duration) -> Self {
        Self(self.0.saturating_add(span))
    }
}

impl Sub<Moment> for Moment {
    type Output = Duration;
    fn sub(self, earlier: Moment) -> Duration {
        self.since(earlier)
    }
}

impl fmt::Display for Moment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:03}s", self.0.as_secs(), self.0.subsec_millis())
    }
}

/// A duration in whole milliseconds, as messages and the control state have it.
#[must_use]
pub fn millis(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_read_with_their_zone_and_written_in_utc() {
        let written = |text: &str| text.parse::<UnixTime>().map(|time| time.to_string());
        for text in [
            "2026-12-24 03:00+01:00",
            "2026-12-24T03:00:00+01:00",
            "2026-12-24 02:00:00 Z",
            "2026-12-24 02:00:00 +00:00",
        ] {
            assert_eq!(written(text).as_deref(), Ok("2026-12-24 02:00:00+00:00"), "{text}");
        }
        for wrong in ["", "2026-12-24 02:00", "tomorrow", "2026-13-24 02:00Z", "1969-12-31 23:00Z"]
        {
            assert!(written(wrong).unwrap_err().to_string().contains("time zone"), "{wrong}");
        }
        assert_eq!(UnixTime(1_766_425_000_250).to_string(), "2025-12-22 17:36:40.250000+00:00");
        assert!(UnixTime(u64::MAX).to_string().starts_with("9999"));
    }
}
