//! Grants and enforces lease promises, which let a primary renew its lease while there is no Raft
//! leader.
//!
//! While a promised lease is valid, this member delays two kinds of log entry: voter changes, and
//! elections that assume the lease has expired. For example, suppose n1 is the primary and obtains
//! promises from itself and n2. Electing n3 requires a majority, which must include n1 or n2, so
//! the election cannot commit while n1's lease is still valid. The rule itself is implemented in
//! [`PromisedLeases`](pg_replica_protocol::ha::PromisedLeases).
//!
//! I4: without a Raft leader, the control state cannot record how much WAL the primary has written.
//! Each voter therefore saves the primary's WAL position in its own store, and reports it to the
//! next leader.

use std::collections::BTreeSet;
use std::time::Duration;

use openraft_rt::{AsyncRuntime, WatchReceiver, WatchSender};
use pg_replica_protocol::control::Command;
use pg_replica_protocol::ha::{DecisiveEntry, LeasePromise};
use pg_replica_protocol::ids::{Epoch, Moment, NodeId, WalPosition};

use crate::env::Clock;
use crate::runtime::NodeEnv;

use super::handle::RaftHandle;
use super::types::{Entry, Membership, Payload};

/// The minimum delay between saves of the primary's WAL position. Saving more often could keep the
/// disk busy and delay Raft votes.
const SAVE_PAUSE: Duration = Duration::from_millis(400);

/// A guard that marks a voter change as pending. Drop it once the change is in this member's Raft
/// log or has definitely failed.
pub(super) struct VoterChange<E: NodeEnv>(RaftHandle<E>);

impl<E: NodeEnv> Drop for VoterChange<E> {
    fn drop(&mut self) {
        self.0.0.promised.lock().end_voter_change();
    }
}

impl<E: NodeEnv> RaftHandle<E> {
    /// Promises `primary` a lease for `epoch`. `position` is the end of the primary's WAL. Returns
    /// `None` if this member is not allowed to make the promise.
    #[must_use]
    pub fn promise_lease(
        &self,
        primary: NodeId,
        epoch: Epoch,
        position: Option<WalPosition>,
    ) -> Option<LeasePromise> {
        if !self.has_recovered_log() {
            // A rolled-back store could be missing the entry that ended this epoch.
            return None;
        }
        let mut promised = self.0.promised.lock();
        // Read the Raft log before the control state. In the opposite order, an entry applied
        // between the two reads could be missed entirely.
        let voters = self.certain_voters(epoch)?;
        let control = self.control();
        let is_current = control.elected.epoch == epoch && control.elected.primary == Some(primary);
        if !is_current && self.0.config.rules.renew_only_current_primary() {
            return None;
        }
        self.0.primary_position.send_if_greater(position);
        let lease_ms = control.lease_ms();
        let over_at = self.0.clock.now() + control.settings.timing.lease_wait(lease_ms);
        let promise = LeasePromise { voter: self.0.config.node, epoch, lease_ms, voters };
        promised.promise(epoch, over_at).then_some(promise)
    }

    /// Returns the current voters, or `None` if a promise would be unsafe. Promises are unsafe
    /// during a voter change. They are also unsafe if the log contains an unapplied entry that ends
    /// `epoch`. Other members may already have acted on that entry.
    fn certain_voters(&self, epoch: Epoch) -> Option<BTreeSet<NodeId>> {
        let metrics = self.0.raft.metrics();
        let (applied, membership) = {
            let metrics = metrics.borrow_watched();
            (metrics.last_applied, metrics.membership_config.clone())
        };
        let forbids_promises = |entry: &Entry| match &entry.payload {
            Payload::Blank => false,
            Payload::Membership(_) => true,
            Payload::Normal(entry) => {
                matches!(
                    entry.command,
                    Command::EndEpoch { epoch: ended, .. } | Command::StepDown { epoch: ended, .. }
                        if ended >= epoch
                )
            }
        };
        if *membership.log_id() > applied || self.0.store.has_after(applied, forbids_promises) {
            return None;
        }
        let [voters] = &membership.membership().get_joint_config()[..] else { return None };
        Some(voters.iter().copied().map(NodeId).collect())
    }

    /// Returns the primary's latest WAL position, taken from its lease promise requests.
    #[must_use]
    pub fn primary_position(&self) -> Option<WalPosition> {
        *self.0.primary_position.borrow_watched()
    }

    /// Persists the primary's WAL position in the background, so that promises never wait for the
    /// disk.
    pub async fn save_primary_positions(self) {
        let mut positions = self.0.primary_position.subscribe();
        while self.0.config.rules.save_primary_position() && positions.changed().await.is_ok() {
            let control = self.control();
            let saved = self.0.store.primary_position().max(control.recorded_position);
            let newest = self.primary_position();
            if let Some(position) = newest.filter(|it| control.must_record_position(*it, saved)) {
                if let Err(why) = self.0.store.save_primary_position(position).await {
                    let node = self.0.config.node;
                    tracing::warn!(
                        member = %node,
                        "could not save the primary's WAL position in the Raft store: {why}"
                    );
                }
                E::Rt::sleep(SAVE_PAUSE).await;
            }
        }
    }

    /// Determines whether an entry may have to wait for a promised lease to expire. A new Raft
    /// leader may resend entries that are already in the log, and those never have to wait.
    pub(super) fn decisive(&self, entry: &Entry) -> Option<DecisiveEntry> {
        let decisive = match &entry.payload {
            Payload::Blank => None,
            Payload::Normal(entry) => DecisiveEntry::of(&entry.command),
            Payload::Membership(new) => self.changes_voters(new).then_some(DecisiveEntry::Voters),
        };
        let decisive = decisive?;
        if self.0.store.has(entry.log_id) { None } else { Some(decisive) }
    }

    /// Whether `new` has different voters from the current membership.
    pub(super) fn changes_voters(&self, new: &Membership) -> bool {
        new.get_joint_config() != self.membership().get_joint_config()
    }

    /// Returns the latest membership in the log, whether or not it is committed.
    fn membership(&self) -> Membership {
        let metrics = self.0.raft.metrics();
        let purged = || metrics.borrow_watched().membership_config.membership().clone();
        self.0.store.newest_membership().unwrap_or_else(purged)
    }

    /// Waits until these entries can be appended without breaking a promise. The caller must hold
    /// the returned guards until the entries are in the log.
    pub(super) async fn await_promised(
        &self,
        entries: impl IntoIterator<Item = DecisiveEntry>,
    ) -> Vec<VoterChange<E>> {
        let mut changes = Vec::new();
        let mut admitted_at = Moment::default();
        for entry in entries {
            admitted_at =
                admitted_at.max(self.0.promised.lock().receive(entry, self.0.config.rules));
            if entry == DecisiveEntry::Voters {
                changes.push(VoterChange(self.clone()));
            }
        }
        if self.0.clock.now() < admitted_at {
            self.0.clock.sleep_until(admitted_at).await;
        }
        changes
    }
}
