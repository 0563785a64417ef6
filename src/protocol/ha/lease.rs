//! The lease: until when the elected primary may accept writes without hearing from the Raft quorum
//! again.
//!
//! Both sides of the rule are here. The primary counts its lease from the moment of its request
//! (L1) and stops before the end (I5). The coordinator waits until the lease has certainly expired,
//! on clocks that may run at slightly different rates (L4). Nothing here reads a clock. Every
//! [`Rules`] method is `true` in production; the simulator breaks one rule at a time.
//!
//! While no Raft leader answers, the voters renew the lease themselves: see [`PromisedLeases`]. So
//! the death of the Raft leader stops no primary, however long the next Raft election takes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::control::{Command, FencingProof, Timing};
use crate::ids::{Epoch, Moment, NodeId};
use crate::rules::Rules;

/// A lease, as the elected primary counts it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    /// The epoch of its election.
    pub epoch: Epoch,
    /// When the lease ends, on the primary's clock.
    pub until: Moment,
}

impl Lease {
    /// L1: the lease begins when its renewal was requested. The Raft quorum confirms it later, so
    /// the coordinator never counts a shorter lease than the primary.
    #[must_use]
    pub fn granted(
        epoch: Epoch,
        requested: Moment,
        answered: Moment,
        duration: Duration,
        rules: Rules,
    ) -> Self {
        let start = if rules.count_lease_from_request() { requested } else { answered };
        Self { epoch, until: start + duration }
    }

    /// When the node begins to stop PostgreSQL.
    #[must_use]
    pub fn fence_at(&self, timing: &Timing) -> Moment {
        self.until.before(Duration::from_millis(timing.fence_margin_ms))
    }

    /// When the guard kills PostgreSQL.
    #[must_use]
    pub fn guard_at(&self, timing: &Timing) -> Moment {
        self.until.before(Duration::from_millis(timing.guard_margin_ms))
    }

    /// I5: whether the elected primary of `epoch` may accept writes at `now`.
    #[must_use]
    pub fn covers(&self, epoch: Epoch, now: Moment, timing: &Timing) -> bool {
        self.epoch == epoch && now < self.fence_at(timing)
    }
}

/// What a Raft leader knows of the leases that it and earlier leaders have granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct GrantedLeases {
    /// Since when this member has been the Raft leader.
    leads_since: Moment,
    /// The newest epoch that began under this leader. Only this leader grants its leases.
    own_epoch: Option<Epoch>,
    /// When the leases of the current epoch that this leader has granted are over; `None` if it has
    /// granted none.
    over_at: Option<Moment>,
}

impl GrantedLeases {
    /// The knowledge of a new Raft leader.
    #[must_use]
    pub(super) fn new(leads_since: Moment) -> Self {
        Self { leads_since, own_epoch: None, over_at: None }
    }

    /// A new epoch has begun under this leader.
    pub(super) fn begin_epoch(&mut self, epoch: Epoch) {
        self.own_epoch = Some(epoch);
        self.over_at = None;
    }

    /// This leader has renewed a lease, which is certainly over at `over_at`.
    pub(super) fn note_renewal(&mut self, over_at: Moment) {
        self.over_at = self.over_at.max(Some(over_at));
    }

    /// L4: when every lease of `epoch` that a Raft leader has renewed has certainly expired.
    /// `longest` is the longest lease that
    /// an earlier leader can have granted, on the slowest clock.
    ///
    /// Every lease that an earlier leader renewed was requested before this one was elected, and a
    /// lease begins with its request (L1). In an epoch that began under this leader, no other
    /// leader can have renewed a lease.
    #[must_use]
    pub(super) fn expired_at(&self, epoch: Epoch, longest: Duration, rules: Rules) -> Moment {
        if !rules.wait_for_lease_end() {
            return self.leads_since;
        }
        let own = self.over_at.unwrap_or(self.leads_since);
        if self.own_epoch == Some(epoch) { own } else { own.max(self.leads_since + longest) }
    }
}

/// One voter's part in renewing a lease without the Raft leader. The lease is renewed once a
/// majority of the voters has promised it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeasePromise {
    /// The voter. The promise may have come through another member.
    pub voter: NodeId,
    /// The epoch of the lease.
    pub epoch: Epoch,
    /// How long the lease lasts, counted from when it was requested, in milliseconds.
    pub lease_ms: u64,
    /// The voters, as this one knows them. Only promises of voters that agree on this count.
    pub voters: BTreeSet<NodeId>,
}

/// The newest promises that the elected primary has got, each with the time when it was requested.
#[derive(Clone, Debug, Default)]
pub(super) struct ReceivedPromises(BTreeMap<NodeId, (Moment, LeasePromise)>);

impl ReceivedPromises {
    /// Notes a promise. If a majority of the voters has promised the lease, returns since when it
    /// lasts, which is the oldest of their requests, and how long.
    pub(super) fn add(
        &mut self,
        requested: Moment,
        promise: LeasePromise,
    ) -> Option<(Moment, Duration)> {
        let LeasePromise { voter, epoch, voters, .. } = promise.clone();
        self.0.insert(voter, (requested, promise));
        let agrees = |it: &LeasePromise| it.epoch == epoch && it.voters == voters;
        let valid = self.0.iter().filter(|(node, (_, it))| voters.contains(node) && agrees(it));
        let mut valid: Vec<_> = valid.map(|(_, (at, it))| (Reverse(*at), it.lease_ms)).collect();
        valid.sort_unstable();
        let majority = valid.get(..=voters.len() / 2)?;
        let lease_ms = majority.iter().map(|(_, lease_ms)| *lease_ms).min()?;
        majority.last().map(|(Reverse(at), _)| (*at, Duration::from_millis(lease_ms)))
    }
}

/// An entry of the Raft log that may have to wait until a promised lease is over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DecisiveEntry {
    /// The election of this epoch's primary.
    Election {
        /// The new epoch.
        epoch: Epoch,
        /// Whether the end of the lease is the proof that the former primary is fenced.
        relies_on_lease: bool,
    },
    /// A change of the Raft voters.
    Voters,
}

impl DecisiveEntry {
    /// The election that this command holds, if it is one.
    #[must_use]
    pub fn of(command: &Command) -> Option<Self> {
        let Command::Elect { after, proof, .. } = command else { return None };
        let relies_on_lease = *proof == FencingProof::LeaseExpired;
        Some(Self::Election { epoch: after.next(), relies_on_lease })
    }
}

/// L4: the leases that this member has promised.
///
/// An election takes effect once a majority of the voters has it in the Raft log. At least one of
/// them has also promised the lease, and does not let the election into its log before the lease is
/// over. Changes of the voters wait, too: otherwise the election might need another majority.
#[derive(Clone, Copy, Debug)]
pub struct PromisedLeases {
    /// When the promised leases are over, on this member's clock.
    over_at: Moment,
    /// The newest epoch whose election this member has received.
    newest_election: Epoch,
    /// How many changes of the voters this member has received that may not be in its log yet.
    voter_changes: u32,
}

impl PromisedLeases {
    /// The state of a member that starts in this epoch. The member does not know
    /// which leases it promised before its restart. They are over at `over_at`.
    #[must_use]
    pub fn new(epoch: Epoch, over_at: Moment) -> Self {
        Self { over_at, newest_election: epoch, voter_changes: 0 }
    }

    /// Promises a lease that is certainly over at `over_at`. Returns whether that is possible.
    pub fn promise(&mut self, epoch: Epoch, over_at: Moment) -> bool {
        let is_possible = self.newest_election <= epoch && self.voter_changes == 0;
        if is_possible {
            self.over_at = self.over_at.max(over_at);
        }
        is_possible
    }

    /// This member has received an entry for its Raft log. Returns when the log may get it. From
    /// now on, no lease is promised that this entry would have to wait for.
    pub fn receive(&mut self, entry: DecisiveEntry, rules: Rules) -> Moment {
        let waits = match entry {
            DecisiveEntry::Election { epoch, relies_on_lease } => {
                self.newest_election = self.newest_election.max(epoch);
                relies_on_lease
            }
            DecisiveEntry::Voters => {
                self.voter_changes += 1;
                true
            }
        };
        if waits && rules.keep_lease_promise() { self.over_at } else { Moment::default() }
    }

    /// A change of the voters that was received is in the log now, or never will be.
    pub fn end_voter_change(&mut self) {
        self.voter_changes -= 1;
    }
}

/// The guard's deadline: when it kills PostgreSQL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GuardDeadline {
    /// The epoch of the lease.
    pub epoch: Epoch,
    /// When the guard kills every PostgreSQL process of this host.
    pub deadline: Moment,
    /// When the lease itself ends, which is a little later. The guard does not use it. It returns
    /// it to a node that was restarted, because that node may be configured with another margin.
    pub until: Moment,
}

#[cfg(test)]
mod tests {
    use super::*;

    const EPOCH: Epoch = Epoch(4);

    fn at(ms: u64) -> Moment {
        Moment::from_origin(Duration::from_millis(ms))
    }

    fn election(relies_on_lease: bool) -> DecisiveEntry {
        DecisiveEntry::Election { epoch: EPOCH.next(), relies_on_lease }
    }

    fn received(promises: &mut ReceivedPromises, from: u64, ms: u64) -> Option<(Moment, Duration)> {
        let voters = BTreeSet::from([1, 2, 3, 4, 5].map(NodeId));
        let promise = LeasePromise { voter: NodeId(from), epoch: EPOCH, lease_ms: 1_000, voters };
        promises.add(at(ms), promise)
    }

    #[test]
    fn a_lease_counts_from_the_oldest_request_of_a_majority() {
        let mut promises = ReceivedPromises::default();
        assert_eq!(received(&mut promises, 1, 100), None);
        assert_eq!(received(&mut promises, 2, 300), None);
        assert_eq!(received(&mut promises, 9, 300), None, "not a voter");
        assert_eq!(received(&mut promises, 2, 300), None, "the same voter twice");
        let lease = Duration::from_secs(1);
        assert_eq!(received(&mut promises, 3, 200), Some((at(100), lease)));
        assert_eq!(received(&mut promises, 4, 300), Some((at(200), lease)));
    }

    #[test]
    fn an_election_that_relies_on_the_end_of_the_lease_waits_for_it() {
        let mut promised = PromisedLeases::new(EPOCH, at(0));
        assert!(promised.promise(EPOCH, at(1_000)));
        assert_eq!(promised.receive(election(true), Rules::ALL_KEPT), at(1_000));
        assert!(!promised.promise(EPOCH, at(2_000)), "the next primary has been elected");
        assert_eq!(promised.receive(election(true), Rules::ALL_KEPT), at(1_000), "repeated");
    }

    #[test]
    fn an_election_with_another_proof_does_not_wait() {
        let mut promised = PromisedLeases::new(EPOCH, at(1_000));
        assert_eq!(promised.receive(election(false), Rules::ALL_KEPT), at(0));
    }

    #[test]
    fn a_change_of_the_voters_waits_for_promised_leases() {
        let mut promised = PromisedLeases::new(EPOCH, at(0));
        assert!(promised.promise(EPOCH, at(1_000)));
        assert_eq!(promised.receive(DecisiveEntry::Voters, Rules::ALL_KEPT), at(1_000));
        assert!(!promised.promise(EPOCH, at(2_000)), "who votes is uncertain");
        promised.end_voter_change();
        assert!(promised.promise(EPOCH, at(2_000)));
    }
}
