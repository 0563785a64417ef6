//! Starting and stopping hosts, and the faults that a test can inject.

use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use itertools::{Itertools, iproduct};
use pg_replica_cli::demo::{kill_member, processes_in, signal_member};
use pg_replica_host::guard::server_processes;
use pg_replica_protocol::ids::NodeId;
use rustix::process::{Pid, Signal, kill_process};

use super::builder::Namespaces;
use super::{CLIENTS, Cluster, HOSTS};
use crate::command::text_of;
use crate::lab::{
    self, Disk, DiskSpeed, Disks, FirewallRule, LinkFault, Namespace, NetworkFaults, Port,
};
use crate::{LIMIT, exits_with, holds_within, within};

const SHUTDOWN_LIMIT: Duration = Duration::from_secs(40);

impl Cluster {
    /// Starts the nodes of these members.
    pub fn start(&mut self, members: &[usize]) {
        for &member in members {
            self.spawn(member, self.node("run", member, &[]));
        }
    }

    /// Starts the one service of a host, with an empty log.
    #[track_caller]
    pub fn spawn(&mut self, host: usize, mut command: Command) {
        assert!(!self.running.contains_key(&host), "host {host} is already running a service");
        command.stderr(File::create(self.path(host, "log")).expect("the log can be created"));
        let child = self.start_on(host, command);
        self.running.insert(host, child);
    }

    /// Runs a command on a host's network, and returns what it prints: as an error if it fails.
    pub fn run_on(&self, host: usize, mut command: Command) -> Result<String, String> {
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let output = self.start_on(host, command).wait_with_output().expect("it was started here");
        if output.status.success() { Ok(text_of(&output)) } else { Err(text_of(&output)) }
    }

    /// Calls `act` on a host's network. The sockets and processes that it creates stay there.
    pub fn on_network_of<T>(&self, host: usize, act: impl FnOnce() -> T) -> T {
        let _visit = self.namespace(host).map(|it| it.visit().expect("the namespace exists"));
        act()
    }

    fn start_on(&self, host: usize, mut command: Command) -> Child {
        let started = match self.namespace(host) {
            Some(namespace) => namespace.start(command),
            None => command.spawn(),
        };
        started.expect("the program can be started")
    }

    /// Shuts down the services of these hosts together. Returns whether all exited successfully.
    #[track_caller]
    pub fn stop(&mut self, hosts: &[usize]) -> bool {
        assert!(self.terminate(hosts), "the hosts {hosts:?} did not shut down in time");
        let ended: Vec<_> = hosts.iter().filter_map(|host| self.running.remove(host)).collect();
        ended.into_iter().all(|mut child| child.wait().expect("it has exited").success())
    }

    /// Waits until the service of a host exits of its own accord. Returns whether it succeeded.
    #[track_caller]
    pub fn await_exit(&mut self, host: usize) -> bool {
        let child = self.running.get_mut(&host).expect("the host has a service");
        within(LIMIT, "the service exits", || matches!(child.try_wait(), Ok(Some(_))));
        let mut child = self.running.remove(&host).expect("the host has a service");
        child.wait().expect("it has exited").success()
    }

    /// Returns whether the services of these hosts exited in time.
    fn terminate(&mut self, hosts: &[usize]) -> bool {
        for host in hosts {
            let _ = kill_process(self.pid(*host), Signal::TERM);
        }
        holds_within(SHUTDOWN_LIMIT, || {
            let mut children = self.running.iter_mut().filter(|(host, _)| hosts.contains(host));
            children.all(|(_, child)| matches!(child.try_wait(), Ok(Some(_))))
        })
    }

    /// The members whose node the test has started, and has not stopped or killed since.
    #[must_use]
    pub fn running_members(&self) -> Vec<usize> {
        self.running.keys().copied().filter(|host| *host != CLIENTS).collect()
    }

    /// The process ID of a host's service: its node, or the router.
    #[must_use]
    pub fn pid(&self, host: usize) -> Pid {
        Pid::from_child(&self.running[&host])
    }

    /// The node, the guard and all PostgreSQL processes of a host.
    #[must_use]
    pub fn processes(&self, host: usize) -> Vec<Pid> {
        let mut all = server_processes(self.data_dir(host).as_ref()).unwrap_or_default();
        for (pid, _) in processes_in(&self.home(host)) {
            if !all.contains(&pid) {
                all.push(pid);
            }
        }
        all
    }

    /// The postmaster of a host, if it is running.
    #[must_use]
    pub fn postmaster(&self, host: usize) -> Option<Pid> {
        let lock_file = fs::read_to_string(self.data_dir(host) + "/postmaster.pid").ok()?;
        let pid = Pid::from_raw(lock_file.lines().next()?.parse().ok()?)?;
        self.processes(host).contains(&pid).then_some(pid)
    }

    /// Sends a signal to every process on these hosts, even those of etcd. Needs namespaces.
    #[track_caller]
    pub fn signal_hosts(&self, hosts: &[usize], signal: Signal) {
        let inode = |host: &usize| self.namespace(*host).expect("this needs namespaces").inode;
        // The second pass finds the processes that were forked during the first.
        for _ in 0..2 {
            // All are listed first, so that the hosts get the signal at nearly the same time.
            for pid in hosts.iter().map(inode).flat_map(lab::processes_in).collect_vec() {
                let _ = kill_process(pid, signal);
            }
        }
    }

    /// Sends a signal to the node, the guard and PostgreSQL of a host.
    #[track_caller]
    pub fn signal(&self, host: usize, signal: Signal) {
        let named = processes_in(&self.home(host));
        assert!(named.len() >= 2, "expected at least a service and a postmaster, found {named:?}");
        signal_member(&self.home(host), self.data_dir(host).as_ref(), signal);
    }

    /// Kills everything on a host, and waits until it is gone.
    pub fn kill(&mut self, host: usize) {
        kill_member(&self.home(host), self.data_dir(host).as_ref());
        if let Some(namespace) = self.namespace(host) {
            lab::kill_all(namespace.inode);
        }
        self.kill_node(host);
    }

    /// Kills only the node of a host. Its guard and its PostgreSQL keep running.
    pub fn kill_node(&mut self, host: usize) {
        if let Some(mut child) = self.running.remove(&host) {
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    /// Kills the node and the guard of a host, before either can react to the other's death.
    #[track_caller]
    pub fn kill_node_and_guard(&mut self, host: usize) {
        let mut supervisors = processes_in(&self.home(host));
        let postmaster = self.postmaster(host);
        supervisors.retain(|(pid, _)| Some(*pid) != postmaster);
        assert!(supervisors.len() >= 2, "expected a node and a guard, found {supervisors:?}");
        for (signal, (pid, _)) in iproduct!([Signal::STOP, Signal::KILL], &supervisors) {
            let _ = kill_process(*pid, signal);
        }
        self.kill_node(host);
    }

    /// Kills a host and deletes its data and state, as if the machine had been replaced.
    pub fn destroy(&mut self, host: usize) {
        self.kill(host);
        for entry in fs::read_dir(self.home(host)).expect("the host has a directory").flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            if name == "state" || name.starts_with("data") {
                let path = entry.path();
                let removed =
                    if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
                removed.expect("nothing uses it any more");
            }
        }
    }

    /// Drops all packets to and from a host. Needs namespaces.
    pub fn disconnect(&mut self, host: usize) {
        self.disconnect_all(&[host]);
    }

    /// The same for several hosts at one instant.
    pub fn disconnect_all(&mut self, hosts: &[usize]) {
        let switch = &self.namespaces_mut().lab.switch;
        switch.faults.lock().silent.extend(hosts.iter().map(|host| NodeId(*host as u64)));
        switch.apply_faults().expect("nftables accepts the rules");
    }

    /// Drops all packets between each of these hosts and any other member. The clients still reach
    /// every member. Needs namespaces.
    pub fn cut_off_from_members(&mut self, hosts: &[usize]) {
        let switch = &self.namespaces_mut().lab.switch;
        for ends in member_links().filter(|ends| ends.iter().any(|end| hosts.contains(end))) {
            switch.faults.lock().blocks.insert((direction(ends), None), 1);
        }
        switch.apply_faults().expect("nftables accepts the rules");
    }

    /// Applies a fault to both directions of every link between two members. Needs
    /// `with_relayed_links`.
    pub fn degrade_member_links(&mut self, fault: LinkFault) {
        let switch = &self.namespaces_mut().lab.switch;
        switch.use_small_packets().expect("the MTU can be lowered");
        switch.faults.lock().links.extend(member_links().map(|ends| (direction(ends), fault)));
        switch.apply_faults().expect("nftables accepts the rules");
    }

    /// Ends all network faults at one instant.
    pub fn heal_network(&mut self) {
        let switch = &self.namespaces_mut().lab.switch;
        *switch.faults.lock() = NetworkFaults::default();
        switch.apply_faults().expect("nftables accepts the rules");
    }

    /// Drops the packets of the nodes' port from one host to another. Needs namespaces.
    pub fn cut_node_link(&mut self, from: usize, to: usize) {
        let switch = &self.namespaces_mut().lab.switch;
        switch.faults.lock().blocks.insert((direction([from, to]), Some(Port::Node)), 1);
        switch.apply_faults().expect("nftables accepts the rules");
    }

    /// Drops all packets between two members. Needs namespaces.
    pub fn cut_link(&mut self, one: usize, other: usize) {
        let switch = &self.namespaces_mut().lab.switch;
        for ends in [[one, other], [other, one]] {
            switch.faults.lock().blocks.insert((direction(ends), None), 1);
        }
        switch.apply_faults().expect("nftables accepts the rules");
    }

    /// Drops the packets from a host to the clients, but not those in the other direction. Needs
    /// namespaces.
    pub fn drop_packets_to_clients(&mut self, host: usize) {
        let direction = (lab::host_address(NodeId(host as u64)), lab::OPERATOR_ADDRESS);
        let switch = &self.namespaces_mut().lab.switch;
        switch.faults.lock().blocks.insert((direction, None), 1);
        switch.apply_faults().expect("nftables accepts the rules");
    }

    /// Makes the firewalls of the hosts in `to` drop the connections from the hosts in `from`,
    /// which may include [`CLIENTS`]. A `port` of `None` means all ports. Needs namespaces.
    pub fn block(&mut self, from: &[usize], to: &[usize], port: Option<Port>) {
        let address = |host: usize| match host {
            CLIENTS => lab::OPERATOR_ADDRESS,
            member => lab::host_address(NodeId(member as u64)),
        };
        let rules = iproduct!(from, to).filter(|(from, to)| from != to).map(|(from, to)| {
            FirewallRule { direction: (address(*from), address(*to)), port, refuses: false }
        });
        let switch = &self.namespaces_mut().lab.switch;
        switch.faults.lock().firewall.extend(rules);
        switch.apply_faults().expect("nftables accepts the rules");
    }

    /// Makes a firewall forget the established PostgreSQL connections between the clients and a
    /// host. Needs namespaces.
    pub fn forget_client_connections(&mut self, host: usize) {
        let server = lab::host_address(NodeId(host as u64));
        let switch = &self.namespaces_mut().lab.switch;
        for direction in [(lab::OPERATOR_ADDRESS, server), (server, lab::OPERATOR_ADDRESS)] {
            switch.forget_connections(direction, Some(Port::Postgres)).expect("both hosts exist");
        }
        switch.apply_faults().expect("nftables accepts the rules");
    }

    /// Undoes `disconnect`.
    pub fn reconnect(&mut self, host: usize) {
        let switch = &self.namespaces_mut().lab.switch;
        switch.faults.lock().silent.remove(&NodeId(host as u64));
        switch.apply_faults().expect("nftables accepts the rules");
    }

    /// The disks of a host. Needs `with_small_disks`.
    #[track_caller]
    pub fn disks(&mut self, host: usize) -> &mut Disks {
        self.namespaces_mut().disks.get_mut(&host).expect("the cluster has small disks")
    }

    /// Makes one of the machine's files look empty to a host until its node restarts. Needs
    /// namespaces.
    #[track_caller]
    pub fn hide_file(&self, host: usize, file: &Path) {
        self.substitute_file(host, file, Path::new("/dev/null"));
    }

    /// Makes one host see `substitute` in the place of `file`, until its node restarts.
    #[track_caller]
    pub fn substitute_file(&self, host: usize, file: &Path, substitute: &Path) {
        exits_with(0, self.among_mounts_of(host, "mount").arg("--bind").args([substitute, file]));
    }

    /// The disk that all hosts share. Needs `with_shared_disk`.
    #[track_caller]
    pub fn shared_disk(&mut self) -> &mut Disk {
        self.namespaces_mut().shared_disk.as_mut().expect("the cluster has a shared disk")
    }

    /// Makes a host see an empty, writable directory in the place of the shared disk, until
    /// `remount_shared_disk` or until its node restarts.
    #[track_caller]
    pub fn unmount_shared_disk(&self, host: usize) {
        let local = self.directory.create(&format!("n{host}/mount-point"));
        let shared = self.directory.path("shared");
        exits_with(0, self.among_mounts_of(host, "mount").args(["--bind", &local, &shared]));
    }

    /// Undoes `unmount_shared_disk`.
    #[track_caller]
    pub fn remount_shared_disk(&self, host: usize) {
        let shared = self.directory.path("shared");
        exits_with(0, self.among_mounts_of(host, "umount").args(["--lazy", &shared]));
    }

    #[track_caller]
    fn among_mounts_of(&self, host: usize, program: &str) -> Command {
        assert!(self.namespaces.is_some(), "this would change the mounts of the whole machine");
        let mut command = Command::new("nsenter");
        command.args(["--mount", "--target", &self.pid(host).to_string(), program]);
        command
    }

    /// Sets the wall clock of a host to so many seconds after the true time. Needs `with_clocks`.
    #[track_caller]
    pub fn set_clock(&self, host: usize, seconds_ahead: i64) {
        let file = File::options().write(true).open(self.directory.path(&format!("clock-{host}")));
        let file = file.expect("the cluster has clocks");
        file.write_all_at(&seconds_ahead.to_ne_bytes(), 0).expect("the file can be written");
    }

    fn namespace(&self, host: usize) -> Option<&Namespace> {
        self.namespaces.as_ref()?.of_members.get(&host)
    }

    #[track_caller]
    pub(super) fn namespaces_mut(&mut self) -> &mut Namespaces {
        self.namespaces.as_mut().expect("this needs a cluster in namespaces")
    }

    pub(super) fn end_all_processes(&mut self) {
        match &mut self.namespaces {
            // A process that waits for a stalled disk cannot be killed.
            Some(namespaces) => {
                namespaces.disks.values_mut().for_each(|it| drop(it.heal()));
                let shared = namespaces.shared_disk.iter_mut();
                shared.for_each(|it| drop(it.set_speed(DiskSpeed::Normal)));
            }
            // Outside of namespaces, a killed PostgreSQL would leave its shared memory behind.
            None => drop(self.terminate(&Vec::from_iter(self.running.keys().copied()))),
        }
        for host in 0..HOSTS {
            self.kill(host);
        }
    }
}

/// The sender and the receiver of each direction of every link between two members.
fn member_links() -> impl Iterator<Item = [usize; 2]> {
    iproduct!(1..HOSTS, 1..HOSTS).filter(|(from, to)| from != to).map(Into::into)
}

fn direction(ends: [usize; 2]) -> (Ipv4Addr, Ipv4Addr) {
    ends.map(|host| lab::host_address(NodeId(host as u64))).into()
}
