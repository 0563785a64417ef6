//! Configuration errors. Each message states where a value was set, what is wrong, and how to fix
//! it.

use std::fmt;

/// Where a value was set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConfigSource {
    /// A position in the configuration file.
    Line {
        /// The path as given by the user.
        file: String,
        /// One-based line number.
        line: usize,
        /// One-based column number.
        column: usize,
    },
    /// The file as a whole, for example when a key is missing.
    File(String),
    /// An environment variable.
    Variable(String),
    /// The `--set` option for this key.
    Flag(String),
    /// The command line, for errors that do not concern a particular key.
    CommandLine,
}

impl fmt::Display for ConfigSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Line { file, line, column } => write!(f, "{file}:{line}:{column}"),
            Self::File(file) => f.write_str(file),
            Self::Variable(name) => write!(f, "environment variable {}", shortened(name)),
            Self::Flag(key) => write!(f, "--set {}", shortened(key)),
            Self::CommandLine => f.write_str("command line"),
        }
    }
}

/// An error in the configuration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{set_at}: {what}")]
pub struct ConfigError {
    /// Where the invalid value was set, or where the missing one belongs.
    pub set_at: ConfigSource,
    /// What is wrong and what to do, in one line.
    pub what: String,
}

impl ConfigError {
    /// Builds an error located at `set_at`.
    #[must_use]
    pub fn at(set_at: ConfigSource, what: impl Into<String>) -> Self {
        Self { set_at, what: what.into() }
    }
}

/// Maximum number of characters of user input to quote in an error.
const QUOTED_MAX: usize = 60;

/// Quotes user input for an error message, escaping line breaks and truncating long text.
pub(crate) fn quoted(text: &str) -> String {
    format!("`{}`", shortened(text))
}

fn shortened(text: &str) -> String {
    let mut shown: String = text.chars().take(QUOTED_MAX).flat_map(char::escape_debug).collect();
    if text.chars().count() > QUOTED_MAX {
        shown.push('…');
    }
    shown
}
