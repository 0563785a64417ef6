//! **I4 bounded loss.** In `async` mode a failover elects the most advanced standby that reported
//! its position. At most `max_lag_bytes` of WAL is lost, measured from the old primary's last
//! reported position.
//!
//! **Check.** The winner of an election must have reported at least as much WAL as every other
//! eligible member. When a server becomes primary, acknowledged commits may be missing from its
//! history. The amount of lost WAL is measured from the point of divergence. If any lost commit was
//! acknowledged in `async` mode, the control state must record the loss in `last_lossy_epoch`,
//! because routers depend on that field.
//!
//! **Assumptions.** The other members cannot tell what the old primary acknowledged after its last
//! position report. Those commits can amount to one lease period of writes. This part of the loss
//! is measured, but is not a violation. A forced failover or a forced quorum may lose more.
//!
//! **Tested by** the unit tests below and the mutants for I4 in `docs/internals/proof.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pg_replica_protocol::control::{Command, ControlState, Mode, SwitchoverKind};
use pg_replica_protocol::ids::{Epoch, Lsn, NodeId, WalPosition};
use pg_replica_protocol::postgres::{OBSERVE_TIMEOUT, TimelineOrigin};

use crate::record::facts::{Acknowledged, Row};

use super::{Check, Findings, WorldView};

/// How old a WAL position can be when it is reported, because observing PostgreSQL takes time.
const POSITION_AGE_MAX: Duration = OBSERVE_TIMEOUT;

#[derive(Clone, Copy, Debug)]
struct Commit {
    at: Duration,
    server: NodeId,
    epoch: Epoch,
    origin: TimelineOrigin,
    lsn: Lsn,
    is_async: bool,
}

#[derive(Debug, Default)]
pub(super) struct BoundedLoss {
    commits: BTreeMap<Row, Commit>,
    forced_epochs: BTreeSet<Epoch>,
    /// The time of the newest WAL position of each primary that reached the Raft leader.
    position_reported: BTreeMap<(NodeId, Epoch), Duration>,
    /// The largest `max_lag_bytes` that was in force in each epoch.
    max_lag_bytes: BTreeMap<Epoch, u64>,
    /// Of the newest control state.
    is_async: bool,
    last_lossy_epoch: Epoch,
    /// Acknowledged rows that a later primary lacked.
    pub(super) lost_rows: u64,
    /// The largest amount of WAL that one failover lost.
    pub(super) loss_bytes_max: u64,
}

impl BoundedLoss {
    pub(super) fn control(&mut self, state: &ControlState) {
        self.is_async = state.settings.mode == Mode::Async;
        self.last_lossy_epoch = state.last_lossy_epoch;
        let bound = self.max_lag_bytes.entry(state.elected.epoch).or_default();
        *bound = (*bound).max(state.settings.max_lag_bytes);
        if let Some(switchover) = &state.switchover
            && switchover.kind == (SwitchoverKind::ManualFailover { accept_data_loss: true })
        {
            self.forced_epochs.insert(switchover.from);
        }
        self.forced_epochs.extend(state.forced_quorum.as_ref().map(|recovery| recovery.epoch));
    }

    /// Notes whether an election could choose a standby that lacks too much WAL.
    pub(super) fn check_servers(
        &self,
        control: &ControlState,
        view: &WorldView,
        findings: &mut Findings,
    ) {
        if !self.is_async || !control.has_no_primary() {
            return;
        }
        let newest = self.commits.values().map(|commit| (commit.epoch, commit.lsn)).max();
        let Some((_, acknowledged)) = newest else { return };
        let mut ends = view.servers.iter().filter_map(|server| server.position);
        let bound = control.settings.max_lag_bytes;
        findings.applies_if(Check::I4, ends.any(|it| acknowledged.ahead_of(it.flush_lsn) > bound));
    }

    /// An election has taken effect. `state` is the newest control state, before or after it.
    pub(super) fn elected(
        &mut self,
        at: Duration,
        command: &Command,
        state: &ControlState,
        findings: &mut Findings,
    ) {
        let Command::Elect { after, primary, reports, .. } = command else { return };
        if self.forced_epochs.contains(after) || !state.has_had_primary() {
            return;
        }
        let Some(Some(chosen)) = reports.get(primary) else {
            findings.add_violation(
                Check::I4,
                at,
                format!(
                    "{primary} was elected after {after} without having reported its WAL position"
                ),
            );
            return;
        };
        let best = reports
            .iter()
            .filter(|(node, _)| state.is_candidate(**node))
            .filter_map(|(node, position)| position.map(|p: WalPosition| (p, *node)))
            .max();
        if let Some((position, node)) = best
            && position > *chosen
        {
            findings.add_violation(
                Check::I4,
                at,
                format!(
                    "{primary} was elected after {after} with WAL up to {chosen}, although {node} \
                     had reported {position}"
                ),
            );
        }
    }

    /// The Raft leader has received a report with the WAL position that the primary of `epoch` had
    /// at `at`. While PostgreSQL cannot be observed, the node repeats its last position.
    pub(super) fn position_reported(&mut self, at: Duration, node: NodeId, epoch: Epoch) {
        let last = self.position_reported.entry((node, epoch)).or_default();
        *last = at.max(*last);
    }

    /// The Raft leader has received a report without a WAL position. If no commit had been
    /// acknowledged before, this says that there was none; otherwise it says nothing.
    pub(super) fn no_position_reported(&mut self, at: Duration, node: NodeId, epoch: Epoch) {
        let is_own = |commit: &Commit| commit.server == node && commit.epoch == epoch;
        if !self.commits.values().any(|commit| is_own(commit) && commit.at <= at) {
            self.position_reported(at, node, epoch);
        }
    }

    pub(super) fn acknowledged(&mut self, ack: &Acknowledged) {
        let commit = Commit {
            at: ack.at,
            server: ack.server,
            epoch: ack.epoch,
            origin: ack.origin,
            lsn: ack.lsn,
            is_async: self.is_async,
        };
        self.commits.insert(ack.row, commit);
    }

    pub(super) fn became_primary(
        &mut self,
        at: Duration,
        primary: (NodeId, Epoch, &[TimelineOrigin]),
        rows: &[Row],
        findings: &mut Findings,
    ) {
        let (server, epoch, history) = primary;
        let present: BTreeSet<&Row> = rows.iter().collect();
        let lost: Vec<(Row, Commit)> = self
            .commits
            .iter()
            .filter(|(row, commit)| commit.epoch < epoch && !present.contains(row))
            .map(|(row, commit)| (*row, *commit))
            .collect();
        let (mut all, mut reportable) = (0, 0);
        let mut was_forced = false;
        for (row, commit) in &lost {
            self.commits.remove(row);
            let bytes = commit.lsn.ahead_of(divergence_lsn(history, commit.origin));
            all = bytes.max(all);
            was_forced |= self.forced_epochs.range(commit.epoch..epoch).next().is_some();
            let position_reported = self.position_reported.get(&(commit.server, commit.epoch));
            let known_until = position_reported.map(|at| at.saturating_sub(POSITION_AGE_MAX));
            if known_until.is_none_or(|until| commit.at <= until) {
                reportable = bytes.max(reportable);
            }
        }
        let is_concealed =
            |commit: &Commit| commit.is_async && commit.epoch >= self.last_lossy_epoch;
        if let Some((row, _)) = lost.iter().find(|(_, commit)| is_concealed(commit)) {
            let what = format!("{server} lost {row} in {epoch}, but last_lossy_epoch is too old");
            findings.add_violation(Check::I4, at, what);
        }
        self.lost_rows += lost.len() as u64;
        self.loss_bytes_max = self.loss_bytes_max.max(all);
        let bound = self.max_lag_bytes.range(..epoch).next_back().map(|(_, bytes)| *bytes);
        if let Some(bound) = bound
            && reportable > bound
            && !was_forced
        {
            findings.add_violation(
                Check::I4,
                at,
                format!(
                    "{server} became primary of {epoch} and lost {} acknowledged rows: \
                     {reportable} bytes of WAL, where max_lag_bytes is {bound}",
                    lost.len()
                ),
            );
        }
    }

    /// The end of a run: the last primary has every acknowledged row that was not counted as lost.
    pub(super) fn check_last_primary(
        &self,
        at: Duration,
        server: NodeId,
        epoch: Epoch,
        rows: &[Row],
        findings: &mut Findings,
    ) {
        let present: BTreeSet<&Row> = rows.iter().collect();
        let mut missing = self
            .commits
            .iter()
            .filter(|(row, commit)| commit.epoch <= epoch && !present.contains(row));
        if let Some((row, commit)) = missing.next() {
            findings.add_violation(
                Check::I4,
                at,
                format!(
                    "{} acknowledged rows are missing on {server}, the last primary, although no \
                     failover lost them; one is {row} of {}",
                    missing.count() + 1,
                    commit.epoch
                ),
            );
        }
    }
}

/// The LSN at which `history` diverged from the one that ends with `timeline`: the end of the
/// common part of `timeline`, or, if `history` does not contain it, its start or an earlier point.
fn divergence_lsn(history: &[TimelineOrigin], timeline: TimelineOrigin) -> Lsn {
    let next_start =
        history.iter().find(|other| other.epoch > timeline.epoch).map(|other| other.start_lsn);
    if history.contains(&timeline) {
        return next_start.unwrap_or(timeline.start_lsn);
    }
    next_start.map_or(timeline.start_lsn, |next| next.min(timeline.start_lsn))
}

#[cfg(test)]
mod tests {
    use pg_replica_protocol::control::{FencingProof, TimelineRecord};
    use pg_replica_protocol::ids::SystemId;

    use super::super::testing::{
        assert_no_violation, assert_violation, asynchronous, commit, ms, origin, position, rows,
        state,
    };
    use super::*;

    fn promoted(max_lag_bytes: u64) -> ControlState {
        let mut promoted = state(5, 1, None);
        promoted.system_id = Some(SystemId(1));
        let record = TimelineRecord { primary: NodeId(1), origin: origin(1, 1, 0) };
        promoted.timelines.insert(Epoch(1), record);
        promoted.settings.max_lag_bytes = max_lag_bytes;
        (promoted.settings.mode, promoted.last_lossy_epoch) = (Mode::Async, Epoch(3));
        promoted
    }

    fn elect(primary: u64, reports: &[(u64, u64)]) -> Command {
        Command::Elect {
            after: Epoch(1),
            primary: NodeId(primary),
            sync: asynchronous(2),
            sync_version: 1,
            reports: reports
                .iter()
                .map(|(node, flush_lsn)| (NodeId(*node), Some(position(1, *flush_lsn))))
                .collect(),
            proof: FencingProof::LeaseExpired,
            absent: [].into(),
        }
    }

    fn failover(max_lag_bytes: u64, located_ms: Option<u64>) -> (BoundedLoss, Findings) {
        let (mut check, mut findings) = (BoundedLoss::default(), Findings::default());
        check.control(&promoted(max_lag_bytes));
        for number in 1..=5 {
            check.acknowledged(&commit(number * 1_000, 1, 1, number));
        }
        if let Some(at) = located_ms {
            check.position_reported(ms(at), NodeId(1), Epoch(1));
        }
        check.became_primary(
            ms(9_000),
            (NodeId(2), Epoch(2), &[origin(1, 1, 0), origin(2, 2, 200)]),
            &rows(&[1, 2]),
            &mut findings,
        );
        (check, findings)
    }

    #[test]
    fn the_most_advanced_member_that_reported_must_be_elected() {
        let (mut check, mut findings) = (BoundedLoss::default(), Findings::default());
        check.elected(ms(1), &elect(2, &[(2, 100), (3, 100)]), &promoted(10), &mut findings);
        assert_no_violation(&findings);
        check.elected(ms(1), &elect(3, &[(2, 101), (3, 100)]), &promoted(10), &mut findings);
        assert_violation(&findings, Check::I4, "although n2 had reported");
    }

    #[test]
    fn a_member_with_no_failover_does_not_count_as_a_candidate() {
        let (mut check, mut findings) = (BoundedLoss::default(), Findings::default());
        let mut tagged = promoted(10);
        tagged.members.get_mut(&NodeId(2)).expect("a member").no_failover = true;
        check.elected(ms(1), &elect(3, &[(2, 101), (3, 100)]), &tagged, &mut findings);
        assert_no_violation(&findings);
    }

    #[test]
    fn a_loss_within_max_lag_is_measured() {
        let (check, findings) = failover(300, Some(9_000));
        assert_no_violation(&findings);
        assert_eq!((check.lost_rows, check.loss_bytes_max), (3, 300));
    }

    #[test]
    fn a_loss_above_max_lag_is_reported() {
        let (_, findings) = failover(299, Some(9_000));
        assert_violation(&findings, Check::I4, "max_lag_bytes is 299");
        let (_, findings) = failover(299, None);
        assert_violation(&findings, Check::I4, "max_lag_bytes is 299");
    }

    #[test]
    fn a_loss_that_last_lossy_epoch_does_not_cover_is_reported() {
        let (mut check, mut findings) = (BoundedLoss::default(), Findings::default());
        check.control(&ControlState { last_lossy_epoch: Epoch(1), ..promoted(300) });
        check.acknowledged(&commit(1_000, 1, 1, 1));
        let history = [origin(1, 1, 0), origin(2, 2, 0)];
        check.became_primary(ms(9_000), (NodeId(2), Epoch(2), &history), &[], &mut findings);
        assert_violation(&findings, Check::I4, "last_lossy_epoch is too old");
    }

    /// WAL of its own on another timeline does not reduce what the new primary lacks.
    #[test]
    fn a_lost_timeline_is_measured_from_its_start() {
        let (mut check, mut findings) = (BoundedLoss::default(), Findings::default());
        check.control(&promoted(299));
        for number in 3..=5 {
            check.acknowledged(&Acknowledged {
                origin: origin(2, 2, 200),
                ..commit(number * 1_000, 2, 2, number)
            });
        }
        check.position_reported(ms(9_000), NodeId(2), Epoch(2));
        check.became_primary(
            ms(9_000),
            (NodeId(1), Epoch(3), &[origin(1, 1, 0), origin(3, 3, 9_000)]),
            &rows(&[1, 2]),
            &mut findings,
        );
        assert_violation(&findings, Check::I4, "max_lag_bytes is 299");
    }

    #[test]
    fn commits_after_the_last_reported_position_are_measured_but_not_a_violation() {
        let (check, findings) = failover(250, Some(5_500));
        assert_no_violation(&findings);
        assert_eq!(check.loss_bytes_max, 300);
    }

    /// A stopped server has no WAL position to report, even if it had acknowledged commits.
    #[test]
    fn a_report_without_a_position_counts_only_before_the_first_commit() {
        let position_reported = |acknowledged_first: bool| {
            let mut check = BoundedLoss::default();
            if acknowledged_first {
                check.acknowledged(&commit(1_000, 1, 1, 1));
            }
            check.no_position_reported(ms(2_000), NodeId(1), Epoch(1));
            check.position_reported.get(&(NodeId(1), Epoch(1))).copied()
        };
        assert_eq!(position_reported(false), Some(ms(2_000)));
        assert_eq!(position_reported(true), None);
    }

    #[test]
    fn a_row_that_disappears_without_a_failover_is_reported() {
        let (check, _) = failover(300, None);
        let mut findings = Findings::default();
        check.check_last_primary(ms(1), NodeId(2), Epoch(2), &rows(&[1, 2]), &mut findings);
        assert_no_violation(&findings);
        check.check_last_primary(ms(1), NodeId(2), Epoch(2), &rows(&[1]), &mut findings);
        assert_violation(&findings, Check::I4, "1 acknowledged rows are missing on n2");
    }
}
