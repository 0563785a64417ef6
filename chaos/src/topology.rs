//! Converts the simulator's description of hosts and links into the form that the lab uses.

use std::net::Ipv4Addr;

use harness::lab::{self, LinkKind};
use sim::env::endpoint::Endpoint;
use sim::env::fabric::{FirewallRule, LinkFault, Port};
use sim::scenario::{Fault, LinkFlaw, Plan, PostgresFlaw, SocketFlaw};

/// The IP address of a member, a client or the operator.
pub(crate) fn address(endpoint: Endpoint) -> Ipv4Addr {
    match endpoint {
        Endpoint::Host(node) => lab::host_address(node),
        Endpoint::Client(number) => lab::client_address(number),
        Endpoint::Operator => lab::OPERATOR_ADDRESS,
    }
}

pub(crate) fn port(port: Port) -> lab::Port {
    match port {
        Port::Node => lab::Port::Node,
        Port::Postgres => lab::Port::Postgres,
    }
}

pub(crate) fn firewall_rule(rule: FirewallRule) -> lab::FirewallRule {
    let direction = (address(rule.from), address(rule.to));
    lab::FirewallRule { direction, port: rule.port.map(port), refuses: rule.refuses }
}

pub(crate) fn link_fault(fault: LinkFault) -> lab::LinkFault {
    let LinkFault { loss, extra, jitter, duplicate, kbit } = fault;
    lab::LinkFault { loss, extra, jitter, duplicate, kbit }
}

pub(crate) fn link_kind(plan: &Plan) -> LinkKind {
    let loses = |flaw: &LinkFlaw| matches!(flaw, LinkFlaw::Loss { .. });
    let delays = |fault: &Fault| matches!(fault, Fault::Link { flaw, .. } if !loses(flaw));
    if plan.events.iter().any(|event| delays(&event.fault)) {
        LinkKind::Relayed
    } else {
        LinkKind::Kernel
    }
}

/// Whether the hosts of a plan need disks of their own.
pub(crate) fn needs_disks(plan: &Plan) -> bool {
    plan.events.iter().any(|event| {
        let of_data = [PostgresFlaw::DiskFull, PostgresFlaw::DiskStall];
        matches!(&event.fault, Fault::Disk { .. } | Fault::PowerLoss { .. })
            || matches!(&event.fault, Fault::Postgres { flaw, .. } if of_data.contains(flaw))
    })
}

/// Whether the members of a plan have to know each other by name.
pub(crate) fn needs_names(plan: &Plan) -> bool {
    let mut faults = plan.events.iter().map(|event| &event.fault);
    faults.any(|fault| matches!(fault, Fault::Sockets { flaw: SocketFlaw::DnsOutage, .. }))
}

/// Whether the nodes of a plan have to log through pipes.
pub(crate) fn needs_log_pipes(plan: &Plan) -> bool {
    plan.events.iter().any(|event| matches!(event.fault, Fault::LogStall { .. }))
}
