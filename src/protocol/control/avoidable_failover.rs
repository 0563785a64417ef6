//! Tells the operator when a failover was caused by a disturbance that later ended.
//!
//! Only the operator can weigh such failovers against the longer outage after a real failure, so
//! the history names the setting, but the cluster never changes it.

use serde::{Deserialize, Serialize};

use crate::ids::{Epoch, NodeId, UnixTime, millis};

use super::command::EndReason;
use super::history::ClusterEvent;
use super::outage::Downtime;
use super::refusal::Refusal;
use super::state::ControlState;

/// A primary that was replaced because it had stopped responding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SilentPrimary {
    /// The epoch that was ended.
    pub epoch: Epoch,
    /// The primary of that epoch.
    pub node: NodeId,
    /// When it stopped responding, on the Raft leader's clock.
    pub since: UnixTime,
}

impl ControlState {
    /// Called after an epoch has ended.
    pub(super) fn note_silent_primary(&mut self, down: Downtime, at: UnixTime) {
        let elected = &self.elected;
        if elected.end_reason == Some(EndReason::Silent)
            && let Some(node) = elected.last_primary
        {
            // If only the node was silent, clients were still served for part of that time.
            let silent_ms = down.ms.max(millis(self.settings.timing.suspect()));
            let since = UnixTime(at.0.saturating_sub(silent_ms));
            self.silent_primary = Some(SilentPrimary { epoch: elected.epoch, node, since });
        }
    }

    /// The duration includes the time that the member took to reconnect, so the recommended value
    /// errs on the safe side.
    pub(super) fn note_avoidable_failover(
        &mut self,
        epoch: Epoch,
        at: UnixTime,
    ) -> Result<(), Refusal> {
        let Some(SilentPrimary { node, since, .. }) =
            self.silent_primary.take_if(|silent| silent.epoch == epoch)
        else {
            return Err("the avoidable failover is already recorded".into());
        };
        let away_ms = at.0.saturating_sub(since.0).max(millis(self.settings.timing.suspect()));
        let failover_timeout_ms = away_ms.next_multiple_of(1_000);
        let what = format!(
            "{node} was only paused or cut off, for {:.1} s; \
             failover_timeout_ms={failover_timeout_ms} would have avoided the failover",
            away_ms as f64 / 1_000.0
        );
        let member = node.to_string();
        self.note(
            ClusterEvent::FailoverWasAvoidable { member, away_ms, failover_timeout_ms },
            what,
        );
        Ok(())
    }
}
