//! **I15 no needless intervention.** Ending an epoch, recording a single copy, stopping a server
//! and closing a session are interventions. Each needs a reason:
//!
//! 1. A disturbance that is over within `failover_timeout_ms` is none, whichever members it hits.
//! 2. Neither is a longer one during which no majority was in contact, because nobody could have
//!    been elected. This holds until shortly before `unresponsive_ms`.
//! 3. A primary that has not been replaced is stopped only because of a fault of its server, or
//!    after `unresponsive_ms` without a lease.
//!
//! **Check.** The world reports each fault and each intervention. Overlapping faults form one
//! disturbance, and so do faults that recur before the cluster has been healthy for [`CALM_AFTER`].
//! Only the true times of the faults count, not what any member has concluded. These faults do no
//! damage, so once they are over, the clients would have carried on without an intervention.
//!
//! **Assumptions.** A fault that does damage, such as a crash, may justify a repair however brief
//! it is, and so may an operator's request. Rules 1 and 2 apply again once its disturbance is over.
//!
//! **Tested by** the unit tests below and the mutants for I15 in `docs/internals/proof.md`.

use std::collections::BTreeMap;
use std::time::Duration;

use pg_replica_protocol::control::{ControlState, Timing};
use pg_replica_protocol::ids::{Epoch, NodeId};

use crate::scenario::{DiskFlaw, Fault, LinkFlaw, PostgresFlaw};

use super::{Check, Findings};

/// A disturbance is over once the cluster has been healthy for this long.
const CALM_AFTER: Duration = Duration::from_secs(3);
/// The time that the members get to reconnect after all of them have been out of contact.
const RECONNECT_TIME: Duration = Duration::from_secs(5);
/// A connection that a firewall has forgotten ends only when TCP gives up on it.
const DEAD_CONNECTION_TIME: Duration = Duration::from_secs(15);
/// The oracle looks at the lease ten times a second, and clocks may run 1% fast.
const LAPSE_ACCURACY: Duration = Duration::from_millis(400);

/// Something that the cluster does, and that a client or an operator would notice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
pub enum Intervention {
    #[display("{_0} was ended")]
    EndEpoch(Epoch),
    #[display("a single copy was recorded")]
    SingleCopy,
    #[display("PostgreSQL was stopped on {_0}")]
    StopServer(NodeId),
    #[display("a session got an error or was closed")]
    CloseSession,
}

/// What the check needs to know about the cluster at one time.
#[derive(Clone, Copy, Debug, Default)]
pub struct Conditions {
    /// Whether the primary can commit, and all standbys are streaming from it.
    pub is_healthy: bool,
    /// Whether some running voter is in contact with a majority.
    pub has_majority: bool,
    /// Whether the elected primary is running without a lease.
    pub is_fenced: bool,
    /// Whether an operator's request has yet to be carried out.
    pub has_request: bool,
}

/// What a fault can justify.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Harm {
    /// Nothing, however long it lasts.
    None,
    /// It holds things up until it has ended, plus this long.
    Delay(Duration),
    /// It destroys something, which may go unnoticed for this long, or it is an operator's request.
    Damage(Duration),
}

impl Harm {
    fn of(fault: &Fault) -> Self {
        match fault {
            Fault::Link { flaw: LinkFlaw::Bandwidth { .. }, .. }
            | Fault::Postgres { flaw: PostgresFlaw::BulkLoad, .. } => Self::None,
            Fault::Link {
                flaw: LinkFlaw::Delay { delay } | LinkFlaw::Latency { delay }, ..
            }
            | Fault::Disk { flaw: DiskFlaw::Slow { latency: delay }, .. } => Self::Delay(*delay),
            Fault::Partition { .. }
            | Fault::Firewall { refuses: false, .. }
            | Fault::Link { .. }
            | Fault::Freeze { .. }
            | Fault::LogStall { .. }
            | Fault::Disk { flaw: DiskFlaw::Stall, .. }
            | Fault::Postgres { flaw: PostgresFlaw::Hang | PostgresFlaw::DiskStall, .. } => {
                Self::Delay(Duration::ZERO)
            }
            Fault::HalfOpen { .. } => Self::Damage(DEAD_CONNECTION_TIME),
            Fault::Firewall { .. }
            | Fault::Crash { .. }
            | Fault::CrashLoop { .. }
            | Fault::PowerLoss { .. }
            | Fault::Older { .. }
            | Fault::HostCopy { .. }
            | Fault::ReplaceHost { .. }
            | Fault::Install { .. }
            | Fault::ClockRate { .. }
            | Fault::ClockJump { .. }
            | Fault::Disk { .. }
            | Fault::Postgres { .. }
            | Fault::Sockets { .. }
            | Fault::Request { .. } => Self::Damage(Duration::ZERO),
        }
    }
}

/// Whether a fault can be a reason to stop a primary that has not been replaced.
fn concerns_server(fault: &Fault) -> bool {
    let changes_the_host =
        matches!(fault, Fault::Older { .. } | Fault::ClockRate { .. } | Fault::Request { .. });
    fault.is_about_postgres() || changes_the_host
}

#[derive(Debug)]
struct Disturbance {
    began: Duration,
    /// The events that have not ended, and for how long each will linger.
    active: BTreeMap<usize, Duration>,
    /// When the last of the other events stopped having an effect.
    ended: Duration,
    /// Whether a majority was in contact at any time while an event was active.
    had_majority: bool,
    concerns_server: bool,
    has_damage: bool,
}

impl Disturbance {
    fn lasted(&self, at: Duration) -> Duration {
        let until = if self.active.is_empty() { self.ended } else { at };
        until.saturating_sub(self.began)
    }

    fn justifies_intervention(&self, at: Duration, timing: &Timing) -> bool {
        let limit = if self.had_majority || self.concerns_server {
            timing.failover_timeout()
        } else {
            timing.unresponsive() - RECONNECT_TIME
        };
        self.has_damage || self.lasted(at) > limit
    }
}

#[derive(Debug, Default)]
pub(super) struct NoNeedlessIntervention {
    /// The check begins once the cluster has been healthy.
    has_begun: bool,
    disturbance: Option<Disturbance>,
    healthy_since: Option<Duration>,
    fenced_since: Option<Duration>,
    /// The last epoch whose primary went without a lease for `unresponsive_ms`.
    overdue: Option<Epoch>,
    /// A slow link can keep a standby from confirming anything, even long after the fault.
    had_slow_link: bool,
}

impl NoNeedlessIntervention {
    pub(super) fn fault_began(&mut self, at: Duration, event: usize, fault: &Fault) {
        self.had_slow_link |= matches!(fault, Fault::Link { flaw: LinkFlaw::Bandwidth { .. }, .. });
        let harm = Harm::of(fault);
        let lingers = match harm {
            Harm::None => return,
            Harm::Delay(lingers) | Harm::Damage(lingers) => lingers,
        };
        let disturbance = self.disturbance.get_or_insert(Disturbance {
            began: at,
            active: BTreeMap::new(),
            ended: at,
            had_majority: false,
            concerns_server: false,
            has_damage: false,
        });
        disturbance.active.insert(event, lingers);
        disturbance.concerns_server |= concerns_server(fault);
        disturbance.has_damage |= matches!(harm, Harm::Damage(_));
        self.healthy_since = None;
        if fault.is_momentary() {
            self.fault_ended(at, event);
        }
    }

    /// Whether a disturbance has ended without justifying an intervention.
    pub(super) fn had_harmless_disturbance(&self, at: Duration, timing: &Timing) -> bool {
        let is_harmless = |it: &Disturbance| !it.justifies_intervention(at, timing);
        let just_ended = |it: &Disturbance| it.active.is_empty() && at >= it.ended;
        self.has_begun
            && self.disturbance.as_ref().is_some_and(|it| is_harmless(it) && just_ended(it))
    }

    pub(super) fn fault_ended(&mut self, at: Duration, event: usize) {
        if let Some(disturbance) = &mut self.disturbance
            && let Some(lingers) = disturbance.active.remove(&event)
        {
            disturbance.ended = disturbance.ended.max(at + lingers);
        }
    }

    /// Called ten times a second.
    pub(super) fn tick(&mut self, at: Duration, control: &ControlState, now: Conditions) {
        self.has_begun |= now.is_healthy;
        self.fenced_since = now.is_fenced.then(|| self.fenced_since.unwrap_or(at));
        let limit = control.settings.timing.unresponsive() - LAPSE_ACCURACY;
        if self.fenced_since.is_some_and(|since| at >= since + limit) {
            self.overdue = Some(control.elected.epoch);
        }
        let Some(disturbance) = &mut self.disturbance else { return };
        let is_active = !disturbance.active.is_empty();
        disturbance.had_majority |= is_active && now.has_majority;
        let is_calm = now.is_healthy && !now.has_request && !is_active && at >= disturbance.ended;
        self.healthy_since = is_calm.then(|| self.healthy_since.unwrap_or(at));
        if self.healthy_since.take_if(|since| at >= *since + CALM_AFTER).is_some() {
            self.disturbance = None;
        }
    }

    pub(super) fn check(
        &self,
        at: Duration,
        intervention: Intervention,
        control: &ControlState,
        findings: &mut Findings,
    ) {
        if let Some(why_not) = self.why_needless(at, intervention, control) {
            let what = format!("{intervention}, although {why_not}");
            findings.add_violation(Check::I15, at, what);
        }
    }

    fn why_needless(
        &self,
        at: Duration,
        intervention: Intervention,
        control: &ControlState,
    ) -> Option<String> {
        if !self.has_begun || (self.had_slow_link && intervention == Intervention::SingleCopy) {
            return None;
        }
        let timing = &control.settings.timing;
        let long = self.disturbance.as_ref().filter(|it| it.justifies_intervention(at, timing));
        if long.is_none() {
            return Some(self.describe_disturbance(at));
        }
        let stops_primary = control.primary_is_promoted()
            && control.elected.primary.map(Intervention::StopServer) == Some(intervention);
        let has_reason = long.is_some_and(|it| it.concerns_server)
            || self.overdue == Some(control.elected.epoch);
        (stops_primary && !has_reason).then(|| {
            let lapse = self.fenced_since.map_or(Duration::ZERO, |since| at - since);
            format!("it was still the primary, and had no lease for only {} ms", lapse.as_millis())
        })
    }

    fn describe_disturbance(&self, at: Duration) -> String {
        let Some(disturbance) = &self.disturbance else {
            return "nothing had disturbed the cluster".into();
        };
        let ms = disturbance.lasted(at).as_millis();
        if disturbance.had_majority {
            format!("the disturbance had lasted only {ms} ms")
        } else {
            format!("no majority had been in contact during the disturbance of {ms} ms")
        }
    }
}

#[cfg(test)]
mod tests {
    use pg_replica_protocol::control::TimelineRecord;

    use super::super::testing::{ms, origin, state};
    use super::*;
    use crate::scenario::{Process, Target};

    const HEALTHY: Conditions =
        Conditions { is_healthy: true, has_majority: true, is_fenced: false, has_request: false };
    const FAILOVER: Intervention = Intervention::EndEpoch(Epoch(1));
    const KILL: Intervention = Intervention::StopServer(NodeId(1));

    fn control() -> ControlState {
        let mut control = state(2, 1, Some(1));
        let record = TimelineRecord { primary: NodeId(1), origin: origin(1, 1, 0) };
        control.timelines.insert(Epoch(1), record);
        control
    }

    /// The check after the primary's host was frozen during these spans, and is without a lease.
    fn after(spans: &[(u64, u64)], has_majority: bool) -> NoNeedlessIntervention {
        let target = Target::Primary;
        let freeze = Fault::Freeze { process: Process::Host, target, with_clock: false };
        let frozen = Conditions { is_healthy: false, has_majority, is_fenced: true, ..HEALTHY };
        let mut check = NoNeedlessIntervention::default();
        let mut now = 0;
        for (event, &(from, until)) in spans.iter().enumerate() {
            (now..from).step_by(100).for_each(|at| check.tick(ms(at), &control(), HEALTHY));
            check.fault_began(ms(from), event, &freeze);
            (from..until).step_by(100).for_each(|at| check.tick(ms(at), &control(), frozen));
            check.fault_ended(ms(until), event);
            now = until;
        }
        check
    }

    fn is_needless(check: &NoNeedlessIntervention, intervention: Intervention) -> bool {
        check.why_needless(ms(20_000), intervention, &control()).is_some()
    }

    #[test]
    fn a_disturbance_justifies_a_failover_only_if_it_outlasts_the_timeout() {
        assert!(is_needless(&after(&[(1_000, 3_000)], true), FAILOVER));
        assert!(!is_needless(&after(&[(1_000, 3_001)], true), FAILOVER));
    }

    #[test]
    fn disturbances_add_up_only_if_they_recur_soon() {
        assert!(!is_needless(&after(&[(1_000, 2_000), (4_000, 5_000)], true), FAILOVER));
        assert!(is_needless(&after(&[(1_000, 2_000), (6_000, 7_000)], true), FAILOVER));
    }

    #[test]
    fn a_crash_is_no_excuse_once_the_cluster_has_recovered_from_it() {
        let mut check = after(&[(1_000, 1_100)], true);
        let crash = Fault::Crash { process: Process::Postgres, target: Target::Standby };
        check.fault_began(ms(2_000), 1, &crash);
        assert!(!is_needless(&check, FAILOVER));
        (2_000..6_000).step_by(100).for_each(|at| check.tick(ms(at), &control(), HEALTHY));
        assert!(is_needless(&check, FAILOVER));
    }

    #[test]
    fn ten_seconds_without_a_majority_justify_nothing() {
        assert!(is_needless(&after(&[(1_000, 11_000)], false), FAILOVER));
        assert!(!is_needless(&after(&[(1_000, 11_001)], false), FAILOVER));
    }

    #[test]
    fn a_primary_that_was_not_replaced_survives_without_a_lease_until_it_is_overdue() {
        assert!(is_needless(&after(&[(1_000, 15_000)], true), KILL));
        assert!(!is_needless(&after(&[(1_000, 16_100)], true), KILL));
    }

    #[test]
    fn only_a_fault_of_the_server_justifies_stopping_the_primary_at_once() {
        let after_crash_of = |process| {
            let mut check = NoNeedlessIntervention::default();
            check.tick(ms(0), &control(), HEALTHY);
            check.fault_began(ms(0), 0, &Fault::Crash { process, target: Target::Primary });
            check
        };
        assert!(!is_needless(&after_crash_of(Process::Node), FAILOVER));
        assert!(is_needless(&after_crash_of(Process::Node), KILL));
        assert!(!is_needless(&after_crash_of(Process::Postgres), KILL));
    }
}
