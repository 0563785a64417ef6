//! **R7 the history is true.** The outages in `history` match what the clients saw to within 0.5 s.
//!
//! Each round is checked from the start of the fault until the cluster has recovered. The check
//! itself is the simulator's (`sim::invariants::history_error`). An outage need not be recorded if
//! only new connections fail and existing sessions can still commit. The same applies if the
//! primary keeps its role and a local client can still commit. In that situation, the cluster
//! cannot distinguish a blocked port from a broken link between members.

use pg_replica_protocol::control::Accuracy;
use sim::invariants::{CommitTimes, history_error};

use crate::explore::record::{RESOLUTION, Record, Round, Span};

pub(super) fn check(record: &Record) -> Option<String> {
    match record.history.as_ref()? {
        Ok(reported) => record.rounds.iter().find_map(|it| check_round(record, it, reported)),
        Err(why) => Some(format!("the healed cluster shows no history: {why}")),
    }
}

fn check_round(record: &Record, round: &Round, history: &[(Span, Accuracy)]) -> Option<String> {
    let whole = Span { from: round.fault_span.from, to: round.ended };
    let may_side = round.spares_open_sessions || round.primary_stayed;
    let luckiest = if may_side { &record.all_commits } else { &record.commits };
    let commits = CommitTimes {
        ordinary: &record.commits,
        luckiest,
        stalls: &record.stalls,
        resolution: RESOLUTION,
        unrecorded: RESOLUTION,
    };
    let (_, what) = history_error(history, whole, commits)?;
    Some(format!("after {} {what}", round.fault))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::testing::{broken, run_with_outage, span};
    use super::*;

    fn with_history(outages: &[Span]) -> Record {
        let outages = outages.iter().map(|span| (*span, Accuracy::Measured)).collect();
        Record { history: Some(Ok(outages)), ..run_with_outage(4_000) }
    }

    #[test]
    fn a_bound_may_be_off_in_one_direction_only() {
        let is_true = |from, accuracy| {
            let history = Some(Ok(vec![(span(from, 14_000), accuracy)]));
            check(&Record { history, ..run_with_outage(4_000) }).is_none()
        };
        assert!(is_true(13_000, Accuracy::AtLeast) && !is_true(8_000, Accuracy::AtLeast));
        assert!(is_true(8_000, Accuracy::AtMost) && !is_true(13_000, Accuracy::AtMost));
        assert!(is_true(8_000, Accuracy::About) && is_true(13_000, Accuracy::About));
    }

    #[test]
    fn an_outage_that_is_too_short_too_long_or_missing_is_wrong() {
        for outages in [&[span(10_000, 13_000)][..], &[span(10_000, 15_000)], &[]] {
            assert_eq!(broken(&with_history(outages)), ["R7"], "{outages:?}");
        }
    }

    #[test]
    fn an_outage_must_not_appear_twice() {
        assert_eq!(broken(&with_history(&[span(10_000, 14_000); 2])), ["R7"]);
    }

    #[test]
    fn an_outage_may_be_a_little_off_or_come_in_parts() {
        assert_eq!(check(&with_history(&[span(9_800, 13_600)])), None);
        assert_eq!(check(&with_history(&[span(10_000, 12_000), span(12_100, 14_000)])), None);
    }

    #[test]
    fn an_outage_may_begin_at_the_end_of_the_round_before() {
        let mut record = with_history(&[span(9_900, 14_000)]);
        let ended = Duration::from_secs(10);
        record
            .rounds
            .insert(0, Round { fault_span: span(5_000, 6_000), ended, ..Round::default() });
        assert_eq!(check(&record), None);
    }

    #[test]
    fn the_history_may_leave_out_the_time_in_which_open_sessions_went_on() {
        let mut record = with_history(&[span(13_000, 14_000)]);
        record.all_commits = record.commits.clone();
        record.rounds[0].spares_open_sessions = true;
        assert!(check(&record).is_some());
        record.all_commits.extend((10_000..13_000).step_by(100).map(Duration::from_millis));
        record.all_commits.sort();
        assert_eq!(check(&record), None);
        record.rounds[0].spares_open_sessions = false;
        assert!(check(&record).is_some());
    }

    #[test]
    fn a_primary_that_stays_has_an_outage_unless_it_commits_for_its_own_host() {
        let mut record = with_history(&[]);
        record.all_commits = record.commits.clone();
        record.rounds[0].primary_stayed = true;
        assert!(check(&record).is_some());
        record.all_commits.extend((10_000..14_000).step_by(100).map(Duration::from_millis));
        record.all_commits.sort();
        assert_eq!(check(&record), None);
    }

    #[test]
    fn a_history_that_cannot_be_read_is_wrong() {
        let record = Record { history: Some(Err("503".into())), ..run_with_outage(1_000) };
        assert_eq!(broken(&record), ["R7"]);
    }
}
