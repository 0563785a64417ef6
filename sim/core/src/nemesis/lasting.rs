//! Chooses the core of a plan, and decides which faults last (I13).
//!
//! When the core is chosen, the faults inside it heal. All other faults stay, whatever their `for`
//! says. Later events are trimmed in the same way, so they affect only the members outside the
//! core and the links of those members.

use std::collections::BTreeSet;
use std::time::Duration;

use itertools::Itertools;
use pg_replica_protocol::control::Mode;
use pg_replica_protocol::ids::NodeId;

use super::cuts::Directions;
use super::{FaultInjector, Nemesis, Undo};
use crate::env::endpoint::Endpoint;
use crate::scenario::{Fault, LinkFlaw, Ports, SocketFlaw, Target};

/// The default timeouts must cope with members that are 250 ms apart (round trip).
const TOLERATED_LATENCY: Duration = Duration::from_millis(125);

/// The members outside the core.
#[derive(Debug)]
pub(super) struct Outsiders {
    members: BTreeSet<NodeId>,
    /// The number of hosts, inside and outside the core.
    hosts: usize,
}

impl Outsiders {
    pub(super) fn members(&self) -> impl Iterator<Item = NodeId> {
        self.members.iter().copied()
    }

    /// Whether this fault of a host stays.
    pub(super) fn lasts_on(&self, fault: &Fault, node: NodeId) -> bool {
        self.members.contains(&node) || is_tolerated(fault)
    }

    /// The directions in which this network fault stays.
    pub(super) fn lasting_directions(&self, fault: &Fault, all: &Directions) -> Directions {
        let lasts = |direction: &(Endpoint, Endpoint)| match *direction {
            (Endpoint::Host(from), Endpoint::Host(to)) => {
                self.lasts_on(fault, from) || self.lasts_on(fault, to)
            }
            (Endpoint::Host(node), _) => self.lasts_for_clients(fault, node, all.iter().copied()),
            (_, Endpoint::Host(node)) => {
                self.lasts_for_clients(fault, node, all.iter().map(|(from, to)| (*to, *from)))
            }
            _ => false,
        };
        all.iter().copied().filter(lasts).collect()
    }

    /// Whether the fault stays between `node` and the clients. The members cannot detect a fault
    /// that affects only clients, so an outsider stays blocked for the clients only if it is
    /// blocked for all other members too. A forgotten connection is the client's own problem.
    fn lasts_for_clients(
        &self,
        fault: &Fault,
        node: NodeId,
        directions: impl Iterator<Item = (Endpoint, Endpoint)>,
    ) -> bool {
        let is_to_member = |(from, to): &(Endpoint, Endpoint)| {
            *from == Endpoint::Host(node) && matches!(to, Endpoint::Host(_))
        };
        let affects_all_members = directions.filter(is_to_member).count() + 1 == self.hosts;
        let is_block = matches!(fault, Fault::Partition { .. } | Fault::Firewall { .. });
        matches!(fault, Fault::HalfOpen { .. })
            || (is_block && affects_all_members && self.members.contains(&node))
    }
}

/// Whether a member must keep working under this fault, which may therefore stay inside the core.
fn is_tolerated(fault: &Fault) -> bool {
    if let Fault::Link { flaw: LinkFlaw::Latency { delay }, .. } = fault {
        return *delay <= TOLERATED_LATENCY;
    }
    if let Fault::Firewall { from, to, ports, .. } = fault {
        // The members then replicate through their nodes.
        return (*from, *to, *ports) == (Some(Target::All), Target::All, Ports::Postgres);
    }
    matches!(fault, Fault::LogStall { .. } | Fault::Sockets { flaw: SocketFlaw::DnsOutage, .. })
}

impl<M: FaultInjector> Nemesis<'_, M> {
    /// Whether this event stays beyond its `for`. A crash loop keeps restarting its process.
    pub(super) fn is_lasting(&self, index: usize) -> bool {
        self.outsiders.is_some()
            && !matches!(self.plan.events[index].fault, Fault::CrashLoop { .. })
    }

    /// Chooses the core, and heals the faults inside it.
    pub(super) fn choose_core(&mut self, without: Target) {
        let hosts = self.machines.hosts();
        let mut core = BTreeSet::from_iter(hosts.iter().copied());
        let mut members = BTreeSet::new();
        for node in self.resolve(self.plan.events.len(), without) {
            if self.can_serve_without(&core, node) {
                core.remove(&node);
                members.insert(node);
            }
        }
        self.machines.note(format!("the core is {}; its faults end", core.iter().join(", ")));
        let outsiders = Outsiders { members, hosts: hosts.len() };
        for (index, all) in std::mem::take(&mut self.undo) {
            let fault = &self.plan.events[index].fault;
            let directions = all.iter().filter_map(Undo::direction).collect();
            let directions = outsiders.lasting_directions(fault, &directions);
            for undo in all {
                let lasts = undo.direction().is_some_and(|it| directions.contains(&it))
                    || undo.node().is_some_and(|node| outsiders.lasts_on(fault, node));
                if lasts {
                    self.undo.entry(index).or_default().push(undo);
                } else {
                    self.undo(index, undo);
                }
            }
            if !self.undo.contains_key(&index) {
                self.machines.over(index);
            }
        }
        self.outsiders = Some(outsiders);
        self.machines.core_chosen(core);
    }

    /// Whether the rest of the core is a majority of the voters, and has enough data members for
    /// a primary and its synchronous standbys.
    fn can_serve_without(&self, core: &BTreeSet<NodeId>, node: NodeId) -> bool {
        let cluster = &self.plan.cluster;
        let voters = cluster.members().filter(|it| !cluster.no_vote.contains(it));
        let voters: Vec<NodeId> = voters.collect();
        let data = voters.iter().filter(|it| cluster.keeps_data(**it));
        let stays = |it: &&NodeId| core.contains(it) && **it != node;
        let confirmations = match cluster.mode {
            Mode::Async => 0,
            Mode::QuorumSync if cluster.allow_single_copy => 0,
            Mode::QuorumSync => (data.clone().count() / 2).max(1),
        };
        voters.iter().filter(stays).count() * 2 > voters.len()
            && data.filter(stays).count() > confirmations
    }
}

impl Undo {
    /// The network direction that is affected until this is undone.
    fn direction(&self) -> Option<(Endpoint, Endpoint)> {
        if let Self::Firewall(rule) = self {
            return Some((rule.from, rule.to));
        }
        if let Self::Unblock(from, to, _) | Self::Link(from, to) = self {
            Some((*from, *to))
        } else {
            None
        }
    }

    /// The host that is affected until this is undone.
    fn node(&self) -> Option<NodeId> {
        match self {
            Self::Restart(node, _)
            | Self::Resume(node, _)
            | Self::LogStall(node)
            | Self::ClockRate(node)
            | Self::Disk(node)
            | Self::Postgres(node, _)
            | Self::Sockets(node, _)
            | Self::Replace(node, _) => Some(*node),
            Self::Unblock(..) | Self::Firewall(_) | Self::Link(..) | Self::Copy(_) => None,
        }
    }
}
