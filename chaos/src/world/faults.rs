//! Applies the nemesis' faults to real hosts.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use harness::lab::{DiskSpeed, Disks};
use pg_replica_protocol::ids::NodeId;
use sim::env::endpoint::Endpoint;
use sim::env::fabric::{FirewallRule, LinkFault, Port};
use sim::nemesis::operator::{replace_member, submit_request};
use sim::nemesis::{DiskFlaws, FaultInjector};
use sim::scenario::{Answer, ClusterRequest, PostgresFlaw, Process, Roles, SocketFlaw};
use tokio::time::{Instant, sleep_until};

use super::World;
use super::evidence::FrozenHost;
use super::host::Host;
use crate::cluster_under_test::WrappedProgram;
use crate::cluster_under_test::write_host_names;
use crate::topology::{self, address};
use crate::unsupported::{FaultMethod, fault_method};

/// More WAL segments than a server of this size keeps for reuse.
const WAL_FILES_MAX: u32 = 16;

impl World {
    /// Tells the switch what is cut, if that has changed.
    pub(crate) fn apply_cuts(&self) {
        self.check("cut the network", self.lab.switch.apply_faults());
    }

    /// Does something with a host. A host that is lost for good gives the default.
    pub(crate) fn with_host<T: Default>(
        &self,
        node: NodeId,
        act: impl FnOnce(&mut Host) -> T,
    ) -> T {
        let mut hosts = self.hosts.lock();
        let host = hosts.get_mut(&node).filter(|host| !host.destroyed);
        host.map(act).unwrap_or_default()
    }

    /// The same, where an error means that the lab cannot do `what` to the host.
    pub(super) fn try_host<T: Default>(
        &self,
        what: &str,
        node: NodeId,
        act: impl FnOnce(&mut Host) -> io::Result<T>,
    ) -> T {
        let done = self.with_host(node, |host| Some(act(host)));
        done.map(|done| self.check(&format!("{what} {node}"), done)).unwrap_or_default()
    }

    /// Changes the state of a host's disks.
    pub(crate) fn with_disks(&self, node: NodeId, act: impl FnOnce(&mut Disks) -> io::Result<()>) {
        self.try_host("apply a disk fault to", node, |host| {
            act(host.disks.as_mut().ok_or(io::Error::other("the host has no disks of its own"))?)
        });
    }

    /// Does to the disks of a killed host what a power failure would. A host without disks of its
    /// own keeps everything.
    pub(crate) fn drop_unsynced_writes(&self, node: NodeId) {
        self.try_host("cut the power of", node, |host| {
            host.disks.as_mut().map_or(Ok(()), Disks::lose_power)
        });
    }

    fn heal_disks(&self, node: NodeId) {
        self.try_host("end the disk faults of", node, |host| {
            host.disks.as_mut().map_or(Ok(()), Disks::heal)
        });
    }

    pub(crate) fn start_host(&self, node: NodeId) {
        self.try_host("close the connections of", node, |host| host.drop_unsent_data());
        self.lab.switch.faults.lock().silent.remove(&node);
        self.apply_cuts();
        self.try_host("start", node, |host| host.restart(Process::Host));
    }

    /// Disconnects these hosts at one instant, and kills them. Otherwise the last ones to die could
    /// decide something, even after the rows and the events were counted.
    pub(crate) fn kill_hosts(&self, hosts: &[NodeId]) {
        self.lab.switch.faults.lock().silent.extend(hosts);
        hosts.iter().for_each(|node| _ = self.crash(*node, Process::Host));
    }

    /// Ends freezes of a host, and records it if the whole host thaws.
    fn thaw(&self, node: NodeId, resume: impl FnOnce(&mut Host) -> Option<Duration>) {
        let until = self.now();
        if let Some(since) = self.with_host(node, resume) {
            self.evidence.lock().frozen.push(FrozenHost { node, since, until });
        }
    }

    /// Creates and starts the host of a new member, before the request to add it is sent.
    fn add_joining_host(&self, node: NodeId) {
        if !self.hosts.lock().contains_key(&node) {
            self.check(&format!("create the host {node}"), self.create_host(node, true));
            self.try_host("start", node, Host::start);
        }
    }

    /// Makes PostgreSQL need space for WAL. It reuses its existing segments, so a full disk stops
    /// it only once it has to create a new segment.
    async fn fill_wal(self: Arc<Self>, node: NodeId) {
        let Ok(session) = self.superuser_session(node).await else {
            return self.note(format!("{node} has no PostgreSQL whose WAL could be filled"));
        };
        let next = "select pg_logical_emit_message(false, 'chaos', 'a new segment'), \
                    pg_switch_wal()";
        // A server with several spare segments has to use them all. A standby refuses the
        // statement.
        for _ in 0..WAL_FILES_MAX {
            if session.text_rows(next).await.is_err() {
                return;
            }
        }
        if self.with_host(node, |host| host.disks.as_ref().is_some_and(|it| it.data.is_full())) {
            let what = format!("{node} created {WAL_FILES_MAX} more WAL segments on a full disk");
            self.laboratory_error(&what);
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
        let primary = self.primary().filter(exists);
        let evidence = self.evidence.lock();
        let mut former = evidence.acks.iter().rev().map(|ack| ack.server);
        let old_primary = former.find(|server| Some(*server) != primary).filter(exists);
        let newest = evidence.acks.last().map(|ack| ack.sync.standbys.clone()).unwrap_or_default();
        Roles {
            zones: self.plan.cluster.zones.clone(),
            outsiders: Vec::new(),
            members: self.members().into_keys().filter(exists).collect(),
            data: self.data_members(),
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
        let cut = ((address(from), address(to)), port.map(topology::port));
        *self.lab.switch.faults.lock().blocks.entry(cut).or_default() += 1;
    }

    fn unblock(&self, from: Endpoint, to: Endpoint, port: Option<Port>) {
        let mut faults = self.lab.switch.faults.lock();
        let cut = ((address(from), address(to)), port.map(topology::port));
        faults.blocks.entry(cut).and_modify(|count| *count = count.saturating_sub(1));
    }

    fn set_firewall(&self, rule: FirewallRule, on: bool) {
        let rule = topology::firewall_rule(rule);
        let rules = &mut self.lab.switch.faults.lock().firewall;
        if on {
            rules.push(rule);
        } else if let Some(index) = rules.iter().position(|it| *it == rule) {
            rules.remove(index);
        }
    }

    fn forget_connections(&self, from: Endpoint, to: Endpoint, port: Option<Port>) {
        let direction = (address(from), address(to));
        let forgotten = self.lab.switch.forget_connections(direction, port.map(topology::port));
        self.check("list the connections", forgotten);
    }

    fn set_log_stall(&self, node: NodeId, on: bool) {
        self.try_host("stall the log of", node, |host| host.set_log_stall(on));
    }

    fn set_link(&self, from: Endpoint, to: Endpoint, fault: LinkFault) {
        let fault = topology::link_fault(fault);
        if fault.kbit.is_some() {
            self.check("lower the MTU", self.lab.switch.use_small_packets());
        }
        self.lab.switch.faults.lock().links.insert((address(from), address(to)), fault);
    }

    fn clear_link(&self, from: Endpoint, to: Endpoint) {
        self.lab.switch.faults.lock().links.remove(&(address(from), address(to)));
    }

    fn crash(&self, node: NodeId, process: Process) -> bool {
        if process == Process::Host && !self.options.crashed_hosts_answer {
            // A host that is down does not answer, not even with a refused connection.
            self.lab.switch.faults.lock().silent.insert(node);
            self.apply_cuts();
        }
        if process != Process::Postgres && self.with_host(node, |host| host.has_stalled_disk()) {
            self.note(format!("{node}: its stalled disk is released while {process:?} is killed"));
        }
        self.try_host("kill processes of", node, |host| host.crash(process))
    }

    fn power_loss(&self, node: NodeId) {
        self.crash(node, Process::Host);
        self.drop_unsynced_writes(node);
    }

    fn restart(&self, node: NodeId, process: Process) {
        if process == Process::Host {
            return self.start_host(node);
        }
        self.try_host("start", node, |host| host.restart(process));
    }

    fn pause(&self, node: NodeId, process: Process, _with_clock: bool) -> bool {
        let now = self.now();
        self.with_host(node, |host| host.pause(process, now))
    }

    fn resume(&self, node: NodeId, process: Process) {
        self.thaw(node, |host| host.resume(process));
    }

    fn destroy(&self, node: NodeId) -> bool {
        self.crash(node, Process::Host);
        self.heal_disks(node);
        self.evidence.lock().disks_lost.push((node, self.now()));
        let emptied = self.disk_directories(node).iter().try_for_each(|directory| empty(directory));
        self.check(&format!("delete the files of {node}"), emptied);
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
        let what = format!("apply the fault {flaw} to {node}");
        match fault_method(flaw) {
            Ok(FaultMethod::Hang) if on => {
                self.with_host(node, |host| host.hangs += 1);
                return self.pause(node, Process::Postgres, false);
            }
            Ok(FaultMethod::Hang) => {
                // One healing ends all of them, however many there were.
                let hangs = self.with_host(node, |host| std::mem::take(&mut host.hangs));
                (0..hangs).for_each(|_| self.resume(node, Process::Postgres));
            }
            Ok(FaultMethod::StopReceiver) => {
                return self.with_host(node, |host| host.set_receiver_stopped(on));
            }
            Ok(FaultMethod::Fill) => {
                self.with_disks(node, |disks| disks.data.set_full(on));
                if on {
                    tokio::spawn(self.shared().fill_wal(node));
                }
            }
            Ok(FaultMethod::Stall) => {
                let speed = if on { DiskSpeed::Stalled } else { DiskSpeed::Normal };
                self.with_disks(node, |disks| disks.data.set_speed(speed));
            }
            Ok(FaultMethod::Fail(program)) => {
                self.check(&what, self.cluster.programs(node).fail(program, on));
            }
            Err(why) => self.check(&what, Err(why)),
        }
        true
    }

    fn set_sockets(&self, node: NodeId, flaw: SocketFlaw, on: bool) -> bool {
        if flaw != SocketFlaw::DnsOutage {
            self.laboratory_error("this world cannot apply faults to TCP connections");
            return false;
        }
        let names = write_host_names(&self.cluster.directory(node), &self.plan, !on);
        self.check(&format!("change the host names of {node}"), names);
        true
    }

    fn request(&self, request: ClusterRequest, answer: Answer, times: u32, name: Option<u32>) {
        if let ClusterRequest::Add { node, .. } = request {
            self.add_joining_host(node);
        }
        submit_request(&self.shared(), &request, answer, times, name);
    }

    fn note(&self, line: String) {
        self.evidence.lock().notes.push((self.now(), line));
    }

    fn struck(&self, _event: usize, _nodes: &[NodeId], _ways: &[(Endpoint, Endpoint)]) {
        self.evidence.lock().last_fault_at = self.now();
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
        let were_down = std::mem::take(&mut *self.lab.switch.faults.lock()).silent;
        self.apply_cuts();
        for node in self.hosts() {
            self.heal_disks(node);
            self.thaw(node, Host::resume_all);
            for program in WrappedProgram::ALL {
                let _ = self.cluster.programs(node).fail(program, false);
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

/// Deletes everything in a directory, which may be the root of a disk.
fn empty(directory: &Path) -> io::Result<()> {
    fs::read_dir(directory)?.try_for_each(|entry| {
        let path = entry?.path();
        if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }
    })
}
