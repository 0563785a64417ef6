//! Determines which links are affected by a partition or link fault, and in which direction.

use itertools::iproduct;
use pg_replica_protocol::ids::NodeId;

use crate::env::endpoint::Endpoint;
use crate::env::fabric::Port;
use crate::scenario::{Links, Ports, Shape, Side, Target};

use super::FaultInjector;

/// Network directions, each from one endpoint to another.
pub(super) type Directions = Vec<(Endpoint, Endpoint)>;

/// The random choices of one event.
pub(super) struct Choices<'a> {
    /// Resolves a target to existing hosts.
    pub(super) resolve: &'a dyn Fn(Target) -> Vec<NodeId>,
    /// Returns a random number below its argument.
    pub(super) draw: &'a dyn Fn(usize) -> usize,
}

/// The port that a partition blocks. `None` means both.
pub(super) fn port(ports: Ports) -> Option<Port> {
    match ports {
        Ports::All => None,
        Ports::Node => Some(Port::Node),
        Ports::Postgres => Some(Port::Postgres),
    }
}

/// The directions that a partition of this shape blocks.
pub(super) fn of(
    shape: &Shape,
    choices: &Choices<'_>,
    machines: &impl FaultInjector,
) -> Directions {
    let resolve = choices.resolve;
    match shape {
        Shape::Halves => {
            let hosts = shuffled(machines.hosts(), choices);
            let clients = shuffled(machines.clients(), choices);
            let (left, right) = hosts.split_at(hosts.len() / 2);
            let (with_left, with_right) = clients.split_at(clients.len() / 2);
            separate(&[places(left, with_left), with_operator(places(right, with_right))])
        }
        Shape::Minority => isolate(&resolve(Target::Minority), None, choices, machines),
        Shape::Isolate { target, clients } => {
            isolate(&resolve(*target), Some(*clients), choices, machines)
        }
        Shape::MajoritiesRing => ring(&shuffled(machines.hosts(), choices)),
        Shape::OneWay { from, to } => pairs(&resolve(*from), &resolve(*to)),
        Shape::PeersOnly { target } => {
            let inside = resolve(*target);
            let mut outside = machines.hosts();
            outside.retain(|node| !inside.contains(node));
            let mut directions = pairs(&inside, &outside);
            directions.extend(pairs(&outside, &inside));
            directions
        }
        Shape::Sides(sides) => separate(&resolve_sides(sides, choices, machines)),
    }
}

/// The directions that a link fault disturbs.
pub(super) fn links(
    links: Links,
    choices: &Choices<'_>,
    machines: &impl FaultInjector,
) -> Directions {
    let resolve = choices.resolve;
    let everywhere = with_operator(places(&machines.hosts(), &machines.clients()));
    let all = everywhere
        .iter()
        .flat_map(|from| everywhere.iter().map(move |to| (*from, *to)))
        .filter(|(from, to)| from != to);
    match links {
        Links::All => all.collect(),
        Links::Of(target) => {
            let ends = places(&resolve(target), &[]);
            all.filter(|(from, to)| ends.contains(from) || ends.contains(to)).collect()
        }
        Links::OneWay { from, to } => pairs(&resolve(from), &resolve(to)),
    }
}

/// The directions in which a firewall blocks the opening of connections.
pub(super) fn firewall(
    from: Option<Target>,
    to: Target,
    choices: &Choices<'_>,
    machines: &impl FaultInjector,
) -> Directions {
    let listeners = places(&(choices.resolve)(to), &[]);
    let openers = match from {
        Some(from) => places(&(choices.resolve)(from), &[]),
        None => with_operator(places(&machines.hosts(), &machines.clients())),
    };
    iproduct!(openers, listeners).filter(|(opener, listener)| opener != listener).collect()
}

/// Separates these hosts and some clients from all others. `clients: None` takes as many clients as
/// the hosts' share.
fn isolate(
    inside: &[NodeId],
    clients: Option<u32>,
    choices: &Choices<'_>,
    machines: &impl FaultInjector,
) -> Directions {
    let hosts = machines.hosts();
    if inside.is_empty() || inside.len() == hosts.len() {
        return Vec::new();
    }
    let mut outside_clients = shuffled(machines.clients(), choices);
    let fair = outside_clients.len() * inside.len() / hosts.len();
    let count = clients.map_or(fair, |count| count as usize).min(outside_clients.len());
    let inside_clients: Vec<u32> = outside_clients.drain(..count).collect();
    let outside: Vec<NodeId> = hosts.into_iter().filter(|node| !inside.contains(node)).collect();
    let outer = with_operator(places(&outside, &outside_clients));
    separate(&[places(inside, &inside_clients), outer])
}

/// The sides as written in the plan. A member named on two sides belongs to the first.
fn resolve_sides(
    sides: &[Side],
    choices: &Choices<'_>,
    machines: &impl FaultInjector,
) -> Vec<Vec<Endpoint>> {
    let mut free_hosts = machines.hosts();
    let mut free_clients = machines.clients();
    let mut resolve_sides = Vec::new();
    for side in sides {
        let mut group = Vec::new();
        for node in side.members.iter().flat_map(|target| (choices.resolve)(*target)) {
            if let Some(index) = free_hosts.iter().position(|free| *free == node) {
                free_hosts.remove(index);
                group.push(Endpoint::Host(node));
            }
        }
        let count = (side.clients as usize).min(free_clients.len());
        group.extend(free_clients.drain(..count).map(Endpoint::Client));
        resolve_sides.push(group);
    }
    // Members and clients on no side reach everyone, unless one side is `others`.
    if let Some(index) = sides.iter().position(|side| side.rest) {
        resolve_sides[index].extend(with_operator(places(&free_hosts, &free_clients)));
    }
    resolve_sides
}

/// Every member reaches a majority, including itself, and no two members reach the same one. With
/// three members this is a chain.
fn ring(hosts: &[NodeId]) -> Directions {
    let count = hosts.len();
    let reach = (count / 2).div_ceil(2);
    let mut directions = Vec::new();
    for (index, from) in hosts.iter().enumerate() {
        for (other, to) in hosts.iter().enumerate() {
            let separate = index.abs_diff(other).min(count - index.abs_diff(other));
            let chain_end = count <= 2 * reach + 1 && index.abs_diff(other) + 1 == count;
            if index != other && (separate > reach || chain_end) {
                directions.push((Endpoint::Host(*from), Endpoint::Host(*to)));
            }
        }
    }
    directions
}

fn separate(resolve_sides: &[Vec<Endpoint>]) -> Directions {
    let mut directions = Vec::new();
    for (index, left) in resolve_sides.iter().enumerate() {
        for right in &resolve_sides[index + 1..] {
            for (a, b) in left.iter().flat_map(|a| right.iter().map(move |b| (*a, *b))) {
                directions.push((a, b));
                directions.push((b, a));
            }
        }
    }
    directions
}

fn pairs(from: &[NodeId], to: &[NodeId]) -> Directions {
    from.iter()
        .flat_map(|a| to.iter().map(move |b| (Endpoint::Host(*a), Endpoint::Host(*b))))
        .filter(|(a, b)| a != b)
        .collect()
}

fn places(hosts: &[NodeId], clients: &[u32]) -> Vec<Endpoint> {
    let hosts = hosts.iter().copied().map(Endpoint::Host);
    hosts.chain(clients.iter().copied().map(Endpoint::Client)).collect()
}

fn with_operator(mut group: Vec<Endpoint>) -> Vec<Endpoint> {
    group.push(Endpoint::Operator);
    group
}

fn shuffled<T>(mut list: Vec<T>, choices: &Choices<'_>) -> Vec<T> {
    for end in (1..list.len()).rev() {
        list.swap(end, (choices.draw)(end + 1));
    }
    list
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn in_overlapping_majorities_every_member_reaches_a_majority() {
        for count in [3_u64, 5, 7] {
            let hosts: Vec<NodeId> = (1..=count).map(NodeId).collect();
            let directions = ring(&hosts);
            assert!(!directions.is_empty());
            for node in &hosts {
                let cut =
                    directions.iter().filter(|(from, _)| *from == Endpoint::Host(*node)).count();
                assert!((hosts.len() - cut) * 2 > hosts.len(), "{node} of {count} sees a majority");
            }
        }
    }
}
