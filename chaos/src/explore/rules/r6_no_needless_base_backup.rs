//! **R6 no needless base backup.** No base backup is taken where following or a rewind would do.
//! That is so unless an action or a fault destroys data, and says so in `may`.

use crate::explore::record::Record;

pub(super) fn check(record: &Record) -> Option<String> {
    (record.base_backups > 0 && !record.may_take_base_backup).then(|| {
        let count = record.base_backups;
        format!("nothing in the plan makes a base backup necessary, but the members took {count}")
    })
}

#[cfg(test)]
mod tests {
    use super::super::testing::{broken, run_with_outage};
    use super::*;

    #[test]
    fn a_base_backup_needs_an_action_that_allows_it() {
        let mut record = run_with_outage(1_000);
        record.base_backups = 1;
        assert_eq!(broken(&record), ["R6"]);
        record.may_take_base_backup = true;
        assert_eq!(check(&record), None);
    }
}
