//! Decides when a server that must not accept writes is killed.
//!
//! A primary without a lease is *fenced*: the extension makes its clients wait (I5), without any
//! help from the node. That step can be undone, because the sessions simply continue once the lease
//! is renewed. A kill cannot be undone, so the agent kills the server only if its epoch has ended,
//! or if it has had no lease for `unresponsive_ms` (I15). It then does so immediately, even if an
//! operation is in progress. The guard enforces the second limit in case the node itself fails.
//!
//! The decision is based on the last observation, regardless of its age. Suppose that n1 was last
//! seen as a primary, and that its observations then start to time out. Waiting for a fresh one
//! could leave n1's clients waiting forever after n2 has been promoted, so we assume the worst.

use std::time::Duration;

use crate::ids::{Epoch, NodeId, SystemId};
use crate::postgres::{Process, StopMode};

use crate::ha::action::Operation;
use crate::ha::agent::Agent;
use crate::ha::context::Context;

/// Why a primary's server is killed.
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
    /// The lease has expired. The field says how long ago it expired.
    #[display("its lease expired {} s ago and was not renewed", _0.as_secs())]
    LeaseEnded(Duration),
    /// The node holds no lease for this epoch.
    #[display("it has no lease for epoch {}", _0.0)]
    NoLease(Epoch),
}

impl Agent {
    /// Returns why PostgreSQL must be killed now, or `None` if it may keep running.
    pub(crate) fn must_fence(&self, cx: &Context) -> Option<FenceReason> {
        if !cx.rules.node_kills_former_primary() {
            return None;
        }
        let epoch = self.writable_epoch(cx)?;
        match cx.control.elected.primary {
            _ if epoch != cx.epoch() => Some(FenceReason::OtherEpoch(epoch, cx.epoch())),
            None => Some(FenceReason::EpochEnded(epoch)),
            Some(primary) if primary != cx.me => Some(FenceReason::OtherPrimary(primary, epoch)),
            Some(_) if self.has_lease(cx) => None,
            Some(_) => self.overdue_lease(epoch, cx),
        }
    }

    /// Returns the reason once the elected primary has waited long enough for a lease.
    fn overdue_lease(&self, epoch: Epoch, cx: &Context) -> Option<FenceReason> {
        let limit = if cx.rules.wait_for_lease_renewal() {
            cx.timing().unresponsive()
        } else {
            Duration::ZERO
        };
        if let Some(lease) = self.lease.filter(|lease| lease.epoch == epoch) {
            let lapse = cx.now.since(lease.until);
            return (lapse >= limit).then_some(FenceReason::LeaseEnded(lapse));
        }
        // The node and the guard have both restarted. Only the extension can report a server as up,
        // so any other server may have been started without it.
        let is_fenced = self.postgres.is(Process::Up);
        let is_overdue = cx.now.since(self.epoch_since) >= limit;
        (is_overdue || !is_fenced).then_some(FenceReason::NoLease(epoch))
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
