//! The values that were set in the file, in environment variables and on the command line, each
//! with the place where it was set.
//!
//! Here each value is checked alone; `check` compares values with each other.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::ops::Range;

use toml::de::{DeTable, DeValue};

use super::error::{ConfigError, ConfigSource, quoted};
use super::keys::{self, Key, ValueKind};
use super::value::Value;

/// Longer names are not compared with the known ones, because that would take long.
const SUGGESTION_MAX: usize = 64;

/// Values from environment variables and from `--set`. They override those of the file.
#[derive(Clone, Debug, Default)]
pub struct Overrides(Vec<(String, ConfigSource, Value)>);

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
            let Some((key, full_name)) = keys::key_of_variable(rest) else {
                return Err(ConfigError::at(source, unknown_variable(rest)));
            };
            let Some(value) = value.to_str() else {
                return Err(ConfigError::at(source, "the value is not valid UTF-8; correct it"));
            };
            overrides.add(key, full_name, source, value)?;
        }
        for flag in flags {
            let Some((name, value)) = flag.split_once('=') else {
                let what = format!("{} has no value; write `--set KEY=VALUE`", quoted(flag));
                return Err(ConfigError::at(ConfigSource::CommandLine, what));
            };
            let path: Vec<String> = name.trim().split('.').map(str::to_owned).collect();
            let source = ConfigSource::Flag(name.trim().to_owned());
            let Some((key, full_name)) = keys::find(&path) else {
                return Err(ConfigError::at(source, unknown_key(&path)));
            };
            overrides.add(key, full_name, source, value)?;
        }
        Ok(overrides)
    }

    fn add(
        &mut self,
        key: &'static Key,
        full_name: String,
        source: ConfigSource,
        text: &str,
    ) -> Result<(), ConfigError> {
        match key.kind.parse(text).and_then(|value| key.kind.accept(value)) {
            Ok(value) => {
                self.0.push((full_name, source, value));
                Ok(())
            }
            Err(why) => Err(ConfigError::at(source, format!("`{full_name}`: {why}"))),
        }
    }
}

/// Whether a variable with our prefix is no configuration key: it names the file, or belongs to the
/// client commands or to hooks, or Kubernetes sets it for a service called `pg-replica`.
fn is_reserved(rest: &str) -> bool {
    ["API", "API_CA", "API_CERT", "API_KEY", "CONFIG", "PORT"].contains(&rest)
        || ["PORT_", "SERVICE_", "HOOK_"].iter().any(|start| rest.starts_with(start))
}

/// All values that were set, by the full names of their keys.
#[derive(Clone, Debug)]
pub(crate) struct Entries {
    file: String,
    values: BTreeMap<String, (ConfigSource, Value)>,
    sections: BTreeMap<String, ConfigSource>,
}

impl Entries {
    /// Reads the text of `file` and applies the overrides.
    pub(crate) fn read(file: &str, text: &str, overrides: &Overrides) -> Result<Self, ConfigError> {
        let mut parser = Parser { file, text, items: Vec::new() };
        let table = DeTable::parse(text).map_err(|error| {
            let span = error.span().unwrap_or(0..0);
            let message = error.message().replace('\n', ", ");
            let what = format!("this is not valid TOML ({message}); correct the line");
            ConfigError::at(parser.source(&span), what)
        })?;
        parser.collect(&mut Vec::new(), table.get_ref());
        let mut entries =
            Self { file: file.to_owned(), values: BTreeMap::new(), sections: BTreeMap::new() };
        // In the order of the file, so that the first error in the file is reported.
        parser.items.sort_by_key(|item| item.span.start);
        for item in std::mem::take(&mut parser.items) {
            let source = parser.source(&item.span);
            entries.add(item, source.clone()).map_err(|what| ConfigError::at(source, what))?;
        }
        for (full_name, source, value) in &overrides.0 {
            entries.values.insert(full_name.clone(), (source.clone(), value.clone()));
        }
        Ok(entries)
    }

    fn add(&mut self, item: Item, source: ConfigSource) -> Result<(), String> {
        let Some(value) = item.value else {
            if let Some((key, name)) = keys::find(&item.path)
                && key.kind != ValueKind::Parameter
            {
                let last = item.path.last().map_or("", String::as_str);
                return Err(format!(
                    "`{name}` is a key, not a section; write for example `{last} = {}`",
                    key.example()
                ));
            }
            if !keys::is_section(&item.path) {
                return Err(unknown_key(&item.path));
            }
            self.sections.entry(item.path.join(".")).or_insert(source);
            return Ok(());
        };
        let Some((key, full_name)) = keys::find(&item.path) else {
            return Err(unknown_key(&item.path));
        };
        let accepted = key.kind.accept(value).map_err(|why| {
            let name = full_name.rsplit('.').next().unwrap_or(&full_name);
            // Their examples would not show more than the error does.
            if matches!(key.kind, ValueKind::Lines | ValueKind::Parameter) {
                format!("`{name}`: {why}")
            } else {
                format!("`{name}`: {why} (example: `{name} = {}`)", key.example())
            }
        })?;
        match self.values.insert(full_name.clone(), (source, accepted)) {
            None => Ok(()),
            Some(_) => Err(format!("`{full_name}` is set twice; remove one of the two lines")),
        }
    }

    /// Whether the key was set.
    pub(crate) fn has(&self, name: &str) -> bool {
        self.values.contains_key(name)
    }

    /// The value that was set, or else the default.
    fn value(&self, name: &str) -> Option<Value> {
        match self.values.get(name) {
            Some((_, value)) => Some(value.clone()),
            None => keys::named(name).and_then(Value::default_of),
        }
    }

    /// The value of a key that takes text.
    pub(crate) fn text(&self, name: &str) -> Option<String> {
        let Some(Value::Text(text)) = self.value(name) else { return None };
        Some(text)
    }

    /// The value of a key that takes text, or an error if it is not set.
    pub(crate) fn required_text(&self, name: &str) -> Result<String, ConfigError> {
        self.text(name).ok_or_else(|| self.missing(name))
    }

    /// The value of a key that takes a number.
    pub(crate) fn number(&self, name: &str) -> Option<u64> {
        let Some(Value::Whole(number)) = self.value(name) else { return None };
        u64::try_from(number).ok()
    }

    /// The value of a key that takes `true` or `false`.
    pub(crate) fn flag(&self, name: &str) -> bool {
        self.value(name) == Some(Value::Flag(true))
    }

    /// The value of a key that takes a list.
    pub(crate) fn lines(&self, name: &str) -> Vec<String> {
        let Some(Value::List(list)) = self.value(name) else { return Vec::new() };
        let text = |value| if let Value::Text(text) = value { Some(text) } else { None };
        list.into_iter().filter_map(text).collect()
    }

    /// The names of everything that was set in a section.
    pub(crate) fn names_in(&self, section: &str) -> Vec<String> {
        let prefix = format!("{section}.");
        let all = self.values.keys().chain(self.sections.keys());
        let mut names: Vec<String> =
            all.filter_map(|name| name.strip_prefix(&prefix)).map(str::to_owned).collect();
        names.sort();
        names.dedup();
        names
    }

    /// The keys that a variable or option has set.
    pub(crate) fn overridden(&self) -> Vec<(String, ConfigSource)> {
        let is_override = |source: &ConfigSource| {
            matches!(source, ConfigSource::Variable(_) | ConfigSource::Flag(_))
        };
        let overridden = self.values.iter().filter(|(_, (source, _))| is_override(source));
        overridden.map(|(name, (source, _))| (name.clone(), source.clone())).collect()
    }

    /// The error for a required key that was not set.
    pub(crate) fn missing(&self, name: &str) -> ConfigError {
        let (section, last) = name.rsplit_once('.').unwrap_or(("", name));
        let example = keys::named(name).map_or("", Key::example);
        let place = match section {
            "" => "above the first section".to_owned(),
            section => format!("below `[{section}]`"),
        };
        let what = format!("`{name}` is missing; add it {place}, for example `{last} = {example}`");
        self.error(section, what)
    }

    /// An error at the place where a key was set, or else at its section, or else at the file.
    pub(crate) fn error(&self, name: &str, what: impl Into<String>) -> ConfigError {
        let mut name = name;
        loop {
            let value = self.values.get(name).map(|(source, _)| source);
            if let Some(source) = value.or_else(|| self.sections.get(name)) {
                return ConfigError::at(source.clone(), what);
            }
            match name.rsplit_once('.') {
                Some((section, _)) => name = section,
                None => return ConfigError::at(ConfigSource::File(self.file.clone()), what),
            }
        }
    }
}

/// A key or section in a file.
struct Item {
    path: Vec<String>,
    span: Range<usize>,
    /// `None` for a section.
    value: Option<Value>,
}

struct Parser<'a> {
    file: &'a str,
    text: &'a str,
    items: Vec<Item>,
}

impl Parser<'_> {
    /// The recursion is limited, because the TOML parser refuses deeply nested tables.
    fn collect(&mut self, path: &mut Vec<String>, table: &DeTable<'_>) {
        for (key, entry) in table {
            path.push(key.get_ref().to_string());
            let span = key.span();
            if let DeValue::Table(inner) = entry.get_ref() {
                self.items.push(Item { path: path.clone(), span, value: None });
                self.collect(path, inner);
            } else {
                let value = Some(Value::of(entry.get_ref()));
                self.items.push(Item { path: path.clone(), span, value });
            }
            path.pop();
        }
    }

    fn source(&self, span: &Range<usize>) -> ConfigSource {
        let bytes = &self.text.as_bytes()[..span.start.min(self.text.len())];
        let before = String::from_utf8_lossy(bytes);
        let line_start = before.rfind('\n').map_or(0, |at| at + 1);
        ConfigSource::Line {
            file: self.file.to_owned(),
            line: before.matches('\n').count() + 1,
            column: before[line_start..].chars().count() + 1,
        }
    }
}

/// The error for a path at which there is no key.
fn unknown_key(path: &[String]) -> String {
    let name = path.join(".");
    let shown = quoted(&name);
    if let [first, number, ..] = path
        && first == "members"
        && !keys::is_section(&path[..2])
    {
        return format!(
            "{} is not a member number; use an integer from 1 to 999999, as in `[members.1]`",
            quoted(number)
        );
    }
    if let [first, second, ..] = path
        && first == "postgres"
        && second == "parameters"
    {
        return format!("{shown} is not a valid name of a PostgreSQL parameter; correct it");
    }
    if keys::is_section(path) {
        let first = keys::KEYS.iter().find(|key| key.path.starts_with(&format!("{name}.")));
        let example = first.map_or("", |key| key.path).replace('N', "1");
        return format!(
            "{shown} is a section, not a key; set one of its keys, such as `{example}`"
        );
    }
    match nearest(path) {
        Some(near) if path.len() > 1 && !near.contains('.') => {
            return format!("unknown key {shown}; `{near}` belongs above the first section");
        }
        Some(near) => return format!("unknown key {shown}; did you mean `{near}`?"),
        None => {}
    }
    let section = &path[..path.len().saturating_sub(1)];
    let known: Vec<&str> = keys::KEYS
        .iter()
        .filter(|key| keys::is_section(section) && is_in_section(section, key.path))
        .filter_map(|key| key.path.rsplit('.').next())
        .collect();
    if known.is_empty() {
        return format!("unknown key {shown}; remove it, or see docs/configuration.md");
    }
    format!("unknown key {shown}; the keys here are {}", known.join(", "))
}

fn is_in_section(section: &[String], path: &str) -> bool {
    let pattern: Vec<&str> = path.split('.').collect();
    pattern.len() == section.len() + 1
        && pattern.iter().zip(section).all(|(pattern, part)| *pattern == "N" || pattern == part)
}

/// The known name that the user probably meant. A name with one wrong letter comes first, then the
/// same key in another section, then a name with a few wrong letters.
fn nearest(path: &[String]) -> Option<String> {
    let name = path.join(".");
    if name.len() > SUGGESTION_MAX {
        return None;
    }
    let last = path.last()?;
    let number = path.get(1).filter(|_| path[0] == "members");
    let known =
        keys::KEYS.iter().filter(|key| key.kind != ValueKind::Parameter).map(|key| match number {
            Some(number) => key.path.replace('N', number),
            None => key.path.to_owned(),
        });
    let sections = keys::SECTIONS.iter().map(|(section, _)| (*section).to_owned());
    let sections = sections.filter(|section| !section.is_empty());
    let known: Vec<String> = known.chain(sections).collect();
    let closest = known.iter().map(|known| (edit_distance(&name, known), known)).min();
    let within =
        |limit: usize| closest.filter(|(distance, _)| *distance <= limit).map(|(_, known)| known);
    let is_same_key = |known: &&String| known.rsplit('.').next() == Some(last.as_str());
    let found = within(1).or_else(|| known.iter().find(is_same_key));
    found.or_else(|| within((last.len() / 3).max(2))).cloned()
}

fn unknown_variable(rest: &str) -> String {
    let closest = keys::KEYS
        .iter()
        .map(|key| keys::variable(key.path))
        .map(|known| (edit_distance(&known[keys::PREFIX.len()..], rest), known))
        .filter(|(distance, _)| *distance <= 2 && rest.len() <= SUGGESTION_MAX)
        .min();
    match closest {
        Some((_, known)) => format!("there is no key with this name; did you mean {known}?"),
        None => "there is no key with this name; unset it, or see docs/configuration.md".into(),
    }
}

/// How many letters have to be inserted, removed or replaced to turn one name into the other.
fn edit_distance(one: &str, other: &str) -> usize {
    let other: Vec<char> = other.chars().collect();
    let mut row: Vec<usize> = (0..=other.len()).collect();
    for (at, letter) in one.chars().enumerate() {
        let mut diagonal = row[0];
        row[0] = at + 1;
        for (column, other_letter) in other.iter().enumerate() {
            let replaced = diagonal + usize::from(letter != *other_letter);
            diagonal = row[column + 1];
            row[column + 1] = replaced.min(row[column] + 1).min(diagonal + 1);
        }
    }
    row[other.len()]
}
