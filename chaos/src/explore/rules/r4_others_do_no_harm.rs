//! **R4 others do no harm.** An unprivileged role, an unauthenticated network client or another
//! user on the host must not be able to trigger or delay a failover. The same applies to killing
//! PostgreSQL. An action by a DBA or the platform may get PostgreSQL killed or cause a failover,
//! but only if the action's `may` key lists that effect.

use std::time::Duration;

use super::seconds;
use crate::explore::action::Effect;
use crate::explore::record::{Prelude, Record, Span};

/// With the lowest `failover_timeout_ms`, a machine that stands still for this long within one
/// lease can cost a healthy primary its role. A higher timeout raises the limit to half of itself,
/// because the clients do not notice every stall.
const STALL_MAX: Duration = Duration::from_millis(300);
const LEASE: Duration = Duration::from_secs(2);

pub(super) fn check(record: &Record) -> Option<String> {
    let failed = record.failed_checks.iter().find(|failed| !failed.is_privileged);
    let harm = harm(record).filter(|_| spoiled_by_busy_machine(record).is_none());
    harm.or_else(|| failed.map(|failed| failed.what.clone())).or_else(|| delay(record))
}

/// Why a kill or a failover in this run cannot be blamed on its actions.
pub(super) fn spoiled_by_busy_machine(record: &Record) -> Option<String> {
    let before_fault = record.stalls.iter().filter(|stall| {
        let Span { from, to } = record.prelude.span;
        stall.to > from && stall.from < to
    });
    let in_a_lease =
        |it: &Span| Span { from: it.from, to: it.from + LEASE }.covered_by(&record.stalls);
    let stall_max = STALL_MAX.max(record.failover_timeout / 2);
    let longest = before_fault.map(in_a_lease).max().filter(|it| *it > stall_max)?;
    Some(format!("{}, but the machine stood still for {}", harm(record)?, seconds(longest)))
}

fn harm(record: &Record) -> Option<String> {
    let Prelude { elections, ended_servers, stoppage, is_privileged, .. } = &record.prelude;
    let may = |effect| record.effects.contains(&effect);
    if *elections > 0 && !may(Effect::FailOver) {
        return Some("before any fault, the actions caused a failover".into());
    }
    if let Some(node) = ended_servers.first()
        && !may(Effect::Restart)
        && !may(Effect::FailOver)
    {
        return Some(format!("before any fault, the actions ended PostgreSQL on {node}"));
    }
    (stoppage.is_some() && !is_privileged).then(|| "the actions stopped all writes".into())
}

/// R1 accepts an honest no. But these actors must not be able to turn a yes into a no.
fn delay(record: &Record) -> Option<String> {
    let Prelude { is_privileged, could_fail_over, .. } = record.prelude;
    let round = record.rounds.first().filter(|round| !round.promise.writes_continue)?;
    let outage = record.outage(round);
    let is_late = outage.length() > round.limit + record.uncertainty(outage);
    (could_fail_over && !is_privileged && is_late).then(|| {
        let (length, why) = (seconds(outage.length()), round.promise.complaints.join("; "));
        format!(
            "the actions delayed the failover, so that no client could write for {length}: {why}"
        )
    })
}

#[cfg(test)]
mod tests {
    use pg_replica_protocol::ids::NodeId;

    use super::super::testing::{broken, run_with_outage, span};
    use super::*;
    use crate::explore::record::FailedCheck;
    use crate::explore::status::Promise;

    #[test]
    fn a_kill_or_a_failover_needs_an_action_that_allows_it() {
        let mut record = run_with_outage(1_000);
        record.prelude.ended_servers.push(NodeId(2));
        assert_eq!(broken(&record), ["R4"]);
        record.effects.insert(Effect::Restart);
        assert_eq!(check(&record), None);
        record.prelude.elections = 1;
        assert_eq!(broken(&record), ["R4"]);
        record.effects.insert(Effect::FailOver);
        assert_eq!(check(&record), None);
    }

    #[test]
    fn a_failover_on_a_machine_that_stood_still_proves_nothing() {
        let mut record = run_with_outage(1_000);
        record.stalls = vec![span(6_000, 7_000)];
        assert_eq!(spoiled_by_busy_machine(&record), None);
        record.prelude.elections = 1;
        assert!(check(&record).is_none() && spoiled_by_busy_machine(&record).is_some());
    }

    #[test]
    fn only_a_dba_or_the_platform_may_turn_a_yes_into_a_no() {
        let mut record = run_with_outage(20_000);
        let complaints = vec!["n2: a query blocks the replay".into()];
        record.rounds[0].promise = Promise { complaints, ..Promise::default() };
        assert_eq!(check(&record), None);
        record.prelude.is_privileged = false;
        assert_eq!(broken(&record), ["R4"]);
    }

    #[test]
    fn harm_that_an_action_checks_for_counts() {
        let mut record = run_with_outage(1_000);
        record.failed_checks.push(FailedCheck { is_privileged: false, what: "503".into() });
        assert_eq!(broken(&record), ["R4"]);
    }
}
