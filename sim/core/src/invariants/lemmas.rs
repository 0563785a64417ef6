//! **L3, L4 and L5**, the lemmas from which the proof derives I1 and I3.
//!
//! A commit is lost only if a wrong decision meets a second fault at the right moment. Random runs
//! rarely manage both, so these checks compare each decision with the truth when it is made.
//!
//! - **L3.** A member that reports that it has detached has no WAL receiver, is not a primary, and
//!   has no more WAL than it reports.
//! - **L4.** Once a successor is elected, no former primary can acknowledge a commit. If the
//!   election relies on the end of the lease, no former primary has one.
//! - **L5.** Commits wait for a set of standbys that the control state records. A set is dropped
//!   only when enough members of its successor have every acknowledged commit.
//!
//! A violation is reported as one of the invariant that depends on the lemma.

use std::collections::BTreeMap;
use std::time::Duration;

use pg_replica_protocol::control::{Command, ControlState, FencingProof};
use pg_replica_protocol::ids::{Epoch, Lsn, NodeId, WalPosition};
use pg_replica_protocol::postgres::SyncStandbys;

use crate::record::facts::{Acknowledged, Row};

use super::view::Exemptions;
use super::{Check, Findings, ServerView, WorldView};

/// A member's report that it has detached, and the true state of its server.
#[derive(Clone, Copy, Debug)]
pub struct DetachedReport {
    pub node: NodeId,
    pub reported: Option<WalPosition>,
    pub position: Option<WalPosition>,
    /// Whether the server is a primary, or has a WAL receiver, even one that is not connected.
    pub may_extend_wal: bool,
}

#[derive(Clone, Copy, Debug)]
struct Commit {
    end: (Epoch, Lsn),
    row: Row,
}

#[derive(Debug, Default)]
pub(super) struct Lemmas {
    /// The last epoch that has a successor, and why its primary is said to be fenced.
    fenced: Option<(Epoch, FencingProof)>,
    /// The newest acknowledged commit, unless a failover has lost it.
    last_commit: Option<Commit>,
    /// The most WAL that each member has ever had. What a disk loses later is a matter for L6.
    most_wal: BTreeMap<NodeId, (Epoch, Lsn)>,
    /// A set that has just replaced the others, and the commit that it must have.
    settled: Option<(SyncStandbys, Commit)>,
}

impl Lemmas {
    /// L3.
    pub(super) fn detached(at: Duration, report: DetachedReport, findings: &mut Findings) {
        let DetachedReport { node, reported, position, may_extend_wal } = report;
        if may_extend_wal {
            let what = format!("{node} reported that it had detached, but can still get WAL (L3)");
            findings.add_violation(Check::I3, at, what);
        } else if let Some((reported, position)) = reported.zip(position)
            && position.timeline == reported.timeline
            && position.flush_lsn > reported.flush_lsn
        {
            let what = format!("{node} reported WAL up to {reported}, but has {position} (L3)");
            findings.add_violation(Check::I3, at, what);
        }
    }

    /// L5. `control` is the newest control state.
    pub(super) fn acknowledged(
        &mut self,
        ack: &Acknowledged,
        control: &ControlState,
        findings: &mut Findings,
    ) {
        let commit = Commit { end: (ack.epoch, ack.lsn), row: ack.row };
        // A late acknowledgment is a matter for I1.
        if ack.epoch != control.elected.epoch {
            return;
        }
        self.last_commit = self.last_commit.into_iter().chain([commit]).max_by_key(|it| it.end);
        let is_same = |set: SyncStandbys| {
            set == ack.sync || (set.confirmations == 0 && ack.sync.confirmations == 0)
        };
        let mut recorded = control.sync.configs.iter().map(|config| config.setting()).peekable();
        if recorded.peek().is_some() && !recorded.any(is_same) {
            let what = format!(
                "{} acknowledged {} with the synchronous standbys {}, which an election would not \
                 consider (L5)",
                ack.server, ack.row, ack.sync
            );
            findings.add_violation(Check::I3, ack.at, what);
        }
    }

    pub(super) fn became_primary(&mut self, rows: &[Row]) {
        self.last_commit.take_if(|commit| !rows.contains(&commit.row));
    }

    /// A command has taken effect. `control` is the newest control state, before or after it.
    pub(super) fn applied(&mut self, command: &Command, control: &ControlState) {
        if let Command::Elect { after, proof, .. } = command {
            self.fenced = Some((*after, proof.clone()));
        }
        if let Command::SettleSync { .. } = command {
            self.settled = control.sync.setting().zip(self.last_commit);
        }
    }

    pub(super) fn check_servers(
        &mut self,
        at: Duration,
        view: &WorldView,
        exemptions: &Exemptions,
        findings: &mut Findings,
    ) {
        for server in &view.servers {
            if let Some(position) = server.position {
                let most = self.most_wal.entry(server.node).or_default();
                *most = (position.epoch, position.flush_lsn).max(*most);
            }
            if !exemptions.covers(server.node, at) {
                self.check_fenced(at, server, findings);
            }
        }
        self.check_settled(at, findings);
    }

    /// L4.
    fn check_fenced(&mut self, at: Duration, server: &ServerView, findings: &mut Findings) {
        let is_wrong = |(ended, proof): &mut (Epoch, FencingProof)| {
            // The clock of a frozen host may be standing still. That is judged when the host thaws.
            let has_lease = server.up && server.has_lease && *proof == FencingProof::LeaseExpired;
            server.primary_epoch.is_some_and(|epoch| epoch <= *ended)
                && (server.could_acknowledge || has_lease)
        };
        if let Some((ended, proof)) = self.fenced.take_if(is_wrong) {
            let what = format!(
                "{} is not fenced, although the election after {ended} assumed that {proof} (L4)",
                server.node
            );
            findings.add_violation(Check::I1, at, what);
        }
    }

    /// L5.
    fn check_settled(&mut self, at: Duration, findings: &mut Findings) {
        let Some((set, commit)) = self.settled.take() else { return };
        let has_commit = |node: &&NodeId| self.most_wal.get(node) >= Some(&commit.end);
        let copies = set.standbys.iter().filter(has_commit).count();
        if copies < set.confirmations as usize {
            let what = format!(
                "elections consider only {set} now, but {copies} of these standbys have {} (L5)",
                commit.row
            );
            findings.add_violation(Check::I3, at, what);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::{
        any_one, assert_violation, ms, position, primary, standby, state, sync_commit,
    };
    use super::*;

    fn with_set(standbys: &[u64]) -> ControlState {
        let mut control = state(2, 1, Some(1));
        control.sync.configs = vec![any_one(1, standbys).into()];
        control
    }

    fn check(lemmas: &mut Lemmas, servers: Vec<ServerView>) -> Findings {
        let mut findings = Findings::default();
        lemmas.check_servers(ms(1), &WorldView { servers }, &Exemptions::default(), &mut findings);
        findings
    }

    #[test]
    fn a_reported_position_is_final() {
        let findings_of = |flushed, may_extend_wal| {
            let (reported, position) = (Some(position(1, 100)), Some(position(1, flushed)));
            let report = DetachedReport { node: NodeId(2), reported, position, may_extend_wal };
            let mut findings = Findings::default();
            Lemmas::detached(ms(1), report, &mut findings);
            findings
        };
        assert_eq!(findings_of(100, false).violations, []);
        assert_violation(&findings_of(100, true), Check::I3, "can still get WAL");
        assert_violation(&findings_of(101, false), Check::I3, "reported WAL up to");
    }

    #[test]
    fn only_an_election_that_relies_on_the_lease_needs_it_to_have_expired() {
        let findings_of = |proof, could_acknowledge| {
            let mut lemmas = Lemmas { fenced: Some((Epoch(1), proof)), ..Lemmas::default() };
            check(
                &mut lemmas,
                vec![ServerView { could_acknowledge, ..primary(1, 1) }, primary(2, 2)],
            )
        };
        assert_eq!(findings_of(FencingProof::StandbysDetached, false).violations, []);
        assert_violation(
            &findings_of(FencingProof::StandbysDetached, true),
            Check::I1,
            "n1 is not",
        );
        assert_violation(&findings_of(FencingProof::LeaseExpired, false), Check::I1, "n1 is not");
    }

    #[test]
    fn commits_wait_for_a_recorded_set() {
        let mut findings = Findings::default();
        let ack = sync_commit(1, 1, 1, 1);
        Lemmas::default().acknowledged(&ack, &with_set(&[2, 3]), &mut findings);
        assert_eq!(findings.violations, []);
        Lemmas::default().acknowledged(&ack, &with_set(&[2]), &mut findings);
        assert_violation(&findings, Check::I3, "ANY 1 (n2, n3), which an election would not");
    }

    #[test]
    fn a_settled_set_has_every_commit() {
        let findings_of = |flushed| {
            let mut lemmas = Lemmas::default();
            let ack = sync_commit(1, 1, 1, 2);
            lemmas.acknowledged(&ack, &with_set(&[2, 3]), &mut Findings::default());
            lemmas.applied(&Command::SettleSync { epoch: Epoch(1), version: 2 }, &with_set(&[3]));
            let third = ServerView { position: Some(position(1, flushed)), ..standby(3, 1, 1) };
            check(&mut lemmas, vec![standby(2, 1, 1), third])
        };
        assert_eq!(findings_of(200).violations, []);
        assert_violation(&findings_of(199), Check::I3, "0 of these standbys have row 2");
    }
}
