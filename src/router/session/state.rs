//! What a session consists of: what its server has reported, and its prepared statements.
//!
//! `extension/routed_session.c` writes the reports.

use std::collections::BTreeMap;

use pg_replica_protocol::ids::{Epoch, Lsn};

use crate::message::{self, Message, client, server};

/// What the names of the extension's reports begin with.
pub(super) const REPORT: &[u8] = b"pg_replica.";

/// A session with more bytes of prepared statements is pinned.
pub(super) const STATEMENT_BYTES_MAX: usize = 16 << 20;

/// One start of a server. A session of an earlier start can commit nothing any more.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ServerStart {
    /// A number that the server chooses at each start.
    pub id: u64,
    /// The epoch of its lease at the login; zero without a lease.
    pub epoch: Epoch,
}

/// A session on one server.
#[derive(Clone, Debug, Default)]
pub struct SessionState {
    /// The random number by which the commit markers name the session.
    pub key: u64,
    /// `None` if the server lacks the extension.
    pub start: Option<ServerStart>,
    /// How many requests the server has answered. The login is the first.
    pub(super) answered: u64,
    /// A position that the WAL has reached.
    pub(super) lsn: Lsn,
    /// The settings, in hexadecimal digits that only the extension reads.
    pub(super) settings: Vec<u8>,
    /// Why the session cannot move, such as "has used LISTEN"; empty if it can.
    pub(super) pin: String,
    /// The parameters that PostgreSQL reports to every client.
    parameters: BTreeMap<Vec<u8>, Vec<u8>>,
}

/// What a server says between the password and its first `ReadyForQuery`.
#[derive(Clone, Debug, Default)]
pub struct Greeting {
    /// The new session.
    pub state: SessionState,
    /// With this key, the server cancels a request.
    pub cancel_key: [u8; 8],
}

impl Greeting {
    /// Reads these messages, for a session that has logged in with this key.
    #[must_use]
    pub fn parse(key: u64, messages: &[u8]) -> Self {
        let mut greeting = Self::default();
        (greeting.state.key, greeting.state.answered) = (key, 1);
        for message in message::messages(messages) {
            if message.kind() == server::PARAMETER {
                greeting.state.note(message);
            } else if message.kind() == server::BACKEND_KEY {
                greeting.cancel_key = message.body().try_into().unwrap_or_default();
            }
        }
        greeting
    }

    /// Whether the server is the primary of this epoch. Without the extension, only standbys are
    /// recognised.
    #[must_use]
    pub fn is_of_primary(&self, epoch: Epoch) -> bool {
        let is_standby = self.state.parameters.get(&b"in_hot_standby"[..]);
        is_standby.is_none_or(|value| value != b"on")
            && self.state.start.is_none_or(|start| start.epoch == epoch)
    }

    #[cfg(any(fuzzing, test))]
    pub(crate) fn of_test(id: u64) -> Self {
        let mut greeting = Self::parse(id, b"");
        greeting.state.start = Some(ServerStart { id, epoch: Epoch(1) });
        greeting
    }
}

impl SessionState {
    /// Takes a `ParameterStatus`.
    pub(super) fn note(&mut self, message: Message<'_>) {
        let (name, value) = (message.text(0), message.text(1));
        let text = String::from_utf8_lossy(value);
        let mut numbers = text.split(' ').map(|it| u64::from_str_radix(it, 16).unwrap_or_default());
        let mut number = || numbers.next().unwrap_or_default();
        match name.strip_prefix(REPORT) {
            None => drop(self.parameters.insert(name.to_vec(), value.to_vec())),
            Some(b"server") => {
                self.start = Some(ServerStart { id: number(), epoch: Epoch(number()) });
            }
            Some(b"lsn") => self.lsn = self.lsn.max(Lsn(number())),
            Some(b"settings") => self.settings = value.to_vec(),
            Some(b"pinned") => self.pin = text.to_string(),
            Some(_) => {}
        }
    }

    /// Appends the parameters that differ from what the client knows.
    pub(super) fn put_parameters(&self, known: &Self, to_client: &mut Vec<u8>) {
        for (name, value) in &self.parameters {
            if known.parameters.get(name) != Some(value) {
                message::put(to_client, server::PARAMETER, &[name, b"\0", value, b"\0"]);
            }
        }
    }
}

/// What a message does to the prepared statements.
#[derive(Debug)]
pub(super) enum Change {
    /// With the `Parse` message.
    Prepare(Vec<u8>),
    /// The client has learned the types of a statement's parameters, and may send values in their
    /// binary form. The next server must not infer others.
    Describe {
        name: Vec<u8>,
        types: Vec<u8>,
    },
    /// With the statement's name.
    Remove(Vec<u8>),
    RemoveAll,
    /// From now on, the same bytes may mean another statement.
    Syntax,
    /// It has closed a portal.
    Nothing,
}

impl Change {
    /// How much memory it needs.
    pub(super) fn bytes(&self) -> usize {
        size_of::<Self>()
            + match self {
                Self::Prepare(bytes) | Self::Remove(bytes) => bytes.len(),
                Self::Describe { name, types } => name.len() + types.len(),
                Self::RemoveAll | Self::Syntax | Self::Nothing => 0,
            }
    }
}

/// The `Parse` message of each prepared statement, by its name. The unnamed one is among them.
#[derive(Debug, Default)]
pub(super) struct Statements {
    by_name: BTreeMap<Vec<u8>, Vec<u8>>,
    bytes: usize,
    /// Why they cannot be prepared again.
    pub(super) pin: Option<&'static str>,
}

impl Statements {
    pub(super) fn apply(&mut self, change: Change) {
        let replaced = match change {
            Change::Prepare(parse) if self.bytes + parse.len() > STATEMENT_BYTES_MAX => {
                let pin = Some("has over 16 MiB of prepared statements");
                *self = Self { pin, ..Self::default() };
                None
            }
            Change::Prepare(parse) => {
                self.bytes += parse.len();
                self.by_name.insert(Message(&parse).text(0).to_vec(), parse)
            }
            Change::Describe { name, types } => {
                let Some(parse) = self.by_name.get(&name) else { return };
                let (text, mut typed) = (Message(parse).text(1), Vec::new());
                message::put(&mut typed, client::PARSE, &[&name, b"\0", text, b"\0", &types]);
                return self.apply(Change::Prepare(typed));
            }
            Change::Remove(name) => self.by_name.remove(&name),
            Change::RemoveAll => {
                let unnamed = self.by_name.remove(&b""[..]);
                *self = Self::default();
                return self.apply(unnamed.map_or(Change::Nothing, Change::Prepare));
            }
            Change::Syntax if self.by_name.keys().any(|name| !name.is_empty()) => {
                self.pin = Some("has changed how its prepared statements are read");
                None
            }
            Change::Syntax | Change::Nothing => None,
        };
        self.bytes -= replaced.map_or(0, |parse| parse.len());
    }

    pub(super) fn parse_messages(&self) -> impl Iterator<Item = &Vec<u8>> {
        self.by_name.values()
    }
}
