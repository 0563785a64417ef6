//! **R1 the promise is kept.** If `status` predicted that writes would continue after the primary's
//! host fails, they resume within 5 s.
//!
//! **Check.** The forecast is computed from the Raft leader's reports immediately before the
//! failure. If the forecast says that writes will continue, some server must be able to acknowledge
//! commits in time.
//!
//! **Assumptions.** The forecast cannot account for Raft disk faults, packet loss or future faults.
//! A run is therefore checked only if the plan's other events either occur later or satisfy
//! [`is_visible`]. `chaos explore` checks R1 on real servers.

use std::time::Duration;

use pg_replica_protocol::ha::{Core, Forecast, Forecaster};
use pg_replica_protocol::ids::Moment;

use crate::invariants::WorldView;
use crate::scenario::{
    ClusterRequest, Fault, Plan, PlanEvent, Ports, PostgresFlaw, Process, Target,
};

/// How soon writes have to go on.
const LIMIT: Duration = Duration::from_secs(5);
/// A forecast of a longer time, as with a long lease, does not promise [`LIMIT`].
const EXPECTED_MAX: Duration = Duration::from_secs(3);
/// After this time a fault shows in the members' checks.
const SHOWS_AFTER: Duration = Duration::from_secs(9);
/// A report or a forecast that is older says nothing about the present.
const VALID_FOR: Duration = Duration::from_secs(1);
/// The primary is certainly gone so long after its failure was due.
const GONE_AFTER: Duration = Duration::from_millis(10);

/// The check, for one failure of the primary's host.
#[derive(Debug)]
pub(super) struct ForecastCheck {
    /// When the host fails, in true time.
    fails_at: Duration,
    limit: Duration,
    /// Whether the last forecast before that said yes. `false` again once the verdict is known.
    is_promised: bool,
}

impl ForecastCheck {
    /// The check of a plan that `began` then; `None` if the assumptions do not hold for it.
    pub(super) fn of(plan: &Plan, began: Duration) -> Option<Self> {
        if plan.core.is_some() {
            // I13 checks the forecast of such a plan.
            return None;
        }
        let failure = plan.events.iter().find(|event| {
            let target = Target::Primary;
            [Fault::Crash { process: Process::Host, target }, Fault::PowerLoss { target }]
                .contains(&event.fault)
        })?;
        let limit = LIMIT * plan.cluster.size;
        let end = failure.at + limit;
        let outlasts = |event: &PlanEvent| event.lasts.is_none_or(|lasts| event.at + lasts >= end);
        let is_known = |event: &PlanEvent| {
            is_visible(&event.fault) && event.at + SHOWS_AFTER <= failure.at && outlasts(event)
        };
        let mut others = plan.events.iter().filter(|event| !std::ptr::eq(*event, failure));
        let applies = others.all(|event| event.at > end || is_known(event));
        let check = Self { fails_at: began + failure.at, limit, is_promised: false };
        (applies && outlasts(failure) && plan.duration >= end).then_some(check)
    }

    /// A member has taken a step `at` this true time, and at `now` by its own clock.
    pub(super) fn stepped(&mut self, at: Duration, now: Moment, core: &Core) {
        if at >= self.fails_at || at + VALID_FOR < self.fails_at {
            return;
        }
        let (Some(reports), control) = (core.reports(now), core.control()) else { return };
        let alive = reports.values().filter(|(_, age)| *age <= VALID_FOR).map(|(it, _)| it);
        let primary = control.elected.primary.and_then(|node| reports.get(&node));
        let forecaster = Forecaster::new(control, alive, primary.and_then(|(it, _)| it.position));
        let forecast = forecaster.forecast(&core.raft().voters);
        self.is_promised = control.primary_is_promoted()
            && matches!(forecast, Forecast::WritesContinue(after) if after <= EXPECTED_MAX);
    }

    /// The violation, at the first look at the servers after the limit.
    pub(super) fn check_servers(&mut self, at: Duration, view: &WorldView) -> Option<String> {
        if !self.is_promised || at < self.fails_at + GONE_AFTER {
            return None;
        }
        let goes_on = view.servers.iter().any(|server| server.could_acknowledge);
        let is_late = at > self.fails_at + self.limit;
        self.is_promised = !goes_on && !is_late;
        (is_late && !goes_on).then(|| {
            format!(
                "the forecast said that writes would go on, but {} s after the failure of the \
                 primary no server could acknowledge commits",
                self.limit.as_secs()
            )
        })
    }
}

/// Whether the members' reports show all that this event does to a failover.
fn is_visible(fault: &Fault) -> bool {
    matches!(
        fault,
        Fault::Partition { ports: Ports::Postgres, .. }
            | Fault::Postgres { flaw: PostgresFlaw::WalsenderStuck, .. }
            | Fault::Request { request: ClusterRequest::SetMode { .. }, .. }
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scenario::read_file;

    const SECOND: Duration = Duration::from_secs(1);

    fn plan() -> Plan {
        let file = "/../../scenarios/requests/lagging-standbys-during-change-to-quorum-sync.toml";
        read_file(&format!("{}{file}", env!("CARGO_MANIFEST_DIR"))).expect("a good file").plan(0)
    }

    #[test]
    fn a_broken_promise_is_reported_once() {
        let mut check = ForecastCheck::of(&plan(), SECOND).expect("R1 applies");
        let (end, nobody) = (check.fails_at + LIMIT, WorldView::default());
        assert_eq!(check.check_servers(end + SECOND, &nobody), None, "nothing was promised");
        check.is_promised = true;
        assert_eq!(check.check_servers(end, &nobody), None);
        assert!(check.check_servers(end + SECOND, &nobody).is_some());
        assert_eq!(check.check_servers(end + SECOND * 2, &nobody), None);
    }

    #[test]
    fn a_fault_that_the_forecast_cannot_know_yet_excuses_it() {
        let mut plan = plan();
        plan.events[1].at = plan.events[2].at - SECOND;
        assert!(ForecastCheck::of(&plan, SECOND).is_none());
    }
}
