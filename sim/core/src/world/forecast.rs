//! **R1 the promise is kept.** If `status` predicted that writes would continue after the primary's
//! host fails, they resume within [`Limits::forecast`].
//!
//! **Check.** The forecast is computed from the Raft leader's reports immediately before the
//! failure. If the forecast says that writes will continue, some server must be able to acknowledge
//! commits in time.
//!
//! **Assumptions.** A forecast knows nothing of future faults, or of those that have no symptom. It
//! needs [`SHOWS_AFTER`] to notice a new fault. The check therefore applies only if the other
//! faults are visible and old enough, and it is called off by a further fault. `chaos explore`
//! checks R1 on real servers.

use std::time::Duration;

use pg_replica_protocol::control::ControlState;
use pg_replica_protocol::ha::{Core, Forecast, Forecaster};
use pg_replica_protocol::ids::{Moment, NodeId};

use crate::invariants::WorldView;
use crate::limits::Limits;
use crate::scenario::{Fault, Plan, Process};

use super::service_log::{FaultRecord, ServiceLog};

/// After this time a fault shows in the members' checks.
const SHOWS_AFTER: Duration = Duration::from_secs(9);
/// A report or a forecast that is older says nothing about the present.
const VALID_FOR: Duration = Duration::from_secs(1);
/// The primary is certainly gone so long after its failure was due.
const GONE_AFTER: Duration = Duration::from_millis(10);
/// The WAL of one commit of each client.
const IN_FLIGHT_BYTES: u64 = 1_000;

#[derive(Debug)]
pub(super) struct ForecastCheck {
    limits: Limits,
    /// When a host is going to fail, in true time. Forecasts are too expensive to make all the
    /// time.
    failures: Vec<Duration>,
    promise: Option<Promise>,
    /// When the primary failed, and how soon writes have to resume.
    due: Option<(Duration, Duration)>,
}

/// A forecast that writes would continue.
#[derive(Clone, Copy, Debug)]
struct Promise {
    at: Duration,
    primary: NodeId,
    estimate: Duration,
}

impl ForecastCheck {
    /// The check of a plan that `began` then.
    pub(super) fn new(plan: &Plan, began: Duration) -> Self {
        let failures = plan.events.iter().filter(|event| takes_host_down(&event.fault));
        let failures = failures.map(|event| began + event.at).collect();
        Self { limits: Limits::of(plan), failures, promise: None, due: None }
    }

    /// A member has taken a step `at` this true time, and at `now` by its own clock.
    pub(super) fn stepped(&mut self, at: Duration, now: Moment, core: &Core) {
        if !self.failures.iter().any(|failure| (at..at + VALID_FOR / 2).contains(failure)) {
            return;
        }
        let (Some(reports), control) = (core.reports(now), core.control()) else { return };
        let alive = reports.values().filter(|(_, age)| *age <= VALID_FOR).map(|(it, _)| it);
        let primary = control.elected.primary.filter(|_| control.primary_is_promoted());
        let position = primary.and_then(|node| reports.get(&node)?.0.position);
        self.promise = match Forecaster::new(control, alive, position).forecast(&core.raft().voters)
        {
            Forecast::WritesContinue(_) if !is_lag_foreseeable(control) => None,
            Forecast::WritesContinue(estimate) => {
                primary.map(|primary| Promise { at, primary, estimate })
            }
            Forecast::Blockers(_) => None,
        };
    }

    /// A fault hits these members. `earlier` has all other faults so far.
    pub(super) fn fault_began(
        &mut self,
        at: Duration,
        fault: &Fault,
        nodes: &[NodeId],
        earlier: &ServiceLog,
    ) {
        let is_known = |record: &FaultRecord| {
            let is_hidden = record.ended.is_none() && record.fault.is_unforeseeable();
            !is_hidden && at >= record.began + SHOWS_AFTER
        };
        let is_tested = |promise: &Promise| {
            takes_host_down(fault)
                && nodes == [promise.primary]
                && at <= promise.at + VALID_FOR
                && earlier.current_round().all(is_known)
        };
        let promise = self.promise.filter(is_tested);
        self.due = promise.map(|promise| (at, self.limits.forecast(promise.estimate)));
    }

    /// Whether the promise was kept, once that is known.
    pub(super) fn check_servers(
        &mut self,
        at: Duration,
        view: &WorldView,
    ) -> Option<Result<(), String>> {
        let goes_on = view.servers.iter().any(|server| server.could_acknowledge);
        let is_decided = |(failed, limit): &mut (Duration, Duration)| {
            at >= *failed + GONE_AFTER && (goes_on || at > *failed + *limit)
        };
        let (_, limit) = self.due.take_if(is_decided)?;
        let broken = format!(
            "the forecast said that writes would go on, but {} ms after the failure of the primary \
             no server could acknowledge commits",
            limit.as_millis()
        );
        Some(if goes_on { Ok(()) } else { Err(broken) })
    }
}

/// Whether `max_lag_bytes` leaves room for the commits that are in flight when the primary fails.
pub(super) fn is_lag_foreseeable(control: &ControlState) -> bool {
    control.sync.is_lossless() || control.settings.max_lag_bytes >= IN_FLIGHT_BYTES
}

fn takes_host_down(fault: &Fault) -> bool {
    matches!(fault, Fault::Crash { process: Process::Host, .. } | Fault::PowerLoss { .. })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scenario::{Target, read};

    const SECOND: Duration = Duration::from_secs(1);
    const LOSS: Fault = Fault::PowerLoss { target: Target::Primary };

    /// The result if the primary fails at 20 s, after these faults, and no server takes over.
    fn result_after(earlier: &ServiceLog) -> Option<Result<(), String>> {
        let plan = read("test.toml", "claim = \"c\"\nduration = \"9s\"").expect("a scenario");
        let mut check = ForecastCheck::new(plan.base(), Duration::ZERO);
        let (at, primary, nobody) = (SECOND * 20, NodeId(1), WorldView::default());
        check.promise = Some(Promise { at, primary, estimate: SECOND * 3 });
        check.fault_began(at, &LOSS, &[primary], earlier);
        assert_eq!(check.check_servers(at + SECOND * 5, &nobody), None, "there is still time");
        let result = check.check_servers(at + SECOND * 6, &nobody);
        assert_eq!(check.check_servers(at + SECOND * 7, &nobody), None, "it is reported once");
        result
    }

    #[test]
    fn only_a_fault_that_the_forecast_cannot_know_yet_excuses_it() {
        let mut earlier = ServiceLog::default();
        assert!(matches!(result_after(&earlier), Some(Err(_))));
        earlier.fault_began(SECOND, 0, &Fault::PowerLoss { target: Target::Standby });
        assert!(matches!(result_after(&earlier), Some(Err(_))));
        earlier.fault_began(SECOND * 19, 1, &Fault::PowerLoss { target: Target::Standby });
        assert_eq!(result_after(&earlier), None);
    }
}
