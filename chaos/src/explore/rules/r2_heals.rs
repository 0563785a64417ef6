//! **R2 it heals.** Either the cluster recovers automatically, or `status` suggests a command that
//! repairs it.

use crate::explore::record::Record;

pub(super) fn check(record: &Record) -> Option<String> {
    if let Some(why) = &record.unhealed {
        return Some(if record.commands.is_empty() {
            format!("the cluster did not heal, and `status` named no command: {why}")
        } else {
            format!("the cluster did not heal after `{}`: {why}", record.commands.join("` and `"))
        });
    }
    record.failed_checks.iter().find(|failed| failed.is_privileged).map(|it| it.what.clone())
}

#[cfg(test)]
mod tests {
    use super::super::testing::{broken, run_with_outage};
    use super::*;
    use crate::explore::record::FailedCheck;

    #[test]
    fn a_command_is_allowed_but_has_to_help() {
        let mut record = run_with_outage(1_000);
        record.commands.push("pg_replica reinit n2".into());
        assert_eq!(check(&record), None);
        record.unhealed = Some("n2 does not stream from n3".into());
        assert_eq!(broken(&record), ["R2"]);
        assert!(check(&record).unwrap().contains("after `pg_replica reinit n2`"));
    }

    #[test]
    fn damage_that_an_action_checks_for_is_not_healed() {
        let mut record = run_with_outage(1_000);
        record.failed_checks.push(FailedCheck { is_privileged: true, what: "no slot".into() });
        assert_eq!(broken(&record), ["R2"]);
    }
}
