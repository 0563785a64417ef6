//! Errors in scenario files. Validation code reports the path of the offending value, which this
//! module converts to a line and column.

use std::fmt;

use itertools::Itertools;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

/// An error in a file or on the command line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BadInput {
    /// The file, as the user wrote it.
    pub file: String,
    /// The line, counted from 1. 0 if the error concerns the whole file.
    pub line: usize,
    /// The column, counted from 1.
    pub column: usize,
    /// What is wrong, in one sentence.
    pub what: String,
}

impl fmt::Display for BadInput {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.line == 0 {
            return write!(f, "{}: {}", self.file, self.what);
        }
        write!(f, "{}:{}:{}: {}", self.file, self.line, self.column, self.what)
    }
}

impl std::error::Error for BadInput {}

impl BadInput {
    /// An error that concerns the whole file.
    #[must_use]
    pub fn about(file: &str, what: impl Into<String>) -> Self {
        Self { file: file.to_owned(), line: 0, column: 0, what: what.into() }
    }

    #[must_use]
    pub fn of_toml(file: &str, text: &str, error: &toml::de::Error) -> Self {
        let offset = error.span().map_or(0, |span| span.start);
        Self::at(file, text, offset, error.message().replace('\n', " "))
    }

    fn at(file: &str, text: &str, offset: usize, what: String) -> Self {
        let before = text.get(..offset).unwrap_or(text);
        let line = before.matches('\n').count() + 1;
        let column = before.chars().rev().take_while(|letter| *letter != '\n').count() + 1;
        Self { file: file.to_owned(), line, column, what }
    }
}

/// An error in a value of a file.
#[derive(Debug, thiserror::Error)]
#[error("{path}: {what:?}")]
pub(in crate::scenario) struct Wrong {
    /// Keys and indexes, such as `event.3.for`. Empty for the whole file.
    path: String,
    what: What,
}

#[derive(Debug)]
enum What {
    Sentence(String),
    /// Why the value could not be parsed. The parser does not know the key.
    Invalid(String),
    MissingKey(&'static str),
    UnknownKey {
        key: String,
        expected: String,
    },
}

impl Wrong {
    pub(in crate::scenario) fn at(path: &str, sentence: impl Into<String>) -> Self {
        Self { path: path.to_owned(), what: What::Sentence(sentence.into()) }
    }

    pub(super) fn unknown_key(key: &str, expected: &[&str]) -> Self {
        let expected = expected.iter().sorted().dedup().join(", ");
        Self { path: String::new(), what: What::UnknownKey { key: key.to_owned(), expected } }
    }

    /// The same error, seen from the table or the list that has the value at `step`.
    pub(in crate::scenario) fn within(self, step: &str) -> Self {
        Self { path: format!("{step}.{}", self.path), ..self }
    }

    /// Finds the value in the `text` of `file`. If the file leaves the value out, the error is at
    /// the table that would have it.
    pub(in crate::scenario) fn locate(self, file: &str, text: &str) -> BadInput {
        let root =
            DeValue::Table(DeTable::parse(text).map(Spanned::into_inner).unwrap_or_default());
        let (mut around, mut last, mut key, mut offset) = (&root, &root, "", 0);
        for step in self.path.split('.') {
            let item = step.parse().ok().and_then(|index: usize| last.get(index));
            // The fields of a variant are beside its name, so a key is in the innermost table.
            let Some(value) = item.or_else(|| around.get(step)) else { continue };
            (last, offset) = (value.get_ref(), value.span().start);
            key = if item.is_some() { key } else { step };
            around = if last.is_table() { last } else { around };
        }
        let table = match around.get("fault").and_then(|fault| fault.get_ref().as_str()) {
            Some(fault) => format!("the fault `{fault}`"),
            None if key.is_empty() => "the file".to_owned(),
            None => format!("`[{key}]`"),
        };
        let what = match self.what {
            What::Sentence(sentence) => sentence,
            What::Invalid(why) => format!("`{key}`: {why}"),
            What::MissingKey(key) => format!("{table} needs `{key}`"),
            What::UnknownKey { key, expected } => {
                let entry = around.as_table().and_then(|table| table.get_key_value(key.as_str()));
                offset = entry.map_or(offset, |(key, _)| key.span().start);
                format!("unknown key `{key}` in {table}; expected one of {expected}")
            }
        };
        BadInput::at(file, text, offset, what)
    }
}

impl serde::de::Error for Wrong {
    fn custom<T: fmt::Display>(why: T) -> Self {
        Self { path: String::new(), what: What::Invalid(why.to_string()) }
    }

    fn missing_field(key: &'static str) -> Self {
        Self { path: String::new(), what: What::MissingKey(key) }
    }
}
