//! Looks up the key names, descriptions and examples in `keys.toml`, and suggests corrections for
//! misspelled keys.
//!
//! `keys.toml` is also the template for `pg_replica init`. Each paragraph consists of a comment
//! followed by a section header or a key. The value shown for a key is its default, or an example
//! if there is no default. `N` stands for a member number and `NAME` for a PostgreSQL parameter.
//! Tests keep the file consistent with [`ConfigFile`](super::ConfigFile) and
//! `docs/reference/configuration.md`.

use std::sync::LazyLock;

use anyhow::{Context, Result, anyhow, ensure};
use itertools::Itertools;
use strsim::levenshtein;

use super::error::quoted;

/// The prefix of all configuration environment variables.
pub(super) const PREFIX: &str = "PG_REPLICA_";
/// No correction is suggested for names longer than this, because computing the edit distance would
/// be slow.
const SUGGESTION_MAX: usize = 64;

/// A section of the file.
pub(super) struct Section {
    /// Empty for the top level of the file.
    pub(super) name: &'static str,
    /// The description, as TOML comment lines.
    pub(super) about: &'static str,
    pub(super) keys: Vec<Key>,
}

/// A configuration key.
pub(super) struct Key {
    /// The components of the key's dotted name.
    pub(super) path: Vec<&'static str>,
    pub(super) name: &'static str,
    /// A valid value in TOML.
    pub(super) example: &'static str,
    /// The description, as TOML comment lines.
    pub(super) about: &'static str,
}

/// The sections in file order. The first entry is the introduction, which has no keys.
pub(super) static SECTIONS: LazyLock<Vec<Section>> = LazyLock::new(|| {
    let mut sections: Vec<Section> = Vec::new();
    for paragraph in include_str!("keys.toml").trim_end().split("\n\n") {
        let (about, last) = paragraph.rsplit_once('\n').expect("a paragraph has a comment");
        if last.starts_with('#') {
            sections.push(Section { name: "", about: paragraph, keys: Vec::new() });
        } else if let Some((name, example)) = last.split_once(" = ") {
            let section = sections.last_mut().expect("the file begins with a comment");
            let path = section.name.split_terminator('.').chain([name]).collect();
            section.keys.push(Key { path, name, example, about });
        } else {
            sections.push(Section { name: last.trim_matches(['[', ']']), about, keys: Vec::new() });
        }
    }
    sections
});

impl Key {
    /// Whether this is the placeholder for PostgreSQL parameters, whose names may contain dots.
    pub(super) fn is_parameter(&self) -> bool {
        self.name == "NAME"
    }
}

/// Iterates over the keys in file order.
pub(super) fn all() -> impl Iterator<Item = &'static Key> {
    SECTIONS.iter().flat_map(|section| &section.keys)
}

/// Looks up a key. Fails if the path is unknown or refers to a section.
pub(super) fn find(path: &[&str]) -> Result<&'static Key> {
    let key = first_at(path)?;
    if path.len() >= key.path.len() {
        return Ok(key);
    }
    let name = path.join(".");
    let example = key.path.join(".").replace(".N.", ".1.");
    Err(anyhow!("`{name}` is a section, not a key; set one of its keys, such as `{example}`"))
}

/// Fails unless the path refers to a section.
pub(super) fn check_section(path: &[&str]) -> Result<()> {
    let key = first_at(path)?;
    if path.len() < key.path.len() || key.is_parameter() {
        return Ok(());
    }
    let name = path.join(".");
    let Key { name: last, example, .. } = key;
    Err(anyhow!("`{name}` is a key, not a section; set it like this: `{last} = {example}`"))
}

/// Maps an environment variable to its dotted key name. `rest` is the part after [`PREFIX`]. In a
/// parameter name, a double underscore stands for a dot.
pub(super) fn of_variable(rest: &str) -> Result<String> {
    ensure!(rest == rest.to_ascii_uppercase(), unknown_variable(rest));
    let lower = rest.to_ascii_lowercase();
    let name = if let Some(parameter) = lower.strip_prefix("postgres_parameters_") {
        Some(format!("postgres.parameters.{}", parameter.replace("__", ".")))
    } else if let Some(of_member) = lower.strip_prefix("members_") {
        of_member.split_once('_').map(|(number, key)| format!("members.{number}.{key}"))
    } else {
        all().find(|key| key.path.join("_") == lower).map(|key| key.path.join("."))
    };
    let found = name.filter(|name| find(&name.split('.').collect_vec()).is_ok());
    found.with_context(|| unknown_variable(rest))
}

/// Returns the key at this path. If the path refers to a section, returns the section's first key.
fn first_at(path: &[&str]) -> Result<&'static Key> {
    let pattern = match path {
        ["members", number, rest @ ..] => {
            check_member_number(number)?;
            [&["members", "N"][..], rest].concat()
        }
        ["postgres", "parameters", _, ..] => {
            check_parameter_name(&path[2..].join("."))?;
            vec!["postgres", "parameters", "NAME"]
        }
        _ => path.to_vec(),
    };
    all().find(|key| key.path.starts_with(&pattern)).with_context(|| unknown_key(path, &pattern))
}

/// Leading zeros are rejected, because `[members.1]` and `[members.01]` would be the
/// same member.
fn check_member_number(text: &str) -> Result<()> {
    match text.parse::<u32>() {
        Ok(number @ 1..=999_999) if number.to_string() == text => Ok(()),
        Ok(_) | Err(_) => Err(anyhow!(
            "{} is not a member number; use an integer from 1 to 999999, as in `[members.1]`",
            quoted(text)
        )),
    }
}

fn check_parameter_name(name: &str) -> Result<()> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_.$".contains(&byte);
    let is_valid = name.starts_with(|first: char| first.is_ascii_alphabetic() || first == '_')
        && name.len() <= 128
        && name.bytes().all(is_allowed)
        && !name.split('.').any(str::is_empty);
    if is_valid {
        return Ok(());
    }
    let shown = quoted(&format!("postgres.parameters.{name}"));
    Err(anyhow!("{shown} is not a valid PostgreSQL parameter name"))
}

fn unknown_key(path: &[&str], pattern: &[&str]) -> String {
    let section = pattern[..pattern.len().saturating_sub(1)].join(".");
    let here = SECTIONS.iter().filter(|it| it.name == section).flat_map(|it| &it.keys);
    let here = here.map(|key| key.name).join(", ");
    let remedy = match nearest(path) {
        Some(near) if path.len() > 1 && !near.contains('.') => {
            format!("`{near}` belongs above the first section")
        }
        Some(near) => format!("did you mean `{near}`?"),
        None if here.is_empty() => "remove it, or see docs/reference/configuration.md".into(),
        None => format!("valid keys at this level are {here}"),
    };
    format!("unknown key {}; {remedy}", quoted(&path.join(".")))
}

/// Guesses the intended key. We first look for a name that differs by one character, then for the
/// same key in another section, and finally for a name that differs by a few characters.
fn nearest(path: &[&str]) -> Option<String> {
    let name = Some(path.join(".")).filter(|name| name.len() <= SUGGESTION_MAX)?;
    let last = *path.last()?;
    let number = if let ["members", number, ..] = path { *number } else { "N" };
    let keys = all().filter(|key| !key.is_parameter());
    let keys = keys.map(|key| key.path.join(".").replace('N', number));
    let sections = SECTIONS.iter().map(|it| it.name.to_owned()).filter(|name| !name.is_empty());
    let known: Vec<String> = keys.chain(sections).collect();
    let (distance, closest) = known.iter().map(|it| (levenshtein(&name, it), it)).min()?;
    let within = |limit: usize| (distance <= limit).then_some(closest);
    let is_same_key = |known: &&String| known.rsplit('.').next() == Some(last);
    let found = within(1).or_else(|| known.iter().find(is_same_key));
    found.or_else(|| within((last.len() / 3).max(2))).cloned()
}

fn unknown_variable(rest: &str) -> String {
    if rest.len() <= SUGGESTION_MAX {
        let known = all().map(|key| key.path.join("_").to_ascii_uppercase());
        if let Some((0..=2, known)) = known.map(|known| (levenshtein(&known, rest), known)).min() {
            return format!("unknown configuration key; did you mean {PREFIX}{known}?");
        }
    }
    "unknown configuration key; unset the variable, or see docs/reference/configuration.md".into()
}
