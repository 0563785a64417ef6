//! The faults of a recorded run: when each was active, and which members and clients it affected.

use std::collections::BTreeSet;
use std::time::Duration;

use pg_replica_protocol::ids::NodeId;

use crate::env::endpoint::Endpoint;
use crate::record::recording::{FaultEffect, Recording};
use crate::scenario::{Fault, Plan, Process};

/// Up to this number, cut network directions are listed one by one.
const DIRECTIONS_LISTED_MAX: usize = 6;

/// The members and clients that a fault affected.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Affected {
    /// The members whose lanes are tinted: for a partition, those on the smaller side.
    pub(super) nodes: BTreeSet<NodeId>,
    /// The affected members and clients as text.
    pub(super) text: String,
}

/// One event of the plan and some members that it affected. An event that affects them repeatedly,
/// such as a crash loop, has one span.
pub(super) struct FaultSpan {
    event: usize,
    pub(super) fault: Fault,
    /// When it began.
    pub(super) from: Duration,
    /// When it ended. `None`: it lasted to the end of the run, or had no duration.
    pub(super) healed: Option<Duration>,
    /// How often it hit these members.
    pub(super) times: usize,
    pub(super) affected: Affected,
}

impl FaultSpan {
    /// The fault and the members that it affected, for people.
    pub(super) fn describe(&self) -> String {
        let colon = if self.affected.text.is_empty() { "" } else { ": " };
        format!("{}{colon}{}", self.fault.title(), self.affected.text)
    }
}

/// All faults of a run, in the order of their beginning.
pub(super) fn fault_spans(plan: &Plan, recording: &Recording) -> Vec<FaultSpan> {
    let members: Vec<NodeId> = recording.members.keys().copied().collect();
    let clients = plan.workload.clients();
    let mut fault_spans: Vec<FaultSpan> = Vec::new();
    for effect in &recording.fault_effects {
        let Some(fault) = plan.events.get(effect.event).map(|event| event.fault.clone()) else {
            continue;
        };
        let affected = affected(effect, &fault, &members, clients);
        let (event, from, healed) = (effect.event, effect.at, effect.healed);
        match fault_spans.iter_mut().find(|span| span.event == event && span.affected == affected) {
            Some(span) => (span.healed, span.times) = (healed, span.times + 1),
            None => fault_spans.push(FaultSpan { event, fault, from, healed, times: 1, affected }),
        }
    }
    fault_spans
}

/// Whether a fault has no duration.
pub(super) fn is_instant(fault: &Fault) -> bool {
    match fault {
        Fault::Request { .. }
        | Fault::ClockJump { .. }
        | Fault::Install { .. }
        | Fault::HalfOpen { .. } => true,
        Fault::Postgres { flaw, .. } => flaw.happens_once(),
        Fault::Older { whole_host, .. } => !whole_host,
        // The node restarts PostgreSQL.
        Fault::Crash { process, .. } => *process == Process::Postgres,
        Fault::Partition { .. }
        | Fault::Firewall { .. }
        | Fault::LogStall { .. }
        | Fault::Sockets { .. }
        | Fault::Link { .. }
        | Fault::CrashLoop { .. }
        | Fault::Freeze { .. }
        | Fault::PowerLoss { .. }
        | Fault::HostCopy { .. }
        | Fault::ReplaceHost { .. }
        | Fault::ClockRate { .. }
        | Fault::Disk { .. } => false,
    }
}

/// The members and clients that a fault affected, in a run with these members and clients.
fn affected(effect: &FaultEffect, fault: &Fault, members: &[NodeId], clients: u32) -> Affected {
    if effect.directions.is_empty() {
        let nodes: BTreeSet<NodeId> = effect.nodes.iter().copied().collect();
        return Affected { text: names(nodes.iter().copied().map(Endpoint::Host)), nodes };
    }
    if matches!(fault, Fault::Partition { .. })
        && let Some(sides) = sides(effect, members, clients)
    {
        return sides;
    }
    let named =
        |place: &Endpoint| if let Endpoint::Host(node) = place { Some(*node) } else { None };
    let touches = |node: &NodeId| {
        let place = Endpoint::Host(*node);
        effect.directions.iter().all(|(from, to)| *from == place || *to == place)
    };
    let central: BTreeSet<NodeId> = members.iter().copied().filter(touches).collect();
    let senders: BTreeSet<NodeId> =
        effect.directions.iter().filter_map(|(from, _)| named(from)).collect();
    let everybody = senders.len() == members.len();
    let text = if effect.directions.len() <= DIRECTIONS_LISTED_MAX {
        let directions = effect.directions.iter().map(|(from, to)| format!("{from} \u{2192} {to}"));
        directions.collect::<Vec<String>>().join(", ")
    } else if central.is_empty() && everybody {
        "all members".into()
    } else {
        let who = if central.is_empty() { &senders } else { &central };
        names(who.iter().copied().map(Endpoint::Host))
    };
    let nodes = match (central.is_empty(), everybody) {
        (false, _) => central,
        (true, false) => senders,
        (true, true) => BTreeSet::new(),
    };
    Affected { nodes, text }
}

/// The sides of a partition: the groups that remain when every link is removed that is cut in both
/// directions. `None` if all hosts are still connected.
fn sides(effect: &FaultEffect, members: &[NodeId], clients: u32) -> Option<Affected> {
    let directions: BTreeSet<(Endpoint, Endpoint)> = effect.directions.iter().copied().collect();
    let hosts = members.iter().copied().map(Endpoint::Host);
    let everybody = hosts.chain((0..clients).map(Endpoint::Client)).chain([Endpoint::Operator]);
    let mut left: BTreeSet<Endpoint> = everybody.collect();
    let mut sides: Vec<BTreeSet<Endpoint>> = Vec::new();
    while let Some(first) = left.pop_first() {
        let mut side = BTreeSet::from([first]);
        let mut open = vec![first];
        while let Some(place) = open.pop() {
            // Clients and the operator have connections to hosts only.
            let linked = |other: &Endpoint| {
                let has_host =
                    matches!(place, Endpoint::Host(_)) || matches!(other, Endpoint::Host(_));
                has_host
                    && !(directions.contains(&(place, *other))
                        && directions.contains(&(*other, place)))
            };
            let reached: Vec<Endpoint> = left.iter().copied().filter(linked).collect();
            for other in reached {
                left.remove(&other);
                side.insert(other);
                open.push(other);
            }
        }
        sides.push(side);
    }
    let hosts_of = |side: &BTreeSet<Endpoint>| {
        side.iter().filter(|place| matches!(place, Endpoint::Host(_))).count()
    };
    sides.sort_by_key(|side| std::cmp::Reverse(hosts_of(side)));
    if sides.iter().filter(|side| hosts_of(side) > 0).count() < 2 {
        return None;
    }
    let cut_off = sides.iter().skip(1).flatten();
    let nodes = cut_off.filter_map(|place| match place {
        Endpoint::Host(node) => Some(*node),
        Endpoint::Client(_) | Endpoint::Operator => None,
    });
    let text: Vec<String> = sides.iter().map(describe_side).collect();
    let text = match text.as_slice() {
        [majority, minority] => format!("{minority} cut off from {majority}"),
        _ => text.join(" | "),
    };
    Some(Affected { nodes: nodes.collect(), text })
}

/// A side of a partition, for example `n1 + 2 clients`.
fn describe_side(side: &BTreeSet<Endpoint>) -> String {
    let is_client = |place: &&Endpoint| matches!(place, Endpoint::Client(_));
    let mut parts =
        vec![names(side.iter().filter(|place| matches!(place, Endpoint::Host(_))).copied())];
    match side.iter().filter(is_client).count() {
        0 => {}
        1 => parts.push("1 client".into()),
        number => parts.push(format!("{number} clients")),
    }
    parts.retain(|part| !part.is_empty());
    parts.join(" + ")
}

fn names(places: impl Iterator<Item = Endpoint>) -> String {
    places.map(|place| place.to_string()).collect::<Vec<String>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scenario::{Document, Ports, Shape, SocketFlaw, Target, read};

    const MEMBERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

    fn effect(nodes: &[u64], directions: &[(Endpoint, Endpoint)]) -> FaultEffect {
        let nodes = nodes.iter().copied().map(NodeId).collect();
        FaultEffect {
            event: 0,
            at: Duration::ZERO,
            healed: None,
            nodes,
            directions: directions.to_vec(),
        }
    }

    fn host(number: u64) -> Endpoint {
        Endpoint::Host(NodeId(number))
    }

    fn cut() -> Fault {
        Fault::Partition { shape: Shape::Halves, ports: Ports::All }
    }

    #[test]
    fn a_partition_affects_the_members_on_the_smaller_side() {
        let mut directions = Vec::new();
        for inside in [host(3), Endpoint::Client(0)] {
            for outside in [host(1), host(2), Endpoint::Client(1), Endpoint::Operator] {
                directions.extend([(inside, outside), (outside, inside)]);
            }
        }
        directions.extend([(Endpoint::Client(1), host(3)), (host(3), Endpoint::Client(1))]);
        let affected = affected(&effect(&[], &directions), &cut(), &MEMBERS, 2);
        assert_eq!(affected.nodes, BTreeSet::from([NodeId(3)]));
        assert_eq!(affected.text, "n3 + 1 client cut off from n1 n2 + 1 client");
    }

    #[test]
    fn a_one_way_partition_is_described_by_its_direction() {
        let affected = affected(&effect(&[], &[(host(1), host(2))]), &cut(), &MEMBERS, 0);
        assert_eq!(affected.nodes, BTreeSet::from([NodeId(1), NodeId(2)]));
        assert_eq!(affected.text, "n1 \u{2192} n2");
    }

    #[test]
    fn a_fault_of_hosts_is_described_by_their_names() {
        let affected = affected(&effect(&[1, 2], &[]), &cut(), &MEMBERS, 0);
        assert_eq!((affected.text.as_str(), affected.nodes.len()), ("n1 n2", 2));
    }

    #[test]
    fn forgotten_connections_have_no_duration_but_a_flood_has() {
        let fault = |flaw| Fault::Sockets { target: Target::Primary, flaw };
        assert!(is_instant(&Fault::HalfOpen { target: Target::Primary, ports: Ports::All }));
        assert!(!is_instant(&fault(SocketFlaw::Flood)) && !is_instant(&cut()));
    }

    #[test]
    fn repeated_effects_on_the_same_members_form_one_span() {
        let text = "claim = \"c\"\nduration = \"9s\"\n[[event]]\nat = \"1s\"\n\
                    fault = \"crash-loop\"\nprocess = \"postgres\"\nperiod = \"1s\"\n\
                    target = \"node:2\"\nfor = \"3s\"\n";
        let Ok(Document::Plan(plan)) = read("test.toml", text) else { panic!("a scenario") };
        let at = |nodes: &[u64], from, until| FaultEffect {
            at: Duration::from_secs(from),
            healed: Some(Duration::from_secs(until)),
            ..effect(nodes, &[])
        };
        let fault_effects = vec![at(&[2], 1, 2), at(&[3], 2, 3), at(&[2], 3, 4)];
        let spans = fault_spans(&plan, &Recording { fault_effects, ..Recording::default() });
        let seen: Vec<_> = spans
            .iter()
            .map(|span| (span.affected.text.as_str(), span.from, span.healed, span.times))
            .collect();
        let second = Duration::from_secs;
        assert_eq!(
            seen,
            [("n2", second(1), Some(second(4)), 2), ("n3", second(2), Some(second(3)), 1)]
        );
    }
}
