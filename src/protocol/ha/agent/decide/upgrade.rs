//! A member's steps in a major upgrade (`control::upgrade`). Each step is derived from the control
//! state and the two data directories, so the node can safely crash at any point.
//!
//! The old and new directories share their relation files through hard links, so writing to one
//! corrupts the other. While a member has both directories, it neither takes part in elections nor
//! connects to an upstream.

use std::time::Duration;

use crate::control::{Command, FormerVersion, Upgrade, UpgradeStep};
use crate::diagnostic;
use crate::diagnostic::Diagnostic;
use crate::ids::{CommandId, SystemId};
use crate::postgres::{Process, SecondDirectory, StopMode, Unusable, UpgradeWork};

use super::reconcile::{NextStep, OBSERVE_LATER, OBSERVE_SOON, START_DETACHED, Situation};
use super::standby::upstream;
use super::stop::StopReason;
use crate::ha::action::Operation;
use crate::ha::agent::Agent;
use crate::ha::context::Context;
use crate::ha::event::MemberRequest;

fn run(work: UpgradeWork) -> NextStep {
    NextStep::Run(Operation::Upgrade(work))
}

impl Situation<'_> {
    /// Upgrade steps take priority over the normal steps for the member's role.
    pub(super) fn step_for_upgrade(&self) -> Option<NextStep> {
        let Self { agent, cx, seen } = *self;
        let pausing = if cx.control.has_no_primary() { cx.control.upgrade.as_ref() } else { None };
        if seen.second_directory == Some(SecondDirectory::Old) {
            let is_undecided = pausing.is_some() && agent.newest_epoch() == Some(cx.epoch());
            return if is_undecided { Some(self.show_new_version()) } else { self.keep_one() };
        }
        if let Some(upgrade) = pausing
            && cx.control.elected.last_primary == Some(cx.me)
        {
            return Some(self.convert(upgrade));
        }
        if seen.unusable == Some(Unusable::InUpgrade) {
            return Some(run(UpgradeWork::KeepOld));
        }
        match pausing.map(|upgrade| upgrade.step) {
            Some(UpgradeStep::Relinking { system_id, .. }) => {
                self.relink(cx.control.version_to_replace()?, system_id)
            }
            // Run a restartpoint now to shorten the upcoming shutdown. Clients can keep reading
            // while it runs.
            Some(_) if seen.process == Process::Up && agent.checkpoint_since.is_none() => {
                Some(NextStep::Run(Operation::Checkpoint))
            }
            Some(_) => None,
            None if cx.is_elected() || !agent.has_former_version(cx) => None,
            None => {
                let late = self.relink(*cx.control.former_versions.last()?, cx.control.system_id?);
                late.or_else(|| (!cx.control.primary_is_promoted()).then(|| self.during_election()))
            }
        }
    }

    /// Runs the pre-upgrade check or removes a leftover directory. Both tasks wait until the agent
    /// is idle.
    pub(super) fn check_or_clean_up(&self) -> Option<NextStep> {
        let Self { cx, seen, .. } = *self;
        let second = seen.second_directory.as_ref();
        let Some(Upgrade { id, plan, step }) = &cx.control.upgrade else {
            let is_left_over = second.is_some_and(|it| *it != SecondDirectory::Old);
            return is_left_over.then(|| run(UpgradeWork::KeepOld));
        };
        match second {
            _ if *step != UpgradeStep::Checking || seen.process != Process::Up => None,
            Some(SecondDirectory::Empty(of, result)) if of == id => {
                Some(self.abort(*id, result.as_ref()?.as_ref().err()?))
            }
            _ => {
                let copies = plan.keep == Some(cx.me) || cx.control.is_delayed(cx.me);
                Some(run(UpgradeWork::Check { id: *id, plan: plan.clone(), copies }))
            }
        }
    }

    /// `pg_upgrade` writes WAL past the recorded end position, so it cannot be retried.
    fn convert(&self, upgrade: &Upgrade) -> NextStep {
        let Self { agent, cx, seen } = *self;
        let is_untouched =
            seen.process.is_down() && seen.position() == cx.control.elected.shut_down_at;
        if is_untouched && agent.checked_upgrade() == Some(upgrade.id) {
            return run(UpgradeWork::Convert {
                cluster: cx.control.id,
                plan: upgrade.plan.clone(),
                needs_standbys: cx.control.standbys_for_upgrade() > 0,
            });
        }
        self.abort(upgrade.id, agent.problem.as_ref().unwrap_or(&"pg_replica has restarted".into()))
    }

    /// I3: a standby's relation files match the primary's only if the standby has replayed the
    /// shutdown checkpoint. Returns `None` if this standby needs a base backup instead.
    fn relink(&self, old: FormerVersion, new: SystemId) -> Option<NextStep> {
        let Self { agent, cx, seen } = *self;
        let wants_copy = old.keep == Some(cx.me)
            || agent.directory.cannot_relink == Some(new)
            || agent.directory.needs_base_backup(cx.now)
            || agent.is_requested(MemberRequest::Reinitialize);
        let is_sound = seen.system_id == Some(old.system_id) && seen.is_usable() && seen.complete;
        if wants_copy || !is_sound {
            return None;
        }
        let source = cx.control.elected.last_primary.filter(|it| *it != cx.me)?;
        let has_replayed =
            seen.replay_position() == Some(old.wal_end) || !cx.rules.relink_only_with_checkpoint();
        let is_missing_wal = seen.position().is_some_and(|own| own != old.wal_end);
        Some(match seen.process {
            Process::Up if has_replayed => NextStep::ShutDown(StopReason::Upgrade),
            Process::Up if is_missing_wal || cx.control.is_delayed(cx.me) => return None,
            Process::Up if seen.replay_hold.is_some() => NextStep::Run(Operation::ReleaseReplay),
            Process::Up => OBSERVE_SOON,
            Process::Down { clean: true } => run(UpgradeWork::Relink(upstream(source, cx)?, new)),
            Process::Down { clean: false } => START_DETACHED,
            Process::Starting | Process::Stopping | Process::Hung => OBSERVE_LATER,
        })
    }

    /// The Raft leader needs to see the new version running. A standby with no upstream modifies no
    /// tables, so a rollback is still possible.
    fn show_new_version(&self) -> NextStep {
        match self.seen.position() {
            _ if self.seen.process.is_down() => START_DETACHED,
            None => OBSERVE_SOON,
            Some(_) => NextStep::Nothing,
        }
    }

    /// Deletes one of the two directories after the upgrade has completed or been aborted.
    fn keep_one(&self) -> Option<NextStep> {
        let Self { agent, cx, seen } = *self;
        if seen.system_id == cx.control.system_id {
            // Apply the parameters first, because the new version must not write anything to the
            // old WAL archive. That includes timeline history files.
            let step = self.maintenance().unwrap_or(run(UpgradeWork::KeepNew));
            return cx.rules.use_one_linked_directory().then_some(step);
        }
        Some(match seen.process {
            // A stale control state might not yet include the decision to keep the new version.
            _ if !agent.leader.is_current(cx) && cx.rules.use_one_linked_directory() => {
                NextStep::ConfirmControlState
            }
            Process::Down { .. } => run(UpgradeWork::KeepOld),
            Process::Up | Process::Starting => NextStep::ShutDown(StopReason::Upgrade),
            Process::Stopping | Process::Hung => OBSERVE_LATER,
        })
    }

    fn abort(&self, id: CommandId, why: &Diagnostic) -> NextStep {
        NextStep::Propose(Command::AbortUpgrade { id, why: diagnostic!("{}: {}", self.cx.me, why) })
    }
}

impl Agent {
    /// Returns the upgrade request's ID if this member has passed the pre-upgrade check.
    pub(crate) fn checked_upgrade(&self) -> Option<CommandId> {
        let second = self.postgres.last()?.second_directory.as_ref()?;
        if let SecondDirectory::Empty(id, Some(Ok(()))) = second { Some(*id) } else { None }
    }

    /// L3: whether an upgrade could still swap the data directory. If so, the member's WAL position
    /// is not final.
    pub(crate) fn is_between_versions(&self, cx: &Context) -> bool {
        let has_both = self.postgres.last().is_some_and(|seen| {
            seen.second_directory == Some(SecondDirectory::Old)
                || seen.unusable == Some(Unusable::InUpgrade)
        });
        cx.control.upgrade.is_some() || (has_both && cx.rules.use_one_linked_directory())
    }

    /// Whether this data directory is still on the old major version after an upgrade.
    pub(crate) fn has_former_version(&self, cx: &Context) -> bool {
        cx.control.is_former_version(self.postgres.last().and_then(|seen| seen.system_id))
            && cx.rules.discount_former_version()
    }

    /// Extends a timeout while the primary is shutting down for an upgrade. The shutdown waits for
    /// the archiver, because this is the last chance to archive the old version's WAL.
    pub(super) fn extend_for_upgrade(&self, limit: Duration, cx: &Context) -> Duration {
        let shuts_down =
            self.operation() == Some(&Operation::Stop(StopMode::Fast)) && cx.is_elected();
        match &cx.control.upgrade {
            Some(upgrade) if shuts_down && upgrade.step == UpgradeStep::Stopping => {
                limit.max(Duration::from_secs(upgrade.plan.max_pause_seconds))
            }
            _ => limit,
        }
    }

    /// Whether the running operation is building a database that the cluster will never use.
    pub(super) fn works_for_aborted_upgrade(&self, cx: &Context) -> bool {
        let is_of_use = match self.operation() {
            Some(Operation::Upgrade(UpgradeWork::Convert { .. })) => false,
            Some(Operation::Upgrade(UpgradeWork::Relink(_, new))) => {
                cx.control.system_id == Some(*new)
            }
            _ => true,
        };
        !is_of_use && cx.control.upgrade.is_none()
    }
}
