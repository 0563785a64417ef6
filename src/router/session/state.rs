//! Session state as reported by the server.
//!
//! `extension/routed_session.c` sends the reports as `ParameterStatus` messages.

use std::collections::BTreeMap;

use pg_replica_protocol::ids::{Epoch, Lsn};

use crate::message::{self, Message, server};

/// The name prefix that distinguishes the extension's reports from ordinary parameters.
pub(super) const REPORT: &[u8] = b"pg_replica.";

/// Identifies one run of a server, from startup to shutdown. Backends from an earlier run can no
/// longer commit anything.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ServerStart {
    /// An identifier that the server generates at startup.
    pub id: u64,
    /// The epoch for which the server held a lease at login time, or zero if the server had no
    /// lease.
    pub epoch: Epoch,
}

/// The state of the backend that is serving a session.
#[derive(Clone, Debug, Default)]
pub struct SessionState {
    /// The random key that identifies this session in commit markers.
    pub key: u64,
    /// The server instance that the backend belongs to, or `None` if the server has not reported
    /// it.
    pub start: Option<ServerStart>,
    /// The session's role and database OIDs. A commit lookup matches only markers with the same
    /// OIDs.
    pub(super) identity: u64,
    /// The extension's `COMMANDS_VERSION`.
    pub(super) commands_version: u64,
    /// The number of requests the server has completed. The login is treated as the first request.
    pub(super) answered: u64,
    /// A lower bound on the server's current WAL position.
    pub(super) lsn: Lsn,
    /// The session's settings, hex-encoded and opaque to the router.
    pub(super) settings: Vec<u8>,
    /// The reason why the session is pinned, such as "has temporary tables". Empty if the session
    /// can move.
    pub(super) pin: String,
    /// The parameters that PostgreSQL reports to every client.
    parameters: BTreeMap<Vec<u8>, Vec<u8>>,
}

/// The information that a server sends between authentication and its first `ReadyForQuery`.
#[derive(Clone, Debug, Default)]
pub struct Greeting {
    /// The initial state of the new backend.
    pub state: SessionState,
    /// The process ID and secret from `BackendKeyData`, needed to cancel a query.
    pub cancel_key: [u8; 8],
}

impl Greeting {
    /// Parses the server's startup messages for a session that logged in with `key`.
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

    /// Whether the server is the primary for `epoch`.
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
    /// Updates the state from a `ParameterStatus` message.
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

    /// Appends a `ParameterStatus` message for each parameter whose value differs from `known`.
    pub(super) fn put_parameters(&self, known: &Self, to_client: &mut Vec<u8>) {
        for (name, value) in &self.parameters {
            if known.parameters.get(name) != Some(value) {
                message::put(to_client, server::PARAMETER, &[name, b"\0", value, b"\0"]);
            }
        }
    }
}
