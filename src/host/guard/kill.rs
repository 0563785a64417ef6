//! Kills all processes that belong to a PostgreSQL server, or to a tool that writes to a data
//! directory.
//!
//! The processes are found in two independent ways, so that no single fault leaves a server
//! running:
//!
//! - **By parentage** ([`KnownServer`]). This does not inspect unrelated processes, and works even
//!   if the data directory has been renamed or deleted.
//! - **By scanning** `/proc`. Every server process has the data directory as its working directory,
//!   so this also finds processes whose postmaster has exited.
//!
//! The postmaster is first suspended with SIGSTOP, so that it cannot fork. Its children are killed
//! next, and the postmaster last.
//!
//! The guard calls this module directly. The node has to go through `postgres/process/kill.rs`,
//! which logs the reason for each kill.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::process::{
    Pid, PidfdFlags, Signal, geteuid, kill_process, pidfd_open, pidfd_send_signal,
};

use crate::postgres::KillPermit;

const SERVER_PROGRAMS: &[&str] = &["postgres", "postmaster"];

/// The tools that write to a data directory. `pg_basebackup` runs as two processes, and its WAL
/// streamer keeps running if only the parent is killed.
const COPY_PROGRAMS: &[&str] = &["pg_basebackup", "pg_rewind", "initdb", "pgbackrest"];

/// The delay between scans for surviving processes.
const SCAN_INTERVAL: Duration = Duration::from_millis(1);
/// A killed process that survives this many scans is blocked on disk I/O, possibly for hours.
const QUICK_SCANS_MAX: u64 = 100;
/// The maximum delay between scans once [`QUICK_SCANS_MAX`] is exceeded.
const SLOW_SCAN_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 250_000_000 };

struct FoundProcess {
    pid: Pid,
    parent: i32,
}

/// A handle on a postmaster. The pidfd keeps referring to the same process even if its PID is
/// reused.
#[derive(Debug)]
pub(crate) struct KnownServer {
    pid: Pid,
    pidfd: OwnedFd,
    was_killed: AtomicBool,
}

impl KnownServer {
    /// Finds the postmaster running in this data directory, according to `postmaster.pid`.
    pub(crate) fn of(data: &Path) -> Option<Self> {
        let text = fs::read_to_string(data.join("postmaster.pid")).ok()?;
        let pid = Pid::from_raw(text.lines().next()?.parse().ok().filter(|it| *it > 0)?)?;
        let pidfd = pidfd_open(pid, PidfdFlags::empty()).ok()?;
        is_server_process(pid, data).then_some(Self {
            pid,
            pidfd,
            was_killed: AtomicBool::new(false),
        })
    }

    pub(crate) fn has_ended(&self) -> bool {
        let mut pidfd = [PollFd::new(&self.pidfd, PollFlags::IN)];
        poll(&mut pidfd, Some(&Timespec::default())).is_ok_and(|ready| ready > 0)
    }

    /// Whether the server's data directory is no longer at `data`, because it was renamed or its
    /// disk was detached. Returns `false` if this cannot be determined.
    pub(super) fn has_left(&self, data: &Path) -> bool {
        let identity = |path: &Path| fs::metadata(path).map(|it| (it.dev(), it.ino()));
        let own = identity(Path::new(&format!("/proc/{}/cwd", self.pid.as_raw_nonzero())));
        match (own, identity(data)) {
            (Ok(own), Ok(present)) => own != present,
            (Ok(_), Err(error)) => error.kind() == io::ErrorKind::NotFound,
            (Err(_), _) => false,
        }
    }

    /// Whether the postmaster has already been killed, or is exiting and has released its memory.
    pub(crate) fn is_exiting(&self) -> bool {
        let binary = fs::read_link(format!("/proc/{}/exe", self.pid));
        self.was_killed.load(Ordering::Relaxed)
            || binary.is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
    }

    /// The node's entry point to [`Self::kill`].
    pub(crate) fn kill_with(&self, _: &KillPermit) -> BTreeSet<i32> {
        self.kill()
    }

    /// Sends SIGKILL to the postmaster and its children, and returns their process IDs.
    pub(super) fn kill(&self) -> BTreeSet<i32> {
        // A suspended postmaster does not reap its children, so their PIDs cannot be reused.
        if self.has_ended() || pidfd_send_signal(&self.pidfd, Signal::STOP).is_err() {
            return BTreeSet::new();
        }
        let children = listed_children(self.pid).unwrap_or_default();
        for child in &children {
            // An error means that the process has already exited.
            let _ = kill_process(*child, Signal::KILL);
        }
        let _ = pidfd_send_signal(&self.pidfd, Signal::KILL);
        self.was_killed.store(true, Ordering::Relaxed);
        children.iter().chain([&self.pid]).map(|pid| pid.as_raw_nonzero().get()).collect()
    }
}

/// Returns the children of a single-threaded process.
pub fn children(parent: Pid) -> io::Result<Vec<Pid>> {
    listed_or_scanned(listed_children(parent), parent)
}

/// Falls back to scanning all processes if the kernel was built without `CONFIG_PROC_CHILDREN`.
/// Without this fallback, a slow shutdown would appear to make no progress, and the server would be
/// killed.
fn listed_or_scanned(listed: io::Result<Vec<Pid>>, parent: Pid) -> io::Result<Vec<Pid>> {
    let is_missing = listed.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
    if !is_missing || !fs::exists(format!("/proc/{parent}"))? {
        return listed;
    }
    let mut children = Vec::new();
    for entry in fs::read_dir("/proc")? {
        let entry = entry?;
        if let Some(pid) = pid_of(&entry)
            && parent_of(&entry.path())? == Some(parent.as_raw_pid())
        {
            children.push(pid);
        }
    }
    Ok(children)
}

fn pid_of(entry: &fs::DirEntry) -> Option<Pid> {
    Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)
}

fn listed_children(parent: Pid) -> io::Result<Vec<Pid>> {
    let parent = parent.as_raw_nonzero();
    let list = fs::read_to_string(format!("/proc/{parent}/task/{parent}/children"))?;
    Ok(list.split_whitespace().filter_map(|child| Pid::from_raw(child.parse().ok()?)).collect())
}

/// Kills the `known` server and every other PostgreSQL process running in `data`. Waits until no
/// such process is left in `data`, and returns the number of processes killed.
///
/// There is no timeout. A process that survives SIGKILL is blocked on disk I/O, and cannot
/// acknowledge commits in the meantime. A failed read of `/proc` is retried. Otherwise we could
/// overlook a running server when the host is out of memory or file descriptors.
pub(super) fn kill_known_postgres(data: &Path, known: Option<&KnownServer>) -> usize {
    let mut ended = known.map(KnownServer::kill).unwrap_or_default();
    ended.extend(KnownServer::of(data).iter().flat_map(KnownServer::kill));
    kill_all(data, SERVER_PROGRAMS, ended)
}

/// The final `/proc` scan from [`kill_known_postgres`], exposed for use by the node. The returned
/// count includes the processes in `signaled`.
pub(crate) fn kill_remaining_processes(
    data: &Path,
    signaled: BTreeSet<i32>,
    _: &KillPermit,
) -> usize {
    kill_all(data, SERVER_PROGRAMS, signaled)
}

/// Kills every `pg_basebackup`, `pg_rewind`, `initdb` and `pgbackrest` running in `directory`.
/// These tools can outlive the process that started them, and would keep writing to the same paths
/// even after the directory has been replaced.
pub fn kill_copy_tools(directory: &Path) -> usize {
    kill_all(directory, COPY_PROGRAMS, BTreeSet::new())
}

/// Kills `pg_upgrade` and its helper processes. The temporary servers that `pg_upgrade` starts are
/// not affected, because they run in other directories.
pub(crate) fn kill_upgrade_tools(directory: &Path) -> usize {
    let of_postgres = ["initdb", "pg_upgrade", "pg_ctl", "pg_resetwal", "postgres"];
    kill_all(directory, &[&of_postgres[..], &["sh", "cp"]].concat(), BTreeSet::new())
}

fn kill_all(directory: &Path, names: &[&str], mut ended: BTreeSet<i32>) -> usize {
    let mut scans_since_kill = 0;
    loop {
        let Ok(found) = find_processes(directory, names) else {
            thread::sleep(SCAN_INTERVAL);
            continue;
        };
        if found.is_empty() {
            return ended.len();
        }
        let (children, parents): (Vec<&FoundProcess>, Vec<&FoundProcess>) =
            found.iter().partition(|one| {
                found.iter().any(|other| other.pid.as_raw_nonzero().get() == one.parent)
            });
        for parent in &parents {
            // An error means that the process has already exited.
            let _ = kill_process(parent.pid, Signal::STOP);
        }
        let doomed = if children.is_empty() { parents } else { children };
        scans_since_kill += 1;
        for process in &doomed {
            let _ = kill_process(process.pid, Signal::KILL);
            if ended.insert(process.pid.as_raw_nonzero().get()) {
                scans_since_kill = 0;
            }
        }
        if scans_since_kill > QUICK_SCANS_MAX
            && let Some(stuck) = doomed.first()
            && let Ok(pidfd) = pidfd_open(stuck.pid, PidfdFlags::empty())
        {
            // Wake up as soon as the process exits. A new server may start after that, and a
            // delayed scan could kill it by mistake.
            let _ = poll(&mut [PollFd::new(&pidfd, PollFlags::IN)], Some(&SLOW_SCAN_INTERVAL));
        }
        thread::sleep(SCAN_INTERVAL);
    }
}

/// Returns every PostgreSQL process running in the data directory `data`.
pub fn server_processes(data: &Path) -> io::Result<Vec<Pid>> {
    Ok(find_processes(data, SERVER_PROGRAMS)?.into_iter().map(|process| process.pid).collect())
}

/// Returns the processes that are running in `directory` and have one of the given names. The list
/// is empty if the directory does not exist.
fn find_processes(directory: &Path, names: &[&str]) -> io::Result<Vec<FoundProcess>> {
    match fs::canonicalize(directory) {
        Ok(directory) => scan_proc(&directory, names),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}

/// Returns the beginning of a process's command line. This uses a single `read` call. If the
/// process exited between two reads, we could mistake a truncated command line for a complete one.
#[must_use]
pub fn command_line(process: Pid) -> Vec<u8> {
    let mut line = vec![0; 4096];
    let file = File::open(format!("/proc/{}/cmdline", process.as_raw_nonzero()));
    let length = file.and_then(|mut file| file.read(&mut line)).unwrap_or_default();
    line.truncate(length);
    line
}

/// Whether `pid` is a PostgreSQL process running in `data`. This is much cheaper than scanning all
/// processes.
#[must_use]
pub fn is_server_process(pid: Pid, data: &Path) -> bool {
    let process = Path::new("/proc").join(pid.as_raw_nonzero().to_string());
    let is_in =
        |directory: &Path| runs_in(&process, directory, SERVER_PROGRAMS).unwrap_or_default();
    is_in(data) || fs::canonicalize(data).is_ok_and(|data| is_in(&data))
}

/// Searches all processes. `directory` must not contain symbolic links.
fn scan_proc(directory: &Path, names: &[&str]) -> io::Result<Vec<FoundProcess>> {
    let mut found = Vec::new();
    for entry in fs::read_dir("/proc")? {
        let entry = entry?;
        let Some(pid) = pid_of(&entry) else { continue };
        let process = entry.path();
        if runs_in(&process, directory, names)?
            && let Some(parent) = parent_of(&process)?
        {
            found.push(FoundProcess { pid, parent });
        }
    }
    Ok(found)
}

/// Whether a process has one of these names and has `directory` as its working directory. Both are
/// required, because an operator's shell may be in the same directory.
///
/// Other users can give their processes any name, and can fake the working directory with a mount
/// namespace. Their processes are therefore ignored, and must never be able to make this function
/// fail.
fn runs_in(process: &Path, directory: &Path, names: &[&str]) -> io::Result<bool> {
    let Some(name) = read_proc_file(process, "comm")? else { return Ok(false) };
    if !names.contains(&name.trim_end()) {
        return Ok(false);
    }
    let user = user_of(process)?;
    let owner = ignore_exited(fs::metadata(directory))?.map(|it| it.uid());
    if user != owner && user != Some(geteuid().as_raw()) {
        return Ok(false);
    }
    match fs::read_link(process.join("cwd")) {
        Err(error) if error.raw_os_error() == Some(Errno::NAMETOOLONG.raw_os_error()) => Ok(false),
        works_in => Ok(ignore_exited(works_in)?.is_some_and(|cwd| cwd == directory)),
    }
}

/// The real user ID of a process.
fn user_of(process: &Path) -> io::Result<Option<u32>> {
    let status = read_proc_file(process, "status")?.unwrap_or_default();
    let ids = status.lines().find_map(|line| line.strip_prefix("Uid:"));
    Ok(ids.and_then(|ids| ids.split_whitespace().next()?.parse().ok()))
}

/// Reads a file under `/proc/PID`, or returns `None` if the process has exited. Process names need
/// not be valid UTF-8.
///
/// The relevant fields are at the start, so a single `read` is enough. `fs::read` would make up to
/// eight calls, because these files report a size of zero.
fn read_proc_file(process: &Path, file: &str) -> io::Result<Option<String>> {
    let mut bytes = [0; 512];
    let length = File::open(process.join(file)).and_then(|mut file| file.read(&mut bytes));
    Ok(ignore_exited(length)?.map(|length| String::from_utf8_lossy(&bytes[..length]).into_owned()))
}

fn parent_of(process: &Path) -> io::Result<Option<i32>> {
    let stat = read_proc_file(process, "stat")?;
    // The process name in parentheses can contain anything. The numbers start after the last `)`.
    let after_name = stat.as_deref().and_then(|stat| stat.rsplit_once(')'));
    Ok(after_name.and_then(|(_, after)| after.split_whitespace().nth(1)?.parse().ok()))
}

/// Converts an error to `None` if it only means that the process has exited or belongs to another
/// user.
fn ignore_exited<T>(read: io::Result<T>) -> io::Result<Option<T>> {
    match read {
        Ok(value) => Ok(Some(value)),
        Err(error) => match (error.kind(), error.raw_os_error()) {
            (io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied, _) => Ok(None),
            (_, Some(number)) if number == Errno::SRCH.raw_os_error() => Ok(None),
            (_, _) => Err(error),
        },
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::CommandExt;
    use std::process::{Child, Command};

    use super::*;
    use crate::postgres::{KillReason, kill_server_blocking};

    /// Starts a process that sleeps, with the name `name` and the working directory `directory`.
    fn sleeper(directory: &Path, name: &str) -> Child {
        let program = directory.join(name);
        if !program.exists() {
            std::os::unix::fs::symlink("/bin/sleep", &program).unwrap();
        }
        Command::new(&program).arg0(name).arg("600").current_dir(directory).spawn().unwrap()
    }

    #[test]
    fn children_are_found_on_a_kernel_that_does_not_list_them() {
        let unlisted = |parent| listed_or_scanned(Err(io::ErrorKind::NotFound.into()), parent);
        let mut child = Command::new("sleep").arg("600").spawn().unwrap();
        let pid = Pid::from_child(&child);
        let children = unlisted(rustix::process::getpid());
        let grandchildren = unlisted(pid);
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(children.unwrap().contains(&pid));
        assert!(grandchildren.unwrap().is_empty());
        assert!(unlisted(pid).is_err(), "the parent has exited");
    }

    #[test]
    fn an_error_while_reading_proc_does_not_count_as_no_process() {
        let read = |error: Errno| ignore_exited::<()>(Err(error.into()));
        for gone in [Errno::NOENT, Errno::SRCH, Errno::ACCESS] {
            assert_eq!(read(gone).unwrap(), None);
        }
        for hidden in [Errno::NOMEM, Errno::MFILE, Errno::NFILE] {
            assert!(read(hidden).is_err());
        }
        // A missing directory cannot have processes running in it, but an unreadable one can.
        assert!(
            find_processes(Path::new("/no/such/directory"), SERVER_PROGRAMS).unwrap().is_empty()
        );
        assert!(find_processes(Path::new("/proc/version/data"), SERVER_PROGRAMS).is_err());
    }

    /// Runs `case` in a new directory, and kills the processes that it returns.
    fn in_directory(name: &str, case: impl FnOnce(&Path) -> (Vec<Child>, bool)) -> bool {
        let directory = std::env::temp_dir().join(format!("guard-{name}-{}", std::process::id()));
        fs::create_dir_all(&directory).unwrap();
        let (started, holds) = case(&directory);
        for mut process in started {
            process.kill().unwrap();
            process.wait().unwrap();
        }
        fs::remove_dir_all(&directory).unwrap();
        holds
    }

    /// A child process only gets its name when it calls `exec`.
    fn wait_for_name(process: &Child, begin: &[u8]) {
        while !fs::read(format!("/proc/{}/comm", process.id())).unwrap().starts_with(begin) {
            thread::sleep(SCAN_INTERVAL);
        }
    }

    /// Runs `program` under another name.
    fn linked(directory: &Path, name: &str, program: &str) -> Command {
        std::os::unix::fs::symlink(program, directory.join(name)).unwrap();
        let mut command = Command::new(directory.join(name));
        command.current_dir(directory);
        command
    }

    /// The kernel truncates process names to 15 bytes, which splits a character in this name.
    #[test]
    fn a_process_whose_name_is_not_utf_8_does_not_stop_the_search() {
        assert!(in_directory("name", |directory| {
            let other =
                linked(directory, "резервная-копия", "/bin/sleep").arg("600").spawn().unwrap();
            wait_for_name(&other, "резерв".as_bytes());
            (vec![other], server_processes(directory).is_ok_and(|found| found.is_empty()))
        }));
    }

    #[test]
    fn a_process_of_another_user_does_not_count_as_the_server() {
        if !geteuid().is_root() {
            return;
        }
        assert!(in_directory("user", |directory| {
            let mut imitation = linked(directory, "postgres", "/bin/sleep");
            let imitation = imitation.arg("600").uid(65_534).spawn().unwrap();
            wait_for_name(&imitation, b"postgres");
            (vec![imitation], server_processes(directory).unwrap().is_empty())
        }));
    }

    #[test]
    fn a_known_server_is_killed_although_the_search_cannot_find_it() {
        assert!(in_directory("known", |directory| {
            let data = directory.join("data");
            fs::create_dir(&data).unwrap();
            let mut server = linked(&data, "postgres", "/bin/sh");
            let mut server = server.args(["-c", "sleep 60 & wait"]).spawn().unwrap();
            while children(Pid::from_child(&server)).unwrap().is_empty() {
                thread::sleep(SCAN_INTERVAL);
            }
            fs::write(data.join("postmaster.pid"), format!("{}\n", server.id())).unwrap();
            let known = KnownServer::of(&data);
            let has_left = || known.as_ref().unwrap().has_left(&data);
            let before = has_left();
            fs::rename(&data, directory.join("renamed")).unwrap();
            let is_noticed = !before && has_left();
            let killed = kill_known_postgres(&data, known.as_ref());
            (Vec::new(), is_noticed && killed == 2 && !server.wait().unwrap().success())
        }));
    }

    #[test]
    fn only_the_servers_processes_in_the_directory_are_killed() {
        let directory = std::env::temp_dir().join(format!("guard-strike-{}", std::process::id()));
        let other = directory.join("other");
        fs::create_dir_all(&other).unwrap();
        let mut doomed = [sleeper(&directory, "postgres"), sleeper(&directory, "postgres")];
        let mut copying = [sleeper(&directory, "pg_basebackup"), sleeper(&directory, "pg_rewind")];
        let mut bystanders = [sleeper(&directory, "vim"), sleeper(&other, "postgres")];
        // A new process gets its name only when it executes its program.
        while find_processes(&directory, SERVER_PROGRAMS).unwrap().len() < 2 {
            thread::sleep(SCAN_INTERVAL);
        }
        kill_process(Pid::from_child(&doomed[0]), Signal::STOP).unwrap();
        // A killed child stays in `/proc` until it is reaped, so another thread has to reap it.
        let reaper = thread::scope(|scope| {
            let reaped = scope.spawn(|| doomed.iter_mut().all(|one| one.wait().is_ok()));
            assert_eq!(kill_server_blocking(&directory, KillReason::Teardown), 2);
            reaped.join().unwrap()
        });
        assert!(reaper);
        for one in &mut copying {
            assert!(one.try_wait().unwrap().is_none(), "a copy tool was killed");
        }
        thread::scope(|scope| {
            let reaped = scope.spawn(|| copying.iter_mut().all(|one| one.wait().is_ok()));
            assert_eq!(kill_copy_tools(&directory), 2);
            assert!(reaped.join().unwrap());
        });
        for bystander in &mut bystanders {
            assert!(bystander.try_wait().unwrap().is_none(), "an unrelated process was killed");
            bystander.kill().unwrap();
            bystander.wait().unwrap();
        }
        fs::remove_dir_all(&directory).unwrap();
    }
}
