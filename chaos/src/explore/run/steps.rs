//! Applies an action or fault to its target members, verifies the effect, and later reverts the
//! change.

use std::fs;

use harness::lab::DiskSpeed;
use itertools::Itertools;
use pg_replica_protocol::ids::NodeId;
use sim::env::endpoint::Endpoint;
use sim::nemesis::FaultInjector;
use sim::scenario::Process;
use tokio::time::sleep;

use super::Explorer;
use super::copies::boot_copy;
use super::scripts::{Context, Script};
use crate::explore::action::{Action, Effect, Injection, Place};
use crate::explore::plan::Step;
use crate::explore::record::FailedCheck;
use crate::world::host::Host;

/// An action that was done to one member.
pub(super) struct Done<'a> {
    pub(super) name: String,
    action: &'a Action,
    pub(super) context: Context,
    /// What it has left in the background.
    background: Option<Script>,
    is_injected: bool,
    /// The second copy of the member's host, while it runs.
    copy: Option<Host>,
    /// The hosts that stay without power until it is undone.
    stay_off: Vec<NodeId>,
    /// The script that undoes it, until that has succeeded.
    undo: Option<&'a String>,
}

impl<'a> Explorer<'a> {
    /// Does a step to each of its members, and waits for its effect.
    pub(super) async fn do_step(&mut self, step: &Step) -> Result<(), String> {
        let (name, action) = (&step.name, self.catalog.named(&step.name));
        let first = self.done.len();
        let mut members = self.members_at(step.place(action, self.plan.layout), step.chance);
        if let Some(rest) = step.primary_after.and_then(|count| members.get_mut(count..)) {
            rest.rotate_right(rest.len().min(1));
        }
        for node in members.iter().copied() {
            self.note(format!("{name} on {node}: {}", action.what));
            let context = Context { actor: action.actor, node, chance: step.chance };
            action.inject.iter().for_each(|injection| self.inject(*injection, node, true));
            let ran = match &action.run {
                Some(script) => self.run_script(script, context).await.map(Some),
                None => Ok(None),
            };
            let failure = ran.as_ref().err().map(|why| format!("{name} failed on {node}: {why}"));
            self.done.push(Done {
                name: name.clone(),
                action,
                context,
                background: ran.ok().flatten(),
                is_injected: true,
                copy: None,
                stay_off: Vec::new(),
                undo: action.undo.as_ref(),
            });
            failure.map_or(Ok(()), Err)?;
        }
        if let Some(script) = &action.while_off {
            self.reboot(step, &members, script).await?;
        }
        for done in self.done[first..].iter_mut().filter(|_| action.boots_copy) {
            let copy = boot_copy(self.world, done.context.node);
            done.copy = Some(copy.map_err(|error| format!("cannot boot a copy: {error}"))?);
        }
        sleep(action.takes.unwrap_or_default()).await;
        if action.brief {
            self.release(first);
        }
        Ok(())
    }

    /// Takes the power from these members, or from all, runs the script, and lets them boot.
    async fn reboot(
        &mut self,
        step: &Step,
        members: &[NodeId],
        script: &str,
    ) -> Result<(), String> {
        let (action, chance) = (self.catalog.named(&step.name), step.chance);
        let (off, late) = match step.power_failure {
            Some(failure) => (self.world.all_hosts(), self.members_at(failure.late, chance)),
            None => (members.to_vec(), Vec::new()),
        };
        self.note(format!("the power fails on {off:?}; late: {late:?}"));
        self.world.kill_hosts(&off);
        off.iter().for_each(|node| self.world.drop_unsynced_writes(*node));
        let mut ran = Ok(());
        for node in members.iter().copied() {
            let context = Context { actor: action.actor, node, chance };
            ran = ran.and(self.run_script(script, context).await.map(drop));
            if action.may.contains(&Effect::GoBack) {
                self.world.evidence.lock().note_gone_back(node);
            }
        }
        let boot = |node: &NodeId| self.boot(*node);
        off.iter().filter(|node| !late.contains(node)).for_each(boot);
        if let Some(by) = step.power_failure.and_then(|failure| failure.by) {
            sleep(by).await;
            late.iter().for_each(boot);
        } else if let Some(done) = self.done.last_mut() {
            done.stay_off = late;
        }
        ran.map_err(|why| format!("{} failed while the power was off: {why}", step.name))
    }

    /// Starts a host with a new boot ID, by which a node tells a reboot from its own restart.
    fn boot(&self, node: NodeId) {
        self.note(format!("{node} boots"));
        let id = format!("{:x}\n", self.world.now().as_nanos());
        let written = fs::write(self.world.cluster.directory(node).join("boot_id"), id);
        self.world.check(&format!("give {node} a boot ID"), written);
        self.world.start_host(node);
    }

    /// Ends the injections and the background processes of everything from this index on.
    pub(super) fn release(&mut self, first: usize) {
        for index in (first..self.done.len()).rev() {
            let done = &mut self.done[index];
            let (injections, node) = (&done.action.inject, done.context.node);
            let background = done.background.take();
            drop(done.copy.take().map(|mut copy| copy.crash(Process::Host)));
            let stay_off = std::mem::take(&mut done.stay_off);
            if std::mem::take(&mut done.is_injected) {
                injections.iter().for_each(|injection| self.inject(*injection, node, false));
            }
            stay_off.into_iter().for_each(|node| self.boot(node));
            drop(background);
        }
    }

    /// Tries once to undo everything from this index on, the latest first. Returns what is left.
    pub(super) async fn undo(&mut self, first: usize) -> Option<String> {
        let mut left = None;
        for index in (first..self.done.len()).rev() {
            let Done { name, context, undo: Some(script), .. } = &self.done[index] else {
                continue;
            };
            self.note(format!("undoing {name} on {}", context.node));
            match self.run_script(script, *context).await {
                Ok(_) => self.done[index].undo = None,
                Err(why) => left = left.or(Some(format!("{name} cannot be undone: {why}"))),
            }
        }
        left
    }

    /// Runs one of the checks of every action that was possible.
    pub(super) async fn failed_checks(
        &self,
        check_of: fn(&Action) -> Option<&String>,
    ) -> Vec<FailedCheck> {
        let mut failed = Vec::new();
        for Done { name, action, context, .. } in &self.done {
            // Another action may have taken the power from the host, or disabled the member. In a
            // fault, a check may be about just that.
            let stops_primary = self.record.effects.contains(&Effect::FailOver);
            let disables = |other: &Done<'_>| {
                other.name != *name
                    && other.action.may.contains(&Effect::Disable)
                    && (stops_primary || other.context.node == context.node)
            };
            let is_off = self.world.with_host(context.node, |it| it.is_kept_down(Process::Host))
                || self.done.iter().any(disables);
            let is_pointless = |script| is_off && action.check.as_ref() == Some(script);
            if let Some(script) =
                check_of(action).filter(|_| !self.record.impossible.contains(name))
                && !is_pointless(script)
                && let Err(why) = self.run_script(script, *context).await
            {
                let what = format!("after {name} on {}: {why}", context.node);
                failed.push(FailedCheck { is_privileged: action.actor.is_privileged(), what });
            }
        }
        failed
    }

    /// The standbys are in the order that `chance` chooses, and the primary is the last.
    pub(super) fn members_at(&self, place: Place, chance: u64) -> Vec<NodeId> {
        let (servers, primary) = (self.servers(), self.world.primary());
        let standbys = servers.iter().copied().filter(|node| Some(*node) != primary);
        let hosts = self.world.all_hosts().into_iter();
        let requests = standbys.clone().permutations(standbys.clone().count());
        let index = usize::try_from(chance).unwrap_or_default();
        let shuffled = requests.cycle().nth(index).unwrap_or_default();
        match place {
            Place::Primary => primary.into_iter().collect(),
            Place::Standby => standbys.cycle().skip(index).take(1).collect(),
            Place::Follower => {
                standbys.min_by_key(|node| Some(*node) == self.world.leader()).into_iter().collect()
            }
            Place::Standbys => shuffled,
            Place::Servers => shuffled.into_iter().chain(primary).collect(),
            Place::Witness => hosts.filter(|node| !servers.contains(node)).collect(),
        }
    }

    /// Begins or ends an injection.
    fn inject(&self, injection: Injection, node: NodeId, on: bool) {
        let world = &self.world;
        let kill = |process| match on {
            true => _ = world.crash(node, process),
            false => world.restart(node, process),
        };
        let freeze = |process| match on {
            true => _ = world.pause(node, process, false),
            false => world.resume(node, process),
        };
        let speed = if on { DiskSpeed::Stalled } else { DiskSpeed::Normal };
        match injection {
            Injection::HostLost if on => kill(Process::Host),
            Injection::HostLost => self.boot(node),
            Injection::NodeKilled => kill(Process::Node),
            Injection::GuardKilled => kill(Process::Guard),
            Injection::PostgresKilled => kill(Process::Postgres),
            Injection::HostFrozen => freeze(Process::Host),
            Injection::NodeFrozen => freeze(Process::Node),
            Injection::PostgresFrozen => freeze(Process::Postgres),
            Injection::CutOff => self.cut_off(node, on),
            Injection::DataDiskHangs => world.with_disks(node, |it| it.data.set_speed(speed)),
            Injection::DataDiskFull => world.with_disks(node, |it| it.data.set_full(on)),
            Injection::StateDiskHangs => world.with_disks(node, |it| it.store.set_speed(speed)),
            Injection::StateDiskFull => world.with_disks(node, |it| it.store.set_full(on)),
        }
    }

    fn cut_off(&self, node: NodeId, on: bool) {
        let (world, own) = (&self.world, Endpoint::Host(node));
        for other in world.all_hosts().into_iter().map(Endpoint::Host).filter(|it| *it != own) {
            for (from, to) in [(own, other), (other, own)] {
                if on { world.block(from, to, None) } else { world.unblock(from, to, None) }
            }
        }
        world.apply_cuts();
    }
}
