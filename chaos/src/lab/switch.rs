//! The switch: a bridge in a namespace of its own, with nftables rules that drop packets.
//!
//! All network cuts are made here, and not on the hosts. One nftables transaction defines who
//! cannot reach whom, so a partition of any shape begins and ends for all hosts at the same
//! instant. The hosts notice nothing except missing packets, as with a broken link.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::io::{self, Write as _};
use std::net::Ipv4Addr;
use std::process::{Command, Stdio};

use parking_lot::Mutex;
use sim::env::fabric::LinkFault;

use super::link::{Faults, LinkKind, RelayedLink};
use super::namespace::Namespace;
use super::{Direction, check_output, run};

/// The ports of the nodes, for other nodes and for operators.
const NODE_PORTS: &str = "{ 7400, 8008 }";
/// The port of PostgreSQL.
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

/// What is cut.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cut {
    /// Hosts that can neither send nor receive.
    pub silent: BTreeSet<Ipv4Addr>,
    /// Directions on which all packets are dropped.
    pub all: BTreeSet<Direction>,
    /// Directions on which packets from and to the nodes' ports are dropped.
    pub node: BTreeSet<Direction>,
    /// Directions on which packets from and to PostgreSQL's port are dropped.
    pub postgres: BTreeSet<Direction>,
    /// Directions that lose some packets.
    pub lossy: BTreeSet<Loss>,
}

/// A direction that loses packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Loss {
    /// The direction.
    pub direction: Direction,
    /// How many of a thousand packets are lost.
    pub per_mille: u32,
}

/// The switch of a lab.
#[derive(Debug)]
pub struct Switch {
    namespace: String,
    /// The faults of each direction, if this process relays the links.
    link_faults: Option<Faults>,
    relayed_links: Mutex<Vec<RelayedLink>>,
}

impl Switch {
    /// Builds a switch, and sets how hosts will be connected to it.
    pub(super) fn build(namespace: String, link_kind: LinkKind) -> io::Result<Self> {
        run("ip", &["netns", "add", &namespace])?;
        run("ip", &["-n", &namespace, "link", "add", "name", "hub", "type", "bridge"])?;
        run("ip", &["-n", &namespace, "link", "set", "hub", "up"])?;
        let link_faults = (link_kind == LinkKind::Relayed).then(Faults::default);
        let switch = Self { namespace, link_faults, relayed_links: Mutex::default() };
        switch.apply(&TABLE.replace("NODE", NODE_PORTS).replace("POSTGRES", POSTGRES_PORTS))?;
        Ok(switch)
    }

    /// Creates a namespace with these addresses, and connects it to the switch under the name
    /// `port`.
    pub(super) fn connect(
        &self,
        namespace: &str,
        port: &str,
        addresses: &[Ipv4Addr],
    ) -> io::Result<Namespace> {
        let switch = self.namespace.as_str();
        run("ip", &["netns", "add", namespace])?;
        if let Some(faults) = &self.link_faults {
            let link = RelayedLink::create((namespace, "eth0"), (switch, port), faults.clone())?;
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

    /// Sets the faults of a direction other than packet loss. The default is none.
    pub fn set_link_fault(&self, direction: Direction, fault: LinkFault) {
        if let Some(faults) = &self.link_faults {
            faults.lock().insert(direction, fault);
        }
    }

    /// Removes these faults from all directions.
    pub fn clear_link_faults(&self) {
        if let Some(faults) = &self.link_faults {
            faults.lock().clear();
        }
    }

    /// Removes the links that this process relays.
    pub(super) fn close_relayed_links(&self) {
        self.relayed_links.lock().clear();
    }

    /// Cuts exactly this from now on.
    pub fn cut(&self, cut: &Cut) -> io::Result<()> {
        let mut rules = String::from("flush chain bridge lab lossy\n");
        let silent: Vec<String> = cut.silent.iter().map(ToString::to_string).collect();
        write_set(&mut rules, "silent", &silent);
        for (set, directions) in
            [("cut_all", &cut.all), ("cut_node", &cut.node), ("cut_postgres", &cut.postgres)]
        {
            let directions: Vec<String> =
                directions.iter().map(|(from, to)| format!("{from} . {to}")).collect();
            write_set(&mut rules, set, &directions);
        }
        for Loss { direction: (from, to), per_mille } in &cut.lossy {
            let _ = writeln!(
                rules,
                "add rule bridge lab lossy ip saddr {from} ip daddr {to} \
                 numgen random mod 1000 < {per_mille} drop"
            );
        }
        self.apply(&rules)
    }

    /// Applies all rules at once, or none.
    fn apply(&self, rules: &str) -> io::Result<()> {
        let arguments = ["netns", "exec", &self.namespace, "nft", "-f", "-"];
        let mut nft = Command::new("ip")
            .args(arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()?;
        if let Some(mut input) = nft.stdin.take() {
            input.write_all(rules.as_bytes())?;
        }
        check_output("ip", &arguments, nft.wait_with_output())
    }
}

fn write_set(rules: &mut String, set: &str, elements: &[String]) {
    let _ = writeln!(rules, "flush set bridge lab {set}");
    if !elements.is_empty() {
        let _ = writeln!(rules, "add element bridge lab {set} {{ {} }}", elements.join(", "));
    }
}
