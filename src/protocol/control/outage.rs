//! Outages: the periods in which no client can commit.
//!
//! An outage begins with the end of an epoch, or earlier if the Raft leader sees that commits have
//! stopped. It ends when commits are possible again, which may be long after a promotion. Outages
//! decide nothing: they are for the history and for `status`.

use serde::{Deserialize, Serialize};

use crate::ids::Epoch;

use super::history::ClusterEvent;
use super::refusal::Refusal;
use super::state::ControlState;
use super::upgrade::UpgradeStep;

/// Whether clients can commit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Writes {
    /// The cluster is new, and no client has been able to commit yet. That is not an outage.
    #[default]
    NotYet,
    /// They can.
    Possible,
    /// An outage lasts.
    Stopped {
        /// The number of the entry of the history with which it began.
        entry: u64,
        /// How long it had lasted when that entry was made.
        down_ms: u64,
    },
}

impl ControlState {
    pub(super) fn writes_stopped(
        &mut self,
        epoch: Epoch,
        why: &str,
        down_ms: u64,
    ) -> Result<(), Refusal> {
        let node = self.require_current_epoch(epoch)?.to_string();
        if self.writes != Writes::Possible {
            return Err("it is recorded already that clients cannot write".into());
        }
        let what = format!("clients cannot write on {node}: {why}");
        let is_stopping = self.upgrade.as_ref().is_some_and(|it| it.step == UpgradeStep::Stopping);
        let (reason, planned) = (why.to_owned(), self.handover.is_some() || is_stopping);
        self.note(ClusterEvent::WritesStopped { node, reason, planned, down_ms }, what);
        self.begin_outage(down_ms);
        Ok(())
    }

    /// The last entry of the history begins an outage.
    pub(super) fn begin_outage(&mut self, down_ms: u64) {
        let entry = self.last_event();
        self.writes = Writes::Stopped { entry, down_ms };
    }

    pub(super) fn correct_outage(&mut self, epoch: Epoch, ago_ms: u64) -> Result<(), Refusal> {
        let estimated = self.estimated_outage.take_if(|(known, _)| *known == epoch);
        let (_, outage) = estimated.ok_or("this outage needs no correction")?;
        let what = format!("the primary of epoch {} committed after its last report", epoch.0);
        self.note(ClusterEvent::OutageCorrected { outage, ago_ms }, what);
        Ok(())
    }

    pub(super) fn writes_resumed(&mut self, epoch: Epoch, up_ms: u64) -> Result<(), Refusal> {
        let node = self.require_current_epoch(epoch)?.to_string();
        match std::mem::replace(&mut self.writes, Writes::Possible) {
            Writes::Possible => return Err("it is recorded already that clients can write".into()),
            Writes::NotYet => {}
            Writes::Stopped { entry, .. } => {
                let what = format!("clients can write on {node}");
                self.note(ClusterEvent::WritesResumed { node, outage: entry, up_ms }, what);
            }
        }
        Ok(())
    }
}
