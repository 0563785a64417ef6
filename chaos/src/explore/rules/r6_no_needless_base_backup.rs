//! **R6 no needless base backup.** A member never takes a base backup when streaming or a rewind
//! would be enough. There are two exceptions. An action or fault may destroy data if it declares
//! that effect in `may`. A rewind may also lose its source partway through, which leaves the data
//! directory unusable.

use crate::explore::record::Record;

impl Record {
    pub(in crate::explore) fn needless_base_backups(&self) -> u64 {
        let unexplained = self.base_backups.saturating_sub(self.interrupted_rewinds);
        if self.may_take_base_backup { 0 } else { unexplained }
    }
}

pub(super) fn check(record: &Record) -> Option<String> {
    let count = record.needless_base_backups();
    (count > 0).then(|| {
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

    #[test]
    fn an_interrupted_rewind_allows_one_base_backup() {
        let mut record = run_with_outage(1_000);
        (record.base_backups, record.interrupted_rewinds) = (1, 1);
        assert_eq!(check(&record), None);
        record.base_backups = 2;
        assert_eq!(broken(&record), ["R6"]);
    }
}
