//! The faults that a plan can cause in the simulated world.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use pg_replica_protocol::control::Release;
use pg_replica_protocol::ids::NodeId;

use crate::env::clock::{sleep_until_true, true_now};
use crate::env::endpoint::Endpoint;
use crate::env::fabric::{FirewallRule, LinkFault, Port};
use crate::env::host::ProcessKind;
use crate::invariants::CoreProgress;
use crate::nemesis::operator::{replace_member, submit_request};
use crate::nemesis::{DiskFlaws, FaultInjector};
use crate::postgres::Directory;
use crate::record::sometimes::RareState;
use crate::scenario::{Answer, ClusterRequest, Fault, PostgresFlaw, Process, Roles, SocketFlaw};
use crate::streams::lock;

use super::cluster::{MemberHost, World};
use super::place;

/// The time of a sync on a healthy disk. `disk-slow` is relative to it.
const HEALTHY_SYNC: Duration = Duration::from_millis(2);

/// The disks of a host at one moment.
pub(super) struct HostSnapshot {
    data: Option<Directory>,
    files: BTreeMap<String, Vec<u8>>,
}

impl World {
    /// Tells the checks about a fault that hits these members. The world's own faults have the
    /// number after that of the plan's last event.
    pub(super) fn fault_began(&self, event: usize, fault: &Fault, nodes: &[NodeId]) {
        self.oracle.fault_began(event, fault);
        lock(&self.core).iter_mut().for_each(CoreProgress::fault_began);
        let mut service = lock(&self.service);
        if let Some(check) = &mut *lock(&self.forecast) {
            check.fault_began(true_now(), fault, nodes, &service);
        }
        service.fault_began(true_now(), event, fault);
    }

    pub(super) fn fault_ended(&self, event: usize) {
        self.oracle.fault_ended(event);
        lock(&self.service).fault_ended(true_now(), event);
    }

    /// A lease is measured on its holder's clock, so the oracle has to know.
    fn change_rate(&self, member: &MemberHost, ppm: i64) {
        let clock = member.host.clock();
        let old_ppm = clock.rate_ppm();
        clock.set_rate_ppm(ppm);
        self.oracle.rate_changed(member.config.node, old_ppm, clock.rate_ppm());
    }

    fn with_member(&self, node: NodeId, act: impl FnOnce(&MemberHost)) {
        if let Some(member) = self.member(node) {
            act(&member);
        }
    }

    /// Makes a host that is down unreachable: it does not even refuse connections.
    fn set_unreachable(&self, node: NodeId, unreachable: bool) {
        let hosts = self.hosts_in_order().into_iter().filter(|other| *other != node).map(place);
        let clients = self.clients().into_iter().map(Endpoint::Client);
        for other in hosts.chain(clients).chain([Endpoint::Operator]) {
            for (from, to) in [(place(node), other), (other, place(node))] {
                if unreachable {
                    self.fabric.block(from, to, None);
                } else {
                    self.fabric.unblock(from, to, None);
                }
            }
        }
    }

    /// Returns whether the host was up before.
    fn shut_off(&self, member: &MemberHost) -> bool {
        let node = member.host.node();
        let was_up = lock(&self.down).insert(node);
        if was_up {
            self.set_unreachable(node, true);
        }
        was_up
    }

    fn boot(&self, node: NodeId) {
        if lock(&self.down).remove(&node) {
            self.set_unreachable(node, false);
            *lock(&self.last_boot) = Some(true_now());
        }
        self.start_host(node);
    }

    /// Breaks a host's connections before its processes die: a crashed host closes none of them.
    pub(super) fn lose_connections(&self, node: NodeId) {
        if let Some(tcp) = &self.tcp {
            tcp.host_crashed(node);
        }
    }

    fn thaw(&self, member: &MemberHost) {
        let (node, host) = (member.host.node(), &member.host);
        host.thaw();
        if host.is_frozen() {
            return;
        }
        if let Some(tcp) = &self.tcp {
            tcp.thaw(node);
        }
        if let Some((since, with_clock)) = lock(&self.frozen).remove(&node) {
            self.oracle.thawed(node, since, with_clock);
        }
    }

    fn heal_host(&self, member: &MemberHost) {
        let host = &member.host;
        while host.is_frozen() {
            self.thaw(member);
        }
        for kind in ProcessKind::ALL {
            while host.is_paused(kind) {
                host.resume(kind);
            }
        }
        host.disk().heal();
        self.change_rate(member, 0);
        member.server.heal();
        if self.plan.finalizes_release() {
            // What the error of a program that is too old asks for.
            self.install(host.node(), true);
        }
        self.boot(host.node());
    }
}

impl FaultInjector for World {
    async fn sleep_until(&self, at: Duration) {
        sleep_until_true(at).await;
    }

    fn roles(&self) -> Roles {
        let newest = self.oracle.newest();
        let hosts = self.hosts_in_order();
        let exists = |node: &NodeId| hosts.contains(node);
        let primary = self
            .primary()
            .or(newest.elected.primary)
            .or(newest.elected.last_primary)
            .filter(exists);
        let before = newest.timelines.values().rev().map(|record| record.primary);
        let target = newest.sync.setting();
        Roles {
            zones: self.plan.cluster.zones.clone(),
            outsiders: Vec::new(),
            members: newest.members.keys().copied().filter(exists).collect(),
            data: newest.data_members().filter(exists).collect(),
            primary,
            old_primary: before.into_iter().find(|node| Some(*node) != primary).filter(exists),
            leader: self.oracle.raft_leader().filter(exists),
            sync_standbys: target
                .map(|sync| sync.standbys.iter().copied().filter(exists).collect())
                .unwrap_or_default(),
        }
    }

    fn draw(&self, event: usize, n: usize) -> usize {
        self.streams.draw(event, n)
    }

    fn keeps_data(&self, node: NodeId) -> bool {
        // A host that is not yet a member may become a data member.
        let waits = !self.plan.cluster.members().any(|member| member == node)
            && !self.oracle.newest().members.contains_key(&node);
        waits || self.oracle.newest().keeps_data(node) || self.plan.cluster.keeps_data(node)
    }

    fn hosts(&self) -> Vec<NodeId> {
        self.hosts_in_order()
    }

    fn clients(&self) -> Vec<u32> {
        (0..self.plan.workload.clients()).collect()
    }

    fn block(&self, from: Endpoint, to: Endpoint, port: Option<Port>) {
        self.fabric.block(from, to, port);
    }

    fn unblock(&self, from: Endpoint, to: Endpoint, port: Option<Port>) {
        self.fabric.unblock(from, to, port);
    }

    fn set_firewall(&self, rule: FirewallRule, on: bool) {
        self.fabric.set_firewall(rule, on);
    }

    fn forget_connections(&self, from: Endpoint, to: Endpoint, port: Option<Port>) {
        self.fabric.forget_connections(from, to, port);
    }

    fn set_log_stall(&self, node: NodeId, on: bool) {
        self.with_member(node, |member| member.log.set_stalled(on, &member.host));
    }

    fn set_link(&self, from: Endpoint, to: Endpoint, fault: LinkFault) {
        self.fabric.set_link(from, to, fault);
    }

    fn clear_link(&self, from: Endpoint, to: Endpoint) {
        self.fabric.clear_link(from, to);
    }

    fn crash(&self, node: NodeId, process: Process) -> bool {
        let Some(member) = self.member(node) else { return false };
        let kill = |kind| {
            let ran = member.host.is_running(kind);
            member.host.kill(kind);
            ran
        };
        match process {
            Process::Node => kill(ProcessKind::Node),
            Process::Postgres => member.server.kill_process("SIGKILL"),
            Process::Guard => kill(ProcessKind::Guard),
            Process::Host => {
                member.server.kill_process("the crash of its host");
                self.lose_connections(node);
                member.host.crash();
                self.shut_off(&member)
            }
        }
    }

    fn power_loss(&self, node: NodeId) {
        self.with_member(node, |member| {
            member.server.power_loss();
            self.lose_connections(node);
            member.host.power_loss();
            self.oracle.mark(RareState::PowerLossDroppedWrites);
            self.shut_off(member);
        });
    }

    fn take_snapshots(&self, event: usize) {
        for node in self.hosts_in_order() {
            self.with_member(node, |member| {
                let (data, files) = (member.server.snapshot(), member.host.disk().snapshot());
                lock(&self.snapshots).insert((event, node), HostSnapshot { data, files });
            });
        }
    }

    fn restore(&self, event: usize, node: NodeId, whole_host: bool, from_backup: bool) -> bool {
        let snapshot = lock(&self.snapshots).remove(&(event, node));
        let Some((member, HostSnapshot { data, files })) = self.member(node).zip(snapshot) else {
            return false;
        };
        let is_witness = whole_host && !self.keeps_data(node);
        let is_covered = self.others_have_their_data(node) && !self.holds_single_copy(node);
        // A host from before its first start has no Raft store, and has to be replaced (I8).
        let loses_store = whole_host && files.values().all(Vec::is_empty);
        if !(data.is_some() || is_witness) || !is_covered || loses_store {
            return false;
        }
        // L5 has to know how much WAL the member had.
        self.oracle.check_servers(&self.view());
        if whole_host {
            self.power_loss(node);
            member.host.disk().restore(files);
            self.oracle.store_rolled_back(node);
        }
        // A volume has to be unmounted to go back, which takes the node's service down with it.
        let node_ran = self.crash(node, Process::Node);
        if let Some(data) = data {
            member.server.restore(if from_backup { data.restored_from_backup() } else { data });
        }
        if node_ran {
            self.start_node(node);
        }
        true
    }

    fn copy_host(&self, node: NodeId) -> Option<NodeId> {
        self.boot_copy(node)
    }

    fn install(&self, node: NodeId, next: bool) -> bool {
        let release = if next { Release::NEXT } else { Release::THIS };
        let before = lock(&self.members).get_mut(&node).map(|member| {
            std::mem::replace(&mut Arc::make_mut(&mut member.config).release, release.clone())
        });
        let is_other = before != Some(release);
        if is_other && self.crash(node, Process::Node) {
            self.start_node(node);
        }
        is_other
    }

    fn end_copy(&self, copy: NodeId) {
        self.stop_copy(copy);
    }

    fn restart(&self, node: NodeId, process: Process) {
        match process {
            Process::Node => self.start_node(node),
            Process::Guard => self.start_guard(node),
            Process::Host => self.boot(node),
            Process::Postgres => {}
        }
    }

    fn pause(&self, node: NodeId, process: Process, with_clock: bool) -> bool {
        let Some(member) = self.member(node) else { return false };
        let runs = |kind| member.host.is_running(kind);
        self.check_now.notify_one();
        match process {
            Process::Node => {
                member.host.pause(ProcessKind::Node);
                runs(ProcessKind::Node)
            }
            Process::Postgres => {
                member.server.hang();
                runs(ProcessKind::Postgres)
            }
            Process::Guard => {
                member.host.pause(ProcessKind::Guard);
                runs(ProcessKind::Guard)
            }
            Process::Host => {
                let mut frozen = lock(&self.frozen);
                let (_, clock) = frozen.entry(node).or_insert((true_now(), false));
                *clock |= with_clock;
                member.host.freeze(with_clock);
                if let Some(tcp) = &self.tcp {
                    tcp.freeze(node);
                }
                !lock(&self.down).contains(&node)
            }
        }
    }

    fn resume(&self, node: NodeId, process: Process) {
        self.with_member(node, |member| match process {
            Process::Node => member.host.resume(ProcessKind::Node),
            Process::Postgres => member.server.unhang(),
            Process::Guard => member.host.resume(ProcessKind::Guard),
            Process::Host => self.thaw(member),
        });
        self.check_now.notify_one();
    }

    fn destroy(&self, node: NodeId) -> bool {
        if !self.can_spare(node) || !self.can_spare_vote(node) {
            return false;
        }
        // L5 has to know how much WAL the member had.
        self.oracle.check_servers(&self.view());
        self.crash(node, Process::Host);
        self.with_member(node, |member| {
            member.server.wipe();
            member.host.disk().wipe();
        });
        self.oracle.store_lost(node);
        if let Some(member) = lock(&self.members).get_mut(&node) {
            member.destroyed = true;
        }
        true
    }

    fn replace(&self, old: NodeId, new: NodeId) {
        if old == new {
            // A member cannot replace itself, so the plan has to deal with this host.
            self.add_host(new, BTreeMap::new());
            self.start_host(new);
        } else {
            replace_member(&self.shared_self(), old, new, !self.oracle.newest().keeps_data(old));
        }
    }

    fn set_clock_rate(&self, node: NodeId, ppm: i64) {
        self.with_member(node, |member| self.change_rate(member, ppm));
        let mut rates = lock(&self.rates);
        rates.insert(node, ppm);
        let fastest = rates.values().copied().max().unwrap_or_default().max(0);
        let slowest = rates.values().copied().min().unwrap_or_default().min(0);
        drop(rates);
        let bound = i64::try_from(self.plan.cluster.timing.clock_rate_ppm).unwrap_or(i64::MAX);
        self.oracle.clocks_changed(fastest - slowest > bound);
    }

    fn jump_clock(&self, node: NodeId, by_ms: i64) {
        self.with_member(node, |member| member.host.clock().jump_wall_ms(by_ms));
    }

    fn set_disk(&self, node: NodeId, flaws: &DiskFlaws) {
        self.with_member(node, |member| {
            let disk = member.host.disk();
            let factor = flaws.slow.map_or(1.0, |latency| {
                (latency.as_secs_f64() / HEALTHY_SYNC.as_secs_f64()).max(1.0)
            });
            disk.set_slow(factor);
            disk.set_full(flaws.full);
            disk.set_failing(flaws.failing_writes, flaws.failing_syncs);
            disk.set_stalled(flaws.stalled);
            if disk.set_flipped(flaws.flipped) {
                // A damaged last write looks like one that a crash has cut short.
                self.oracle.store_rolled_back(node);
                if self.crash(node, Process::Node) {
                    self.start_node(node);
                }
            }
        });
    }

    fn set_postgres(&self, node: NodeId, flaw: PostgresFlaw, on: bool) -> bool {
        if flaw == PostgresFlaw::FileDamaged && !self.can_spare_data_directory(node) {
            return false;
        }
        self.with_member(node, |member| member.server.set_flaw(flaw, on));
        true
    }

    fn set_sockets(&self, node: NodeId, flaw: SocketFlaw, on: bool) -> bool {
        let Some(tcp) = &self.tcp else { return false };
        let began = on && !tcp.has_flaw(node, flaw);
        tcp.set_flaw(node, flaw, on);
        if began {
            self.start_hostile_clients(node, flaw);
        }
        true
    }

    fn request(&self, request: ClusterRequest, answer: Answer, times: u32, name: Option<u32>) {
        submit_request(&self.shared_self(), &request, answer, times, name);
    }

    fn note(&self, line: String) {
        self.trace_fault(format_args!("{line}"));
    }

    fn missed(&self, what: String) {
        if !self.plan.is_generated {
            self.report_violation("expect", what);
        }
    }

    fn struck(&self, event: usize, nodes: &[NodeId], directions: &[(Endpoint, Endpoint)]) {
        self.fault_began(event, &self.plan.events[event].fault, nodes);
        self.record_fault(event, nodes, directions);
    }

    fn core_chosen(&self, core: BTreeSet<NodeId>) {
        *lock(&self.core) = Some(CoreProgress::new(core, self.limits.clone()));
    }

    fn over(&self, event: usize) {
        self.fault_ended(event);
        self.record_fault_end(event);
    }

    fn cut_off(&self, clients: BTreeSet<u32>) {
        lock(&self.cut_off).insert(true_now(), clients);
    }

    fn heal_everything(&self) {
        if let Some(tcp) = &self.tcp {
            tcp.heal();
        }
        lock(&self.down).clear();
        self.fabric.heal_all();
        lock(&self.rates).clear();
        for node in self.hosts_in_order() {
            self.with_member(node, |member| self.heal_host(member));
        }
    }
}
