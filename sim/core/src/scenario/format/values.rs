//! Values whose file representation differs from what serde would derive.

use std::collections::BTreeMap;
use std::str::FromStr;
use std::time::Duration;

use pg_replica_protocol::ha::MemberRequest;
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use strum::VariantNames;
use toml::Value;

use crate::record::sometimes::RareState;
use crate::scenario::plan::ZonePair;
use crate::scenario::{Bounds, EndPrimary, Overlap, PostgresFlaw, Side, SocketFlaw, Target};

use super::{parse_duration, write_duration};

/// The names in a file of a variant of the enum `of`.
pub(super) fn names_of(of: &str, variant: &'static &'static str) -> &'static [&'static str] {
    match (of, *variant) {
        ("Fault", "link") => &["loss", "delay", "latency", "bandwidth", "duplicate", "reorder"],
        ("Fault", "older") => &whole_host::NAMES,
        ("Fault", "disk") => {
            &["disk-slow", "disk-stall", "disk-full", "disk-error", "disk-bit-flips"]
        }
        ("Fault", "postgres") => PostgresFlaw::VARIANTS,
        ("Fault", "sockets") => SocketFlaw::VARIANTS,
        ("ClusterRequest", "set-vote") => &votes::NAMES,
        ("ClusterRequest", "member") => {
            &["restart", "reload", "reinit", "purge", "backup", "full-backup"]
        }
        ("Shape", "sides") => &[],
        _ => std::slice::from_ref(variant),
    }
}

/// For the fields that a written file leaves out if they have their default.
pub(in crate::scenario) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Parses a text. A number may also be written without quotation marks.
fn parsed<'de, T, D>(from: D) -> Result<T, D::Error>
where
    T: FromStr<Err: std::fmt::Display>,
    D: Deserializer<'de>,
{
    let value = Value::deserialize(from)?;
    value.as_str().map_or_else(|| value.to_string().parse(), str::parse).map_err(Error::custom)
}

/// Makes these types texts in a file, by their `Display` and `FromStr`.
macro_rules! texts {
    ($($type:ty),+) => {$(
        impl Serialize for $type {
            fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
                to.collect_str(self)
            }
        }

        impl<'de> Deserialize<'de> for $type {
            fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                parsed(from)
            }
        }
    )+};
}

texts!(Target, Side, PostgresFlaw, SocketFlaw, Overlap, EndPrimary, Bounds, RareState, Span);
texts!(ZonePair);

/// A span of time, such as `"20s..40s"`.
#[derive(Clone, Copy, Debug, derive_more::Display)]
#[display("{}..{}", write_duration(*_0), write_duration(*_1))]
pub(in crate::scenario) struct Span(pub Duration, pub Duration);

impl FromStr for Span {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let ends = split_range(text)
            .and_then(|(from, to)| Some((parse_duration(from).ok()?, parse_duration(to).ok()?)));
        let span = ends.filter(|(from, to)| from <= to).map(|(from, to)| Self(from, to));
        span.ok_or_else(|| format!("invalid span {text:?}; write for example \"20s..40s\""))
    }
}

/// Splits `a..b` at the dots.
pub(in crate::scenario) fn split_range(text: &str) -> Option<(&str, &str)> {
    text.split_once("..").map(|(low, high)| (low.trim(), high.trim()))
}

/// The requests to one member, by the names of their commands.
#[derive(Serialize, Deserialize)]
#[serde(remote = "MemberRequest", rename_all = "kebab-case")]
pub(in crate::scenario) enum RequestName {
    Restart,
    Reload,
    #[serde(rename = "reinit")]
    Reinitialize,
    Purge,
    Backup,
    FullBackup,
}

/// Whether the name of the fault says that the whole host is older.
pub(in crate::scenario) mod whole_host {
    use super::*;

    pub(super) const NAMES: [&str; 2] = ["data-older", "host-older"];

    pub(crate) fn serialize<S: Serializer>(is_whole: &bool, to: S) -> Result<S::Ok, S::Error> {
        NAMES[usize::from(*is_whole)].serialize(to)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<bool, D::Error> {
        Ok(String::deserialize(from)? == NAMES[1])
    }
}

/// Whether the name of the request says that the member is to vote.
pub(in crate::scenario) mod votes {
    use super::*;

    pub(super) const NAMES: [&str; 2] = ["take-vote", "give-vote"];

    pub(crate) fn serialize<S: Serializer>(votes: &bool, to: S) -> Result<S::Ok, S::Error> {
        NAMES[usize::from(*votes)].serialize(to)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<bool, D::Error> {
        Ok(String::deserialize(from)? == NAMES[1])
    }
}

/// Milliseconds as a duration that may be negative, such as `"-1.5s"`.
pub(in crate::scenario) mod signed_duration {
    use super::*;

    pub(crate) fn serialize<S: Serializer>(ms: &i64, to: S) -> Result<S::Ok, S::Error> {
        let sign = if *ms < 0 { "-" } else { "" };
        format!("{sign}{}", write_duration(Duration::from_millis(ms.unsigned_abs()))).serialize(to)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<i64, D::Error> {
        let text = String::deserialize(from)?;
        let (sign, size) = text.strip_prefix('-').map_or((1, text.as_str()), |size| (-1, size));
        let size = parse_duration(size).map_err(Error::custom)?;
        Ok(sign * i64::try_from(size.as_millis()).expect("a duration is at most a day"))
    }
}

/// A seed may exceed the largest integer of TOML, so it is written as a text.
pub(in crate::scenario) mod seed {
    use super::*;

    pub(crate) fn serialize<S: Serializer>(seed: &u64, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(seed)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
        parsed(from).map_err(|_| Error::custom("write an integer that is not negative"))
    }
}

pub(in crate::scenario) mod spans {
    use super::*;

    type Spans = Vec<(Duration, Duration)>;

    pub(crate) fn serialize<S: Serializer>(spans: &Spans, to: S) -> Result<S::Ok, S::Error> {
        to.collect_seq(spans.iter().map(|(from, to)| Span(*from, *to)))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Spans, D::Error> {
        Ok(Vec::deserialize(from)?.into_iter().map(|Span(from, to)| (from, to)).collect())
    }
}

/// A number for each member. The keys of TOML are texts.
pub(in crate::scenario) mod by_member {
    use pg_replica_protocol::ids::NodeId;

    use super::*;

    type Numbers = BTreeMap<NodeId, u32>;

    pub(crate) fn serialize<S: Serializer>(numbers: &Numbers, to: S) -> Result<S::Ok, S::Error> {
        to.collect_map(numbers.iter().map(|(node, number)| (node.0.to_string(), number)))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Numbers, D::Error> {
        let numbers = BTreeMap::<String, u32>::deserialize(from)?.into_iter();
        numbers.map(|(node, number)| Ok((node.parse().map_err(Error::custom)?, number))).collect()
    }
}

/// A table with the mutant's name.
pub(in crate::scenario) mod mutant {
    use pg_replica_protocol::rules::Mutant;

    use super::*;
    use crate::scenario::{mutant_name, mutant_named};

    #[derive(Deserialize)]
    struct Keys {
        #[serde(deserialize_with = "named")]
        name: Mutant,
    }

    fn named<'de, D: Deserializer<'de>>(from: D) -> Result<Mutant, D::Error> {
        mutant_named(&String::deserialize(from)?).map_err(Error::custom)
    }

    pub(crate) fn serialize<S: Serializer>(it: &Option<Mutant>, to: S) -> Result<S::Ok, S::Error> {
        it.map(|mutant| BTreeMap::from([("name", mutant_name(mutant))])).serialize(to)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Option<Mutant>, D::Error> {
        Ok(Some(Keys::deserialize(from)?.name))
    }
}

/// The cluster's timing. Its durations have no unit in their keys, because the values have one.
pub(in crate::scenario) mod timing {
    use std::fmt;
    use std::sync::LazyLock;

    use pg_replica_protocol::control::Timing;
    use pg_replica_protocol::ids::millis;
    use serde::de::{MapAccess, Visitor};
    use serde::ser::SerializeMap;

    use super::*;

    const RATE: &str = "clock_rate_ppm";

    fn key_of(name: &str) -> &str {
        name.trim_end_matches("_ms")
    }

    pub(crate) fn serialize<S: Serializer>(timing: &Timing, to: S) -> Result<S::Ok, S::Error> {
        let mut keys = to.serialize_map(None)?;
        for (name, ms) in timing.durations() {
            keys.serialize_entry(key_of(name), &Duration::from_millis(ms))?;
        }
        keys.serialize_entry(RATE, &timing.clock_rate_ppm)?;
        keys.end()
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Timing, D::Error> {
        static KEYS: LazyLock<Vec<&str>> = LazyLock::new(|| {
            Timing::default().durations().map(|(name, _)| key_of(name)).chain([RATE]).collect()
        });
        from.deserialize_struct("Timing", &KEYS, TimingVisitor)
    }

    struct TimingVisitor;

    impl<'de> Visitor<'de> for TimingVisitor {
        type Value = Timing;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a table")
        }

        fn visit_map<A: MapAccess<'de>>(self, mut keys: A) -> Result<Timing, A::Error> {
            let mut timing = Timing::default();
            while let Some(key) = keys.next_key::<String>()? {
                let field = timing.durations_mut().into_iter().find(|it| key_of(it.0) == key);
                match field {
                    Some((_, ms)) => *ms = millis(keys.next_value()?),
                    None => timing.clock_rate_ppm = keys.next_value()?,
                }
            }
            Ok(timing)
        }
    }
}
