//! Fault combinations that are not covered by the guarantee. See the table in
//! `docs/internals/proof.md`.
//!
//! The single-writer guarantee holds under almost every fault. Random plans never contain the few
//! excluded combinations, and a scenario that uses such a combination must say so explicitly.

use std::time::Duration;

use itertools::Itertools;
use pg_replica_protocol::control::{Mode, Settings};
use pg_replica_protocol::ha::MemberRequest;
use pg_replica_protocol::ids::millis;

use crate::invariants::Exemption;
use crate::runs::{unsupported_reason, world_of};

use super::check::{check_event, check_target};
use super::fault::{Fault, PostgresFlaw, Process, SocketFlaw};
use super::plan::{Plan, PlanEvent};
use super::request::ClusterRequest;
use super::target::Target;

/// How long `force-quorum` takes, including the restart of the remaining nodes.
const FORCE_QUORUM_TIME: Duration = Duration::from_secs(3);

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

/// Adds a drawn event to the plan, unless it is impossible there, or the guarantees would no longer
/// cover the plan. A violation would then mean nothing. Scenarios test what the guarantees exclude.
pub(super) fn add_if_guaranteed(plan: &mut Plan, mut event: PlanEvent) {
    let left = plan.duration.saturating_sub(event.at);
    event.lasts = event.lasts.map(|lasts| lasts.min(left));
    let joining = plan.joining().chain(event.fault.joining()).map(|(node, _)| node);
    let members = plan.cluster.members().chain(joining).collect();
    let is_possible = !left.is_zero()
        && check_event(&event, &members, plan.workload.clients()).is_ok()
        && check_target(&event, plan).is_ok();
    if !is_possible {
        return;
    }
    plan.events.push(event);
    let is_covered = outside_guarantee(plan).is_none()
        && survives_older_disk(plan)
        && survives_forced_quorum(plan)
        && survives_wait_for_all(plan)
        && keeps_core_intact(plan)
        && clones_only_minority(plan);
    if !is_covered || unsupported_reason(plan, world_of(plan)).is_some() {
        plan.events.pop();
    }
}

/// The promises for a disk that goes back hold if the other members return within
/// `election_wait_ms`. They all do when the faults end.
pub(super) fn allow_for_older_disk(plan: &mut Plan) {
    if has_older_disk(plan) && plan.core.is_none() {
        let wait = &mut plan.cluster.timing.election_wait_ms;
        *wait = millis(plan.duration * 2).max(*wait);
    }
}

/// With `wait_for_all`, an election waits for a host that is lost, until an operator overrides it.
fn survives_wait_for_all(plan: &Plan) -> bool {
    let is_lost = |event: &PlanEvent| matches!(event.fault, Fault::ReplaceHost { .. });
    !plan.cluster.wait_for_all || !plan.events.iter().any(is_lost)
}

/// Whether the members of the core keep their disks, and can do without the others. A replacement
/// would change the core itself. A node that starts needs DNS, and may wait for a remote site.
fn keeps_core_intact(plan: &Plan) -> bool {
    let Some(core) = plan.core else { return true };
    let before_core = || plan.events.iter().filter(|it| it.at < core.at).map(|it| &it.fault);
    let lacks_dns = |event: &PlanEvent| {
        matches!(event.fault, Fault::Sockets { flaw: SocketFlaw::DnsOutage, .. })
    };
    let needs_more = plan.events.iter().any(lacks_dns) || !plan.cluster.no_vote.is_empty();
    !before_core().any(|fault| loses_data(fault) || (needs_more && restarts_node(fault)))
}

fn restarts_node(fault: &Fault) -> bool {
    matches!(
        fault,
        Fault::Crash { process: Process::Host | Process::Node, .. }
            | Fault::CrashLoop { process: Process::Host | Process::Node, .. }
            | Fault::PowerLoss { .. }
            | Fault::Install { .. }
            | Fault::Disk { .. }
    )
}

/// Whether the clones of hosts are too few to form a second cluster, however the voters change.
fn clones_only_minority(plan: &Plan) -> bool {
    let clones = plan.events.iter().filter(|it| matches!(it.fault, Fault::HostCopy { .. })).count();
    let fewer = requests(plan).map(|(_, request)| {
        if let ClusterRequest::ForceQuorum { lost } = request {
            return lost.len();
        }
        usize::from(matches!(
            request,
            ClusterRequest::Remove { .. } | ClusterRequest::SetVote { votes: false, .. }
        ))
    });
    let voters = plan.cluster.members().filter(|node| !plan.cluster.no_vote.contains(node));
    clones == 0 || 2 * clones + fewer.sum::<usize>() < voters.count()
}

/// Whether the operator observes the limits of `force-quorum`: the remaining members have a copy of
/// the database, the lost hosts are off until the command has finished, `wait_for_all` holds them
/// back when they return, and nothing else overrides that wait.
fn survives_forced_quorum(plan: &Plan) -> bool {
    let is_forced = |(_, request): &(_, &_)| matches!(request, ClusterRequest::ForceQuorum { .. });
    let (at, _) = match requests(plan).filter(is_forced).at_most_one() {
        Ok(None) => return true,
        Ok(Some(forced)) => forced,
        Err(_) => return false,
    };
    let is_loss = |event: &PlanEvent| {
        let end = event.lasts.map_or(plan.duration, |lasts| event.at + lasts);
        matches!(event.fault, Fault::Crash { process: Process::Host, target: Target::Zone(1) })
            && event.at < at
            && end > at + FORCE_QUORUM_TIME
    };
    let overrides_wait = |(_, request): (_, &_)| {
        matches!(
            request,
            ClusterRequest::Failover { .. }
                | ClusterRequest::Remove { .. }
                | ClusterRequest::Member { request: MemberRequest::Reinitialize, .. }
        )
    };
    plan.cluster.wait_for_all
        && !plan.cluster.before_bootstrap
        && plan.events.iter().any(is_loss)
        && !plan.events.iter().any(|event| loses_data(&event.fault))
        && !requests(plan).any(overrides_wait)
}

fn requests(plan: &Plan) -> impl Iterator<Item = (Duration, &ClusterRequest)> {
    plan.events.iter().filter_map(|event| {
        let Fault::Request { request, .. } = &event.fault else { return None };
        Some((event.at, request))
    })
}

fn loses_data(fault: &Fault) -> bool {
    matches!(
        fault,
        Fault::Older { .. }
            | Fault::ReplaceHost { .. }
            | Fault::Postgres { flaw: PostgresFlaw::FileDamaged, .. }
    )
}

/// Whether the promises for a disk that goes back cover this plan: it happens once, and another
/// member keeps its data. In async mode, a primary that goes back can leave every member more than
/// `max_lag_bytes` behind, and then only an operator can decide.
fn survives_older_disk(plan: &Plan) -> bool {
    let losses = plan.events.iter().filter(|event| loses_data(&event.fault));
    let may_lag = !plan.is_ever_in(Mode::Async)
        || plan.cluster.max_lag_bytes >= Settings::default().max_lag_bytes;
    !has_older_disk(plan) || (losses.count() == 1 && may_lag && plan.cluster.nodes > 1)
}

/// Whether a disk goes back in this plan.
fn has_older_disk(plan: &Plan) -> bool {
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
