//! Derives the runtime, network, storage and guard configuration from a [`Config`].

use std::collections::BTreeMap;
use std::path::PathBuf;

use pg_replica_host::guard::GuardPlan;
use pg_replica_node::net::Identity;
use pg_replica_node::runtime::{Addresses, NodeConfig};
use pg_replica_protocol::control::{Member, MemberNames, MemberTags, Settings};
use pg_replica_protocol::ids::StoreId;

use super::{Config, SettingsConfig};

impl Config {
    /// Builds the runtime configuration. There are no initial members when joining an existing
    /// cluster.
    #[must_use]
    pub fn node_config(&self) -> NodeConfig {
        let members = self.members.iter().map(|(node, member)| {
            let member = Member {
                name: member.name.clone(),
                kind: member.kind,
                address: member.peers.to_string(),
                postgres: member.postgres.as_ref().map(ToString::to_string).unwrap_or_default(),
                priority: member.priority,
                no_failover: member.no_failover,
                tags: MemberTags { no_vote: member.no_vote, ..MemberTags::default() },
                store_id: StoreId::default(),
                zone: None,
            };
            (*node, member)
        });
        let addresses = self.members.iter().map(|(node, member)| {
            let postgres = member.postgres.as_ref().map(ToString::to_string).unwrap_or_default();
            (*node, Addresses { node: member.peers.to_string(), postgres })
        });
        NodeConfig {
            initial_members: if self.join { BTreeMap::new() } else { members.collect() },
            zone: self.zone.clone(),
            addresses: addresses.collect(),
            settings: self.initial_settings(),
            adopts: self.adopt,
            waits_for_first_standby: self.wait_for_first_standby,
            raft_heartbeat_ms: self.raft.heartbeat_ms,
            raft_election_ms: (self.raft.election_min_ms, self.raft.election_max_ms),
            ..NodeConfig::joining(self.member, &self.cluster)
        }
    }

    /// The cluster settings used at bootstrap.
    fn initial_settings(&self) -> Settings {
        let SettingsConfig { mode, allow_single_copy, max_lag_bytes, wait_for_all, hba, timing } =
            self.settings.clone();
        let longest_lease_ms = timing.lease_ms;
        let parameters = self.postgres.parameters.clone();
        Settings {
            mode,
            allow_single_copy,
            max_lag_bytes,
            wait_for_all,
            timing,
            longest_lease_ms,
            parameters,
            hba,
            ..Settings::default()
        }
    }

    /// Returns the member names from the configuration file. These names are used until the control
    /// state is available.
    #[must_use]
    pub fn names(&self) -> MemberNames {
        let named = self.members.iter().filter_map(|(node, it)| Some((*node, it.name.clone()?)));
        MemberNames(named.collect())
    }

    /// How this member identifies itself to the others.
    #[must_use]
    pub fn identity(&self) -> Identity {
        Identity { node: self.member, cluster: self.cluster.clone() }
    }

    /// The directory of the Raft store.
    #[must_use]
    pub fn store_dir(&self) -> PathBuf {
        self.state_dir.join("raft")
    }

    /// The directory for PostgreSQL's sockets and server log, and for retained WAL.
    #[must_use]
    pub fn home_dir(&self) -> PathBuf {
        self.state_dir.join("home")
    }

    /// The socket that the guard listens on.
    #[must_use]
    pub fn guard_socket(&self) -> PathBuf {
        self.state_dir.join("guard.sock")
    }

    /// The guard's configuration, or `None` on a witness, which does not run PostgreSQL.
    #[must_use]
    pub fn guard_plan(&self) -> Option<GuardPlan> {
        Some(GuardPlan {
            socket: self.guard_socket(),
            data: self.postgres.data_dir.clone()?,
            watchdog: self.guard.watchdog.clone(),
            with_node: false,
        })
    }
}
