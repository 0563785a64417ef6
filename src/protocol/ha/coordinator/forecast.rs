//! The forecast of `status`: would writes go on if the primary failed now?
//!
//! The election itself says whether it would find a successor. This file adds what an election does
//! not know: whether Raft keeps its majority, whether the standbys can log in to each other, how
//! long replay, promotion and catching up take, and whether enough of them are left to confirm
//! commits.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::control::{Command, ControlState, EndReason, Writes};
use crate::diagnostic::Diagnostic;
use crate::health::{Finding, HealthCode};
use crate::ids::{Lsn, Moment, NodeId, UnixTime, WalPosition};
use crate::postgres::Process;
use crate::rules::Rules;

use super::alive::{Alive, DELAY_MAX, cannot_report, replay_time, time_for, too_much_to_replay};
use super::election::{Election, ElectionBlocker, excess_lag};
use super::outage::why_closed;
use crate::ha::report::Report;

/// How long an election, a promotion and the new connections of the standbys usually take.
const ELECTION_TIME: Duration = Duration::from_millis(400);

/// Tells what would happen if members failed now, and which standbys could take over.
#[derive(Debug)]
pub struct Forecaster<'a> {
    control: &'a ControlState,
    alive: Alive<'a>,
    /// The newest known end of the primary's WAL.
    primary_position: Option<WalPosition>,
}

/// What would happen if the primary's host failed now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Forecast {
    /// Writes would go on after about this time.
    WritesContinue(Duration),
    /// They might not, for these reasons.
    Blockers(Vec<Finding>),
}

/// What would happen if all members of a zone failed now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ZoneLoss {
    /// Writes would go on, and no acknowledged commit would be lost.
    NothingLost,
    /// Writes would go on, without the last commits.
    LastCommitsLost,
    /// Raft would keep its majority, but too few standbys would be left to elect or to confirm.
    WritesWait,
    /// Raft would lose its majority.
    NeedsForceQuorum,
    /// No copy of the database would be left.
    EverythingLost,
}

impl<'a> Forecaster<'a> {
    /// `alive` are the reports of the members that are alive.
    pub fn new(
        control: &'a ControlState,
        alive: impl IntoIterator<Item = &'a Report>,
        primary_position: Option<WalPosition>,
    ) -> Self {
        // A node that is too old reports only until it hears the Raft leader.
        let alive = alive.into_iter().filter(|it| it.release.level >= control.needs.level);
        Self { control, alive: Alive::new(control, alive), primary_position }
    }

    /// What would happen if the primary's host failed now. `raft_voters` differ from the voters of
    /// the control state until Raft has followed a change.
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
                None => vec![HealthCode::MemberDown.on(node, "it does not answer")],
            };
            match report {
                Some(report) if own.is_empty() => ready.push(report),
                // Healthy standbys do not help if the election may prefer this one.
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
            let why = format!("{why}; the change of the members is not complete");
            return Forecast::Blockers(vec![HealthCode::FailoverNotReady.in_cluster(why)]);
        }
        let timing = &self.control.settings.timing;
        let noticed = Duration::from_millis(timing.suspect_ms);
        let is_quick = self.control.sync.relies_on_standbys();
        let lease = if is_quick { Duration::ZERO } else { timing.lease_wait(timing.lease_ms) };
        let replay = ready.iter().map(|report| replay_time(report)).max().unwrap_or_default();
        let delays = [slowest_promotion(&ready), self.slowest_catching_up(&ready)];
        let delay = replay + delays.iter().flatten().map(|(time, _)| *time).sum::<Duration>();
        if delay > DELAY_MAX
            && let Some((_, why)) = delays.into_iter().flatten().max()
        {
            let why = format!("the failover would take about {} s longer: {why}", delay.as_secs());
            return Forecast::Blockers(vec![HealthCode::FailoverNotReady.in_cluster(why)]);
        }
        Forecast::WritesContinue(noticed.max(lease) + ELECTION_TIME + delay)
    }

    /// The new primary accepts clients when enough standbys have all its WAL. Returns how long the
    /// last of them needs for that, and why.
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
        Some((time, format!("{node} has to receive {lag_mb} MB of WAL before it confirms commits")))
    }

    /// The primary sees all standbys at one instant, whereas their own reports differ in age.
    fn flush_lsn_of(&self, standby: &Report) -> Lsn {
        let primary = self.control.elected.primary.and_then(|node| self.alive.get(node));
        let mut attached = primary.into_iter().flat_map(|primary| &primary.attached_standbys);
        // A standby that has just connected has not told the primary yet.
        let seen = attached.find(|it| it.node == standby.node && it.flush_lsn > Lsn::default());
        seen.map(|it| it.flush_lsn).or(standby.position.map(|it| it.flush_lsn)).unwrap_or_default()
    }

    /// What would happen if these members failed now. Members that are down count as lost, too.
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
        let needed = control.least_confirmations(Rules::ALL_KEPT) as usize;
        let standbys = rest.alive.reporting_standbys().count();
        if !control.elected.primary.is_some_and(|primary| zone.contains(&primary)) {
            return if standbys >= needed { ZoneLoss::NothingLost } else { ZoneLoss::WritesWait };
        }
        if standbys <= needed || rest.election().is_err() {
            return ZoneLoss::WritesWait;
        }
        if control.sync.relies_on_standbys() {
            ZoneLoss::NothingLost
        } else {
            ZoneLoss::LastCommitsLost
        }
    }

    /// What the election would decide if the epoch ended now, the standbys detached where they
    /// are, and the lease ran out.
    fn election(&self) -> Result<(), ElectionBlocker> {
        let mut control = self.control.clone();
        let rules = Rules::ALL_KEPT;
        let epoch = control.elected.epoch;
        let primary = control.elected.primary;
        let end = Command::EndEpoch { epoch, why: EndReason::Silent, down_ms: 0 };
        control.apply(&end, UnixTime::default(), rules);
        // These may be newer than the reports, which would then look as if they lacked WAL.
        control.known_wal.clear();
        control.recorded_position = None;
        let others = self.alive.reports().filter(|report| Some(report.node) != primary);
        // The short waits for reports are over, and that of `election_wait_ms` has just begun.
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

    /// Why so many `ready` standbys, and the other voters, are too few for a failover.
    fn shortage(&self, ready: usize) -> Option<String> {
        let confirmations = self.control.least_confirmations(Rules::ALL_KEPT) as usize;
        if ready == 0 {
            return Some("no standby is ready to become primary".into());
        }
        if ready <= confirmations {
            // A standby that is not ready has its own cause, and that usually ends by itself.
            let lacks_members = self.standbys().count() <= confirmations;
            let advice = if lacks_members { "; add a member that holds data" } else { "" };
            return Some(format!(
                "quorum-sync mode needs {} standbys, one to promote and {confirmations} to confirm \
                 its commits, and has {ready}{advice}",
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
            (ElectionBlocker::Gathering(_), Some(Report { node, .. })) => format!(
                "{node} has restarted and not caught up yet, so the election would wait election_wait_ms \
                 for the primary's host"
            ),
            (other, _) => other.to_string(),
        })
    }

    /// A broken link between two voters that would have to elect the next primary together.
    fn broken_link(&self) -> Option<String> {
        let mut voters = self.control.voters();
        voters.retain(|node| self.alive.contains(*node) && !self.is_primary(*node));
        voters.iter().find_map(|from| {
            let to = self.alive.get(*from)?.unreachable.intersection(&voters).next()?;
            Some(format!("{from} cannot reach the Raft port of {to}"))
        })
    }

    /// Why these voters would have no majority without the primary; `None` if they would have one.
    fn too_few_of(&self, voters: &BTreeSet<NodeId>) -> Option<String> {
        let is_left = |node: &&NodeId| self.alive.contains(**node) && !self.is_primary(**node);
        let left = voters.iter().filter(is_left).count();
        let all = voters.len();
        (all > 0 && left * 2 <= all).then(|| {
            format!("only {left} of {all} voters would be left, and an election needs a majority")
        })
    }

    /// Why this standby could not be promoted, or could not confirm the commits of another one.
    /// Empty if it could.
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

    /// Whether this standby could confirm commits. Being unfit as a primary does not prevent that.
    fn can_confirm(&self, report: &Report) -> bool {
        let harmless = [HealthCode::MemberUnfit, HealthCode::ParametersRejected];
        self.blockers_of(report).iter().all(|blocker| harmless.contains(&blocker.code))
    }

    /// The standby to which a primary should switch over if it may be unable to start again. `None`
    /// unless enough other standbys would be left to confirm that successor's commits.
    pub(super) fn self_sufficient_successor(&self) -> Option<NodeId> {
        let successor = self.successor_for_shutdown()?;
        let others = self.alive.standbys().filter(|it| it.node != successor && !it.leaving);
        let confirming = others.filter(|report| self.can_confirm(report)).count();
        (confirming >= self.control.confirmations() as usize).then_some(successor)
    }

    /// Which other members cannot log in to the PostgreSQL of this one, and why.
    #[must_use]
    pub fn failed_logins_to(&self, node: NodeId) -> Vec<Diagnostic> {
        self.alive.failed_logins_to(node)
    }

    /// The standby to which a primary hands over before its node shuts down; `None` if none is
    /// ready. Of those with the highest priority, it is the one whose node was started last: in a
    /// rolling update, that one is not stopped again.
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

    /// Why writes would stop if this member's node stopped now; `None` if they would go on.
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
        // Of two members that are about to shut down, the one with the lower number goes first.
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
            return Some("the primary is changing, or does not accept writes".into());
        }
        let is_ready = |standby: NodeId| {
            // The Raft leader drops a standby that confirms nothing from the synchronous ones.
            let sync = control.sync.target().filter(|sync| sync.confirmations > 0);
            let is_dropped = control.is_sync_candidate(standby)
                && sync.is_some_and(|sync| !sync.standbys.contains(&standby));
            let streams = |it: &&Report| it.receiver.is_some() && it.has_caught_up && !is_dropped;
            rest.alive.get(standby).filter(streams).is_some_and(|report| {
                if self.is_primary(node) {
                    self.blockers_of(report).is_empty()
                } else {
                    self.can_confirm(report)
                }
            })
        };
        let needed = control.confirmations() as usize + usize::from(self.is_primary(node));
        let ready = self.standbys().filter(|it| is_ready(*it)).count();
        (ready < needed).then(|| {
            let why = absent(&mut self.standbys(), &is_ready);
            format!("writes need {needed} of the other standbys, and {ready} are ready{why}")
        })
    }

    /// The users' replication slots of which this standby has no copy yet. It could take over, but
    /// these slots would be lost.
    pub fn missing_slots(&self, report: &'a Report) -> impl Iterator<Item = &'a String> + use<'a> {
        let primary = self.control.elected.primary.and_then(|node| self.alive.get(node));
        primary.into_iter().flat_map(|primary| primary.user_slots.difference(&report.user_slots))
    }

    /// How many members that could confirm commits have a node that answers.
    #[must_use]
    pub fn standbys_alive(&self) -> usize {
        self.alive.standbys().count()
    }

    /// Which check of this member's running PostgreSQL gets no sign of life, if any.
    #[must_use]
    pub fn why_unresponsive(&self, node: NodeId) -> Option<Diagnostic> {
        self.alive.trouble(node).map(|trouble| trouble.why)
    }

    /// Why no client can connect to this elected primary and commit, if the last reports show it.
    #[must_use]
    pub fn why_no_commits(&self, primary: &Report) -> Option<String> {
        if let Some(cause) = why_closed(primary, self.control) {
            return Some(cause.to_string());
        }
        // While the WAL grows, failing logins may be a fault between the members only.
        let is_writing = primary.receive_speed.is_some_and(|speed| speed > 0);
        let is_shut_out = !is_writing && !self.alive.no_login_for(primary.node).is_zero();
        is_shut_out.then(|| {
            self.why_unresponsive(primary.node).unwrap_or("logins fail".into()).to_string()
        })
    }

    fn may_have_most_wal(&self, report: &Report) -> bool {
        cannot_report(report).is_none()
            && self.other_timeline(report).is_none()
            && self.too_far_behind(report).is_none()
            && !self.alive.is_unresponsive(report.node)
    }

    fn other_timeline(&self, report: &Report) -> Option<String> {
        let (newest, own) = (self.control.last_timeline()?.origin, report.origin?);
        (own != newest).then(|| {
            format!(
                "its data is on timeline {} of epoch {}, and the primary's on timeline {} of epoch \
                 {}; it has to follow, rewind or take a base backup",
                own.timeline.0, own.epoch.0, newest.timeline.0, newest.epoch.0
            )
        })
    }

    /// What keeps a standby from this primary would probably keep it from the next one, too.
    fn no_stream(&self, report: &Report) -> Option<String> {
        let primary = self.alive.get(self.control.elected.primary?)?;
        let is_attached = primary.attached_standbys.iter().any(|it| it.node == report.node);
        (primary.process == Process::Up && !is_attached && report.receiver.is_none())
            .then(|| format!("it does not stream from {}", primary.node))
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

/// How much longer than usual a promotion may take, and why. Any ready standby may be elected.
fn slowest_promotion(ready: &[&Report]) -> Option<(Duration, String)> {
    let (ms, node) = ready.iter().map(|it| (it.details.promotion_ms, it.node)).max()?;
    let why = format!("{node} has a slow disk, or many unlogged tables that a promotion must sync");
    Some((Duration::from_millis(ms).checked_sub(ELECTION_TIME)?, why))
}
