//! I5: decides whether the local PostgreSQL server may still accept writes. If not, the server is
//! killed immediately, even if an operation is in progress.
//!
//! The decision is based on the last observation, regardless of its age. Suppose that n1 was last
//! seen as a writable primary, and that its observations and heartbeats then both start to time
//! out. Waiting for a fresh observation would leave n1 writable while n2 is being promoted, so we
//! assume the worst. The guard enforces the same lease in case the node itself fails.

use std::time::Duration;

use crate::ids::{Epoch, NodeId, SystemId};
use crate::postgres::StopMode;

use crate::ha::action::Operation;
use crate::ha::agent::Agent;
use crate::ha::context::Context;

/// Why PostgreSQL must no longer accept writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
pub enum FenceReason {
    /// The server was promoted in a different epoch. The first field is the server's epoch, and the
    /// second is the cluster's current epoch.
    #[display("it was the primary of epoch {}, but the current epoch is {}", _0.0, _1.0)]
    OtherEpoch(Epoch, Epoch),
    /// The epoch has ended, and no successor has been elected yet.
    #[display("epoch {} has ended", _0.0)]
    EpochEnded(Epoch),
    /// Another member was elected.
    #[display("{_0} is the elected primary for epoch {}", _1.0)]
    OtherPrimary(NodeId, Epoch),
    /// The lease is about to expire, and the remaining time is needed to stop the server.
    #[display("its lease expires in {} ms and was not renewed", _0.as_millis())]
    LeaseEnds(Duration),
    /// The lease has expired. The field says how long ago it expired.
    #[display("its lease expired {} ms ago and was not renewed", _0.as_millis())]
    LeaseEnded(Duration),
    /// The node holds no lease for this epoch.
    #[display("it has no lease for epoch {}", _0.0)]
    NoLease(Epoch),
}

impl Agent {
    /// Returns why PostgreSQL must be killed now, or `None` if no fencing is needed.
    pub(crate) fn must_fence(&self, cx: &Context) -> Option<FenceReason> {
        if !cx.rules.node_fences() {
            return None;
        }
        let epoch = self.writable_epoch(cx)?;
        let lease_end = self.lease.filter(|lease| lease.epoch == epoch).map(|lease| lease.until);
        Some(match (cx.control.elected.primary, lease_end) {
            _ if epoch != cx.epoch() => FenceReason::OtherEpoch(epoch, cx.epoch()),
            (None, _) => FenceReason::EpochEnded(epoch),
            (Some(primary), _) if primary != cx.me => FenceReason::OtherPrimary(primary, epoch),
            _ if self.has_lease(cx) || !cx.rules.require_lease_to_write() => return None,
            (_, Some(end)) if cx.now < end => FenceReason::LeaseEnds(end.since(cx.now)),
            (_, Some(end)) => FenceReason::LeaseEnded(cx.now.since(end)),
            (_, None) => FenceReason::NoLease(epoch),
        })
    }

    /// Returns the epoch in which PostgreSQL is writable or is about to become writable. Returns
    /// `None` if the server is not writable, or is already being killed.
    pub(crate) fn writable_epoch(&self, cx: &Context) -> Option<Epoch> {
        if self.operation() == Some(&Operation::Stop(StopMode::Immediate)) {
            return None;
        }
        if let Some(promotion) = self.instructions.promotion {
            return Some(promotion.epoch);
        }
        let seen = self.postgres.last()?;
        let writes = seen.may_write() && !self.is_of_other_cluster(cx);
        writes.then(|| seen.promoting.or_else(|| self.newest_epoch()).unwrap_or_default())
    }

    /// Whether the data directory belongs to another cluster. We never use such a directory. If a
    /// server is running on it, we leave that server alone.
    ///
    /// The control state records the cluster's system identifier at the first promotion, or at
    /// bootstrap if an existing database is adopted. A database created by this cluster's own
    /// `initdb` is ours even if its identifier differs. Such a database is left over from a failed
    /// bootstrap, and may be replaced.
    pub(crate) fn is_of_other_cluster(&self, cx: &Context) -> bool {
        let Some(seen) = self.postgres.last() else { return false };
        let control = &cx.control;
        if control.is_former_version(seen.system_id) {
            return false;
        }
        if seen.damage().is_some() {
            return seen.system_id != Some(SystemId::default()) && self.has_other_system_id(cx);
        }
        let is_own = seen.system_id == control.system_id || control.has_created(seen.created_by);
        seen.system_id.is_some() && !is_own
    }

    /// Whether the data directory's system identifier differs from the cluster's.
    pub(crate) fn has_other_system_id(&self, cx: &Context) -> bool {
        let own = self.postgres.last().and_then(|seen| seen.system_id);
        own.zip(cx.control.system_id).is_some_and(|(own, of_cluster)| own != of_cluster)
            && cx.rules.discount_former_version()
    }
}
