//! Configuration values as the user wrote them, and a serde deserializer for them.
//!
//! The `toml` crate's own deserializer is not sufficient, for two reasons. First, environment
//! variables and `--set` options are untyped, so the target field has to decide how they are read:
//! `--set member=1` sets an integer, while `--set zone=1` sets a string. Second, serde's standard
//! type errors quote the whole value, which could be a hook command containing a password.

use std::collections::BTreeMap;
use std::fmt::Display;

use itertools::Itertools;
use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{self, Deserializer, Expected, IntoDeserializer, Unexpected, Visitor};
use toml::de::DeValue;

use super::error::quoted;

/// A value or section that has not yet been checked against its field's type.
#[derive(Clone, Debug)]
pub(super) enum RawValue {
    /// Text from an environment variable or from `--set`.
    Untyped(String),
    String(String),
    /// A TOML number, kept as text so that PostgreSQL parameters are not rounded.
    Number(String),
    Bool(bool),
    Strings(Vec<String>),
    Table(BTreeMap<String, RawValue>),
    /// Describes a TOML value that no key accepts, such as a date.
    Unsupported(&'static str),
}

/// Why a [`RawValue`] could not be deserialized.
#[derive(Debug, thiserror::Error)]
pub(super) enum ValueError {
    /// The value has the wrong type or is out of range.
    #[error("expected {0}")]
    Expected(String),
    #[error("`{0}` is missing")]
    MissingKey(&'static str),
    #[error("{0}")]
    Invalid(String),
}

impl RawValue {
    pub(super) fn empty_table() -> Self {
        Self::Table(BTreeMap::new())
    }

    /// Tables are returned empty, because the caller validates and inserts keys one at a time.
    pub(super) fn from_toml(value: &DeValue<'_>) -> Self {
        match value {
            DeValue::String(text) => Self::String(text.to_string()),
            DeValue::Integer(number) => {
                let decimal = i64::from_str_radix(number.as_str(), number.radix());
                Self::Number(decimal.map_or_else(|_| number.to_string(), |it| it.to_string()))
            }
            DeValue::Float(number) => Self::Number(number.as_str().to_owned()),
            DeValue::Boolean(flag) => Self::Bool(*flag),
            DeValue::Datetime(_) => Self::Unsupported("a date"),
            DeValue::Array(items) => {
                let strings: Option<Vec<String>> =
                    items.iter().map(|item| item.get_ref().as_str().map(str::to_owned)).collect();
                strings.map_or(Self::Unsupported("an array with a non-string item"), Self::Strings)
            }
            DeValue::Table(_) => Self::empty_table(),
        }
    }

    /// Converts numbers and booleans to the strings that `postgresql.conf` would contain.
    pub(super) fn into_parameter(self) -> Self {
        if let Self::Number(text) = self {
            return Self::String(text);
        }
        if let Self::Bool(flag) = self {
            return Self::String(if flag { "on" } else { "off" }.into());
        }
        self
    }

    /// Sets the key with this dotted name, creating any missing sections.
    pub(super) fn insert(&mut self, name: &str, value: Self) {
        let mut slot = self;
        // Any further dots are part of a parameter name, as in `auto_explain.log_timing`.
        for part in name.splitn(3, '.') {
            let Self::Table(table) = slot else { unreachable!("`keys` has validated {name}") };
            slot = table.entry(part.to_owned()).or_insert_with(Self::empty_table);
        }
        if !matches!(value, Self::Table(_)) {
            *slot = value;
        }
    }

    /// Describes the value for use in a type error. The contents of strings from the file are never
    /// included. An override is quoted only if it is a single word, because a hook command or an
    /// access rule can contain a password.
    pub(super) fn describe(&self) -> String {
        match self {
            Self::Number(text) => quoted(text),
            Self::Untyped(text) if text.chars().all(char::is_alphanumeric) => quoted(text),
            Self::Untyped(_) | Self::String(_) => "a string".into(),
            Self::Bool(flag) => format!("`{flag}`"),
            Self::Strings(_) => "an array".into(),
            Self::Table(_) => "a table".into(),
            Self::Unsupported(description) => (*description).into(),
        }
    }

    /// Parses untyped text as an integer, boolean or array. This is used when the target field is
    /// not a string.
    fn parse_untyped(self) -> Self {
        let Self::Untyped(text) = &self else { return self };
        if text.parse::<i64>().is_ok() {
            return Self::Number(text.clone());
        }
        if let Ok(flag) = text.parse() {
            return Self::Bool(flag);
        }
        match DeValue::parse(text) {
            Ok(value) if value.get_ref().is_array() => Self::from_toml(value.get_ref()),
            Ok(_) | Err(_) => Self::String(text.clone()),
        }
    }
}

impl<'de> Deserializer<'de> for RawValue {
    type Error = ValueError;

    /// Floats and unsupported values are passed to the visitor as `()`. No field accepts `()`, so
    /// the visitor returns an error that names the expected type.
    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ValueError> {
        match self.parse_untyped() {
            Self::Untyped(text) | Self::String(text) => visitor.visit_string(text),
            Self::Number(text) => match text.parse() {
                Ok(number) => visitor.visit_i64(number),
                Err(_) => visitor.visit_unit(),
            },
            Self::Bool(flag) => visitor.visit_bool(flag),
            Self::Strings(items) => visitor.visit_seq(SeqDeserializer::new(items.into_iter())),
            Self::Table(table) => {
                // Keys are untyped too: the `1` in `[members.1]` is an integer.
                let entries = table.into_iter().map(|(key, value)| (Self::Untyped(key), value));
                visitor.visit_map(MapDeserializer::new(entries))
            }
            Self::Unsupported(_) => visitor.visit_unit(),
        }
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ValueError> {
        let Self::Untyped(text) = self else { return self.deserialize_any(visitor) };
        visitor.visit_string(text)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, ValueError> {
        let (Self::Untyped(text) | Self::String(text)) = self else {
            return Err(ValueError::Expected(one_of(variants)));
        };
        visitor.visit_enum(text.into_deserializer())
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ValueError> {
        self.deserialize_any(visitor).map_err(|_| ValueError::Expected("true or false".into()))
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ValueError> {
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        visitor: V,
    ) -> Result<V::Value, ValueError> {
        visitor.visit_newtype_struct(self)
    }

    serde::forward_to_deserialize_any! {
        i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str bytes byte_buf unit unit_struct seq tuple
        tuple_struct map struct identifier ignored_any
    }
}

impl IntoDeserializer<'_, ValueError> for RawValue {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl de::Error for ValueError {
    fn custom<T: Display>(message: T) -> Self {
        Self::Invalid(message.to_string())
    }

    fn invalid_type(_: Unexpected<'_>, expected: &dyn Expected) -> Self {
        Self::Expected(expected.to_string())
    }

    fn unknown_variant(found: &str, variants: &'static [&'static str]) -> Self {
        Self::Invalid(format!("expected {}, found {}", one_of(variants), quoted(found)))
    }

    fn missing_field(key: &'static str) -> Self {
        Self::MissingKey(key)
    }
}

fn one_of(variants: &[&str]) -> String {
    format!("`{}`", variants.iter().join("` or `"))
}
