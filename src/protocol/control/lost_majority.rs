//! A recovery: the remaining members go on after an operator has declared a majority lost.
//!
//! Raft cannot decide that, because it has no majority. So one member computes the first control
//! state of a new Raft group here, and the others fetch it (`runtime::force_quorum`). Every member
//! gets a new store ID, so the old group and the new one cannot talk to each other (I8).

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::ids::{Epoch, NodeId, StoreId, Term, UnixTime};
use crate::rules::Rules;

use super::command::{EndReason, list};
use super::history::ClusterEvent;
use super::settings::Mode;
use super::state::{ControlState, ElectedPrimary, MemberKind, RequestOutcome};

/// I2: the lost members may have begun epochs that no remaining one knows. The next epoch is so far
/// ahead that it uses none of their timeline numbers. Each skipped number costs one small file.
const SKIPPED_EPOCHS: u64 = 100;
/// The same for the versions of the control state, by which routers and the event log tell what is
/// newer, and for the entries of the Raft log.
const VERSIONS_PER_FORCED_QUORUM: u64 = 1 << 32;
/// The same for Raft's terms.
const TERMS_PER_FORCED_QUORUM: u64 = 1_000_000;

/// The last recovery of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForcedQuorum {
    /// How many there have been, this one included.
    pub count: u64,
    /// A random number. Two parts of a cluster that were recovered separately differ in it.
    pub id: u64,
    /// The election after this epoch is the first one of the remaining members.
    pub epoch: Epoch,
    /// The members that this recovery or an earlier one declared lost, with their nodes' addresses.
    pub lost: BTreeMap<NodeId, String>,
}

impl ForcedQuorum {
    /// The Raft term with which the new group begins.
    #[must_use]
    pub fn first_term(&self) -> Term {
        Term(self.count * TERMS_PER_FORCED_QUORUM)
    }
}

impl ControlState {
    /// How often a majority was declared lost.
    #[must_use]
    pub fn forced_quorums(&self) -> u64 {
        self.forced_quorum.as_ref().map_or(0, |forced| forced.count)
    }

    /// Whether no primary was elected since a recovery.
    #[must_use]
    pub fn is_recovering(&self) -> bool {
        self.forced_quorum.as_ref().is_some_and(|forced| forced.epoch == self.elected.epoch)
    }

    /// The first control state of the members that are not `lost`. `by` is who requested it.
    #[must_use]
    pub fn recovered(
        &self,
        lost: &BTreeSet<NodeId>,
        (by, at): (&str, UnixTime),
        mut random: impl FnMut() -> u64,
        rules: Rules,
    ) -> Self {
        let mut next = self.clone();
        let count = self.forced_quorums() + 1;
        // It is one lower until the end, like that of any state to which a command is applied.
        next.version = count * VERSIONS_PER_FORCED_QUORUM - 1;
        next.give_up_primary();
        let id = random();
        let skipped = if rules.skip_epochs_of_lost_members() { SKIPPED_EPOCHS } else { 0 };
        let epoch = Epoch(self.elected.epoch.0 + skipped);
        let mut addresses =
            self.forced_quorum.as_ref().map(|it| it.lost.clone()).unwrap_or_default();
        for (node, member) in self.members.iter().filter(|(node, _)| lost.contains(node)) {
            addresses.insert(*node, member.address.clone());
            next.forget_member(*node, &format!("{node} was declared lost"));
        }
        next.forced_quorum = Some(ForcedQuorum { count, id, epoch, lost: addresses });
        let end_reason = Some(EndReason::MajorityLost);
        next.elected = ElectedPrimary { epoch, end_reason, ..ElectedPrimary::default() };
        // The member with the most WAL has to be electable.
        for member in next.members.values_mut() {
            member.store_id = StoreId(random());
            member.no_failover = false;
            member.tags.no_vote = false;
            member.tags.delay_seconds = 0;
        }
        next.join_order.sort_by_key(|node| self.members[node].kind == MemberKind::Witness);
        let mut what = format!("{by} requested: recover without {}", list(lost));
        if next.settings.mode == Mode::QuorumSync && next.joined_candidates().count() < 2 {
            next.settings.mode = Mode::Async;
            next.quorum_sync_after_copy = true;
            next.settings.version += 1;
            what += "; the mode is async until a standby has a copy";
        }
        let lost = lost.iter().map(ToString::to_string).collect();
        next.note(ClusterEvent::QuorumForced { lost, by: by.to_owned() }, what);
        next.complete_entries_after(self.last_event(), at, rules);
        next.version += 1;
        next
    }

    /// Ends the epoch, and forgets what the next election would need of the lost members.
    fn give_up_primary(&mut self) {
        if let Some(switchover) = self.switchover.take() {
            let why = "a majority of the members was declared lost".into();
            self.record_outcome(switchover.id, RequestOutcome::Unknown(why));
        }
        if let Some(upgrade) = self.upgrade.take() {
            let why = "a majority was declared lost, and the others keep the old version".into();
            self.record_outcome(upgrade.id, RequestOutcome::Unknown(why));
        }
        // It is refused if the epoch has ended already.
        let _ = self.end_epoch(self.elected.epoch, &EndReason::MajorityLost, 0);
        self.scheduled_switchover = None;
        self.sync.configs.clear();
        self.sync.version += 1;
    }

    /// What a lost member may know of the first state after a recovery. Its host may be in other
    /// hands by now, so it gets nothing that could be a secret.
    #[must_use]
    pub fn for_lost_member(&self) -> Self {
        let mut told = self.clone();
        told.version = self.forced_quorums() * VERSIONS_PER_FORCED_QUORUM - 1;
        told.grants.retain(|_, grant| grant.token_hash.is_none());
        told.settings.parameters.clear();
        told.settings.hba.clear();
        told.settings.backup.clear();
        told.requests.clear();
        told.history.clear();
        told
    }
}
