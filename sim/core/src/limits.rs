//! The time limits of the checks. They follow from the settings of a run, so that short timeouts
//! are held to short limits. Each comment gives the value for the default settings.

use std::time::Duration;

use itertools::Itertools;
use pg_replica_protocol::control::{Timing, UpgradePlan};
use pg_replica_protocol::ids::millis;

use crate::postgres::BULK_LOAD_BYTES;
use crate::scenario::{ClusterRequest, Fault, LinkFlaw, Plan, PlanEvent, PostgresFlaw};

/// An election, a promotion and the standbys' logins, if nothing goes wrong.
const ELECTION: Duration = Duration::from_millis(1_100);
/// How many round trips between the members they take.
const ELECTION_ROUND_TRIPS: u32 = 30;
/// Crash recovery, a rewind or a base backup of a database of size 1, including a failed attempt.
const REPAIR: Duration = Duration::from_secs(10);
/// A standby that was flapping has to stream for this long before commits wait for it again.
const PROBATION: Duration = Duration::from_secs(30);
/// An election waits this long for the member that an operator has named.
const REQUESTED_CANDIDATE: Duration = Duration::from_secs(30);

#[derive(Clone, Debug)]
pub struct Limits {
    /// With the longest lease that the plan ever sets.
    timing: Timing,
    /// A Raft election, and the time that a failover spends on the network.
    network: Duration,
    size: u32,
    /// How long the faults and requests can hold up the cluster after they have ended.
    aftermath: Duration,
}

impl Limits {
    #[must_use]
    pub fn of(plan: &Plan) -> Self {
        let mut timing = plan.cluster.timing.clone();
        for event in &plan.events {
            if let Fault::Request { request: ClusterRequest::SetLease { lease }, .. } = event.fault
            {
                timing.lease_ms = timing.lease_ms.max(millis(lease));
            }
        }
        let aftermaths = plan.events.iter().map(|event| aftermath(&event.fault, plan));
        let aftermath = aftermaths.unique().sum();
        let round_trip = plan.cluster.round_trips.values().max().copied().unwrap_or_default();
        let network = plan.cluster.raft_election_max + round_trip * ELECTION_ROUND_TRIPS;
        Self { timing, network, size: plan.cluster.size, aftermath }
    }

    /// From the loss of the primary's host until its successor commits (4.9 s).
    #[must_use]
    pub fn failover(&self) -> Duration {
        self.timing.suspect() + self.timing.lease() + self.network + ELECTION
    }

    /// I9: from the end of the faults until a client commits (14.9 s). If members stay away after
    /// others have restarted, the election first has to wait for them (L6).
    #[must_use]
    pub fn writes_resume(&self, awaits_absent_members: bool) -> Duration {
        let wait = if awaits_absent_members { self.election_wait() } else { Duration::ZERO };
        wait + self.aftermath + self.failover() + self.repair()
    }

    /// I9: from the end of the faults until all members have caught up (60 s). A member that needs
    /// a base backup finds out only after its other attempts have failed.
    #[must_use]
    pub fn recovery(&self) -> Duration {
        self.aftermath + self.timing.unresponsive() * 2 + self.repair() * 3
    }

    /// I9: from then until commits wait for a standby again (35 s).
    #[must_use]
    pub fn single_copy(&self) -> Duration {
        PROBATION + self.failover()
    }

    /// I13: until the core's clients commit (60 s). A primary outside the core may have to be
    /// replaced because it cannot serve clients, and then its successor, which gets twice as long.
    #[must_use]
    pub fn progress(&self) -> Duration {
        self.timing.unresponsive() * 3 + self.failover() + self.repair()
    }

    /// I13: how long the clients must keep committing (20 s). A slow but needless failover would
    /// happen within this time.
    #[must_use]
    pub fn streak(&self) -> Duration {
        self.timing.unresponsive() + self.failover()
    }

    /// I13: the longest pause within that time (5 s). It allows for a few retransmissions.
    #[must_use]
    pub fn pause(&self) -> Duration {
        self.timing.stall_limit().max(Duration::from_secs(5))
    }

    /// R10: how long the verdict may contradict what the clients see (10 s).
    #[must_use]
    pub fn verdict(&self) -> Duration {
        (self.failover() * 2).max(Duration::from_secs(10))
    }

    /// R1: until writes resume, if `status` has estimated this time for the failover (5 s).
    #[must_use]
    pub fn forecast(&self, estimate: Duration) -> Duration {
        (estimate + Duration::from_secs(2)).max(Duration::from_secs(5)) * self.size
    }

    /// I13: the same while another member has a lasting fault (7.6 s).
    #[must_use]
    pub fn forecast_under_fault(&self, estimate: Duration) -> Duration {
        self.forecast(estimate * 2)
    }

    /// Any single step that takes longer with a larger database (10 s).
    #[must_use]
    pub fn repair(&self) -> Duration {
        REPAIR * self.size
    }

    fn election_wait(&self) -> Duration {
        Duration::from_millis(self.timing.election_wait_ms)
    }
}

/// How long a fault can hold up the cluster after it has ended.
fn aftermath(fault: &Fault, plan: &Plan) -> Duration {
    if let Fault::Postgres { flaw, .. } = fault {
        return flaw.slowdown();
    }
    // The others may have to wait for what the host has lost (L6, I8).
    if let Fault::ReplaceHost { .. } | Fault::Older { whole_host: true, .. } = fault {
        return Duration::from_millis(plan.cluster.timing.election_wait_ms);
    }
    // What has been sent on a slow link arrives at that link's speed.
    if let Fault::Link { flaw: LinkFlaw::Bandwidth { kbit }, .. } = fault {
        let is_load = |it: &&PlanEvent| {
            matches!(it.fault, Fault::Postgres { flaw: PostgresFlaw::BulkLoad, .. })
        };
        let bits = plan.events.iter().filter(is_load).count() as u64 * BULK_LOAD_BYTES * 8;
        return Duration::from_millis(bits / u64::from(*kbit));
    }
    let Fault::Request { request, .. } = fault else { return Duration::ZERO };
    if let ClusterRequest::Upgrade { max_pause, .. } = request {
        return max_pause.unwrap_or(Duration::from_secs(UpgradePlan::DEFAULT_PAUSE_S));
    }
    let is_forced =
        matches!(request, ClusterRequest::Failover { to: Some(_), accept_data_loss: true });
    if is_forced { REQUESTED_CANDIDATE } else { Duration::ZERO }
}
