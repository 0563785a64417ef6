//! I4: unless all commits were synchronous, the new primary may be at most `max_lag_bytes` behind
//! the former one.

use crate::control::ControlState;
use crate::ids::{Epoch, NodeId, WalPosition};
use crate::postgres::TimelineOrigin;
use crate::rules::Rules;

use super::{Election, ElectionBlocker};
use crate::ha::report::Report;

impl Election<'_> {
    /// I14: rejects a candidate that lacks the last commit of a primary that has stepped down. The
    /// former primary can then restart and take over again itself.
    pub(super) fn check_step_down(&self, best: NodeId) -> Result<(), ElectionBlocker> {
        let control = self.control;
        let Some(former) = control.elected.last_primary else { return Ok(()) };
        let is_protected = control.handed_over_lsn().is_some() && control.switchover.is_none();
        if is_protected && former != best && self.may_recover(former) {
            return Err(ElectionBlocker::AwaitingOldPrimary(former));
        }
        Ok(())
    }

    /// Rejects a candidate that is too far behind, unless an operator has accepted the data loss.
    pub(super) fn check_lag(&self, best: NodeId) -> Result<(), ElectionBlocker> {
        let control = self.control;
        let rules = self.rules;
        if control.sync.is_lossless() || self.is_forced() || !rules.enforce_max_lag() {
            return Ok(());
        }
        // These voters may have renewed the lease without involving this leader. If so, the primary
        // may have sent them a later WAL position.
        if let Some(voters) = &self.unheard_majority
            && rules.hear_voters_before_election()
        {
            return Err(ElectionBlocker::UnheardVoters(voters.clone()));
        }
        let last_known = self.primary_position.max(control.recorded_position);
        let max_lag_bytes = control.settings.max_lag_bytes;
        match self.alive.get(best).and_then(|it| excess_lag(control, last_known, it, rules)) {
            Some(behind_bytes) => {
                Err(ElectionBlocker::TooFarBehind { best, behind_bytes, max_lag_bytes })
            }
            None => Ok(()),
        }
    }
}

/// Returns the member's lag behind `last_known` in bytes, or `None` if the lag does not prevent its
/// election.
pub(in crate::ha) fn excess_lag(
    control: &ControlState,
    last_known: Option<WalPosition>,
    report: &Report,
    rules: Rules,
) -> Option<u64> {
    let (last_known, own) = last_known.zip(report.position)?;
    let behind = if rules.measure_lag_on_common_history() {
        bytes_behind(control, last_known, own, report.origin)
    } else {
        last_known.flush_lsn.ahead_of(own.flush_lsn)
    };
    (behind > control.settings.max_lag_bytes && !control.sync.is_lossless()).then_some(behind)
}

/// Returns how many bytes of WAL a member is missing, up to `last_known`. `own` is the member's WAL
/// position, and `newest` is its latest timeline.
///
/// LSNs are comparable only along a common history, so each position is capped at the point where
/// its timeline left the cluster's history. Suppose that timeline 3 branched off timeline 2 at
/// 0/5000 and has reached 0/8000. Meanwhile, a former primary has continued on timeline 2 up to
/// 0/9000. It appears to be ahead, but is actually missing all of timeline 3.
fn bytes_behind(
    control: &ControlState,
    last_known: WalPosition,
    own: WalPosition,
    newest: Option<TimelineOrigin>,
) -> u64 {
    let history = &control.timeline_history;
    let is_in_history = |epoch: Epoch| history.iter().any(|origin| origin.epoch == epoch);
    let end_of = |epoch: Epoch| history.iter().find(|o| o.epoch > epoch).map(|o| o.start_lsn);
    let on_history = |position: WalPosition| {
        end_of(position.epoch).map_or(position.flush_lsn, |end| position.flush_lsn.min(end))
    };
    let own_end = if own.epoch == last_known.epoch || is_in_history(own.epoch) {
        on_history(own)
    } else {
        // The member is on an abandoned timeline whose ancestry is unknown. That timeline could
        // descend from any earlier abandoned timeline, so conservatively use the lowest start LSN
        // as the point of divergence.
        let others = control.timelines.values().map(|record| record.origin);
        let others = others.filter(|o| o.epoch <= own.epoch && !is_in_history(o.epoch));
        let first = others.chain(newest).map(|origin| origin.start_lsn).min();
        first.map_or(on_history(own), |start| on_history(own).min(start))
    };
    on_history(last_known).ahead_of(own_end)
}
