//! **R8 no worse than one server.** If a standalone PostgreSQL server would remain available after
//! the actions, the cluster must remain available too. Showing a warning in `status` is not enough.
//!
//! A standalone server is assumed to survive a reload. It is also assumed to survive every action,
//! unless the action's `may` key says otherwise. An operator's switchover or restart may be
//! refused, but must not leave the cluster unavailable.

use std::time::Duration;

use super::{limit, seconds};
use crate::explore::action::{Effect, FaultKind};
use crate::explore::record::{Record, Round, Span, longest_gap};

pub(super) fn check(record: &Record) -> Option<String> {
    if record.effects.contains(&Effect::FailOver) {
        return None;
    }
    let gap = longest_gap(&record.commits, record.prelude.span);
    let harm = if record.prelude.stoppage.is_some() || is_outage(record, gap) {
        format!("the actions stopped all writes for {}", seconds(gap.length()))
    } else {
        record.rounds.iter().find_map(|round| harm_in(record, round))?
    };
    Some(format!("one server would have gone on serving, but {harm}"))
}

fn harm_in(record: &Record, round: &Round) -> Option<String> {
    let may = |effect| record.effects.contains(&effect);
    let (fault, gap) = (&round.fault, record.outage(round));
    let counts = match round.kind {
        FaultKind::Crash => false,
        FaultKind::Reload => {
            if let Some(node) = round.ended_servers.first().filter(|_| !may(Effect::Restart)) {
                return Some(format!("after {fault} PostgreSQL ended on {node}"));
            }
            true
        }
        FaultKind::Switchover | FaultKind::RollingRestart => {
            gap.to == round.fault_span.to && !may(Effect::DelayFailover)
        }
    };
    (counts && is_outage(record, gap))
        .then(|| format!("after {fault} no client could write for {}", seconds(gap.length())))
}

fn is_outage(record: &Record, gap: Span) -> bool {
    gap.length() > limit(false, Duration::ZERO) + record.uncertainty(gap)
}

#[cfg(test)]
mod tests {
    use pg_replica_protocol::ids::NodeId;

    use super::super::testing::{broken, run_with_outage, span};
    use super::*;
    use crate::explore::status::Promise;

    #[test]
    fn actions_stop_writes_only_if_they_would_stop_one_server() {
        let mut record = run_with_outage(1_000);
        record.prelude.span = span(0, 10_000);
        record.commits.retain(|at| !(1..8).contains(&at.as_secs()));
        record.effects.insert(Effect::Restart);
        assert_eq!(broken(&record), ["R8"]);
        record.effects.insert(Effect::FailOver);
        assert_eq!(check(&record), None);
    }

    #[test]
    fn a_warning_excuses_an_outage_only_after_a_crash() {
        let mut record = run_with_outage(32_000);
        record.rounds[0].promise =
            Promise { complaints: vec!["typo".into()], ..Promise::default() };
        assert_eq!(check(&record), None);
        for kind in [FaultKind::Switchover, FaultKind::Reload, FaultKind::RollingRestart] {
            record.rounds[0].kind = kind;
            assert_eq!(broken(&record), ["R8"]);
        }
    }

    #[test]
    fn a_reload_ends_no_server() {
        let mut record = run_with_outage(1_000);
        record.rounds[0].ended_servers.push(NodeId(2));
        assert_eq!(check(&record), None);
        record.rounds[0].kind = FaultKind::Reload;
        assert_eq!(broken(&record), ["R8"]);
    }
}
