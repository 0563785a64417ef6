//! Rules R1 to R11, one per file. They examine only the record of a run, never the live
//! cluster. R9 concerns backups, and is tested separately in `tests/node/backup/random.rs`.

mod r10_verdict_is_true;
mod r11_transactions_are_isolated;
mod r1_promise_kept;
mod r2_heals;
mod r3_invariants;
mod r4_others_do_no_harm;
mod r5_stays_flat;
mod r6_no_needless_base_backup;
mod r7_history_is_true;
mod r8_no_worse_than_one_server;

use std::time::Duration;

use derive_more::Display;
use serde::Serialize;

use super::record::Record;

pub use r1_promise_kept::limit;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Display)]
#[display("{rule}: {what}")]
pub struct BrokenRule {
    /// Its number, such as `R1`.
    pub rule: &'static str,
    /// How it broke, in one sentence.
    pub what: String,
}

/// The rules that this run broke, each with its first violation.
#[must_use]
pub fn judge(record: &Record) -> Vec<BrokenRule> {
    let found = [
        ("R1", r1_promise_kept::check(record)),
        ("R2", r2_heals::check(record)),
        ("R3", r3_invariants::check(record)),
        ("R4", r4_others_do_no_harm::check(record)),
        ("R5", r5_stays_flat::check(record)),
        ("R6", r6_no_needless_base_backup::check(record)),
        ("R7", r7_history_is_true::check(record)),
        ("R8", r8_no_worse_than_one_server::check(record)),
        ("R10", r10_verdict_is_true::check(record)),
        ("R11", r11_transactions_are_isolated::check(record)),
    ];
    found.into_iter().filter_map(|(rule, what)| Some(BrokenRule { rule, what: what? })).collect()
}

/// Why a kill or a failover in this run cannot be blamed on the cluster.
#[must_use]
pub fn spoiled_by_busy_machine(record: &Record) -> Option<String> {
    r4_others_do_no_harm::spoiled_by_busy_machine(record)
        .or_else(|| r8_no_worse_than_one_server::spoiled_by_busy_machine(record))
}

fn seconds(span: Duration) -> String {
    format!("{:.1} s", span.as_secs_f64())
}

#[cfg(test)]
mod testing {
    use super::*;
    use crate::explore::record::{Prelude, Round, Span};
    use crate::explore::status::Promise;

    pub(super) fn span(from_ms: u64, to_ms: u64) -> Span {
        Span { from: Duration::from_millis(from_ms), to: Duration::from_millis(to_ms) }
    }

    /// A run whose fault lasts from 10 s to 40 s, and stops writes for so long. `status` had
    /// promised that they would go on, and the history is right.
    pub(super) fn run_with_outage(ms: u64) -> Record {
        let outside = (0..50_000).step_by(50).filter(|at| *at <= 10_000 || *at >= 10_000 + ms);
        Record {
            commits: outside.map(Duration::from_millis).collect(),
            prelude: Prelude {
                span: span(5_000, 10_000),
                is_privileged: true,
                could_fail_over: true,
                ..Prelude::default()
            },
            rounds: vec![Round {
                fault: "host-lost".into(),
                promise: Promise { writes_continue: true, ..Promise::default() },
                limit: r1_promise_kept::WRITABLE_WITHIN,
                fault_span: span(10_000, 40_000),
                ended: Duration::from_secs(45),
                ..Round::default()
            }],
            history: Some(Ok(vec![(span(10_000, 10_000 + ms), Default::default())])),
            ..Record::default()
        }
    }

    /// The names of the rules that a run broke.
    pub(super) fn broken(record: &Record) -> Vec<&'static str> {
        judge(record).into_iter().map(|broken| broken.rule).collect()
    }

    #[test]
    fn an_ordinary_failover_breaks_no_rule() {
        assert_eq!(judge(&run_with_outage(1_000)), []);
    }
}
