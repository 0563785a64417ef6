//! **R3 the invariants hold.** There is only one writer, no acknowledged row is lost in
//! `quorum-sync` mode, and no data is destroyed. The simulator's oracle checks this, just as it
//! does for scenarios (see `verdict`).

use crate::explore::action::Effect;
use crate::explore::record::Record;

pub(super) fn check(record: &Record) -> Option<String> {
    // The oracle does not miss rows that an operator has given up.
    if let Some(command) = record.commands.iter().find(|it| it.contains("--accept-data-loss"))
        && record.effects.contains(&Effect::GoBack)
    {
        return Some(format!("only one disk went back, but the cluster needed `{command}`"));
    }
    // A superuser can delete the event log.
    let is_excused =
        |invariant: &str| invariant == "I11" && record.effects.contains(&Effect::LoseHistory);
    let found = record.invariants.iter().find(|found| !is_excused(&found.invariant))?;
    Some(format!("{}: {}", found.invariant, found.what))
}

#[cfg(test)]
mod tests {
    use sim::record::plan_time::PlanTime;
    use sim::report::Violation;

    use super::super::testing::{broken, run_with_outage};
    use super::*;

    #[test]
    fn one_disk_that_goes_back_is_no_reason_to_give_up_rows() {
        let mut record = run_with_outage(1_000);
        record.commands.push("pg_replica failover n2 --accept-data-loss".into());
        assert_eq!(check(&record), None);
        record.effects.insert(Effect::GoBack);
        assert_eq!(broken(&record), ["R3"]);
    }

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
