//! Observing PostgreSQL, and the two conclusions that rest on an observation: the guard may be
//! disarmed, and this member may report itself detached.

use std::time::Duration;

use crate::ids::{ActionId, Epoch, Moment};
use crate::postgres::{Observation, Outcome, Process, Side};

use crate::ha::action::{Action, Operation};
use crate::ha::agent::Detached;
use crate::ha::agent::decide::fencing::writable_epoch;
use crate::ha::coordinator::Coordinator;
use crate::ha::core::{Core, RETRY_MIN};
use crate::ha::timers::Timer;

/// How long an observation may take before another one is requested.
const OBSERVATION_LIMIT: Duration = Duration::from_secs(2);

impl Core {
    /// Requests an observation of PostgreSQL, unless one is in progress.
    pub(crate) fn observe(&mut self, actions: &mut Vec<Action>) {
        let requested = self.agent.postgres.requested;
        if requested.is_some_and(|(_, at)| self.now.since(at) < OBSERVATION_LIMIT) {
            return;
        }
        if requested.is_some() {
            self.note_failed_observation("it does not answer", actions);
        }
        let id = self.next_action_id();
        self.agent.postgres.requested = Some((id, self.now));
        actions.push(Action::Observe { id });
    }

    pub(crate) fn on_observed(
        &mut self,
        id: ActionId,
        outcome: Outcome<Box<Observation>>,
        actions: &mut Vec<Action>,
    ) {
        // An answer that comes after another observation was requested is dropped: it would look
        // newer than it is.
        let requested = self.agent.postgres.requested.take_if(|(known, _)| *known == id);
        let Some((_, requested)) = requested else { return };
        let was_closed =
            self.agent.postgres.last().is_some() && !self.agent.postgres.serves_clients();
        self.agent.waits.sees_damage =
            matches!(&outcome, Outcome::Failed(why) if !why.is_transient());
        match outcome {
            Outcome::Done(observation) => self.on_observation(*observation, requested, actions),
            Outcome::Failed(why) => self.on_failed_observation(&why.to_string(), actions),
            Outcome::Unknown => self.on_failed_observation("it does not answer", actions),
        }
        let is_refused = self.coordinator.as_ref().is_some_and(Coordinator::is_refused);
        // The history takes the end of an outage from this report.
        let has_opened = was_closed && self.agent.postgres.serves_clients();
        if self.agent.awaits_observation || is_refused || has_opened {
            self.send_heartbeat(actions);
        }
        if !self.agent.postgres.is_current(requested) {
            self.observe(actions);
        }
    }

    fn on_failed_observation(&mut self, why: &str, actions: &mut Vec<Action>) {
        self.note_failed_observation(why, actions);
        self.timers.set_no_later(Timer::AgentReview, self.now + RETRY_MIN);
    }

    /// Logs the failure if it is new.
    fn note_failed_observation(&mut self, why: &str, actions: &mut Vec<Action>) {
        if self.agent.postgres.note_failure(why, self.now) {
            actions.push(Action::Log(format!("cannot observe PostgreSQL: {why}")));
        }
    }

    fn on_observation(
        &mut self,
        mut observation: Observation,
        requested: Moment,
        actions: &mut Vec<Action>,
    ) {
        if !self.rules.pending_promotion_counts_as_primary() {
            observation.promoting = None;
        }
        // Only a running primary tells this: a data directory at rest may be replaced before the
        // next start.
        let is_closed_primary = observation.process == Process::Up
            && observation.side == Side::Primary
            && !observation.accepts_clients;
        let known = self.agent.recovered_wal_end.or(observation.flush_lsn);
        self.agent.recovered_wal_end = known.filter(|_| is_closed_primary);
        let is_harmless = !observation.may_write() && self.agent.postgres.is_current(requested);
        let was_back = self.agent.went_back(self.me, &self.control).is_some();
        self.agent.update(observation, requested, self.now);
        let went_back = self.agent.went_back(self.me, &self.control);
        actions.extend(went_back.filter(|_| !was_back).map(Action::Log));
        if is_harmless && writable_epoch(&self.agent, &self.control).is_none() {
            self.disarm_guard(actions);
        }
        self.note_detached(actions);
    }

    /// PostgreSQL accepts no writes and is not about to. So the guard forgets a lease that is over
    /// or belongs to an earlier epoch: it could only kill what follows, a rewind for example.
    fn disarm_guard(&mut self, actions: &mut Vec<Action>) {
        let Some(lease) = self.agent.lease else { return };
        let is_current = self.is_elected() && self.control.elected.epoch == lease.epoch;
        if is_current && lease.covers(lease.epoch, self.now, &self.control.settings.timing) {
            return;
        }
        actions.push(Action::DisarmGuard { epoch: lease.epoch });
        self.agent.disarmed_at = self.last_action_id();
        self.agent.lease = None;
        self.timers.clear(Timer::LeaseEnd);
    }

    /// After an epoch has ended: reports this member as detached once its PostgreSQL receives no
    /// WAL and cannot write. The observation that shows it was requested after the last operation,
    /// so the WAL position in the report does not change any more.
    pub(crate) fn note_detached(&mut self, actions: &mut Vec<Action>) {
        let epoch = self.control.elected.epoch;
        let is_electing = self.control.has_no_primary() && epoch > Epoch::default();
        let is_reported = self.agent.detached.is_some_and(|detached| detached.position.is_some());
        // A first base backup may go on during the election: it changes nothing in this server.
        let is_copying = matches!(self.agent.operation(), Some(Operation::BaseBackup(_)));
        if !is_electing || is_reported || (self.agent.running.is_some() && !is_copying) {
            return;
        }
        let keeps_rules =
            self.rules.detach_before_election() && self.rules.report_after_detaching();
        let postgres = &self.agent.postgres;
        let seen = if keeps_rules { postgres.current() } else { postgres.last() };
        let Some(seen) = seen else { return };
        if is_copying && seen.is_usable() {
            return;
        }
        if seen.may_write() || (keeps_rules && self.agent.may_receive(seen, self.rules)) {
            return;
        }
        let position = seen.position();
        // I3: an unmanaged directory has lost the epochs of its timelines. It would rank last, and
        // so look as if every other member had all of its commits.
        let has_lost_epochs = self.agent.is_unmanaged() && self.control.has_had_primary();
        // A rewound directory that lacks WAL cannot start without an upstream. It says so, or the
        // election would wait for its position.
        let cannot_start = !seen.complete && matches!(seen.process, Process::Down { .. });
        let counts = seen.is_usable() && !has_lost_epochs && !cannot_start;
        if counts && position.is_none() {
            // Only crash recovery can tell where the WAL of this database ends.
            return;
        }
        let position = position.filter(|_| counts);
        if self.agent.detached.is_some() && position.is_none() {
            return;
        }
        self.agent.detached = Some(Detached { epoch, position });
        self.send_heartbeat(actions);
    }
}
