//! I5: whether this member's PostgreSQL may still accept writes. If not, it is stopped at once,
//! whatever else is in progress.
//!
//! The decision uses the last observation, however old: PostgreSQL must not stay writable because
//! it can no longer be observed. The guard enforces the same deadline if the node itself fails.

use std::time::Duration;

use crate::ids::{Epoch, NodeId, SystemId};
use crate::postgres::StopMode;

use crate::ha::action::Operation;
use crate::ha::agent::Agent;
use crate::ha::context::Context;

/// Why a PostgreSQL may no longer accept writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
pub enum FenceReason {
    /// The epoch in which it was promoted is not the current one.
    #[display("it was primary of epoch {}, and the current epoch is {}", _0.0, _1.0)]
    OtherEpoch(Epoch, Epoch),
    /// The cluster has given it up.
    #[display("epoch {} has ended", _0.0)]
    EpochEnded(Epoch),
    /// Another member was elected.
    #[display("{_0} is the elected primary of epoch {}", _1.0)]
    OtherPrimary(NodeId, Epoch),
    /// Only this much of its lease is left, which the stop may need.
    #[display("its lease ends in {} ms and was not renewed", _0.as_millis())]
    LeaseEnds(Duration),
    /// Its lease has been over for this long.
    #[display("its lease ended {} ms ago and was not renewed", _0.as_millis())]
    LeaseEnded(Duration),
    /// The node knows of no lease.
    #[display("it has no lease for epoch {}", _0.0)]
    NoLease(Epoch),
}

impl Agent {
    /// Why PostgreSQL must be stopped now, if it must.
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

    /// The epoch for which PostgreSQL accepts writes, or is about to. `None` if it does not, or is
    /// being stopped immediately.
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

    /// Whether the data directory belongs to another cluster. Such a database is neither used nor
    /// stopped.
    ///
    /// The control state names the cluster's database once a primary was promoted, or since the
    /// cluster was created from an existing database. A database from this cluster's `initdb`
    /// always belongs to the cluster. If a failed first start left it behind, it may be replaced.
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

    /// Whether the data directory and the control state name different databases.
    pub(crate) fn has_other_system_id(&self, cx: &Context) -> bool {
        let own = self.postgres.last().and_then(|seen| seen.system_id);
        own.zip(cx.control.system_id).is_some_and(|(own, of_cluster)| own != of_cluster)
            && cx.rules.discount_former_version()
    }
}
