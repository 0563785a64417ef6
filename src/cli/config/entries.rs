//! Merges the file, environment variables and `--set` options into one table. The source of each
//! key is recorded for use in error messages.
//!
//! Values are validated individually here, while `check` validates the relationships between them.

use std::collections::BTreeMap;
use std::ffi::OsString;

use itertools::Itertools;
use serde::Deserialize;
use toml::de::{DeTable, DeValue};

use super::error::{ConfigError, ConfigSource, quoted};
use super::format::ConfigFile;
use super::keys;
use super::raw::{RawValue, ValueError};

/// Values from environment variables and `--set`, which take precedence over the file.
#[derive(Clone, Debug, Default)]
pub struct Overrides(Vec<(String, ConfigSource, RawValue)>);

/// The merged values from all sources.
#[derive(Clone, Debug)]
pub(super) struct Entries {
    file: String,
    table: RawValue,
    /// Where each key and section was set, indexed by dotted name.
    sources: BTreeMap<String, ConfigSource>,
}

impl Overrides {
    /// Reads the `PG_REPLICA_*` variables and then the `key=value` options. The last value for a
    /// key wins, so options override variables.
    pub fn new(
        variables: impl IntoIterator<Item = (OsString, OsString)>,
        flags: &[String],
    ) -> Result<Self, ConfigError> {
        let mut overrides = Self::default();
        for (name, value) in variables {
            let Some(name) = name.to_str() else { continue };
            let Some(rest) = name.strip_prefix(keys::PREFIX) else { continue };
            // Kubernetes sets the variable to an empty string if the pod has no zone label.
            if is_reserved(rest) || (rest == "ZONE" && value.is_empty()) {
                continue;
            }
            let source = ConfigSource::Variable(name.to_owned());
            let error = |what: String| ConfigError::at(source.clone(), what);
            let name = keys::of_variable(rest).map_err(|why| error(why.to_string()))?;
            let not_text = || error("the value is not valid UTF-8".into());
            overrides.add(&name, &source, value.to_str().ok_or_else(not_text)?)?;
        }
        for flag in flags {
            let Some((name, value)) = flag.split_once('=') else {
                let what = format!("{} has no value; use `--set KEY=VALUE`", quoted(flag));
                return Err(ConfigError::at(ConfigSource::CommandLine, what));
            };
            let name = name.trim();
            let source = ConfigSource::Flag(name.to_owned());
            keys::find(&name.split('.').collect_vec())
                .map_err(|why| ConfigError::at(source.clone(), why.to_string()))?;
            overrides.add(name, &source, value)?;
        }
        Ok(overrides)
    }

    fn add(&mut self, name: &str, source: &ConfigSource, text: &str) -> Result<(), ConfigError> {
        let value = RawValue::Untyped(text.to_owned());
        validate(name, source, &value)?;
        self.0.push((name.to_ascii_lowercase(), source.clone(), value));
        Ok(())
    }
}

/// Whether a variable has our prefix but is not a configuration key. Some of these variables select
/// the configuration file or are used by client commands and hooks. Others are injected by
/// Kubernetes when there is a service named `pg-replica`.
fn is_reserved(rest: &str) -> bool {
    ["API", "API_CA", "API_CERT", "API_KEY", "CONFIG", "PORT"].contains(&rest)
        || ["PORT_", "SERVICE_", "HOOK_"].iter().any(|start| rest.starts_with(start))
}

impl Entries {
    /// Parses the contents of `file` and applies the overrides.
    pub(super) fn read(file: &str, text: &str, overrides: &Overrides) -> Result<Self, ConfigError> {
        let parsed = DeTable::parse(text).map_err(|error| {
            let message = error.message().replace('\n', ", ");
            let what = format!("invalid TOML: {message}");
            ConfigError::at(line_at(file, text, error.span().unwrap_or_default().start), what)
        })?;
        let table = RawValue::empty_table();
        let mut entries = Self { file: file.to_owned(), table, sources: BTreeMap::new() };
        // Process the items in file order, so that the earliest error is the one reported.
        for (offset, path, value) in items(&[], parsed.get_ref()).iter().sorted_by_key(|it| it.0) {
            entries.add(path, value, line_at(file, text, *offset))?;
        }
        for (name, source, value) in &overrides.0 {
            entries.set(name, source.clone(), value.clone());
        }
        Ok(entries)
    }

    /// Validates and adds one key or section from the file.
    fn add(
        &mut self,
        path: &[&str],
        value: &DeValue<'_>,
        source: ConfigSource,
    ) -> Result<(), ConfigError> {
        let name = path.join(".");
        let error = |what: String| ConfigError::at(source.clone(), what);
        if value.is_table() {
            keys::check_section(path).map_err(|why| error(why.to_string()))?;
            // A more deeply nested table is not a section, but part of a dotted parameter name.
            if path.len() <= 2 {
                self.set(&name, source, RawValue::empty_table());
            }
            return Ok(());
        }
        let key = keys::find(path).map_err(|why| error(why.to_string()))?;
        let mut value = RawValue::from_toml(value);
        if key.is_parameter() {
            value = value.into_parameter();
        }
        validate(&name, &source, &value)?;
        // PostgreSQL parameter names are case-insensitive.
        let name = name.to_ascii_lowercase();
        if self.has(&name) {
            return Err(error(format!("`{name}` is set twice; remove one of the two lines")));
        }
        self.set(&name, source, value);
        Ok(())
    }

    fn set(&mut self, name: &str, source: ConfigSource, value: RawValue) {
        self.table.insert(name, value);
        self.sources.insert(name.to_owned(), source);
    }

    /// Deserializes the merged table, using defaults for unset keys.
    pub(super) fn decode(&self) -> Result<ConfigFile, ConfigError> {
        serde_path_to_error::deserialize(self.table.clone()).map_err(|error| {
            if let ValueError::MissingKey(key) = error.inner() {
                let section = error.path().iter().map(ToString::to_string);
                return self.missing(&section.chain([(*key).to_owned()]).join("."));
            }
            let name = error.path().to_string();
            invalid(&name, &self.source(&name), &error.inner().to_string())
        })
    }

    /// Whether the key was set explicitly.
    pub(super) fn has(&self, name: &str) -> bool {
        self.sources.contains_key(name)
    }

    pub(super) fn sources(&self) -> &BTreeMap<String, ConfigSource> {
        &self.sources
    }

    /// Fails if the key is not set. The error suggests a line to add.
    pub(super) fn require(&self, name: &str) -> Result<(), ConfigError> {
        if self.has(name) { Ok(()) } else { Err(self.missing(name)) }
    }

    fn missing(&self, name: &str) -> ConfigError {
        let place = match name.rsplit_once('.') {
            None => "above the first section".to_owned(),
            Some((section, _)) => format!("under `[{section}]`"),
        };
        let example = example(name).unwrap_or_default();
        let what = format!("`{name}` is missing; add it {place}, for example `{example}`");
        ConfigError::at(self.source(name), what)
    }

    /// Returns the location where a key was set. If the key is not set, this falls back to its
    /// section, and then to the file as a whole.
    pub(super) fn source(&self, name: &str) -> ConfigSource {
        match (self.sources.get(name), name.rsplit_once('.')) {
            (Some(source), _) => source.clone(),
            (None, Some((section, _))) => self.source(section),
            (None, None) => ConfigSource::File(self.file.clone()),
        }
    }
}

/// Validates one value by deserializing a configuration that contains nothing else.
///
/// If we checked only the merged table, an override could hide an invalid line in the file. Errors
/// would also be reported in alphabetical order rather than in file order.
fn validate(name: &str, source: &ConfigSource, value: &RawValue) -> Result<(), ConfigError> {
    let mut table = RawValue::empty_table();
    table.insert(name, value.clone());
    let why = match ConfigFile::deserialize(table) {
        // serde checks for missing keys last, so that error means the value was accepted.
        Ok(_) | Err(ValueError::MissingKey(_)) => return Ok(()),
        Err(error @ ValueError::Expected(_)) => format!("{error}, found {}", value.describe()),
        Err(ValueError::Invalid(why)) => why,
    };
    Err(invalid(name, source, &why))
}

/// Lists the keys and sections under `path` with their file offsets. The recursion is bounded,
/// because the TOML parser rejects deeply nested tables.
fn items<'a>(
    path: &[&'a str],
    table: &'a DeTable<'a>,
) -> Vec<(usize, Vec<&'a str>, &'a DeValue<'a>)> {
    let mut found = Vec::new();
    for (key, value) in table {
        let path = [path, &[&**key.get_ref()]].concat();
        let value = value.get_ref();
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

/// Builds the error for an invalid value. If the key was set in the file, the message omits the
/// section name.
fn invalid(name: &str, source: &ConfigSource, why: &str) -> ConfigError {
    let last = name.rsplit('.').next().unwrap_or(name);
    let what = match (source, example(name)) {
        (ConfigSource::Line { .. }, Some(line)) => format!("`{last}`: {why} (example: `{line}`)"),
        (ConfigSource::Line { .. }, None) => format!("`{last}`: {why}"),
        _ => format!("`{name}`: {why}"),
    };
    ConfigError::at(source.clone(), what)
}

/// Returns an example line for this key, or `None` if the example would not be informative.
fn example(name: &str) -> Option<String> {
    let key = keys::find(&name.split('.').collect_vec()).ok()?;
    let is_useful = !key.is_parameter() && key.example != "[]";
    is_useful.then(|| format!("{} = {}", key.name, key.example))
}
