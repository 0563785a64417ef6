//! Executes a plan by injecting and clearing its faults on schedule.
//!
//! The nemesis decides when a fault occurs and which members it affects. Each world implements the
//! faults themselves, such as crashing a host or cutting a link, through [`FaultInjector`]. If
//! overlapping faults affect the same component, that component stays broken until all of them have
//! cleared.

mod cuts;
mod lasting;
pub mod operator;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::time::Duration;

use pg_replica_protocol::ids::NodeId;

use crate::env::endpoint::Endpoint;
use crate::env::fabric::{FirewallRule, LinkFault, Port};
use crate::scenario::{
    Answer, ClusterRequest, DiskFlaw, Fault, LinkFlaw, Links, Plan, PlanEvent, PostgresFlaw,
    Process, Roles, Shape, SocketFlaw, Target, write_duration,
};

use cuts::{Choices, Directions};
use lasting::Outsiders;

/// The faults that a world can inject. Every method takes effect at once and does not wait, except
/// for `sleep_until`.
pub trait FaultInjector {
    /// Waits until this time of the world's true time.
    fn sleep_until(&self, at: Duration) -> impl Future<Output = ()> + Send;
    /// The current roles of the members. Destroyed hosts have none.
    fn roles(&self) -> Roles;
    /// A random number below `n`. Each event has a random stream of its own, so events do not
    /// influence each other.
    fn draw(&self, event: usize, n: usize) -> usize;
    /// Whether this host has a PostgreSQL server.
    fn keeps_data(&self, node: NodeId) -> bool;
    /// All existing hosts, in order.
    fn hosts(&self) -> Vec<NodeId>;
    /// All clients, in order.
    fn clients(&self) -> Vec<u32>;
    /// Blocks one direction. Several blocks of one direction are counted.
    fn block(&self, from: Endpoint, to: Endpoint, port: Option<Port>);
    /// Ends one block.
    fn unblock(&self, from: Endpoint, to: Endpoint, port: Option<Port>);
    /// Adds or removes a firewall rule. Equal rules are counted.
    fn set_firewall(&self, rule: FirewallRule, on: bool);
    /// Permanently drops all data on the existing connections, in one direction.
    fn forget_connections(&self, from: Endpoint, to: Endpoint, port: Option<Port>);
    /// Stops or resumes reading the node's standard error.
    fn set_log_stall(&self, node: NodeId, on: bool);
    /// Disturbs one direction, and replaces its previous disturbance.
    fn set_link(&self, from: Endpoint, to: Endpoint, fault: LinkFault);
    /// Ends the disturbance of one direction.
    fn clear_link(&self, from: Endpoint, to: Endpoint);
    /// Kills a process, or with `Host` all of them. Returns `false` if it was not running.
    fn crash(&self, node: NodeId, process: Process) -> bool;
    /// Cuts the power of a host.
    fn power_loss(&self, node: NodeId);
    /// Takes a snapshot of the disks of every host, for this event.
    fn take_snapshots(&self, _event: usize) {}
    /// Puts the data directory of a host back to this event's snapshot, or with `whole_host` all of
    /// its disks. Returns `false` and does nothing if there is no snapshot of a usable directory,
    /// or if another member has lost its own.
    fn restore(&self, _event: usize, _node: NodeId, _whole_host: bool, _from_backup: bool) -> bool {
        false
    }
    /// Boots a clone of a host under another address. Returns the number of the new host.
    fn copy_host(&self, _node: NodeId) -> Option<NodeId> {
        None
    }
    /// Installs the next release of pg_replica, or the present one, and restarts a running node.
    /// Returns `false` if the host had it already.
    fn install(&self, _node: NodeId, _next: bool) -> bool {
        false
    }
    /// Switches such a copy off.
    fn end_copy(&self, _copy: NodeId) {}
    /// Starts a killed process, or with `Host` everything that a host starts when it boots. Never
    /// called for `Postgres`, which the node starts.
    fn restart(&self, node: NodeId, process: Process);
    /// Freezes a process, or with `Host` the host. Several freezes are counted. Returns `false` if
    /// it was not running.
    fn pause(&self, node: NodeId, process: Process, with_clock: bool) -> bool;
    /// Ends one freeze.
    fn resume(&self, node: NodeId, process: Process);
    /// Destroys a host with its disk. Returns `false` and does nothing if too few voters or
    /// copies of the data would be left for the guarantee to hold.
    fn destroy(&self, node: NodeId) -> bool;
    /// Starts an empty host `new`, which the operator adds to the cluster before removing `old`. If
    /// both are the same number, the host returns with an empty disk and the operator does nothing.
    fn replace(&self, old: NodeId, new: NodeId);
    /// Sets the rate of a monotonic clock. 0 is true time.
    fn set_clock_rate(&self, node: NodeId, ppm: i64);
    /// Changes a wall clock.
    fn jump_clock(&self, node: NodeId, by_ms: i64);
    fn set_disk(&self, node: NodeId, flaws: &DiskFlaws);
    /// Switches a fault of PostgreSQL on or off. One that happens once is only switched
    /// on. Returns `false` if it had no effect.
    fn set_postgres(&self, node: NodeId, flaw: PostgresFlaw, on: bool) -> bool;
    /// Switches a fault of a node's connections on or off. Returns `false` if it had no effect.
    fn set_sockets(&self, node: NodeId, flaw: SocketFlaw, on: bool) -> bool;
    /// Sends a request in a task of its own. All its targets are of the kind `Target::Node`.
    fn request(&self, request: ClusterRequest, answer: Answer, times: u32, name: Option<u32>);
    /// Adds a line to the trace.
    fn note(&self, line: String);
    /// Called when an event takes effect, with the members and the network directions that it hits.
    fn struck(&self, _event: usize, _nodes: &[NodeId], _ways: &[(Endpoint, Endpoint)]) {}
    /// Called when the core has been chosen, and the faults inside it have healed.
    fn core_chosen(&self, _core: BTreeSet<NodeId>) {}
    /// Called when an event has ended.
    fn over(&self, _event: usize) {}
    /// Called for an event that had no effect on any member.
    fn missed(&self, what: String);
    /// From now on, partitions separate exactly these clients from a majority of the hosts, while
    /// other clients still reach one.
    fn cut_off(&self, clients: BTreeSet<u32>);
    fn heal_everything(&self);
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskFlaws {
    /// How long every write and sync takes.
    pub slow: Option<Duration>,
    /// Writes and syncs wait until the fault ends.
    pub stalled: bool,
    pub full: bool,
    /// Bits have flipped.
    pub flipped: bool,
    pub failing_writes: bool,
    pub failing_syncs: bool,
}

/// Executes the plan, whose times count from `began`, and heals all faults at its end.
pub async fn run(plan: &Plan, began: Duration, machines: &impl FaultInjector) {
    run_until(plan, began, machines, machines.sleep_until(began + plan.duration)).await;
}

/// The same, but the plan ends with `end`, which is first polled after the plan's last step.
pub async fn run_until(
    plan: &Plan,
    began: Duration,
    machines: &impl FaultInjector,
    end: impl Future<Output = ()>,
) {
    let mut nemesis = Nemesis::new(plan, machines);
    nemesis.set_distances();
    for (at, step) in steps(plan) {
        machines.sleep_until(began + at).await;
        match step {
            Step::Snapshot(index) => machines.take_snapshots(index),
            Step::Apply(index) => nemesis.apply(index, &plan.events[index].fault),
            Step::Heal(index) if nemesis.is_lasting(index) => {}
            Step::Heal(index) => nemesis.heal(index),
            Step::ChooseCore(without) => nemesis.choose_core(without),
        }
        nemesis.report_cut_off_clients();
    }
    end.await;
    nemesis.heal_all();
    nemesis.report_cut_off_clients();
    nemesis.report_events_without_effect();
    let asked = |event: &PlanEvent| {
        matches!(event.fault, Fault::Request { request: ClusterRequest::Pause, .. })
    };
    if plan.events.iter().any(asked) {
        // The cluster would not heal while automatic failover is paused.
        machines.request(ClusterRequest::Resume, Answer::Any, 1, None);
    }
}

/// A step of the plan. The numbers are the indexes of events.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    Snapshot(usize),
    Heal(usize),
    ChooseCore(Target),
    Apply(usize),
}

/// How to undo one effect of an event.
#[derive(Clone, Debug)]
enum Undo {
    Unblock(Endpoint, Endpoint, Option<Port>),
    Firewall(FirewallRule),
    LogStall(NodeId),
    Link(Endpoint, Endpoint),
    Restart(NodeId, Process),
    Resume(NodeId, Process),
    ClockRate(NodeId),
    Disk(NodeId),
    Postgres(NodeId, PostgresFlaw),
    Sockets(NodeId, SocketFlaw),
    Replace(NodeId, NodeId),
    Copy(NodeId),
}

struct Nemesis<'a, M> {
    plan: &'a Plan,
    machines: &'a M,
    undo: BTreeMap<usize, Vec<Undo>>,
    /// The events that had an effect.
    effective: BTreeSet<usize>,
    destroyed: BTreeSet<NodeId>,
    down: BTreeMap<(NodeId, Process), u32>,
    links: BTreeMap<(Endpoint, Endpoint), Vec<(usize, LinkFlaw)>>,
    rates: BTreeMap<NodeId, Vec<(usize, i64)>>,
    disks: BTreeMap<NodeId, Vec<(usize, DiskFlaw)>>,
    flaws: BTreeMap<(NodeId, PostgresFlaw), u32>,
    socket_flaws: BTreeMap<(NodeId, SocketFlaw), u32>,
    log_stalls: BTreeMap<NodeId, u32>,
    /// `None` until the core has been chosen.
    outsiders: Option<Outsiders>,
}

/// All steps in order of time. At equal times healing comes first, so that it does not end a fault
/// that begins at the same time.
fn steps(plan: &Plan) -> Vec<(Duration, Step)> {
    let mut steps = Vec::new();
    for (index, event) in plan.events.iter().enumerate() {
        let end = event.lasts.map(|lasts| event.at + lasts);
        if let (Fault::CrashLoop { period, .. }, Some(end)) = (&event.fault, end) {
            let mut at = event.at;
            while at < end {
                steps.push((at, Step::Apply(index)));
                steps.push((at + *period / 2, Step::Heal(index)));
                at += *period;
            }
            continue;
        }
        if let Fault::Older { by, .. } = event.fault {
            steps.push((event.at.saturating_sub(by), Step::Snapshot(index)));
        }
        steps.push((event.at, Step::Apply(index)));
        if let Some(end) = end {
            steps.push((end, Step::Heal(index)));
        }
    }
    steps.extend(plan.core.map(|core| (core.at, Step::ChooseCore(core.without))));
    steps.sort();
    steps
}

impl<'a, M: FaultInjector> Nemesis<'a, M> {
    fn new(plan: &'a Plan, machines: &'a M) -> Self {
        Self {
            plan,
            machines,
            undo: BTreeMap::new(),
            effective: BTreeSet::new(),
            destroyed: BTreeSet::new(),
            down: BTreeMap::new(),
            links: BTreeMap::new(),
            rates: BTreeMap::new(),
            disks: BTreeMap::new(),
            flaws: BTreeMap::new(),
            socket_flaws: BTreeMap::new(),
            log_stalls: BTreeMap::new(),
            outsiders: None,
        }
    }

    /// The members that an event's target means now.
    fn members_of(&self, event: usize, target: Target) -> Vec<NodeId> {
        let mut roles = self.machines.roles();
        roles.outsiders = self.outsiders.iter().flat_map(Outsiders::members).collect();
        target.resolve(&roles, &mut |n| self.machines.draw(event, n))
    }

    /// The same, without the members whose hosts do not exist.
    fn resolve(&self, event: usize, target: Target) -> Vec<NodeId> {
        let mut nodes = self.members_of(event, target);
        let hosts = self.machines.hosts();
        nodes.retain(|node| hosts.contains(node) && !self.destroyed.contains(node));
        nodes
    }

    fn apply(&mut self, index: usize, fault: &Fault) {
        let (hit, undo) = match fault {
            Fault::Partition { shape, ports } => self.partition(index, shape, cuts::port(*ports)),
            Fault::Firewall { from, to, ports, refuses } => {
                let (directions, all_found) = self.directions(index, |choices| {
                    cuts::firewall(*from, *to, choices, self.machines)
                });
                let port = cuts::port(*ports);
                let rules = directions.iter().map(|&(from, to)| FirewallRule {
                    from,
                    to,
                    port,
                    refuses: *refuses,
                });
                rules.clone().for_each(|rule| self.machines.set_firewall(rule, true));
                self.machines.struck(index, &[], &directions);
                (all_found, rules.map(Undo::Firewall).collect())
            }
            Fault::HalfOpen { target, ports } => {
                let (directions, all_found) = self.directions(index, |choices| {
                    cuts::links(Links::Of(*target), choices, self.machines)
                });
                for (from, to) in &directions {
                    self.machines.forget_connections(*from, *to, cuts::port(*ports));
                }
                self.machines.struck(index, &[], &directions);
                (all_found, Vec::new())
            }
            Fault::Link { links, flaw } => {
                let (directions, all_found) =
                    self.directions(index, |choices| cuts::links(*links, choices, self.machines));
                for way in &directions {
                    self.links.entry(*way).or_default().push((index, *flaw));
                    self.update_link(*way);
                }
                self.machines.struck(index, &[], &directions);
                (all_found, directions.into_iter().map(|(from, to)| Undo::Link(from, to)).collect())
            }
            Fault::Request { request, answer, times, name } => {
                (self.request(index, request, *answer, *times, *name), Vec::new())
            }
            Fault::Crash { target, .. }
            | Fault::CrashLoop { target, .. }
            | Fault::Freeze { target, .. }
            | Fault::PowerLoss { target }
            | Fault::HostCopy { target }
            | Fault::LogStall { target }
            | Fault::Older { target, .. }
            | Fault::ReplaceHost { target, .. }
            | Fault::ClockRate { target, .. }
            | Fault::ClockJump { target, .. }
            | Fault::Install { target, .. }
            | Fault::Disk { target, .. }
            | Fault::Sockets { target, .. }
            | Fault::Postgres { target, .. } => self.apply_to_all(index, fault, *target),
        };
        if hit {
            self.effective.insert(index);
        }
        if matches!(
            fault,
            Fault::Partition { .. }
                | Fault::Firewall { .. }
                | Fault::HalfOpen { .. }
                | Fault::Link { .. }
        ) {
            self.machines.note(format!("{fault}"));
        }
        self.undo.entry(index).or_default().extend(undo);
    }

    fn partition(&mut self, index: usize, shape: &Shape, port: Option<Port>) -> (bool, Vec<Undo>) {
        let (cuts, all_found) =
            self.directions(index, |choices| cuts::of(shape, choices, self.machines));
        for (from, to) in &cuts {
            self.machines.block(*from, *to, port);
        }
        self.machines.struck(index, &[], &cuts);
        (all_found, cuts.into_iter().map(|(from, to)| Undo::Unblock(from, to, port)).collect())
    }

    /// The network directions that `find` returns for this event, and whether all targets of the
    /// event were found.
    fn directions(
        &self,
        index: usize,
        find: impl FnOnce(&Choices<'_>) -> Directions,
    ) -> (Directions, bool) {
        let nobody = Cell::new(false);
        let resolve = |target| {
            let nodes = self.resolve(index, target);
            nobody.set(nobody.get() || nodes.is_empty());
            nodes
        };
        let draw = |n| self.machines.draw(index, n);
        let mut directions = find(&Choices { resolve: &resolve, draw: &draw });
        if let Some(outsiders) = &self.outsiders {
            directions = outsiders.lasting_directions(&self.plan.events[index].fault, &directions);
        }
        let all_found = !directions.is_empty() && !nobody.get();
        (directions, all_found)
    }

    fn apply_to_all(&mut self, index: usize, fault: &Fault, target: Target) -> (bool, Vec<Undo>) {
        let mut nodes = self.resolve(index, target);
        nodes.retain(|node| self.outsiders.as_ref().is_none_or(|it| it.lasts_on(fault, *node)));
        let hit: Vec<String> = nodes.iter().map(ToString::to_string).collect();
        self.machines.note(format!("{}: {}", fault.title(), hit.join(" ")));
        self.machines.struck(index, &nodes, &[]);
        let struck: Vec<(bool, Option<Undo>)> =
            nodes.into_iter().map(|node| self.apply_to(index, fault, node)).collect();
        let any = struck.iter().any(|(hit, _)| *hit);
        (any, struck.into_iter().filter_map(|(_, undo)| undo).collect())
    }

    /// Applies a fault to one host. Returns whether it had an effect, and how to undo it.
    fn apply_to(&mut self, index: usize, fault: &Fault, node: NodeId) -> (bool, Option<Undo>) {
        match fault {
            Fault::Crash { process, .. } | Fault::CrashLoop { process, .. } => {
                let hit = self.machines.crash(node, *process);
                if *process == Process::Postgres {
                    return (hit, None);
                }
                *self.down.entry((node, *process)).or_default() += 1;
                (hit, Some(Undo::Restart(node, *process)))
            }
            Fault::PowerLoss { .. } => {
                self.machines.power_loss(node);
                *self.down.entry((node, Process::Host)).or_default() += 1;
                (true, Some(Undo::Restart(node, Process::Host)))
            }
            Fault::Older { whole_host, from_backup, .. } => {
                let hit = self.machines.restore(index, node, *whole_host, *from_backup);
                let is_off = hit && *whole_host;
                *self.down.entry((node, Process::Host)).or_default() += u32::from(is_off);
                (hit, is_off.then_some(Undo::Restart(node, Process::Host)))
            }
            Fault::HostCopy { .. } => {
                let copy = self.machines.copy_host(node);
                (copy.is_some(), copy.map(Undo::Copy))
            }
            Fault::Freeze { process, with_clock, .. } => {
                let hit = self.machines.pause(node, *process, *with_clock);
                (hit, Some(Undo::Resume(node, *process)))
            }
            Fault::ReplaceHost { node: new, .. } => {
                if !self.machines.destroy(node) {
                    return (false, None);
                }
                self.destroyed.insert(node);
                (true, Some(Undo::Replace(node, *new)))
            }
            Fault::ClockRate { ppm, .. } => {
                self.rates.entry(node).or_default().push((index, *ppm));
                self.machines.set_clock_rate(node, *ppm);
                (true, Some(Undo::ClockRate(node)))
            }
            Fault::Install { next, .. } => (self.machines.install(node, *next), None),
            Fault::ClockJump { by_ms, .. } => {
                self.machines.jump_clock(node, *by_ms);
                (true, None)
            }
            Fault::Disk { flaw, .. } => {
                self.disks.entry(node).or_default().push((index, *flaw));
                self.update_disk(node);
                (true, Some(Undo::Disk(node)))
            }
            Fault::Postgres { flaw, .. } => self.apply_to_postgres(node, *flaw),
            Fault::Sockets { flaw, .. } => {
                let hit = self.machines.set_sockets(node, *flaw, true);
                *self.socket_flaws.entry((node, *flaw)).or_default() += 1;
                (hit, Some(Undo::Sockets(node, *flaw)))
            }
            Fault::LogStall { .. } => {
                self.machines.set_log_stall(node, true);
                *self.log_stalls.entry(node).or_default() += 1;
                (true, Some(Undo::LogStall(node)))
            }
            Fault::Partition { .. }
            | Fault::Firewall { .. }
            | Fault::HalfOpen { .. }
            | Fault::Link { .. }
            | Fault::Request { .. } => (false, None),
        }
    }

    fn apply_to_postgres(&mut self, node: NodeId, flaw: PostgresFlaw) -> (bool, Option<Undo>) {
        let hit = self.machines.keeps_data(node) && self.machines.set_postgres(node, flaw, true);
        if flaw.happens_once() {
            return (hit, None);
        }
        *self.flaws.entry((node, flaw)).or_default() += 1;
        (hit, Some(Undo::Postgres(node, flaw)))
    }

    fn heal(&mut self, index: usize) {
        let undone = self.undo.remove(&index).unwrap_or_default();
        self.machines.over(index);
        if !undone.is_empty() {
            self.machines.note(format!("end of: {}", self.plan.events[index].fault));
        }
        for undo in undone {
            self.undo(index, undo);
        }
    }

    fn undo(&mut self, index: usize, undo: Undo) {
        match undo {
            Undo::Unblock(from, to, port) => self.machines.unblock(from, to, port),
            Undo::Firewall(rule) => self.machines.set_firewall(rule, false),
            Undo::LogStall(node) => {
                let count = self.log_stalls.entry(node).or_default();
                *count = count.saturating_sub(1);
                self.machines.set_log_stall(node, *count > 0);
            }
            Undo::Link(from, to) => {
                if let Some(flaws) = self.links.get_mut(&(from, to)) {
                    flaws.retain(|(other, _)| *other != index);
                }
                self.update_link((from, to));
            }
            Undo::Copy(copy) => self.machines.end_copy(copy),
            Undo::Replace(old, new) => {
                self.destroyed.remove(&new);
                self.machines.replace(old, new);
            }
            Undo::Restart(node, _)
            | Undo::Resume(node, _)
            | Undo::ClockRate(node)
            | Undo::Disk(node)
            | Undo::Postgres(node, _)
            | Undo::Sockets(node, _)
                if self.destroyed.contains(&node) => {}
            Undo::Restart(node, process) => self.restart(node, process),
            Undo::Resume(node, process) => self.machines.resume(node, process),
            Undo::ClockRate(node) => {
                let rates = self.rates.entry(node).or_default();
                rates.retain(|(other, _)| *other != index);
                self.machines.set_clock_rate(node, rates.last().map_or(0, |(_, ppm)| *ppm));
            }
            Undo::Disk(node) => {
                self.disks.entry(node).or_default().retain(|(other, _)| *other != index);
                self.update_disk(node);
            }
            Undo::Postgres(node, flaw) => {
                let count = self.flaws.entry((node, flaw)).or_default();
                *count = count.saturating_sub(1);
                if *count == 0 {
                    self.machines.set_postgres(node, flaw, false);
                }
            }
            Undo::Sockets(node, flaw) => {
                let count = self.socket_flaws.entry((node, flaw)).or_default();
                *count = count.saturating_sub(1);
                if *count == 0 {
                    self.machines.set_sockets(node, flaw, false);
                }
            }
        }
    }

    /// Restarts a process when no other fault keeps it down. On a host that is down nothing is
    /// restarted; the host starts its processes when it boots.
    fn restart(&mut self, node: NodeId, process: Process) {
        let count = self.down.entry((node, process)).or_default();
        *count = count.saturating_sub(1);
        let host_is_up = self.down.get(&(node, Process::Host)).is_none_or(|count| *count == 0);
        if self.down.get(&(node, process)) == Some(&0) && host_is_up {
            self.machines.restart(node, process);
        }
    }

    /// Distance is not a fault, so it outlasts them all.
    fn set_distances(&self) {
        for ((from, to), _) in self.plan.cluster.distances() {
            self.update_link((Endpoint::Host(from), Endpoint::Host(to)));
        }
    }

    fn update_link(&self, way: (Endpoint, Endpoint)) {
        let mut fault = LinkFault::default();
        for (_, flaw) in self.links.get(&way).into_iter().flatten() {
            match flaw {
                LinkFlaw::Loss { percent } => fault.loss = fault.loss.max(fraction(*percent)),
                LinkFlaw::Duplicate { percent } => {
                    fault.duplicate = fault.duplicate.max(fraction(*percent));
                }
                LinkFlaw::Delay { delay } => {
                    // Half of the delay is constant, the other half random.
                    fault.extra = fault.extra.max(*delay / 2);
                    fault.jitter = fault.jitter.max(*delay / 2);
                }
                LinkFlaw::Latency { delay } => fault.extra = fault.extra.max(*delay),
                LinkFlaw::Bandwidth { kbit } => {
                    fault.kbit = Some(fault.kbit.map_or(*kbit, |other| other.min(*kbit)));
                }
                LinkFlaw::Reorder { percent } => {
                    let held = Duration::from_millis(u64::from(*percent));
                    fault.jitter = fault.jitter.max(held);
                }
            }
        }
        let mut distances = self.plan.cluster.distances();
        let distance =
            distances.find(|((from, to), _)| way == (Endpoint::Host(*from), Endpoint::Host(*to)));
        fault.extra += distance.map(|(_, time)| time).unwrap_or_default();
        if fault == LinkFault::default() {
            self.machines.clear_link(way.0, way.1);
        } else {
            self.machines.set_link(way.0, way.1, fault);
        }
    }

    fn update_disk(&self, node: NodeId) {
        let mut shown = DiskFlaws::default();
        for (_, flaw) in self.disks.get(&node).into_iter().flatten() {
            match flaw {
                DiskFlaw::Slow { latency } => shown.slow = shown.slow.max(Some(*latency)),
                DiskFlaw::Stall => shown.stalled = true,
                DiskFlaw::BitFlips => shown.flipped = true,
                DiskFlaw::Full => shown.full = true,
                DiskFlaw::Errors { writes, syncs } => {
                    shown.failing_writes |= writes;
                    shown.failing_syncs |= syncs;
                }
            }
        }
        self.machines.set_disk(node, &shown);
    }

    /// Sends a request. A request whose target does not exist at the moment is not sent.
    fn request(
        &self,
        index: usize,
        request: &ClusterRequest,
        answer: Answer,
        times: u32,
        name: Option<u32>,
    ) -> bool {
        let mut named = request.clone();
        if let Some(target) = named.target_mut() {
            let Some(node) = self.members_of(index, *target).first().copied() else {
                self.machines
                    .note(format!("request not sent, its target does not exist: {request}"));
                return false;
            };
            *target = Target::Node(node);
        }
        self.machines.note(format!("the operator requests: {named}"));
        let asked = named.target().map_or(Vec::new(), |target| self.resolve(index, target));
        self.machines.struck(index, &asked, &[]);
        self.machines.request(named, answer, times, name);
        true
    }

    /// Reports the clients that partitions separate from a majority of the hosts at the moment.
    fn report_cut_off_clients(&self) {
        let cut: BTreeSet<(Endpoint, Endpoint)> =
            self.undo.values().flatten().filter_map(blocked_for_clients).collect();
        let (hosts, clients) = (self.machines.hosts(), self.machines.clients());
        let away = |client: &u32| {
            let (client, hosts) =
                (Endpoint::Client(*client), hosts.iter().copied().map(Endpoint::Host));
            let missing = hosts
                .filter(|host| cut.contains(&(client, *host)) || cut.contains(&(*host, client)));
            missing.count() * 2 >= self.machines.hosts().len()
        };
        let mut cut_off: BTreeSet<u32> = clients.iter().copied().filter(away).collect();
        if cut_off.len() == clients.len() {
            // If all clients are separated, every one of them counts.
            cut_off.clear();
        }
        self.machines.cut_off(cut_off);
    }

    /// Reports the events that had no effect: they prove nothing.
    fn report_events_without_effect(&self) {
        for (index, event) in self.plan.events.iter().enumerate() {
            if !self.effective.contains(&index) {
                let at = write_duration(event.at);
                self.machines.missed(format!("the event at {at} had no effect: {}", event.fault));
            }
        }
    }

    fn heal_all(&mut self) {
        for index in self.undo.keys().copied().collect::<Vec<usize>>() {
            self.heal(index);
        }
        self.machines.note("all faults end".into());
        self.machines.heal_everything();
        self.set_distances();
    }
}

/// The direction that is blocked for clients until this is undone.
fn blocked_for_clients(undo: &Undo) -> Option<(Endpoint, Endpoint)> {
    if let Undo::Unblock(from, to, None | Some(Port::Postgres))
    | Undo::Firewall(FirewallRule { from, to, port: None | Some(Port::Postgres), .. }) = undo
    {
        return Some((*from, *to));
    }
    None
}

fn fraction(percent: u32) -> f64 {
    f64::from(percent.min(100)) / 100.0
}
