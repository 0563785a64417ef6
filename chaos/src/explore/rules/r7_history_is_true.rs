//! **R7 the history is true.** The outages in `history` match what the clients saw to within 0.5 s.
//!
//! Each round is checked from the start of the fault until the cluster has recovered. Every outage
//! seen by clients must appear in the history, and vice versa. An outage need not be recorded if
//! only new connections fail and existing sessions can still commit. The same applies if the
//! primary keeps its role and a local client can still commit. In that situation, the cluster
//! cannot distinguish a blocked port from a broken link between members.
//!
//! An outage that is marked "at least" may have begun earlier, and one that is marked "at most" may
//! have begun later. The bound itself must hold.

use std::time::Duration;

use pg_replica_protocol::control::Accuracy;

use super::seconds;
use crate::explore::record::{self, RESOLUTION, Record, Round, Span};

const ERROR_MAX: Duration = Duration::from_millis(500);

pub(super) fn check(record: &Record) -> Option<String> {
    match record.history.as_ref()? {
        Ok(reported) => record.rounds.iter().find_map(|it| check_round(record, it, reported)),
        Err(why) => Some(format!("the healed cluster shows no history: {why}")),
    }
}

fn check_round(record: &Record, round: &Round, history: &[(Span, Accuracy)]) -> Option<String> {
    let whole = Span { from: round.fault_span.from, to: round.ended };
    let longest = |(span, accuracy): &(Span, Accuracy)| match accuracy {
        Accuracy::AtLeast => Span { from: span.from.min(whole.from), ..*span },
        Accuracy::Measured | Accuracy::AtMost => *span,
    };
    let reported: &[Span] = &history.iter().map(longest).collect::<Vec<_>>();
    let gaps_in = |commits: &[Duration], within| {
        let all = record::gaps(commits, within).into_iter();
        all.filter(|gap| gap.length() > RESOLUTION).collect::<Vec<_>>()
    };
    let gaps = |within| gaps_in(&record.commits, within);
    let may_side = round.spares_open_sessions || round.primary_stayed;
    let luckiest = if may_side { &record.all_commits } else { &record.commits };
    let is_off = |span: Span, others: &[Span]| {
        span.length().saturating_sub(span.covered_by(others)) > ERROR_MAX + record.uncertainty(span)
    };
    let fault = &round.fault;
    if let Some(gap) = gaps_in(luckiest, whole).into_iter().find(|gap| is_off(*gap, reported)) {
        let (length, known) = (seconds(gap.length()), seconds(gap.covered_by(reported)));
        return Some(format!(
            "after {fault} no client could write for {length}, and the history has {known} of that"
        ));
    }
    let certain = history.iter().filter(|(_, accuracy)| *accuracy != Accuracy::AtMost);
    let mut in_round =
        certain.map(|(span, _)| span).filter(|it| !whole.covered_by(&[**it]).is_zero());
    let invented = in_round.find(|outage| is_off(**outage, &gaps(**outage)))?;
    let seen = gaps(*invented);
    let (length, real) = (seconds(invented.length()), seconds(invented.covered_by(&seen)));
    Some(format!(
        "after {fault} the history has an outage of {length}, and clients saw {real} of that"
    ))
}

#[cfg(test)]
mod tests {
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
    }

    #[test]
    fn an_outage_that_is_too_short_too_long_or_missing_is_wrong() {
        for outages in [&[span(10_000, 13_000)][..], &[span(10_000, 15_000)], &[]] {
            assert_eq!(broken(&with_history(outages)), ["R7"], "{outages:?}");
        }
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
