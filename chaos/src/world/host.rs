//! One host: its namespace, its processes, and the faults that stop them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use harness::LogPipe;
use harness::lab::{Disks, Namespace, kill_all, processes_in};
use pg_replica_host::guard::command_line;
use pg_replica_protocol::ids::NodeId;
use rustix::process::{Pid, Signal, kill_process};
use sim::scenario::Process;

use crate::cluster_under_test::ClusterUnderTest;
use crate::topology::needs_log_pipes;

/// How soon the host's service manager restarts a node that has ended by itself.
const SERVICE_RESTART: Duration = Duration::from_millis(500);
/// How often the processes to freeze are listed again, because a server may have started another
/// one meanwhile.
const STOPS_MAX: u32 = 5;

/// A process that the host starts at boot.
#[derive(Default)]
struct Service {
    process: Option<Child>,
    /// When it was seen to have ended by itself.
    ended: Option<Duration>,
}

impl Service {
    fn runs(&mut self) -> bool {
        self.process.as_mut().is_some_and(|child| matches!(child.try_wait(), Ok(None)))
    }
}

/// The memory and processor time that a process uses.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ResourceUse {
    pub(crate) resident_bytes: u64,
    /// Processor time since its start.
    pub(crate) cpu_time: Duration,
}

pub(crate) struct Host {
    node: NodeId,
    pub(crate) namespace: Namespace,
    cluster: Arc<dyn ClusterUnderTest>,
    /// Its own disks, if the scenario breaks disks.
    pub(crate) disks: Option<Disks>,
    /// The node first, then the services that it needs.
    services: Vec<Service>,
    /// The pipe for the node's log, if the scenario stalls it.
    log_pipe: Option<LogPipe>,
    /// The processes that a fault keeps down.
    kept_down: BTreeSet<Process>,
    /// How many faults freeze each process, and since when the whole host is frozen.
    freezes: BTreeMap<Process, u32>,
    frozen_since: Option<Duration>,
    /// How many of the freezes of PostgreSQL are the fault `postgres-hang`.
    pub(crate) hangs: u32,
    /// The host is lost for good.
    pub(crate) destroyed: bool,
}

impl Host {
    /// A host on which nothing runs yet.
    pub(crate) fn new(
        node: NodeId,
        namespace: Namespace,
        disks: Option<Disks>,
        cluster: Arc<dyn ClusterUnderTest>,
    ) -> Self {
        Self {
            node,
            namespace,
            cluster,
            disks,
            services: Vec::new(),
            log_pipe: None,
            kept_down: BTreeSet::new(),
            freezes: BTreeMap::new(),
            frozen_since: None,
            hangs: 0,
            destroyed: false,
        }
    }

    /// Starts the services that do not run.
    pub(crate) fn start(&mut self) -> io::Result<()> {
        let programs = self.cluster.services(self.node)?;
        self.services.resize_with(programs.len(), Service::default);
        let node_may_run = !self.is_kept_down(Process::Node);
        if self.log_pipe.is_none() && needs_log_pipes(&self.cluster.setup().plan) {
            let log = fs::File::options().append(true).open(self.cluster.node_log(self.node))?;
            self.log_pipe = Some(LogPipe::new(log)?);
        }
        for (index, mut program) in programs.into_iter().enumerate() {
            if let (0, Some(pipe)) = (index, &self.log_pipe) {
                program.stderr(pipe.stdio()?);
            }
            let service = &mut self.services[index];
            if !service.runs() && (index > 0 || node_may_run) {
                let process = Some(self.namespace.start(program)?);
                *service = Service { process, ended: None };
            }
        }
        Ok(())
    }

    /// Does what a service manager does: restarts services that have ended by themselves. Also
    /// kills a guard that a fault keeps down, because the node starts it again.
    pub(crate) fn supervise(&mut self, now: Duration) -> io::Result<()> {
        if self.is_kept_down(Process::Guard) {
            self.signal(Process::Guard, Signal::KILL);
        }
        let host_is_up = !self.is_kept_down(Process::Host);
        let node_may_run = !self.is_kept_down(Process::Node);
        let mut due = false;
        for (index, service) in self.services.iter_mut().enumerate() {
            if !host_is_up || (index == 0 && !node_may_run) || service.runs() {
                service.ended = None;
            } else {
                let ended = *service.ended.get_or_insert(now);
                due |= now >= ended + SERVICE_RESTART;
            }
        }
        if due { self.start() } else { Ok(()) }
    }

    pub(crate) fn is_kept_down(&self, process: Process) -> bool {
        self.kept_down.contains(&process)
    }

    /// Whether the node's disk stalls. The disk is released for a moment when a process is killed.
    pub(crate) fn has_stalled_disk(&self) -> bool {
        self.disks.as_ref().is_some_and(|disks| disks.store.is_stalled())
    }

    /// Kills a process, or all of them for `Host`. Returns whether there was one.
    pub(crate) fn crash(&mut self, process: Process) -> io::Result<bool> {
        if process == Process::Guard && !self.has_stalled_disk() {
            // A new guard would confirm a lease before it is killed. This keeps it from starting.
            let _ = fs::remove_file(self.guard_socket());
            let _ = fs::create_dir(self.guard_socket());
        }
        // A process that waits for a stalled disk cannot be killed, so the disk is released for
        // that moment. PostgreSQL has nothing on the node's disk except its server log.
        let Some(mut disks) = self.disks.take_if(|_| process != Process::Postgres) else {
            return Ok(self.kill(process));
        };
        let found = disks.store.without_delay(|| self.kill(process));
        self.disks = Some(disks);
        found
    }

    fn guard_socket(&self) -> PathBuf {
        self.cluster.state_dir(self.node).join("guard.sock")
    }

    fn kill(&mut self, process: Process) -> bool {
        let found = match process {
            Process::Postgres => {
                let Some(postmaster) = self.postmaster() else { return false };
                return kill_process(postmaster, Signal::KILL).is_ok();
            }
            Process::Node | Process::Guard => self.signal(process, Signal::KILL) > 0,
            Process::Host => {
                let any = !processes_in(self.namespace.inode).is_empty();
                let _ = kill_all(self.namespace.inode);
                any
            }
        };
        self.kept_down.insert(process);
        let ended = match process {
            Process::Guard | Process::Postgres => 0,
            Process::Node => 1,
            Process::Host => self.services.len(),
        };
        for service in self.services.iter_mut().take(ended) {
            let _ = service.process.as_mut().map(Child::wait);
        }
        found
    }

    /// Drops what the killed processes had sent and nobody has received. A host that loses power
    /// forgets it, but the shared kernel would send it again when the host is back.
    pub(crate) fn drop_unsent_data(&self) -> io::Result<()> {
        let mut ss = Command::new("ss");
        ss.args(["--kill", "--tcp", "state", "fin-wait-1"]);
        ss.stdout(Stdio::null()).stderr(Stdio::null());
        self.namespace.start(ss)?.wait().map(drop)
    }

    /// Ends the fault that keeps a process down, and starts the process again.
    pub(crate) fn restart(&mut self, process: Process) -> io::Result<()> {
        if self.kept_down.remove(&process) && process == Process::Guard {
            // The disk may be stalled by now.
            let socket = self.guard_socket();
            drop(std::thread::spawn(|| fs::remove_dir(socket)));
        }
        match process {
            // The node starts its guard and its PostgreSQL.
            Process::Guard | Process::Postgres => Ok(()),
            Process::Node | Process::Host => self.start(),
        }
    }

    /// Freezes a process, or everything for `Host`. Returns whether there was one.
    pub(crate) fn pause(&mut self, process: Process, now: Duration) -> bool {
        *self.freezes.entry(process).or_default() += 1;
        if process == Process::Host {
            self.frozen_since.get_or_insert(now);
        }
        let mut found = false;
        for _ in 0..STOPS_MAX {
            found |= self.signal(process, Signal::STOP) > 0;
        }
        found && !self.is_kept_down(Process::Host)
    }

    /// Ends one freeze. If the whole host thaws with it, returns since when it was frozen.
    pub(crate) fn resume(&mut self, process: Process) -> Option<Duration> {
        let count = self.freezes.entry(process).or_default();
        *count = count.saturating_sub(1);
        if *count > 0 {
            return None;
        }
        let is_frozen = |by| self.freezes.get(&by).is_some_and(|count| *count > 0);
        for (pid, kind) in self.processes() {
            let affected = process == Process::Host || kind == Some(process);
            // The services that the node needs are frozen only with the whole host.
            let goes_on = affected && !kind.is_some_and(is_frozen) && !is_frozen(Process::Host);
            if goes_on {
                let _ = kill_process(pid, Signal::CONT);
            }
        }
        if process == Process::Host { self.frozen_since.take() } else { None }
    }

    /// Ends all freezes.
    pub(crate) fn resume_all(&mut self) -> Option<Duration> {
        self.freezes.clear();
        self.hangs = 0;
        self.resume(Process::Host)
    }

    pub(crate) fn set_log_stall(&self, is_stalled: bool) -> io::Result<()> {
        self.log_pipe.as_ref().map_or(Ok(()), |pipe| pipe.set_stalled(is_stalled))
    }

    /// Stops or continues the WAL receiver. Returns whether there was one.
    pub(crate) fn set_receiver_stopped(&self, is_stopped: bool) -> bool {
        let is_receiver =
            |pid: &Pid| String::from_utf8_lossy(&command_line(*pid)).contains("walreceiver");
        let receiver = processes_in(self.namespace.inode).into_iter().find(is_receiver);
        let signal = if is_stopped { Signal::STOP } else { Signal::CONT };
        receiver.is_some_and(|pid| kill_process(pid, signal).is_ok())
    }

    /// Sends a signal to every process of this kind. Returns how many got it.
    fn signal(&self, process: Process, signal: Signal) -> usize {
        let mut affected = self.processes();
        affected.retain(|(_, kind)| process == Process::Host || *kind == Some(process));
        affected.into_iter().filter(|(pid, _)| kill_process(*pid, signal).is_ok()).count()
    }

    /// All processes of the host, and what each one is.
    pub(crate) fn processes(&self) -> Vec<(Pid, Option<Process>)> {
        let with_kind = |pid| {
            let line = String::from_utf8_lossy(&command_line(pid)).into_owned();
            (pid, self.cluster.process_kind(&line.split('\0').collect::<Vec<_>>()))
        };
        processes_in(self.namespace.inode).into_iter().map(with_kind).collect()
    }

    pub(crate) fn runs_rewind(&self) -> bool {
        let is_rewind = |line: Vec<u8>| {
            line.split(|byte| *byte == 0).next().is_some_and(|it| it.ends_with(b"/pg_rewind"))
        };
        processes_in(self.namespace.inode).into_iter().map(command_line).any(is_rewind)
    }

    /// PostgreSQL's first process, if it runs.
    pub(crate) fn postmaster(&self) -> Option<Pid> {
        let file = self.cluster.data_dir(self.node).join("postmaster.pid");
        let first = Pid::from_raw(fs::read_to_string(file).ok()?.lines().next()?.parse().ok()?)?;
        processes_in(self.namespace.inode).contains(&first).then_some(first)
    }
}

/// What a process uses, according to `/proc`.
pub(crate) fn resource_use_of(pid: Pid) -> Option<ResourceUse> {
    /// `getconf PAGESIZE` and `getconf CLK_TCK` on all hosts that this runs on.
    const PAGE: u64 = 4_096;
    const TICKS: u64 = 100;
    let memory = fs::read_to_string(format!("/proc/{pid}/statm")).ok()?;
    let resident_bytes: u64 = memory.split_whitespace().nth(1)?.parse().ok()?;
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The process name in brackets may contain anything; the numbers follow it.
    let numbers: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    let ticks = |index: usize| numbers.get(index)?.parse::<u64>().ok();
    let cpu_time = Duration::from_millis((ticks(11)? + ticks(12)?) * 1_000 / TICKS);
    Some(ResourceUse { resident_bytes: resident_bytes * PAGE, cpu_time })
}
