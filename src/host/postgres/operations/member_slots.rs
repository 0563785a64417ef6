//! Maintaining the replication slots that retain WAL for the other members.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use pg_replica_protocol::ids::{Lsn, NodeId};
use pg_replica_protocol::postgres::PostgresError;

use crate::postgres::configuration::names::slot_name;
use crate::postgres::files::transient;
use crate::postgres::process::session::{LOCAL_TIMEOUT, Session};
use crate::postgres::replication::slots;

use super::ManagedServer;
use super::upstream_link::UpstreamLink;

/// Creates, advances and drops the members' slots, on the primary and on standbys.
pub(super) struct MemberSlots {
    server: Arc<ManagedServer>,
    upstream: Arc<UpstreamLink>,
    /// Logical subscribers must not get ahead of these members. The set is updated by each
    /// maintenance run.
    active_slots: Mutex<BTreeSet<NodeId>>,
}

impl MemberSlots {
    pub(super) fn new(server: Arc<ManagedServer>, upstream: Arc<UpstreamLink>) -> Self {
        Self { server, upstream, active_slots: Mutex::default() }
    }

    pub(super) async fn maintain(
        &self,
        client: &Session,
        members: &BTreeSet<NodeId>,
        cascaded: &BTreeMap<NodeId, Lsn>,
    ) -> Result<(), PostgresError> {
        const IN_RECOVERY: &str = "select pg_is_in_recovery()";
        let present = slots::read(client).await?;
        let in_recovery = client.row(IN_RECOVERY, LOCAL_TIMEOUT).await?.is_true(0);
        let waited_for = if self.server.instance().has_failover_slots().map_err(transient)? {
            self.slots_that_subscribers_wait_for(&present, members, in_recovery)
        } else {
            String::new()
        };
        if self.server.settings().subscribers_wait_for != waited_for {
            self.server.change_settings(|settings| settings.subscribers_wait_for = waited_for)?;
        }
        let changes = if in_recovery {
            let settings = self.server.settings().clone();
            // A standby without an upstream will soon get one or become primary.
            let Some(address) = settings.upstream() else { return Ok(()) };
            let of_upstream = slots::read(&*self.upstream.session(address).await?).await;
            // If a catalog is locked, the next login falls back to another database.
            let of_upstream = of_upstream.inspect_err(|_| self.upstream.close_session())?;
            let upstream = self.upstream.member_at(address);
            let needed = slots::needed_wal(&of_upstream, upstream);
            let restart_point = slots::restart_point(client).await?;
            slots::changes_on_standby(&present, members, &needed, restart_point)
        } else {
            let mut changes = slots::changes_on_primary(&present, members);
            changes.extend(slots::advances_of_cascaded(&present, cascaded));
            changes
        };
        let mut failed = None;
        for change in changes {
            // If one change fails, the others are still made.
            failed = slots::apply(client, change).await.err().or(failed);
        }
        failed.map_or(Ok(()), |error| Err(error.into()))
    }

    /// On a primary, returns the slots for standbys that are streaming now or were streaming at the
    /// previous call. Recently disconnected standbys are included because they may have detached
    /// for an election, and subscribers must not get ahead of them.
    ///
    /// On a standby, returns the slots for the members that could start streaming immediately if
    /// this standby were promoted.
    fn slots_that_subscribers_wait_for(
        &self,
        present: &slots::Slots,
        members: &BTreeSet<NodeId>,
        in_recovery: bool,
    ) -> String {
        let active = if in_recovery {
            let settings = self.server.settings().clone();
            let upstream = settings.upstream().and_then(|at| self.upstream.member_at(at));
            let others = members.iter().filter(|node| Some(**node) != upstream);
            others.filter(|node| present.contains_key(node)).copied().collect()
        } else {
            slots::active(present)
        };
        let before = std::mem::replace(&mut *self.active_slots.lock(), active.clone());
        let before = if in_recovery { BTreeSet::new() } else { before };
        let names = active.union(&before).map(|node| slot_name(*node));
        names.collect::<Vec<_>>().join(",")
    }
}
