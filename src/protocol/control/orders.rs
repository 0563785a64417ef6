//! Operators' orders. Each is carried out at most once, and its outcome is recorded (I10).
//!
//! Most orders end at once. A switchover or a manual failover, here called a handover, stays
//! pending until another epoch has a promoted primary, or until the Raft leader gives it up because
//! it takes too long. The removal of a synchronous standby stays pending, too (`removal`).

use crate::diagnostic;
use crate::diagnostic::Diagnostic;
use crate::ids::{CommandId, Epoch, NodeId, UnixTime};
use crate::rules::Rules;

use super::apply::Applied;
use super::command::{EndReason, Order};
use super::history::ClusterEvent;
use super::refusal::{Refusal, refuse};
use super::rights::Author;
use super::settings::{Mode, SettingsChange};
use super::state::{
    ControlState, Handover, HandoverKind, MemberKind, ORDERS_MAX, OrderOutcome, OrderRecord,
    ScheduledSwitchover,
};

/// How many IDs are kept of orders whose outcomes were dropped.
const FORGOTTEN_ORDERS_MAX: usize = 256;
/// How far the time in an order's ID may be ahead of the cluster's: one year. A clock that is wrong
/// by hours or days then keeps nobody from giving orders.
const ID_AHEAD_MAX_MS: u64 = 365 * 86_400_000;

impl ControlState {
    /// The later of a clock's time and that of the last entry of the history. It is about right
    /// even if this clock is far behind.
    #[must_use]
    pub fn latest_time(&self, by_clock: UnixTime) -> UnixTime {
        self.history.back().map_or(by_clock, |last| last.at.max(by_clock))
    }

    /// I10: carries out an order, unless the same order was received before.
    pub(super) fn operate(
        &mut self,
        id: CommandId,
        order: &Order,
        by: Option<&Author>,
        at: UnixTime,
        rules: Rules,
    ) -> Applied {
        if rules.carry_out_orders_once()
            && let Some(answer) = self.answer_known_order(id, order, at)
        {
            return answer;
        }
        if id.wall_ms().saturating_sub(self.latest_time(at).0) > ID_AHEAD_MAX_MS {
            return Applied::Refused(Refusal::from(format!(
                "the order ID {} contains a time more than a year after {at}; correct the clock of \
                 the client, or leave the ID out",
                id.0
            )));
        }
        let allowed = by.map_or(Ok(()), |by| self.require(order.needs(), &by.credential));
        let result =
            allowed.map_err(Refusal::from).and_then(|()| self.carry_out_or_defer(id, order, rules));
        let outcome = result.clone().unwrap_or_else(OrderOutcome::Refused);
        let record =
            OrderRecord { id, order: order.clone(), by: by.map(Author::to_string), outcome };
        self.note_order(&record);
        self.version += 1;
        self.remember_order(record, at, rules);
        result.map_or_else(Applied::Refused, |_| Applied::Done)
    }

    pub(super) fn carry_out(
        &mut self,
        id: CommandId,
        order: &Order,
        rules: Rules,
    ) -> Result<OrderOutcome, Refusal> {
        self.refuse_during_upgrade(order)?;
        match order {
            Order::Switchover { to } => self.begin_handover(id, HandoverKind::Switchover, *to),
            Order::Failover { to, accept_data_loss } => self.begin_handover(
                id,
                HandoverKind::Failover { accept_data_loss: *accept_data_loss },
                *to,
            ),
            Order::Pause => self.set_paused(true),
            Order::Resume => self.set_paused(false),
            Order::Configure(change) => self.configure(change),
            Order::AddMember { node, member } => self.add_member(*node, member),
            Order::RemoveMember { node } => self.remove_member(*node, rules),
            Order::ScheduleSwitchover { at, from, to } => {
                self.schedule_switchover(ScheduledSwitchover { id, at: *at, from: *from, to: *to })
            }
            Order::CancelSwitchover { scheduled } => self.cancel_switchover(*scheduled),
            Order::BeginScheduledSwitchover { scheduled } => {
                self.begin_scheduled_switchover(id, *scheduled)
            }
            Order::ChangeMember { node, change } => self.change_member(*node, change),
            Order::Grant { name, grant } => self.grant(name, grant),
            Order::Revoke { name } => self.revoke(name),
            Order::Upgrade(plan) => self.begin_upgrade(id, plan),
            Order::CancelUpgrade => self.cancel_upgrade(),
            Order::FinishUpdate => Ok(OrderOutcome::Pending),
            Order::RecordMemberOrder { outcome, .. } => Ok(outcome.clone()),
            Order::RecordStanza { stanza } => self.record_stanza(stanza),
        }
    }

    /// The answer to an order whose ID was used before, or is so old that it may have been used.
    fn answer_known_order(&self, id: CommandId, order: &Order, at: UnixTime) -> Option<Applied> {
        if let Some(known) = self.orders.iter().find(|known| known.id == id) {
            if known.order == *order {
                return Some(Applied::Repeated(known.outcome.clone()));
            }
            return Some(Applied::Refused(Refusal::from(format!(
                "the order ID {} belongs to another order ({}); use a new ID",
                id.0, known.order
            ))));
        }
        let is_too_old = self.newest_expired_order_at(at) >= Some(id);
        (is_too_old || self.forgotten_orders.contains(&id)).then(|| {
            Applied::Repeated(OrderOutcome::Unknown(format!(
                "order {} is older than all orders that the cluster remembers, and may have been \
                 carried out; check `pg_replica status` and, if it is still needed, repeat it with \
                 a new ID",
                id.0
            )))
        })
    }

    /// An ID from the future says nothing about the age of others. It would make every correct ID
    /// look too old.
    fn newest_expired_order_at(&self, at: UnixTime) -> Option<CommandId> {
        self.newest_expired_order.filter(|id| id.wall_ms() <= at.0)
    }

    /// Records a switchover or failover. The Raft leader and the primary then carry it out.
    fn begin_handover(
        &mut self,
        id: CommandId,
        kind: HandoverKind,
        to: Option<NodeId>,
    ) -> Result<OrderOutcome, Refusal> {
        if !self.has_had_primary() {
            return refuse("the cluster has had no primary yet; wait for the first one");
        }
        if let Some(other) = &self.handover {
            return refuse(format!(
                "another order is in progress: {other}; wait until it has ended"
            ));
        }
        if kind == HandoverKind::Switchover && self.has_no_primary() {
            return refuse("the cluster has no primary to switch over from; use a failover");
        }
        if let Some(to) = to {
            self.check_candidate(to)?;
        }
        self.abort_upgrade(&diagnostic!("a {} was ordered", Diagnostic::public(&kind)));
        let elected = &self.elected;
        let (from, former) = (elected.epoch, elected.last_primary);
        self.handover = Some(Handover { id, kind, from, former, to, begun: false });
        Ok(OrderOutcome::Pending)
    }

    fn schedule_switchover(
        &mut self,
        scheduled: ScheduledSwitchover,
    ) -> Result<OrderOutcome, Refusal> {
        if let Some(to) = scheduled.to {
            self.check_candidate(to)?;
        }
        self.scheduled_switchover = Some(scheduled);
        Ok(OrderOutcome::Done(format!("the switchover begins {scheduled}")))
    }

    fn cancel_switchover(&mut self, id: Option<CommandId>) -> Result<OrderOutcome, Refusal> {
        let is_meant = |known: &mut ScheduledSwitchover| id.is_none_or(|id| known.id == id);
        let scheduled = self.scheduled_switchover.take_if(is_meant);
        let scheduled = scheduled.ok_or(Refusal::NoSwitchoverScheduled)?;
        Ok(OrderOutcome::Done(format!("the switchover {scheduled} was cancelled")))
    }

    /// Two Raft leaders may give this order, and only the first one finds the switchover. If it
    /// cannot begin now, it is cancelled, and not tried again later.
    fn begin_scheduled_switchover(
        &mut self,
        id: CommandId,
        scheduled: CommandId,
    ) -> Result<OrderOutcome, Refusal> {
        let Some(due) = self.scheduled_switchover.take_if(|known| known.id == scheduled) else {
            return refuse("this switchover was cancelled, or has begun already");
        };
        match (due.from, self.elected.primary) {
            (Some(from), Some(primary)) if from != primary => {
                refuse(format!("{primary} is the primary, not {from}"))
            }
            _ => self.begin_handover(id, HandoverKind::Switchover, due.to),
        }
    }

    fn check_candidate(&self, node: NodeId) -> Result<(), Refusal> {
        match self.members.get(&node) {
            None => Err(Refusal::NotAMember(node)),
            Some(_) if self.elected.primary == Some(node) => {
                refuse(format!("{node} is the primary already"))
            }
            Some(member) if member.kind == MemberKind::Witness => {
                refuse(format!("{node} is a witness and has no data, so it cannot become primary"))
            }
            Some(member) if member.tags.no_vote => refuse(format!(
                "{node} has the tag no_vote; remove the tag before you make it primary"
            )),
            Some(member) if member.no_failover => refuse(format!(
                "{node} has the tag no_failover; remove the tag before you make it primary"
            )),
            Some(_) => Ok(()),
        }
    }

    /// The epoch has ended. If an operator ordered that, the handover goes on with an election. If
    /// the primary failed, a switchover is refused, because what follows is a failover. The
    /// switchover's own shutdown may have caused the failure, so that election waits for the
    /// primary's WAL, unless the primary was still running and could not serve.
    pub(super) fn handover_after_epoch_end(&mut self, epoch: Epoch, why: &EndReason) {
        let Some(handover) = self.handover.as_mut().filter(|handover| handover.from == epoch)
        else {
            return;
        };
        if *why == EndReason::Operator {
            handover.begun = true;
        } else if handover.kind == HandoverKind::Switchover {
            let id = handover.id;
            self.handover = None;
            self.elected.interrupted_switchover = !self.sync.relies_on_standbys()
                && self.timelines.contains_key(&epoch)
                && !matches!(why, EndReason::CannotServe { .. });
            let why = format!("the primary failed before the switchover: {why}");
            self.record_outcome(id, OrderOutcome::refused(why));
        }
    }

    /// An election has followed the epoch that the handover is to end, so the next promoted primary
    /// decides its outcome.
    pub(super) fn handover_after_election(&mut self, after: Epoch) {
        if let Some(handover) = self.handover.as_mut().filter(|handover| handover.from == after) {
            handover.begun = true;
        }
    }

    /// The promotion of `primary` in `epoch` ends a handover from an earlier epoch. It is done only
    /// if the new primary is the one that was ordered or, if none was named, another one than
    /// before.
    pub(super) fn finish_handover(&mut self, epoch: Epoch, primary: NodeId) {
        // The order may have come between the election of its own epoch and this promotion.
        let Some(handover) = self.handover.take_if(|handover| handover.from < epoch) else {
            return;
        };
        let outcome = match handover.to {
            Some(to) if to != primary => OrderOutcome::refused(format!(
                "{primary} became primary instead, because {to} had less WAL or did not respond"
            )),
            None if handover.former == Some(primary) => OrderOutcome::refused(format!(
                "{primary} became primary again, because no other member could take over"
            )),
            Some(_) | None => OrderOutcome::Done(format!("{primary} is primary")),
        };
        self.record_outcome(handover.id, outcome);
    }

    /// Gives up a handover. If its epoch has been ended already, the outcome is unknown and not
    /// refused (I10): the election continues, and may still elect the member that was ordered.
    pub(super) fn end_handover(
        &mut self,
        id: CommandId,
        outcome: &OrderOutcome,
    ) -> Result<(), Refusal> {
        let Some(handover) = self.handover.take_if(|handover| handover.id == id) else {
            return Err(Refusal::NotInProgress(id));
        };
        let outcome = match outcome {
            OrderOutcome::Refused(why) if handover.begun => OrderOutcome::Unknown(format!(
                "the former primary has stepped down, and no other member is primary yet: {why}; \
                 the election continues, see `pg_replica status`"
            )),
            OrderOutcome::Refused(_)
            | OrderOutcome::Pending
            | OrderOutcome::Done(_)
            | OrderOutcome::Unknown(_) => outcome.clone(),
        };
        self.record_outcome(id, outcome);
        Ok(())
    }

    fn set_paused(&mut self, paused: bool) -> Result<OrderOutcome, Refusal> {
        if self.settings.paused == paused {
            let state = if paused { "paused already" } else { "not paused" };
            return refuse(format!("automatic failover is {state}"));
        }
        self.settings.paused = paused;
        self.settings.version += 1;
        let what = format!("automatic failover {}", if paused { "paused" } else { "resumed" });
        self.note(ClusterEvent::SettingsChanged { version: self.settings.version }, what);
        Ok(OrderOutcome::Done(String::new()))
    }

    pub(super) fn configure(&mut self, change: &SettingsChange) -> Result<OrderOutcome, Refusal> {
        if change.expected_version.is_some_and(|v| v != self.settings.version) {
            return refuse(format!(
                "the settings were changed in the meantime and have version {} now; read them \
                 again",
                self.settings.version
            ));
        }
        let next = self.settings.after(change)?;
        if change.mode == Some(Mode::QuorumSync) && self.joined_candidates().count() < 2 {
            return Err(Refusal::TooFewForQuorumSync);
        }
        self.quorum_sync_after_copy &= change.mode.is_none();
        let before = std::mem::replace(&mut self.settings, next).backup;
        // pgBackRest cannot change the passphrase of a stanza.
        let differs = |name: &str| before.get(name) != self.settings.backup.get(name);
        if differs("repository") || differs("cipher_pass") {
            self.begin_backup_stanza();
        }
        let version = self.settings.version;
        let what = format!("settings changed to version {version}: {change}");
        self.note(ClusterEvent::SettingsChanged { version }, what);
        Ok(OrderOutcome::Done(format!("the settings have version {version} now")))
    }

    fn note_order(&mut self, record: &OrderRecord) {
        let OrderRecord { id, order, by, outcome } = record;
        let (word, message) = outcome.parts();
        let event = ClusterEvent::OrderGiven {
            id: id.0,
            order: order.to_string(),
            by: by.clone(),
            outcome: word.into(),
            message,
        };
        let by = by.as_deref().unwrap_or("somebody");
        let what = match outcome {
            OrderOutcome::Pending | OrderOutcome::Done(_) => format!("{by} ordered: {order}"),
            OrderOutcome::Refused(_) | OrderOutcome::Unknown(_) => {
                format!("{by} ordered: {order} ({outcome})")
            }
        };
        self.note(event, what);
    }

    pub(super) fn record_outcome(&mut self, id: CommandId, outcome: OrderOutcome) {
        let Some(known) = self.orders.iter_mut().find(|known| known.id == id) else { return };
        let (word, message) = outcome.parts();
        let event = ClusterEvent::OrderEnded { id: id.0, outcome: word.into(), message };
        let what = format!("the order \"{}\" has ended: {outcome}", known.order);
        known.outcome = outcome;
        self.note(event, what);
    }

    /// Keeps the last [`ORDERS_MAX`] orders, and every order that is still pending: if it were
    /// dropped, a repetition would start it again (I10).
    fn remember_order(&mut self, record: OrderRecord, now: UnixTime, rules: Rules) {
        self.orders.retain(|known| known.id != record.id);
        self.orders.push_back(record);
        while self.orders.len() > rules.limit(ORDERS_MAX)
            && let Some(at) = self.orders.iter().position(OrderRecord::has_ended)
            && let Some(oldest) = self.orders.remove(at)
        {
            self.forgotten_orders.push_back(oldest.id);
        }
        while self.forgotten_orders.len() > rules.limit(FORGOTTEN_ORDERS_MAX) {
            let expired = self.forgotten_orders.pop_front().filter(|id| id.wall_ms() <= now.0);
            self.newest_expired_order = self.newest_expired_order_at(now).max(expired);
        }
    }
}
