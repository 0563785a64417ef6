//! The forecast shown by `status`: would writes continue if the primary failed now?
//!
//! A dry run of the real election determines whether there would be a successor. This module adds
//! the factors that an election does not consider. It checks that Raft would keep its majority,
//! that the standbys can log in to each other, and that enough of them would be left to confirm
//! commits. It also estimates the time needed for replay, promotion, catch-up and Raft's writes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::control::{Command, ControlState, EndReason, Writes};
use crate::diagnostic::Diagnostic;
use crate::health::{Finding, HealthCode};
use crate::ids::{Lsn, Moment, NodeId, UnixTime, WalPosition};
use crate::postgres::Process;
use crate::rules::Rules;

use super::alive::{Alive, DELAY_MAX, cannot_report, replay_time, time_for, too_much_to_replay};
use super::commit_flow::why_closed;
use super::election::{Election, ElectionBlocker, excess_lag};
use crate::ha::report::{LinkState, Report};

/// The typical time needed to elect and promote a primary and reconnect the standbys.
const ELECTION_TIME: Duration = Duration::from_millis(400);

/// Roughly how many round trips between members a failover takes. Most of them are spent on the
/// standbys' two logins to the new primary.
const FAILOVER_ROUND_TRIPS: u32 = 24;

/// Roughly how many writes to a Raft store a failover waits for, including a Raft election.
const FAILOVER_RAFT_WRITES: u32 = 12;

/// Predicts what would happen if members failed now, and which standbys could take over.
#[derive(Debug)]
pub struct Forecaster<'a> {
    control: &'a ControlState,
    alive: Alive<'a>,
    /// The primary's latest known WAL position.
    primary_position: Option<WalPosition>,
}

/// What would happen if the primary's host failed now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Forecast {
    /// Writes would resume after roughly this long.
    WritesContinue(Duration),
    /// Writes might not resume. The findings explain why.
    Blockers(Vec<Finding>),
}

/// What would happen if all members of a zone failed now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ZoneLoss {
    /// Writes would continue, and no acknowledged commit would be lost.
    NothingLost,
    /// Writes would continue, but the most recent commits could be lost.
    LastCommitsLost,
    /// Raft would keep its majority, but too few standbys would be left to elect a primary or
    /// confirm commits.
    WritesWait,
    /// Raft would lose its majority.
    NeedsForceQuorum,
    /// No copy of the database would be left.
    EverythingLost,
}

impl<'a> Forecaster<'a> {
    /// Creates a forecaster from the reports of the live members.
    pub fn new(
        control: &'a ControlState,
        alive: impl IntoIterator<Item = &'a Report>,
        primary_position: Option<WalPosition>,
    ) -> Self {
        // Ignore a node whose release is too old. It will stop reporting as soon as the Raft leader
        // contacts it.
        let alive = alive.into_iter().filter(|it| it.release.level >= control.needs.level);
        Self { control, alive: Alive::new(control, alive), primary_position }
    }

    /// What would happen if the primary's host failed now. `raft_voters` differs from the voters in
    /// the control state while a membership change is in progress.
    #[must_use]
    pub fn forecast(&self, raft_voters: &BTreeSet<NodeId>) -> Forecast {
        let mut blockers = Vec::new();
        if self.control.settings.paused {
            blockers.push(HealthCode::FailoverPaused.in_cluster("automatic failover is paused"));
        }
        let mut ready = Vec::new();
        // Problems that matter only if too few standbys are ready.
        let mut tolerated = Vec::new();
        for node in self.standbys() {
            let report = self.alive.get(node);
            let own = match report {
                Some(report) => self.blockers_of(report),
                None => vec![HealthCode::MemberDown.on(node, "it is not responding")],
            };
            match report {
                Some(report) if own.is_empty() => ready.push(report),
                // The election may choose this standby, so its problems matter even if the others
                // are healthy.
                Some(report) if self.may_have_most_wal(report) => blockers.extend(own),
                Some(_) | None => tolerated.extend(own),
            }
        }
        if let Some(shortage) = self.shortage(ready.len()) {
            blockers.extend(tolerated);
            blockers.push(HealthCode::FailoverNotReady.in_cluster(shortage));
        }
        if !blockers.is_empty() {
            return Forecast::Blockers(blockers);
        }
        if let Some(why) = self.too_few_of(raft_voters) {
            let why = format!("{why}; a membership change is still in progress");
            return Forecast::Blockers(vec![HealthCode::FailoverNotReady.in_cluster(why)]);
        }
        let timing = &self.control.settings.timing;
        let noticed = timing.suspect();
        let is_quick = self.control.sync.relies_on_standbys();
        let lease = if is_quick { Duration::ZERO } else { timing.lease_wait(timing.lease_ms) };
        let replay = ready.iter().map(|report| replay_time(report)).max().unwrap_or_default();
        let delays = [
            slowest_promotion(&ready),
            self.slowest_catching_up(&ready),
            self.slowest_raft_store(),
        ];
        let delay = replay + delays.iter().flatten().map(|(time, _)| *time).sum::<Duration>();
        if delay > DELAY_MAX
            && let Some((_, why)) = delays.into_iter().flatten().max()
        {
            let why = format!("the failover would take about {} s longer: {why}", delay.as_secs());
            return Forecast::Blockers(vec![HealthCode::FailoverNotReady.in_cluster(why)]);
        }
        Forecast::WritesContinue(noticed.max(lease) + ELECTION_TIME + delay + self.network_time())
    }

    /// A new primary admits clients only once enough standbys have all its WAL. Returns how long
    /// the slowest of those standbys would take to catch up, and why.
    fn slowest_catching_up(&self, ready: &[&Report]) -> Option<(Duration, String)> {
        let best = ready.iter().max_by_key(|report| self.flush_lsn_of(report))?;
        let others = ready.iter().filter(|report| report.node != best.node).map(|report| {
            let lag = self.flush_lsn_of(best).ahead_of(self.flush_lsn_of(report));
            (time_for(lag, report.receive_speed.unwrap_or(0)), lag, report.node)
        });
        let mut others: Vec<_> = others.collect();
        others.sort_by_key(|(time, _, node)| (!self.control.is_sync_candidate(*node), *time));
        let left = self.standbys_alive().saturating_sub(1);
        let needed = self.control.confirmations_with(left, Rules::ALL_KEPT) as usize;
        let (time, lag, node) = others.into_iter().take(needed).max()?;
        let lag_mb = lag.div_ceil(1 << 20);
        Some((
            time,
            format!("{node} has to receive {lag_mb} MB of WAL before it can confirm commits"),
        ))
    }

    /// How long the failover would wait for the slowest state disk, and why. Any of the remaining
    /// voters may become the Raft leader.
    fn slowest_raft_store(&self) -> Option<(Duration, String)> {
        let voters = self.control.voters().into_iter().filter(|node| !self.is_primary(*node));
        let reports = voters.filter_map(|node| self.alive.get(node));
        let (ms, node) = reports.map(|report| (report.raft_write_ms, report.node)).max()?;
        let why = format!("{node} needs at least {ms} ms for a write to its state disk");
        Some((Duration::from_millis(ms) * FAILOVER_RAFT_WRITES, why))
    }

    /// Returns a standby's flush LSN. The primary's report is preferred because it samples all
    /// standbys at the same instant, whereas the standbys report at different times.
    fn flush_lsn_of(&self, standby: &Report) -> Lsn {
        let primary = self.control.elected.primary.and_then(|node| self.alive.get(node));
        let mut attached = primary.into_iter().flat_map(|primary| &primary.attached_standbys);
        // A standby that has just connected has not sent any feedback yet.
        let seen = attached.find(|it| it.node == standby.node && it.flush_lsn > Lsn::default());
        seen.map(|it| it.flush_lsn).or(standby.position.map(|it| it.flush_lsn)).unwrap_or_default()
    }

    /// What would happen if these members failed now. Members that are already down are assumed to
    /// stay down.
    #[must_use]
    pub fn loss_of(&self, zone: &BTreeSet<NodeId>, raft_voters: &BTreeSet<NodeId>) -> ZoneLoss {
        let control = self.control;
        let others = self.alive.reports().filter(|report| !zone.contains(&report.node));
        let rest = Self::new(control, others, self.primary_position);
        if control.data_members().all(|node| zone.contains(&node)) {
            return ZoneLoss::EverythingLost;
        }
        let is_lost = |voters: &BTreeSet<NodeId>| {
            let left = voters.iter().filter(|node| rest.alive.contains(**node)).count();
            !voters.is_empty() && left * 2 <= voters.len()
        };
        if is_lost(&control.voters()) || is_lost(raft_voters) {
            return ZoneLoss::NeedsForceQuorum;
        }
        let needed = control.fewest_standbys();
        let standbys = rest.alive.reporting_standbys().count();
        if !control.elected.primary.is_some_and(|primary| zone.contains(&primary)) {
            return if standbys >= needed { ZoneLoss::NothingLost } else { ZoneLoss::WritesWait };
        }
        if standbys <= needed || rest.election().is_err() {
            return ZoneLoss::WritesWait;
        }
        if control.sync.is_lossless() { ZoneLoss::NothingLost } else { ZoneLoss::LastCommitsLost }
    }

    /// Simulates an election, assuming that the epoch ends now, the standbys detach at their
    /// current positions, and the lease expires.
    fn election(&self) -> Result<(), ElectionBlocker> {
        let mut control = self.control.clone();
        let rules = Rules::ALL_KEPT;
        let epoch = control.elected.epoch;
        let primary = control.elected.primary;
        let end = Command::EndEpoch { epoch, why: EndReason::Silent, down: Default::default() };
        control.apply(&end, UnixTime::default(), rules);
        // The recorded positions may be newer than the reports, which would make the standbys
        // appear to have lost WAL.
        control.known_wal.clear();
        control.recorded_position = None;
        let others = self.alive.reports().filter(|report| Some(report.node) != primary);
        // Pretend that the grace periods for reports have elapsed, but that the `election_wait_ms`
        // timeout has only just started.
        let long_ago = Moment::default();
        let now = Moment::from_origin(Duration::from_mins(1));
        let election = Election {
            now,
            control: &control,
            alive: &Alive::new(&control, others),
            positions: self.alive.reporting_standbys().map(|it| (it.node, it.position)).collect(),
            electing_since: long_ago,
            unpromoted_since: now,
            recovering: &BTreeMap::new(),
            leases_end: long_ago,
            primary_position: self.primary_position,
            unheard_majority: None,
            failed: &BTreeMap::new(),
            user_slots: &BTreeSet::new(),
            rules,
        };
        election.decide().map(drop)
    }

    /// Why the `ready` standbys and the remaining voters would not be enough for a failover.
    fn shortage(&self, ready: usize) -> Option<String> {
        let confirmations = self.control.fewest_standbys();
        if ready == 0 {
            return Some("no standby is ready to become primary".into());
        }
        if self.control.sync.single_copy().is_some() {
            return Some("commits are not waiting for a standby again yet".into());
        }
        if ready <= confirmations {
            // Suggest a new member only if there are too few in total. If a standby is just not
            // ready, it is reported separately and usually recovers on its own.
            let is_missing_members = self.standbys().count() <= confirmations;
            if is_missing_members && confirmations == 1 {
                let why = "losing either data member will stop writes; add a third, or run \
                           `pg_replica config set allow_single_copy=true`";
                return Some(why.into());
            }
            let advice = if is_missing_members { "; add another data member" } else { "" };
            return Some(format!(
                "quorum-sync mode needs {} standbys (one to promote and {confirmations} to confirm \
                 commits), but the cluster has only {ready}{advice}",
                confirmations + 1
            ));
        }
        if let Some(why) = self.too_few_of(&self.control.voters()) {
            return Some(format!("{why}; start or add another member"));
        }
        if let Some(why) = self.broken_link() {
            return Some(why);
        }
        let blocker = self.election().err().filter(|it| *it != ElectionBlocker::Paused)?;
        let restarted = self.alive.reporting_standbys().find(|report| !report.has_caught_up);
        Some(match (blocker, restarted) {
            (ElectionBlocker::Evidence(missing), _) => missing.to_string(),
            (ElectionBlocker::AwaitingMembers(_), Some(Report { node, .. })) => format!(
                "{node} has restarted and not caught up yet, so the election would wait up to \
                 election_wait_ms for the primary's host"
            ),
            (other, _) => other.to_string(),
        })
    }

    /// The links between the voters that would remain if the primary failed.
    fn remaining_links(&self) -> Vec<(NodeId, NodeId, LinkState)> {
        let mut voters = self.control.voters();
        voters.retain(|node| self.alive.contains(*node) && !self.is_primary(*node));
        let mut links = Vec::new();
        for from in self.alive.reports().filter(|report| voters.contains(&report.node)) {
            let to_voters = from.links.iter().filter(|(to, _)| voters.contains(to));
            links.extend(to_voters.map(|(to, link)| (from.node, *to, *link)));
        }
        links
    }

    /// Describes one of those links that a failover could not rely on.
    fn broken_link(&self) -> Option<String> {
        self.remaining_links().into_iter().find_map(|(from, to, link)| match link {
            LinkState::Up { .. } => None,
            LinkState::TooSlow { round_trip_ms } => Some(format!(
                "the round trip from {from} to {to} takes {round_trip_ms} ms, which is too long \
                 for the Raft timeouts; raise the timeouts in `[raft]`"
            )),
            LinkState::Lossy => Some(format!(
                "{to} often responds late to {from}; check for packet loss or an overloaded host"
            )),
            LinkState::Down => Some(format!("{from} cannot reach the Raft port of {to}")),
        })
    }

    /// How long a failover would spend waiting for the network.
    fn network_time(&self) -> Duration {
        let round_trips = self.remaining_links().into_iter().map(|(_, _, link)| link.round_trip());
        round_trips.max().unwrap_or_default() * FAILOVER_ROUND_TRIPS
    }

    /// Explains why these voters would lose their majority without the primary; `None` if they
    /// would keep it.
    fn too_few_of(&self, voters: &BTreeSet<NodeId>) -> Option<String> {
        let is_left = |node: &&NodeId| self.alive.contains(**node) && !self.is_primary(**node);
        let left = voters.iter().filter(is_left).count();
        let all = voters.len();
        (all > 0 && left * 2 <= all).then(|| {
            format!("only {left} of {all} voters would be left, and an election needs a majority")
        })
    }

    /// The problems that would prevent this standby from being promoted, or from confirming the
    /// commits of a new primary.
    #[must_use]
    pub fn blockers_of(&self, report: &Report) -> Vec<Finding> {
        let member = report.node;
        if let Some(why) = cannot_report(report) {
            return vec![HealthCode::StandbyNotReady.on(member, why)];
        }
        let mut blockers: Vec<_> = report.own_failures().map(|it| it.finding(member)).collect();
        blockers.extend(report.rejected_parameters().cloned());
        let failed_logins = self.failed_logins_to(member).into_iter();
        blockers.extend(failed_logins.map(|why| HealthCode::LoginFailing.quoting(member, why)));
        let disconnected = self.other_timeline(report).or_else(|| self.no_stream(report));
        let behind = disconnected.into_iter().chain(self.too_far_behind(report));
        blockers.extend(behind.map(|why| HealthCode::StandbyNotReady.on(member, why)));
        blockers.extend(too_much_to_replay(report));
        blockers
    }

    /// Whether this standby could confirm commits. A standby can do so even if it is unfit to be
    /// the primary.
    fn can_confirm(&self, report: &Report) -> bool {
        let harmless = [HealthCode::MemberUnfit, HealthCode::ParametersRejected];
        self.blockers_of(report).iter().all(|blocker| harmless.contains(&blocker.code))
    }

    /// Chooses a switchover target, assuming that the old primary may not come back as a standby.
    /// Returns `None` if too few other standbys would be left to confirm the new primary's commits.
    pub(super) fn self_sufficient_successor(&self) -> Option<NodeId> {
        let successor = self.successor_for_shutdown()?;
        let others = self.alive.standbys().filter(|it| it.node != successor && !it.leaving);
        let confirming = others.filter(|report| self.can_confirm(report)).count();
        let has_enough = confirming >= self.control.confirmations() as usize;
        (has_enough || self.control.allows_single_copy()).then_some(successor)
    }

    /// Describes the other members' failed logins to this member's PostgreSQL server.
    #[must_use]
    pub fn failed_logins_to(&self, node: NodeId) -> Vec<Diagnostic> {
        self.alive.failed_logins_to(node)
    }

    /// The switchover target for a primary whose node is shutting down; `None` if no standby is
    /// ready. Among the standbys with the highest priority, the most recently started one is
    /// preferred, because a rolling update will not restart it again.
    #[must_use]
    pub fn successor_for_shutdown(&self) -> Option<NodeId> {
        let ready =
            self.alive.standbys().filter(|it| !it.leaving && it.receiver.is_some()).filter(|it| {
                self.blockers_of(it).is_empty() && self.missing_slots(it).next().is_none()
            });
        let priority = |node| self.control.members.get(&node).map(|member| member.priority);
        ready
            .max_by_key(|it| (priority(it.node), !it.details.serves_backup, it.started_at))
            .map(|it| it.node)
    }

    /// Why writes would stop if this member's node stopped now; `None` if it is safe to stop.
    #[must_use]
    pub fn why_needed(&self, node: NodeId, raft_voters: &BTreeSet<NodeId>) -> Option<String> {
        let control = self.control;
        let own = self.alive.get(node)?;
        if control.upgrade.is_some() {
            return Some("a major upgrade is in progress".into());
        }
        if !raft_voters.contains(&node) && !control.is_candidate(node) {
            return None;
        }
        // If two members are about to shut down, the one with the lower ID goes first.
        let stays =
            |it: &&Report| it.node != node && (!it.leaving || own.leaving && it.node > node);
        let rest = Self::new(control, self.alive.reports().filter(stays), self.primary_position);
        let absent = |all: &mut dyn Iterator<Item = NodeId>, is_there: &dyn Fn(NodeId) -> bool| {
            let absent = all.filter(|it| *it != node && !is_there(*it));
            absent.map(|it| format!("; {it} is down or not ready")).collect::<String>()
        };
        for voters in [raft_voters, &control.voters()] {
            let left = voters.iter().filter(|it| rest.alive.contains(**it)).count();
            if left * 2 <= voters.len() {
                let why = absent(&mut voters.iter().copied(), &|it| rest.alive.contains(it));
                return Some(format!("only {left} of {} voters would be left{why}", voters.len()));
            }
        }
        if self.is_primary(node)
            && let Some(why) = self.broken_link()
        {
            return Some(why);
        }
        let has_primary =
            self.is_primary(node) || rest.alive.reports().any(Report::runs_as_primary);
        if !has_primary || control.writes != Writes::Possible || control.switchover.is_some() {
            return Some("the primary is changing or is not accepting writes".into());
        }
        let is_ready = |standby: NodeId| {
            // The Raft leader removes a standby from the synchronous set when it stops confirming
            // commits.
            let sync = control.sync.setting().filter(|sync| sync.confirmations > 0);
            let is_left_out = control.is_sync_candidate(standby)
                && sync.is_some_and(|sync| !sync.standbys.contains(&standby));
            let is_dropped = is_left_out || control.sync.single_copy().is_some();
            let streams = |it: &&Report| it.receiver.is_some() && it.has_caught_up && !is_dropped;
            rest.alive.get(standby).filter(streams).is_some_and(|report| {
                if self.is_primary(node) {
                    self.blockers_of(report).is_empty()
                } else {
                    self.can_confirm(report)
                }
            })
        };
        let mut needed = control.confirmations() as usize + usize::from(self.is_primary(node));
        if control.allows_single_copy() {
            // Maintenance may leave a single copy only if the cluster has no further standby.
            let others = self.standbys().filter(|it| *it != node && !control.joining.contains(it));
            needed = needed.min(others.count());
        }
        let ready = self.standbys().filter(|it| is_ready(*it)).count();
        (ready < needed).then(|| {
            let why = absent(&mut self.standbys(), &is_ready);
            format!("too few other standbys are ready ({ready} of the {needed} required){why}")
        })
    }

    /// The user-created replication slots that have not been copied to this standby yet. The
    /// standby could take over, but these slots would be lost.
    pub fn missing_slots(&self, report: &'a Report) -> impl Iterator<Item = &'a String> + use<'a> {
        let primary = self.control.elected.primary.and_then(|node| self.alive.get(node));
        primary.into_iter().flat_map(|primary| primary.user_slots.difference(&report.user_slots))
    }

    /// Number of electable standbys whose nodes are responding.
    #[must_use]
    pub fn standbys_alive(&self) -> usize {
        self.alive.standbys().count()
    }

    /// Describes the problem if this member's PostgreSQL server is running but a check is going
    /// unanswered.
    #[must_use]
    pub fn why_unresponsive(&self, node: NodeId) -> Option<Diagnostic> {
        self.alive.impairment(node).map(|impairment| impairment.why)
    }

    /// Like [`Self::why_unresponsive`], unless clients show that they can reach the primary.
    #[must_use]
    pub fn why_in_doubt(&self, primary: NodeId) -> Option<Diagnostic> {
        self.alive.doubt_about(primary).map(|impairment| impairment.why)
    }

    /// Explains why the elected primary is unavailable for writes. Returns `None` if the latest
    /// reports show no problem.
    #[must_use]
    pub fn why_no_commits(&self, primary: &Report) -> Option<String> {
        if let Some(cause) = why_closed(primary, self.control) {
            return Some(cause.to_string());
        }
        self.alive.shut_out(primary.node)?;
        self.why_unresponsive(primary.node).map(|why| why.to_string())
    }

    fn may_have_most_wal(&self, report: &Report) -> bool {
        cannot_report(report).is_none()
            && self.other_timeline(report).is_none()
            && self.too_far_behind(report).is_none()
            && !self.would_be_passed_over(report.node)
    }

    /// The election passes over a standby only if it does not need that standby's WAL.
    fn would_be_passed_over(&self, node: NodeId) -> bool {
        let should_pass_over = |node| self.alive.should_pass_over(node, Rules::ALL_KEPT);
        let others = self.alive.reports().filter(|it| !should_pass_over(it.node));
        should_pass_over(node)
            && Self::new(self.control, others, self.primary_position).election().is_ok()
    }

    fn other_timeline(&self, report: &Report) -> Option<String> {
        let newest = self.control.last_timeline()?.origin;
        let own = report.origin?;
        (own != newest).then(|| {
            format!(
                "its data is on timeline {} of epoch {}, but the primary is on timeline {} of \
                 epoch {}; it must first catch up, rewind or take a base backup",
                own.timeline.0, own.epoch.0, newest.timeline.0, newest.epoch.0
            )
        })
    }

    /// If a standby cannot stream from this primary, it probably could not stream from the next one
    /// either.
    fn no_stream(&self, report: &Report) -> Option<String> {
        let primary = self.alive.get(self.control.elected.primary?)?;
        let is_attached = primary.attached_standbys.iter().any(|it| it.node == report.node);
        (primary.process == Process::Up && !is_attached && report.receiver.is_none())
            .then(|| format!("it is not streaming from {}", primary.node))
    }

    fn too_far_behind(&self, report: &Report) -> Option<String> {
        let lag = excess_lag(self.control, self.primary_position, report, Rules::ALL_KEPT)?;
        let limit = self.control.settings.max_lag_bytes;
        Some(format!("{lag} bytes behind the primary; max_lag_bytes is {limit}"))
    }

    /// The standbys that may become primary, whether they are alive or not.
    fn standbys(&self) -> impl Iterator<Item = NodeId> {
        self.control.candidates().filter(|node| !self.is_primary(*node))
    }

    fn is_primary(&self, node: NodeId) -> bool {
        self.control.elected.primary == Some(node)
    }
}

/// How much longer than usual a promotion may take, and why. This uses the slowest of the ready
/// standbys, because any of them could be elected.
fn slowest_promotion(ready: &[&Report]) -> Option<(Duration, String)> {
    let (ms, node) = ready.iter().map(|it| (it.details.promotion_ms, it.node)).max()?;
    let why = format!(
        "{node} has a slow disk, or many unlogged tables that must be synced during promotion"
    );
    Some((Duration::from_millis(ms).checked_sub(ELECTION_TIME)?, why))
}
