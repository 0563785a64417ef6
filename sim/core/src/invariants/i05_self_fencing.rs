//! **I5 self-fencing.** A primary never acknowledges a commit or answers a read without a lease.
//!
//! **Check.** Any primary that does either, or could acknowledge a commit, must hold a valid lease
//! for its epoch. Expiry is checked strictly against true time. In addition to the regular checks,
//! all servers are checked immediately after each lease expires.
//!
//! **How a lease is measured.** A lease starts when the simulator sees the renewal request leave
//! the node, and lasts for the configured duration on that node's clock. The node's own calculation
//! is ignored.
//!
//! **Assumptions.** The guarantee does not cover some faults, such as a host that is frozen
//! with its clock (see `Exemption`). Under those faults, late commits are counted but are not
//! violations.
//!
//! **Tested by** the unit tests below and the mutants for I5 in `docs/internals/proof.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pg_replica_protocol::ids::{Epoch, NodeId};

use crate::record::facts::Acknowledged;

use super::view::Exemptions;
use super::{Check, Findings, ServerView, WorldView};

/// The check. Other checks ask it for the leases.
#[derive(Debug, Default)]
pub(super) struct SelfFencing {
    until: BTreeMap<(NodeId, Epoch), Duration>,
    /// Servers that could acknowledge after their lease and were reported already.
    reported: BTreeSet<(NodeId, Epoch)>,
}

impl SelfFencing {
    /// A lease was renewed until the true time `until`. An earlier end is ignored.
    pub(super) fn lease(&mut self, node: NodeId, epoch: Epoch, until: Duration) {
        let known = self.until.entry((node, epoch)).or_insert(until);
        *known = until.max(*known);
    }

    /// The clock of `node` has changed its rate, so the rest of its lease takes longer or shorter.
    pub(super) fn rate_changed(&mut self, at: Duration, node: NodeId, old_ppm: i64, new_ppm: i64) {
        let rate = |ppm: i64| u128::from((1_000_000 + ppm).unsigned_abs());
        for ((holder, _), until) in &mut self.until {
            if *holder == node && *until > at {
                let left = until.saturating_sub(at).as_nanos();
                *until =
                    at + Duration::from_nanos_u128((left * rate(old_ppm)).div_ceil(rate(new_ppm)));
            }
        }
    }

    /// When the lease of `node` for `epoch` ends; `None` if it never had one.
    pub(super) fn until(&self, node: NodeId, epoch: Epoch) -> Option<Duration> {
        self.until.get(&(node, epoch)).copied()
    }

    /// When the last lease of `node` ends.
    pub(super) fn last_end(&self, node: NodeId) -> Option<Duration> {
        let own = self.until.iter().filter(|((primary, _), _)| *primary == node);
        own.map(|(_, until)| *until).max()
    }

    /// The next end of any lease after `at`.
    pub(super) fn next_end(&self, at: Duration) -> Option<Duration> {
        self.until.values().copied().filter(|until| *until > at).min()
    }

    pub(super) fn check_servers(
        &mut self,
        at: Duration,
        view: &WorldView,
        exemptions: &Exemptions,
        findings: &mut Findings,
    ) {
        let has_expired = |server: &ServerView| {
            let until = server.primary_epoch.and_then(|epoch| self.until(server.node, epoch));
            until.is_some_and(|until| at > until) && !exemptions.covers(server.node, at)
        };
        findings.applies_if(Check::I5, view.servers.iter().any(has_expired));
        for server in view.servers.iter().filter(|server| server.could_acknowledge) {
            let Some(epoch) = server.primary_epoch else { continue };
            let has_lease = self.until(server.node, epoch).is_some_and(|until| at <= until);
            if has_lease
                || exemptions.covers(server.node, at)
                || !self.reported.insert((server.node, epoch))
            {
                continue;
            }
            let what = match self.until(server.node, epoch) {
                Some(until) => format!(
                    "{} could acknowledge commits {} ms after its lease for {epoch} had ended",
                    server.node,
                    at.saturating_sub(until).as_micros() as f64 / 1_000.0
                ),
                None => format!(
                    "{} could acknowledge commits in {epoch}, for which it never had a lease",
                    server.node
                ),
            };
            findings.add_violation(Check::I5, at, what);
        }
    }

    pub(super) fn read(
        &self,
        at: Duration,
        server: NodeId,
        epoch: Epoch,
        exemptions: &Exemptions,
        findings: &mut Findings,
    ) {
        let has_lease = self.until(server, epoch).is_some_and(|until| at <= until);
        if !has_lease && !exemptions.covers(server, at) {
            let what = format!("{server} answered a read without a lease for {epoch}");
            findings.add_violation(Check::I5, at, what);
        }
    }

    pub(super) fn acknowledged(
        &self,
        ack: &Acknowledged,
        exemptions: &Exemptions,
        findings: &mut Findings,
    ) {
        let Some(until) = self.until(ack.server, ack.epoch) else {
            findings.add_violation(
                Check::I5,
                ack.at,
                format!(
                    "{} acknowledged {} in {}, for which it never had a lease",
                    ack.server, ack.row, ack.epoch
                ),
            );
            return;
        };
        if ack.at <= until {
            return;
        }
        let late = ack.at.saturating_sub(until);
        let what = format!(
            "{} acknowledged {} {} ms after its lease for {} had ended",
            ack.server,
            ack.row,
            late.as_micros() as f64 / 1_000.0,
            ack.epoch
        );
        if exemptions.covers(ack.server, ack.at) {
            findings.late();
        } else {
            findings.add_violation(Check::I5, ack.at, what);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::{assert_no_violation, assert_violation, commit, ms, primary};
    use super::super::view::{Exemption, Window};
    use super::*;

    fn acknowledged_at(at_ms: u64, exemptions: &Exemptions) -> Findings {
        let (mut check, mut findings) = (SelfFencing::default(), Findings::default());
        check.lease(NodeId(1), Epoch(1), ms(2_000));
        check.lease(NodeId(1), Epoch(1), ms(1_500));
        check.acknowledged(&commit(at_ms, 1, 1, 1), exemptions, &mut findings);
        findings
    }

    #[test]
    fn a_commit_within_the_lease_is_correct() {
        assert_no_violation(&acknowledged_at(2_000, &Exemptions::default()));
    }

    #[test]
    fn a_commit_after_the_lease_is_reported_without_any_tolerance() {
        let findings = acknowledged_at(2_001, &Exemptions::default());
        assert_violation(&findings, Check::I5, "1 ms after its lease for e1 had ended");
    }

    #[test]
    fn a_read_after_the_lease_is_reported() {
        let mut check = SelfFencing::default();
        let mut findings = Findings::default();
        check.lease(NodeId(1), Epoch(1), ms(2_000));
        check.read(ms(2_000), NodeId(1), Epoch(1), &Exemptions::default(), &mut findings);
        assert_no_violation(&findings);
        check.read(ms(2_001), NodeId(1), Epoch(1), &Exemptions::default(), &mut findings);
        assert_violation(&findings, Check::I5, "answered a read without a lease");
    }

    #[test]
    fn a_commit_without_any_lease_is_reported() {
        let mut findings = Findings::default();
        let check = SelfFencing::default();
        check.acknowledged(&commit(1, 1, 1, 1), &Exemptions::default(), &mut findings);
        assert_violation(&findings, Check::I5, "never had a lease");
    }

    #[test]
    fn a_server_that_could_acknowledge_after_its_lease_is_reported_once() {
        let (mut check, mut findings) = (SelfFencing::default(), Findings::default());
        check.lease(NodeId(1), Epoch(1), ms(2_000));
        let view = WorldView { servers: vec![primary(1, 1)] };
        check.check_servers(ms(2_000), &view, &Exemptions::default(), &mut findings);
        assert_no_violation(&findings);
        assert_eq!(check.next_end(ms(1_999)), Some(ms(2_000)));
        assert_eq!(check.next_end(ms(2_000)), None);
        check.check_servers(ms(2_001), &view, &Exemptions::default(), &mut findings);
        check.check_servers(ms(2_100), &view, &Exemptions::default(), &mut findings);
        assert_violation(
            &findings,
            Check::I5,
            "could acknowledge commits 1 ms after its lease for e1",
        );
    }

    #[test]
    fn a_late_commit_that_the_guarantee_allows_is_counted() {
        let window = Window {
            node: Some(NodeId(1)),
            exemption: Exemption::HostFrozenWithClock,
            from: ms(1_000),
            until: ms(4_000),
        };
        let findings = acknowledged_at(2_500, &Exemptions { windows: vec![window] });
        assert_no_violation(&findings);
        assert_eq!(findings.late_acknowledgments, 1);
    }
}
