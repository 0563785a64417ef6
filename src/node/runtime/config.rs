//! The settings that a node is started with.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pg_replica_protocol::control::{Grant, Member, Release, Settings};
use pg_replica_protocol::ids::{NodeId, SystemId};
use pg_replica_protocol::rules::Rules;
use serde::{Deserialize, Serialize};

/// The default number of Raft log entries between snapshots. Each entry holds one small command.
pub const SNAPSHOT_EVERY: u64 = 500;
/// The default interval between Raft heartbeats, in milliseconds.
pub const RAFT_HEARTBEAT_MS: u64 = 100;
/// The default minimum and maximum Raft election timeouts, in milliseconds.
pub const RAFT_ELECTION_MS: (u64, u64) = (350, 400);

/// A member's addresses, as listed in a configuration file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Addresses {
    /// The address on which the node accepts connections from other members.
    pub node: String,
    /// The PostgreSQL address; empty for a witness.
    pub postgres: String,
}

/// Local settings, which stay fixed while the node runs.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// This member's ID.
    pub node: NodeId,
    /// The cluster name, which must match the one in the Raft store.
    pub cluster: String,
    /// This host's failure domain, such as a data center.
    pub zone: Option<String>,
    /// The initial members of a new cluster, including this member. Their store IDs and zones are
    /// not filled in. The map is empty if this node is joining an existing cluster.
    pub initial_members: BTreeMap<NodeId, Member>,
    /// The addresses in the configuration file, used as a fallback when a member does not respond
    /// at its recorded address.
    pub addresses: BTreeMap<NodeId, Addresses>,
    /// The initial settings for a new cluster. After bootstrap, the settings in the control state
    /// apply instead.
    pub settings: Settings,
    /// The existing database to adopt during bootstrap. If `None`, a new database is created.
    pub adopts: Option<SystemId>,
    /// Whether clients must wait for the first standby after a database is adopted. This applies
    /// only in quorum-sync mode.
    pub waits_for_first_standby: bool,
    /// The initial access grants for a restored cluster, or `None` to use the defaults.
    pub grants: Option<BTreeMap<String, Grant>>,
    /// If the cluster was restored from a backup, this lists the members that had been removed from
    /// the original cluster. Their IDs cannot be reused.
    pub removed_members: BTreeSet<NodeId>,
    /// Whether this member was restored from a backup. Normally the voter with the lowest ID
    /// initializes Raft, but that voter may be a witness. A restored member therefore initializes
    /// Raft regardless of its ID.
    pub is_restored: bool,
    /// The interval between Raft heartbeats, in milliseconds.
    pub raft_heartbeat_ms: u64,
    /// The minimum and maximum Raft election timeouts, in milliseconds.
    pub raft_election_ms: (u64, u64),
    /// The number of Raft log entries between snapshots.
    pub raft_snapshot_every: u64,
    /// The release of this binary. Only the simulator overrides it.
    pub release: Release,
    /// The safety rules in effect. Only the simulator ever disables a rule.
    pub rules: Rules,
}

impl NodeConfig {
    /// Returns the configuration for joining an existing cluster, with default timeouts.
    #[must_use]
    pub fn joining(node: NodeId, cluster: &str) -> Self {
        Self {
            node,
            cluster: cluster.into(),
            zone: None,
            initial_members: BTreeMap::new(),
            addresses: BTreeMap::new(),
            settings: Settings::default(),
            adopts: None,
            waits_for_first_standby: false,
            grants: None,
            removed_members: BTreeSet::new(),
            is_restored: false,
            raft_heartbeat_ms: RAFT_HEARTBEAT_MS,
            raft_election_ms: RAFT_ELECTION_MS,
            raft_snapshot_every: SNAPSHOT_EVERY,
            release: Release::THIS,
            rules: Rules::ALL_KEPT,
        }
    }

    /// The longest Raft election timeout.
    pub(super) fn election_timeout(&self) -> Duration {
        Duration::from_millis(self.raft_election_ms.1)
    }

    /// The shortest Raft election timeout.
    pub(super) fn shortest_election_timeout(&self) -> Duration {
        Duration::from_millis(self.raft_election_ms.0).max(self.election_timeout() * 3 / 4)
    }

    /// The longest round trip at which Raft works reliably, which is 300 ms by default. The leader
    /// sends a heartbeat only after the response to the previous one, so the round trip must be
    /// comfortably shorter than the election timeout.
    pub(super) fn round_trip_limit(&self) -> Duration {
        self.shortest_election_timeout() * 6 / 7
    }

    /// How long to wait for the response to a member's heartbeat. A lease renewal takes up to
    /// three round trips: one to the leader, and up to two for the leader to ask a quorum.
    pub(super) fn heartbeat_timeout(&self) -> Duration {
        self.round_trip_limit() * 3
    }
}
