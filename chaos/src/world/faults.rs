//! Applies the nemesis' faults to real hosts.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use pg_replica_protocol::ids::NodeId;
use sim::env::endpoint::Endpoint;
use sim::env::fabric::{LinkFault, Port};
use sim::nemesis::operator::{give_order, replace_member};
use sim::nemesis::{DiskFlaws, FaultInjector};
use sim::scenario::{Answer, Order, PostgresFlaw, Process, Roles, SocketFlaw};
use tokio::time::{Instant, sleep_until};

use super::World;
use super::evidence::FrozenHost;
use super::host::Host;
use super::sql::PostgresSession;
use crate::cluster_under_test::{Programs, WrappedProgram};
use crate::lab::{Cut, DiskSpeed, Disks, Loss, address};
use crate::unsupported::{FaultMethod, fault_method};

/// More WAL segments than a server of this size keeps for reuse.
const WAL_FILES_MAX: u32 = 16;

/// The active network faults.
#[derive(Debug, Default)]
pub(crate) struct NetworkFaults {
    /// How many faults cut each direction.
    blocks: BTreeMap<(Endpoint, Endpoint, Option<Port>), u32>,
    losses: BTreeMap<(Endpoint, Endpoint), u32>,
    /// Hosts that are down.
    silent: BTreeSet<NodeId>,
    /// The cuts that the switch applies now.
    applied: Cut,
}

impl NetworkFaults {
    fn cut(&self) -> Cut {
        let mut cut = Cut {
            silent: self.silent.iter().map(|node| address(Endpoint::Host(*node))).collect(),
            ..Cut::default()
        };
        let direction =
            |from: Endpoint, to: Endpoint| -> (Ipv4Addr, Ipv4Addr) { (address(from), address(to)) };
        for ((from, to, port), _) in self.blocks.iter().filter(|(_, count)| **count > 0) {
            let set = match port {
                None => &mut cut.all,
                Some(Port::Node) => &mut cut.node,
                Some(Port::Postgres) => &mut cut.postgres,
            };
            set.insert(direction(*from, *to));
        }
        let losses = self.losses.iter();
        cut.lossy = losses
            .map(|((from, to), n)| Loss { direction: direction(*from, *to), per_mille: *n })
            .collect();
        cut
    }
}

impl World {
    /// Tells the switch what is cut, if that has changed.
    pub(crate) fn apply_cuts(&self) {
        let mut network = self.network.lock();
        let cut = network.cut();
        if cut == network.applied {
            return;
        }
        match self.lab.switch.cut(&cut) {
            Ok(()) => network.applied = cut,
            Err(error) => self.laboratory_error(&format!("cannot cut the network: {error}")),
        }
    }

    fn set_silent(&self, node: NodeId, silent: bool) {
        let mut network = self.network.lock();
        if silent {
            network.silent.insert(node);
        } else {
            network.silent.remove(&node);
        }
        drop(network);
        self.apply_cuts();
    }

    pub(crate) fn with_host<T: Default>(
        &self,
        node: NodeId,
        act: impl FnOnce(&mut Host) -> T,
    ) -> T {
        let mut hosts = self.hosts.lock();
        let host = hosts.get_mut(&node).filter(|host| !host.destroyed);
        host.map(act).unwrap_or_default()
    }

    /// Records that a frozen host thaws. `until` is the time right before that.
    fn record_thaw(&self, node: NodeId, since: Option<Duration>, until: Duration) {
        if let Some(since) = since {
            self.evidence.lock().frozen.push(FrozenHost { node, since, until });
        }
    }

    /// Disconnects a host before it is killed, because a host that is down does not answer, not
    /// even with a refused connection.
    pub(crate) fn kill_host(&self, node: NodeId) -> bool {
        self.set_silent(node, true);
        self.kill(node, Process::Host)
    }

    /// Ends a run. All hosts are disconnected at one instant, or the last ones to die could decide
    /// something after the rows and the events were counted.
    pub(crate) fn kill_all_hosts(&self) {
        self.kill_hosts(&self.all_hosts());
    }

    /// Disconnects these hosts at one instant, and kills them.
    pub(crate) fn kill_hosts(&self, hosts: &[NodeId]) {
        self.network.lock().silent.extend(hosts);
        for node in hosts {
            self.kill_host(*node);
        }
    }

    pub(crate) fn kill(&self, node: NodeId, process: Process) -> bool {
        let has_stalled_disk =
            self.with_host(node, |host| Some(host.has_stalled_disk())).unwrap_or_default();
        if has_stalled_disk && process != Process::Postgres {
            self.add_note(format!(
                "the stalled disk of {node} is released while its {process:?} is killed"
            ));
        }
        let ended = self.with_host(node, |host| Some(host.crash(process)));
        ended.is_some_and(|ended| {
            ended.unwrap_or_else(|error| {
                self.laboratory_error(&format!("cannot kill processes of {node}: {error}"));
                false
            })
        })
    }

    /// Makes PostgreSQL need space for WAL. It reuses its existing segments, so a full disk stops
    /// it only once it has to create a new segment.
    async fn fill_wal(self: Arc<Self>, node: NodeId) {
        let (socket, superuser) = (self.cluster.socket(node), &self.cluster.setup().superuser);
        let Ok(session) = PostgresSession::at(&socket, superuser, "postgres").await else {
            return self
                .add_note(format!("{node} has no running PostgreSQL whose WAL could be filled"));
        };
        let next = "select pg_logical_emit_message(false, 'chaos', 'a new segment'), \
                    pg_switch_wal()";
        // A server with several spare segments has to use them all. A standby refuses the
        // statement.
        for _ in 0..WAL_FILES_MAX {
            if session.ask(next).await.is_err() {
                return;
            }
        }
        if self.with_host(node, |host| Some(host.is_full())).unwrap_or_default() {
            self.laboratory_error(&format!(
                "{node} created {WAL_FILES_MAX} more WAL segments on a full disk"
            ));
        }
    }

    fn heal_disks(&self, node: NodeId) {
        if let Some(Err(error)) = self.with_host(node, |host| Some(host.heal_disks())) {
            self.laboratory_error(&format!("cannot end the disk faults of {node}: {error}"));
        }
    }

    /// Changes the state of a host's disks.
    pub(crate) fn with_disks(&self, node: NodeId, act: impl FnOnce(&mut Disks) -> io::Result<()>) {
        let done = self.with_host(node, |host| Some(host.with_disks(act)));
        if let Some(Err(error)) = done {
            self.laboratory_error(&format!("cannot apply a disk fault to {node}: {error}"));
        }
    }

    /// Creates the host of a new member, before the order to add it is sent.
    fn add_joining_host(&self, node: NodeId) {
        if let Err(error) = self.add_host(node, true) {
            self.laboratory_error(&format!("cannot create the host {node}: {error}"));
        }
    }

    pub(crate) fn start_host(&self, node: NodeId) {
        if let Some(Err(error)) = self.with_host(node, |host| Some(host.drop_unsent_data())) {
            self.laboratory_error(&format!("cannot close the connections of {node}: {error}"));
        }
        self.set_silent(node, false);
        let started = self.with_host(node, |host| Some(host.restart(Process::Host)));
        if let Some(Err(error)) = started {
            self.laboratory_error(&format!("cannot start {node}: {error}"));
        }
    }
}

impl FaultInjector for World {
    async fn sleep_until(&self, at: Duration) {
        self.apply_cuts();
        sleep_until(Instant::from_std(self.started + at)).await;
    }

    fn roles(&self) -> Roles {
        let hosts = self.hosts();
        let exists = |node: &NodeId| hosts.contains(node);
        let members = self.members();
        let primary = self.primary().filter(exists);
        let evidence = self.evidence.lock();
        let mut former = evidence.acks.iter().rev().map(|ack| ack.server);
        let old_primary = former.find(|server| Some(*server) != primary).filter(exists);
        let newest = evidence.last_ack().map(|ack| ack.sync.standbys.clone()).unwrap_or_default();
        Roles {
            zones: self.plan.cluster.zones.clone(),
            members: members.keys().copied().filter(exists).collect(),
            data: members.iter().filter(|(_, data)| **data).map(|(node, _)| *node).collect(),
            primary,
            old_primary,
            leader: self.leader().filter(exists),
            sync_standbys: newest.into_iter().filter(exists).collect(),
        }
    }

    fn draw(&self, event: usize, n: usize) -> usize {
        self.streams.draw(event, n)
    }

    fn keeps_data(&self, node: NodeId) -> bool {
        let known = self.members().get(&node).copied();
        // A host that waits to be added has a PostgreSQL configured as well.
        known.unwrap_or_else(|| self.plan.servers_of_clients().contains(&node))
    }

    fn hosts(&self) -> Vec<NodeId> {
        let hosts = self.hosts.lock();
        hosts.iter().filter(|(_, m)| !m.destroyed).map(|(node, _)| *node).collect()
    }

    fn clients(&self) -> Vec<u32> {
        (0..self.plan.workload.clients()).collect()
    }

    fn block(&self, from: Endpoint, to: Endpoint, port: Option<Port>) {
        *self.network.lock().blocks.entry((from, to, port)).or_default() += 1;
    }

    fn unblock(&self, from: Endpoint, to: Endpoint, port: Option<Port>) {
        let mut network = self.network.lock();
        let count = network.blocks.entry((from, to, port)).or_default();
        *count = count.saturating_sub(1);
    }

    fn set_link(&self, from: Endpoint, to: Endpoint, fault: LinkFault) {
        #[allow(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "a number from 0 to 1000"
        )]
        let per_mille = (fault.loss * 1_000.0).round() as u32;
        self.network.lock().losses.insert((from, to), per_mille);
        self.lab.switch.set_link_fault((address(from), address(to)), fault);
    }

    fn clear_link(&self, from: Endpoint, to: Endpoint) {
        self.network.lock().losses.remove(&(from, to));
        self.lab.switch.set_link_fault((address(from), address(to)), LinkFault::default());
    }

    fn crash(&self, node: NodeId, process: Process) -> bool {
        if process == Process::Host {
            return self.kill_host(node);
        }
        self.kill(node, process)
    }

    fn power_loss(&self, _node: NodeId) {
        self.laboratory_error("this world cannot simulate a power loss");
    }

    fn restart(&self, node: NodeId, process: Process) {
        if process == Process::Host {
            return self.start_host(node);
        }
        let started = self.with_host(node, |host| Some(host.restart(process)));
        if let Some(Err(error)) = started {
            self.laboratory_error(&format!("cannot start {node}: {error}"));
        }
    }

    fn pause(&self, node: NodeId, process: Process, _with_clock: bool) -> bool {
        let now = self.now();
        self.with_host(node, |host| host.pause(process, now))
    }

    fn resume(&self, node: NodeId, process: Process) {
        let until = self.now();
        let since = self.with_host(node, |host| host.resume(process));
        self.record_thaw(node, since, until);
    }

    fn destroy(&self, node: NodeId) -> bool {
        self.kill_host(node);
        self.heal_disks(node);
        self.evidence.lock().disks_lost.push((node, self.now()));
        if let Err(error) = self.cluster.wipe(node) {
            self.laboratory_error(&format!("cannot delete the files of {node}: {error}"));
        }
        self.with_host(node, |host| host.destroyed = true);
        true
    }

    fn replace(&self, old: NodeId, new: NodeId) {
        if old != new {
            self.add_joining_host(new);
            return replace_member(&self.shared(), old, new, !self.plan.cluster.keeps_data(old));
        }
        self.hosts.lock().entry(old).and_modify(|host| host.destroyed = false);
        self.start_host(old);
    }

    fn set_clock_rate(&self, _node: NodeId, _ppm: i64) {
        self.laboratory_error("this world cannot change the rate of a clock");
    }

    fn jump_clock(&self, _node: NodeId, _by_ms: i64) {
        self.laboratory_error("this world cannot set a clock");
    }

    fn set_disk(&self, node: NodeId, flaws: &DiskFlaws) {
        let slow = flaws.slow.map_or(DiskSpeed::Normal, DiskSpeed::Slow);
        let speed = if flaws.stalled { DiskSpeed::Stalled } else { slow };
        self.with_disks(node, |disks| {
            disks.store.set_full(flaws.full)?;
            disks.store.set_speed(speed)
        });
    }

    fn set_postgres(&self, node: NodeId, flaw: PostgresFlaw, on: bool) -> bool {
        let done = match fault_method(flaw) {
            Ok(FaultMethod::Hang) if on => {
                *self.hangs.lock().entry(node).or_default() += 1;
                return self.pause(node, Process::Postgres, false);
            }
            Ok(FaultMethod::Hang) => {
                // One healing ends all of them, however many there were.
                let hangs = self.hangs.lock().remove(&node).unwrap_or_default();
                (0..hangs).for_each(|_| self.resume(node, Process::Postgres));
                return true;
            }
            Ok(FaultMethod::Fill) => {
                self.with_disks(node, |disks| disks.data.set_full(on));
                if on {
                    drop(tokio::spawn(self.shared().fill_wal(node)));
                }
                return true;
            }
            Ok(FaultMethod::Stall) => {
                let speed = if on { DiskSpeed::Stalled } else { DiskSpeed::Normal };
                self.with_disks(node, |disks| disks.data.set_speed(speed));
                return true;
            }
            Ok(FaultMethod::Fail(program)) => {
                Programs::of(&self.cluster.folder(node)).fail(program, on)
            }
            Err(why) => Err(io::Error::other(why)),
        };
        if let Err(error) = done {
            self.laboratory_error(&format!("cannot apply the fault {flaw} to {node}: {error}"));
        }
        true
    }

    fn set_sockets(&self, _node: NodeId, _flaw: SocketFlaw, _on: bool) -> bool {
        self.laboratory_error("this world cannot apply faults to TCP connections");
        false
    }

    fn order(&self, order: Order, answer: Answer, times: u32, name: Option<u32>) {
        if let Order::Add { node, .. } = order {
            self.add_joining_host(node);
        }
        give_order(&self.shared(), &order, answer, times, name);
    }

    fn note(&self, line: String) {
        self.add_note(line);
    }

    fn missed(&self, what: String) {
        if !self.plan.is_generated {
            self.report_violation("expect", what);
        }
    }

    fn cut_off(&self, clients: BTreeSet<u32>) {
        self.evidence.lock().cut_off.insert(self.now(), clients);
    }

    fn heal_everything(&self) {
        self.hangs.lock().clear();
        let mut network = self.network.lock();
        let were_down = std::mem::take(&mut network.silent);
        (network.blocks, network.losses) = (BTreeMap::new(), BTreeMap::new());
        drop(network);
        self.apply_cuts();
        self.lab.switch.clear_link_faults();
        for node in self.hosts() {
            self.heal_disks(node);
            let until = self.now();
            let since = self.with_host(node, Host::resume_all);
            self.record_thaw(node, since, until);
            let programs = Programs::of(&self.cluster.folder(node));
            for program in WrappedProgram::ALL {
                let _ = programs.fail(program, false);
            }
            let was_down = self.with_host(node, |host| host.is_kept_down(Process::Node));
            self.with_host(node, |host| host.restart(Process::Guard).ok());
            if was_down || were_down.contains(&node) {
                self.with_host(node, |host| host.restart(Process::Node).ok());
                self.start_host(node);
            }
        }
    }
}
