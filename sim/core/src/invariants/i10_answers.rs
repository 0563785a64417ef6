//! **I10 answers.** An operator's request is carried out at most once, always receives a response,
//! and is reported as done only if it took effect.
//!
//! **Check.** A final outcome in the control state never changes. A requested switchover starts at
//! most once, and never after the request was refused. It is reported as done only if the target
//! became primary. If no target was given, the primary must have changed. At the end of a run, no
//! request is pending, and every request has received a response that matches the control state.
//!
//! **Assumptions.** A response of "unknown" is allowed. However, if the operator kept retrying for
//! [`RECORDED_WITHIN`] after all faults cleared, the request must be in the control state. A forced
//! quorum discards any progress that only the lost members had recorded, so an affected request may
//! run again. A member that declines an attempt without submitting it does not decide the
//! outcome.
//!
//! **Tested by** the unit tests below and the mutants for I10 in `docs/internals/proof.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::Duration;

use pg_replica_protocol::control::{
    ControlState, PendingSwitchover, RequestOutcome, RequestRecord,
};
use pg_replica_protocol::ids::CommandId;

use super::{Check, Findings, RequestAnswer};

/// How long a healthy cluster may take until a request is in the control state: a Raft election, a
/// proposal, and one round of the operator over all members.
const RECORDED_WITHIN: Duration = Duration::from_secs(15);

#[derive(Debug, Default)]
pub(super) struct Answers {
    sent: BTreeMap<CommandId, Duration>,
    answers: BTreeMap<CommandId, RequestAnswer>,
    recorded: BTreeMap<CommandId, RequestOutcome>,
    current_switchover: Option<PendingSwitchover>,
    started: BTreeSet<CommandId>,
    /// When the operator stopped asking for each request.
    stopped_asking: BTreeMap<CommandId, Duration>,
    /// When the last fault had ended.
    healed: Option<Duration>,
    /// The requests that a recovery has forgotten.
    given_up: BTreeSet<CommandId>,
    /// The requests whose outcomes the control state still has.
    remembered: BTreeSet<CommandId>,
    /// The requests in the Raft log. With small limits, one batch of entries can both record a
    /// request and drop it, so that no control state ever shows it.
    committed: BTreeSet<CommandId>,
}

impl Answers {
    pub(super) fn sent(&mut self, at: Duration, id: CommandId) {
        self.sent.entry(id).or_insert(at);
    }

    pub(super) fn committed(&mut self, id: CommandId) {
        self.committed.insert(id);
    }

    /// From now on there are no faults.
    pub(super) fn healed(&mut self, at: Duration) {
        self.healed = Some(at);
    }

    pub(super) fn answered(
        &mut self,
        at: Duration,
        id: CommandId,
        answer: &RequestAnswer,
        findings: &mut Findings,
    ) {
        self.stopped_asking.insert(id, at);
        if matches!(answer, RequestAnswer::Declined(_)) {
            self.answers.entry(id).or_insert_with(|| answer.clone());
            return;
        }
        let was_recorded = self.recorded.contains_key(&id)
            || matches!(self.answers.get(&id), Some(RequestAnswer::Known(_)));
        let is_forgotten = matches!(answer, RequestAnswer::Known(RequestOutcome::Unknown(_)))
            && was_recorded
            && !self.remembered.contains(&id);
        let answer = if is_forgotten { &RequestAnswer::Unknown } else { answer };
        let before = self.answers.insert(id, answer.clone());
        if let Some(RequestAnswer::Known(before)) = before
            && !may_change_to(&before, answer)
        {
            // Keep the answer that was final.
            self.answers.insert(id, RequestAnswer::Known(before.clone()));
            if *answer != RequestAnswer::Unknown {
                let what =
                    format!("the answer to request {id} changed from {before:?} to {answer:?}");
                findings.add_violation(Check::I10, at, what);
            }
        }
    }

    /// A recovery has begun with this state.
    pub(super) fn recovered(&mut self, state: &ControlState) {
        let is_forgotten = |id: &CommandId| state.outcome_of(*id) != self.recorded.get(id);
        let forgotten: Vec<_> = self.recorded.keys().copied().filter(is_forgotten).collect();
        for id in forgotten {
            self.recorded.remove(&id);
            self.started.remove(&id);
            self.given_up.insert(id);
        }
        self.current_switchover = None;
    }

    /// The newest control state.
    pub(super) fn control(&mut self, at: Duration, state: &ControlState, findings: &mut Findings) {
        self.remembered = state.requests.iter().map(|request| request.id).collect();
        for RequestRecord { id, outcome, .. } in &state.requests {
            let known = self.recorded.get(id);
            if known == Some(outcome) {
                continue;
            }
            if let Some(known) = known
                && *known != RequestOutcome::Pending
            {
                let what = format!("request {id} had ended as {known:?}, and is now {outcome:?}");
                findings.add_violation(Check::I10, at, what);
            }
            self.recorded.insert(*id, outcome.clone());
        }
        if let Some(before) = &self.current_switchover
            && matches!(state.outcome_of(before.id), Some(RequestOutcome::Done(_)))
            && !was_carried_out(before, state)
        {
            let what = format!(
                "request {} is recorded as done, but was not carried out: {before:?}",
                before.id
            );
            findings.add_violation(Check::I10, at, what);
        }
        let before = self.current_switchover.as_ref().map(|switchover| switchover.id);
        let now = state.switchover.as_ref().map(|switchover| switchover.id);
        if now != before
            && let Some(id) = now
        {
            if !self.started.insert(id) {
                let what = format!("the switchover of request {id} started a second time");
                findings.add_violation(Check::I10, at, what);
            }
            if matches!(self.recorded.get(&id), Some(RequestOutcome::Refused(_))) {
                let what = format!("request {id} was refused, and is carried out nevertheless");
                findings.add_violation(Check::I10, at, what);
            }
        }
        self.current_switchover.clone_from(&state.switchover);
    }

    /// The end of the run. `settled`: the cluster had recovered and had time to finish all
    /// requests.
    pub(super) fn finish(&self, at: Duration, settled: bool, findings: &mut Findings) {
        findings.applies_if(Check::I10, !self.sent.is_empty());
        for (id, sent) in self.sent.iter().filter(|(id, _)| !self.given_up.contains(id)) {
            // A request may have ended and been dropped within one batch of Raft entries.
            let recorded = self.recorded.get(id);
            let is_dropped = !self.remembered.contains(id);
            if is_dropped
                && recorded == Some(&RequestOutcome::Pending)
                && self.answers.contains_key(id)
            {
                continue;
            }
            let what = match (self.answers.get(id), recorded) {
                (None, _) => format!("request {id} was never answered"),
                (Some(RequestAnswer::Unknown), None)
                    if settled && self.was_asked_long_enough(*id, *sent) =>
                {
                    format!("request {id} was sent to a healthy cluster and was never recorded")
                }
                (Some(_), Some(RequestOutcome::Pending)) if settled => {
                    format!("request {id} is still pending at the end of the run")
                }
                // Over HTTP, the operator gets only the text of a refusal.
                (Some(RequestAnswer::Known(answer)), recorded)
                    if *answer != RequestOutcome::Pending
                        && recorded.is_some_and(|recorded| recorded.parts() != answer.parts()) =>
                {
                    format!(
                        "request {id} was answered with {answer:?}, but is recorded as {recorded:?}"
                    )
                }
                (Some(RequestAnswer::Known(RequestOutcome::Done(_))), None)
                    if !self.committed.contains(id) =>
                {
                    format!("request {id} was answered as done, but no member has recorded it")
                }
                (Some(_), _) => continue,
            };
            findings.add_violation(Check::I10, at, what);
        }
    }
}

/// Whether the next primary is the one that the switchover asked for.
fn was_carried_out(switchover: &PendingSwitchover, state: &ControlState) -> bool {
    let later = state.timelines.range((Bound::Excluded(switchover.from), Bound::Unbounded)).next();
    let next = later.map(|(_, record)| record.primary);
    match switchover.to {
        Some(to) => next == Some(to),
        None => next.is_some() && next != switchover.former,
    }
}

impl Answers {
    /// Whether the operator kept asking long enough after all faults had ended.
    fn was_asked_long_enough(&self, id: CommandId, sent: Duration) -> bool {
        let (Some(healed), Some(stopped_asking)) = (self.healed, self.stopped_asking.get(&id))
        else {
            return false;
        };
        *stopped_asking >= healed.max(sent) + RECORDED_WITHIN
    }
}

fn may_change_to(before: &RequestOutcome, answer: &RequestAnswer) -> bool {
    match answer {
        // The answer to an earlier attempt can arrive after that to a later one.
        RequestAnswer::Known(now) => {
            matches!(before, RequestOutcome::Pending | RequestOutcome::Unknown(_)) || before == now
        }
        RequestAnswer::Declined(_) | RequestAnswer::Unknown => false,
    }
}

#[cfg(test)]
mod tests {
    use pg_replica_protocol::control::{ClusterRequest, SwitchoverKind, TimelineRecord};
    use pg_replica_protocol::ids::{Epoch, Lsn, NodeId, Timeline};
    use pg_replica_protocol::postgres::TimelineOrigin;

    use super::super::testing::{assert_no_violation, assert_violation, ms, state};
    use super::*;

    const ID: CommandId = CommandId(9);

    fn with(version: u64, outcome: RequestOutcome, in_progress: bool) -> ControlState {
        let mut state = state(version, 1, Some(1));
        let request = ClusterRequest::Switchover { to: None };
        state.requests.push_back(RequestRecord { id: ID, request, by: None, outcome });
        let kind = SwitchoverKind::Planned;
        let (from, former) = (Epoch(1), Some(NodeId(1)));
        let switchover = PendingSwitchover { id: ID, kind, from, former, to: None, begun: false };
        state.switchover = in_progress.then_some(switchover);
        if !in_progress {
            become_primary(&mut state, 2);
        }
        state
    }

    /// The next primary.
    fn become_primary(state: &mut ControlState, node: u64) {
        let origin = TimelineOrigin { timeline: Timeline(2), epoch: Epoch(2), start_lsn: Lsn(100) };
        state.timelines.insert(Epoch(2), TimelineRecord { primary: NodeId(node), origin });
    }

    fn done() -> RequestOutcome {
        RequestOutcome::Done("n2 is primary".into())
    }

    #[test]
    fn a_request_that_is_carried_out_once_is_correct() {
        let (mut check, mut findings) = (Answers::default(), Findings::default());
        check.sent(ms(1), ID);
        check.control(ms(2), &with(2, RequestOutcome::Pending, true), &mut findings);
        check.answered(ms(3), ID, &RequestAnswer::Known(RequestOutcome::Pending), &mut findings);
        check.control(ms(4), &with(3, done(), false), &mut findings);
        check.answered(ms(5), ID, &RequestAnswer::Known(done()), &mut findings);
        check.answered(ms(6), ID, &RequestAnswer::Unknown, &mut findings);
        check.finish(ms(9), true, &mut findings);
        assert_no_violation(&findings);
    }

    #[test]
    fn a_request_that_is_recorded_as_done_and_was_not_done_is_reported() {
        let (mut check, mut findings) = (Answers::default(), Findings::default());
        check.control(ms(2), &with(2, RequestOutcome::Pending, true), &mut findings);
        let mut elsewhere = with(3, done(), false);
        become_primary(&mut elsewhere, 1);
        check.control(ms(4), &elsewhere, &mut findings);
        assert_violation(&findings, Check::I10, "is recorded as done, but was not carried out");
    }

    #[test]
    fn a_request_without_an_answer_is_reported() {
        let (mut check, mut findings) = (Answers::default(), Findings::default());
        check.sent(ms(1), ID);
        check.finish(ms(9), false, &mut findings);
        assert_violation(&findings, Check::I10, "was never answered");
    }

    #[test]
    fn the_answer_unknown_is_correct() {
        let (mut check, mut findings) = (Answers::default(), Findings::default());
        check.sent(ms(1), ID);
        check.answered(ms(2), ID, &RequestAnswer::Unknown, &mut findings);
        check.finish(ms(9), true, &mut findings);
        assert_no_violation(&findings);
    }

    #[test]
    fn a_request_that_a_healthy_cluster_never_records_is_reported() {
        let given_up_after = |seconds: u64| {
            let (mut check, mut findings) = (Answers::default(), Findings::default());
            check.sent(ms(1), ID);
            check.healed(ms(1_000));
            check.answered(ms(1_000 + seconds * 1_000), ID, &RequestAnswer::Unknown, &mut findings);
            check.finish(ms(99_000), true, &mut findings);
            findings
        };
        assert_no_violation(&given_up_after(14));
        assert_violation(&given_up_after(15), Check::I10, "and was never recorded");
    }

    #[test]
    fn an_outcome_that_changes_is_reported() {
        let (mut check, mut findings) = (Answers::default(), Findings::default());
        check.control(ms(2), &with(2, done(), false), &mut findings);
        let refused = RequestOutcome::Refused("paused already".into());
        check.control(ms(3), &with(3, refused, false), &mut findings);
        assert_violation(&findings, Check::I10, "had ended as Done");
    }

    #[test]
    fn a_switchover_that_starts_twice_is_reported() {
        let (mut check, mut findings) = (Answers::default(), Findings::default());
        check.control(ms(2), &with(2, RequestOutcome::Pending, true), &mut findings);
        check.control(ms(3), &with(3, RequestOutcome::Pending, false), &mut findings);
        check.control(ms(4), &with(4, RequestOutcome::Pending, true), &mut findings);
        assert_violation(&findings, Check::I10, "started a second time");
    }

    #[test]
    fn a_refused_request_that_is_carried_out_is_reported() {
        let (mut check, mut findings) = (Answers::default(), Findings::default());
        let refused = RequestOutcome::Refused("no".into());
        check.control(ms(2), &with(2, refused, true), &mut findings);
        assert_violation(&findings, Check::I10, "was refused, and is carried out");
    }

    #[test]
    fn a_request_that_stays_pending_in_a_recovered_cluster_is_reported() {
        let (mut check, mut findings) = (Answers::default(), Findings::default());
        check.sent(ms(1), ID);
        check.control(ms(2), &with(2, RequestOutcome::Pending, true), &mut findings);
        check.answered(ms(3), ID, &RequestAnswer::Unknown, &mut findings);
        check.finish(ms(9), false, &mut findings);
        assert_no_violation(&findings);
        check.finish(ms(9), true, &mut findings);
        assert_violation(&findings, Check::I10, "still pending");
    }

    #[test]
    fn an_answer_that_no_member_has_recorded_is_reported() {
        let (mut check, mut findings) = (Answers::default(), Findings::default());
        check.sent(ms(1), ID);
        check.answered(ms(3), ID, &RequestAnswer::Known(done()), &mut findings);
        check.finish(ms(9), true, &mut findings);
        assert_violation(&findings, Check::I10, "no member has recorded it");
    }
}
