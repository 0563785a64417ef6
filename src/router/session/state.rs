//! What a server has reported about a session.
//!
//! `extension/routed_session.c` writes the reports.

use std::collections::BTreeMap;

use pg_replica_protocol::ids::{Epoch, Lsn};

use crate::message::{self, Message, server};

/// What the names of the extension's reports begin with.
pub(super) const REPORT: &[u8] = b"pg_replica.";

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
    /// `None` until the server has reported it.
    pub start: Option<ServerStart>,
    /// The OIDs of its role and its database. Commit markers count only for the same ones.
    pub(super) identity: u64,
    /// The extension's `COMMANDS_VERSION`.
    pub(super) commands_version: u64,
    /// How many requests the server has answered. The login is the first.
    pub(super) answered: u64,
    /// A position that the WAL has reached.
    pub(super) lsn: Lsn,
    /// The settings, in hexadecimal digits that only the extension reads.
    pub(super) settings: Vec<u8>,
    /// Why the session cannot move, such as "has temporary tables"; empty if it can.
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
        greeting.state.key = key;
        greeting.state.answered = 1;
        for message in message::messages(messages) {
            if message.kind() == server::PARAMETER {
                greeting.state.note(message);
            } else if message.kind() == server::BACKEND_KEY {
                greeting.cancel_key = message.body().try_into().unwrap_or_default();
            }
        }
        greeting
    }

    /// Whether the server is the primary of this epoch.
    #[must_use]
    pub fn is_of_primary(&self, epoch: Epoch) -> bool {
        let is_standby = self.state.parameters.get(&b"in_hot_standby"[..]);
        is_standby.is_none_or(|value| value != b"on")
            && self.state.start.is_none_or(|start| start.epoch == epoch)
    }

    #[cfg(any(fuzzing, test))]
    pub(crate) fn for_test(id: u64) -> Self {
        let mut greeting = Self::parse(id, b"");
        greeting.state.start = Some(ServerStart { id, epoch: Epoch(1) });
        greeting
    }
}

impl SessionState {
    /// Takes a `ParameterStatus`.
    pub(super) fn note(&mut self, message: Message<'_>) {
        let name = message.text(0);
        let value = message.text(1);
        let text = String::from_utf8_lossy(value);
        let mut numbers = text.split(' ').map(|it| u64::from_str_radix(it, 16).unwrap_or_default());
        let mut number = || numbers.next().unwrap_or_default();
        match name.strip_prefix(REPORT) {
            None => drop(self.parameters.insert(name.to_vec(), value.to_vec())),
            Some(b"server") => {
                self.start = Some(ServerStart { id: number(), epoch: Epoch(number()) });
                self.identity = number();
                self.commands_version = number();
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
