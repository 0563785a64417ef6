//! Decides whether a running primary stays. The rule is the same in every mode and layout:
//!
//! **The primary is replaced if it has been unable to serve clients for a while, and a healthy
//! standby has its last commit or is receiving it.**
//!
//! Failed logins between the members are not enough, because the fault may affect only the members.
//! The clients have the last word: their commits restart the clock, and a primary whose port has
//! fallen silent probes their connections ([`crate::postgres::PortActivity`]).
//!
//! The primary is asked to step down, which loses no commit (I14, `agent::decide::step_down`). It
//! stops committing and names its last commit, and the election then needs no other evidence. WAL
//! after that commit is no reason to wait.
//!
//! None of this depends on the outage history, which `outage` keeps.

use std::time::Duration;

use crate::control::{Accuracy, Command, Downtime, EndReason};
use crate::diagnostic::Diagnostic;
use crate::ids::{Moment, NodeId, millis};
use crate::postgres::KEEPALIVE;

use super::alive::{Alive, Impairment, contact_limit, has_lost_clients, too_much_to_replay};
use super::commit_flow::CommitBlocker;
use super::election::excess_lag;
use super::{Coordinator, note_since};
use crate::ha::agent::CheckPace;
use crate::ha::report::{LinkState, Report};

/// The failover backoff is reset once a primary has served for this long. By then, we assume that
/// it does not have the same problem as its predecessor.
const PROVEN_AFTER: Duration = Duration::from_mins(10);
/// A failover timeout doubles at most this many times. With the default `unresponsive_ms`, the
/// maximum is 16 minutes.
pub(super) const DOUBLINGS_MAX: u32 = 6;
/// A standby that has heard nothing from the primary for this long is not receiving its WAL.
pub(super) const STREAM_SILENCE_MAX: Duration = KEEPALIVE.saturating_mul(3);
/// Once a port is reachable again, a member's login or a client's answer arrives within this time.
const CONTACT_TIME: Duration = Duration::from_secs(2);

impl Coordinator {
    /// Asks the primary to step down if it has to be replaced, in the response to its next
    /// heartbeat. Ends the epoch once it has done so.
    pub(super) fn replace_primary(&mut self, now: Moment, primary: NodeId) -> Option<Command> {
        self.current.step_down = self.why_replace(now, primary);
        let epoch = self.control.elected.epoch;
        let why = match &self.recent_report(primary, now)?.stepped_down {
            Some((of, why)) if *of == epoch => why.clone(),
            _ if self.rules.hand_over_remaining_wal() => return None,
            _ => self.current.step_down.clone()?,
        };
        Some(Command::EndEpoch { epoch, why, down: self.downtime(now, primary) })
    }

    fn why_replace(&mut self, now: Moment, primary: NodeId) -> Option<EndReason> {
        let alive = Alive::new(&self.control, self.recent_reports(now));
        let has_healthy_standby = self.healthy_standbys(&alive).next().is_some();
        note_since(&mut self.current.healthy_standby_since, has_healthy_standby, now);
        let healthy_for = now.since(self.current.healthy_standby_since?);
        if self.control.settings.paused || !self.rules.replace_primary_that_cannot_serve() {
            return None;
        }

        let timing = &self.control.settings.timing;
        let alive = Alive::new(&self.control, self.recent_reports(now));
        let report = alive.get(primary)?;
        let Impairment { why, lasts } = self.oldest_symptom(now, report, &alive)?;
        let earlier_failovers = self.earlier_failovers(now.before(lasts));
        // A problem caused by the workload follows the clients to each new primary. The timeout
        // therefore doubles each time (15 s, 30 s, 60 s, ...).
        let timeout = timing.unresponsive() * (1 << earlier_failovers.min(DOUBLINGS_MAX));
        // A cluster-wide fault may have just cleared, and the standby may simply be the first to
        // show it. The primary gets time to repeat its own checks, or to hear from another host.
        let is_overdue = lasts >= timeout && healthy_for >= CheckPace::of(timing).recovery();
        let may_hurry =
            earlier_failovers == 0 && lasts >= timing.stall_limit() && healthy_for >= CONTACT_TIME;
        let is_due = |standby: &Report| {
            is_overdue || (may_hurry && self.is_evidently_cut_off(now, report, standby, &alive))
        };
        let mut successors = self.healthy_standbys(&alive);
        successors.any(|standby| is_due(standby) && self.can_take_over(standby, report)).then(
            || EndReason::CannotServe {
                why: why.to_string(),
                in_a_row: earlier_failovers.saturating_add(1),
                last_commit_lsn: None,
            },
        )
    }

    /// The three signs that a running primary cannot serve clients.
    fn oldest_symptom(
        &self,
        now: Moment,
        primary: &Report,
        alive: &Alive<'_>,
    ) -> Option<Impairment> {
        let runs_since = self.current.commits.runs_since?;
        let symptoms = [
            // Its own node cannot write to its disks, or log in to it.
            alive.own_impairment(primary.node),
            // No other member can log in to it, and no client is committing.
            self.unreachable(primary, alive),
            // It is not open to clients, or cannot acknowledge any commit.
            self.blocked_commits(now, alive),
        ];
        let mut oldest = symptoms.into_iter().flatten().max_by_key(|symptom| symptom.lasts)?;
        // Clients need time to find a new primary. A new Raft leader does not restart the clock.
        if self.current.since > self.leads_since {
            oldest.lasts = oldest.lasts.min(now.since(runs_since));
        }
        Some(oldest)
    }

    fn unreachable(&self, primary: &Report, alive: &Alive<'_>) -> Option<Impairment> {
        let mut symptom = alive.unreachable(primary.node)?;
        if self.rules.keep_primary_that_clients_reach() {
            symptom.lasts = symptom.lasts.min(Duration::from_millis(primary.idle_ms));
        }
        Some(symptom)
    }

    /// If too few standbys are healthy, the next primary's commits would wait as well.
    fn blocked_commits(&self, now: Moment, alive: &Alive<'_>) -> Option<Impairment> {
        let (blocker, since) = self.current.commits.blocked?;
        let confirming =
            self.healthy_standbys(alive).filter(|it| too_much_to_replay(it).is_none()).count();
        (blocker == CommitBlocker::WaitsForDisk
            || confirming >= self.control.confirmations() as usize)
            .then(|| Impairment { why: Diagnostic::public(blocker), lasts: now.since(since) })
    }

    /// The standbys that pass their own checks, and that another member can log in to.
    ///
    /// With two servers, a broken link looks the same from both sides, and no member can vouch for
    /// the standby. It then counts if the clients prefer it, or if the primary cannot commit.
    fn healthy_standbys<'a>(&self, alive: &'a Alive<'a>) -> impl Iterator<Item = &'a Report> {
        let is_blocked = self.current.commits.blocked.is_some();
        alive.reporting_standbys().filter(move |standby| {
            let is_alternative = self.control.fewest_standbys() == 0
                && alive.has_no_third_opinion(standby.node)
                && standby.own_failures().next().is_none();
            alive.passes_checks(standby)
                || (is_alternative && (is_blocked || self.is_preferred(standby, alive)))
        })
    }

    /// Whether the primary's port has fallen silent, and there is evidence that the standby's has
    /// not. With two servers, it is enough that the primary has lost the clients that it had.
    fn is_preferred(&self, standby: &Report, alive: &Alive<'_>) -> bool {
        let timing = &self.control.settings.timing;
        let Some(primary) = self.control.elected.primary.and_then(|it| alive.get(it)) else {
            return false;
        };
        let silence = primary.port.silence();
        (silence > contact_limit(timing) && was_heard_since(standby, silence))
            || (has_lost_clients(primary, timing) && alive.has_no_third_opinion(standby.node))
    }

    /// Positive evidence, which need not last for `unresponsive_ms`. No member can log in to the
    /// primary, and either no client is in contact, or commits are waiting for standbys that reach
    /// each other but cannot even stream through its node. A hung disk produces no such evidence.
    fn is_evidently_cut_off(
        &self,
        now: Moment,
        primary: &Report,
        standby: &Report,
        alive: &Alive<'_>,
    ) -> bool {
        let limit = self.control.settings.timing.stall_limit();
        let is_silent = primary.port.silence() >= limit && self.is_preferred(standby, alive);
        let is_down = |it: &Report| it.links.get(&primary.node) == Some(&LinkState::Down);
        let has_no_route = self.current.commits.blocked.is_some()
            && alive.standbys().all(is_down)
            && !alive.has_no_third_opinion(standby.node)
            && was_heard_since(standby, limit);
        // I15: silence counts only while a majority is reporting.
        let has_had_majority = self.heard_again_at.is_none_or(|at| now.since(at) >= limit);
        alive.unreachable(primary.node).is_some()
            && (is_silent || has_no_route)
            && has_had_majority
            && self.rules.act_on_evident_cut()
    }

    /// I14: whether this standby has the primary's last commit, or will get it in the step-down.
    fn can_take_over(&self, standby: &Report, primary: &Report) -> bool {
        let control = &self.control;
        let has_last_commit = (standby.position.zip(primary.last_commit_lsn))
            .is_some_and(|(end, last_commit)| control.has_wal_up_to(end, last_commit));
        let is_receiving = (standby.receiver_from(primary.node, control.elected.epoch))
            .is_some_and(|receiver| receiver.silent_ms <= millis(STREAM_SILENCE_MAX));
        // WAL on a broken disk is as good as lost, just as if the whole host had failed.
        let is_as_after_crash = primary.has_dead_disk()
            && control.sync.single_copy().is_none()
            && excess_lag(control, self.current.primary_position, standby, self.rules).is_none();
        has_last_commit
            || is_receiving
            || is_as_after_crash
            || !self.rules.replace_only_with_last_commit()
    }

    /// How many consecutive primaries have been replaced because they could not serve clients,
    /// before a problem that started at `began`.
    fn earlier_failovers(&self, began: Moment) -> u32 {
        let is_proven = began.since(self.current.since) >= PROVEN_AFTER;
        if is_proven { 0 } else { self.control.unserved_epochs }
    }

    /// The part of the outage that is not in the history yet. Clients that could not even connect
    /// have left no evidence, so only an upper bound is known.
    fn downtime(&self, now: Moment, primary: NodeId) -> Downtime {
        let alive = Alive::new(&self.control, self.recent_reports(now));
        let symptom = alive.get(primary).and_then(|report| self.unreachable(report, &alive));
        let open_for = self.current.outages.open_for(now);
        match symptom.zip(open_for) {
            Some((symptom, open_for)) => {
                Downtime { ms: millis(symptom.lasts.min(open_for)), accuracy: Accuracy::AtMost }
            }
            None => self.current.outages.unrecorded(now, &self.control),
        }
    }
}

/// Whether another host has logged in to the standby well after a fault that began this long ago.
/// An earlier login proves nothing, because the fault may affect every server.
fn was_heard_since(standby: &Report, fault_age: Duration) -> bool {
    standby.port.silence() < fault_age / 2
}
