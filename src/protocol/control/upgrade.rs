//! Major version upgrades of PostgreSQL (`docs/tasks/major-upgrade.md`).
//!
//! The primary shuts down and runs `pg_upgrade --link`. Each standby then *relinks*: it fetches the
//! new catalogs and creates hard links to its own table files. At that point each of these members
//! has two data directories. Neither directory receives writes, because no primary can be elected
//! during an upgrade.
//!
//! A single Raft entry determines the outcome.
//! [`Command::CommitUpgrade`](super::Command::CommitUpgrade) selects the new version. If the
//! upgrade ends in any other way, the old version is kept. Each member then deletes the directory
//! that it no longer needs, and a normal election follows. The steps are driven by
//! `ha::coordinator::upgrade` and carried out by each member's agent.

use std::collections::BTreeSet;

use derive_more::Display;
use serde::{Deserialize, Serialize};

use crate::diagnostic;
use crate::diagnostic::Diagnostic;
use crate::ids::{CommandId, NodeId, SystemId, WalPosition};
use crate::postgres::{SyncStandbys, TimelineOrigin};

use super::command::{ClusterRequest, EndReason};
use super::outage::Downtime;
use super::refusal::{Refusal, refuse};
use super::settings::{Settings, SettingsChange};
use super::state::{ControlState, RequestOutcome};

/// The first version in which `pg_upgrade` preserves planner statistics.
const OLDEST_TARGET: u32 = 18;
const PAUSE_MAX_S: u64 = 86_400;
const ARCHIVE_COMMAND: &str = "archive_command";

/// The options for an upgrade request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Display, Serialize, Deserialize)]
#[display("{}upgrade to PostgreSQL {to}", if *check_only { "check the " } else { "" })]
pub struct UpgradePlan {
    /// The new major version.
    pub to: u32,
    /// Whether to run only the pre-upgrade checks.
    pub check_only: bool,
    /// The upgrade is rolled back if the cluster has no primary for this long.
    pub max_pause_seconds: u64,
    /// A standby that keeps its old data directory and takes a base backup instead of relinking.
    pub keep: Option<NodeId>,
    /// Whether to accept losing replication slots that `pg_upgrade` cannot migrate.
    pub lose_slots: bool,
    /// The user's own `archive_command` for the new version.
    pub archive_command: Option<String>,
    /// Whether to trust functions owned by ordinary roles. `pg_upgrade` may run such functions with
    /// superuser privileges.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub trust_functions: bool,
    /// Whether the operator will rebuild the indexes that the new version may read differently.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reindex_later: bool,
}

/// The steps of an upgrade, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display, Serialize, Deserialize)]
pub enum UpgradeStep {
    /// The members run the pre-upgrade checks while the primary keeps accepting writes.
    #[display("step 1 of 4: checking the new version on every member")]
    Checking,
    /// The primary shuts down cleanly, as in a switchover.
    #[display("step 2 of 4: checkpointing and shutting down the primary")]
    Stopping,
    /// The epoch has ended, and the former primary is running `pg_upgrade`.
    #[display("step 3 of 4: running pg_upgrade")]
    Converting {
        /// Where the old version's WAL ends.
        old_end: WalPosition,
    },
    /// The former primary is running the new version as a standby.
    #[display("step 4 of 4: copying the new catalogs to the standbys")]
    Relinking {
        /// The upgraded database's system identifier.
        system_id: SystemId,
        /// Where the upgraded database's WAL ends.
        new_end: WalPosition,
    },
}

/// The upgrade in progress.
#[derive(Clone, Debug, PartialEq, Eq, Display, Serialize, Deserialize)]
#[display("{plan}, {step}")]
pub struct Upgrade {
    /// The ID of the operator's request.
    pub id: CommandId,
    /// The target version and options.
    pub plan: UpgradePlan,
    /// The current step.
    pub step: UpgradeStep,
}

/// The database as it was before an upgrade. A member that missed the upgrade may still have this
/// version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerVersion {
    /// The old system identifier.
    pub system_id: SystemId,
    /// The end of the old WAL. A standby can relink only if it has replayed up to this point.
    pub wal_end: WalPosition,
    /// The standby that keeps its old data directory and must not relink.
    pub keep: Option<NodeId>,
}

impl UpgradePlan {
    /// The default for `max_pause_seconds`. By default, a router waits longer than this for a
    /// primary.
    pub const DEFAULT_PAUSE_S: u64 = 25;

    fn settings_change(&self) -> Option<SettingsChange> {
        let parameters = [(ARCHIVE_COMMAND.into(), Some(self.archive_command.clone()?))].into();
        Some(SettingsChange { parameters, ..SettingsChange::default() })
    }
}

/// The ways in which a settings change can undo `upgrade --archive-command`. The usual cause is a
/// settings file that predates the upgrade.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display)]
pub enum FormerArchive {
    /// The change restores an `archive_command` that was used with an earlier major version.
    #[display(
        "this archive_command was used before the upgrade, and two major versions must not share \
         an archive; use the command that `pg_replica config show` prints"
    )]
    Restored,
    /// The change removes `archive_command`, so each host falls back to the value in its own
    /// configuration files.
    #[display(
        "this change removes the archive_command set by the upgrade; each member would fall back \
         to its local archive_command, which may write to the old version's archive"
    )]
    PossiblyRestored,
}

impl ControlState {
    /// Whether the `next` settings would send WAL to the archive of an earlier major version.
    #[must_use]
    pub fn former_archive_in(&self, next: &Settings) -> Option<FormerArchive> {
        let command = next.parameters.get(ARCHIVE_COMMAND);
        if self.former_archive_commands.is_empty()
            || command == self.settings.parameters.get(ARCHIVE_COMMAND)
            || next.backup.contains_key("repository")
        {
            return None;
        }
        let Some(command) = command else { return Some(FormerArchive::PossiblyRestored) };
        let is_former = self.former_archive_commands.iter().flatten().any(|it| it == command);
        is_former.then_some(FormerArchive::Restored)
    }

    /// Whether `system_id` identifies a pre-upgrade version of the cluster's database.
    #[must_use]
    pub fn is_former_version(&self, system_id: Option<SystemId>) -> bool {
        self.former_versions.iter().any(|former| Some(former.system_id) == system_id)
    }

    /// The recorded timeline history, or nothing between an upgrade and the next promotion, when
    /// that history still describes the former version.
    #[must_use]
    pub fn history_of_current_version(&self) -> &[TimelineOrigin] {
        let recorded = self.timeline_history.last().map(|origin| origin.epoch);
        let upgraded = self.former_versions.last().map(|former| former.wal_end.epoch);
        if recorded > upgraded { &self.timeline_history } else { &[] }
    }

    /// Number of standbys that must be upgraded before the upgrade is committed. This ensures that
    /// standbys are available to confirm the first client transaction, and that the new database
    /// survives the loss of a host.
    #[must_use]
    pub fn standbys_for_upgrade(&self) -> usize {
        let has_standby = self.candidates().any(|it| Some(it) != self.elected.last_primary);
        (self.confirmations() as usize).max(has_standby.into())
    }

    /// Membership and settings are frozen during an upgrade, because a change would invalidate the
    /// pre-upgrade checks.
    pub(super) fn refuse_during_upgrade(&self, request: &ClusterRequest) -> Result<(), Refusal> {
        use ClusterRequest::{AddMember, ChangeMember, Configure, RemoveMember};
        let interferes = matches!(request, ClusterRequest::Upgrade(_) | Configure(_))
            || matches!(request, AddMember { .. } | RemoveMember { .. } | ChangeMember { .. });
        if interferes && self.upgrade.is_some() {
            return refuse("an upgrade is in progress; wait, or run `pg_replica upgrade --cancel`");
        }
        Ok(())
    }

    pub(super) fn begin_upgrade(
        &mut self,
        id: CommandId,
        plan: &UpgradePlan,
    ) -> Result<RequestOutcome, Refusal> {
        if plan.to < OLDEST_TARGET {
            return refuse(format!("the target must be PostgreSQL {OLDEST_TARGET} or newer"));
        }
        if !(1..=PAUSE_MAX_S).contains(&plan.max_pause_seconds) {
            return refuse(format!("the maximum pause must be from 1 to {PAUSE_MAX_S} seconds"));
        }
        if !self.primary_is_promoted() || self.requests.iter().any(|it| !it.has_ended()) {
            return refuse(
                "an election or another request is in progress; try again when it has finished",
            );
        }
        if let Some(node) = self.joining.first() {
            return refuse(format!("{node} is still joining; try again when it has caught up"));
        }
        let is_standby = |node: &NodeId| Some(*node) != self.elected.primary;
        if let Some(keep) = plan.keep {
            if !is_standby(&keep) || !self.keeps_data(keep) || self.is_delayed(keep) {
                return refuse(format!(
                    "cannot use {keep} for --keep, which requires a standby without a replay delay"
                ));
            }
            let others = self.candidates().filter(|it| is_standby(it) && *it != keep).count();
            if others < self.standbys_for_upgrade() {
                return refuse(format!(
                    "cannot keep {keep} on the old version, because that would leave too few \
                     upgraded standbys; add another standby to use --keep"
                ));
            }
        }
        plan.settings_change().map(|change| self.settings.after(&change)).transpose()?;
        // A cascading standby might shut down before it has forwarded the last WAL.
        self.cascades.clear();
        self.upgrade = Some(Upgrade { id, plan: plan.clone(), step: UpgradeStep::Checking });
        Ok(RequestOutcome::Pending)
    }

    /// Whether this member is a delayed standby, which cannot relink.
    #[must_use]
    pub fn is_delayed(&self, node: NodeId) -> bool {
        self.members.get(&node).is_some_and(|member| member.tags.delay_seconds > 0)
    }

    pub(super) fn advance_upgrade(
        &mut self,
        id: CommandId,
        step: UpgradeStep,
        down_ms: u64,
    ) -> Result<(), Refusal> {
        use UpgradeStep::{Checking, Converting, Relinking, Stopping};
        let upgrade = self.upgrade_of(id)?;
        match (upgrade.step, step) {
            (Checking, _) if upgrade.plan.check_only => {
                let what = format!("every member is ready for PostgreSQL {}", upgrade.plan.to);
                self.end_upgrade(RequestOutcome::Done(what));
                return Ok(());
            }
            (Checking, Stopping) | (Converting { .. }, Relinking { .. }) => {}
            (Stopping, Converting { old_end }) => {
                // `end_epoch` aborts any upgrade in progress, so clear the field and restore it
                // below.
                self.upgrade = None;
                self.end_epoch(
                    self.elected.epoch,
                    &EndReason::Operator,
                    Downtime::measured(down_ms),
                )?;
                self.elected.shut_down_at = Some(old_end);
                self.recorded_position = Some(old_end);
            }
            _ => return refuse("the upgrade is not at the expected step"),
        }
        self.upgrade = Some(Upgrade { step, ..upgrade });
        Ok(())
    }

    /// Commits the upgrade after the former primary and `standbys` have been upgraded.
    pub(super) fn commit_upgrade(
        &mut self,
        id: CommandId,
        standbys: &BTreeSet<NodeId>,
    ) -> Result<(), Refusal> {
        let Upgrade { plan, step, .. } = self.upgrade_of(id)?;
        let (UpgradeStep::Relinking { system_id, new_end }, Some(former)) =
            (step, self.version_to_replace())
        else {
            return refuse("the upgrade is not at the expected step");
        };
        // Old and new WAL must not share an archive.
        if let Some(change) = plan.settings_change() {
            let former = self.settings.parameters.get(ARCHIVE_COMMAND).cloned();
            self.configure(&change)?;
            self.former_archive_commands.push(former);
        }
        self.settings.version += 1;
        self.begin_backup_stanza();
        self.former_versions.push(former);
        self.system_id = Some(system_id);
        // WAL positions and timelines of the old database are meaningless in the new one.
        let epoch = self.elected.epoch;
        self.elected.shut_down_at = Some(new_end);
        self.recorded_position = Some(new_end);
        self.known_wal.clear();
        self.timelines.retain(|of, _| *of == epoch);
        // I3: each of these standbys has every commit, so record them as a synchronous set that
        // requires confirmation from all of them.
        let standbys = if self.confirmations() > 0 { standbys.clone() } else { BTreeSet::new() };
        let confirmations = u32::try_from(standbys.len()).unwrap_or(u32::MAX);
        let single_copy = self.sync.single_copy();
        self.sync.configs = vec![SyncStandbys { epoch, confirmations, standbys }.into()];
        self.note_single_copy(single_copy);
        self.sync.version += 1;
        self.end_upgrade(RequestOutcome::Done(format!(
            "the cluster was upgraded to PostgreSQL {}",
            plan.to
        )));
        Ok(())
    }

    /// The database being upgraded; `None` until the primary has shut down.
    #[must_use]
    pub fn version_to_replace(&self) -> Option<FormerVersion> {
        let keep = self.upgrade.as_ref()?.plan.keep;
        Some(FormerVersion {
            system_id: self.system_id?,
            wal_end: self.elected.shut_down_at?,
            keep,
        })
    }

    /// Rolls back to the old version, if an upgrade is in progress.
    pub(super) fn abort_upgrade(&mut self, why: &Diagnostic) {
        self.end_upgrade(RequestOutcome::refused(diagnostic!(
            "the cluster remains on the old version: {}",
            why
        )));
    }

    pub(super) fn cancel_upgrade(&mut self) -> Result<RequestOutcome, Refusal> {
        self.upgrade.as_ref().ok_or("no upgrade is in progress")?;
        self.abort_upgrade(&"an operator canceled the upgrade".into());
        Ok(RequestOutcome::Done(
            "the upgrade was canceled, and the cluster remains on the old version".into(),
        ))
    }

    fn end_upgrade(&mut self, outcome: RequestOutcome) {
        if let Some(upgrade) = self.upgrade.take() {
            self.record_outcome(upgrade.id, outcome);
        }
    }

    pub(super) fn upgrade_of(&self, id: CommandId) -> Result<Upgrade, Refusal> {
        self.upgrade.clone().filter(|it| it.id == id).ok_or(Refusal::NotInProgress(id))
    }
}
