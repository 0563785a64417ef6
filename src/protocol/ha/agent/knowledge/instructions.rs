//! What PostgreSQL was last told to do. Observations cannot replace this record, because a change
//! may take effect just after the server was observed. In addition, a standby appears to have no
//! upstream between connection attempts.

use crate::ids::Epoch;
use crate::postgres::{Observation, ServerRole, StartMode, SyncStandbys, Upstream};

use crate::ha::action::Operation;

/// The instructions that are in effect or could still take effect.
#[derive(Debug, Default)]
pub(crate) struct Instructions {
    pub(crate) upstream: ConfiguredUpstream,
    /// The most recently configured synchronous standbys. This is `None` while a change is in
    /// progress or its outcome is unknown, because PostgreSQL could still switch to a different
    /// set.
    pub(crate) sync_standbys: Option<SyncStandbys>,
    pub(crate) promotion: Option<UnconfirmedPromotion>,
}

/// The upstream in a standby's configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum ConfiguredUpstream {
    /// Any upstream could be configured. This is the case after the node restarts, while the
    /// upstream is being changed, and after a change with an unknown outcome.
    #[default]
    Unknown,
    /// The standby was detached, or was started without an upstream.
    None,
    /// The standby connects to this upstream, using a name that includes the epoch.
    Primary(Upstream),
}

/// A promotion whose result has not been observed yet. In the meantime the server is treated as a
/// primary, whatever the last observation shows (I5).
#[derive(Clone, Copy, Debug)]
pub(crate) struct UnconfirmedPromotion {
    pub(crate) epoch: Epoch,
    /// The operation is still running or its outcome is unknown. The server could therefore still
    /// become a primary, even if it was just observed as a standby.
    may_still_happen: bool,
}

impl Instructions {
    /// Records the start of an operation. Until the operation succeeds, either the old or the new
    /// instructions may be in effect.
    pub(crate) fn begin(&mut self, operation: &Operation, epoch: Epoch) {
        let sets_standbys = matches!(operation, Operation::SetSyncStandbys(_));
        if sets_standbys || operation.makes_primary() {
            self.sync_standbys = None;
        }
        if operation.changes_upstream() {
            self.upstream = ConfiguredUpstream::Unknown;
        }
        if operation.makes_primary() {
            self.promotion = Some(UnconfirmedPromotion { epoch, may_still_happen: true });
        }
    }

    pub(crate) fn note_promotion_outcome(&mut self, outcome_unknown: bool) {
        if let Some(promotion) = &mut self.promotion {
            promotion.may_still_happen = outcome_unknown;
        }
    }

    pub(crate) fn succeed(&mut self, operation: &Operation) {
        match operation {
            Operation::Follow(upstream)
            | Operation::Start(StartMode::Standby { upstream: Some(upstream) }) => {
                self.upstream = ConfiguredUpstream::Primary(upstream.clone());
            }
            Operation::Start(StartMode::Primary { sync, .. }) => {
                self.upstream = ConfiguredUpstream::None;
                self.sync_standbys = Some(sync.clone());
            }
            Operation::Start(StartMode::Standby { upstream: None }) | Operation::Detach => {
                self.upstream = ConfiguredUpstream::None;
            }
            Operation::Promote(sync) | Operation::SetSyncStandbys(sync) => {
                self.sync_standbys = Some(sync.clone());
            }
            Operation::Stop(_) => {
                self.upstream = ConfiguredUpstream::None;
                self.promotion = None;
            }
            Operation::Initdb(_)
            | Operation::BaseBackup(_)
            | Operation::Rewind(_)
            | Operation::Checkpoint
            | Operation::ReleaseReplay
            | Operation::AcceptClients
            | Operation::SetParameters(_)
            | Operation::Upgrade(_)
            | Operation::Purge => {}
        }
    }

    /// Updates the record from an observation that was requested after the last change. `operation`
    /// is the operation in progress.
    pub(crate) fn confirm(&mut self, observation: &Observation, operation: Option<&Operation>) {
        let down = observation.process.is_down();
        // Starting the server clears its upstream, so a stopped server effectively has none. The
        // exception is an operation that restarts the server in order to set an upstream.
        if down && !operation.is_some_and(Operation::changes_upstream) {
            self.upstream = ConfiguredUpstream::None;
        }
        let is_final = self.promotion.is_some_and(|promotion| !promotion.may_still_happen);
        let is_settled = observation.role == ServerRole::Primary || down || is_final;
        if is_settled && !operation.is_some_and(Operation::makes_primary) {
            self.promotion = None;
        }
    }
}
