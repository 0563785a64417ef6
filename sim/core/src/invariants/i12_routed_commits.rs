//! **I12 routed commits.** A router never misreports the outcome of a commit to its client, and no
//! request commits twice.
//!
//! **Check.** The final primary has no duplicate rows. If a client was told that a row was
//! committed, the row must exist. If the client was told that the commit failed, the row must not
//! exist.
//!
//! **Assumptions.** A failover in `async` mode, or one with accepted data loss, may lose an
//! acknowledged commit. The affected session must not continue in that case. If one of a session's
//! rows is lost, the database must therefore not contain any later row from that session.
//!
//! **Tested by** the unit tests below and the mutants for I12 in `docs/internals/proof.md`.

use std::collections::BTreeSet;

use pg_replica_protocol::ids::Epoch;

use crate::record::facts::Row;

/// What the client of a router has heard about one row.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Told {
    pub(crate) row: Row,
    pub(crate) session: u32,
    /// The epoch of the session's last login.
    pub(crate) epoch: Epoch,
    /// `None`: it may have committed.
    pub(crate) has_committed: Option<bool>,
}

/// The first thing that is not true, given the rows of the last primary.
pub(crate) fn untrue_answer(told: &[Told], rows: &[Row], last_lossy: Epoch) -> Option<String> {
    let mut stored = BTreeSet::new();
    let mut routed = rows.iter().filter(|row| **row == Row::routed(row.number));
    if let Some(row) = routed.find(|row| !stored.insert(**row)) {
        return Some(format!("{row} was committed twice"));
    }
    let mut with_loss = BTreeSet::new();
    for &Told { row, session, epoch, has_committed } in told {
        let (is_stored, is_final) = (stored.contains(&row), epoch >= last_lossy);
        let wrong = match (has_committed, is_stored) {
            (_, true) if with_loss.contains(&session) => "is there, but its session has lost a row",
            (Some(false), true) if is_final => "is there, although \"nothing was committed\"",
            (Some(true), false) if is_final => {
                "is missing, although its client heard of its commit"
            }
            (Some(true), false) => {
                with_loss.insert(session);
                continue;
            }
            _ => continue,
        };
        return Some(format!("{row} {wrong}"));
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_untrue_answer_is_reported() {
        let told = [(1, Some(true)), (2, Some(false)), (3, None)].map(|(row, has_committed)| {
            Told { row: Row::routed(row), session: 1, epoch: Epoch(1), has_committed }
        });
        let finding = |rows: &[u64], lossy| {
            let rows: Vec<Row> = rows.iter().copied().map(Row::routed).collect();
            untrue_answer(&told, &rows, Epoch(lossy)).unwrap_or_default()
        };
        assert_eq!([finding(&[1], 0), finding(&[1, 3], 1), finding(&[], 2)], [""; 3]);
        assert!(finding(&[1, 3, 3], 2).contains("twice"));
        assert!(finding(&[1, 2], 0).contains("nothing was committed"));
        assert!(finding(&[], 1).contains("is missing"));
        assert!(finding(&[3], 2).contains("has lost a row"));
    }
}
