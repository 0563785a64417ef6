//! The Raft leader's part in a major upgrade (`control::upgrade`): advancing the steps and
//! enforcing the timeouts.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::control::{Command, Upgrade, UpgradeStep};
use crate::diagnostic;
use crate::diagnostic::{Diagnostic, ToDiagnostic};
use crate::ids::{Moment, NodeId};
use crate::postgres::Process;

use super::Coordinator;
use crate::ha::report::{Report, report_limit};

/// How long the pre-upgrade checks and the primary's checkpoint may take. The primary keeps
/// accepting writes during this time.
const PREPARATION_LIMIT: Duration = Duration::from_mins(30);
/// How long a standby may take to switch from its cascading upstream to the primary.
const CONNECT_LIMIT: Duration = Duration::from_secs(5);

impl Coordinator {
    /// Advances, commits or aborts the upgrade; `None` while the current step is still running.
    pub(super) fn next_upgrade_step(&self, now: Moment) -> Option<Command> {
        let upgrade = self.control.upgrade.as_ref()?;
        let abort = |why| Command::AbortUpgrade { id: upgrade.id, why };
        self.advance(upgrade, now).or_else(|| self.why_abort(upgrade, now).map(abort))
    }

    fn advance(&self, upgrade: &Upgrade, now: Moment) -> Option<Command> {
        let control = &self.control;
        let id = upgrade.id;
        let report_of = |node| self.recent_report(node, now);
        let primary = report_of(control.elected.last_primary?)?;
        let runs = |it: &Report| it.process == Process::Up && it.position.is_some();
        let to = |step| Command::AdvanceUpgrade { id, step, down_ms: 0 };
        match upgrade.step {
            UpgradeStep::Checking => {
                let has_passed =
                    |it| report_of(it).is_some_and(|it| it.checked_upgrade == Some(id));
                let is_ready = control.data_members().all(has_passed) && self.absent(now).is_none();
                // A check-only run stops here, so its log entry must not announce a shutdown.
                let next =
                    if upgrade.plan.check_only { upgrade.step } else { UpgradeStep::Stopping };
                is_ready.then(|| to(next))
            }
            // The primary proposes the next step itself once it has shut down.
            UpgradeStep::Stopping => None,
            UpgradeStep::Converting { old_end } => {
                let system_id = primary.system_id.filter(|it| Some(*it) != control.system_id)?;
                let new_end = primary.position.filter(|it| it.epoch == old_end.epoch)?;
                runs(primary).then(|| to(UpgradeStep::Relinking { system_id, new_end }))
            }
            UpgradeStep::Relinking { system_id, .. } => {
                let is_upgraded = |node: &NodeId| {
                    report_of(*node).is_some_and(|it| runs(it) && it.system_id == Some(system_id))
                };
                let standbys: BTreeSet<_> = control
                    .candidates()
                    .filter(|it| *it != primary.node && is_upgraded(it))
                    .collect();
                let are_enough = standbys.len() >= control.standbys_for_upgrade()
                    || !self.rules.upgrade_standbys_first();
                let is_kept = upgrade.plan.keep.is_none_or(|keep| {
                    report_of(keep).is_some_and(|it| it.position == control.elected.shut_down_at)
                });
                (is_upgraded(&primary.node) && are_enough && is_kept)
                    .then_some(Command::CommitUpgrade { id, standbys })
            }
        }
    }

    fn why_abort(&self, upgrade: &Upgrade, now: Moment) -> Option<Diagnostic> {
        let Some((paused_at, _)) = self.electing_since else {
            let lasts = now.since(self.upgrade_since?);
            let should_be_connected =
                upgrade.step == UpgradeStep::Checking && lasts > CONNECT_LIMIT;
            if should_be_connected && let Some(node) = self.absent(now) {
                return Some(diagnostic!(
                    "{} is down or is not streaming; repair or remove it first",
                    node
                ));
            }
            return (lasts > PREPARATION_LIMIT).then(|| {
                diagnostic!("the upgrade timed out at {}", Diagnostic::public(upgrade.step))
            });
        };
        let former = self.control.elected.last_primary?;
        if now.since(self.last_heard(former)) > report_limit(&self.control.settings.timing) * 2 {
            return Some(diagnostic!("{} stopped responding", former));
        }
        let limit = upgrade.plan.max_pause_seconds;
        let blocker = |it: &Report| it.blocker().map(ToDiagnostic::to_diagnostic);
        (now.since(paused_at) > Duration::from_secs(limit)).then(|| {
            let next = self.recent_reports(now).find_map(blocker);
            let next = next.unwrap_or("try a longer --max-pause".into());
            diagnostic!(
                "the maximum pause of {} s was exceeded at {}; {}",
                limit,
                Diagnostic::public(upgrade.step),
                next
            )
        })
    }

    /// Finds a member that is down or would miss the primary's final WAL records at shutdown.
    fn absent(&self, now: Moment) -> Option<NodeId> {
        let control = &self.control;
        let primary = control.elected.primary?;
        let is_there = |it: &Report| {
            let needs_no_wal = it.node == primary || control.is_delayed(it.node);
            !control.keeps_data(it.node)
                || (needs_no_wal && it.process == Process::Up)
                || it.receiver_from(primary, control.elected.epoch).is_some()
        };
        control
            .members
            .keys()
            .copied()
            .find(|it| !self.recent_report(*it, now).is_some_and(is_there))
    }
}
