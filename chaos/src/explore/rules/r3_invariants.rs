//! **R3 the invariants hold**: one writer, no acknowledged row lost in `quorum-sync` mode, nothing
//! destroyed. The simulator's oracle checks them, as in a scenario (`world/verdict.rs`).

use crate::explore::record::Record;

pub(super) fn check(record: &Record) -> Option<String> {
    record.invariants.first().map(|found| format!("{}: {}", found.invariant, found.what))
}

#[cfg(test)]
mod tests {
    use sim::record::plan_time::PlanTime;
    use sim::report::Violation;

    use super::super::testing::{broken, run_with_outage};

    #[test]
    fn what_the_oracle_finds_fails_the_run() {
        let mut record = run_with_outage(1_000);
        let (invariant, what) = ("I3".into(), "a row is lost".into());
        record.invariants.push(Violation { invariant, at: PlanTime::default(), what });
        assert_eq!(broken(&record), ["R3"]);
    }
}
