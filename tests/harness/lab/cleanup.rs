//! Cleans up a lab even if the test process is killed.
//!
//! Each lab has a reaper process that blocks on a pipe, which closes when the test process exits
//! for any reason. The reaper then kills everything in the lab's namespaces, and removes the
//! namespaces and the directory. The reaper keeps checking for another second, to catch processes
//! that were still being spawned. If the reaper is also killed, the next test run finds the
//! abandoned lab by name.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::Duration;

use itertools::Itertools;
use rustix::mount::{UnmountFlags, unmount};
use rustix::process::{Signal, kill_process};

use super::namespace::NAMESPACES;
use super::{LabName, cpu_group, disk, processes_in, run};

/// How often processes are killed again that do not end.
const KILLS_MAX: u32 = 40;
const KILL_AGAIN: Duration = Duration::from_millis(25);

/// A program that ends normally writes this into the pipe: it has started nothing that could still
/// appear.
const DONE: u8 = b'.';

/// How often the reaper checks again for processes that a killed program had just started.
const LOOKS_AGAIN: u32 = 3;
const LOOK_AGAIN: Duration = Duration::from_millis(300);

/// The environment variables that turn a new process of this binary into a reaper.
const LAB_TO_REAP: &str = "HARNESS_LAB_TO_REAP";
const KEEP_DIRECTORY: &str = "HARNESS_KEEP_DIRECTORY";

/// The reaper is a second process of the binary that built the lab. A test binary has no `main` of
/// ours that could dispatch to it, so the loader calls this function before `main`.
#[used]
// SAFETY: the section holds pointers to functions without a result, and this is such a pointer.
#[unsafe(link_section = ".init_array")]
static BECOME_REAPER_IF_ASKED: extern "C" fn() = become_reaper_if_asked;

extern "C" fn become_reaper_if_asked() {
    let Ok(stem) = std::env::var(LAB_TO_REAP) else { return };
    if let Some(name) = LabName::parse(&stem) {
        reap(&name, std::env::var_os(KEEP_DIRECTORY).is_some());
    }
    std::process::exit(0);
}

/// The process that waits for the end of this one.
#[derive(Debug)]
pub(super) struct Reaper(Child);

impl Reaper {
    pub(super) fn start(name: &LabName, keep: bool) -> io::Result<Self> {
        let mut command = Command::new(std::env::current_exe()?);
        command.env(LAB_TO_REAP, name.stem());
        if keep {
            command.env(KEEP_DIRECTORY, "1");
        }
        // Ctrl-C at the terminal must not end the reaper.
        command.stdin(Stdio::piped()).stdout(Stdio::null()).process_group(0).spawn().map(Self)
    }
}

impl Drop for Reaper {
    fn drop(&mut self) {
        let _ = self.0.stdin.take().map(|mut pipe| pipe.write_all(&[DONE]));
        let _ = self.0.wait();
    }
}

/// The reaper's work: waits for the end of the program, and removes its lab.
fn reap(name: &LabName, keep: bool) {
    let mut message = Vec::new();
    let _ = io::stdin().read_to_end(&mut message);
    remove(name, keep);
    if message.is_empty() {
        for _ in 0..LOOKS_AGAIN {
            sleep(LOOK_AGAIN);
            remove(name, keep);
        }
    }
}

/// A file in the lab's directory that is locked while its program runs.
const ALIVE: &str = "alive";

/// Creates and locks the file that shows that this lab's program runs.
pub(super) fn lock_alive_file(name: &LabName) -> io::Result<File> {
    let directory = name.directory();
    // The file gets its name only after it was locked.
    let new = directory.join(format!("{ALIVE}.new"));
    let file = File::create(&new)?;
    file.lock()?;
    fs::rename(new, directory.join(ALIVE))?;
    Ok(file)
}

/// Whether the program of a lab has ended. Another process may have its process ID by now.
fn is_abandoned(name: &LabName) -> bool {
    let process_exists = Path::new("/proc").join(name.process.to_string()).exists();
    let alive = File::open(name.directory().join(ALIVE));
    !process_exists || alive.is_ok_and(|file| file.try_lock().is_ok())
}

/// Removes the labs of programs that have ended.
pub fn remove_abandoned() {
    let directories = [fs::read_dir(NAMESPACES), fs::read_dir(std::env::temp_dir())];
    let entries = directories.into_iter().flatten().flatten().flatten();
    let names = entries.filter_map(|entry| LabName::parse(entry.file_name().to_str()?));
    for name in names.filter(is_abandoned).sorted().dedup() {
        remove(&name, false);
    }
}

/// Removes a lab. Parts that are already gone are no error.
pub(super) fn remove(name: &LabName, keep_directory: bool) {
    let directory = name.directory();
    let mounted = mounted_below(&directory);
    // A process that waits for a frozen file system cannot be killed. Most file systems are not
    // frozen, and report an error here.
    for mount_point in &mounted {
        let _ = disk::freeze(Path::new(mount_point), false);
    }
    for (namespace, inode) in namespaces(name) {
        if kill_all(inode) {
            let _ = run("ip", &["netns", "delete", &namespace]);
            cpu_group::remove(&namespace);
        } else {
            // The next start finds it by its name.
            eprintln!(
                "cannot kill all processes in the namespace {namespace}; leaving it in place"
            );
        }
    }
    for mount_point in mounted {
        let _ = unmount(Path::new(&mount_point), UnmountFlags::DETACH);
    }
    if keep_directory {
        // With another name it is not taken for an abandoned lab.
        let kept = directory.with_file_name(format!("kept-{}", name.stem()));
        let _ = fs::rename(directory, kept);
    } else {
        let _ = fs::remove_dir_all(directory);
    }
}

/// The namespaces of a lab, with their inodes.
fn namespaces(name: &LabName) -> Vec<(String, u64)> {
    let prefix = format!("{}-", name.stem());
    let entries = fs::read_dir(NAMESPACES).into_iter().flatten().flatten();
    entries
        .filter_map(|entry| {
            let name = entry.file_name().to_str()?.to_owned();
            let inode = fs::metadata(entry.path()).ok()?.ino();
            name.starts_with(&prefix).then_some((name, inode))
        })
        .collect()
}

/// Kills all processes in a namespace. Returns whether none is left.
pub fn kill_all(inode: u64) -> bool {
    for _ in 0..KILLS_MAX {
        let processes = processes_in(inode);
        if processes.is_empty() {
            return true;
        }
        for pid in processes {
            let _ = kill_process(pid, Signal::KILL);
        }
        sleep(KILL_AGAIN);
    }
    processes_in(inode).is_empty()
}

fn mounted_below(directory: &Path) -> Vec<String> {
    let table = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    let mount_points = table.lines().filter_map(|line| line.split(' ').nth(1));
    mount_points
        .filter(|mount_point| Path::new(mount_point).starts_with(directory))
        .map(str::to_owned)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reused_process_id_keeps_no_lab_alive() {
        let name = LabName { process: std::process::id(), number: 4_000_000 };
        let there = fs::create_dir(name.directory());
        let unknown = is_abandoned(&name);
        let alive = lock_alive_file(&name);
        let held = is_abandoned(&name);
        drop(alive.unwrap());
        let let_go = is_abandoned(&name);
        fs::remove_dir_all(name.directory()).unwrap();
        there.unwrap();
        assert_eq!((unknown, held, let_go), (false, false, true));
        assert!(is_abandoned(&LabName { process: u32::MAX, number: 0 }));
    }
}
