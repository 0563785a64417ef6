//! Replaces a primary that is running, but cannot serve clients.
//!
//! The primary is replaced once a healthy standby could take over, and one of these symptoms has
//! lasted for `unresponsive_ms` (15 s):
//!
//! 1. It cannot write to its disks, or log in to its own server.
//! 2. No other member can log in to it. In `async` mode, a commit through the PostgreSQL port
//!    restarts the clock if the standbys have lost their connections to that port, because the
//!    fault then affects only the members.
//! 3. It is not open to clients, or cannot acknowledge any commit (`commit_flow`).
//!
//! No acknowledged commit is lost (I14). In `quorum-sync` mode, the standbys have all of them. In
//! `async` mode, the primary first stops committing and hands over the rest of its WAL
//! (`agent::decide::step_down`). If its PostgreSQL port is blocked, the standbys stream through its
//! node instead (`agent::decide::standby`).
//!
//! | mode | who cannot reach the PostgreSQL port | result |
//! |---|---|---|
//! | `async` | the standbys, while clients keep writing | The primary stays. |
//! | `async` | the standbys, while clients are idle | It hands over after 15 s. |
//! | `async` | everyone | It hands over after 15 s. Autovacuum is not a client. |
//! | `quorum-sync` | the standbys, or everyone | It is replaced after 15 s. |
//! | `quorum-sync` | the same, and a standby restarts | The same, once that one has caught up. |
//! | `quorum-sync` | the same, and a standby needs a rewind | It is replaced after 15 s. |
//!
//! With `allow_single_copy`, the rows for `async` apply, because the primary needs no standby. In a
//! cluster with two servers, one broken link is enough to cause symptom 2.
//!
//! None of this depends on the outage history, which `outage` keeps.

use std::time::Duration;

use crate::control::{Command, EndReason, FencingProof, Mode, missing_evidence};
use crate::diagnostic::Diagnostic;
use crate::ids::{Lsn, Moment, NodeId, WalPosition};
use crate::postgres::Process;
use crate::rules::Rules;

use super::alive::{Alive, Impairment, too_much_to_replay};
use super::commit_flow::CommitBlocker;
use super::election::excess_lag;
use super::{Coordinator, note_since};
use crate::ha::agent::CheckPace;
use crate::ha::report::Report;

/// The failover backoff is reset once a primary has served for this long. By then, we assume that
/// it does not have the same problem as its predecessor.
const PROVEN_AFTER: Duration = Duration::from_mins(10);
/// A failover timeout doubles at most this many times. With the default `unresponsive_ms`, the
/// maximum is 16 minutes.
pub(super) const DOUBLINGS_MAX: u32 = 6;

/// Whether a healthy standby could be elected now.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Successor {
    NotYet,
    Ready,
}

impl Coordinator {
    /// Ends the epoch if the primary has to be replaced. If the primary may have commits that no
    /// standby has, it is first asked to step down, in the response to its next heartbeat.
    pub(super) fn replace_primary(&mut self, now: Moment, primary: NodeId) -> Option<Command> {
        let why = self.why_replace(now, primary);
        let must_step_down =
            !self.control.sync.relies_on_standbys() && self.rules.hand_over_remaining_wal();
        self.current.step_down = why.clone().filter(|_| must_step_down);
        let epoch = self.control.elected.epoch;
        let stepped_down = self.recent_report(primary, now)?.stepped_down.clone();
        let stepped_down = stepped_down.filter(|(of, _)| *of == epoch).map(|(_, why)| why);
        let why = stepped_down.or(why.filter(|_| !must_step_down))?;
        let down = self.current.outages.unrecorded(now, &self.control);
        Some(Command::EndEpoch { epoch, why, down })
    }

    fn why_replace(&mut self, now: Moment, primary: NodeId) -> Option<EndReason> {
        let may_replace =
            !self.control.settings.paused && self.rules.replace_primary_that_cannot_serve();
        let symptoms = if may_replace { self.symptoms(now, primary) } else { Vec::new() };
        note_since(&mut self.current.replaceable_since, !symptoms.is_empty(), now);
        let curable = symptoms.into_iter().filter(|(_, successor)| *successor == Successor::Ready);
        let (Impairment { why, mut lasts }, _) =
            curable.max_by_key(|(impairment, _)| impairment.lasts)?;
        // A new primary gets the full timeout, but a new Raft leader does not restart the clock.
        if self.current.since > self.leads_since {
            lasts = lasts.min(now.since(self.current.commits.runs_since?));
        }
        let (limit, earlier_failovers) = self.timeout_with_backoff(now.before(lasts));
        // A cluster-wide fault may have just cleared, and the standby may simply have rerun its
        // checks first. Give the primary time to repeat its own checks.
        let is_certain = now.since(self.current.replaceable_since?)
            >= CheckPace::of(&self.control.settings.timing).recovery();
        (lasts >= limit && is_certain).then(|| EndReason::CannotServe {
            why: why.to_string(),
            in_a_row: earlier_failovers.saturating_add(1),
            wal_end: None,
        })
    }

    /// The symptoms of a running primary that a healthy standby does not share.
    fn symptoms(&self, now: Moment, primary: NodeId) -> Vec<(Impairment, Successor)> {
        let alive = Alive::new(&self.control, self.recent_reports(now));
        let successor = self.successor(|standby| alive.passes_checks(standby), &alive, |_| true);
        let symptoms = [
            self.blocked_commits(now, &alive).zip(successor),
            self.unreachable(now, primary, &alive),
            alive.own_impairment(primary).zip(successor),
        ];
        let is_running = self.current.commits.runs_since.is_some();
        symptoms.into_iter().flatten().filter(|_| is_running).collect()
    }

    /// Symptom 2. A firewall that blocks only new connections does so for clients as well, so their
    /// commits prove nothing while a standby is still connected.
    fn unreachable(
        &self,
        now: Moment,
        primary: NodeId,
        alive: &Alive<'_>,
    ) -> Option<(Impairment, Successor)> {
        let Impairment { why, lasts } = alive.unreachable(primary)?;
        let mut receivers = alive.reports().filter_map(|report| report.receiver);
        let is_connected = receivers.any(|it| it.upstream == primary && !it.is_forwarded);
        let needs_no_standby =
            !self.control.sync.relies_on_standbys() || self.control.allows_single_copy();
        let may_serve_clients =
            needs_no_standby && !is_connected && self.rules.keep_primary_that_clients_reach();
        let idle = Duration::from_millis(alive.get(primary)?.idle_ms);
        let lasts = if may_serve_clients { lasts.min(idle) } else { lasts };
        // If the members cannot reach each other's ports either, only the clients can tell whether
        // a standby is reachable. It is worth finding out once, because no client is committing.
        let (_, earlier_failovers) = self.timeout_with_backoff(now.before(lasts));
        // A member that cannot rejoin runs no login checks, so nobody may be left to vouch for the
        // other standby. If commits are blocked, the two can only do better without this primary.
        let strands_a_member = self.current.commits.blocked.is_some()
            && alive.standbys().any(cannot_rejoin)
            && self.rules.replace_primary_that_strands_a_member();
        let is_worth_trying = (may_serve_clients && earlier_failovers == 0) || strands_a_member;
        let is_healthy = |standby: &Report| {
            alive.passes_checks(standby) || (is_worth_trying && standby.own_failures().count() == 0)
        };
        // This primary can still bring a restarted standby up to date. Without that, the election
        // would have to choose the same primary again (L6).
        let successor = self.successor(is_healthy, alive, |standby| standby.has_caught_up)?;
        Some((Impairment { why, lasts }, successor))
    }

    /// Symptom 3. If too few standbys are healthy, the next primary's commits would wait as well.
    fn blocked_commits(&self, now: Moment, alive: &Alive<'_>) -> Option<Impairment> {
        let (blocker, since) = self.current.commits.blocked?;
        let can_confirm =
            |it: &&Report| alive.passes_checks(it) && too_much_to_replay(it).is_none();
        let confirming = alive.reporting_standbys().filter(can_confirm).count();
        (blocker == CommitBlocker::WaitsForDisk
            || confirming >= self.control.confirmations() as usize)
            .then(|| Impairment { why: Diagnostic::public(blocker), lasts: now.since(since) })
    }

    /// Whether a healthy standby could be elected with only the reports of the trusted standbys.
    /// Returns `None` if no standby is healthy.
    fn successor(
        &self,
        is_healthy: impl Fn(&Report) -> bool,
        alive: &Alive<'_>,
        is_trusted: fn(&Report) -> bool,
    ) -> Option<Successor> {
        let control = &self.control;
        let rules = Rules::ALL_KEPT;
        // A primary that holds the only copy will report its own position once it has stepped down.
        let single_copy = control.sync.single_copy().filter(|it| alive.contains(*it));
        let successors = alive.reporting_standbys().filter(|it| is_healthy(it)).map(|standby| {
            // A standby that is streaming catches up during the graceful step-down. While the
            // cluster is switching to quorum-sync mode, commits are already waiting for the lagging
            // standbys, so restarting the primary cannot make matters worse.
            let primary_end = self.current.primary_position;
            let is_too_far_behind = match control.settings.mode {
                Mode::Async => excess_lag(control, primary_end, standby, rules).is_some(),
                Mode::QuorumSync => single_copy.is_some() && standby.position < primary_end,
            };
            let stays_behind = is_too_far_behind && standby.receiver.is_none();
            // The final positions are not known yet, so assume that they are all the same.
            let end = standby.position.map(|own| WalPosition { flush_lsn: Lsn(u64::MAX), ..own });
            let trusted = alive.reporting_standbys().filter(|it| is_trusted(it));
            let positions = trusted.map(|it| it.node).chain(single_copy);
            let positions = positions.map(|node| (node, end)).collect();
            let proof = FencingProof::LeaseExpired;
            let missing = missing_evidence(control, standby.node, &positions, &proof, rules);
            if stays_behind || missing.is_some() { Successor::NotYet } else { Successor::Ready }
        });
        successors.max()
    }

    /// Returns the failover timeout for a problem that started at `began`. Also returns how many
    /// consecutive primaries have been replaced because they could not serve clients.
    ///
    /// A problem caused by the workload follows the clients to each new primary. The timeout
    /// therefore doubles each time (15 s, 30 s, 60 s, ...), so that the cluster does not keep
    /// failing over.
    fn timeout_with_backoff(&self, began: Moment) -> (Duration, u32) {
        let is_proven = began.since(self.current.since) >= PROVEN_AFTER;
        let before = if is_proven { 0 } else { self.control.unserved_epochs };
        let limit = self.control.settings.timing.unresponsive() * (1 << before.min(DOUBLINGS_MAX));
        (limit, before)
    }
}

/// Whether this member's server is down, and its attempts to rejoin are failing. A copy that is
/// under way does not count, because a failover would interrupt it.
fn cannot_rejoin(report: &Report) -> bool {
    let progress = report.activity.as_ref().and_then(|activity| activity.progress);
    let is_copying = progress.is_some_and(|progress| progress.done_bytes > 0);
    report.process != Process::Up && report.blocker().is_some() && !is_copying
}
