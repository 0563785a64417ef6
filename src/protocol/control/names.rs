//! Human-readable member names.
//!
//! The protocol identifies members by number, written as `n2`. A member that loses its disk gets a
//! new number (I8) but keeps its name. Names are therefore used only at the node's boundaries, in
//! the log and in HTTP requests and responses.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::address::Address;
use crate::ids::NodeId;

use super::state::{ControlState, Member};

/// Long enough for a DNS label plus the suffix that is added while a member is being replaced.
const NAME_MAX: usize = 80;

/// Why a member cannot be given a name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "each message describes its variant")]
pub enum MemberNameError {
    #[error(
        "{0:?} is not a valid member name; use up to {NAME_MAX} letters, digits, dots, hyphens and \
         underscores, as in db2"
    )]
    Invalid(String),
    #[error("{0:?} looks like a member ID; choose a name like db2")]
    LooksLikeId(String),
    #[error(
        "a member named {0} already exists; choose another name, or run `pg_replica members \
         replace {0}`"
    )]
    Taken(String),
}

/// A name that does not belong to any member.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{name:?} is not a member; the members are {}", members.join(", "))]
pub struct UnknownMemberName {
    name: String,
    members: Vec<String>,
}

/// Validates a member name. A name must not look like a member ID, because commands accept both and
/// the reference would be ambiguous.
pub fn check_name(name: &str) -> Result<(), MemberNameError> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
    let is_word = name.starts_with(|first: char| first.is_ascii_alphanumeric());
    if !is_word || name.len() > NAME_MAX || !name.bytes().all(is_allowed) {
        return Err(MemberNameError::Invalid(name.to_owned()));
    }
    if name.parse::<NodeId>().is_ok() {
        return Err(MemberNameError::LooksLikeId(name.to_owned()));
    }
    Ok(())
}

/// Derives a default name from the member's address. The short host name is preferred, and the
/// fully qualified name is used if the short one is taken. Returns `None` for an IP address.
pub fn default_name(address: &Address, is_taken: impl Fn(&str) -> bool) -> Option<String> {
    if address.is_loopback() {
        return None;
    }
    let host = address.host();
    let short = host.split('.').next().filter(|short| check_name(short).is_ok())?;
    let is_free = |name: &&str| check_name(name).is_ok() && !is_taken(name);
    [short, host].into_iter().find(is_free).map(str::to_owned)
}

/// Rejects invalid and duplicate names.
pub(super) fn check_names(members: &BTreeMap<NodeId, Member>) -> Result<(), MemberNameError> {
    let mut owners = BTreeMap::new();
    for (node, name) in members.iter().filter_map(|(node, it)| Some((node, it.name.as_ref()?))) {
        check_name(name)?;
        if owners.insert(name, node).is_some() {
            return Err(MemberNameError::Taken(name.clone()));
        }
    }
    Ok(())
}

impl ControlState {
    /// Resolves a name to a member ID. An ID such as `n2` or `2` is accepted even if no such member
    /// exists.
    pub fn node_called(&self, name: &str) -> Result<NodeId, UnknownMemberName> {
        let named = self.members.iter().find(|(_, member)| member.name.as_deref() == Some(name));
        if let Some((node, _)) = named {
            return Ok(*node);
        }
        name.parse().map_err(|_| {
            let names = self.names();
            let members = self.members.keys().map(|node| names.of(*node)).collect();
            UnknownMemberName { name: name.to_owned(), members }
        })
    }

    /// The names of all current and former members.
    #[must_use]
    pub fn names(&self) -> MemberNames {
        let present = self.members.iter().filter_map(|(node, it)| Some((*node, it.name.clone()?)));
        MemberNames(self.former_names.clone().into_iter().chain(present).collect())
    }
}

/// Maps member IDs to names. Unnamed members have no entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberNames(pub BTreeMap<NodeId, String>);

impl MemberNames {
    /// Returns the member's name, or an ID such as `n2` if it is unnamed.
    #[must_use]
    pub fn of(&self, node: NodeId) -> String {
        self.0.get(&node).cloned().unwrap_or_else(|| node.to_string())
    }

    /// Prepares a sentence for display by replacing each member ID with the member's name.
    ///
    /// Text in double quotes is left alone, because that is how messages mark user-supplied values:
    /// `n2 is in zone "n2"` becomes `db2 is in zone "n2"`. An ID that is part of a path, an address
    /// or a certificate name is not replaced either.
    ///
    /// Only pass sentences that pg_replica wrote. For a field that holds a member, use
    /// [`Self::of`].
    #[must_use]
    pub fn put_into(&self, sentence: &str) -> String {
        let mut named = String::with_capacity(sentence.len());
        let mut rest = sentence;
        while let Some(quoted) = first_quotation(rest) {
            self.push_with_names(&rest[..quoted.start], &mut named);
            named.push_str(&rest[quoted.start..quoted.end]);
            rest = &rest[quoted.end..];
        }
        self.push_with_names(rest, &mut named);
        named
    }

    fn push_with_names(&self, unquoted: &str, out: &mut String) {
        const BEFORE_WORD: [char; 5] = [' ', '\n', '(', '=', '`'];
        const AFTER_WORD: [char; 8] = [' ', '\n', '\'', '`', ',', ';', ')', '?'];
        for piece in unquoted.split_inclusive(BEFORE_WORD) {
            let digits = piece.strip_prefix('n').unwrap_or_default();
            let rest = digits.trim_start_matches(|letter: char| letter.is_ascii_digit());
            let number = digits[..digits.len() - rest.len()].parse().ok();
            // A dot or colon can be punctuation, but not in `n1.crt` or `n1:7400`.
            let after = rest.trim_start_matches(['.', ':']);
            let is_whole_word = after.is_empty() || after.starts_with(AFTER_WORD);
            match number.and_then(|number| self.0.get(&NodeId(number))) {
                Some(name) if is_whole_word => out.extend([name, rest]),
                Some(_) | None => out.push_str(piece),
            }
        }
    }
}

/// Finds the first double-quoted text, including its quotes. Backslash escapes, which `{:?}`
/// produces, are skipped. An unterminated quote is treated as ordinary text.
fn first_quotation(text: &str) -> Option<Range<usize>> {
    let mut letters = text.char_indices();
    let (start, _) = letters.find(|(_, letter)| *letter == '"')?;
    while let Some((index, letter)) = letters.next() {
        if letter == '"' {
            return Some(start..index + 1);
        }
        if letter == '\\' {
            letters.next();
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_words_become_names() {
        let names = MemberNames([(NodeId(1), "db-0".into()), (NodeId(12), "b".into())].into());
        assert_eq!(
            names.put_into("n1: ANY 1 (n12, n2); n1's `explain n1` node=n1 n12. n1"),
            "db-0: ANY 1 (b, n2); db-0's `explain db-0` node=db-0 b. db-0"
        );
        let unchanged = "n1.main.pg-replica /tls/n1 n1.crt n1:7400 slot_n1 n1x n123 n \u{e9}n1 1";
        assert_eq!(names.put_into(unchanged), unchanged);
    }

    #[test]
    fn quoted_values_are_left_alone() {
        let names = MemberNames([(NodeId(2), "db2".into())].into());
        assert_eq!(names.put_into(r#"n2 is in zone "n2" (n2)"#), r#"db2 is in zone "n2" (db2)"#);
        assert_eq!(names.put_into(r#""a \" n2 \\" n2 " n2 ""#), r#""a \" n2 \\" db2 " n2 ""#);
        assert_eq!(names.put_into(r#"an unterminated " n2"#), r#"an unterminated " db2"#);
    }

    #[test]
    fn the_default_name_is_the_host_name() {
        let name = |address: &str| default_name(&address.parse().unwrap(), |name| name == "db");
        assert_eq!(name("db2.example.org:7400").as_deref(), Some("db2"));
        assert_eq!(name("db.paris:7400").as_deref(), Some("db.paris"));
        for without in ["db:1", "10.0.0.1:1", "[fd00::1]:1", "localhost:1", "n2:1", "n2.paris:1"] {
            assert_eq!(name(without), None, "{without}");
        }
    }
}
