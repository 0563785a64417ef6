//! The basic types of the project: identifiers, WAL positions and instants.
//!
//! Start reading here. A cluster consists of **members** (n1, n2, ...). They use **Raft** to agree
//! on a small amount of state, most importantly which member is the **primary**. The data itself is
//! carried by PostgreSQL's streaming replication. Three counters are easily confused:
//!
//! | type | counts | belongs to |
//! |---|---|---|
//! | [`Term`] | elections of a Raft leader | Raft |
//! | [`Epoch`] | elections of a primary | this project |
//! | [`Timeline`] | promotions, as PostgreSQL numbers them | PostgreSQL |
//!
//! Mixing up these counters could cause data loss, so each has its own type and the compiler
//! rejects such mistakes.

use std::fmt;
use std::ops::{Add, Sub};
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use time::format_description::well_known::Iso8601;
use time::{Date, OffsetDateTime, Time};

/// Declares a numeric newtype and the prefix used to display it.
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
    /// Identifies a member: n1, n2, and so on. IDs are never reused within a cluster, even after a
    /// member is removed. Users see member names instead (`control/names.rs`).
    NodeId(u64), "n"
);

/// A string that is neither a member ID (`n2`) nor a plain number.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a valid member ID; expected a value such as \"n2\"")]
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
    /// Counts how many times a primary has been elected. Each election increments the epoch, so an
    /// epoch has at most one primary (I2). Zero means that no primary has been elected yet.
    Epoch(u64), "e"
);
number!(
    /// A Raft term. Terms are internal to Raft and are never compared with an [`Epoch`].
    Term(u64), "t"
);
number!(
    /// A PostgreSQL timeline ID. Every promotion starts a new timeline.
    ///
    /// Two standbys that are promoted independently may both choose timeline 2, so the ID alone is
    /// not unique. To identify a timeline, combine its ID with the [`Epoch`] in which it was
    /// created.
    Timeline(u32), "tl"
);
number!(
    /// PostgreSQL's system identifier, which is assigned by `initdb` and shared by all physical
    /// copies of the database.
    SystemId(u64), "sys"
);
number!(
    /// Identifies a member's Raft store. The ID is generated randomly when the store is created.
    ///
    /// A member whose disk was replaced comes back with a new store ID. Such a member has lost its
    /// Raft voting record and could vote twice in the same term, so the other members reject it
    /// (I8).
    StoreId(u64), "store-"
);
number!(
    /// Identifies a cluster. The ID is random and is assigned at bootstrap. The cluster name is not
    /// sufficient, because two clusters can share a name. The system identifier is not sufficient
    /// either, because a new cluster can adopt an earlier cluster's database.
    ClusterId(u64), "cluster-"
);
number!(
    /// The ID of an operator's request. The client chooses the ID and reuses it when retrying, so
    /// that the request is executed only once (I10).
    ///
    /// The high bits are a timestamp, so newer requests have higher IDs. The cluster keeps only the
    /// most recent requests, and reports an unknown outcome for older IDs.
    CommandId(u64), "c"
);
number!(
    /// Matches a result to the action that produced it. The core ignores the results of actions
    /// that it is no longer waiting for.
    ActionId(u64), "a"
);

impl ActionId {
    /// Increments `last` and returns the new value as an ID.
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
    /// Number of low-order bits that are random. The whole ID fits in 53 bits, so that JSON parsers
    /// can read it without rounding.
    const RANDOM_BITS: u32 = 11;

    /// Generates an ID from the wall-clock time and a random number.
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

/// The end of the WAL in a data directory. The standby with the highest position is the most
/// advanced.
///
/// Positions are ordered by epoch first, and only then by LSN. Suppose that the primary, n1, is
/// partitioned at 0/5000 and keeps writing up to 0/9000. Meanwhile, n2 is promoted in the next
/// epoch and reaches 0/6000. Despite its lower LSN, n2 ranks higher, because the WAL that n1 wrote
/// during the partition is not part of the cluster's history.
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

/// Wall-clock time, in milliseconds since 1970.
///
/// Wall clocks can jump, so they are never used to decide which member may accept writes.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct UnixTime(pub u64);

impl fmt::Display for UnixTime {
    /// Uses the same format as PostgreSQL and Python: `2026-12-22 17:30:00+00:00`.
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

/// The error returned for an invalid timestamp. Timestamps must be in ISO 8601 format, include a
/// time zone, and not be earlier than 1970.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} is not a valid timestamp with time zone; expected a value such as \"2026-12-24 \
     03:00+01:00\" or \"2026-12-24 02:00Z\""
)]
pub struct ParseTimeError(String);

impl FromStr for UnixTime {
    type Err = ParseTimeError;

    /// Parses ISO 8601 with a time zone. The date, time and zone may be separated by spaces.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let compact = text.trim().replacen(' ', "T", 1).replace(' ', "");
        let at = OffsetDateTime::parse(&compact, &Iso8601::PARSING).ok();
        let ms = at.and_then(|at| u64::try_from(at.unix_timestamp_nanos() / 1_000_000).ok());
        ms.map(Self).ok_or_else(|| ParseTimeError(text.to_owned()))
    }
}

/// An instant on one host's monotonic clock, which keeps running while the host is suspended.
///
/// Each host's clock has a different origin, so messages carry durations, never a `Moment`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Moment(Duration);

impl Moment {
    /// Creates an instant from its offset relative to the clock's origin.
    #[must_use]
    pub const fn from_origin(since_start: Duration) -> Self {
        Self(since_start)
    }

    /// The time from the clock's origin to this instant.
    #[must_use]
    pub const fn since_origin(self) -> Duration {
        self.0
    }

    /// The time elapsed since `earlier`, saturating at zero.
    #[must_use]
    pub fn since(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }

    /// Subtracts `span`, saturating at the clock's origin.
    #[must_use]
    pub fn before(self, span: Duration) -> Self {
        Self(self.0.saturating_sub(span))
    }

    /// The next multiple of `period` on this clock. Aligning periodic tasks to these ticks lets an
    /// idle node handle all of its tasks in a single wakeup.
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

/// Converts a duration to whole milliseconds, the unit used in messages and the control state.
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
