//! Kills all processes of a PostgreSQL server, or of a tool that fills a data directory.
//!
//! Every process of a server has its data directory as working directory, so the processes are
//! found by that, whatever their parent is. The postmaster is first stopped with SIGSTOP, so that
//! it cannot start new processes. Then its children are killed, and the postmaster last.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::thread;
use std::time::Duration;

use rustix::io::Errno;
use rustix::process::{Pid, Signal, geteuid, kill_process};
use rustix::thread::{CapabilitySet, capabilities};

/// The names of a server's processes.
const SERVER_PROGRAMS: &[&str] = &["postgres", "postmaster"];

/// The tools that fill a data directory. `pg_basebackup` consists of two processes; the one that
/// receives WAL continues if only the other is killed.
const COPY_PROGRAMS: &[&str] = &["pg_basebackup", "pg_rewind", "initdb"];

/// The pause before the next search for processes that are still running.
const SCAN_INTERVAL: Duration = Duration::from_millis(1);

/// A process that was found in `/proc`.
struct FoundProcess {
    pid: Pid,
    parent: i32,
}

/// Kills every PostgreSQL process of the data directory `data`, and returns their number. When it
/// returns, none is left.
///
/// It never gives up. A process that cannot be killed is waiting for a disk, and acknowledges no
/// commit while it waits. An error while reading `/proc` does not count as "no process": on a host
/// without free memory or file descriptors, a running server could be overlooked.
pub fn kill_postgres(data: &Path) -> usize {
    kill_all(data, SERVER_PROGRAMS)
}

/// Kills every `pg_basebackup`, `pg_rewind` and `initdb` that works in `folder`, in the same way.
/// Such a tool can survive the node that started it. It would continue to write to its paths,
/// whatever directory is there by then.
pub fn kill_copy_tools(folder: &Path) -> usize {
    kill_all(folder, COPY_PROGRAMS)
}

fn kill_all(folder: &Path, names: &[&str]) -> usize {
    let mut ended = std::collections::BTreeSet::new();
    loop {
        let Ok(found) = find_processes(folder, names) else {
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
        for process in doomed {
            let _ = kill_process(process.pid, Signal::KILL);
            ended.insert(process.pid.as_raw_nonzero());
        }
        thread::sleep(SCAN_INTERVAL);
    }
}

/// Returns every PostgreSQL process of the data directory `data`.
pub fn server_processes(data: &Path) -> io::Result<Vec<Pid>> {
    Ok(find_processes(data, SERVER_PROGRAMS)?.into_iter().map(|process| process.pid).collect())
}

/// Returns the processes with these names in `folder`; none if the folder does not exist.
fn find_processes(folder: &Path, names: &[&str]) -> io::Result<Vec<FoundProcess>> {
    match fs::canonicalize(folder) {
        Ok(folder) => scan_proc(&folder, names),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}

/// Returns the beginning of a process's command line. It is read with a single system call: if the
/// process exited between two, the result could be cut off and look complete.
#[must_use]
pub fn command_line(process: Pid) -> Vec<u8> {
    let mut line = vec![0; 4096];
    let file = File::open(format!("/proc/{}/cmdline", process.as_raw_nonzero()));
    let length = file.and_then(|mut file| file.read(&mut line)).unwrap_or_default();
    line.truncate(length);
    line
}

/// Whether `pid` is a PostgreSQL process of the data directory `data`. Much cheaper than a search
/// through all processes.
#[must_use]
pub fn is_server_process(pid: Pid, data: &Path) -> bool {
    let process = Path::new("/proc").join(pid.as_raw_nonzero().to_string());
    fs::canonicalize(data)
        .is_ok_and(|data| runs_in(&process, &data, SERVER_PROGRAMS).unwrap_or_default())
}

/// Searches all processes. `folder` must not contain symbolic links.
fn scan_proc(folder: &Path, names: &[&str]) -> io::Result<Vec<FoundProcess>> {
    let mut found = Vec::new();
    for entry in fs::read_dir("/proc")? {
        let entry = entry?;
        let number = entry.file_name().to_str().and_then(|name| name.parse().ok());
        let Some(pid) = number.and_then(Pid::from_raw) else { continue };
        let process = entry.path();
        if runs_in(&process, folder, names)?
            && let Some(parent) = parent_of(&process)?
        {
            found.push(FoundProcess { pid, parent });
        }
    }
    Ok(found)
}

/// Whether a process has one of these names and works in `folder`. The name alone is not enough,
/// and neither is the directory, which may be that of an operator's shell.
///
/// Root without CAP_SYS_PTRACE cannot see where a process works. If that process has the same owner
/// as `folder`, it could be the server, so this returns an error.
fn runs_in(process: &Path, folder: &Path, names: &[&str]) -> io::Result<bool> {
    if !has_name(process, names)? {
        return Ok(false);
    }
    let works_in = fs::read_link(process.join("cwd"));
    let hidden = |error: &io::Error| error.kind() == io::ErrorKind::PermissionDenied;
    if works_in.as_ref().is_err_and(hidden)
        && geteuid().is_root()
        && owner_of(process)? == owner_of(folder)?
    {
        return works_in.map(|_| false);
    }
    Ok(ignore_exited(works_in)?.is_some_and(|cwd| cwd == folder))
}

fn owner_of(what: &Path) -> io::Result<Option<u32>> {
    Ok(ignore_exited(fs::metadata(what))?.map(|it| it.uid()))
}

/// Fails if this process cannot see where the server's processes work. Root needs CAP_SYS_PTRACE
/// for that, which containers and hardened systemd units often remove.
pub fn check_process_visibility() -> io::Result<()> {
    let allowed =
        || Ok::<_, Errno>(capabilities(None)?.effective.contains(CapabilitySet::SYS_PTRACE));
    if !geteuid().is_root() || allowed()? {
        return Ok(());
    }
    Err(io::Error::other(
        "root cannot see where PostgreSQL's processes run on this host, so it could not kill them: \
         give the node the capability CAP_SYS_PTRACE (`--cap-add SYS_PTRACE`, \
         `CapabilityBoundingSet=`), or run it as the user that owns the data directory",
    ))
}

fn has_name(process: &Path, names: &[&str]) -> io::Result<bool> {
    let name = ignore_exited(fs::read_to_string(process.join("comm")))?;
    Ok(name.is_some_and(|name| names.contains(&name.trim_end())))
}

fn parent_of(process: &Path) -> io::Result<Option<i32>> {
    let stat = ignore_exited(fs::read_to_string(process.join("stat")))?;
    // The process name in parentheses can contain anything. The numbers start after the last `)`.
    let after_name = stat.as_deref().and_then(|stat| stat.rsplit_once(')'));
    Ok(after_name.and_then(|(_, after)| after.split_whitespace().nth(1)?.parse().ok()))
}

/// Turns the errors for a process that has exited, or that belongs to another user, into `None`.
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

    /// Starts a process that sleeps, with the name `name` and the working directory `folder`.
    fn sleeper(folder: &Path, name: &str) -> Child {
        let program = folder.join(name);
        if !program.exists() {
            fs::copy("/bin/sleep", &program).unwrap();
        }
        Command::new(&program).arg0(name).arg("600").current_dir(folder).spawn().unwrap()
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
        // No process can work in a folder that does not exist, but one may in an unreadable folder.
        assert!(find_processes(Path::new("/no/such/folder"), SERVER_PROGRAMS).unwrap().is_empty());
        assert!(find_processes(Path::new("/proc/version/data"), SERVER_PROGRAMS).is_err());
    }

    #[test]
    fn only_the_servers_processes_in_the_directory_are_killed() {
        let folder = std::env::temp_dir().join(format!("guard-strike-{}", std::process::id()));
        let other = folder.join("other");
        fs::create_dir_all(&other).unwrap();
        let mut doomed = [sleeper(&folder, "postgres"), sleeper(&folder, "postgres")];
        let mut copying = [sleeper(&folder, "pg_basebackup"), sleeper(&folder, "pg_rewind")];
        let mut bystanders = [sleeper(&folder, "vim"), sleeper(&other, "postgres")];
        // A new process gets its name only when it executes its program.
        while find_processes(&folder, SERVER_PROGRAMS).unwrap().len() < 2 {
            thread::sleep(SCAN_INTERVAL);
        }
        kill_process(Pid::from_child(&doomed[0]), Signal::STOP).unwrap();
        // A killed child stays in `/proc` until its parent waits for it, so a thread has to wait.
        let reaper = thread::scope(|scope| {
            let reaped = scope.spawn(|| doomed.iter_mut().all(|one| one.wait().is_ok()));
            assert_eq!(kill_postgres(&folder), 2);
            reaped.join().unwrap()
        });
        assert!(reaper);
        for one in &mut copying {
            assert!(one.try_wait().unwrap().is_none(), "a copy tool was killed");
        }
        thread::scope(|scope| {
            let reaped = scope.spawn(|| copying.iter_mut().all(|one| one.wait().is_ok()));
            assert_eq!(kill_copy_tools(&folder), 2);
            assert!(reaped.join().unwrap());
        });
        for bystander in &mut bystanders {
            assert!(bystander.try_wait().unwrap().is_none(), "an unrelated process was killed");
            bystander.kill().unwrap();
            bystander.wait().unwrap();
        }
        fs::remove_dir_all(&folder).unwrap();
    }
}
