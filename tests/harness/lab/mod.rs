//! A lab: network namespaces on one machine, and the switch between them.
//!
//! Every run gets a uniquely named lab, and all labs use the same IP addresses. The switch has its
//! own namespace, so the lab is unreachable from outside. Scenarios with disk faults or packet
//! delays use special disks (`disk`) and links (`link`). The reaper (`cleanup`) removes the lab no
//! matter how the test process exits.

mod cleanup;
mod cpu_group;
mod disk;
mod link;
mod namespace;
mod switch;

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::net::Ipv4Addr;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

use pg_replica_protocol::ids::NodeId;
use rustix::process::{Pid, getpid};

pub use cleanup::{kill_all, remove_abandoned};
pub use disk::{Disk, DiskSpeed, Disks, probe_disks};
pub use link::{LinkFault, LinkKind, probe_links};
pub use namespace::{Namespace, Visit};
pub use switch::{FirewallRule, NetworkFaults, Port, Switch};

/// The prefix of all labs' names.
const PREFIX: &str = "pgc";
const SWITCH: &str = "sw";
/// The namespace of clients and operators.
const CLIENTS: &str = "out";

/// The name of a lab: the process ID of the program that built it, and a number.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct LabName {
    process: u32,
    number: u32,
}

impl LabName {
    /// A name that no other lab has.
    fn unused() -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        Self { process: std::process::id(), number: NEXT.fetch_add(1, Ordering::Relaxed) }
    }

    fn namespace(&self, part: &str) -> String {
        format!("{}-{part}", self.stem())
    }

    fn stem(&self) -> String {
        format!("{PREFIX}-{}-{}", self.process, self.number)
    }

    fn directory(&self) -> PathBuf {
        std::env::temp_dir().join(self.stem())
    }

    /// The lab to which a namespace or directory with this name belongs.
    fn parse(text: &str) -> Option<Self> {
        let mut parts = text.strip_prefix(PREFIX)?.strip_prefix('-')?.split('-');
        let process = parts.next()?.parse().ok()?;
        let number = parts.next()?.parse().ok()?;
        Some(Self { process, number })
    }
}

/// The IP address of the operator. All addresses are the same in every lab.
pub const OPERATOR_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 77, 2, 1);

#[must_use]
pub fn host_address(node: NodeId) -> Ipv4Addr {
    Ipv4Addr::new(10, 77, 0, u8::try_from(node.0).expect("there are at most 255 members"))
}

/// The IP address of a client. Clients are numbered from 0.
#[must_use]
pub fn client_address(client: u32) -> Ipv4Addr {
    Ipv4Addr::new(10, 77, 1, u8::try_from(client + 1).expect("there are at most 255 clients"))
}

/// A lab: the namespaces of the members, the clients and the operator, and a directory.
#[derive(Debug)]
pub struct Lab {
    /// The switch between all of them.
    pub switch: Switch,
    /// The namespace of clients and operators. Each has its own address, so that it can be cut off
    /// alone.
    pub client_namespace: Namespace,
    name: LabName,
    /// Removes the lab if this program ends without doing it.
    _reaper: cleanup::Reaper,
    /// Shows that this program runs, and not another one with the same process ID.
    alive_locks: Vec<File>,
    keep: bool,
}

impl Lab {
    pub fn build(clients: u32, link_kind: LinkKind, keep: bool) -> io::Result<Self> {
        let name = LabName::unused();
        let reaper = cleanup::Reaper::start(&name, keep)?;
        // The servers run under their own account, and need access to the directory.
        DirBuilder::new().mode(0o711).create(name.directory())?;
        let alive_locks = vec![cleanup::lock_alive_file(&name)?];
        let switch = Switch::build(name.namespace(SWITCH), link_kind)?;
        let addresses = [OPERATOR_ADDRESS].into_iter().chain((0..clients).map(client_address));
        let client_namespace = switch.connect(&name.namespace(CLIENTS), CLIENTS, addresses)?;
        Ok(Self { switch, client_namespace, name, _reaper: reaper, alive_locks, keep })
    }

    /// Puts the lab's directory, which is still empty, into memory. Then a sync in one lab does not
    /// wait for what other programs write, and nothing in the lab can fill the machine's disk.
    pub fn move_into_memory(&mut self) -> io::Result<()> {
        let directory = self.directory().display().to_string();
        run("mount", &["-t", "tmpfs", "-o", "mode=711", "lab", &directory])?;
        // The mount hides the first file, but another program may have opened it already.
        self.alive_locks.push(cleanup::lock_alive_file(&self.name)?);
        Ok(())
    }

    /// Creates the namespace of one member.
    pub fn host_namespace(&self, node: NodeId) -> io::Result<Namespace> {
        let part = node.to_string();
        self.switch.connect(&self.name.namespace(&part), &part, [host_address(node)])
    }

    #[must_use]
    pub fn directory(&self) -> PathBuf {
        self.name.directory()
    }

    /// Removes the lab, and kills everything that runs in it.
    pub fn clear(&self) {
        self.client_namespace.stop_thread();
        self.switch.close_relayed_links();
        cleanup::remove(&self.name, self.keep);
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        self.clear();
    }
}

/// Checks whether this machine can build a lab: builds the smallest one and removes it.
pub fn probe() -> io::Result<()> {
    let lab = Lab::build(0, LinkKind::Kernel, false)?;
    lab.switch.faults.lock().silent.insert(NodeId(1));
    lab.switch.apply_faults()
}

/// Runs a system program, and returns an error if it fails.
fn run(program: &str, arguments: &[&str]) -> io::Result<()> {
    run_with_input(program, arguments, "")
}

fn run_with_input(program: &str, arguments: &[&str], input: &str) -> io::Result<()> {
    let failed = |why: &str| io::Error::other(format!("{program} {}: {why}", arguments.join(" ")));
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut child = command.spawn().map_err(|error| failed(&error.to_string()))?;
    child.stdin.take().map_or(Ok(()), |mut stdin| stdin.write_all(input.as_bytes()))?;
    let output = child.wait_with_output()?;
    if output.status.success() {
        return Ok(());
    }
    Err(failed(String::from_utf8_lossy(&output.stderr).trim()))
}

/// All processes in the network namespace with this inode, except this one, whose main thread may
/// be visiting it.
#[must_use]
pub fn processes_in(inode: u64) -> Vec<Pid> {
    let link = format!("net:[{inode}]");
    let Ok(entries) = fs::read_dir("/proc") else { return Vec::new() };
    let numbers = entries.flatten().filter_map(|entry| {
        let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
        let network = fs::read_link(entry.path().join("ns/net")).ok()?;
        (network == Path::new(&link) && pid != getpid()).then_some(pid)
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
