//! The switch: a bridge in a namespace of its own, with nftables rules that drop packets.
//!
//! Partitions are implemented here rather than on the hosts. The rules are replaced in a single
//! nftables transaction, so any partition starts and ends atomically for all hosts. As with a real
//! link failure, the hosts see only missing packets.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fs, io};

use itertools::Itertools;
use parking_lot::Mutex;
use pg_replica_protocol::ids::NodeId;

use super::link::{Direction, LinkFault, LinkKind, RelayedLink};
use super::namespace::{Namespace, run_inside};
use super::{host_address, run, run_with_input};

/// The rules that never change. Each direction is cut separately. The packets of a connection flow
/// both ways, so the port may be at either end.
const TABLE: &str = "
table bridge lab {
    set silent { type ipv4_addr; }
    set cut_all { type ipv4_addr . ipv4_addr; }
    set cut_node { type ipv4_addr . ipv4_addr; }
    set cut_postgres { type ipv4_addr . ipv4_addr; }
    set forgotten { type ipv4_addr . inet_service . ipv4_addr . inet_service; }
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
        ip saddr . tcp sport . ip daddr . tcp dport @forgotten drop
        jump lossy
    }
}
";

/// Ends all faults.
const FLUSH: &str = "
flush chain bridge lab lossy
flush set bridge lab forgotten
flush set bridge lab silent
flush set bridge lab cut_all
flush set bridge lab cut_node
flush set bridge lab cut_postgres
";

/// An empty firewall for one host. Many kernels cannot reject packets on a bridge, so these rules
/// are not part of the switch.
const FIREWALL: &str = "
table ip lab { chain firewall { type filter hook input priority 0; policy accept; }; }
flush chain ip lab firewall
";

/// The two kinds of traffic. A fault can block one of them and leave the other alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Port {
    /// Requests between nodes, and from operators to nodes.
    Node,
    /// Replication and client connections.
    Postgres,
}

impl Port {
    /// The port numbers. `None` stands for both kinds.
    fn numbers(port: Option<Self>) -> &'static [u16] {
        match port {
            Some(Self::Node) => &[7400, 8008],
            Some(Self::Postgres) => &[5432],
            None => &[7400, 8008, 5432],
        }
    }

    /// The same as a set for nftables.
    fn set(port: Option<Self>) -> String {
        format!("{{ {} }}", Self::numbers(port).iter().join(", "))
    }
}

/// Blocks the connections that one host opens to another, like a rule on the destination port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FirewallRule {
    /// The host that opens the connections, and the one that listens.
    pub direction: Direction,
    /// `None` means both kinds.
    pub port: Option<Port>,
    /// Whether to respond with a reset. Otherwise the packets are dropped.
    pub refuses: bool,
}

#[derive(Debug, Default)]
pub struct NetworkFaults {
    /// Hosts that can neither send nor receive.
    pub silent: BTreeSet<NodeId>,
    /// How many faults cut each direction, for one kind of port or for all.
    pub blocks: BTreeMap<(Direction, Option<Port>), u32>,
    pub firewall: Vec<FirewallRule>,
    /// The source and destination of packets that belong to forgotten connections.
    pub forgotten: BTreeSet<(SocketAddrV4, SocketAddrV4)>,
    /// How each direction is disturbed. The switch only loses packets; `link` does the rest.
    pub links: BTreeMap<Direction, LinkFault>,
}

impl NetworkFaults {
    /// The commands for nftables that replace the firewall of the host with this address.
    fn firewall_of(&self, host: Ipv4Addr) -> String {
        let mut rules = FIREWALL.to_owned();
        for rule in self.firewall.iter().filter(|rule| rule.direction.1 == host) {
            let verdict = if rule.refuses { "reject with tcp reset" } else { "drop" };
            let packets =
                format!("ip saddr {} tcp dport {}", rule.direction.0, Port::set(rule.port));
            let _ = writeln!(rules, "add rule ip lab firewall {packets} {verdict}");
        }
        rules
    }

    /// The commands for nftables that replace all earlier faults in the switch by these.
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
        for (from, to) in &self.forgotten {
            let key = format!("{} . {} . {} . {}", from.ip(), from.port(), to.ip(), to.port());
            let _ = writeln!(rules, "add element bridge lab forgotten {{ {key} }}");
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
    /// The rules that are in force in each namespace, unless they are the initial ones.
    applied: Mutex<BTreeMap<String, String>>,
    namespace: String,
    link_kind: LinkKind,
    relayed_links: Mutex<Vec<RelayedLink>>,
    has_small_packets: AtomicBool,
    /// The namespace that has each address.
    owners: Mutex<BTreeMap<Ipv4Addr, String>>,
}

impl Switch {
    /// Builds a switch, and sets how hosts will be connected to it.
    pub(super) fn build(namespace: String, link_kind: LinkKind) -> io::Result<Self> {
        run("ip", &["netns", "add", &namespace])?;
        run("ip", &["-n", &namespace, "link", "add", "name", "hub", "type", "bridge"])?;
        run("ip", &["-n", &namespace, "link", "set", "hub", "up"])?;
        let switch = Self {
            faults: Arc::default(),
            applied: Mutex::default(),
            namespace,
            link_kind,
            relayed_links: Mutex::default(),
            has_small_packets: AtomicBool::new(false),
            owners: Mutex::default(),
        };
        let table = TABLE.replace("NODE", &Port::set(Some(Port::Node)));
        nft(&switch.namespace, &table.replace("POSTGRES", &Port::set(Some(Port::Postgres))))?;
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
            self.owners.lock().insert(address, namespace.to_owned());
            let address = format!("{address}/16");
            run("ip", &["-n", namespace, "address", "add", &address, "dev", "eth0"])?;
        }
        run("ip", &["-n", namespace, "link", "set", "eth0", "up"])?;
        Namespace::enter(namespace)
    }

    /// Drops all further packets of the connections that exist now, in one direction. This takes
    /// effect with `apply_faults`.
    pub fn forget_connections(&self, direction: Direction, port: Option<Port>) -> io::Result<()> {
        let owner = self.owners.lock().get(&direction.0).cloned();
        let owner = owner.ok_or(io::Error::other("no host has this address"))?;
        let sockets = run_inside(&owner, || fs::read_to_string("/proc/thread-self/net/tcp"))?;
        let is_affected = |(from, to): &(SocketAddrV4, SocketAddrV4)| {
            (*from.ip(), *to.ip()) == direction
                && Port::numbers(port).iter().any(|it| [from.port(), to.port()].contains(it))
        };
        self.faults
            .lock()
            .forgotten
            .extend(sockets.lines().filter_map(ends_of).filter(is_affected));
        Ok(())
    }

    /// Gives all existing hosts the MTU of Ethernet. A single packet of the size that relayed links
    /// normally use would occupy a link of 1 Mbit/s for a quarter of a second.
    pub fn use_small_packets(&self) -> io::Result<()> {
        if self.has_small_packets.swap(true, Ordering::Relaxed) {
            return Ok(());
        }
        for namespace in self.owners.lock().values().unique() {
            run("ip", &["-n", namespace, "link", "set", "eth0", "mtu", "1500"])?;
        }
        Ok(())
    }

    /// Removes the links that this process relays.
    pub(super) fn close_relayed_links(&self) {
        self.relayed_links.lock().clear();
    }

    /// Lets all changes of `faults` take effect. Those in the switch do so at one instant.
    pub fn apply_faults(&self) -> io::Result<()> {
        let mut applied = self.applied.lock();
        let mut replace = |namespace: &String, initial: &str, rules: String| {
            if rules != applied.get(namespace).map_or(initial, String::as_str) {
                nft(namespace, &rules)?;
                applied.insert(namespace.clone(), rules);
            }
            io::Result::Ok(())
        };
        let rules = self.faults.lock().rules();
        replace(&self.namespace, FLUSH, rules)?;
        for (host, namespace) in &*self.owners.lock() {
            let rules = self.faults.lock().firewall_of(*host);
            replace(namespace, FIREWALL, rules)?;
        }
        Ok(())
    }
}

/// Applies all rules at once, or none.
fn nft(namespace: &str, rules: &str) -> io::Result<()> {
    run_with_input("ip", &["netns", "exec", namespace, "nft", "-f", "-"], rules)
}

/// The local and the remote end of the socket in this line of `/proc/net/tcp`.
fn ends_of(line: &str) -> Option<(SocketAddrV4, SocketAddrV4)> {
    let parse = |end: &str| {
        let (address, port) = end.split_once(':')?;
        let address = u32::from_str_radix(address, 16).ok()?.to_ne_bytes();
        Some(SocketAddrV4::new(address.into(), u16::from_str_radix(port, 16).ok()?))
    };
    line.split_whitespace().skip(1).map_while(parse).next_tuple()
}
