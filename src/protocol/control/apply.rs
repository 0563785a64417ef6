//! How each command changes the control state.
//!
//! [`ControlState::apply`] is deterministic: it uses neither a clock nor random numbers, so the
//! same state and command produce the same result on every member. Members may run different
//! releases, so the behavior of `apply` must be versioned like a data format. Only the wording of
//! messages may differ between releases (see `release`).

use std::collections::{BTreeMap, BTreeSet};

use derive_more::Display;
use serde::{Deserialize, Serialize};

use crate::diagnostic::Diagnostic;
use crate::ids::{ClusterId, Epoch, NodeId, SystemId, UnixTime, WalPosition};
use crate::postgres::{SyncStandbys, TimelineOrigin};
use crate::rules::Rules;

use super::command::{Command, EndReason, FencingProof, LogEntry, election_basis};
use super::evidence::missing_evidence;
use super::history::ClusterEvent;
use super::members::check_bootstrap;
use super::outage::{Downtime, Writes};
use super::refusal::{Refusal, refuse};
use super::settings::{Mode, Settings};
use super::state::{
    ControlState, ElectedPrimary, Member, RequestOutcome, TIMELINES_MAX, TimelineRecord,
};
use super::switchover::SwitchoverKind;
use super::sync_configs::SyncConfig;

/// The result of applying a command.
#[derive(Clone, Debug, PartialEq, Eq, Display, Serialize, Deserialize)]
pub enum Applied {
    /// The state has changed.
    #[display("done")]
    Done,
    /// The state has not changed.
    #[display("refused: {_0}")]
    Refused(Refusal),
    /// The request is a duplicate of an earlier one, which had this outcome.
    #[display("duplicate request, {_0}")]
    Repeated(RequestOutcome),
}

/// The fields of [`Command::Elect`].
struct ProposedElection<'a> {
    after: Epoch,
    primary: NodeId,
    sync: &'a SyncStandbys,
    sync_version: u64,
    reports: &'a BTreeMap<NodeId, Option<WalPosition>>,
    proof: &'a FencingProof,
    absent: &'a BTreeSet<NodeId>,
}

impl ControlState {
    /// Applies a Raft log entry. A version number must identify exactly one state (I8), so the
    /// history is trimmed only if the command created a new version.
    pub fn apply_entry(&mut self, entry: &LogEntry, rules: Rules) -> Applied {
        let before = self.version;
        let applied = self.apply(&entry.command, entry.at, rules);
        if self.version != before {
            self.drop_written_history(entry.written_history, rules);
        }
        applied
    }

    /// Applies a command that was proposed at time `at`. A refused command normally leaves the
    /// state unchanged. Operator requests are the exception, because they are recorded even when
    /// refused (I10).
    pub fn apply(&mut self, command: &Command, at: UnixTime, rules: Rules) -> Applied {
        #[cfg(feature = "sim")]
        self.assert_consistent(rules);
        let last = self.last_event();
        let applied = self.apply_command(command, at, rules);
        self.complete_entries_after(last, at, rules);
        #[cfg(feature = "sim")]
        self.assert_consistent(rules);
        applied
    }

    #[allow(clippy::too_many_lines, reason = "one short arm for each command")]
    fn apply_command(&mut self, command: &Command, at: UnixTime, rules: Rules) -> Applied {
        let result = match command {
            Command::Bootstrap {
                cluster,
                members,
                settings,
                adopts,
                waits_for_first_standby,
                grants,
                removed_members,
                release,
            } => self.bootstrap(cluster, members, settings, *adopts, *waits_for_first_standby).map(
                |()| {
                    self.grant_first_roles(grants.clone());
                    self.removed_members = removed_members - &members.keys().copied().collect();
                    self.needs = release.clone();
                },
            ),
            Command::EndEpoch { epoch, why, down } | Command::StepDown { epoch, why, down } => {
                self.end_epoch(*epoch, why, *down).map(|()| self.note_silent_primary(*down, at))
            }
            Command::NoteAvoidableFailover { epoch } => self.note_avoidable_failover(*epoch, at),
            Command::Elect { after, primary, sync, sync_version, reports, proof, absent } => {
                let election = ProposedElection {
                    after: *after,
                    primary: *primary,
                    sync,
                    sync_version: *sync_version,
                    reports,
                    proof,
                    absent,
                };
                self.elect(&election, rules)
            }
            Command::Promoted { epoch, system_id, history } => {
                self.promoted(*epoch, *system_id, history, rules.limit(TIMELINES_MAX))
            }
            Command::ProposeSync { epoch, version, target } => {
                self.propose_sync(*epoch, *version, target, rules)
            }
            Command::SettleSync { epoch, version } => self.settle_sync(*epoch, *version),
            Command::Join { epoch, node } => self.join(*epoch, *node),
            Command::MemberMoved { node, from, address, postgres } => {
                self.member_moved(*node, from, address, postgres)
            }
            Command::NoteZone { node, zone } => self.note_zone(*node, zone.as_deref()),
            Command::SetCascades { epoch, cascades } => self.set_cascades(*epoch, cascades),
            Command::NotePrimaryPosition { epoch, position } => {
                self.note_primary_position(*epoch, *position)
            }
            Command::NoteKnownWal { epoch, known } => self.note_known_wal(*epoch, known),
            Command::WritesStopped { epoch, why, down } => self.writes_stopped(*epoch, why, *down),
            Command::WritesResumed { epoch, up_ms, accuracy, absent } => {
                self.writes_resumed(*epoch, *up_ms, *accuracy, absent, at)
            }
            Command::Operate { id, request, by } => {
                return self.operate(*id, request, by.as_ref(), at, rules);
            }
            Command::EndSwitchover { id, outcome } => self.end_switchover(*id, outcome),
            Command::AdvanceUpgrade { id, step, down_ms } => {
                self.advance_upgrade(*id, *step, *down_ms)
            }
            Command::CommitUpgrade { id, standbys } => self.commit_upgrade(*id, standbys),
            Command::AbortUpgrade { id, why } => {
                self.upgrade_of(*id).map(|_| self.abort_upgrade(why))
            }
            Command::EndRemoval { id, is_needed } => self.end_removal(*id, *is_needed, rules),
            Command::EndFinalization { id, release } => self.end_finalization(*id, release),
        };
        result.map_or_else(Applied::Refused, |()| self.next_version())
    }

    fn next_version(&mut self) -> Applied {
        self.version += 1;
        self.settings.longest_lease_ms = self.settings.longest_lease_ms.max(self.lease_ms());
        Applied::Done
    }

    /// Creates the cluster. Several members may propose a bootstrap, but only the first one
    /// succeeds.
    fn bootstrap(
        &mut self,
        cluster: &str,
        members: &BTreeMap<NodeId, Member>,
        settings: &Settings,
        adopts: Option<SystemId>,
        waits_for_first_standby: bool,
    ) -> Result<(), Refusal> {
        if !self.cluster.is_empty() {
            return refuse(format!("cluster {} has already been bootstrapped", self.cluster));
        }
        check_bootstrap(members, settings)?;
        cluster.clone_into(&mut self.cluster);
        self.members = members.clone();
        self.join_order = members.keys().copied().collect();
        self.settings = settings.clone();
        let starts_alone = members.len() == 1 || (adopts.is_some() && !waits_for_first_standby);
        if starts_alone && self.settings.mode == Mode::QuorumSync {
            self.settings.mode = Mode::Async;
            self.quorum_sync_after_copy = true;
        }
        self.system_id = adopts;
        self.id = ClusterId(members.values().next().map_or(0, |member| member.store_id.0));
        self.begin_backup_stanza();
        let event = ClusterEvent::ClusterCreated {
            cluster: cluster.to_owned(),
            members: members.keys().map(ToString::to_string).collect(),
        };
        self.note(event, format!("cluster {cluster} bootstrapped with {} members", members.len()));
        Ok(())
    }

    /// Ends the current epoch. From now on the primary's lease is no longer renewed (L2), and the
    /// next election can start.
    pub(super) fn end_epoch(
        &mut self,
        epoch: Epoch,
        why: &EndReason,
        down: Downtime,
    ) -> Result<(), Refusal> {
        let node = self.require_current_epoch(epoch)?.to_string();
        if self.primary_is_promoted() {
            self.overdue_promotions = 0;
        } else if *why == EndReason::NotPromoted {
            self.overdue_promotions = self.overdue_promotions.saturating_add(1);
        }
        self.elected.primary = None;
        self.cascades.clear();
        self.elected.end_reason = Some(why.clone());
        if matches!(why, EndReason::PostgresStopped | EndReason::PostgresFailed(_)) {
            self.last_crashed_epoch = epoch;
        }
        self.unserved_epochs =
            if let EndReason::CannotServe { in_a_row, .. } = why { *in_a_row } else { 0 };
        let planned = *why == EndReason::Operator;
        let reason = if planned { self.planned_stop_reason() } else { why.to_string() };
        let what = format!("{node} is no longer the primary: {reason}");
        let begins_outage = self.writes == Writes::Possible;
        self.note(
            ClusterEvent::EpochEnded { member: node, reason, planned, down, begins_outage },
            what,
        );
        if begins_outage {
            self.begin_outage(down.ms);
        }
        self.switchover_after_epoch_end(epoch, why);
        self.refuse_pending_removals();
        self.abort_upgrade(&Diagnostic::public(why));
        Ok(())
    }

    /// Starts a new epoch. No other function elects a primary, so the checks here are enough to
    /// guarantee I2. The previous epoch must have ended, the epoch number is incremented, and the
    /// new epoch gets exactly one primary.
    fn elect(&mut self, election: &ProposedElection<'_>, rules: Rules) -> Result<(), Refusal> {
        let &ProposedElection { after, primary, sync, sync_version, reports, proof, absent } =
            election;
        if after != self.elected.epoch {
            return refuse(not_current(after, self.elected.epoch));
        }
        if let Some(present) = self.elected.primary {
            return refuse(format!("{present} is already the elected primary"));
        }
        if self.upgrade.is_some() {
            return refuse("cannot elect a primary during an upgrade");
        }
        if sync_version != self.sync.version {
            return Err(Refusal::SyncHasChanged);
        }
        if !self.keeps_data(primary) {
            return refuse(format!("{primary} is not a data member"));
        }
        let reuses_epoch = !rules.new_epoch_per_election() && self.has_had_primary();
        let epoch = if reuses_epoch { after } else { after.next() };
        self.check_sync(sync, primary, epoch, rules)?;
        let forced = self.accepts_data_loss(after);
        if !forced {
            self.check_evidence(election, rules)?;
        } else if *proof == FencingProof::StandbysDetached {
            // This fencing proof is valid only if enough standbys have reported that they are
            // detached. A forced election does not check the number of reports, so it cannot use
            // this proof.
            return refuse("a failover that accepts data loss must wait for the lease to expire");
        }
        if forced || self.may_lose_commits(election) {
            self.last_lossy_epoch = epoch;
        }
        if forced {
            // The operator has accepted that some of the former primary's WAL may be lost.
            self.recorded_position = None;
            self.known_wal.clear();
        }
        // Record the new primary's WAL position. If the new primary fails before it is promoted,
        // the next election measures data loss relative to this position (I4).
        let wal_end = reports.get(&primary).copied().flatten();
        self.recorded_position = self.recorded_position.max(wal_end);
        self.drop_obsolete_sync_configs(sync);
        self.set_sync_target(sync.clone().into());
        self.switchover_after_election(after);
        self.elected = ElectedPrimary {
            epoch,
            primary: Some(primary),
            last_primary: Some(primary),
            wal_end,
            end_reason: None,
            shut_down_at: None,
            interrupted_switchover: false,
        };
        let basis = election_basis(reports, proof, absent);
        let what = format!("{primary} was elected primary: {basis}");
        self.note(ClusterEvent::PrimaryElected { member: primary.to_string() }, what);
        Ok(())
    }

    /// Whether the elected member might be missing an acknowledged commit. The former primary's own
    /// report is trusted only in a switchover, because its disk may have lost writes in a crash.
    fn may_lose_commits(&self, election: &ProposedElection<'_>) -> bool {
        let end_of = |node| election.reports.get(&node).copied().flatten();
        let switchover = self.switchover.as_ref().filter(|it| it.kind == SwitchoverKind::Planned);
        let former = switchover.filter(|it| it.from == election.after).and_then(|it| it.former);
        let end = self.elected.shut_down_at.or(former.and_then(end_of));
        let has_all = end.is_some_and(|end| Some(end) <= end_of(election.primary))
            || *election.proof == FencingProof::HandedOver;
        self.has_had_primary() && !self.sync.is_lossless() && !has_all
    }

    /// Checks the three conditions for a safe election. The former primary must be fenced (I1). The
    /// elected member must have every synchronously replicated commit (I3). It must also have at
    /// least as much WAL as any other candidate reported (I4).
    ///
    /// The Raft leader checked all this before proposing the election, but the members or the
    /// synchronous standbys may have changed since. Lease expiry (L4) and replication lag cannot be
    /// rechecked here, because those checks need the leader's clock and earlier reports.
    fn check_evidence(&self, election: &ProposedElection<'_>, rules: Rules) -> Result<(), Refusal> {
        let &ProposedElection { primary, reports, proof, .. } = election;
        if !self.has_had_primary() {
            // Clients cannot connect before the first promotion is recorded, so the cluster has not
            // acknowledged any commit yet.
            return Ok(());
        }
        let Some(Some(position)) = reports.get(&primary) else {
            return refuse(format!("{primary} has not reported its WAL position"));
        };
        if let Some(missing) = missing_evidence(self, primary, reports, proof, rules) {
            return refuse(missing.to_string());
        }
        let more_advanced = reports
            .iter()
            .filter(|(node, _)| self.is_candidate(**node))
            .find(|(_, other)| other.is_some_and(|other| other > *position));
        let ranks_correctly = rules.elect_most_advanced() && rules.rank_by_flush_lsn();
        match more_advanced {
            Some((node, _)) if ranks_correctly => {
                refuse(format!("{node} has more WAL than {primary}"))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Checks that commits will wait for as many standbys as the mode requires (I3). Every
    /// synchronous standby must also be eligible for promotion. Otherwise a commit might be
    /// confirmed only by ineligible standbys, and a failover would lose it.
    fn check_sync(
        &self,
        sync: &SyncStandbys,
        primary: NodeId,
        epoch: Epoch,
        rules: Rules,
    ) -> Result<(), Refusal> {
        if sync.epoch != epoch {
            return refuse(format!(
                "the synchronous standbys belong to epoch {}, not {}",
                sync.epoch.0, epoch.0
            ));
        }
        let allowed = self.least_confirmations(rules)..=self.confirmations();
        if !allowed.contains(&sync.confirmations) {
            return refuse(format!(
                "commits must wait for {} standbys, not {}",
                self.confirmations(),
                sync.confirmations
            ));
        }
        if sync.standbys.contains(&primary) {
            return refuse(format!("{primary} is the primary and cannot be its own standby"));
        }
        if let Some(node) = sync.standbys.iter().find(|node| !self.is_candidate(**node)) {
            return refuse(format!(
                "{node} cannot be a synchronous standby, because it is not eligible for promotion"
            ));
        }
        if sync.standbys.len() < sync.confirmations as usize {
            return refuse("there are too few synchronous standbys to confirm a commit");
        }
        Ok(())
    }

    /// Records the timeline created by the elected primary. Standbys compare their own history with
    /// this record, which ensures that they all follow the same timeline (I2).
    fn promoted(
        &mut self,
        epoch: Epoch,
        system_id: SystemId,
        history: &[TimelineOrigin],
        timelines_max: usize,
    ) -> Result<(), Refusal> {
        let primary = self.require_current_epoch(epoch)?;
        let Some(&origin) = history.last() else {
            return refuse("the timeline history is empty");
        };
        if self.system_id.is_some_and(|known| known != system_id) {
            return refuse(format!(
                "the promoted database has system identifier {}, which does not match the \
                 cluster's",
                system_id.0
            ));
        }
        if origin.epoch != epoch {
            return refuse(format!(
                "timeline {} was created in epoch {}, not in epoch {}",
                origin.timeline.0, origin.epoch.0, epoch.0
            ));
        }
        // A data directory left over from an earlier cluster can contain epochs that this cluster
        // has not reached yet.
        if let Some(later) = history.iter().find(|earlier| earlier.epoch > epoch) {
            return refuse(format!(
                "the timeline history contains timeline {} from epoch {}, which is later than \
                 epoch {}",
                later.timeline.0, later.epoch.0, epoch.0
            ));
        }
        if self.timelines.contains_key(&epoch) {
            return refuse(format!("the promotion in epoch {} is already recorded", epoch.0));
        }
        let is_adopted = self.system_id.is_some() && !self.has_had_primary();
        // Other members may be missing part of an adopted database, so they have to catch up first.
        // This is unnecessary in quorum-sync mode. In that mode, clients are not admitted until the
        // standbys have the data, whether the database was adopted or created by `initdb`.
        if (is_adopted && self.settings.mode == Mode::Async) || self.quorum_sync_after_copy {
            self.joining = self.data_members().collect();
        }
        // Members that are ahead of the new primary are about to be rewound. Lower their recorded
        // positions, so that the rewind is not mistaken for lost writes (L6).
        let common = self.elected.wal_end.unwrap_or_default();
        self.known_wal.values_mut().for_each(|known| *known = common.min(*known));
        self.system_id = Some(system_id);
        let old = history.len().saturating_sub(timelines_max);
        self.timeline_history = history[old..].to_vec();
        self.timelines.insert(epoch, TimelineRecord { primary, origin });
        while self.timelines.len() > timelines_max {
            self.timelines.pop_first();
        }
        let timeline = origin.timeline.0;
        let start_lsn = origin.start_lsn.to_string();
        let what = format!("{primary} was promoted: timeline {timeline} starts at {start_lsn}");
        let member = primary.to_string();
        self.note(ClusterEvent::PrimaryPromoted { member, timeline, start_lsn }, what);
        self.joining.remove(&primary);
        self.finish_switchover(epoch, primary);
        Ok(())
    }

    /// Starts a change of synchronous standbys. The earlier sets are kept until `settle_sync`, so
    /// that an election during the change has to satisfy all of them (I3).
    fn propose_sync(
        &mut self,
        epoch: Epoch,
        version: u64,
        target: &SyncConfig,
        rules: Rules,
    ) -> Result<(), Refusal> {
        let primary = self.require_current_epoch(epoch)?;
        if version != self.sync.version {
            return Err(Refusal::SyncHasChanged);
        }
        let checked = match target {
            SyncConfig::Standbys(set) => self.check_sync(set, primary, epoch, rules),
            SyncConfig::SingleCopy { .. } => self.check_single_copy(target, primary),
        };
        if rules.never_degrade_to_async() {
            checked?;
        }
        if self.sync.target() == Some(target) {
            return refuse("the synchronous standbys are unchanged");
        }
        let single_copy = self.sync.single_copy();
        if !rules.keep_old_sync_set_until_settled() {
            self.sync.configs.clear();
        }
        self.set_sync_target(target.clone());
        self.note_single_copy(single_copy);
        Ok(())
    }

    /// Drops every synchronous set except the target set. The Raft leader proposes this once the
    /// target standbys have received all commits acknowledged under the earlier sets (I3).
    fn settle_sync(&mut self, epoch: Epoch, version: u64) -> Result<(), Refusal> {
        self.require_current_epoch(epoch)?;
        if version != self.sync.version {
            return Err(Refusal::SyncHasChanged);
        }
        if !self.sync.is_joint() {
            return refuse("no change to the synchronous standbys is pending");
        }
        let single_copy = self.sync.single_copy();
        let target = self.sync.configs.pop();
        self.sync.configs = target.into_iter().collect();
        self.note_single_copy(single_copy);
        self.sync.version += 1;
        Ok(())
    }

    /// Drops the recorded sets that future elections no longer need to satisfy (I3). `next` is the
    /// set for the epoch that is about to start.
    ///
    /// * A synchronous set is kept only if a promotion was recorded in its epoch. Without a
    ///   recorded promotion, the set cannot have confirmed any client commits.
    /// * An asynchronous set is kept only if `next` is synchronous. The primary that used the old
    ///   set may have acknowledged commits without any standby, even before its promotion was
    ///   recorded. The standbys in `next` may be missing those commits until the change is settled.
    ///   If `next` is also asynchronous, the old set is redundant, because `next` itself shows that
    ///   standbys may be missing commits.
    /// * A single copy is always kept, because it is recorded only after a promotion.
    fn drop_obsolete_sync_configs(&mut self, next: &SyncStandbys) {
        let timelines = &self.timelines;
        self.sync.configs.retain(|old| match old {
            SyncConfig::Standbys(set) if set.confirmations > 0 => {
                timelines.contains_key(&set.epoch)
            }
            SyncConfig::Standbys(_) => next.confirmations > 0,
            SyncConfig::SingleCopy { .. } => true,
        });
    }

    fn set_sync_target(&mut self, target: SyncConfig) {
        self.sync.configs.retain(|old| *old != target);
        self.sync.configs.push(target);
        self.sync.version += 1;
        self.sync.target_since = self.version + 1; // The version after this command.
    }

    /// Records how much WAL the primary has written, so that a failover can bound its data loss
    /// (I4). The position never moves backward, which makes a delayed command harmless.
    fn note_primary_position(
        &mut self,
        epoch: Epoch,
        position: WalPosition,
    ) -> Result<(), Refusal> {
        if epoch != self.elected.epoch || self.recorded_position >= Some(position) {
            return refuse("a newer WAL position is already recorded");
        }
        self.recorded_position = Some(position);
        Ok(())
    }

    /// Records how much WAL each member has (L6). This command never lowers a recorded position. As
    /// a result, reports from a member that has lost WAL are ignored until it catches up.
    fn note_known_wal(
        &mut self,
        epoch: Epoch,
        known: &BTreeMap<NodeId, WalPosition>,
    ) -> Result<(), Refusal> {
        self.require_current_epoch(epoch)?;
        for (node, position) in known.iter().filter(|(node, _)| self.members.contains_key(node)) {
            let recorded = self.known_wal.entry(*node).or_default();
            *recorded = *position.max(recorded);
        }
        Ok(())
    }

    /// Returns the elected primary if `epoch` is current and has not ended. This is how stale
    /// commands from earlier epochs are refused.
    pub(super) fn require_current_epoch(&self, epoch: Epoch) -> Result<NodeId, Refusal> {
        if epoch != self.elected.epoch {
            return refuse(not_current(epoch, self.elected.epoch));
        }
        self.elected.primary.ok_or_else(|| format!("epoch {} has ended", epoch.0).into())
    }

    /// Whether an operator has accepted data loss for the election that follows `epoch`.
    #[must_use]
    pub fn accepts_data_loss(&self, epoch: Epoch) -> bool {
        self.forced_quorum.as_ref().is_some_and(|forced| forced.epoch == epoch)
            || self.switchover.as_ref().is_some_and(|switchover| {
                switchover.from == epoch
                    && switchover.kind == SwitchoverKind::ManualFailover { accept_data_loss: true }
            })
    }
}

fn not_current(epoch: Epoch, current: Epoch) -> String {
    format!("the current epoch is {}, not {}", current.0, epoch.0)
}
