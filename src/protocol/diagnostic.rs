//! Human-readable messages, parts of which may be visible only to admins.
//!
//! By default, anyone on the network can read a cluster's status and history. Those pages often
//! explain a failure by quoting PostgreSQL or pgBackRest, whose output may contain a table name, a
//! row or a password. Explanations are therefore passed around as a [`Diagnostic`]:
//!
//! ```
//! # use pg_replica_protocol::{diagnostic, ids::NodeId};
//! let output = String::from("invalid value \"s3cret\"");
//! let why = diagnostic!("{} cannot start PostgreSQL: {}", NodeId(2), output);
//! assert_eq!(why.to_string(), "n2 cannot start PostgreSQL: (hidden)");
//! assert_eq!(why.reveal(), "n2 cannot start PostgreSQL: invalid value \"s3cret\"");
//! ```
//!
//! The defaults are safe: an interpolated string is private unless it is wrapped in
//! [`Diagnostic::public`], and formatting a diagnostic redacts any private text.

use std::{fmt, io, path};

use serde::{Deserialize, Serialize};

use crate::ids::{Epoch, Lsn, NodeId, Timeline};

/// The placeholder shown instead of private text.
pub const HIDDEN: &str = "(hidden)";

/// The intended reader of a message. Only admins see private text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Audience {
    /// Any caller, including anonymous ones.
    Public,
    /// A cluster admin, or anyone who can read a member's log.
    Admin,
}

/// A message that may contain private text. There is deliberately no conversion from `String`.
///
/// The serialized form includes the private text, because it is meant for other members.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Diagnostic(Versions);

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(untagged)]
enum Versions {
    Same(String),
    Different { full: Box<str>, redacted: Box<str> },
}

/// Builds a [`Diagnostic`] from a public template with a `{}` for each argument. The type of an
/// argument determines whether it is private; see [`ToDiagnostic`].
#[macro_export]
macro_rules! diagnostic {
    ($template:literal $(, $argument:expr)* $(,)?) => {{
        // The compiler checks the number of arguments here. Using `concat!` prevents the template
        // from capturing variables with `{variable}`.
        let _ = format_args!(concat!($template) $(, stringify!($argument))*);
        $crate::diagnostic::Diagnostic::from_template(
            $template,
            &[$($crate::diagnostic::ToDiagnostic::to_diagnostic(&$argument)),*],
        )
    }};
}

impl Diagnostic {
    /// Marks text as public. The text must not contain another program's output or a setting's
    /// value.
    pub fn public(text: impl fmt::Display) -> Self {
        Self(Versions::Same(text.to_string()))
    }

    /// Marks text as visible only to admins.
    pub fn private(text: impl fmt::Display) -> Self {
        Self::new(text.to_string(), HIDDEN.to_owned())
    }

    fn new(full: String, redacted: String) -> Self {
        if full == redacted || full.is_empty() {
            return Self(Versions::Same(full));
        }
        Self(Versions::Different { full: full.into(), redacted: redacted.into() })
    }

    /// The implementation of [`diagnostic!`](crate::diagnostic!).
    #[must_use]
    pub fn from_template(template: &'static str, arguments: &[Self]) -> Self {
        let literals = template.split("{}").map(Self::from);
        Self::join(itertools::interleave(literals, arguments.iter().cloned()), "")
    }

    /// Concatenates messages. Any private text remains private in the result.
    pub fn join(parts: impl IntoIterator<Item = Self>, separator: &'static str) -> Self {
        let parts = Vec::from_iter(parts);
        let joined =
            |audience| itertools::join(parts.iter().map(|it| it.text(audience)), separator);
        Self::new(joined(Audience::Admin), joined(Audience::Public))
    }

    /// The text as it may be shown to `audience`.
    #[must_use]
    pub fn text(&self, audience: Audience) -> &str {
        match (&self.0, audience) {
            (Versions::Same(text), _) => text,
            (Versions::Different { full, .. }, Audience::Admin) => full,
            (Versions::Different { redacted, .. }, Audience::Public) => redacted,
        }
    }

    /// Returns the unredacted text. Use this only for the log and for commands that run locally.
    #[must_use]
    pub fn reveal(&self) -> &str {
        self.text(Audience::Admin)
    }
}

/// Redacts any private text.
impl fmt::Display for Diagnostic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.text(Audience::Public))
    }
}

/// Shows the full text, so that test failures can be diagnosed.
impl fmt::Debug for Diagnostic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.reveal().fmt(f)
    }
}

/// A literal is part of the source code, and therefore public.
impl From<&'static str> for Diagnostic {
    fn from(literal: &'static str) -> Self {
        Self::public(literal)
    }
}

/// A value that can be an argument of [`diagnostic!`](crate::diagnostic!).
pub trait ToDiagnostic {
    /// Converts the value to a message in which any private text is marked.
    fn to_diagnostic(&self) -> Diagnostic;
}

impl ToDiagnostic for Diagnostic {
    fn to_diagnostic(&self) -> Diagnostic {
        self.clone()
    }
}

impl<T: ToDiagnostic + ?Sized> ToDiagnostic for &T {
    fn to_diagnostic(&self) -> Diagnostic {
        (**self).to_diagnostic()
    }
}

/// Operating system errors are public, because their messages are fixed strings. Other errors could
/// contain anything, so they are private.
impl ToDiagnostic for io::Error {
    fn to_diagnostic(&self) -> Diagnostic {
        if self.get_ref().is_some() { Diagnostic::private(self) } else { Diagnostic::public(self) }
    }
}

macro_rules! convert_with {
    ($constructor:path: $($type:ty),*) => {$(
        impl ToDiagnostic for $type {
            fn to_diagnostic(&self) -> Diagnostic {
                $constructor(self)
            }
        }
    )*};
}

convert_with!(Diagnostic::private: str, String);
convert_with!(Diagnostic::public: i32, u32, u64, usize);
convert_with!(Diagnostic::public: NodeId, Epoch, Timeline, Lsn, path::Display<'_>);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_private_part_stays_private_when_it_is_nested_and_sent_to_another_member() {
        let inner = diagnostic!("{} says: {}", Diagnostic::public("initdb"), "s3cret {}");
        let outer = diagnostic!("{}: {} ({} attempts)", NodeId(2), inner, 3);
        let sent = serde_json::to_string(&outer).unwrap();
        let received: Diagnostic = serde_json::from_str(&sent).unwrap();
        assert_eq!(received.to_string(), "n2: initdb says: (hidden) (3 attempts)");
        assert_eq!(received.reveal(), "n2: initdb says: s3cret {} (3 attempts)");
    }

    #[test]
    fn only_errors_of_the_operating_system_are_public() {
        assert_eq!(io::Error::other("s3cret").to_diagnostic().to_string(), HIDDEN);
        assert!(io::Error::from_raw_os_error(28).to_diagnostic().to_string().contains("No space"));
    }
}
