//! **R10 the verdict matches what a client experiences.** Within 10 s, `status` shows NO WRITES if
//! and only if no client can commit, and OK implies that a failover would succeed.
//!
//! An OK verdict must include a failover forecast. R1 checks that the forecast is correct. The run
//! also executes any suggested commands, after which R3 checks for lost rows. If new connections
//! fail while existing sessions can still commit, any verdict except OK is acceptable.

use std::time::Duration;

use pg_replica_protocol::health::Verdict;

use super::seconds;
use crate::explore::record::{Record, Span, longest_gap};

const LIMIT: Duration = Duration::from_secs(10);
/// Clients that commit at least this often have no outage.
const GAP_MAX: Duration = Duration::from_secs(1);

pub(super) fn check(record: &Record) -> Option<String> {
    let mut promises = record.rounds.iter().map(|round| &round.promise);
    if promises.any(|promise| promise.verdict == Verdict::Ok && !promise.writes_continue) {
        return Some("the verdict was OK, although `status` promised no failover".into());
    }
    let writing = Span { from: *record.commits.first()?, to: *record.commits.last()? };
    // The verdict may lag, so only a stretch of wrong verdicts counts.
    let is_alarm = |verdict: Option<Verdict>| verdict.map(|it| it == Verdict::NoWrites);
    for stretch in record.verdicts.chunk_by(|one, next| is_alarm(one.1) == is_alarm(next.1)) {
        let began = stretch[0].0.max(writing.from);
        let mut while_writing = stretch.iter().filter(|(at, _)| *at <= writing.to);
        if let Some(wrong) = while_writing.find_map(|(at, it)| judge(record, began, *at, (*it)?)) {
            return Some(wrong);
        }
    }
    None
}

/// Compares a verdict with what clients saw in the 10 s before it, if the stretch is that old.
fn judge(record: &Record, began: Duration, at: Duration, verdict: Verdict) -> Option<String> {
    let lately = Span { from: at.checked_sub(LIMIT)?, to: at };
    let window = Span { from: lately.from.checked_sub(record.uncertainty(lately))?, to: at };
    if window.from < began {
        return None;
    }
    let of_new_sessions = longest_gap(&record.commits, window);
    let is_down_for_all =
        of_new_sessions == window && longest_gap(&record.all_commits, window) == window;
    let experience = match verdict {
        Verdict::NoWrites if of_new_sessions.length() < GAP_MAX => "clients had kept committing",
        Verdict::Ok if of_new_sessions == window => "no client on the network had committed",
        Verdict::Degraded | Verdict::Unknown if is_down_for_all => "no client had committed",
        Verdict::Ok | Verdict::Degraded | Verdict::NoWrites | Verdict::Unknown => return None,
    };
    Some(format!("at {} the verdict was {verdict}, but {experience} for 10 s", seconds(at)))
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::super::testing::run_with_outage;
    use super::*;

    /// A run without commits from 10 s to 25 s, whose verdict is NO WRITES in these seconds.
    fn with_alarm(alarm: Range<u64>, otherwise: Verdict) -> Record {
        let verdicts = (0..50).map(|second| {
            let verdict = if alarm.contains(&second) { Verdict::NoWrites } else { otherwise };
            (Duration::from_secs(second), Some(verdict))
        });
        Record { verdicts: verdicts.collect(), ..run_with_outage(15_000) }
    }

    #[test]
    fn the_verdict_may_be_ten_seconds_late() {
        assert_eq!(check(&with_alarm(20..34, Verdict::Ok)), None);
    }

    #[test]
    fn a_missed_outage_and_a_false_alarm_are_both_wrong() {
        for verdict in [Verdict::Ok, Verdict::Degraded, Verdict::Unknown] {
            assert!(check(&with_alarm(22..25, verdict)).unwrap().contains("no client"));
        }
        assert!(check(&with_alarm(10..40, Verdict::Ok)).unwrap().contains("kept committing"));
    }

    #[test]
    fn ok_needs_the_promise_of_a_failover() {
        let mut record = with_alarm(10..25, Verdict::Ok);
        record.rounds[0].promise.verdict = Verdict::Ok;
        record.rounds[0].promise.writes_continue = false;
        assert!(check(&record).is_some());
    }
}
