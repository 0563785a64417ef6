//! An error in the configuration: where the wrong value was set, what is wrong, and what to do.

use std::fmt;

/// Where a value was set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConfigSource {
    /// A line of a file.
    Line {
        /// The file, as the user named it.
        file: String,
        /// The line, from 1.
        line: usize,
        /// The column, from 1.
        column: usize,
    },
    /// A file, if a value is missing in it.
    File(String),
    /// An environment variable.
    Variable(String),
    /// The option `--set` with this key.
    Flag(String),
    /// The command line, if no single key is wrong.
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
    /// Where the wrong value was set, or where the missing one belongs.
    pub set_at: ConfigSource,
    /// What is wrong and what to do, in one line.
    pub what: String,
}

impl ConfigError {
    /// An error about a value that was set there.
    #[must_use]
    pub fn at(set_at: ConfigSource, what: impl Into<String>) -> Self {
        Self { set_at, what: what.into() }
    }
}

/// How many characters of a user's text an error repeats.
const QUOTED_MAX: usize = 60;

/// A user's text as part of an error: on one line, and shortened if it is long.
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
