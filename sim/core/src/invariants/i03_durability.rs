//! **I3 durability.** In `quorum-sync` mode every acknowledged commit is in the history of every
//! later primary.
//!
//! **Check.** Whenever a server becomes primary, and at the end of the run, its history must
//! contain every commit that was synchronous or should have been. The same applies to rows that
//! clients have read from a primary while synchronous replication was required. Every acknowledged
//! commit must have waited for as many standbys as the mode and membership require. A clone of a
//! member's host must never stream under that member's name, because elections would overlook the
//! WAL that the clone had confirmed.
//!
//! **The required number of standbys** is computed independently here, based on the mode and on how
//! many voting data members are eligible for promotion. The synchronous standbys in the control
//! state are used only to determine when a change has taken effect. Every change must take effect
//! by the end of the run. While a change is pending, each witness may substitute for one standby,
//! but at least one real standby is always required.
//!
//! **With `allow_single_copy`,** a commit may wait for no standby, but only while the control state
//! records a single copy for its epoch. Such a commit must survive like any other.
//!
//! **Assumptions.** Rows may be lost if an operator accepted the loss by forcing a failover or a
//! quorum. After a switch to `async` mode, earlier commits are covered by I4 instead.
//!
//! **Tested by** the unit tests below and the mutants for I3 in `docs/internals/proof.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pg_replica_protocol::control::{ControlState, MemberKind, Mode, SyncConfig};
use pg_replica_protocol::ids::{Epoch, NodeId};

use crate::record::facts::{Acknowledged, Row, UnacknowledgedRow};

use super::{Check, Findings};

#[derive(Clone, Copy, Debug)]
struct DurableRow {
    at: Duration,
    server: NodeId,
    /// The newest epoch whose primary had the row.
    epoch: Epoch,
    how: &'static str,
}

/// How many standbys have to confirm a commit.
#[derive(Debug, Default)]
struct RequiredConfirmations {
    /// What the newest mode and members require.
    now: u32,
    /// What was required in each epoch. Lower than `now` only until a change of the mode or the
    /// members has taken effect.
    least: BTreeMap<Epoch, u32>,
    /// The most witnesses that have voted in each epoch.
    witnesses: BTreeMap<Epoch, u32>,
    /// The same for the newest state.
    witnesses_now: u32,
    /// What the newest recorded set waits for, if there is one.
    recorded: Option<u32>,
    /// The epochs for which a single copy is recorded, or was when they ended.
    single_copies: BTreeSet<Epoch>,
}

impl RequiredConfirmations {
    fn control(&mut self, state: &ControlState) {
        let (epoch, before) = (state.elected.epoch, self.now);
        self.now = required_confirmations(state);
        let witnesses = voters(state).filter(|node| !state.keeps_data(*node)).count();
        let most = self.witnesses.entry(epoch).or_insert(self.witnesses_now);
        let witnesses = if state.settings.allow_single_copy { usize::MAX } else { witnesses };
        self.witnesses_now = u32::try_from(witnesses).unwrap_or(u32::MAX);
        *most = self.witnesses_now.max(*most);
        self.recorded = state.sync.setting().map(|set| set.confirmations);
        // One state can contain both an election and a change, if nobody saw the state between
        // them.
        let least = self.least.entry(epoch).or_insert(before);
        *least = self.now.min(*least);
        // The recorded sets only tell when a change is complete. The number is computed here.
        let own = || state.sync.configs.iter().filter(|config| config.epoch() == epoch);
        if own().count() > 0 && own().all(|config| config.setting().confirmations >= self.now) {
            *least = self.now;
        }
        if own().any(|config| matches!(config, SyncConfig::SingleCopy { .. })) {
            self.single_copies.insert(epoch);
        } else if !state.has_no_primary() {
            self.single_copies.remove(&epoch);
        }
    }

    fn least(&self, epoch: Epoch) -> u32 {
        let [least, witnesses] =
            [&self.least, &self.witnesses].map(|it| it.get(&epoch).copied().unwrap_or_default());
        least.saturating_sub(witnesses).max(least.min(1))
    }
}

/// Of an even number of members without `no_vote`, the last one does not vote.
fn voters(state: &ControlState) -> impl Iterator<Item = NodeId> {
    let may_vote = || state.join_order.iter().copied().filter(|node| !state.has_no_vote(*node));
    let count = may_vote().count();
    may_vote().take(count.saturating_sub((count + 1) % 2))
}

/// The confirming standbys and the primary must be a majority of the voters that may become
/// primary. A joining member without the data does not count. At least one standby has to confirm.
fn required_confirmations(state: &ControlState) -> u32 {
    if state.settings.mode == Mode::Async {
        return 0;
    }
    let electable = voters(state).filter(|node| {
        let member = state.members.get(node);
        let is_electable = member.is_some_and(|m| m.kind == MemberKind::Data && !m.no_failover);
        is_electable && !state.joining.contains(node)
    });
    let electable = electable.count();
    let others = (0..).find(|others| (others + 1) * 2 > electable).unwrap_or_default();
    u32::try_from(others).unwrap_or(u32::MAX).max(1)
}

#[derive(Debug, Default)]
pub(super) struct Durability {
    durable_rows: BTreeMap<Row, DurableRow>,
    /// Epochs after which an operator forced a failover.
    forced_epochs: BTreeSet<Epoch>,
    /// When commits last needed no standby.
    asynchronous_at: Option<Duration>,
    asynchronous_now: bool,
    /// Members that joined and do not count yet.
    joining: BTreeSet<NodeId>,
    required: RequiredConfirmations,
    /// How many rows operators gave up by forced failovers.
    pub(super) given_up_rows: u64,
}

impl Durability {
    pub(super) fn copy_attached(
        at: Duration,
        of: NodeId,
        primary: NodeId,
        findings: &mut Findings,
    ) {
        let what = format!("a copy of {of} streams from {primary}, and confirms commits as {of}");
        findings.add_violation(Check::I3, at, what);
    }

    pub(super) fn control(&mut self, at: Duration, state: &ControlState) {
        self.forced_epochs.extend(epoch_ended_by_force(state));
        self.forced_epochs.extend(state.forced_quorum.as_ref().map(|recovery| recovery.epoch));
        let now = required_confirmations(state) == 0;
        if now || self.asynchronous_now {
            // The earlier requirement was in force until this state, even if this state ends it.
            self.asynchronous_at = Some(at);
        }
        self.asynchronous_now = now;
        self.joining.clone_from(&state.joining);
        self.required.control(state);
    }

    pub(super) fn is_single_copy(&self, epoch: Epoch) -> bool {
        self.required.single_copies.contains(&epoch)
    }

    /// A commit was acknowledged: it must have waited for enough standbys, and must not be lost.
    pub(super) fn acknowledged(&mut self, ack: &Acknowledged, findings: &mut Findings) {
        let least = self.required.least(ack.epoch);
        let confirmations = ack.sync.confirmations;
        if confirmations < least && !self.is_single_copy(ack.epoch) {
            let what = format!(
                "{} acknowledged {} in {} after {confirmations} standby confirmations; the mode \
                 and the members require {least}",
                ack.server, ack.row, ack.epoch
            );
            findings.add_violation(Check::I3, ack.at, what);
        }
        if confirmations > 0 || least > 0 {
            let how = "acknowledged";
            let durable = DurableRow { at: ack.at, server: ack.server, epoch: ack.epoch, how };
            self.durable_rows.insert(ack.row, durable);
        }
    }

    /// The end of a run in which the cluster has recovered: every change must have taken effect.
    pub(super) fn finish(&self, at: Duration, findings: &mut Findings) {
        if let Some(joining) = self.joining.first() {
            let what =
                format!("{joining} joined the cluster and was never counted as a member with data");
            findings.add_violation(Check::I3, at, what);
        }
        if let Some((epoch, least)) = self.required.least.last_key_value()
            && let least = self.required.recorded.map_or(*least, |recorded| recorded.min(*least))
            && least < self.required.now
        {
            let what = format!(
                "in {epoch} commits still need only {least} standby confirmations instead of {}",
                self.required.now
            );
            findings.add_violation(Check::I3, at, what);
        }
    }

    /// A client has read these rows. A row for which no standby had to confirm may be lost, like an
    /// acknowledged one.
    pub(super) fn read(
        &mut self,
        at: Duration,
        server: NodeId,
        epoch: Epoch,
        rows: &[UnacknowledgedRow],
    ) {
        let least = self.required.least(epoch);
        let how = "returned to a reader";
        for entry in rows.iter().filter(|entry| entry.confirmations > 0 || least > 0) {
            self.durable_rows.entry(entry.row).or_insert(DurableRow { at, server, epoch, how });
        }
    }

    pub(super) fn became_primary(
        &mut self,
        at: Duration,
        server: NodeId,
        epoch: Epoch,
        rows: &[Row],
        findings: &mut Findings,
    ) {
        let present: BTreeSet<&Row> = rows.iter().collect();
        let mut missing = Vec::new();
        for (row, durable) in &mut self.durable_rows {
            if durable.epoch > epoch {
                continue;
            }
            let is_inherited = durable.epoch < epoch && !self.asynchronous_now;
            findings.applies_if(Check::I3, is_inherited);
            if present.contains(row) {
                durable.epoch = epoch;
            } else {
                missing.push((*row, *durable));
            }
        }
        let mut first_lost = None;
        let mut lost = 0_u64;
        for (row, durable) in missing {
            self.durable_rows.remove(&row);
            if self.forced_epochs.range(durable.epoch..epoch).next().is_some() {
                self.given_up_rows += 1;
                continue;
            }
            let covered_by_i4 = self.asynchronous_now
                || self.asynchronous_at.is_some_and(|changed| changed >= durable.at);
            if !covered_by_i4 {
                lost += 1;
                first_lost.get_or_insert((row, durable));
            }
        }
        if let Some((row, durable)) = first_lost {
            findings.add_violation(
                Check::I3,
                at,
                format!(
                    "{server} became primary of {epoch} without {lost} rows that must survive; \
                     one is {row}, {} by {} in {}, {} ms earlier",
                    durable.how,
                    durable.server,
                    durable.epoch,
                    at.saturating_sub(durable.at).as_millis()
                ),
            );
        }
    }
}

/// The epoch that an operator ended by a forced failover, if that led to this state's elected
/// primary.
fn epoch_ended_by_force(state: &ControlState) -> Option<Epoch> {
    let switchover = state.switchover.as_ref()?;
    let elected = !state.has_no_primary() && state.elected.epoch == switchover.from.next();
    (elected && state.accepts_data_loss(switchover.from)).then_some(switchover.from)
}

#[cfg(test)]
mod tests {
    use pg_replica_protocol::control::{PendingSwitchover, SwitchoverKind};
    use pg_replica_protocol::ids::CommandId;
    use pg_replica_protocol::postgres::SyncStandbys;

    use super::super::testing::{
        any_one, assert_no_violation, assert_violation, asynchronous, commit, ms, rows, state,
        sync_commit,
    };
    use super::*;

    fn next_primary(check: &mut Durability, epoch: u64, numbers: &[u64]) -> Findings {
        let mut findings = Findings::default();
        check.became_primary(ms(50), NodeId(2), Epoch(epoch), &rows(numbers), &mut findings);
        findings
    }

    #[test]
    fn a_later_primary_with_every_confirmed_row_is_correct() {
        let mut check = Durability::default();
        check.acknowledged(&sync_commit(10, 1, 1, 1), &mut Findings::default());
        check.acknowledged(&sync_commit(11, 1, 1, 2), &mut Findings::default());
        assert_no_violation(&next_primary(&mut check, 2, &[1, 2, 3]));
    }

    #[test]
    fn a_later_primary_without_a_confirmed_row_is_reported() {
        let mut check = Durability::default();
        check.acknowledged(&sync_commit(10, 1, 1, 1), &mut Findings::default());
        check.acknowledged(&sync_commit(11, 1, 1, 2), &mut Findings::default());
        assert_violation(&next_primary(&mut check, 2, &[1]), Check::I3, "without 1 rows");
    }

    #[test]
    fn a_row_that_a_client_has_read_must_survive_like_an_acknowledged_one() {
        let mut check = Durability::default();
        check.read(ms(10), NodeId(1), Epoch(1), &unacknowledged(4, 1));
        assert_violation(
            &next_primary(&mut check, 2, &[]),
            Check::I3,
            "returned to a reader by n1",
        );
    }

    fn unacknowledged(number: u64, confirmations: u32) -> Vec<UnacknowledgedRow> {
        rows(&[number]).into_iter().map(|row| UnacknowledgedRow { row, confirmations }).collect()
    }

    #[test]
    fn a_row_without_confirmations_must_survive_once_quorum_sync_has_taken_effect() {
        let mut check = Durability::default();
        check.control(ms(1), &state(2, 1, Some(1)));
        check.control(ms(2), &quorum_sync(3, &[asynchronous(1), any_one(1, &[2, 3])]));
        check.read(ms(3), NodeId(1), Epoch(1), &unacknowledged(4, 0));
        assert_no_violation(&next_primary(&mut check, 2, &[]));
        check.read(ms(4), NodeId(1), Epoch(1), &unacknowledged(5, 0));
        check.control(ms(5), &quorum_sync(4, &[any_one(1, &[2, 3])]));
        check.read(ms(6), NodeId(1), Epoch(1), &unacknowledged(6, 0));
        assert_violation(&next_primary(&mut check, 2, &[5]), Check::I3, "without 1 rows");
    }

    #[test]
    fn a_single_copy_needs_no_confirmation_while_it_is_recorded_but_must_survive() {
        let mut check = Durability::default();
        let usual = [any_one(1, &[2, 3])];
        let mut alone = quorum_sync(3, &usual);
        alone.sync.configs.push(SyncConfig::SingleCopy { epoch: Epoch(1), primary: NodeId(1) });
        check.control(ms(1), &quorum_sync(2, &usual));
        check.control(ms(2), &alone);
        assert_no_violation(&acknowledged(&mut check, &commit(3, 1, 1, 1)));
        check.control(ms(4), &quorum_sync(4, &usual));
        assert_violation(&acknowledged(&mut check, &commit(5, 1, 1, 2)), Check::I3, "after 0");
        assert_violation(&next_primary(&mut check, 2, &[2]), Check::I3, "without 1 rows");
    }

    #[test]
    fn an_older_primary_that_restarts_may_lack_rows() {
        let mut check = Durability::default();
        check.acknowledged(&sync_commit(10, 1, 2, 1), &mut Findings::default());
        assert_no_violation(&next_primary(&mut check, 1, &[]));
    }

    #[test]
    fn a_restart_in_the_same_epoch_must_keep_the_rows() {
        let mut check = Durability::default();
        check.acknowledged(&sync_commit(10, 2, 1, 1), &mut Findings::default());
        assert_violation(&next_primary(&mut check, 1, &[]), Check::I3, "n2 became primary of e1");
    }

    #[test]
    fn a_commit_in_async_mode_may_be_lost() {
        let mut check = Durability::default();
        check.acknowledged(&commit(10, 1, 1, 1), &mut Findings::default());
        assert_no_violation(&next_primary(&mut check, 2, &[]));
    }

    fn quorum_sync(version: u64, configs: &[SyncStandbys]) -> ControlState {
        let mut quorum_sync = state(version, 1, Some(1));
        quorum_sync.settings.mode = Mode::QuorumSync;
        quorum_sync.sync.configs = configs.iter().cloned().map(Into::into).collect();
        quorum_sync
    }

    fn acknowledged(check: &mut Durability, ack: &Acknowledged) -> Findings {
        let mut findings = Findings::default();
        check.acknowledged(ack, &mut findings);
        findings
    }

    #[test]
    fn the_required_confirmations_and_the_primary_are_a_majority_of_electable_members() {
        let mut cluster = quorum_sync(2, &[]);
        assert_eq!(required_confirmations(&cluster), 1);
        let member = cluster.members.get_mut(&NodeId(3)).expect("a member");
        member.no_failover = true;
        assert_eq!(required_confirmations(&cluster), 1);
        let one = cluster.members[&NodeId(1)].clone();
        cluster.members.insert(NodeId(4), one.clone());
        cluster.members.insert(NodeId(5), one);
        cluster.join_order.extend([NodeId(4), NodeId(5)]);
        assert_eq!(required_confirmations(&cluster), 2);
        cluster.joining.insert(NodeId(5));
        assert_eq!(required_confirmations(&cluster), 1);
        cluster.settings.mode = Mode::Async;
        assert_eq!(required_confirmations(&cluster), 0);
    }

    #[test]
    fn a_set_of_standbys_smaller_than_the_members_require_is_reported() {
        let mut check = Durability::default();
        check.control(ms(1), &quorum_sync(2, &[any_one(1, &[2, 3])]));
        check.control(ms(2), &quorum_sync(3, &[any_one(1, &[2, 3]), asynchronous(1)]));
        check.control(ms(3), &quorum_sync(4, &[asynchronous(1)]));
        let findings = acknowledged(&mut check, &commit(12, 1, 1, 3));
        assert_violation(
            &findings,
            Check::I3,
            "after 0 standby confirmations; the mode and the members require 1",
        );
    }

    #[test]
    fn a_change_of_mode_counts_once_it_has_taken_effect_and_must_do_so_before_the_end() {
        let mut check = Durability::default();
        check.control(ms(1), &state(2, 1, Some(1)));
        check.control(ms(2), &quorum_sync(3, &[asynchronous(1)]));
        check.control(ms(3), &quorum_sync(4, &[asynchronous(1), any_one(1, &[2, 3])]));
        assert_no_violation(&acknowledged(&mut check, &commit(10, 1, 1, 1)));
        let mut findings = Findings::default();
        check.finish(ms(11), &mut findings);
        assert_violation(
            &findings,
            Check::I3,
            "in e1 commits still need only 0 standby confirmations instead of 1",
        );
        check.control(ms(12), &quorum_sync(5, &[any_one(1, &[2, 3])]));
        assert_no_violation(&acknowledged(&mut check, &sync_commit(13, 1, 1, 2)));
        let findings = acknowledged(&mut check, &commit(14, 1, 1, 3));
        assert_violation(&findings, Check::I3, "require 1");
    }

    #[test]
    fn a_joining_member_that_is_never_counted_is_reported_at_the_end() {
        let mut check = Durability::default();
        let mut cluster = quorum_sync(2, &[any_one(1, &[2, 3])]);
        check.control(ms(1), &cluster);
        let mut findings = Findings::default();
        check.finish(ms(11), &mut findings);
        assert_no_violation(&findings);
        cluster.joining.insert(NodeId(3));
        check.control(ms(2), &cluster);
        check.finish(ms(11), &mut findings);
        assert_violation(&findings, Check::I3, "n3 joined the cluster and was never counted");
    }

    #[test]
    fn a_new_epoch_starts_with_the_requirement_at_its_election() {
        let mut check = Durability::default();
        check.control(ms(1), &quorum_sync(2, &[any_one(1, &[2, 3])]));
        let mut next = quorum_sync(3, &[asynchronous(2)]);
        next.elected.epoch = Epoch(2);
        check.control(ms(2), &next);
        let findings = acknowledged(&mut check, &commit(12, 2, 2, 3));
        assert_violation(&findings, Check::I3, "require 1");
    }

    #[test]
    fn after_a_change_to_async_mode_earlier_commits_may_be_lost() {
        let mut check = Durability::default();
        check.acknowledged(&sync_commit(10, 1, 1, 1), &mut Findings::default());
        let mut changed = state(5, 1, Some(1));
        changed.sync.configs = vec![asynchronous(1).into()];
        check.control(ms(20), &changed);
        assert_no_violation(&next_primary(&mut check, 2, &[]));
        let mut back = quorum_sync(6, &[any_one(2, &[1, 3])]);
        back.elected.epoch = Epoch(2);
        check.control(ms(60), &back);
        check.acknowledged(&sync_commit(61, 2, 2, 2), &mut Findings::default());
        assert_violation(&next_primary(&mut check, 3, &[]), Check::I3, "in e2");
    }

    #[test]
    fn rows_lost_by_a_forced_failover_are_exempt_and_surviving_rows_are_not() {
        let mut check = Durability::default();
        check.acknowledged(&sync_commit(10, 1, 1, 1), &mut Findings::default());
        check.acknowledged(&sync_commit(11, 1, 1, 2), &mut Findings::default());
        let mut forced = state(5, 2, Some(2));
        forced.settings.mode = Mode::QuorumSync;
        let kind = SwitchoverKind::ManualFailover { accept_data_loss: true };
        let (id, from) = (CommandId(1), Epoch(1));
        forced.switchover =
            Some(PendingSwitchover { id, kind, from, former: None, to: None, begun: true });
        check.control(ms(20), &forced);
        assert_no_violation(&next_primary(&mut check, 2, &[1]));
        assert_eq!(check.given_up_rows, 1);
        assert_violation(&next_primary(&mut check, 3, &[]), Check::I3, "without 1 rows");
    }
}
