//! **I1 single writer.** At any time at most one PostgreSQL server can acknowledge commits. Once a
//! commit has been acknowledged in one epoch, no further commit from an earlier epoch is
//! acknowledged.
//!
//! **Check.** Every acknowledged commit must come from its epoch's only writer, and must precede
//! all acknowledgments from later epochs. In addition, two servers must never be able to
//! acknowledge commits at the same time. This is checked ten times a second. It is also checked
//! whenever a server becomes primary or stops, a host is frozen or thawed, or a lease expires.
//!
//! **One kind of late acknowledgment is allowed.** Suppose that enough standbys confirm a commit
//! and then detach for an election. Meanwhile, the old primary is frozen, or the confirmations are
//! still in flight. The old primary then acknowledges the commit late. This is not a second writer,
//! because every later primary already had the row when it was promoted. To the client, the delay
//! just looks like a slow network, and no protocol can prevent it without relying on clocks. A late
//! acknowledgment is allowed only if the commit waited for standbys and *every* later primary had
//! the row at promotion. Each occurrence is recorded as a rare state.
//!
//! **Assumptions.** If the guarantee does not cover a fault (see `Exemption`), no violation is
//! raised. Instead, we count the old primary's asynchronous commits, and measure how long two
//! servers were able to acknowledge commits.
//!
//! **Tested by** the unit tests below and the mutants for I1 in `docs/internals/proof.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pg_replica_protocol::ids::{Epoch, NodeId};

use crate::record::facts::{Acknowledged, Row};
use crate::record::sometimes::{RareState, Reached};

use super::view::Exemptions;
use super::{Check, Findings, ServerView, WorldView};

/// The first acknowledged commit of an epoch.
#[derive(Clone, Copy, Debug)]
struct FirstAcknowledgment {
    at: Duration,
    server: NodeId,
}

/// Two servers can acknowledge commits at the same time.
#[derive(Clone, Copy, Debug)]
struct Overlap {
    since: Duration,
    reported: bool,
    /// Whether the guarantee allowed it at the last check.
    exempt: bool,
}

#[derive(Debug, Default)]
pub(super) struct SingleWriter {
    first_acknowledgments: BTreeMap<Epoch, FirstAcknowledgment>,
    /// The rows with which the primary of each epoch started.
    rows_at_start: BTreeMap<Epoch, BTreeSet<Row>>,
    /// The current overlap, if there is one.
    overlap: Option<Overlap>,
}

impl SingleWriter {
    /// A server became primary with these rows.
    pub(super) fn became_primary(&mut self, epoch: Epoch, rows: &[Row]) {
        self.rows_at_start.insert(epoch, rows.iter().copied().collect());
    }

    /// Whether standbys had confirmed the commit, and every later primary started with its row.
    fn every_later_primary_has(&self, ack: &Acknowledged) -> bool {
        let mut later = self.first_acknowledgments.keys().filter(|epoch| **epoch > ack.epoch);
        let has = |epoch| self.rows_at_start.get(epoch).is_some_and(|rows| rows.contains(&ack.row));
        ack.sync.confirmations > 0 && later.all(has)
    }

    /// Whether this commit may be acknowledged although a later epoch has begun: every later
    /// primary started with its row, or the guarantee does not cover the fault.
    pub(super) fn is_allowed_late(&self, ack: &Acknowledged, exemptions: &Exemptions) -> bool {
        let superseded = self.rows_at_start.keys().any(|epoch| *epoch > ack.epoch);
        superseded && (is_exempt(ack, exemptions) || self.every_later_primary_has(ack))
    }

    /// Checks an acknowledged commit. Returns true if a later epoch has begun and the guarantee
    /// allows the commit nevertheless: later primaries cannot have its row, so I4 must not count
    /// it.
    pub(super) fn acknowledged(
        &mut self,
        ack: &Acknowledged,
        exemptions: &Exemptions,
        reached: &mut Reached,
        findings: &mut Findings,
    ) -> bool {
        let first = *self
            .first_acknowledgments
            .entry(ack.epoch)
            .or_insert(FirstAcknowledgment { at: ack.at, server: ack.server });
        if first.server != ack.server {
            findings.add_violation(
                Check::I1,
                ack.at,
                format!(
                    "{} acknowledged {} in {}, in which {} has acknowledged commits: an epoch has \
                     one writer",
                    ack.server, ack.row, ack.epoch, first.server
                ),
            );
        }
        let exempt = is_exempt(ack, exemptions);
        let superseded = self.rows_at_start.keys().any(|epoch| *epoch > ack.epoch);
        let newest = self.first_acknowledgments.last_key_value().map(|(e, f)| (*e, *f));
        let Some((newest, newer)) = newest.filter(|(newest, _)| *newest > ack.epoch) else {
            return exempt && superseded;
        };
        if self.every_later_primary_has(ack) {
            reached.mark(RareState::CommitAcknowledgedLate);
            return false;
        }
        let lasted = ack.at.saturating_sub(newer.at);
        let what = format!(
            "{} acknowledged {} of {} {} ms after {} had acknowledged a commit of {newest}: no \
             commit may follow one of a later epoch",
            ack.server,
            ack.row,
            ack.epoch,
            lasted.as_millis(),
            newer.server
        );
        if exempt {
            findings.late();
            return true;
        }
        findings.add_violation(Check::I1, ack.at, what);
        false
    }

    pub(super) fn check_servers(
        &mut self,
        at: Duration,
        view: &WorldView,
        exemptions: &Exemptions,
        findings: &mut Findings,
    ) {
        let mut can_acknowledge: Vec<&ServerView> =
            view.servers.iter().filter(|server| server.could_acknowledge).collect();
        if let Some(overlap) = self.overlap.filter(|overlap| overlap.exempt) {
            findings.overlap(at.saturating_sub(overlap.since));
        }
        if can_acknowledge.len() < 2 {
            self.overlap = None;
            return;
        }
        can_acknowledge.sort_by_key(|server| server.primary_epoch);
        let new = Overlap { since: at, reported: false, exempt: false };
        let overlap = self.overlap.get_or_insert(new);
        let (Some(newest), older) =
            (can_acknowledge.last(), &can_acknowledge[..can_acknowledge.len() - 1])
        else {
            return;
        };
        // Decided at every check: an overlap that the guarantee allows at first may last too long.
        overlap.exempt =
            older.iter().all(|server| !server.synchronous && exemptions.covers(server.node, at));
        if overlap.exempt || overlap.reported {
            return;
        }
        overlap.reported = true;
        let what = format!(
            "{} as primary of {} could acknowledge commits at the same time as {}, the primary \
             of {}",
            older[0].node,
            epoch_name(older[0].primary_epoch),
            newest.node,
            epoch_name(newest.primary_epoch)
        );
        findings.add_violation(Check::I1, at, what);
    }
}

fn is_exempt(ack: &Acknowledged, exemptions: &Exemptions) -> bool {
    ack.sync.confirmations == 0 && exemptions.covers(ack.server, ack.at)
}

fn epoch_name(epoch: Option<Epoch>) -> String {
    epoch.map_or_else(|| "no epoch".into(), |epoch| epoch.to_string())
}

#[cfg(test)]
mod tests {
    use super::super::testing::{
        assert_no_violation, assert_violation, commit, ms, primary, sync_commit,
    };
    use super::super::view::{Exemption, Window};
    use super::*;

    fn frozen() -> Exemptions {
        let window = Window {
            node: Some(NodeId(1)),
            exemption: Exemption::HostFrozenWithClock,
            from: ms(0),
            until: ms(1_000),
        };
        Exemptions { windows: vec![window] }
    }

    fn after_newer(late: &Acknowledged, exemptions: &Exemptions) -> Findings {
        let (mut check, mut findings) = (SingleWriter::default(), Findings::default());
        let mut reached = Reached::default();
        check.acknowledged(&commit(10, 1, 1, 1), exemptions, &mut reached, &mut findings);
        check.acknowledged(&commit(20, 2, 2, 2), exemptions, &mut reached, &mut findings);
        check.acknowledged(late, exemptions, &mut reached, &mut findings);
        findings
    }

    #[test]
    fn commits_in_the_order_of_their_epochs_are_correct() {
        assert_no_violation(&after_newer(&commit(30, 2, 2, 3), &Exemptions::default()));
    }

    #[test]
    fn a_commit_of_an_earlier_epoch_is_reported() {
        let findings = after_newer(&commit(30, 1, 1, 3), &Exemptions::default());
        assert_violation(&findings, Check::I1, "10 ms after n2 had acknowledged a commit of e2");
    }

    #[test]
    fn two_writers_in_one_epoch_are_reported() {
        let findings = after_newer(&commit(30, 3, 2, 3), &Exemptions::default());
        assert_violation(&findings, Check::I1, "in which n2 has acknowledged");
    }

    #[test]
    fn a_late_commit_that_the_guarantee_allows_is_counted() {
        let findings = after_newer(&commit(35, 1, 1, 3), &frozen());
        assert_no_violation(&findings);
        assert_eq!(findings.late_acknowledgments, 1);
    }

    #[test]
    fn an_overlap_is_measured_while_it_is_exempt_and_reported_once_it_is_not() {
        let (mut check, mut findings) = (SingleWriter::default(), Findings::default());
        let both = WorldView { servers: vec![primary(1, 1), primary(2, 2)] };
        let one = WorldView { servers: vec![primary(2, 2)] };
        for (at, view) in [(100, &both), (400, &both), (700, &one), (900, &both)] {
            check.check_servers(ms(at), view, &frozen(), &mut findings);
        }
        assert_no_violation(&findings);
        assert_eq!(findings.overlap_longest, ms(600));
        check.check_servers(ms(1_001), &both, &frozen(), &mut findings);
        check.check_servers(ms(1_100), &both, &frozen(), &mut findings);
        assert_violation(&findings, Check::I1, "n1 as primary of e1 could acknowledge");
    }

    #[test]
    fn a_commit_that_waited_for_standbys_is_never_exempt() {
        let findings = after_newer(&sync_commit(30, 1, 1, 3), &frozen());
        assert_violation(&findings, Check::I1, "n1 acknowledged");
    }

    #[test]
    fn a_late_acknowledgment_of_a_row_that_every_later_primary_has_is_correct() {
        let (mut check, mut findings) = (SingleWriter::default(), Findings::default());
        let mut reached = Reached::default();
        let (exemptions, slow) = (Exemptions::default(), sync_commit(30, 1, 1, 3));
        check.became_primary(Epoch(2), &[slow.row]);
        check.acknowledged(&commit(20, 2, 2, 2), &exemptions, &mut reached, &mut findings);
        check.acknowledged(&slow, &exemptions, &mut reached, &mut findings);
        assert_no_violation(&findings);
        assert_eq!(reached.count(RareState::CommitAcknowledgedLate), 1);
        let other = sync_commit(31, 1, 1, 4);
        check.acknowledged(&other, &exemptions, &mut reached, &mut findings);
        assert_violation(&findings, Check::I1, "n1 acknowledged");
    }

    #[test]
    fn two_servers_that_could_acknowledge_are_reported_once_per_overlap() {
        let (mut check, mut findings) = (SingleWriter::default(), Findings::default());
        let both = WorldView { servers: vec![primary(1, 1), primary(2, 2)] };
        check.check_servers(ms(100), &both, &Exemptions::default(), &mut findings);
        check.check_servers(ms(200), &both, &Exemptions::default(), &mut findings);
        assert_violation(
            &findings,
            Check::I1,
            "n1 as primary of e1 could acknowledge commits at the same time as n2",
        );
    }

    #[test]
    fn one_server_that_could_acknowledge_is_correct() {
        let (mut check, mut findings) = (SingleWriter::default(), Findings::default());
        let mut old = primary(1, 1);
        old.could_acknowledge = false;
        let view = WorldView { servers: vec![old, primary(2, 2)] };
        check.check_servers(ms(100), &view, &Exemptions::default(), &mut findings);
        assert_no_violation(&findings);
    }
}
