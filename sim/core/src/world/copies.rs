//! Cloned hosts, which boot from a snapshot of a member's disks at an address unknown to the
//! cluster.

use std::sync::{Arc, Mutex};

use pg_replica_node::runtime::Observer;
use pg_replica_protocol::control::{Applied, Command};
use pg_replica_protocol::ha::{Action, Core, Event};
use pg_replica_protocol::ids::{Moment, NodeId};

use crate::env::clock::true_now;
use crate::env::host::{Host, ProcessKind};
use crate::record::trace::{LineKind, Trace};
use crate::streams::lock;

use super::cluster::{MemberHost, World};

/// The hosts of copies have numbers from here on.
const FIRST_COPY: u64 = 1_000;

impl World {
    /// Copies the disks of a member's host as they are now, and boots the copy. Returns the number
    /// of the new host.
    pub(super) fn boot_copy(&self, node: NodeId) -> Option<NodeId> {
        let original = self.member(node)?;
        let number = NodeId(FIRST_COPY + lock(&self.copies).len() as u64);
        let host = Host::of_member(number, node, &self.streams);
        let (server, guard) = self.equip(&host);
        host.disk().restore(original.host.disk().snapshot());
        host.disk().host_crash();
        original.server.snapshot().into_iter().for_each(|data| server.restore(data));
        let copy = MemberHost { host, server, guard, runs_schedule: false, ..original };
        copy.host.start(ProcessKind::Guard);
        drop(copy.host.spawn_on(ProcessKind::Guard, copy.guard.serve()));
        copy.host.start(ProcessKind::Node);
        let observer = Arc::new(CopyObserver { node, trace: self.trace.clone() });
        drop(copy.host.spawn_on(ProcessKind::Node, self.node_of(copy.clone(), observer)));
        lock(&self.copies).insert(number, copy);
        Some(number)
    }

    /// Switches a copy off for good.
    pub(super) fn stop_copy(&self, number: NodeId) {
        let copy = lock(&self.copies).get_mut(&number).map(|copy| {
            copy.destroyed = true;
            copy.clone()
        });
        let Some(copy) = copy else { return };
        copy.server.power_loss();
        self.lose_connections(number);
        copy.host.crash();
    }
}

/// Writes a copy's log to the trace. A copy's state says nothing about its member, so the
/// oracle hears only of its PostgreSQL.
struct CopyObserver {
    node: NodeId,
    trace: Arc<Mutex<Trace>>,
}

impl std::fmt::Debug for CopyObserver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "CopyObserver({})", self.node)
    }
}

impl Observer for CopyObserver {
    fn stepped(&self, _now: Moment, _event: &Event, actions: &[Action], _core: &Core) {
        let has_line = |action: &&Action| {
            matches!(
                action,
                Action::Log(_)
                    | Action::Warn(_)
                    | Action::AnnounceRole { .. }
                    | Action::Postgres { .. }
            )
        };
        for action in actions.iter().filter(has_line) {
            let text = format_args!("its copy: {action}");
            lock(&self.trace).push(true_now(), Some(self.node), LineKind::Event, text);
        }
    }

    fn applied(&self, _index: u64, _command: &Command, _applied: &Applied) {}

    fn installed(&self, _index: u64) {}
}
