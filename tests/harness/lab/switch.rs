//! The switch: a bridge in a namespace of its own, with nftables rules that drop packets.
//!
//! Partitions are implemented here rather than on the hosts. The rules are replaced in a single
//! nftables transaction, so any partition starts and ends atomically for all hosts. As with a real
//! link failure, the hosts see only missing packets.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;

use parking_lot::Mutex;
use pg_replica_protocol::ids::NodeId;

use super::link::{Direction, LinkFault, LinkKind, RelayedLink};
use super::namespace::Namespace;
use super::{host_address, run, run_with_input};

/// The ports of the nodes, for other nodes and for operators.
const NODE_PORTS: &str = "{ 7400, 8008 }";
const POSTGRES_PORTS: &str = "{ 5432 }";

/// The rules that never change. Each direction is cut separately. The packets of a connection flow
/// both ways, so the port may be at either end.
const TABLE: &str = "
table bridge lab {
    set silent { type ipv4_addr; }
    set cut_all { type ipv4_addr . ipv4_addr; }
    set cut_node { type ipv4_addr . ipv4_addr; }
    set cut_postgres { type ipv4_addr . ipv4_addr; }
    chain lossy { }
    chain between {
        type filter hook forward priority 0; policy accept;
        ip saddr @silent drop
        ip daddr @silent drop
        ip saddr . ip daddr @cut_all drop
        ip saddr . ip daddr @cut_node tcp dport NODE drop
        ip saddr . ip daddr @cut_node tcp sport NODE drop
        ip saddr . ip daddr @cut_postgres tcp dport POSTGRES drop
        ip saddr . ip daddr @cut_postgres tcp sport POSTGRES drop
        jump lossy
    }
}
";

/// Ends all faults.
const FLUSH: &str = "
flush chain bridge lab lossy
flush set bridge lab silent
flush set bridge lab cut_all
flush set bridge lab cut_node
flush set bridge lab cut_postgres
";

/// The two kinds of traffic. A fault can block one of them and leave the other alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Port {
    /// Requests between nodes, and from operators to nodes.
    Node,
    /// Replication and client connections.
    Postgres,
}

#[derive(Debug, Default)]
pub struct NetworkFaults {
    /// Hosts that can neither send nor receive.
    pub silent: BTreeSet<NodeId>,
    /// How many faults cut each direction, for one kind of port or for all.
    pub blocks: BTreeMap<(Direction, Option<Port>), u32>,
    /// How each direction is disturbed. The switch only loses packets; `link` does the rest.
    pub links: BTreeMap<Direction, LinkFault>,
}

impl NetworkFaults {
    /// The commands for nftables that replace all earlier faults by these.
    fn rules(&self) -> String {
        let mut rules = FLUSH.to_owned();
        for node in &self.silent {
            let _ = writeln!(rules, "add element bridge lab silent {{ {} }}", host_address(*node));
        }
        for (((from, to), port), _) in self.blocks.iter().filter(|(_, count)| **count > 0) {
            let set = match port {
                None => "cut_all",
                Some(Port::Node) => "cut_node",
                Some(Port::Postgres) => "cut_postgres",
            };
            let _ = writeln!(rules, "add element bridge lab {set} {{ {from} . {to} }}");
        }
        for ((from, to), fault) in &self.links {
            let _ = writeln!(
                rules,
                "add rule bridge lab lossy ip saddr {from} ip daddr {to} \
                 numgen random mod 1000 < {:.0} drop",
                fault.loss * 1_000.0
            );
        }
        rules
    }
}

#[derive(Debug)]
pub struct Switch {
    /// The faults. Cuts and packet loss take effect with `apply_faults`, delays at once.
    pub faults: Arc<Mutex<NetworkFaults>>,
    /// The rules that are in force.
    applied: Mutex<String>,
    namespace: String,
    link_kind: LinkKind,
    relayed_links: Mutex<Vec<RelayedLink>>,
}

impl Switch {
    /// Builds a switch, and sets how hosts will be connected to it.
    pub(super) fn build(namespace: String, link_kind: LinkKind) -> io::Result<Self> {
        run("ip", &["netns", "add", &namespace])?;
        run("ip", &["-n", &namespace, "link", "add", "name", "hub", "type", "bridge"])?;
        run("ip", &["-n", &namespace, "link", "set", "hub", "up"])?;
        let (faults, relayed_links) = Default::default();
        let applied = Mutex::new(FLUSH.to_owned());
        let switch = Self { faults, applied, namespace, link_kind, relayed_links };
        switch.nft(&TABLE.replace("NODE", NODE_PORTS).replace("POSTGRES", POSTGRES_PORTS))?;
        Ok(switch)
    }

    /// Creates a namespace with these addresses, and connects it to the switch under the name
    /// `port`.
    pub(super) fn connect(
        &self,
        namespace: &str,
        port: &str,
        addresses: impl IntoIterator<Item = Ipv4Addr>,
    ) -> io::Result<Namespace> {
        let switch = self.namespace.as_str();
        run("ip", &["netns", "add", namespace])?;
        if self.link_kind == LinkKind::Relayed {
            let link =
                RelayedLink::create((namespace, "eth0"), (switch, port), self.faults.clone())?;
            self.relayed_links.lock().push(link);
        } else {
            let link =
                ["-n", switch, "link", "add", "name", port, "type", "veth", "peer", "name", "eth0"];
            run("ip", &[&link[..], &["netns", namespace]].concat())?;
        }
        run("ip", &["-n", switch, "link", "set", port, "master", "hub", "up"])?;
        run("ip", &["-n", namespace, "link", "set", "lo", "up"])?;
        for address in addresses {
            let address = format!("{address}/16");
            run("ip", &["-n", namespace, "address", "add", &address, "dev", "eth0"])?;
        }
        run("ip", &["-n", namespace, "link", "set", "eth0", "up"])?;
        Namespace::enter(namespace)
    }

    /// Removes the links that this process relays.
    pub(super) fn close_relayed_links(&self) {
        self.relayed_links.lock().clear();
    }

    /// Lets all changes of `faults` take effect, at one instant.
    pub fn apply_faults(&self) -> io::Result<()> {
        let mut applied = self.applied.lock();
        let rules = self.faults.lock().rules();
        if rules != *applied {
            self.nft(&rules)?;
            *applied = rules;
        }
        Ok(())
    }

    /// Applies all rules at once, or none.
    fn nft(&self, rules: &str) -> io::Result<()> {
        run_with_input("ip", &["netns", "exec", &self.namespace, "nft", "-f", "-"], rules)
    }
}
