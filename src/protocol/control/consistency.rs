//! Consistency checks for the control state. These invariants must hold after any sequence of
//! commands. They are checked only with the `sim` feature. A simulation then fails as soon as a
//! command breaks an invariant, instead of later when symptoms appear.

use crate::ids::Epoch;
use crate::rules::Rules;

use super::outage::Writes;
use super::state::{ControlState, ElectedPrimary, RequestOutcome};
use super::sync_configs::SyncConfig;

impl ControlState {
    /// Panics if the fields contradict each other. The check is skipped for mutants, because their
    /// purpose is to test the simulator's own invariant checks.
    pub(super) fn assert_consistent(&self, rules: Rules) {
        if !rules.are_all_kept() || self.cluster.is_empty() {
            return;
        }
        let is_member = |node| self.members.contains_key(node);
        assert_eq!(self.join_order.len(), self.members.len());
        assert!(self.join_order.iter().chain(self.known_wal.keys()).all(is_member));
        assert!(!self.removed_members.iter().any(is_member), "I6: a removed member has reappeared");

        let ElectedPrimary { epoch, primary, last_primary, ref end_reason, .. } = self.elected;
        if let Some(primary) = primary {
            assert!(last_primary == Some(primary) && end_reason.is_none());
            assert!(self.keeps_data(primary), "the primary is not a data member");
            let target = self.sync.setting().expect("an election sets the synchronous standbys");
            assert!(target.epoch == epoch && !target.standbys.contains(&primary));
        } else {
            assert_eq!(end_reason.is_some(), epoch > Epoch::default());
            assert!(self.cascades.is_empty() && self.writes != Writes::Possible);
        }

        let newest = self.last_timeline().map(|record| record.origin);
        assert_eq!(newest.as_ref(), self.timeline_history.last());
        assert!(newest.is_none_or(|origin| origin.epoch <= epoch && self.system_id.is_some()));
        assert!(self.sync.configs.is_sorted_by_key(SyncConfig::epoch));
        assert!(self.sync.sets().all(|it| it.standbys.len() >= it.confirmations as usize));
        assert!(
            self.settings.longest_lease_ms >= self.lease_ms(),
            "L4: longest_lease_ms is shorter than the current lease"
        );
        if let Some(upgrade) = &self.upgrade {
            assert_eq!(primary.is_none(), self.elected.shut_down_at.is_some());
            assert_eq!(self.outcome_of(upgrade.id), Some(&RequestOutcome::Pending), "I10");
            assert!(self.switchover.is_none());
        }
        if let Some(switchover) = &self.switchover {
            assert!(switchover.from <= epoch);
            assert_eq!(self.outcome_of(switchover.id), Some(&RequestOutcome::Pending), "I10");
        }
    }
}
