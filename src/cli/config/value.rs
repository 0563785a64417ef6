//! Checks a value against its kind, and says what is wrong with it.

use toml::de::DeValue;

use super::Address;
use super::error::quoted;
use super::keys::{Key, KeyDefault, ValueKind};

/// A value of a key. After [`ValueKind::accept`], text and numbers are in the form that the kind
/// needs.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Value {
    /// Text.
    Text(String),
    /// An integer.
    Whole(i64),
    /// Any other number, as the user wrote it.
    Real(String),
    /// `true` or `false`.
    Flag(bool),
    /// A list.
    List(Vec<Value>),
    /// A date, or a table within a list. No key takes such a value.
    Other(&'static str),
}

impl Value {
    pub(crate) fn of(value: &DeValue<'_>) -> Self {
        match value {
            DeValue::String(text) => Self::Text(text.to_string()),
            DeValue::Integer(number) => {
                match i64::from_str_radix(number.as_str(), number.radix()) {
                    Ok(whole) => Self::Whole(whole),
                    Err(_) => Self::Real(number.to_string()),
                }
            }
            DeValue::Float(number) => Self::Real(number.as_str().to_owned()),
            DeValue::Boolean(flag) => Self::Flag(*flag),
            DeValue::Datetime(_) => Self::Other("a date"),
            DeValue::Array(list) => {
                Self::List(list.iter().map(|entry| Self::of(entry.get_ref())).collect())
            }
            DeValue::Table(_) => Self::Other("a table"),
        }
    }

    /// The default value of a key, if it has one.
    pub(crate) fn default_of(key: &Key) -> Option<Self> {
        match key.default {
            KeyDefault::Value(text) => {
                DeValue::parse(text).ok().map(|value| Self::of(value.get_ref()))
            }
            KeyDefault::Required(_) | KeyDefault::Optional(_) => None,
        }
    }

    fn description(&self) -> &'static str {
        match self {
            Self::Text(_) => "text",
            Self::Whole(_) => "an integer",
            Self::Real(_) => "a number",
            Self::Flag(_) => "true or false",
            Self::List(_) => "a list",
            Self::Other(what) => what,
        }
    }
}

impl ValueKind {
    /// What the kind accepts, for errors.
    fn description(self) -> String {
        match self {
            Self::ClusterName | Self::Text => "text".into(),
            Self::Path => "an absolute path".into(),
            Self::Address => "`host:port`".into(),
            Self::Number(least, i64::MAX) => format!("an integer from {least}"),
            Self::Number(least, most) => format!("an integer from {least} to {most}"),
            Self::Flag => "true or false".into(),
            Self::Choice(words) => {
                let words: Vec<String> = words.iter().map(|word| format!("`{word}`")).collect();
                words.join(" or ")
            }
            Self::Lines => "a list of texts, such as `[\"a\", \"b\"]`".into(),
            Self::Parameter => "text, a number, true or false".into(),
        }
    }

    fn mismatch(self, found: &str) -> String {
        format!("expected {}, found {found}", self.description())
    }

    /// Reads the text of an environment variable or option, where text has no quotation marks.
    pub(crate) fn parse(self, text: &str) -> Result<Value, String> {
        let value = match self {
            Self::ClusterName
            | Self::Text
            | Self::Path
            | Self::Address
            | Self::Choice(_)
            | Self::Parameter => Some(Value::Text(text.to_owned())),
            Self::Number(..) => text.parse().ok().map(Value::Whole),
            Self::Flag => text.parse().ok().map(Value::Flag),
            Self::Lines => {
                let list = DeValue::parse(text).ok().map(|value| Value::of(value.get_ref()));
                list.filter(|value| matches!(value, Value::List(_)))
            }
        };
        value.ok_or_else(|| self.mismatch(&quoted(text)))
    }

    /// Checks a value, and brings it into the form that this kind needs.
    pub(crate) fn accept(self, value: Value) -> Result<Value, String> {
        match (self, value) {
            (Self::Parameter, Value::Text(text)) if text.is_empty() => Ok(Value::Text(text)),
            (_, Value::Text(text)) if text.trim().is_empty() => {
                Err("the value is empty; set a value, or leave the key out".into())
            }
            (Self::ClusterName, Value::Text(text)) => cluster_name(text),
            (Self::Text, Value::Text(text)) => line(text),
            (Self::Path, Value::Text(text)) => path(text),
            (Self::Address, Value::Text(text)) => match text.parse::<Address>() {
                Ok(address) => Ok(Value::Text(address.to_string())),
                Err(why) => Err(format!("{} {why}; write `host:port`", quoted(&text))),
            },
            (Self::Number(least, most), Value::Whole(number)) => {
                if (least..=most).contains(&number) {
                    return Ok(Value::Whole(number));
                }
                Err(self.mismatch(&number.to_string()))
            }
            (Self::Number(..), Value::Real(number)) => Err(self.mismatch(&number)),
            (Self::Flag, Value::Flag(flag)) => Ok(Value::Flag(flag)),
            (Self::Choice(words), Value::Text(text)) => {
                if words.contains(&text.as_str()) {
                    return Ok(Value::Text(text));
                }
                Err(self.mismatch(&quoted(&text)))
            }
            (Self::Lines, Value::List(list)) => {
                let lines = list.into_iter().map(|entry| {
                    if matches!(entry, Value::Text(_)) {
                        Self::Text.accept(entry)
                    } else {
                        Err(self.mismatch(&format!("a list with {}", entry.description())))
                    }
                });
                lines.collect::<Result<_, _>>().map(Value::List)
            }
            (Self::Parameter, Value::Text(text)) => line(text),
            (Self::Parameter, Value::Whole(number)) => Ok(Value::Text(number.to_string())),
            (Self::Parameter, Value::Real(number)) => Ok(Value::Text(number)),
            (Self::Parameter, Value::Flag(flag)) => {
                Ok(Value::Text(if flag { "on" } else { "off" }.into()))
            }
            (_, other) => Err(self.mismatch(other.description())),
        }
    }
}

/// The longest name of a cluster, which is a label in certificates and a part of file names.
const CLUSTER_NAME_MAX: usize = 40;

fn cluster_name(text: String) -> Result<Value, String> {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    let is_valid = (1..=CLUSTER_NAME_MAX).contains(&text.len())
        && text.bytes().all(is_allowed)
        && !text.starts_with('-')
        && !text.ends_with('-');
    if is_valid {
        return Ok(Value::Text(text));
    }
    Err(format!(
        "{} is not a valid cluster name; use up to {CLUSTER_NAME_MAX} characters a-z, 0-9 and \
         hyphens, with no hyphen at the start or end",
        quoted(&text)
    ))
}

fn line(text: String) -> Result<Value, String> {
    if text.chars().any(char::is_control) {
        return Err(format!(
            "{} contains a line break or another control character; write one line of plain text",
            quoted(&text)
        ));
    }
    Ok(Value::Text(text))
}

/// Relative paths are refused, because their meaning depends on the directory in which a command
/// runs.
fn path(text: String) -> Result<Value, String> {
    if !text.starts_with('/') {
        return Err(format!("{} is not an absolute path; start it with `/`", quoted(&text)));
    }
    if text.split('/').any(|part| part == "..") {
        return Err(format!("{} contains `..`; write the path without it", quoted(&text)));
    }
    line(text)
}

/// Whether this can be the name of a cluster. If not, the error says what a valid name is.
pub fn check_cluster_name(name: &str) -> Result<(), String> {
    cluster_name(name.to_owned()).map(|_| ())
}
