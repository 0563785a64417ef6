//! Reverts a fault, runs the commands that `status` suggests, and waits for the cluster to become
//! healthy.

use std::time::Duration;

use tokio::time::sleep;

use super::Explorer;
use super::scripts::Context;
use crate::explore::action::Actor;
use crate::explore::status::{self, Promise};
use crate::world::monitor::ReplayTarget;

/// How long the cluster has to heal, and again after each command; as long as in a scenario.
const HEAL_LIMIT: Duration = crate::world::RECOVERY_LIMIT;
/// How long a person would let the cluster try by itself before running a command.
const PATIENCE: Duration = Duration::from_secs(15);
/// More commands than these are no help to a person.
const COMMANDS_MAX: usize = 3;
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const UNDO_INTERVAL: Duration = Duration::from_secs(1);
/// How often a check at the end is tried, because the node does some things in the background.
const CHECK_ATTEMPTS: u32 = 15;

impl Explorer<'_> {
    /// Undoes everything from this index on, and waits until the cluster has healed. Returns what
    /// is still wrong when the time is over.
    pub(super) async fn heal(&mut self, first: usize) -> Option<String> {
        self.note("the fault ends".into());
        self.release(first);
        let (mut since, mut target) = (self.world.now(), ReplayTarget::default());
        loop {
            let not_undone = self.undo(first).await;
            let status = self.status().await;
            let promise = Promise::of(&status);
            let lost_failover = self.record.prelude.could_fail_over && !promise.writes_continue;
            let blocker = (self.world.recovery_blocker(&mut target))
                .or_else(|| (!self.is_writable()).then(|| "clients cannot write".to_owned()))
                .or_else(|| status::troubles_of_members(&status).into_iter().next())
                .or_else(|| lost_failover.then(|| "it could not fail over again".to_owned()));
            let pause = if not_undone.is_some() { UNDO_INTERVAL } else { POLL_INTERVAL };
            let Some(blocker) = blocker.or(not_undone) else {
                self.note("the cluster has healed".into());
                return None;
            };
            let waited = self.world.now() - since;
            if waited > HEAL_LIMIT {
                self.note(format!("giving up; status: {status}"));
                return Some(format!("{blocker} (status: {})", promise.complaints.join("; ")));
            }
            if waited > PATIENCE && !status::is_busy(&status) && self.obey(&promise).await {
                since = self.world.now();
            }
            sleep(pause).await;
        }
    }

    /// Runs the first command that `status` names and that was not run yet. Returns whether there
    /// was one.
    async fn obey(&mut self, promise: &Promise) -> bool {
        let known = &self.record.commands;
        let is_new = |command: &String| !known.contains(command) && !self.advice.contains(command);
        let new = promise.commands().into_iter().find(is_new);
        let Some(command) = new.filter(|_| known.len() < COMMANDS_MAX) else { return false };
        self.note(format!("running `{command}`; status: {}", promise.complaints.join("; ")));
        let context = Context { actor: Actor::Dba, node: self.servers()[0], chance: 0 };
        // Whether it has helped shows in the cluster, not in its exit code.
        let _ = self.run_script(&command, context).await;
        self.record.commands.push(command);
        true
    }

    /// Runs the checks that the actions have for a healed cluster.
    pub(super) async fn check_at_end(&mut self) {
        let mut failed = Vec::new();
        for _ in 0..CHECK_ATTEMPTS {
            failed = self.failed_checks(|action| action.check_at_end.as_ref()).await;
            if failed.is_empty() {
                break;
            }
            sleep(UNDO_INTERVAL).await;
        }
        self.record.failed_checks.extend(failed);
    }
}
