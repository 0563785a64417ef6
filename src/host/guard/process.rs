//! The guard process: a single thread that waits for a deadline and then kills PostgreSQL.
//!
//! The process is small and locked into RAM, so that it still works when the host is out of memory.
//! It makes no decisions of its own, and only enforces the deadline set by the node.
#![allow(clippy::disallowed_methods, reason = "the guard writes only to a socket and devices")]

use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::time::Duration;
use std::{fs, thread};

use pg_replica_protocol::ha::GuardDeadline;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::{FlockOperation, flock};
use rustix::mm::{MlockAllFlags, mlockall};
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};

use super::super::clock::boottime;
use super::kill::{KnownServer, kill_known_postgres};
use super::protocol::{GuardReply, GuardRequest};

/// The connection limit. There is normally one client, or two while a node process is being
/// replaced.
const CLIENTS_MAX: usize = 8;
const REQUEST_BYTES_MAX: usize = 128;
/// How long an unarmed guard waits for a node to connect before exiting.
const UNUSED_MAX: Duration = Duration::from_secs(60);
/// The maximum interval between iterations of the main loop. Each iteration resets the watchdog
/// timer.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The configuration of a guard process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GuardPlan {
    /// The Unix socket to listen on.
    pub socket: PathBuf,
    /// The data directory of the server to be fenced.
    pub data: PathBuf,
    /// The kernel watchdog device to keep alive, if any.
    pub watchdog: Option<PathBuf>,
    /// Whether to kill PostgreSQL and exit as soon as the node disconnects. Used by the demo.
    pub with_node: bool,
}

impl GuardPlan {
    /// The plan as command-line arguments.
    pub(super) fn arguments(&self) -> Vec<std::ffi::OsString> {
        let mut arguments: Vec<std::ffi::OsString> =
            vec!["guard".into(), "--socket".into(), (&self.socket).into()];
        arguments.extend(["--data".into(), (&self.data).into()]);
        if let Some(device) = &self.watchdog {
            arguments.extend(["--watchdog".into(), device.into()]);
        }
        if self.with_node {
            arguments.push("--with-node".into());
        }
        arguments
    }
}

/// A connected node, with any partially received request.
struct GuardClient {
    stream: UnixStream,
    received: Vec<u8>,
}

struct GuardProcess {
    plan: GuardPlan,
    listener: UnixListener,
    clients: Vec<GuardClient>,
    armed: Option<GuardDeadline>,
    /// The server that was found while the guard was armed.
    server: Option<KnownServer>,
    shutdown_requested: bool,
    unused_since: Duration,
    watchdog: Option<fs::File>,
}

/// Runs the guard. Returns when it is no longer needed.
pub fn serve(plan: GuardPlan) -> io::Result<()> {
    // Start a new session, so that closing the node's terminal does not terminate the guard.
    let _ = rustix::process::setsid();
    // Otherwise `ps` would show the name `exe`.
    let _ = rustix::thread::set_name(c"pg_replica");
    protect_from_memory_pressure();
    let lock = fs::OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(plan.socket.with_extension("lock"))?;
    if flock(&lock, FlockOperation::NonBlockingLockExclusive).is_err() {
        // Another guard was started at the same time. One is enough.
        return Ok(());
    }
    // A guard that was killed leaves its socket behind.
    let _ = fs::remove_file(&plan.socket);
    let listener = UnixListener::bind(&plan.socket)?;
    listener.set_nonblocking(true)?;
    let watchdog = plan.watchdog.as_ref().map(|device| {
        fs::OpenOptions::new().write(true).open(device).map_err(|error| {
            io::Error::other(format!(
                "could not open watchdog device {}: {error}",
                device.display()
            ))
        })
    });
    let unused_since = boottime().since_origin();
    let watchdog = watchdog.transpose()?;
    let mut guard = GuardProcess {
        plan,
        listener,
        clients: Vec::new(),
        armed: None,
        server: None,
        shutdown_requested: false,
        unused_since,
        watchdog,
    };
    guard.run()?;
    let _ = fs::remove_file(&guard.plan.socket);
    Ok(())
}

/// Writes to standard error without waiting, because the guard has to work without a log.
fn log(what: &str) {
    crate::log_queue::write(format!("guard: {what}\n"));
}

/// Locks the guard into RAM and exempts it from the OOM killer. Both are best effort, because a
/// container may forbid them.
fn protect_from_memory_pressure() {
    let flags = MlockAllFlags::CURRENT | MlockAllFlags::FUTURE | MlockAllFlags::ONFAULT;
    // systemd sets this variable.
    if mlockall(flags).is_err() && std::env::var_os("INVOCATION_ID").is_some() {
        log("could not lock memory, continuing anyway; set LimitMEMLOCK=infinity to allow it");
    }
    let _ = fs::write("/proc/self/oom_score_adj", "-1000");
}

impl GuardProcess {
    fn run(&mut self) -> io::Result<()> {
        let timer = timerfd_create(
            TimerfdClockId::Boottime,
            TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK,
        )?;
        loop {
            let next = self.next_wake();
            let until = Timespec {
                tv_sec: i64::try_from(next.as_secs()).unwrap_or(i64::MAX),
                tv_nsec: i64::from(next.subsec_nanos()),
            };
            let never = Timespec { tv_sec: 0, tv_nsec: 0 };
            let alarm = Itimerspec { it_interval: never, it_value: until };
            timerfd_settime(&timer, TimerfdTimerFlags::ABSTIME, &alarm)?;
            let mut sources = vec![
                PollFd::new(&timer, PollFlags::IN),
                PollFd::new(&self.listener, PollFlags::IN),
            ];
            sources.extend(
                self.clients
                    .iter()
                    .map(|client| PollFd::from_borrowed_fd(client.stream.as_fd(), PollFlags::IN)),
            );
            match poll(&mut sources, None) {
                Ok(_) | Err(rustix::io::Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
            drop(sources);
            // Read requests first: a new deadline may have arrived before the old one passed.
            self.serve_clients();
            self.kill_if_due();
            self.find_server();
            if self.should_exit() {
                return Ok(());
            }
        }
    }

    fn next_wake(&self) -> Duration {
        let soon = boottime().since_origin() + POLL_INTERVAL;
        self.armed.map_or(soon, |armed| soon.min(armed.deadline.since_origin()))
    }

    fn serve_clients(&mut self) {
        while let Ok((stream, _)) = self.listener.accept() {
            if self.clients.len() < CLIENTS_MAX && stream.set_nonblocking(true).is_ok() {
                self.clients.push(GuardClient { stream, received: Vec::new() });
            }
        }
        for mut client in std::mem::take(&mut self.clients) {
            if self.read_requests(&mut client).is_ok() {
                self.clients.push(client);
            }
        }
    }

    /// Handles every request that has arrived. An error means that the connection has to be closed.
    fn read_requests(&mut self, client: &mut GuardClient) -> io::Result<()> {
        let mut buffer = [0; REQUEST_BYTES_MAX];
        loop {
            match client.stream.read(&mut buffer) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(length) => client.received.extend_from_slice(&buffer[..length]),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        while let Some(end) = client.received.iter().position(|byte| *byte == b'\n') {
            let request: Vec<u8> = client.received.drain(..=end).collect();
            let request = String::from_utf8_lossy(&request[..end]).into_owned();
            let answer = self.handle(request.parse().map_err(io::Error::other)?);
            client.stream.write_all(format!("{answer}\n").as_bytes())?;
        }
        if client.received.len() > REQUEST_BYTES_MAX {
            return Err(io::ErrorKind::InvalidData.into());
        }
        Ok(())
    }

    fn handle(&mut self, request: GuardRequest) -> GuardReply {
        match request {
            GuardRequest::Arm(wanted) => {
                // A duplicate or delayed request must not shorten the deadline within an epoch.
                let later = self.armed.is_none_or(|held| {
                    held.epoch < wanted.epoch
                        || held.epoch == wanted.epoch && held.deadline < wanted.deadline
                });
                if later {
                    self.armed = Some(wanted);
                }
                GuardReply::Done
            }
            GuardRequest::Disarm(epoch) => {
                // If the data directory has been moved, a restarted node cannot find the server, so
                // the guard has to kill it.
                if let Some(server) = self.server.take_if(|it| it.has_left(&self.plan.data)) {
                    server.kill();
                }
                self.armed = self.armed.filter(|armed| armed.epoch != epoch);
                GuardReply::Done
            }
            GuardRequest::Query => self.armed.map_or(GuardReply::NoDeadline, GuardReply::Deadline),
            GuardRequest::Shutdown => {
                // Do not rely on the node having stopped PostgreSQL.
                self.kill_postgres();
                self.armed = None;
                self.shutdown_requested = true;
                GuardReply::Done
            }
        }
    }

    /// Locates the server in advance, so that killing it later requires neither disk access nor a
    /// process scan.
    fn find_server(&mut self) {
        if self.armed.is_some() && self.server.as_ref().is_none_or(KnownServer::has_ended) {
            self.server = KnownServer::of(&self.plan.data);
        }
    }

    fn kill_postgres(&self) -> usize {
        kill_known_postgres(&self.plan.data, self.server.as_ref())
    }

    fn kill_if_due(&mut self) {
        let now = boottime();
        if let Some(armed) = self.armed.filter(|armed| armed.deadline <= now) {
            self.armed = None;
            let ended = self.kill_postgres();
            let epoch = armed.epoch;
            let data = self.plan.data.display();
            log(&format!(
                "the lease for {epoch} was not renewed; killed {ended} PostgreSQL processes in \
                 {data}"
            ));
        }
        if let Some(watchdog) = &mut self.watchdog {
            // Without this write, the kernel's watchdog resets the host.
            let _ = watchdog.write_all(b"1");
        }
    }

    /// Whether the guard is no longer needed: it has no deadline, and no node is connected.
    fn should_exit(&mut self) -> bool {
        let now = boottime().since_origin();
        if self.shutdown_requested {
            self.close_watchdog();
            return true;
        }
        if !self.clients.is_empty() {
            self.unused_since = now;
            return false;
        }
        let unused = now.saturating_sub(self.unused_since);
        if self.plan.with_node && unused > POLL_INTERVAL * 2 {
            self.kill_postgres();
            self.close_watchdog();
            return true;
        }
        let done = self.armed.is_none() && unused > UNUSED_MAX;
        if done {
            self.close_watchdog();
        }
        done
    }

    /// Tells the kernel that the watchdog device is being closed deliberately, so that it does not
    /// reset the host.
    fn close_watchdog(&mut self) {
        if let Some(watchdog) = &mut self.watchdog {
            let _ = watchdog.write_all(b"V");
        }
        // The last reply may still be on its way to the node.
        thread::yield_now();
    }
}
