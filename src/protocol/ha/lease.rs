//! The lease, which limits how long the elected primary may accept writes without contacting a Raft
//! quorum.
//!
//! Both sides of the rule are implemented here. The primary measures its lease from when it sent
//! the request (L1), and is fenced when the lease expires (I5). The coordinator measures the same
//! lease from when it granted the request, which is later, and adds a margin for clock drift (L4).
//! The two clocks need to run at nearly the same rate, but do not need to be synchronized.
//!
//! For example, in async mode with the default settings, where n1 is the primary and n2 is the Raft
//! leader:
//!
//! ```text
//!     0 ms  n1 reads its clock and requests a renewal.
//!    30 ms  n2 has confirmed its leadership with a quorum (L2), and grants 1000 ms.
//!    50 ms  n1 receives the response, and is then partitioned from the other members.
//!  1000 ms  The lease expires on n1's clock. From now on, n1's clients wait.
//!  1040 ms  n2 has waited 1000 ms plus 1% since the grant, so it would be safe to elect another
//!           member. However, n2 waits for failover_timeout_ms, and would still renew the lease.
//!  2430 ms  n2 ends the epoch. n1's node kills PostgreSQL as soon as it learns of this.
//! 16000 ms  Otherwise, it does so now (unresponsive_ms after expiry).
//! 17000 ms  If the node is dead or frozen, the guard kills PostgreSQL.
//! ```
//!
//! While no Raft leader is responding, the voters renew the lease directly (see
//! [`PromisedLeases`]). Losing the Raft leader therefore does not stop the primary, however long
//! the next Raft election takes.
//!
//! Every [`Rules`] method returns `true` in production. Only the simulator disables rules.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::control::{Command, FencingProof, Timing};
use crate::ids::{Epoch, Moment, NodeId};
use crate::rules::Rules;

/// The guard acts this much later than the node, which logs the reason and observes the result.
const GUARD_DELAY: Duration = Duration::from_secs(1);

/// A lease, from the primary's point of view.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    /// The epoch in which the primary was elected.
    pub epoch: Epoch,
    /// When the lease expires, on the primary's clock.
    pub until: Moment,
}

impl Lease {
    /// L1: the lease starts when the renewal was requested. Suppose that the lease started when the
    /// response arrived, and that a response was delayed by five seconds. The primary would then
    /// get a fresh lease long after the coordinator had elected a successor.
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

    /// When the guard kills PostgreSQL, unless the lease is renewed.
    #[must_use]
    pub fn guard_at(&self, timing: &Timing) -> Moment {
        self.until + timing.unresponsive() + GUARD_DELAY
    }

    /// I5: whether the elected primary of `epoch` may serve clients at `now`.
    #[must_use]
    pub fn covers(&self, epoch: Epoch, now: Moment) -> bool {
        self.epoch == epoch && now < self.until
    }
}

/// Tracks the latest possible expiry of the leases granted by this Raft leader and its
/// predecessors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct GrantedLeases {
    /// When this member became the Raft leader.
    leads_since: Moment,
    /// The latest epoch that started under this leader. No earlier leader can have granted a lease
    /// for it.
    own_epoch: Option<Epoch>,
    /// The expiry time of the last lease that this leader granted. `None` if this leader has not
    /// granted any in the current epoch.
    over_at: Option<Moment>,
}

impl GrantedLeases {
    #[must_use]
    pub(super) fn new(leads_since: Moment) -> Self {
        Self { leads_since, own_epoch: None, over_at: None }
    }

    /// Records that a new epoch has started under this leader.
    pub(super) fn begin_epoch(&mut self, epoch: Epoch) {
        self.own_epoch = Some(epoch);
        self.over_at = None;
    }

    /// Records a renewal. The renewed lease expires no later than `over_at`.
    pub(super) fn note_renewal(&mut self, over_at: Moment) {
        self.over_at = self.over_at.max(Some(over_at));
    }

    /// L4: returns a time by which all leases for `epoch` will have expired, whichever Raft leader
    /// granted them. `longest` is the longest lease that an earlier leader could have granted,
    /// allowing for clock drift.
    ///
    /// Suppose that n3 takes over from n2 as Raft leader. n3 has no record of n2's last renewal.
    /// However, one quorum confirmed that renewal and another quorum elected n3, and the two have a
    /// voter in common. That voter stopped confirming n2's leadership when it voted for n3, so the
    /// renewal was requested before n3 became leader. A lease starts when it is requested (L1), so
    /// n3 only has to wait until `longest` has elapsed since it became leader. This wait is
    /// unnecessary if the epoch started under n3, because n2 cannot have granted a lease for it.
    #[must_use]
    pub(super) fn expired_at(&self, epoch: Epoch, longest: Duration, rules: Rules) -> Moment {
        if !rules.wait_for_lease_end() {
            return self.leads_since;
        }
        let own = self.over_at.unwrap_or(self.leads_since);
        if self.own_epoch == Some(epoch) { own } else { own.max(self.leads_since + longest) }
    }
}

/// A voter's agreement to renew a lease without the Raft leader. The renewal needs promises from a
/// majority of the voters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeasePromise {
    /// The voter that made the promise. This can differ from the sender if the promise was relayed.
    pub voter: NodeId,
    /// The epoch that the lease is for.
    pub epoch: Epoch,
    /// The lease duration, measured from when the promise was requested.
    pub lease_ms: u64,
    /// This voter's view of the Raft voters. Promises can form a majority only if they all list the
    /// same voters.
    pub voters: BTreeSet<NodeId>,
}

/// The latest promise that the primary has received from each voter, and when it was requested.
#[derive(Clone, Debug, Default)]
pub(super) struct ReceivedPromises(BTreeMap<NodeId, (Moment, LeasePromise)>);

impl ReceivedPromises {
    /// Records a promise. If a majority of the voters has now promised the lease, returns the
    /// lease's start time and duration.
    ///
    /// We take just enough of the newest promises to form a majority. The lease starts when the
    /// oldest of these was requested. Suppose that there are five voters, and that promises were
    /// requested at 100, 200, 300 and 300 ms. The last three form a majority, so the lease starts
    /// at 200 ms.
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

/// A Raft log entry that may have to be held back until a promised lease expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DecisiveEntry {
    /// The election of a new primary.
    Election {
        /// The new epoch.
        epoch: Epoch,
        /// Whether the election relies on lease expiry to prove that the former primary is fenced.
        relies_on_lease: bool,
    },
    /// A change of the Raft voters.
    Voters,
}

impl DecisiveEntry {
    /// Returns `Some` if the command is an election.
    #[must_use]
    pub fn of(command: &Command) -> Option<Self> {
        let Command::Elect { after, proof, .. } = command else { return None };
        let relies_on_lease = *proof == FencingProof::LeaseExpired;
        Some(Self::Election { epoch: after.next(), relies_on_lease })
    }
}

/// L4: the leases that this member has promised.
///
/// Suppose that the primary n1 cannot reach the Raft leader n3, and renews its lease with promises
/// from itself and n2. n3 is unaware of this lease, so it may propose an election too early. But
/// the election commits only when a majority has appended it, and every majority includes n1 or n2.
/// Neither of them appends the entry until its own promise has expired.
///
/// Changes to the set of voters are held back as well, because a majority of the new voters might
/// not overlap with the majority that promised the lease.
#[derive(Clone, Copy, Debug)]
pub struct PromisedLeases {
    /// When the last promised lease expires, on this member's clock.
    over_at: Moment,
    /// The epoch of the newest election entry that this member has received.
    newest_election: Epoch,
    /// Number of voter changes that have been received but may not be in the local log yet.
    voter_changes: u32,
}

impl PromisedLeases {
    /// The state at startup. Promises are not persisted, so `over_at` must be late enough to cover
    /// any lease that was promised before the restart.
    #[must_use]
    pub fn new(epoch: Epoch, over_at: Moment) -> Self {
        Self { over_at, newest_election: epoch, voter_changes: 0 }
    }

    /// Promises a lease that will definitely have expired by `over_at`. Returns `false` if this
    /// member has seen a later election, or if a voter change is pending.
    pub fn promise(&mut self, epoch: Epoch, over_at: Moment) -> bool {
        let is_possible = self.newest_election <= epoch && self.voter_changes == 0;
        if is_possible {
            self.over_at = self.over_at.max(over_at);
        }
        is_possible
    }

    /// Registers an incoming Raft entry and returns the earliest time at which it may be appended.
    /// From then on, this member makes no promise that would delay the entry further.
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

    /// Called once a received voter change has been either appended to the log or discarded.
    pub fn end_voter_change(&mut self) {
        self.voter_changes -= 1;
    }
}

/// The time at which the guard kills PostgreSQL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GuardDeadline {
    /// The epoch that the lease is for.
    pub epoch: Epoch,
    /// When the guard kills all PostgreSQL processes on this host.
    pub deadline: Moment,
    /// When the lease expires. The guard does not act on this value, but returns it to the node
    /// after a restart. The node cannot derive it from the deadline, because the settings may have
    /// changed.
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
        assert!(!promised.promise(EPOCH, at(2_000)), "the voter set is uncertain");
        promised.end_voter_change();
        assert!(promised.promise(EPOCH, at(2_000)));
    }
}
