//! The configuration of a node.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pg_replica_protocol::control::{Grant, Member, Release, Settings};
use pg_replica_protocol::ids::{NodeId, SystemId};
use pg_replica_protocol::rules::Rules;
use serde::{Deserialize, Serialize};

/// The usual number of Raft log entries between two snapshots. Each entry contains one small
/// command.
pub const SNAPSHOT_EVERY: u64 = 500;
/// The usual interval between two heartbeats of the Raft leader, in milliseconds.
pub const RAFT_HEARTBEAT_MS: u64 = 100;
/// The usual shortest and longest Raft election timeout, in milliseconds.
pub const RAFT_ELECTION_MS: (u64, u64) = (350, 400);

/// Where a configuration file says that a member is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Addresses {
    /// The address of its node.
    pub node: String,
    /// The address of its PostgreSQL; empty for a witness.
    pub postgres: String,
}

/// A node's configuration.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// This member.
    pub node: NodeId,
    /// The cluster's name.
    pub cluster: String,
    /// Where this host is, such as a data centre.
    pub zone: Option<String>,
    /// The first members of a new cluster, including this one. Empty for a node that joins a
    /// cluster. Their store IDs and zones are not known yet.
    pub initial_members: BTreeMap<NodeId, Member>,
    /// The addresses in the configuration file. A member that does not answer at its recorded
    /// address is looked for there.
    pub addresses: BTreeMap<NodeId, Addresses>,
    /// The first settings of a new cluster. After that, the settings in the control state apply.
    pub settings: Settings,
    /// The existing database that a new cluster takes over; `None` to create one.
    pub adopts: Option<SystemId>,
    /// Whether clients wait for the first copy of that database, in quorum-sync mode.
    pub waits_for_first_standby: bool,
    /// The first rights of a restored cluster; `None` for those of a new one.
    pub grants: Option<BTreeMap<String, Grant>>,
    /// The members that a restored cluster had removed. Their numbers stay unusable.
    pub removed_members: BTreeSet<NodeId>,
    /// Whether this member has restored a backup. It then initialises Raft whatever its number,
    /// because the members with lower numbers may be witnesses.
    pub is_restored: bool,
    /// The interval between two heartbeats of the Raft leader, in milliseconds.
    pub raft_heartbeat_ms: u64,
    /// The shortest and the longest Raft election timeout, in milliseconds.
    pub raft_election_ms: (u64, u64),
    /// The number of Raft log entries between two snapshots.
    pub raft_snapshot_every: u64,
    /// The program: this one, except in a simulation.
    pub release: Release,
    /// The rules in force: all of them, except in a simulation.
    pub rules: Rules,
}

impl NodeConfig {
    /// A node that joins a cluster, with the usual timing.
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
}
