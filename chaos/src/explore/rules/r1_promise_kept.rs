//! **R1 the promise is kept.** If `status` predicted that writes would continue, they resume within
//! 5 s with the lowest `failover_timeout_ms`. A higher timeout adds the difference after a crash,
//! and a primary that merely hangs adds `unresponsive_ms` instead. If `status` gave a time
//! estimate, the failover takes at most twice that long plus 2 s. If it predicted that writes would
//! stop, it must have given the reason.

use std::time::Duration;

use pg_replica_protocol::control::Timing;

use super::seconds;
use crate::cluster_under_test::FASTEST_FAILOVER_TIMEOUT_MS;
use crate::explore::action::{Effect, FaultKind};
use crate::explore::record::{Record, Round};

pub(super) const WRITABLE_WITHIN: Duration = Duration::from_secs(5);
const FORECAST_MARGIN: Duration = Duration::from_secs(2);

/// How long writes may stop after a fault.
#[must_use]
pub fn limit(kind: FaultKind, only_hangs: bool, timing: &Timing) -> Duration {
    if only_hangs {
        return WRITABLE_WITHIN + timing.unresponsive();
    }
    if kind != FaultKind::Crash {
        return WRITABLE_WITHIN;
    }
    let patience_ms = timing.failover_timeout_ms.saturating_sub(FASTEST_FAILOVER_TIMEOUT_MS);
    WRITABLE_WITHIN + Duration::from_millis(patience_ms)
}

pub(super) fn check(record: &Record) -> Option<String> {
    if record.prelude.stoppage.as_ref().is_some_and(|said| said.complaints.is_empty()) {
        return Some("the actions stopped all writes, and `status` named no cause".into());
    }
    record.rounds.iter().find_map(|round| check_round(record, round))
}

fn check_round(record: &Record, round: &Round) -> Option<String> {
    let Round { fault, promise, .. } = round;
    if !promise.writes_continue && promise.complaints.is_empty() {
        return Some(format!("before {fault}, `status` promised no writes and named no cause"));
    }
    let is_promised = promise.writes_continue && !record.effects.contains(&Effect::DelayFailover);
    let of_plan = record.writable_within.map(|limit| (limit, "the plan expects"));
    let of_rule = is_promised.then_some((round.limit, "`status` said"));
    let of_forecast = forecast_limit(round).filter(|_| is_promised).map(|it| (it, "`status` said"));
    let (limit, because) = of_plan.or(of_rule).into_iter().chain(of_forecast).min()?;
    let outage = record.outage(round);
    let open = if outage.to == round.fault_span.to { ", until the fault was ended" } else { "" };
    (outage.length() > limit + record.uncertainty(outage)).then(|| {
        format!(
            "{because} that writes would go on, but after {fault} no client could write for \
             {}{open}; the limit is {}",
            seconds(outage.length()),
            seconds(limit)
        )
    })
}

/// The time that `status` names is for a lost host, so a primary that hangs keeps its extra time.
fn forecast_limit(round: &Round) -> Option<Duration> {
    let is_failover = matches!(round.kind, FaultKind::Crash | FaultKind::Switchover);
    let expected = round.promise.expected.filter(|_| is_failover)?;
    let limit = 2 * expected + FORECAST_MARGIN;
    if round.only_hangs {
        return Some(limit + round.limit.saturating_sub(WRITABLE_WITHIN));
    }
    Some(limit)
}

#[cfg(test)]
mod tests {
    use super::super::testing::{broken, run_with_outage, span};
    use super::*;
    use crate::explore::status::Promise;

    #[test]
    fn a_failover_takes_at_most_twice_the_named_time_plus_two_seconds() {
        for (named, ms, expected) in [(1, 4_000, false), (1, 4_500, true), (3, 5_500, true)] {
            let mut record = run_with_outage(ms);
            record.rounds[0].promise.expected = Some(Duration::from_secs(named));
            assert_eq!(check(&record).is_some(), expected);
        }
    }

    #[test]
    fn writes_that_return_late_or_never_break_the_promise() {
        assert_eq!(check(&run_with_outage(5_000)), None);
        assert_eq!(broken(&run_with_outage(5_500)), ["R1"]);
        assert!(check(&run_with_outage(32_000)).unwrap().contains("until the fault was ended"));
    }

    #[test]
    fn a_primary_that_only_hangs_gets_more_time() {
        for (ms, expected) in [(19_000, false), (21_000, true)] {
            let mut record = run_with_outage(ms);
            record.rounds[0].limit = limit(FaultKind::Crash, true, &Timing::default());
            assert_eq!(check(&record).is_some(), expected);
        }
    }

    #[test]
    fn the_failover_timeout_extends_only_the_limit_after_a_crash() {
        let limit_ms = |kind, failover_timeout_ms| {
            limit(kind, false, &Timing { failover_timeout_ms, ..Timing::default() }).as_millis()
        };
        assert_eq!(limit_ms(FaultKind::Crash, 200), 5_000);
        assert_eq!(limit_ms(FaultKind::Crash, 2_000), 6_800);
        assert_eq!(limit_ms(FaultKind::Switchover, 2_000), 5_000);
    }

    #[test]
    fn time_in_which_the_machine_stood_still_does_not_count() {
        let mut record = run_with_outage(6_000);
        record.stalls = vec![span(20_000, 25_000)];
        assert!(check(&record).is_some());
        record.stalls = vec![span(11_000, 12_000)];
        assert_eq!(check(&record), None);
    }

    #[test]
    fn a_no_needs_a_cause_and_does_not_lift_the_limit_of_a_plan() {
        let mut record = run_with_outage(30_000);
        record.rounds[0].promise = Promise::default();
        assert!(check(&record).unwrap().contains("named no cause"));
        record.rounds[0].promise.complaints.push("n2: replay is paused".into());
        assert_eq!(check(&record), None);
        record.writable_within = Some(Duration::from_secs(3));
        assert!(check(&record).unwrap().contains("the plan expects"));
    }

    #[test]
    fn writes_that_stop_without_a_fault_need_a_cause() {
        let mut record = run_with_outage(1_000);
        record.prelude.stoppage = Some(Promise::default());
        assert_eq!(broken(&record), ["R1", "R8"]);
    }
}
