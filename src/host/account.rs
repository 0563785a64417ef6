//! The Linux account that the node, its guard and PostgreSQL run as.
//!
//! A database superuser can overwrite any file owned by that account, or replace it with a symbolic
//! link. For that reason, none of this code may run as root. A process that is started as root
//! drops its privileges first.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::process::Command;

use rustix::process::{DumpableBehavior, Gid, Uid, getpid, getsid, set_dumpable_behavior};
use rustix::thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid};

/// Environment variables that may hold secrets. Child processes must not inherit them.
pub const SECRET_VARIABLES: [&str; 3] =
    ["CLUSTER_SECRET", "POSTGRES_PASSWORD", "REPLICATION_PASSWORD"];

/// An operating system account.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Account {
    /// The login name.
    pub name: String,
    /// The numeric user ID.
    pub user: u32,
    /// The primary group ID.
    pub group: u32,
    groups: Vec<u32>,
}

impl Account {
    /// Looks up an account by name or user ID. This runs `id`, so that accounts from a directory
    /// service are found as well.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        let ask = |option: &str| {
            let answer = Command::new("/usr/bin/id").args([option, "--", name]).output().ok()?;
            if !answer.status.success() {
                return None;
            }
            Some(String::from_utf8(answer.stdout).ok()?.trim().to_owned())
        };
        let groups: Vec<u32> = ask("-G")?.split(' ').flat_map(str::parse).collect();
        let name = ask("-un")?;
        let user = ask("-u")?.parse().ok()?;
        Some(Self { name, user, group: *groups.first()?, groups })
    }

    /// Permanently switches the calling thread, and everything it spawns, to this account. Requires
    /// root. Linux keeps credentials per thread, so call this while the process is still
    /// single-threaded.
    pub fn assume(&self) -> io::Result<()> {
        leave_terminal();
        let user = Uid::from_raw(self.user);
        let group = Gid::from_raw(self.group);
        let groups: Vec<Gid> = self.groups.iter().copied().map(Gid::from_raw).collect();
        set_thread_groups(&groups)?;
        set_thread_res_gid(group, group, group)?;
        Ok(set_thread_res_uid(user, user, user)?)
    }
}

/// Detaches this process and its future children from the controlling terminal. They could
/// otherwise use the terminal to inject commands into root's shell. Input, output and Ctrl-C still
/// work.
fn leave_terminal() {
    // Skip this in a session leader. There is no parent shell to protect, and detaching would hang
    // up the terminal.
    if let Ok(terminal) = File::open("/dev/tty")
        && getsid(None) != Ok(getpid())
    {
        // SAFETY: this request takes no argument, and the file is open.
        unsafe { libc::ioctl(terminal.as_raw_fd(), libc::TIOCNOTTY) };
    }
}

/// Hides this process's memory and environment from other processes running as the same user.
pub fn hide_memory() {
    // The call can only fail if its argument is invalid.
    let _ = set_dumpable_behavior(DumpableBehavior::NotDumpable);
}
