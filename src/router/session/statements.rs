//! Tracks a session's prepared statements, so that `extension/statement_shapes.c` can restore them
//! after a move.

use std::collections::BTreeMap;
use std::io::Write;

use crate::message::{self, client};

/// A session is pinned once its prepared statements exceed this total size.
pub(super) const STATEMENT_BYTES_MAX: usize = 16 << 20;
/// PostgreSQL truncates statement names to this length.
const NAME_BYTES_MAX: usize = 63;

/// A message's effect on the session's prepared statements.
#[derive(Debug)]
pub(super) enum Change {
    /// Creates or replaces the statement with the given name.
    Prepare(Vec<u8>, Statement),
    Remove(Vec<u8>),
    RemoveAllNamed,
    /// The message closed a portal, which does not affect any statement.
    Nothing,
}

#[derive(Debug)]
pub(super) struct Statement {
    pub(super) text: Vec<u8>,
    /// The statement's parameters and result columns, hex-encoded and opaque to the router.
    pub(super) shape: Vec<u8>,
}

/// A session's prepared statements, keyed by name. The unnamed statement is stored under the empty
/// string.
#[derive(Debug, Default)]
pub(super) struct Statements {
    by_name: BTreeMap<Vec<u8>, Statement>,
    bytes: usize,
    /// The reason why the statements cannot be restored, if any.
    pub(super) pin: Option<&'static str>,
}

impl Statement {
    fn bytes(&self) -> usize {
        NAME_BYTES_MAX + self.text.len() + self.shape.len()
    }
}

impl Change {
    /// Estimates the memory used by this change.
    pub(super) fn bytes(&self) -> usize {
        size_of::<Self>()
            + match self {
                Self::Prepare(name, statement) => name.len() + statement.bytes(),
                Self::Remove(name) => name.len(),
                Self::RemoveAllNamed | Self::Nothing => 0,
            }
    }
}

impl Statements {
    pub(super) fn apply(&mut self, change: Change) {
        let key = |name: &[u8]| name[..name.len().min(NAME_BYTES_MAX)].to_vec();
        let replaced = match change {
            Change::Prepare(_, new) if self.bytes + new.bytes() > STATEMENT_BYTES_MAX => {
                let pin = Some("has over 16 MiB of prepared statements");
                *self = Self { pin, ..Self::default() };
                None
            }
            Change::Prepare(name, new) => {
                self.bytes += new.bytes();
                self.by_name.insert(key(&name), new)
            }
            Change::Remove(name) => self.by_name.remove(&key(&name)),
            Change::RemoveAllNamed => {
                self.by_name.retain(|name, _| name.is_empty());
                self.bytes = self.by_name.values().map(Statement::bytes).sum();
                self.pin = None;
                None
            }
            Change::Nothing => None,
        };
        self.bytes -= replaced.map_or(0, |old| old.bytes());
    }

    /// Appends the `Parse` messages that recreate the statements on a new server.
    ///
    /// Each statement is encoded in an SQL comment for the extension to decode, and is not checked
    /// until its first use. A statement that refers to a dropped table therefore cannot make the
    /// whole move fail.
    pub(super) fn put(&self, to_server: &mut Vec<u8>) {
        for (name, Statement { text, shape }) in &self.by_name {
            let mut comment = [b"-- pg_replica restores ", &shape[..]].concat();
            text.iter().for_each(|byte| drop(write!(comment, "{byte:02x}")));
            message::put(to_server, client::PARSE, &[name, b"\0", &comment, &[0; 3]]);
        }
    }
}
