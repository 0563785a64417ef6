//! What PostgreSQL was last told. An observation cannot replace this: a change may still come into
//! force after the observation, and between two connection attempts a standby shows no upstream.

use crate::ids::Epoch;
use crate::postgres::{Observation, Side, StartMode, SyncStandbys, Upstream};

use crate::ha::action::Operation;

/// The instructions that are in force, or may still come into force.
#[derive(Debug, Default)]
pub(crate) struct Instructions {
    /// The upstream that the configuration names.
    pub(crate) upstream: ConfiguredUpstream,
    /// The synchronous standbys that were set last. `None` while they are being set, and after an
    /// operation whose outcome is unknown: then standbys other than the observed ones may come into
    /// force.
    pub(crate) sync_standbys: Option<SyncStandbys>,
    /// PostgreSQL was told to become primary, and no observation has shown yet what came of it.
    pub(crate) promotion: Option<UnconfirmedPromotion>,
}

/// The upstream that a standby's configuration names.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum ConfiguredUpstream {
    /// It may be any: an earlier process of this node may have set it, or an operation that changes
    /// it is in progress or has ended with an unknown outcome.
    #[default]
    Unknown,
    /// None: the standby was detached, or started without one.
    None,
    /// This primary at this address, under the name of this epoch.
    Primary(Upstream),
}

/// A promotion that no observation has confirmed yet. Until then this server counts as a primary,
/// whatever the last observation shows (I5).
#[derive(Clone, Copy, Debug)]
pub(crate) struct UnconfirmedPromotion {
    /// The epoch for which it was told to become primary.
    pub(crate) epoch: Epoch,
    /// The operation is in progress, or its outcome is unknown: the server may become primary after
    /// an observation that still shows a standby.
    may_still_happen: bool,
}

impl Instructions {
    /// An operation begins: until it succeeds, the old or the new instructions may be in force.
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

    /// An operation that makes a primary has ended.
    pub(crate) fn note_promotion_outcome(&mut self, outcome_unknown: bool) {
        if let Some(promotion) = &mut self.promotion {
            promotion.may_still_happen = outcome_unknown;
        }
    }

    /// An operation has succeeded.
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

    /// Updates the instructions from an observation, while `operation` is in progress. The
    /// observation was requested after the last change.
    pub(crate) fn confirm(&mut self, observation: &Observation, operation: Option<&Operation>) {
        let down = observation.process.is_down();
        // The next start clears whatever upstream the configuration names. But an operation that
        // restarts the server may set the upstream afterwards.
        if down && !operation.is_some_and(Operation::changes_upstream) {
            self.upstream = ConfiguredUpstream::None;
        }
        let is_final = self.promotion.is_some_and(|promotion| !promotion.may_still_happen);
        let is_settled = observation.side == Side::Primary || down || is_final;
        if is_settled && !operation.is_some_and(Operation::makes_primary) {
            self.promotion = None;
        }
    }
}
