//! Does an action or a fault to its members, checks it, and undoes it.

use pg_replica_protocol::ids::NodeId;
use sim::env::endpoint::Endpoint;
use sim::nemesis::FaultInjector;
use sim::scenario::Process;
use tokio::time::sleep;

use super::Explorer;
use super::scripts::{Context, Script};
use crate::explore::action::{Action, Injection, Place};
use crate::explore::plan::Step;
use crate::explore::record::FailedCheck;
use crate::lab::DiskSpeed;

/// An action that was done to one member.
pub(super) struct Done<'a> {
    pub(super) name: String,
    pub(super) action: &'a Action,
    pub(super) context: Context,
    /// What it has left in the background.
    background: Option<Script>,
    is_injected: bool,
    /// Why it is not undone yet; `None` once it is.
    pub(super) not_undone: Option<String>,
}

impl<'a> Explorer<'a> {
    /// Does a step to each of its members, and waits for its effect.
    pub(super) async fn do_step(&mut self, step: &Step) -> Result<(), String> {
        let (name, action) = (&step.name, self.catalog.named(&step.name));
        let first = self.done.len();
        for node in self.members_at(step.on.unwrap_or(action.places()[0]), step.chance) {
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
                not_undone: action.undo.as_ref().map(|_| "it was not tried yet".to_owned()),
            });
            failure.map_or(Ok(()), Err)?;
        }
        sleep(action.takes.unwrap_or_default()).await;
        if action.brief {
            self.release(first);
        }
        Ok(())
    }

    /// Ends the injections and the background processes of everything from this index on.
    pub(super) fn release(&mut self, first: usize) {
        for index in (first..self.done.len()).rev() {
            let done = &mut self.done[index];
            let (injections, node) = (&done.action.inject, done.context.node);
            let background = done.background.take();
            if std::mem::take(&mut done.is_injected) {
                injections.iter().for_each(|injection| self.inject(*injection, node, false));
            }
            drop(background);
        }
    }

    /// Tries once to undo everything from this index on, the latest first. Returns what is left.
    pub(super) async fn undo(&mut self, first: usize) -> Option<String> {
        let mut left = None;
        for index in (first..self.done.len()).rev() {
            let Done { name, action, context, not_undone, .. } = &self.done[index];
            let Some(script) = action.undo.as_ref().filter(|_| not_undone.is_some()) else {
                continue;
            };
            self.note(format!("undoing {name} on {}", context.node));
            let failure = self.run_script(script, *context).await.err();
            left = left.or(failure.as_ref().map(|why| format!("{name} cannot be undone: {why}")));
            self.done[index].not_undone = failure;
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
            if let Some(script) = check_of(action).filter(|_| !self.impossible.contains(name))
                && let Err(why) = self.run_script(script, *context).await
            {
                let what = format!("after {name} on {}: {why}", context.node);
                failed.push(FailedCheck { is_privileged: action.actor.is_privileged(), what });
            }
        }
        failed
    }

    fn members_at(&self, place: Place, chance: u64) -> Vec<NodeId> {
        let (servers, primary) = (self.servers(), self.world.primary());
        let standbys = servers.iter().copied().filter(|node| Some(*node) != primary);
        let hosts = self.world.all_hosts().into_iter();
        match place {
            Place::Primary => primary.into_iter().collect(),
            Place::Standby => {
                standbys.cycle().skip(usize::try_from(chance).unwrap_or_default()).take(1).collect()
            }
            Place::Standbys => standbys.collect(),
            Place::Servers => servers.clone(),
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
            Injection::HostLost => kill(Process::Host),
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
