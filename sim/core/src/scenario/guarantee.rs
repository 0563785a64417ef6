//! Fault combinations that are not covered by the guarantee. See the table in
//! `docs/internals/proof.md`.
//!
//! The single-writer guarantee holds under almost every fault. Random plans never contain the few
//! excluded combinations, and a scenario that uses such a combination must say so explicitly.

use pg_replica_protocol::control::{Mode, Settings};

use crate::invariants::Exemption;

use super::fault::{Fault, PostgresFlaw, Process};
use super::plan::{Plan, PlanEvent};

/// Why the guarantee of one writer does not cover this plan. `None`: it covers the plan.
#[must_use]
pub fn outside_guarantee(plan: &Plan) -> Option<&'static str> {
    if !plan.is_ever_in(Mode::Async) {
        return None;
    }
    if rate_spread(&plan.events) > plan.cluster.timing.clock_rate_ppm {
        return Some(why(Exemption::ClockBeyondRate));
    }
    let stops_clock = |event: &PlanEvent| {
        matches!(event.fault, Fault::Freeze { process: Process::Host, with_clock: true, .. })
    };
    plan.events.iter().any(stops_clock).then(|| why(Exemption::HostFrozenWithClock))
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

fn why(exemption: Exemption) -> &'static str {
    match exemption {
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
