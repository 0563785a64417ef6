//! Uses the facts reported to the oracle to detect and count rare states.
//!
//! Other rare states, such as a cascaded lease renewal or an installed snapshot, are counted by the
//! simulated world itself.

use std::collections::BTreeMap;

use pg_replica_protocol::control::{Applied, ControlState};
use pg_replica_protocol::ha::RaftView;
use pg_replica_protocol::ids::{Epoch, NodeId};

use crate::record::facts::Fact;
use crate::record::sometimes::{RareState, Reached};

/// What has to be remembered to recognize rare states.
#[derive(Debug, Default)]
pub(super) struct RareStates {
    pub(super) reached: Reached,
    /// The servers that run as primary, with their epochs.
    running_primaries: BTreeMap<NodeId, Epoch>,
    /// The last epoch in which each server became primary.
    last_epochs: BTreeMap<NodeId, Epoch>,
    primary: Option<NodeId>,
    led_by_primary: bool,
}

impl RareStates {
    pub(super) fn fact(&mut self, fact: &Fact) {
        match fact {
            Fact::BecamePrimary { server, epoch, .. } => {
                if self.running_primaries.keys().any(|other| other != server) {
                    self.reached.mark(RareState::PromotionBeforeOldPrimaryStopped);
                }
                let last = self.last_epochs.insert(*server, *epoch);
                if last == Some(*epoch) {
                    self.reached.mark(RareState::PrimaryRestartedInItsEpoch);
                } else if last.map(Epoch::next) == Some(*epoch) {
                    self.reached.mark(RareState::PrimaryElectedAgain);
                }
                self.running_primaries.insert(*server, *epoch);
            }
            Fact::ProcessEnded { server, .. } => {
                self.running_primaries.remove(server);
            }
            Fact::WaitedForLease { .. } => self.reached.mark(RareState::SessionWaitedForLease),
            Fact::Acknowledged(_)
            | Fact::Read { .. }
            | Fact::DirectoryReplaced { .. }
            | Fact::TimelineCreated { .. }
            | Fact::Attached { .. } => {}
        }
    }

    pub(super) fn control_changed(&mut self, before: &ControlState, after: &ControlState) {
        self.primary = after.elected.primary;
        let ended = !before.has_no_primary() && after.has_no_primary();
        if ended && before.sync.is_joint() {
            self.reached.mark(RareState::FailoverDuringSyncStandbyChange);
        }
        if ended && before.sync.single_copy() == before.elected.primary {
            self.reached.mark(RareState::SingleCopyDeposed);
        }
        if before.sync.single_copy().is_some() && after.sync.single_copy().is_none() {
            self.reached.mark(RareState::SingleCopyEnded);
        }
        let same_members = before.members.keys().eq(after.members.keys());
        if before.has_no_primary() && before.has_had_primary() && !same_members {
            self.reached.mark(RareState::MembershipChangeDuringFailover);
        }
        let elected = after.elected.epoch > before.elected.epoch;
        if elected && before.has_had_primary() && before.current_timeline().is_none() {
            self.reached.mark(RareState::ElectedButNeverPromoted);
        }
        if elected && after.accepts_data_loss(before.elected.epoch) {
            self.reached.mark(RareState::ForcedFailover);
        }
        let promoted = after.current_timeline().is_some() && before.current_timeline().is_none();
        if promoted && before.switchover.as_ref().is_some_and(is_switchover) {
            self.reached.mark(RareState::SwitchoverCompleted);
        }
    }

    pub(super) fn raft(&mut self, node: NodeId, view: &RaftView) {
        if !view.leads {
            return;
        }
        let led_by_primary = self.primary == Some(node);
        if self.led_by_primary && !led_by_primary {
            self.reached.mark(RareState::RaftLeaderMovedOffPrimary);
        }
        self.led_by_primary = led_by_primary;
    }

    pub(super) fn applied(&mut self, applied: &Applied) {
        if matches!(applied, Applied::Repeated(_)) {
            self.reached.mark(RareState::RepeatedRequestRecognized);
        }
    }
}

fn is_switchover(switchover: &pg_replica_protocol::control::PendingSwitchover) -> bool {
    switchover.kind == pg_replica_protocol::control::SwitchoverKind::Planned
}
