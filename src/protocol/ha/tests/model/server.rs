//! A data member: its WAL, and what its server is doing.

use crate::control::ControlState;
use crate::ha::tests::fixtures::position;
use crate::ids::{Epoch, NodeId, WalPosition};
use crate::postgres::SyncStandbys;
use crate::rules::Rules;

/// For each WAL record, the epoch in which it was written. The first record of an epoch is its
/// promotion, and the others are commits.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Wal(pub(super) Vec<Epoch>);

impl Wal {
    pub(super) fn end(&self) -> WalPosition {
        let epoch = self.0.last().expect("the first record is never lost");
        position(epoch.0, self.0.len() as u64)
    }

    /// Whether the record that ends at `end` is in this WAL.
    pub(super) fn contains(&self, end: WalPosition) -> bool {
        let index = usize::try_from(end.flush_lsn.0 - 1).expect("a short WAL");
        self.0.get(index) == Some(&end.epoch)
    }

    fn rewind_to(&mut self, other: &Self) {
        let common = self.0.iter().zip(&other.0).take_while(|(own, other)| own == other).count();
        self.0.truncate(common);
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Role {
    /// Has no upstream. A member that is down is simply one that takes no steps.
    Detached,
    /// Can receive and confirm the WAL of this epoch's primary, even after the epoch has ended.
    Standby(Epoch),
    /// Keeps acknowledging commits until it learns that its epoch has ended. No lease stops it.
    Primary {
        sync: SyncStandbys,
        /// The `target_since` of the control state that it last saw.
        version: u64,
    },
}

/// What a detached member tells the election.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct FinalPosition {
    pub(super) end: WalPosition,
    pub(super) has_caught_up: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Server {
    pub(super) wal: Wal,
    pub(super) role: Role,
    /// `false` from a crash until the member has all of a current primary's WAL.
    pub(super) has_caught_up: bool,
    /// Its latest report for the pending election. The leader may use it even after a crash.
    pub(super) reported: Option<FinalPosition>,
}

impl Server {
    /// The epoch in which this server is running as a primary.
    pub(super) fn writes_in(&self) -> Option<Epoch> {
        match &self.role {
            Role::Primary { sync, .. } => Some(sync.epoch),
            Role::Detached | Role::Standby(_) => None,
        }
    }

    /// Receives the current control state and acts on it. `upstream` is the WAL of the elected
    /// primary, if that primary is running.
    pub(super) fn learn(
        &mut self,
        me: NodeId,
        control: &ControlState,
        upstream: Option<&Wal>,
        rules: Rules,
    ) {
        if control.has_no_primary() {
            if rules.detach_before_election() || self.writes_in().is_some() {
                self.role = Role::Detached;
            }
            let has_caught_up = self.has_caught_up;
            self.reported = Some(FinalPosition { end: self.wal.end(), has_caught_up });
        } else if control.elected.primary == Some(me) {
            self.lead(control, rules);
        } else if let Some(upstream) = upstream
            && control.primary_is_promoted()
        {
            self.wal.rewind_to(upstream);
            self.role = Role::Standby(control.elected.epoch);
        }
    }

    fn lead(&mut self, control: &ControlState, rules: Rules) {
        let epoch = control.elected.epoch;
        if self.writes_in() != Some(epoch) {
            // A primary that has crashed does not resume its epoch.
            let has_crashed = control.primary_is_promoted() || self.wal.end().epoch == epoch;
            let has_lost_wal = Some(self.wal.end()) < control.elected.wal_end;
            if has_crashed || (has_lost_wal && rules.promote_only_reported_wal()) {
                return;
            }
            self.wal.0.push(epoch);
            self.has_caught_up = true;
        }
        let sync = control.sync.setting().expect("an election sets the synchronous standbys");
        self.role = Role::Primary { sync, version: control.sync.target_since };
    }
}
