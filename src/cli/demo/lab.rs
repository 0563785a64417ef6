//! Per-member networks and disks, which let the demo partition a member or fill its disk.
//!
//! Each member gets a network namespace attached to a shared bridge, and a small tmpfs for its
//! files. This requires root. An unprivileged demo uses the host's loopback interface instead.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use rustix::fs::statvfs;

use super::lines::binary_path;

/// Namespace names start with this prefix, followed by the demo's process ID.
const PREFIX: &str = "pgd";
const DISK_SIZE: &str = "1g";
/// Shrinking a disk can fail because of concurrent writes, so the resize is retried.
const RESIZE_ATTEMPTS: u32 = 20;

/// The members' network namespaces and disks, which are removed on drop.
pub(super) struct Lab {
    /// Used both as the namespace prefix and as the name of the host's network interface.
    name: String,
    subnet: String,
    disks: Vec<PathBuf>,
}

impl Lab {
    /// Creates a namespace for each member, and mounts a tmpfs on each of the given directories.
    pub(super) fn build(directories: &[PathBuf]) -> Result<Self> {
        if !rustix::process::geteuid().is_root() {
            bail!(
                "root privileges are required; start the demo with `sudo {} demo`",
                binary_path()
            );
        }
        remove_abandoned();
        let process = std::process::id();
        // Derive the subnet from the process ID, because several demos may be running at once.
        let subnet = format!("10.{}.{}", 200 + process / 256 % 50, process % 256);
        let mut lab = Self { name: format!("{PREFIX}{process}"), subnet, disks: Vec::new() };
        lab.create(directories).context("could not set up network namespaces and disks")?;
        Ok(lab)
    }

    fn create(&mut self, directories: &[PathBuf]) -> Result<()> {
        let name = &self.name;
        let switch = self.switch();
        let subnet = &self.subnet;
        ip(&format!("netns add {switch}"))?;
        ip(&format!("-n {switch} link add hub type bridge"))?;
        ip(&format!("-n {switch} link set hub up"))?;
        ip(&format!("link add {name} type veth peer name host netns {switch}"))?;
        ip(&format!("address add {subnet}.254/24 dev {name}"))?;
        ip(&format!("link set {name} up"))?;
        ip(&format!("-n {switch} link set host master hub up"))?;
        for (member, directory) in (1..).zip(directories) {
            let namespace = self.namespace(member);
            ip(&format!("netns add {namespace}"))?;
            ip(&format!(
                "-n {switch} link add m{member} type veth peer name eth0 netns {namespace}"
            ))?;
            ip(&format!("-n {switch} link set m{member} master hub up"))?;
            ip(&format!("-n {namespace} link set lo up"))?;
            ip(&format!("-n {namespace} address add {subnet}.{member}/24 dev eth0"))?;
            ip(&format!("-n {namespace} link set eth0 up"))?;
            let options = format!("size={DISK_SIZE},mode=0711");
            let mount = ["-t", "tmpfs", "-o", &options, "pg_replica-demo"];
            run(Command::new("mount").args(mount).arg(directory))?;
            self.disks.push(directory.clone());
        }
        Ok(())
    }

    fn switch(&self) -> String {
        format!("{}-sw", self.name)
    }

    fn namespace(&self, member: usize) -> String {
        format!("{}-n{member}", self.name)
    }

    pub(super) fn address(&self, member: usize) -> String {
        format!("{}.{member}", self.subnet)
    }

    /// Returns a command that runs `program` in the member's network namespace.
    pub(super) fn command(&self, member: usize, program: &Path) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.namespace(member)]).arg(program);
        command
    }

    /// Brings the member's network link up or down.
    pub(super) fn set_link(&self, member: usize, up: bool) -> Result<()> {
        let state = if up { "up" } else { "down" };
        ip(&format!("-n {} link set m{member} {state}", self.switch()))
    }

    /// Simulates a full disk by shrinking the disk until no space is free. If `full` is false,
    /// restores the original size.
    pub(super) fn set_disk_full(&self, member: usize, full: bool) -> Result<()> {
        let disk = &self.disks[member - 1];
        let resize = |size: &str| {
            let options = format!("remount,size={size}");
            run(Command::new("mount").args(["-o", &options]).arg(disk))
        };
        if !full {
            return resize(DISK_SIZE);
        }
        let mut resized = Ok(());
        for _ in 0..RESIZE_ATTEMPTS {
            let usage = statvfs(disk).context("could not determine the disk usage")?;
            let used_bytes = (usage.f_blocks - usage.f_bfree) * usage.f_frsize;
            resized = resize(&used_bytes.to_string());
            // The remount fails if more data has been written since `statvfs`.
            if resized.is_ok() {
                break;
            }
        }
        resized
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        self.disks.iter().for_each(|disk| unmount(disk));
        remove(&self.name);
    }
}

/// Unmounts a member's disk. Errors are ignored, because the member may not have its own disk.
pub(super) fn unmount(disk: &Path) {
    let _ = run(Command::new("umount").arg("--lazy").arg(disk));
}

/// Removes the namespaces with this prefix. This also removes the host's interface, because the
/// kernel destroys a veth pair when either end is deleted.
fn remove(name: &str) {
    for namespace in namespaces().filter(|known| known.starts_with(&format!("{name}-"))) {
        let _ = ip(&format!("netns delete {namespace}"));
    }
}

/// Removes the namespaces left behind by demos that were killed.
fn remove_abandoned() {
    let names = namespaces().filter_map(|known| {
        let process = known.strip_prefix(PREFIX)?.split_once('-')?.0.to_owned();
        let is_dead = process.parse::<u32>().is_ok() && !Path::new("/proc").join(&process).exists();
        is_dead.then(|| format!("{PREFIX}{process}"))
    });
    names.collect::<std::collections::BTreeSet<_>>().iter().for_each(|name| remove(name));
}

fn namespaces() -> impl Iterator<Item = String> {
    let entries = fs::read_dir("/run/netns").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok())
}

fn ip(arguments: &str) -> Result<()> {
    run(Command::new("ip").args(arguments.split(' ')))
}

fn run(command: &mut Command) -> Result<()> {
    let name = command.get_program().to_string_lossy().into_owned();
    let output = match command.output() {
        Err(error) if error.kind() == ErrorKind::NotFound => bail!("`{name}` is not installed"),
        result => result.with_context(|| format!("could not run `{name}`"))?,
    };
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}
