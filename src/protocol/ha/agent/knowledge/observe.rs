//! Requests and processes observations of PostgreSQL. Two safety decisions depend on an
//! observation: disarming the guard, and reporting this member as detached.

use std::time::Duration;

use crate::diagnostic::{Diagnostic, ToDiagnostic};
use crate::ids::{ActionId, Epoch, Moment};
use crate::postgres::{Observation, Outcome, SecondDirectory};

use super::continuity::Continuity;
use super::data_directory::DataDirectory;
use crate::ha::action::{Action, Operation};
use crate::ha::agent::Agent;
use crate::ha::agent::role_state::{Detached, RoleState};
use crate::ha::context::Context;
use crate::ha::core::RETRY_MIN;
use crate::ha::timers::Timer;

/// How long an observation may take before another one is requested.
const OBSERVATION_LIMIT: Duration = Duration::from_secs(2);

impl Agent {
    /// Requests an observation of PostgreSQL, unless one is in progress.
    pub(crate) fn observe(&mut self, cx: &mut Context) {
        let requested = self.postgres.requested;
        if requested.is_some_and(|(_, at)| cx.now.since(at) < OBSERVATION_LIMIT) {
            return;
        }
        if requested.is_some() {
            self.note_failed_observation(&"it is not responding".into(), cx);
        }
        let id = cx.next_action_id();
        self.postgres.requested = Some((id, cx.now));
        cx.actions.push(Action::Observe { id });
    }

    /// Called when PostgreSQL may have just changed state. Any observation in progress is treated
    /// as stale.
    pub(crate) fn observe_again(&mut self, cx: &mut Context) {
        self.postgres.outdated_before = cx.now;
        self.observe(cx);
    }

    pub(crate) fn on_observed(
        &mut self,
        id: ActionId,
        outcome: Outcome<Box<Observation>>,
        cx: &mut Context,
    ) {
        // Drop the result of a superseded request, because it would look more recent than it is.
        let requested = self.postgres.requested.take_if(|(known, _)| *known == id);
        let Some((_, requested)) = requested else { return };
        if self.postgres.is_stopped && !self.postgres.is_current(requested) {
            // The observation may predate the stop.
            return self.observe(cx);
        }
        let was_closed = self.postgres.last().is_some() && !self.postgres.serves_clients();
        if let RoleState::Standby(standby) = &mut self.state {
            standby.stream.sees_damage =
                matches!(&outcome, Outcome::Failed(why) if !why.is_transient());
        }
        match outcome {
            Outcome::Done(observation) => self.on_observation(*observation, requested, cx),
            Outcome::Failed(why) => self.on_failed_observation(&why.to_diagnostic(), cx),
            Outcome::Unknown => self.on_failed_observation(&"it is not responding".into(), cx),
        }
        // Report as soon as the primary starts accepting clients, because the history uses this
        // report as the end of the outage.
        let has_opened = was_closed && self.postgres.serves_clients();
        let is_upgrading = cx.control.upgrade.is_some() && cx.control.has_no_primary();
        if self.leader.awaits_observation || has_opened || is_upgrading {
            self.send_heartbeat(cx);
        }
        if !self.postgres.is_current(requested) {
            self.observe(cx);
        }
    }

    fn on_failed_observation(&mut self, why: &Diagnostic, cx: &mut Context) {
        self.note_failed_observation(why, cx);
        cx.review_agent_at(cx.now + RETRY_MIN);
    }

    /// Logs the failure if it is new.
    fn note_failed_observation(&mut self, why: &Diagnostic, cx: &mut Context) {
        if self.postgres.note_failure(why, cx.now) {
            cx.log(format!("cannot observe PostgreSQL: {}", why.reveal()));
        }
    }

    fn on_observation(
        &mut self,
        mut observation: Observation,
        requested: Moment,
        cx: &mut Context,
    ) {
        if !cx.rules.pending_promotion_counts_as_primary() {
            observation.promoting = None;
        }
        if observation.restored && !cx.rules.distrust_restored_directory() {
            observation.restored = false;
            observation.complete = true;
        }
        if let RoleState::Primary(primary) = &mut self.state {
            primary.note_recovered_wal(&observation);
        }
        let is_harmless = !observation.may_write() && self.postgres.is_current(requested);
        let was_back = self.rolled_back(cx).is_some();
        self.remember(observation, requested, cx);
        if !was_back && let Some(why) = self.rolled_back(cx) {
            cx.warn(why);
        }
        if is_harmless && self.writable_epoch(cx).is_none() {
            self.disarm_guard(cx);
        }
        self.note_detached(cx);
        self.continue_step_down(cx);
    }

    fn remember(&mut self, observation: Observation, requested: Moment, cx: &Context) {
        if self.postgres.is_current(requested) {
            let operation = self.running.as_ref().map(|running| &running.operation);
            self.instructions.confirm(&observation, operation);
        }
        let is_upgraded = |it: &Observation| it.second_directory == Some(SecondDirectory::Old);
        if let Some(last) = self.postgres.last().filter(|it| it.system_id != observation.system_id)
            && (is_upgraded(last) || is_upgraded(&observation))
        {
            // An upgrade has swapped the data directory.
            self.directory = DataDirectory::default();
            self.continuity = Continuity::default();
            self.forget_refusal();
        }
        self.directory.update(&observation);
        if let RoleState::Standby(standby) = &mut self.state {
            standby.refusal.update(&observation, cx.now);
        }
        if let Some(receiver) = observation.receiver {
            self.leader.stream_heard_at = requested.before(receiver.silent_for);
        }
        let is_starting = matches!(self.operation(), Some(Operation::Start(_)));
        self.continuity.update(&observation, is_starting, cx.now);
        self.postgres.update(observation, requested, cx.now);
        // Without a lease, a running server cannot serve clients, because the commit fence makes
        // them wait.
        if self.postgres.serves_clients()
            && self.has_lease(cx)
            && let RoleState::Primary(primary) = &mut self.state
            && primary.step_down.is_none()
        {
            primary.last_served = Some(requested);
        }
    }

    /// Called when PostgreSQL is neither writable nor about to become writable. There is then no
    /// need to enforce an expired or obsolete lease. If the guard stayed armed, it could kill the
    /// next operation, such as a rewind.
    fn disarm_guard(&mut self, cx: &mut Context) {
        let Some(lease) = self.lease else { return };
        if cx.is_elected() && self.has_lease(cx) {
            return;
        }
        cx.actions.push(Action::DisarmGuard { epoch: lease.epoch });
        self.disarmed_at = cx.last_action_id();
        self.lease = None;
        cx.timers.clear(Timer::LeaseEnd);
    }

    /// L3: during an election, reports this member as detached once PostgreSQL can neither receive
    /// nor write WAL. The observation must have been requested after the last operation finished.
    /// Otherwise n2 could report LSN 100, then receive and confirm a commit at 120, and the
    /// election could pick a member without that commit.
    pub(crate) fn note_detached(&mut self, cx: &mut Context) {
        let Some(detached) = self.newly_detached(cx) else { return };
        if let RoleState::Electing(electing) = &mut self.state {
            electing.detached = Some(detached);
            self.has_stood_for_election = true;
            self.send_heartbeat(cx);
        }
    }

    fn newly_detached(&self, cx: &Context) -> Option<Detached> {
        let RoleState::Electing(electing) = &self.state else { return None };
        let is_reported = electing.detached.is_some_and(|detached| detached.position.is_some());
        // An initial base backup can continue during the election, since there is no server yet.
        let is_copying = matches!(self.operation(), Some(Operation::BaseBackup(_)));
        if cx.epoch() == Epoch::default() || is_reported || (self.running.is_some() && !is_copying)
        {
            return None;
        }
        let keeps_rules = cx.rules.detach_before_election() && cx.rules.report_after_detaching();
        let postgres = &self.postgres;
        let seen = if keeps_rules { postgres.current()? } else { postgres.last()? };
        if (is_copying && seen.is_usable()) || self.is_between_versions(cx) {
            return None;
        }
        if seen.may_write() || (keeps_rules && self.may_receive(seen, cx)) {
            return None;
        }
        // I3: an unmanaged directory no longer records which epoch each timeline belongs to. If
        // this member reported a position, it would rank last. The other members would then wrongly
        // be assumed to have all of its commits.
        let has_lost_epochs = self.is_unmanaged() && cx.control.has_had_primary();
        // A rewound directory that is missing WAL cannot start without an upstream. Report that
        // there is no position, so that the election does not keep waiting for this member.
        let cannot_start = !seen.complete && seen.process.is_down();
        if !seen.is_usable() || has_lost_epochs || cannot_start || !self.has_comparable_position(cx)
        {
            return electing.detached.is_none().then_some(Detached { position: None });
        }
        // The position is unknown until crash recovery has finished.
        Some(Detached { position: Some(seen.position()?) })
    }
}
