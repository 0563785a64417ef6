//! The Linux account under which the node, its guard and PostgreSQL run.
//!
//! A superuser of the database can write every file of that account, and replace any of them by a
//! link. So nothing here runs as root: a program that was started as root gives that up first.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::process::Command;

use rustix::process::{DumpableBehavior, Gid, Uid, getpid, getsid, set_dumpable_behavior};
use rustix::thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid};

/// Variables that the node may have been started with, and that no program inherits from it.
pub const SECRET_VARIABLES: [&str; 3] =
    ["CLUSTER_SECRET", "POSTGRES_PASSWORD", "REPLICATION_PASSWORD"];

/// An account of the operating system.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Account {
    /// Its name.
    pub name: String,
    /// The user ID.
    pub user: u32,
    /// The ID of the user's own group.
    pub group: u32,
    groups: Vec<u32>,
}

impl Account {
    /// Looks up the account with this name or user ID. It asks the program `id`, which also knows
    /// the accounts of a directory service.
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

    /// Makes the calling thread, and all that it starts, run under this account for good. Needs
    /// root. Linux keeps the account for each thread, so a program calls this while it has one.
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

/// Gives up the controlling terminal, also for all programs that this one starts. Otherwise they
/// could type commands into the shell of root. Input, output and Ctrl-C still work.
fn leave_terminal() {
    // The leader of a session has no shell behind it, and would hang up the terminal.
    if let Ok(terminal) = File::open("/dev/tty")
        && getsid(None) != Ok(getpid())
    {
        // SAFETY: this request takes no argument, and the file is open.
        unsafe { libc::ioctl(terminal.as_raw_fd(), libc::TIOCNOTTY) };
    }
}

/// Hides the memory and the environment of this process from other processes of its account.
pub fn hide_memory() {
    // It fails only for an invalid argument.
    let _ = set_dumpable_behavior(DumpableBehavior::NotDumpable);
}
