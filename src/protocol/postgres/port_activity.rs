//! What a server has heard through its PostgreSQL port (`extension/port_activity.c`).

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Evidence of whether other hosts can reach a server. A primary whose port falls silent sends TCP
/// keepalive probes to its clients, so an idle client counts for as long as it is reachable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortActivity {
    /// Time since another member or a remote client last logged in, or answered a probe.
    pub silent_ms: u64,
    /// Whether any remote client has a session. A client on a member's host is not remote.
    pub has_remote_clients: bool,
}

impl PortActivity {
    /// `silent_ms` as a `Duration`.
    #[must_use]
    pub fn silence(self) -> Duration {
        Duration::from_millis(self.silent_ms)
    }

    /// How long the connected clients have not answered. This is zero if there are none, because
    /// silence then proves nothing.
    #[must_use]
    pub fn silence_of_clients(self) -> Duration {
        if self.has_remote_clients { self.silence() } else { Duration::ZERO }
    }
}
