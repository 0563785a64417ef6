//! Merges the file, the environment variables and `--set` into one table, and remembers where each
//! key was set, for the errors.
//!
//! Here each value is checked alone; `check` compares values with each other.

use std::collections::BTreeMap;
use std::ffi::OsString;

use itertools::Itertools;
use serde_json::{Value, json};
use toml::de::{DeTable, DeValue};

use super::error::{ConfigError, ConfigSource, quoted};
use super::format::{ConfigFile, REQUIRED, SettingsConfig};
use super::keys::{self, Key};
use super::value::ValueKind;

/// Values from environment variables and from `--set`, with the full names of their keys. They
/// override those of the file.
#[derive(Clone, Debug, Default)]
pub struct Overrides(Vec<(String, ConfigSource, Value)>);

/// Everything that was set.
#[derive(Clone, Debug)]
pub(super) struct Entries {
    file: String,
    table: Value,
    /// Where each key and section was set, by its full name.
    sources: BTreeMap<String, ConfigSource>,
}

impl Overrides {
    /// Reads the variables that begin with `PG_REPLICA_`, then the options `key=value`. The last
    /// value of a key counts, so options override variables.
    pub fn new(
        variables: impl IntoIterator<Item = (OsString, OsString)>,
        flags: &[String],
    ) -> Result<Self, ConfigError> {
        let mut overrides = Self::default();
        for (name, value) in variables {
            let Some(name) = name.to_str() else { continue };
            let Some(rest) = name.strip_prefix(keys::PREFIX) else { continue };
            // Kubernetes sets an empty variable for a label that the pod does not have.
            if is_reserved(rest) || (rest == "ZONE" && value.is_empty()) {
                continue;
            }
            let source = ConfigSource::Variable(name.to_owned());
            let error = |what: String| ConfigError::at(source.clone(), what);
            let (key, name) = keys::of_variable(rest).map_err(error)?;
            let not_text = || error("the value is not valid UTF-8; correct it".into());
            overrides.add(key, &name, &source, value.to_str().ok_or_else(not_text)?)?;
        }
        for flag in flags {
            let Some((name, value)) = flag.split_once('=') else {
                let what = format!("{} has no value; write `--set KEY=VALUE`", quoted(flag));
                return Err(ConfigError::at(ConfigSource::CommandLine, what));
            };
            let (name, source) = (name.trim(), ConfigSource::Flag(name.trim().to_owned()));
            let key = keys::find(&name.split('.').collect_vec());
            let key = key.map_err(|what| ConfigError::at(source.clone(), what))?;
            overrides.add(key, name, &source, value)?;
        }
        Ok(overrides)
    }

    fn add(
        &mut self,
        key: &Key,
        name: &str,
        source: &ConfigSource,
        text: &str,
    ) -> Result<(), ConfigError> {
        let value = ValueKind::of(key).parse(text).map_err(|why| invalid(name, source, &why))?;
        self.0.push((name.to_ascii_lowercase(), source.clone(), value));
        Ok(())
    }
}

/// Whether a variable with our prefix is no configuration key: it names the file, or belongs to the
/// client commands or to hooks, or Kubernetes sets it for a service called `pg-replica`.
fn is_reserved(rest: &str) -> bool {
    ["API", "API_CA", "API_CERT", "API_KEY", "CONFIG", "PORT"].contains(&rest)
        || ["PORT_", "SERVICE_", "HOOK_"].iter().any(|start| rest.starts_with(start))
}

impl Entries {
    /// Reads the text of `file` and applies the overrides.
    pub(super) fn read(file: &str, text: &str, overrides: &Overrides) -> Result<Self, ConfigError> {
        let parsed = DeTable::parse(text).map_err(|error| {
            let message = error.message().replace('\n', ", ");
            let what = format!("this is not valid TOML ({message}); correct the line");
            ConfigError::at(line_at(file, text, error.span().unwrap_or_default().start), what)
        })?;
        // `Timing` cannot be decoded without all of its durations.
        let table = json!({ "settings": SettingsConfig::default() });
        let mut entries = Self { file: file.to_owned(), table, sources: BTreeMap::new() };
        // In the order of the file, so that the first error in the file is reported.
        for (offset, path, value) in items(&[], parsed.get_ref()).iter().sorted_by_key(|it| it.0) {
            entries.add(path, value, line_at(file, text, *offset))?;
        }
        for (name, source, value) in &overrides.0 {
            entries.set(name, source.clone(), value.clone());
        }
        Ok(entries)
    }

    /// Adds a key or a section of the file.
    fn add(
        &mut self,
        path: &[&str],
        value: &DeValue<'_>,
        source: ConfigSource,
    ) -> Result<(), ConfigError> {
        let (name, error) = (path.join("."), |what| ConfigError::at(source.clone(), what));
        if value.is_table() {
            keys::check_section(path).map_err(error)?;
            // A deeper table is only the first part of a parameter's name.
            if path.len() <= 2 {
                self.set(&name, source, json!({}));
            }
            return Ok(());
        }
        let kind = ValueKind::of(keys::find(path).map_err(error)?);
        let value = kind.accept(value).map_err(|why| invalid(&name, &source, &why))?;
        // PostgreSQL ignores the case in the names of parameters.
        let name = name.to_ascii_lowercase();
        if self.has(&name) {
            return Err(error(format!("`{name}` is set twice; remove one of the two lines")));
        }
        self.set(&name, source, value);
        Ok(())
    }

    /// A section keeps the keys that it has already.
    fn set(&mut self, name: &str, source: ConfigSource, value: Value) {
        // Further dots belong to the name of a parameter.
        let place = name.splitn(3, '.').fold(&mut self.table, |table, part| &mut table[part]);
        if !place.is_object() {
            *place = value;
        }
        self.sources.insert(name.to_owned(), source);
    }

    /// The values that were set, and the defaults of the other keys.
    pub(super) fn decode(&self) -> Result<ConfigFile, ConfigError> {
        let members = self.table["members"].as_object().into_iter().flat_map(|it| it.keys());
        let peers = members.map(|number| format!("members.{number}.peers"));
        for name in REQUIRED.map(str::to_owned).into_iter().chain(peers) {
            self.require(&name)?;
        }
        serde_path_to_error::deserialize(&self.table).map_err(|error| {
            let name = error.path().to_string();
            invalid(&name, &self.source(&name), &error.inner().to_string())
        })
    }

    /// Whether the key was set.
    pub(super) fn has(&self, name: &str) -> bool {
        self.sources.contains_key(name)
    }

    /// Everything that was set, by its full name.
    pub(super) fn sources(&self) -> &BTreeMap<String, ConfigSource> {
        &self.sources
    }

    /// Fails with the line to add, unless the key was set.
    pub(super) fn require(&self, name: &str) -> Result<(), ConfigError> {
        if self.has(name) {
            return Ok(());
        }
        let place = match name.rsplit_once('.') {
            None => "above the first section".to_owned(),
            Some((section, _)) => format!("below `[{section}]`"),
        };
        let example = example(name).unwrap_or_default();
        let what = format!("`{name}` is missing; add it {place}, for example `{example}`");
        Err(ConfigError::at(self.source(name), what))
    }

    /// The place where a key was set, or else its section, or else the file.
    pub(super) fn source(&self, name: &str) -> ConfigSource {
        match (self.sources.get(name), name.rsplit_once('.')) {
            (Some(source), _) => source.clone(),
            (None, Some((section, _))) => self.source(section),
            (None, None) => ConfigSource::File(self.file.clone()),
        }
    }
}

/// The keys and sections below `path`, each with its offset in the file. The recursion is limited,
/// because the TOML parser refuses deeply nested tables.
fn items<'a>(
    path: &[&'a str],
    table: &'a DeTable<'a>,
) -> Vec<(usize, Vec<&'a str>, &'a DeValue<'a>)> {
    let mut found = Vec::new();
    for (key, value) in table {
        let (path, value) = ([path, &[&**key.get_ref()]].concat(), value.get_ref());
        found.push((key.span().start, path.clone(), value));
        found.extend(value.as_table().into_iter().flat_map(|inner| items(&path, inner)));
    }
    found
}

fn line_at(file: &str, text: &str, offset: usize) -> ConfigSource {
    let before = String::from_utf8_lossy(&text.as_bytes()[..offset.min(text.len())]);
    let line_start = before.rfind('\n').map_or(0, |at| at + 1);
    ConfigSource::Line {
        file: file.to_owned(),
        line: before.matches('\n').count() + 1,
        column: before[line_start..].chars().count() + 1,
    }
}

/// The error for a wrong value. In a file, the key has its short name.
fn invalid(name: &str, source: &ConfigSource, why: &str) -> ConfigError {
    let last = name.rsplit('.').next().unwrap_or(name);
    let what = match (source, example(name)) {
        (ConfigSource::Line { .. }, Some(line)) => format!("`{last}`: {why} (example: `{line}`)"),
        (ConfigSource::Line { .. }, None) => format!("`{last}`: {why}"),
        _ => format!("`{name}`: {why}"),
    };
    ConfigError::at(source.clone(), what)
}

/// A line that sets this key; `None` if it would not show more than an error does.
fn example(name: &str) -> Option<String> {
    let key = keys::find(&name.split('.').collect_vec()).ok()?;
    let is_useful = !matches!(ValueKind::of(key), ValueKind::Lines | ValueKind::Parameter);
    is_useful.then(|| format!("{} = {}", key.name, key.example))
}
