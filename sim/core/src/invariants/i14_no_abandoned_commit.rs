//! **I14 no commit of a running, reachable primary is abandoned.** While the primary's server is
//! running, its WAL is readable, its guard is working, and its node can call a majority, no
//! automatic action loses an acknowledged commit, in either mode.
//!
//! **Check.** The oracle tracks for how long the primary has met those conditions. It judges the
//! contact by the age of the lease, which it computes itself. If the epoch ends automatically after
//! [`INTACT_FOR`], the member that is elected next must have every commit of that epoch.
//!
//! **Assumptions.** The guarantee ends if, before the election, the former primary's node fails or
//! can no longer call a majority. It also ends if a fault keeps its server from recovering within
//! `election_wait_ms`, and when an operator requests a failover.
//!
//! **Tested by** the unit tests below and the mutants for I14 in `docs/internals/proof.md`.

use std::time::Duration;

use pg_replica_protocol::control::{Command, ControlState};
use pg_replica_protocol::ids::{Epoch, Lsn, NodeId};

use crate::record::facts::Acknowledged;

use super::{Check, Findings, WorldView};

/// The end of an epoch may have been decided this long before it is committed.
const INTACT_FOR: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub(super) struct NoAbandonedCommit {
    /// The end of the last acknowledged commit.
    acknowledged: (Epoch, Lsn),
    /// Since when the primary of this epoch has met the conditions.
    intact: Option<(Epoch, Duration)>,
    /// The duration of new leases at the last check.
    lease: Duration,
    /// The former primary whose commits the next election must keep, and by when its server has to
    /// be able to recover.
    protected: Option<(NodeId, Duration)>,
}

impl NoAbandonedCommit {
    pub(super) fn acknowledged(&mut self, ack: &Acknowledged) {
        self.acknowledged = self.acknowledged.max((ack.epoch, ack.lsn));
    }

    /// `lease_end` is when the elected primary's lease ends.
    pub(super) fn check_servers(
        &mut self,
        at: Duration,
        control: &ControlState,
        view: &WorldView,
        lease_end: Option<Duration>,
    ) {
        let server = view.servers.iter().find(|server| server.is_reachable_primary);
        self.protected
            .take_if(|(_, until)| server.is_none_or(|it| !it.can_recover && at >= *until));
        // The epoch may have ended a moment before its command is seen here.
        if control.has_no_primary() {
            return;
        }
        let lease = Duration::from_millis(control.lease_ms());
        if std::mem::replace(&mut self.lease, lease) > lease {
            // The current lease was granted for longer, which would make it look more recent.
            self.intact = None;
        }
        let age_max = control.settings.timing.shortest_suspect() * 3 / 4;
        let is_intact = server.is_some_and(|server| server.is_intact)
            && lease_end.is_some_and(|end| at + lease <= end + age_max);
        let epoch = control.elected.epoch;
        let before = self.intact.filter(|(known, _)| *known == epoch);
        self.intact = is_intact.then(|| before.unwrap_or((epoch, at)));
    }

    /// A command has taken effect. `control` is the newest control state, before or after it.
    pub(super) fn applied(
        &mut self,
        at: Duration,
        command: &Command,
        control: &ControlState,
        findings: &mut Findings,
    ) {
        if let Command::EndEpoch { epoch, .. } | Command::StepDown { epoch, .. } = command {
            let was_intact =
                self.intact.is_some_and(|(of, since)| of == *epoch && at >= since + INTACT_FOR);
            let until = at + Duration::from_millis(control.settings.timing.election_wait_ms);
            let former = control.elected.last_primary.filter(|_| was_intact);
            self.protected = former.map(|former| (former, until));
        }
        if control.switchover.is_some() || control.is_forcing_quorum() {
            self.protected = None;
        }
        let Command::Elect { after, primary, reports, .. } = command else { return };
        let Some((former, _)) = self.protected.take() else { return };
        findings.applies_if(Check::I14, true);
        let (epoch, lsn) = self.acknowledged;
        let end = reports.get(primary).copied().flatten().unwrap_or_default();
        if epoch == *after && *primary != former && (end.epoch, end.flush_lsn) < (epoch, lsn) {
            let what = format!(
                "{primary} was elected with WAL up to {end}, although {former} was running and \
                 reachable, and had acknowledged commits up to {lsn}"
            );
            findings.add_violation(Check::I14, at, what);
        }
    }
}

#[cfg(test)]
mod tests {
    use pg_replica_protocol::control::{EndReason, FencingProof};
    use pg_replica_protocol::ids::{Timeline, WalPosition};

    use super::*;

    /// Whether electing n2 with WAL up to `end` is a violation. n1 has acknowledged up to 200.
    fn is_violation(intact_for: Duration, end: u64) -> bool {
        let epoch = Epoch(1);
        let mut control = ControlState::default();
        control.elected.last_primary = Some(NodeId(1));
        let mut check = NoAbandonedCommit {
            acknowledged: (epoch, Lsn(200)),
            lease: Duration::ZERO,
            intact: Some((epoch, Duration::ZERO)),
            protected: None,
        };
        let end = WalPosition { epoch, timeline: Timeline(1), flush_lsn: Lsn(end) };
        let commands = [
            Command::EndEpoch { epoch, why: EndReason::Silent, down: Default::default() },
            Command::Elect {
                after: epoch,
                primary: NodeId(2),
                sync: Default::default(),
                sync_version: 0,
                reports: [(NodeId(2), Some(end))].into(),
                proof: FencingProof::LeaseExpired,
                absent: Default::default(),
            },
        ];
        let mut findings = Findings::default();
        for command in &commands {
            check.applied(intact_for, command, &control, &mut findings);
        }
        findings.violations_total > 0
    }

    #[test]
    fn the_successor_of_an_intact_primary_needs_all_its_commits() {
        assert!(is_violation(INTACT_FOR, 199));
        assert!(!is_violation(INTACT_FOR, 200));
        assert!(!is_violation(INTACT_FOR / 2, 199), "the primary had only just recovered");
    }
}
