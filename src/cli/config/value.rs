//! Deserializers for keys that need stricter validation than their Rust type provides.
//!
//! The structs in `format` select these functions with `deserialize_with`. Functions that are
//! generic over `T: From<_>` work for both plain and `Option` fields.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::PathBuf;

use anyhow::{Result, anyhow, ensure};
use pg_replica_protocol::ids::{NodeId, SystemId};
use serde::de::{Error, Unexpected};
use serde::{Deserialize, Deserializer};

use super::Address;
use super::error::quoted;

/// The cluster name is limited in length because it appears in certificates and file names.
const CLUSTER_NAME_MAX: usize = 40;

pub(super) fn cluster_name<'de, D: Deserializer<'de>>(from: D) -> Result<String, D::Error> {
    let name: String = line(from)?;
    check_cluster_name(&name).map_err(Error::custom)?;
    Ok(name)
}

/// Accepts a single, non-blank line of text.
pub(super) fn line<'de, D: Deserializer<'de>, T: From<String>>(from: D) -> Result<T, D::Error> {
    let text = String::deserialize(from)?;
    check_line(&text).map_err(Error::custom)?;
    Ok(text.into())
}

pub(super) fn lines<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<String>, D::Error> {
    let Ok(lines) = Vec::<String>::deserialize(from) else {
        return Err(expected("an array of strings, such as `[\"a\", \"b\"]`"));
    };
    for line in &lines {
        check_line(line).map_err(Error::custom)?;
    }
    Ok(lines)
}

/// Unlike other keys, a PostgreSQL parameter may be set to the empty string.
pub(super) fn parameters<'de, D: Deserializer<'de>>(
    from: D,
) -> Result<BTreeMap<String, String>, D::Error> {
    let Ok(parameters) = BTreeMap::<String, String>::deserialize(from) else {
        return Err(expected("a string, number or boolean"));
    };
    for value in parameters.values().filter(|value| !value.is_empty()) {
        check_line(value).map_err(Error::custom)?;
    }
    Ok(parameters)
}

pub(super) fn path<'de, D: Deserializer<'de>, T: From<PathBuf>>(from: D) -> Result<T, D::Error> {
    let text: String = line(from)?;
    check_path(&text).map_err(Error::custom)?;
    Ok(PathBuf::from(text).into())
}

pub(super) fn address<'de, D: Deserializer<'de>, T: From<Address>>(from: D) -> Result<T, D::Error> {
    let text: String = line(from)?;
    let address = parse_address(&text).map(T::from);
    address.map_err(|why| Error::custom(format!("{why}; use the form `host:port`")))
}

/// System identifiers are written as strings, because they can exceed TOML's integer range.
pub(super) fn system_id<'de, D: Deserializer<'de>>(from: D) -> Result<Option<SystemId>, D::Error> {
    let text: String = line(from)?;
    match text.parse::<u64>() {
        Ok(number @ 1..) => Ok(Some(SystemId(number))),
        Ok(0) | Err(_) => Err(Error::custom(format!(
            "{} is not a system identifier; use the value printed by `pg_replica adopt`",
            quoted(&text)
        ))),
    }
}

pub(super) fn member_number<'de, D: Deserializer<'de>>(from: D) -> Result<NodeId, D::Error> {
    integer(from, 1..=999_999).map(|number| NodeId(number.into()))
}

pub(super) fn priority<'de, D: Deserializer<'de>>(from: D) -> Result<u32, D::Error> {
    integer(from, 0..=1_000_000)
}

pub(super) fn millis<'de, D: Deserializer<'de>, T: From<u64>>(from: D) -> Result<T, D::Error> {
    integer(from, 1..=3_600_000).map(|millis| u64::from(millis).into())
}

pub(super) fn days<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u64>, D::Error> {
    integer(from, 1..=36_500).map(|days| Some(days.into()))
}

pub(super) fn ppm<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
    integer(from, 0..=200_000).map(u64::from)
}

pub(super) fn bytes<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
    u64::deserialize(from).map_err(|_| expected("a non-negative integer"))
}

fn integer<'de, D: Deserializer<'de>>(
    from: D,
    range: RangeInclusive<u32>,
) -> Result<u32, D::Error> {
    let number = u32::deserialize(from).ok().filter(|number| range.contains(number));
    number.ok_or_else(|| expected(&format!("an integer from {} to {}", range.start(), range.end())))
}

/// Builds a type error that describes the expected value in plain words. serde's own error would
/// name a Rust type such as `u64`.
fn expected<E: Error>(what: &str) -> E {
    E::invalid_type(Unexpected::Other("value"), &what)
}

pub(super) fn parse_address(text: &str) -> Result<Address> {
    text.parse().map_err(|why| anyhow!("{} {why}", quoted(text)))
}

/// Checks that a cluster name can be used in certificates and file names.
pub fn check_cluster_name(name: &str) -> Result<()> {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    let is_valid = (1..=CLUSTER_NAME_MAX).contains(&name.len())
        && name.bytes().all(is_allowed)
        && !name.starts_with('-')
        && !name.ends_with('-');
    ensure!(
        is_valid,
        "{} is not a valid cluster name; use up to {CLUSTER_NAME_MAX} characters (a-z, 0-9 and \
         hyphens), with no leading or trailing hyphen",
        quoted(name)
    );
    Ok(())
}

/// Rejects relative paths, because their meaning would depend on the working directory.
fn check_path(text: &str) -> Result<()> {
    let shown = quoted(text);
    ensure!(text.starts_with('/'), "{shown} is not an absolute path; it must start with `/`");
    ensure!(text.split('/').all(|part| part != ".."), "path {shown} must not contain `..`");
    Ok(())
}

fn check_line(text: &str) -> Result<()> {
    ensure!(!text.trim().is_empty(), "the value is empty; set a value or omit the key");
    ensure!(
        !text.chars().any(char::is_control),
        "{} must not contain line breaks or other control characters",
        quoted(text)
    );
    Ok(())
}
