//! Builds the member's report for the Raft leader, and derives the health findings and the role
//! that operators see.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::control::{MemberKind, Release};
use crate::diagnostic;
use crate::health::{Finding, HealthCode};
use crate::ids::{Epoch, Moment, UnixTime, millis};
use crate::postgres::{Observation, Process, ServerRole};

use super::Agent;
use crate::ha::action::{Action, Operation};
use crate::ha::context::Context;
use crate::ha::report::{Activity, ReceiverReport, Report};
use crate::ha::role::Role;

/// After this many consecutive failures, the problem is unlikely to be transient.
const TRANSIENT_FAILURES_MAX: u32 = 3;
/// A health check fails if an operation makes no progress for this long.
const REPORT_STUCK_AFTER: Duration = Duration::from_mins(1);
/// A health check fails if a standby is stalled for this long.
const REPORT_STALL_AFTER: Duration = Duration::from_secs(15);
/// The shorter limit that applies if the standby is still stalled after a restart. With the normal
/// limit, each restart would hide the problem for a while.
const REPORT_REPEATED_STALL_AFTER: Duration = Duration::from_secs(2);

impl Agent {
    pub(crate) fn report(&self, cx: &Context) -> Report {
        let now = cx.now;
        let seen = self.postgres.last();
        // A stale observation may show the wrong WAL position, and does not prove that the upstream
        // is alive. Omitting the position ensures that this member is not elected.
        let trusted = self.postgres.trusted(now);
        let counted = if self.has_comparable_position(cx) { trusted } else { None };
        let position = counted.and_then(Observation::position);
        let detached = if trusted.is_some() { self.state.detached() } else { None };
        // Report the synchronous standbys only if they are definitely in effect. An unfinished
        // change could otherwise replace them after the report.
        let sync = self.postgres.current().map(|seen| &seen.sync);
        let sync = sync.filter(|sync| self.instructions.sync_standbys.as_ref() == Some(sync));
        let receiver =
            trusted.and_then(Observation::running_receiver).map(|receiver| ReceiverReport {
                upstream: receiver.upstream,
                epoch: receiver.epoch,
                silent_ms: millis(receiver.silent_for),
                is_forwarded: receiver.is_forwarded,
            });
        Report {
            node: cx.me,
            version: cx.control.version,
            observed: seen.is_some(),
            system_id: seen.and_then(|seen| seen.system_id),
            created_by: seen.and_then(|seen| seen.created_by),
            may_be_first: seen.is_some_and(|it| it.is_adopted && it.is_usable() && !it.restored)
                && !self.has_foreign_epochs(cx),
            checked_upgrade: self.checked_upgrade(),
            process: seen.map_or(Process::Down { clean: true }, |seen| seen.process),
            role: seen.map_or(ServerRole::Standby, |seen| seen.role),
            origin: seen.and_then(|seen| seen.history.last().copied()),
            position: detached.map_or(position, |detached| detached.position),
            has_caught_up: self.continuity.has_caught_up(),
            replay_lsn: counted.and_then(Observation::replay_position),
            replay_hold: seen.and_then(|seen| seen.replay_hold),
            is_replay_stalled: self.postgres.is_replay_stalled(now),
            receive_speed: self.postgres.receiving.bytes_per_second,
            replay_speed: self.postgres.replaying.bytes_per_second,
            waits_for_wal_disk: seen.is_some_and(|seen| seen.waits_for_wal_disk),
            user_slots: seen.map(|seen| seen.user_slots.clone()).unwrap_or_default(),
            failed_checks: self.checks.failed(now),
            primary_position: self.leader.primary_position,
            primary_heard_ms: self.leader.primary_leased_at.map(|at| millis(now.since(at))),
            receiver,
            detached: detached.is_some().then(|| cx.epoch()),
            attached_standbys: seen.map(|o| o.attached_standbys.clone()).unwrap_or_default(),
            sync: sync.cloned().unwrap_or_default(),
            accepts_clients: seen.is_some_and(|seen| seen.accepts_clients),
            down_ms: self.down_ms(now),
            unrecorded_outage: self.unrecorded_outage(cx),
            idle_ms: millis(now.since(self.postgres.committed_at)),
            last_commit_lsn: trusted.and_then(|seen| seen.last_commit_lsn),
            port: trusted.map(|seen| seen.port).unwrap_or_default(),
            stepped_down: self.stepped_down().map(|why| (cx.epoch(), why)),
            leased: self.has_lease(cx),
            outlived_epoch: self.outlived_epoch,
            findings: self.findings(cx),
            disks: BTreeMap::new(),
            wall_clock: None,
            awaited_voters: BTreeSet::new(),
            untrusted: BTreeSet::new(),
            links: BTreeMap::new(),
            raft_write_ms: 0,
            leaving: false,
            zone: None,
            started_at: UnixTime::default(),
            release: Release::THIS,
            activity: self.activity(now),
            written_history: Default::default(),
            details: seen.map(|seen| seen.details.clone()).unwrap_or_default(),
            settings_version: self.applied_settings(cx),
            api: None,
        }
    }

    /// A member that has yet to copy the cluster's database counts as up to date, because it
    /// applies the parameters before it starts a server.
    fn applied_settings(&self, cx: &Context) -> Option<u64> {
        let is_applied = |seen: &Observation| {
            let awaits_copy = !seen.is_usable() && cx.control.system_id.is_some();
            awaits_copy || !self.has_new_parameters(seen, cx)
        };
        let is_current = !cx.control.keeps_data(cx.me)
            || self.postgres.last().is_some_and(is_applied)
            || !cx.rules.report_only_applied_settings();
        is_current.then_some(cx.control.settings.version)
    }

    /// Whether the cluster has parameters that this member has neither applied nor rejected.
    pub(super) fn has_new_parameters(&self, seen: &Observation, cx: &Context) -> bool {
        let wanted = &*cx.control.parameters_of(cx.me);
        let rejected = self.rejected_parameters.as_ref().map(|(rejected, _)| rejected);
        seen.parameters != *wanted && rejected != Some(wanted)
    }

    /// What the node is currently doing to PostgreSQL, for `status`.
    fn activity(&self, now: Moment) -> Option<Activity> {
        let seen = self.postgres.last();
        let (what, since) = match (&self.running, self.checkpoint_since) {
            (Some(running), _) => (running.operation.to_string(), running.since),
            (None, Some(since)) if seen?.checkpointing => {
                ("writing a checkpoint before the shutdown".into(), since)
            }
            (None, _) => return None,
        };
        let progress = seen.and_then(|seen| seen.progress);
        Some(Activity { what, for_ms: millis(now.since(since)), progress })
    }

    pub(super) fn down_ms(&self, now: Moment) -> u64 {
        self.state.primary().map_or(0, |primary| primary.down_ms(now))
    }

    fn unrecorded_outage(&self, cx: &Context) -> Option<(u64, u64)> {
        let primary = self.state.primary()?;
        let known = primary.downtime_from_leader.into_iter().chain(primary.lease_lapse);
        let unrecorded = known.filter(|it| it.is_unrecorded(cx) && !it.duration.is_zero());
        let longest = unrecorded.max_by_key(|it| it.duration)?;
        Some((millis(longest.duration), millis(cx.now.since(longest.until))))
    }

    /// The problems that prevent this member from performing its assigned role.
    pub(crate) fn findings(&self, cx: &Context) -> Vec<Finding> {
        let mut findings = Vec::from_iter(self.blocker(cx));
        if let Some((rejected, why)) = &self.rejected_parameters
            && *rejected == *cx.control.parameters_of(cx.me)
        {
            findings.push(HealthCode::ParametersRejected.quoting(cx.me, why.clone()));
        }
        findings
    }

    fn blocker(&self, cx: &Context) -> Option<Finding> {
        if let Some(why) = self.identity.problem() {
            return Some(HealthCode::MemberBlocked.on(cx.me, why));
        }
        if let Some(why) = self.postgres.why_unobservable(cx.now) {
            let detail = diagnostic!("cannot observe PostgreSQL: {}", why);
            return Some(HealthCode::RepairFailing.quoting(cx.me, detail));
        }
        if let Some(why) = &self.problem {
            let persists = self.retry.failures >= TRANSIENT_FAILURES_MAX
                || self.state.standby().is_some_and(|it| it.stream.has_exhausted_base_backups());
            let code = if persists { HealthCode::RepairFailing } else { HealthCode::MemberBlocked };
            return Some(code.quoting(cx.me, why.clone()));
        }
        self.stalled(cx)
            .or_else(|| Some(HealthCode::MemberBlocked.on(cx.me, self.rolled_back(cx)?)))
    }

    pub(super) fn is_operation_stuck(&self, cx: &Context) -> bool {
        self.operation_progressed_at().is_some_and(|at| cx.now.since(at) > REPORT_STUCK_AFTER)
    }

    fn stalled(&self, cx: &Context) -> Option<Finding> {
        if self.is_operation_stuck(cx) {
            let what = format!("{} has shown no progress for a minute", self.operation()?);
            return Some(HealthCode::RepairFailing.on(cx.me, what));
        }
        let watch = &self.state.standby()?.stream;
        let limit =
            if watch.restarts > 0 { REPORT_REPEATED_STALL_AFTER } else { REPORT_STALL_AFTER };
        if cx.now.since(watch.stall?.since) <= limit {
            return None;
        }
        let what = format!("PostgreSQL is not streaming from {}", cx.control.elected.primary?);
        Some(match self.checks.disk_failure() {
            Some(why) => HealthCode::MemberBlocked.on(
                cx.me,
                format!("{what}, and one of this member's disks is full or broken: {why}"),
            ),
            None => HealthCode::RepairFailing.on(cx.me, format!("{what}; see the PostgreSQL log")),
        })
    }

    /// L6: returns a warning if the data directory is known to have lost WAL.
    pub(super) fn rolled_back(&self, cx: &Context) -> Option<String> {
        // Skip a running primary. It keeps writing after it is observed, so its standbys can appear
        // to be ahead.
        let position = self.postgres.last().filter(|seen| !seen.may_write())?.position()?;
        if self.has_other_system_id(cx) {
            return None;
        }
        let known = cx.control.rolled_back_from(cx.me, position)?;
        Some(format!(
            "the data directory has gone back in time, probably because of a restored snapshot or \
             lost writes. It previously had WAL up to {known}. Elections will not rely on this \
             member until it has caught up with the primary"
        ))
    }

    /// Derives the visible role from the current state, and announces it if it has changed.
    pub(crate) fn update_role(&mut self, cx: &mut Context) {
        let from = self.role;
        let to = self.current_role(cx);
        if from != to {
            assert!(from.may_become(to), "invalid role transition from {from} to {to}");
            cx.actions.push(Action::AnnounceRole { from, to, epoch: cx.epoch() });
            self.role = to;
        }
    }

    fn current_role(&self, cx: &Context) -> Role {
        let seen = self.postgres.last();
        let may_write = seen.is_some_and(Observation::may_write);
        let may_be_primary = may_write || self.instructions.promotion.is_some();
        let is_promoted = may_write && seen.is_some_and(|seen| seen.promoting.is_none());
        match cx.control.members.get(&cx.me) {
            None if cx.control.removed_members.contains(&cx.me) => Role::Removed,
            None => Role::Idle,
            Some(member) if member.kind == MemberKind::Witness => Role::Witness,
            _ if may_be_primary && self.why_killed(cx).is_some() => Role::Fencing,
            _ if self.operation().is_some_and(Operation::replaces_data) => Role::Rejoining,
            _ if cx.is_elected() && is_promoted && self.has_lease(cx) => Role::Primary,
            _ if cx.is_elected() && is_promoted => Role::Fencing,
            _ if cx.is_elected() => Role::Preparing,
            // Stay in `Rejoining` between attempts, because every role change runs the operator's
            // hook.
            _ if cx.should_stream() && self.directory.announced.is_some() => Role::Rejoining,
            _ if !cx.control.has_no_primary() => Role::Standby,
            _ if cx.epoch() == Epoch::default() => Role::Idle,
            _ => Role::Detached,
        }
    }
}
