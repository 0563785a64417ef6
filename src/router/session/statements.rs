//! The prepared statements of a session. `extension/statement_shapes.c` restores them.

use std::collections::BTreeMap;
use std::io::Write;

use crate::message::{self, client};

/// A session with more bytes of prepared statements is pinned.
pub(super) const STATEMENT_BYTES_MAX: usize = 16 << 20;
/// PostgreSQL ignores the rest of a name.
const NAME_BYTES_MAX: usize = 63;

/// What a message does to the prepared statements.
#[derive(Debug)]
pub(super) enum Change {
    /// With the statement's name.
    Prepare(Vec<u8>, Statement),
    Remove(Vec<u8>),
    RemoveAllNamed,
    /// It has closed a portal.
    Nothing,
}

#[derive(Debug)]
pub(super) struct Statement {
    pub(super) text: Vec<u8>,
    /// Its parameters and columns, in hexadecimal digits that only the extension reads.
    pub(super) shape: Vec<u8>,
}

/// The prepared statements by their names. The unnamed one is among them.
#[derive(Debug, Default)]
pub(super) struct Statements {
    by_name: BTreeMap<Vec<u8>, Statement>,
    bytes: usize,
    /// Why they cannot be restored.
    pub(super) pin: Option<&'static str>,
}

impl Statement {
    fn bytes(&self) -> usize {
        NAME_BYTES_MAX + self.text.len() + self.shape.len()
    }
}

impl Change {
    /// How much memory it needs.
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

    /// Appends the messages that restore them.
    pub(super) fn put(&self, to_server: &mut Vec<u8>) {
        for (name, Statement { text, shape }) in &self.by_name {
            let mut comment = [b"-- pg_replica restores ", &shape[..]].concat();
            text.iter().for_each(|byte| drop(write!(comment, "{byte:02x}")));
            message::put(to_server, client::PARSE, &[name, b"\0", &comment, &[0; 3]]);
        }
    }
}
