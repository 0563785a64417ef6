//! Forced quorum: the surviving members continue after an operator has declared the majority lost.
//!
//! Without a majority, this change cannot go through Raft. Instead, one member uses this module to
//! compute the initial control state for a new Raft group. The other survivors then fetch that
//! state (`runtime::force_quorum`). Every survivor gets a new store ID, so the old and new groups
//! cannot talk to each other (I8).

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::ids::{Epoch, NodeId, StoreId, Term, UnixTime};
use crate::rules::Rules;

use super::command::{EndReason, list};
use super::history::ClusterEvent;
use super::outage::{Accuracy, Downtime};
use super::settings::Mode;
use super::state::{ControlState, ElectedPrimary, MemberKind, RequestOutcome};

/// I2: the lost members may have started epochs that the survivors never saw. A forced quorum skips
/// this many epochs, so that the corresponding timeline IDs are not reused. Each skipped ID costs
/// one small file.
const SKIPPED_EPOCHS: u64 = 100;
/// A forced quorum also advances the control state version and the Raft log index by a large step.
/// This is necessary because routers and the event log compare versions to determine which state is
/// newer.
const VERSIONS_PER_FORCED_QUORUM: u64 = 1 << 32;
/// A forced quorum advances the Raft term beyond any term that the lost members may have reached.
const TERMS_PER_FORCED_QUORUM: u64 = 1_000_000;

/// The cluster's most recent forced quorum.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForcedQuorum {
    /// Number of times that a quorum has been forced, including this one.
    pub count: u64,
    /// A random identifier. If a quorum is forced on both sides of a network partition, the two
    /// groups get different identifiers.
    pub id: u64,
    /// The epoch that precedes the survivors' first election.
    pub epoch: Epoch,
    /// All members that have ever been declared lost, with their peer addresses.
    pub lost: BTreeMap<NodeId, String>,
}

impl ForcedQuorum {
    /// The first Raft term of the new group.
    #[must_use]
    pub fn first_term(&self) -> Term {
        Term(self.count * TERMS_PER_FORCED_QUORUM)
    }
}

impl ControlState {
    /// Number of times that a quorum has been forced.
    #[must_use]
    pub fn forced_quorums(&self) -> u64 {
        self.forced_quorum.as_ref().map_or(0, |forced| forced.count)
    }

    /// Whether the first election after a forced quorum is still pending.
    #[must_use]
    pub fn is_forcing_quorum(&self) -> bool {
        self.forced_quorum.as_ref().is_some_and(|forced| forced.epoch == self.elected.epoch)
    }

    /// Computes the initial control state for the surviving members. `by` identifies the operator,
    /// and `down_ms` is how long the outage has lasted so far.
    #[must_use]
    pub fn with_forced_quorum(
        &self,
        lost: &BTreeSet<NodeId>,
        by: &str,
        at: UnixTime,
        down_ms: u64,
        mut random: impl FnMut() -> u64,
        rules: Rules,
    ) -> Self {
        let mut next = self.clone();
        let count = self.forced_quorums() + 1;
        // Subtract one, because the version is incremented at the end of this function.
        next.version = count * VERSIONS_PER_FORCED_QUORUM - 1;
        // The cluster still had a majority when it recorded its latest event.
        let last_event_at = self.history.back().map_or(at, |entry| entry.at);
        next.give_up_primary(down_ms.min(at.0.saturating_sub(last_event_at.0)));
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
        // Clear any tags that could exclude the most advanced member from the election.
        for member in next.members.values_mut() {
            member.store_id = StoreId(random());
            member.no_failover = false;
            member.tags.no_vote = false;
            member.tags.delay_seconds = 0;
        }
        next.join_order.sort_by_key(|node| self.members[node].kind == MemberKind::Witness);
        let mut what = format!("{by} requested: force a quorum without {}", list(lost));
        if next.settings.mode == Mode::QuorumSync && next.joined_candidates().count() < 2 {
            next.settings.mode = Mode::Async;
            next.quorum_sync_after_copy = true;
            next.settings.version += 1;
            what += "; running in async mode until a standby has caught up";
        }
        let lost = lost.iter().map(ToString::to_string).collect();
        next.note(ClusterEvent::QuorumForced { lost, by: by.to_owned() }, what);
        next.complete_entries_after(self.last_event(), at, rules);
        next.version += 1;
        next
    }

    /// Ends the epoch and drops the synchronous sets. Keeping those sets would make the next
    /// election wait for the lost members.
    fn give_up_primary(&mut self, down_ms: u64) {
        // Zero means that all surviving members have restarted since they last saw the primary.
        let accuracy = if down_ms == 0 { Accuracy::AtLeast } else { Accuracy::Measured };
        let down = Downtime { ms: down_ms, accuracy };
        if let Some(switchover) = self.switchover.take() {
            let why = "a majority of the members was declared lost".into();
            self.record_outcome(switchover.id, RequestOutcome::Unknown(why));
        }
        if let Some(upgrade) = self.upgrade.take() {
            let why =
                "a majority was declared lost, so the surviving members stay on the old version"
                    .into();
            self.record_outcome(upgrade.id, RequestOutcome::Unknown(why));
        }
        // This fails harmlessly if the epoch has already ended.
        let _ = self.end_epoch(self.elected.epoch, &EndReason::MajorityLost, down);
        self.scheduled_switchover = None;
        let single_copy = self.sync.single_copy();
        self.sync.configs.clear();
        self.note_single_copy(single_copy);
        self.sync.version += 1;
    }

    /// The state to send to a member that was declared lost. That member's host may no longer be
    /// trustworthy, so anything that could be secret is removed.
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
