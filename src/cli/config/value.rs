//! Checks one value against the kind of its key, and says what is wrong with it.

use itertools::Itertools;
use pg_replica_protocol::control::Mode;
use serde_json::Value;
use toml::de::DeValue;

use super::Address;
use super::error::quoted;
use super::keys::Key;

/// The longest name of a cluster, which is a label in certificates and a part of file names.
const CLUSTER_NAME_MAX: usize = 40;

/// What values a key takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ValueKind {
    /// A name that can be part of file names and certificates.
    ClusterName,
    /// One line of text.
    Text,
    /// An absolute path.
    Path,
    /// `host:port`.
    Address,
    /// One of these words.
    Choice(&'static [&'static str]),
    /// An integer from the first to the second bound.
    Integer(i64, i64),
    /// `true` or `false`.
    Flag,
    /// A list of lines of text.
    Lines,
    /// The value of a PostgreSQL parameter: text, a number, `true` or `false`.
    Parameter,
}

impl ValueKind {
    /// A key takes values like its example, unless it has limits of its own.
    pub(super) fn of(key: &Key) -> Self {
        match (key.name, key.example) {
            _ if key.is_parameter() => Self::Parameter,
            ("cluster", _) => Self::ClusterName,
            ("listen", _) if key.path[0] == "postgres" => Self::Text,
            ("listen" | "peers" | "postgres", _) => Self::Address,
            ("kind", _) => Self::Choice(&["data", "witness"]),
            ("mode", _) => Self::Choice(&Mode::NAMES),
            ("format", _) => Self::Choice(&["text", "json"]),
            ("level", _) => Self::Choice(&["error", "warn", "info", "debug", "trace"]),
            ("member", _) => Self::Integer(1, 999_999),
            ("priority", _) => Self::Integer(0, 1_000_000),
            ("keep_retained_days", _) => Self::Integer(1, 36_500),
            ("clock_rate_ppm", _) => Self::Integer(0, 200_000),
            (name, _) if name.ends_with("_ms") => Self::Integer(1, 3_600_000),
            (_, "true" | "false") => Self::Flag,
            (_, example) if example.starts_with("\"/") => Self::Path,
            (_, example) if example.starts_with('"') => Self::Text,
            (_, example) if example.starts_with('[') => Self::Lines,
            _ => Self::Integer(0, i64::MAX),
        }
    }

    /// Checks a value in a file.
    pub(super) fn accept(self, value: &DeValue<'_>) -> Result<Value, String> {
        match (self, value) {
            (Self::Integer(..) | Self::Flag | Self::Lines, DeValue::String(_)) => {
                Err(self.mismatch(description(value)))
            }
            (_, DeValue::String(text)) => self.parse(text),
            (Self::Integer(..) | Self::Parameter, DeValue::Integer(number)) => {
                let decimal = i64::from_str_radix(number.as_str(), number.radix());
                self.parse(&decimal.map_or_else(|_| number.to_string(), |it| it.to_string()))
            }
            (Self::Integer(..) | Self::Parameter, DeValue::Float(number)) => {
                self.parse(number.as_str())
            }
            (Self::Flag, DeValue::Boolean(flag)) => Ok((*flag).into()),
            (Self::Parameter, DeValue::Boolean(flag)) => {
                Ok(if *flag { "on" } else { "off" }.into())
            }
            (Self::Lines, DeValue::Array(list)) => {
                let line = |entry: &DeValue<'_>| match entry.as_str() {
                    Some(text) => Self::Text.parse(text),
                    None => Err(self.mismatch(&format!("a list with {}", description(entry)))),
                };
                list.iter().map(|entry| line(entry.get_ref())).collect()
            }
            (_, other) => Err(self.mismatch(description(other))),
        }
    }

    /// Checks a value in an environment variable or option, where text has no quotation marks.
    pub(super) fn parse(self, text: &str) -> Result<Value, String> {
        let mismatch = || self.mismatch(&quoted(text));
        match self {
            Self::Integer(least, most) => {
                let number =
                    text.parse::<i64>().ok().filter(|number| (least..=most).contains(number));
                return number.map(Value::from).ok_or_else(mismatch);
            }
            Self::Flag => return text.parse().map(Value::Bool).map_err(|_| mismatch()),
            Self::Lines => {
                let list = DeValue::parse(text).ok().filter(|list| list.get_ref().is_array());
                return self.accept(list.ok_or_else(mismatch)?.get_ref());
            }
            Self::Parameter if text.is_empty() => {}
            _ if text.trim().is_empty() => {
                return Err("the value is empty; set a value, or leave the key out".into());
            }
            Self::ClusterName => check_cluster_name(text).map_err(|why| why.to_string())?,
            Self::Path => check_path(text)?,
            Self::Address => check_address(text)?,
            Self::Choice(words) if words.contains(&text) => {}
            Self::Choice(_) => return Err(mismatch()),
            Self::Text | Self::Parameter => check_line(text)?,
        }
        Ok(text.into())
    }

    fn mismatch(self, found: &str) -> String {
        let expected = match self {
            Self::ClusterName | Self::Text => "text",
            Self::Path => "an absolute path",
            Self::Address => "`host:port`",
            Self::Choice(words) => &format!("`{}`", words.iter().join("` or `")),
            Self::Integer(least, i64::MAX) => &format!("an integer from {least}"),
            Self::Integer(least, most) => &format!("an integer from {least} to {most}"),
            Self::Flag => "true or false",
            Self::Lines => "a list of texts, such as `[\"a\", \"b\"]`",
            Self::Parameter => "text, a number, true or false",
        };
        format!("expected {expected}, found {found}")
    }
}

/// Whether this can be the name of a cluster. If not, the error says what a valid name is.
pub fn check_cluster_name(name: &str) -> anyhow::Result<()> {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    let is_valid = (1..=CLUSTER_NAME_MAX).contains(&name.len())
        && name.bytes().all(is_allowed)
        && !name.starts_with('-')
        && !name.ends_with('-');
    if is_valid {
        return Ok(());
    }
    Err(anyhow::anyhow!(
        "{} is not a valid cluster name; use up to {CLUSTER_NAME_MAX} characters a-z, 0-9 and \
         hyphens, with no hyphen at the start or end",
        quoted(name)
    ))
}

/// Relative paths are refused, because their meaning depends on the directory in which a command
/// runs.
fn check_path(text: &str) -> Result<(), String> {
    if !text.starts_with('/') {
        return Err(format!("{} is not an absolute path; start it with `/`", quoted(text)));
    }
    if text.split('/').any(|part| part == "..") {
        return Err(format!("{} contains `..`; write the path without it", quoted(text)));
    }
    check_line(text)
}

fn check_address(text: &str) -> Result<(), String> {
    let address = text.parse::<Address>();
    address.map(drop).map_err(|why| format!("{} {why}; write `host:port`", quoted(text)))
}

fn check_line(text: &str) -> Result<(), String> {
    if text.chars().any(char::is_control) {
        return Err(format!(
            "{} contains a line break or another control character; write one line of plain text",
            quoted(text)
        ));
    }
    Ok(())
}

fn description(value: &DeValue<'_>) -> &'static str {
    match value {
        DeValue::String(_) => "text",
        DeValue::Integer(_) => "an integer",
        DeValue::Float(_) => "a number",
        DeValue::Boolean(_) => "true or false",
        DeValue::Datetime(_) => "a date",
        DeValue::Array(_) => "a list",
        DeValue::Table(_) => "a table",
    }
}
