//! **R8 no worse than one server.** If a standalone PostgreSQL server would remain available after
//! the actions, the cluster must remain available too. Showing a warning in `status` is not enough.
//!
//! A standalone server is assumed to survive a reload. It is also assumed to survive every action,
//! unless the action's `may` key says otherwise. An operator's switchover or restart may be
//! refused, but must not leave the cluster unavailable.
//!
//! A standalone server also survives a blip with all its sessions. A blip must therefore not end
//! the epoch, get a server killed, or close a session.

use super::r1_promise_kept::WRITABLE_WITHIN;
use super::seconds;
use crate::explore::action::{Effect, FaultKind};
use crate::explore::record::{BlipOutcome, Record, Round, Span, longest_gap};

pub(super) fn check(record: &Record) -> Option<String> {
    if let Some(harm) = record.blip.as_ref().and_then(intervention)
        && spoiled_by_busy_machine(record).is_none()
    {
        return Some(format!("one server would have gone on serving, but {harm}"));
    }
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

fn intervention(outcome: &BlipOutcome) -> Option<String> {
    let blip = outcome.blip;
    if outcome.elections > 0 {
        return Some(format!("{blip} ended the epoch"));
    }
    if let Some(node) = outcome.ended_servers.first() {
        return Some(format!("{blip} ended PostgreSQL on {node}"));
    }
    if let Some(node) = outcome.lost_sessions.first() {
        return Some(format!("{blip} closed a session on {node}"));
    }
    outcome.has_disrupted_routers.then(|| format!("{blip} disrupted a routed session"))
}

/// A stall of the machine can stretch a short blip beyond the failover timeout. A long blip exceeds
/// the timeout in any case, so no stall excuses an intervention.
pub(super) fn spoiled_by_busy_machine(record: &Record) -> Option<String> {
    let outcome = record.blip.as_ref()?;
    let margin = record.failover_timeout.checked_sub(outcome.blip.lasts)?;
    let stalled = outcome.span.covered_by(&record.stalls);
    if stalled <= margin {
        return None;
    }
    let harm = intervention(outcome)?;
    Some(format!("{harm}, but the machine stood still for {}", seconds(stalled)))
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
    gap.length() > WRITABLE_WITHIN + record.uncertainty(gap)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use pg_replica_protocol::ids::NodeId;

    use super::super::testing::{broken, run_with_outage, span};
    use super::*;
    use crate::explore::blip::{Blip, Disturbance};
    use crate::explore::status::Promise;

    fn run_with_blip(lasts_ms: u64, harm: fn(&mut BlipOutcome)) -> Record {
        let lasts = Duration::from_millis(lasts_ms);
        let mut outcome = BlipOutcome {
            blip: Blip { disturbance: Disturbance::CutOff, on: None, lasts, chance: 0 },
            span: span(0, 5_000),
            elections: 0,
            ended_servers: Vec::new(),
            lost_sessions: Vec::new(),
            has_disrupted_routers: false,
        };
        harm(&mut outcome);
        let failover_timeout = Duration::from_secs(2);
        Record { blip: Some(outcome), failover_timeout, ..run_with_outage(1_000) }
    }

    #[test]
    fn a_blip_causes_no_intervention_whatever_the_later_actions_allow() {
        assert_eq!(check(&run_with_blip(1_500, |_| ())), None);
        let harms: [fn(&mut BlipOutcome); 4] = [
            |it| it.elections = 1,
            |it| it.ended_servers.push(NodeId(1)),
            |it| it.lost_sessions.push(NodeId(1)),
            |it| it.has_disrupted_routers = true,
        ];
        for harm in harms {
            let mut record = run_with_blip(1_500, harm);
            record.effects.insert(Effect::FailOver);
            assert_eq!(broken(&record), ["R8"]);
        }
    }

    #[test]
    fn a_stall_of_the_machine_excuses_only_a_blip_that_it_stretches_beyond_the_timeout() {
        for (lasts_ms, is_excused) in [(500, false), (1_500, true), (4_000, false)] {
            let mut record = run_with_blip(lasts_ms, |it| it.elections = 1);
            record.stalls = vec![span(1_000, 2_000)];
            assert_eq!(spoiled_by_busy_machine(&record).is_some(), is_excused);
            assert_eq!(check(&record).is_none(), is_excused);
        }
    }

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
