//! **I7 nothing destroyed.** A data directory that is being replaced may contain commits that the
//! new directory does not have. In that case, the old directory is retained rather than deleted,
//! and the operator is first told which WAL is affected.
//!
//! **Check.** If rows are lost when a data directory is replaced or removed, the old directory (or
//! the WAL that a rewind removes) must have been retained. Before that, the node must have logged a
//! WAL range that contains all of these rows.
//!
//! **Assumptions.** A directory may be deleted if all its rows also exist elsewhere.
//!
//! **Tested by** the unit tests below and the mutants for I7 in `docs/internals/proof.md`.

use std::collections::BTreeMap;
use std::time::Duration;

use pg_replica_protocol::ha::Divergence;
use pg_replica_protocol::ids::{Lsn, NodeId};

use crate::record::facts::Row;

use super::{Check, Findings};

/// The check. It remembers what operators were told until the directory is replaced.
#[derive(Debug, Default)]
pub(super) struct NothingDestroyed {
    announced: BTreeMap<NodeId, Divergence>,
}

/// A data directory that was replaced or rewound.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReplacedDirectory<'a> {
    pub(super) server: NodeId,
    /// The rows that only the old directory had.
    pub(super) lost: &'a [Row],
    /// The ends of the first and of the last commit record of these rows.
    pub(super) span: (Lsn, Lsn),
}

impl NothingDestroyed {
    /// The node of a member has told its operator which WAL will be retained. Only the last
    /// announcement before the replacement counts.
    pub(super) fn announced(&mut self, node: NodeId, divergence: Divergence) {
        self.announced.insert(node, divergence);
    }

    pub(super) fn replaced(
        &mut self,
        at: Duration,
        replaced: ReplacedDirectory<'_>,
        retained: bool,
        findings: &mut Findings,
    ) {
        let ReplacedDirectory { server, lost, span: (first_end, last_end) } = replaced;
        let announced = self.announced.remove(&server);
        findings.applies_if(Check::I7, !lost.is_empty());
        let Some(first) = lost.first() else { return };
        if !retained {
            findings.add_violation(
                Check::I7,
                at,
                format!(
                    "{server} replaced its data directory without moving it aside, and lost {} \
                     rows; one is {first}",
                    lost.len()
                ),
            );
        }
        let contains_rows =
            |range: &Divergence| range.from < first_end && range.to.is_none_or(|to| last_end <= to);
        if !announced.as_ref().is_some_and(contains_rows) {
            let announced = announced.map_or("nothing".to_owned(), |range| format!("\"{range}\""));
            findings.add_violation(
                Check::I7,
                at,
                format!(
                    "{server} replaced its data directory, which had {} rows up to {last_end} that \
                     the new one lacks; its operator was told {announced}",
                    lost.len()
                ),
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::{assert_no_violation, assert_violation, ms, rows};
    use super::*;

    const ALL: Divergence = Divergence { from: Lsn(100), to: Some(Lsn(160)) };

    fn replaced(lost: &[u64], retained: bool, announced: Option<Divergence>) -> Findings {
        let mut findings = Findings::default();
        let mut check = NothingDestroyed::default();
        if let Some(announced) = announced {
            check.announced(NodeId(3), announced);
        }
        let lost = rows(lost);
        let replaced =
            ReplacedDirectory { server: NodeId(3), lost: &lost, span: (Lsn(120), Lsn(150)) };
        check.replaced(ms(1), replaced, retained, &mut findings);
        findings
    }

    #[test]
    fn a_directory_that_is_announced_and_retained_is_correct() {
        assert_no_violation(&replaced(&[1, 2], true, Some(ALL)));
        assert_no_violation(&replaced(&[1, 2], true, Some(Divergence { to: None, ..ALL })));
    }

    #[test]
    fn a_directory_without_rows_of_its_own_may_be_deleted() {
        assert_no_violation(&replaced(&[], false, None));
    }

    #[test]
    fn a_deleted_directory_with_rows_of_its_own_is_reported() {
        let found = replaced(&[1, 2], false, Some(ALL));
        assert_violation(&found, Check::I7, "without moving it aside, and lost 2 rows");
    }

    #[test]
    fn a_missing_or_too_short_announcement_is_reported() {
        assert_violation(&replaced(&[1, 2], true, None), Check::I7, "was told nothing");
        let short = Divergence { to: Some(Lsn(149)), ..ALL };
        assert_violation(&replaced(&[1, 2], true, Some(short)), Check::I7, "was told");
        let late = Divergence { from: Lsn(120), ..ALL };
        assert_violation(&replaced(&[1, 2], true, Some(late)), Check::I7, "was told");
    }
}
