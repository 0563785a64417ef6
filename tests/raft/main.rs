//! Tests of Raft as the project uses it: its store, a cluster, and the watch channel.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod cluster;
mod disk;
mod runtime;
mod storage;
mod watch;

use pg_replica_protocol::control::{
    Command, Member, MemberKind, MemberTags, Mode, Release, Settings,
};
use pg_replica_protocol::ids::{NodeId, StoreId};

/// The first command of a cluster with three members.
fn bootstrap_command() -> Command {
    let member = |id: u64| Member {
        name: None,
        kind: MemberKind::Data,
        address: format!("n{id}"),
        postgres: format!("p{id}:5432"),
        store_id: StoreId(id),
        priority: 100,
        no_failover: false,
        tags: MemberTags::default(),
        zone: None,
    };
    Command::Bootstrap {
        cluster: "blue".into(),
        members: (1..=3).map(|id| (NodeId(id), member(id))).collect(),
        settings: Settings { mode: Mode::Async, ..Settings::default() },
        adopts: None,
        waits_for_first_standby: false,
        grants: None,
        removed_members: std::collections::BTreeSet::new(),
        release: Release::THIS,
    }
}
