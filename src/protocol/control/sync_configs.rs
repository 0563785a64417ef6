//! Where the acknowledged commits are stored, and therefore whose reports an election needs (I3).

use derive_more::{Display, From};
use serde::{Deserialize, Serialize};

use crate::ids::{Epoch, NodeId};
use crate::postgres::SyncStandbys;

use super::history::ClusterEvent;
use super::refusal::{Refusal, refuse};
use super::state::ControlState;

/// What commits wait for.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Display, From, Serialize, Deserialize)]
#[serde(untagged)]
pub enum SyncConfig {
    /// Commits wait for these standbys. In `async` mode there are none, and a failover may lose
    /// commits.
    #[from]
    Standbys(SyncStandbys),
    /// Commits do not wait, and no member can be elected without this primary's WAL.
    #[display("none (single copy on {primary})")]
    SingleCopy {
        /// The primary's epoch.
        epoch: Epoch,
        /// The member that holds the only copy.
        primary: NodeId,
    },
}

impl SyncConfig {
    /// The epoch of the primary that uses it.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        match self {
            Self::Standbys(SyncStandbys { epoch, .. }) | Self::SingleCopy { epoch, .. } => *epoch,
        }
    }

    /// How PostgreSQL is configured. To PostgreSQL, a single copy looks like `async` mode.
    #[must_use]
    pub fn setting(&self) -> SyncStandbys {
        match self {
            Self::Standbys(set) => set.clone(),
            Self::SingleCopy { epoch, .. } => SyncStandbys { epoch: *epoch, ..Default::default() },
        }
    }
}

/// The configurations that an election must satisfy.
///
/// The last one is the target, which PostgreSQL should be using. An earlier one is kept until every
/// commit acknowledged under it is known to be covered by the target. See
/// `ha::coordinator::sync_standbys` for an example.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncConfigs {
    /// Incremented on every change.
    pub version: u64,
    /// Oldest first. The list is never empty after the first election.
    pub configs: Vec<SyncConfig>,
    /// The [`ControlState::version`] at which the target was set. Older reports do not prove that
    /// the target is in effect. If the target changes from A to B and back to A, a delayed report
    /// can show A while PostgreSQL is actually using B.
    pub target_since: u64,
}

impl SyncConfigs {
    /// The configuration that PostgreSQL should be using.
    #[must_use]
    pub fn target(&self) -> Option<&SyncConfig> {
        self.configs.last()
    }

    /// The [`SyncConfig::setting`] of the target.
    #[must_use]
    pub fn setting(&self) -> Option<SyncStandbys> {
        self.target().map(SyncConfig::setting)
    }

    /// The recorded sets of standbys.
    pub fn sets(&self) -> impl Iterator<Item = &SyncStandbys> {
        self.configs.iter().filter_map(|config| match config {
            SyncConfig::Standbys(set) => Some(set),
            SyncConfig::SingleCopy { .. } => None,
        })
    }

    /// The member that may have the only copy of some acknowledged commits.
    #[must_use]
    pub fn single_copy(&self) -> Option<NodeId> {
        self.configs.iter().rev().find_map(|config| match config {
            SyncConfig::Standbys(_) => None,
            SyncConfig::SingleCopy { primary, .. } => Some(*primary),
        })
    }

    /// The member that holds the only copy, if no standby has been needed for a commit since.
    #[must_use]
    pub fn settled_single_copy(&self) -> Option<NodeId> {
        if self.is_joint() { None } else { self.single_copy() }
    }

    /// Whether an automatic failover keeps every acknowledged commit. This is `false` if any
    /// recorded set is asynchronous.
    #[must_use]
    pub fn is_lossless(&self) -> bool {
        self.sets().all(|set| set.confirmations > 0)
    }

    /// Whether every acknowledged commit was confirmed by standbys.
    #[must_use]
    pub fn relies_on_standbys(&self) -> bool {
        self.is_lossless() && self.single_copy().is_none()
    }

    /// Whether a change of the synchronous standbys is pending.
    #[must_use]
    pub fn is_joint(&self) -> bool {
        self.configs.len() > 1
    }
}

impl ControlState {
    pub(super) fn check_single_copy(
        &self,
        target: &SyncConfig,
        primary: NodeId,
    ) -> Result<(), Refusal> {
        if !self.allows_single_copy() {
            return refuse("commits must wait for a standby, because allow_single_copy is off");
        }
        let expected = SyncConfig::SingleCopy { epoch: self.elected.epoch, primary };
        if *target != expected || !self.primary_is_promoted() {
            return refuse("only the promoted primary can hold the only copy");
        }
        Ok(())
    }

    /// Records in the history when a period with a single copy starts or ends. `before` is the
    /// member that held the only copy before the current command.
    pub(super) fn note_single_copy(&mut self, before: Option<NodeId>) {
        match (before, self.sync.single_copy()) {
            (None, Some(member)) => self.note(
                ClusterEvent::SingleCopyStarted { member: member.to_string() },
                format!("no standby is available, so new commits exist only on {member}"),
            ),
            (Some(member), None) => self.note(
                ClusterEvent::SingleCopyEnded { member: member.to_string() },
                format!("elections no longer depend on the single copy on {member}"),
            ),
            (None, None) | (Some(_), Some(_)) => {}
        }
    }
}
