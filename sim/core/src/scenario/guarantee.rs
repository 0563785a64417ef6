//! Fault combinations that are not covered by the guarantee. See the table in
//! `docs/internals/proof.md`.
//!
//! The single-writer guarantee holds under almost every fault. Random plans never contain the few
//! excluded combinations, and a scenario that uses such a combination must say so explicitly.

use std::time::Duration;

use pg_replica_protocol::control::{Mode, Settings};

use crate::invariants::Exemption;

use super::fault::{Fault, PostgresFlaw, Process};
use super::plan::{Cluster, Plan, PlanEvent};

/// Why the guarantee of one writer does not cover this plan. `None`: it covers the plan.
#[must_use]
pub fn outside_guarantee(plan: &Plan) -> Option<&'static str> {
    let fenced = plan.cluster.commit_fence;
    let guards_die = plan.events.iter().any(|event| hits(event, Process::Guard));
    let managers_fail = plan.events.iter().any(|event| hits(event, Process::Node));
    if guards_die && (managers_fail || guard_fails_on_frozen_host(plan)) && !fenced {
        // In quorum-sync mode no rows are lost, but nothing stops the old primary either.
        return Some(
            "without the commit fence, nothing stops an old primary whose guard and node have both \
             failed",
        );
    }
    if !plan.is_ever_in(Mode::Async) {
        return None;
    }
    if rate_spread(&plan.events) > plan.cluster.timing.clock_rate_ppm {
        return Some(why(Exemption::ClockBeyondRate));
    }
    let exemptions = plan.events.iter().filter_map(|event| freeze_exemption(event, &plan.cluster));
    exemptions.map(why).next()
}

/// Whether a guard may fail while its host is frozen. The node is frozen with the host, so both
/// have failed then.
fn guard_fails_on_frozen_host(plan: &Plan) -> bool {
    let end = |event: &PlanEvent| event.lasts.map_or(plan.duration, |lasts| event.at + lasts);
    plan.events.iter().filter(|event| freezes_host(event)).any(|freeze| {
        let mut of_guards = plan.events.iter().filter(|event| hits(event, Process::Guard));
        of_guards.any(|fault| fault.at <= end(freeze) && freeze.at <= end(fault))
    })
}

fn freezes_host(event: &PlanEvent) -> bool {
    matches!(event.fault, Fault::Freeze { process: Process::Host, .. })
}

/// Whether the promises for a disk that goes back cover this plan: it happens once, and no other
/// member loses its data. In async mode, a primary that goes back can leave every member more than
/// `max_lag_bytes` behind, and then only an operator can decide.
pub(super) fn survives_older_disk(plan: &Plan) -> bool {
    let losses = plan.events.iter().filter(|event| {
        matches!(
            event.fault,
            Fault::Older { .. }
                | Fault::ReplaceHost { .. }
                | Fault::Postgres { flaw: PostgresFlaw::FileDamaged, .. }
        )
    });
    let may_lag = !plan.is_ever_in(Mode::Async)
        || plan.cluster.max_lag_bytes >= Settings::default().max_lag_bytes;
    !has_older_disk(plan) || (losses.count() == 1 && may_lag)
}

/// Whether a disk goes back in this plan.
pub(super) fn has_older_disk(plan: &Plan) -> bool {
    plan.events.iter().any(|event| matches!(event.fault, Fault::Older { .. }))
}

/// Whether a short freeze of a whole host may include the end of its lease, because other faults
/// have delayed the renewals. The guard then wakes up a moment too late.
pub(super) fn short_freeze_may_outlast_lease(plan: &Plan) -> bool {
    !plan.cluster.commit_fence && plan.events.len() > 1 && plan.events.iter().any(freezes_host)
}

/// Why the guarantee does not cover a run with this freeze of a whole host, if it does not.
fn freeze_exemption(event: &PlanEvent, cluster: &Cluster) -> Option<Exemption> {
    let Fault::Freeze { process: Process::Host, with_clock, .. } = event.fault else { return None };
    if with_clock {
        return Some(Exemption::HostFrozenWithClock);
    }
    // After half a lease, a renewal that was due just before the freeze is still in time. The
    // checks then consider whether the lease really ended during the freeze.
    let lease = Duration::from_millis(cluster.timing.lease_ms);
    let short = event.lasts.is_some_and(|lasts| lasts * 2 <= lease);
    (!cluster.commit_fence && !short).then_some(Exemption::HostFrozen)
}

fn why(exemption: Exemption) -> &'static str {
    match exemption {
        Exemption::HostFrozen => {
            "in async mode without the commit fence, a frozen host can acknowledge writes after \
             its lease, until its guard wakes up"
        }
        Exemption::HostFrozenWithClock => {
            "in async mode, a host that was frozen with its clock can acknowledge writes for up to \
             one lease too long"
        }
        Exemption::ClockBeyondRate => {
            "in async mode, the guarantee needs clocks whose rates differ by at most clock_rate_ppm"
        }
    }
}

/// The greatest difference between the rates of two clocks, in ppm.
fn rate_spread(events: &[PlanEvent]) -> u64 {
    let rates = events.iter().filter_map(|event| {
        if let Fault::ClockRate { ppm, .. } = event.fault { Some(ppm) } else { None }
    });
    let (low, high) =
        rates.fold((0, 0), |(low, high): (i64, i64), ppm| (low.min(ppm), high.max(ppm)));
    high.abs_diff(low)
}

fn hits(event: &PlanEvent, which: Process) -> bool {
    match &event.fault {
        Fault::Crash { process, .. }
        | Fault::CrashLoop { process, .. }
        | Fault::Freeze { process, .. } => *process == which,
        // A node exits when its disk is full or fails.
        Fault::Disk { .. } => which == Process::Node,
        Fault::Install { .. } => which == Process::Node,
        Fault::Older { whole_host, .. } => which == Process::Node && !whole_host,
        // The node cannot fence the primary.
        Fault::Postgres { flaw: PostgresFlaw::StopFails, .. } => which == Process::Node,
        Fault::Partition { .. }
        | Fault::Firewall { .. }
        | Fault::HalfOpen { .. }
        | Fault::LogStall { .. }
        | Fault::Link { .. }
        | Fault::PowerLoss { .. }
        | Fault::HostCopy { .. }
        | Fault::ReplaceHost { .. }
        | Fault::ClockRate { .. }
        | Fault::ClockJump { .. }
        | Fault::Postgres { .. }
        | Fault::Sockets { .. }
        | Fault::Request { .. } => false,
    }
}
