//! **R3 the invariants hold**: one writer, no acknowledged row lost in `quorum-sync` mode, nothing
//! destroyed. The simulator's oracle checks them, as in a scenario (`world/verdict.rs`).

use crate::explore::action::Effect;
use crate::explore::record::Record;

pub(super) fn check(record: &Record) -> Option<String> {
    let may_lose_history = record.effects.contains(&Effect::LoseHistory);
    let mut found = record.invariants.iter();
    found
        .find(|found| !(may_lose_history && found.invariant == "I11"))
        .map(|found| format!("{}: {}", found.invariant, found.what))
}

#[cfg(test)]
mod tests {
    use sim::record::plan_time::PlanTime;
    use sim::report::Violation;

    use super::super::testing::{broken, run_with_outage};
    use super::*;

    #[test]
    fn what_the_oracle_finds_fails_the_run() {
        let mut record = run_with_outage(1_000);
        let (invariant, what) = ("I3".into(), "a row is lost".into());
        record.invariants.push(Violation { invariant, at: PlanTime::default(), what });
        record.effects.insert(Effect::LoseHistory);
        assert_eq!(broken(&record), ["R3"]);
        record.invariants[0].invariant = "I11".into();
        assert_eq!(check(&record), None);
        record.effects.clear();
        assert_eq!(broken(&record), ["R3"]);
    }
}
