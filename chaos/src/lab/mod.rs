//! A lab: network namespaces on one machine, and the switch between them.
//!
//! Every run has a lab with a name of its own, and all labs use the same addresses. The switch is
//! in a namespace as well, so nothing in the lab can be reached from outside. If a scenario breaks
//! disks or delays packets, the hosts get special disks (`disk`) and links (`link`). However the
//! program ends, the reaper (`cleanup`) removes the lab.

mod cleanup;
mod disk;
mod link;
mod namespace;
mod switch;

use std::fs::{self, DirBuilder, File};
use std::io;
use std::net::Ipv4Addr;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use pg_replica_protocol::ids::NodeId;
use sim::env::endpoint::Endpoint;

pub(crate) use cleanup::kill_all;
pub use cleanup::{Reaper, reap, remove_abandoned};
pub use disk::{DiskSpeed, Disks, probe_disks};
pub use link::{LinkKind, probe_links};
pub use namespace::Namespace;
pub use switch::{Cut, Loss, Switch};

/// The prefix of all labs' names.
const PREFIX: &str = "pgc";
/// The namespace of the switch.
const SWITCH: &str = "sw";
/// The namespace of clients and operators.
const CLIENTS: &str = "out";

/// What is tested to find out whether this machine can do it.
#[derive(Clone, Copy, Debug)]
enum Probe {
    Network,
    Disks,
    Links,
}

/// The name of a lab: the process ID of the program that built it, and a number.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LabName {
    process: u32,
    number: u32,
}

impl LabName {
    /// The lab of this process with this number.
    #[must_use]
    pub fn of_this_process(number: u32) -> Self {
        Self { process: std::process::id(), number }
    }

    /// The name for a probe of this process. Each kind of probe has its own, because several may
    /// run at the same time.
    fn for_probe(probe: Probe) -> Self {
        Self::of_this_process(u32::MAX - probe as u32)
    }

    /// The name of one of its namespaces.
    fn namespace(&self, part: &str) -> String {
        format!("{}-{part}", self.stem())
    }

    fn stem(&self) -> String {
        format!("{PREFIX}-{}-{}", self.process, self.number)
    }

    fn folder(&self) -> PathBuf {
        std::env::temp_dir().join(self.stem())
    }

    /// The lab to which a namespace or folder with this name belongs.
    fn parse(text: &str) -> Option<Self> {
        let mut parts = text.strip_prefix(PREFIX)?.strip_prefix('-')?.split('-');
        let process = parts.next()?.parse().ok()?;
        let number = parts.next()?.parse().ok()?;
        Some(Self { process, number })
    }
}

/// The IP address of a member, a client or the operator. It is the same in every lab.
#[must_use]
pub fn address(place: Endpoint) -> Ipv4Addr {
    match place {
        Endpoint::Host(node) => Ipv4Addr::new(
            10,
            77,
            0,
            u8::try_from(node.0).expect("a member's number is at most 255"),
        ),
        Endpoint::Client(number) => Ipv4Addr::new(
            10,
            77,
            1,
            u8::try_from(number + 1).expect("there are at most 255 clients"),
        ),
        Endpoint::Operator => Ipv4Addr::new(10, 77, 2, 1),
    }
}

/// A direction: source and destination.
pub type Direction = (Ipv4Addr, Ipv4Addr);

/// A lab: the namespaces of the members, the clients and the operator, and a folder.
#[derive(Debug)]
pub struct Lab {
    /// The switch between all of them.
    pub switch: Switch,
    /// The namespace of clients and operators. Each has its own address, so that it can be cut off
    /// alone.
    pub client_namespace: Namespace,
    name: LabName,
    /// Removes the lab if this program ends without doing it.
    _reaper: Reaper,
    /// Shows that this program runs, and not another one with the same process ID.
    alive_locks: Vec<File>,
    kept: bool,
}

impl Lab {
    /// Builds a lab with this kind of links.
    pub fn build(name: LabName, clients: u32, link_kind: LinkKind, keep: bool) -> io::Result<Self> {
        let reaper = Reaper::start(&name, keep)?;
        // The servers run under their own account, and need access to the folder.
        DirBuilder::new().mode(0o711).create(name.folder())?;
        let alive = cleanup::lock_alive_file(&name)?;
        let switch = Switch::build(name.namespace(SWITCH), link_kind)?;
        let places: Vec<Endpoint> =
            [Endpoint::Operator].into_iter().chain((0..clients).map(Endpoint::Client)).collect();
        let addresses: Vec<Ipv4Addr> = places.into_iter().map(address).collect();
        let client_namespace = switch.connect(&name.namespace(CLIENTS), CLIENTS, &addresses)?;
        Ok(Self {
            switch,
            client_namespace,
            name,
            _reaper: reaper,
            alive_locks: vec![alive],
            kept: keep,
        })
    }

    /// Puts the lab's folder, which is still empty, into memory. Then a sync in one lab does not
    /// wait for what other programs write, and nothing in the lab can fill the machine's disk.
    pub fn move_into_memory(&mut self) -> io::Result<()> {
        let folder = self.folder().display().to_string();
        run("mount", &["-t", "tmpfs", "-o", "mode=711", "lab", &folder])?;
        // The mount hides the first file, but another program may have opened it already.
        self.alive_locks.push(cleanup::lock_alive_file(&self.name)?);
        Ok(())
    }

    /// Creates the namespace of one member.
    pub fn host_namespace(&self, node: NodeId) -> io::Result<Namespace> {
        let part = node.to_string();
        self.switch.connect(&self.name.namespace(&part), &part, &[address(Endpoint::Host(node))])
    }

    /// The folder with all files of the lab.
    #[must_use]
    pub fn folder(&self) -> PathBuf {
        self.name.folder()
    }

    /// Removes the lab, and kills everything that runs in it.
    pub fn clear(&self) {
        self.client_namespace.stop_thread();
        self.switch.close_relayed_links();
        cleanup::remove(&self.name, self.kept);
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        self.clear();
    }
}

/// Checks whether this machine can build a lab: builds the smallest one and removes it.
pub fn probe() -> io::Result<()> {
    let lab = Lab::build(LabName::for_probe(Probe::Network), 0, LinkKind::Kernel, false)?;
    lab.switch.cut(&Cut { silent: [address(Endpoint::Operator)].into(), ..Cut::default() })
}

/// Runs a system program, and returns an error if it fails.
fn run(program: &str, arguments: &[&str]) -> io::Result<()> {
    let output = Command::new(program).args(arguments).output();
    check_output(program, arguments, output)
}

fn check_output(program: &str, arguments: &[&str], output: io::Result<Output>) -> io::Result<()> {
    let command_line = format!("{program} {}", arguments.join(" "));
    let output = output.map_err(|error| io::Error::other(format!("{command_line}: {error}")))?;
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(format!("{command_line}: {}", stderr.trim())))
}

/// All processes in the network namespace with this inode.
#[must_use]
pub fn processes_in(inode: u64) -> Vec<i32> {
    let link = format!("net:[{inode}]");
    let Ok(entries) = fs::read_dir("/proc") else { return Vec::new() };
    let numbers = entries.flatten().filter_map(|entry| {
        let pid: i32 = entry.file_name().to_str()?.parse().ok()?;
        let network = fs::read_link(entry.path().join("ns/net")).ok()?;
        (network == Path::new(&link)).then_some(pid)
    });
    numbers.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_namespace_name_identifies_its_lab() {
        let name = LabName { process: 17, number: 3 };
        assert_eq!(LabName::parse(&name.namespace("n1")), Some(name.clone()));
        assert_eq!(LabName::parse(&name.stem()), Some(name));
        assert_eq!(LabName::parse("pgc-x-1"), None);
        assert_eq!(LabName::parse("other"), None);
    }
}
