//! A cluster whose hosts are all on this machine.
//!
//! Host 0 runs the clients and the router, host 1 runs member n1, and so on. This file defines the
//! hosts and their configuration. `builder` creates them, `processes` starts and breaks them,
//! `conditions` waits for them, and `clients` talks to them.

mod builder;
mod clients;
mod conditions;
mod processes;

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Child, Command};

use pg_replica_host::account::Account;

use crate::command::print_tail;
use crate::{Directory, Launcher, Postgres, printed};

pub use builder::Builder;
use builder::Namespaces;
pub use conditions::Condition;

/// The host of the clients and the router.
pub const CLIENTS: usize = 0;
/// The clients' host, and room for five members.
const HOSTS: usize = 6;

/// Where the servers of a host listen. On the clients' host, the router has `postgres` for the
/// primary, `peers` for standbys and `api` for its metrics.
#[derive(Clone, Copy, Debug)]
pub struct Addresses {
    /// The node, for other members.
    pub peers: SocketAddr,
    pub postgres: SocketAddr,
    /// The node's HTTP interface.
    pub api: SocketAddr,
}

/// Returns settings for the member with this number, in the form `key=value`.
type Settings = Box<dyn Fn(&Cluster, usize) -> Vec<String>>;

/// A cluster. Dropping it ends all its processes, and prints their logs if the test has failed.
pub struct Cluster {
    /// The addresses of each host. A test may change them while the members are stopped.
    pub hosts: [Addresses; HOSTS],
    /// What is installed on each host.
    pub launchers: [Launcher; HOSTS],
    /// The PostgreSQL with which the cluster was created, and whose client programs it uses.
    pub postgres: Postgres,
    /// The file with the members' secret, which is also their token.
    pub secret: String,
    /// The account of the nodes, if it is not that of the test.
    pub account: Option<Account>,
    /// The number of initial members. A member with a higher number joins.
    initial: usize,
    /// The members that store no data.
    pub witnesses: Vec<usize>,
    settings: Vec<Settings>,
    running: BTreeMap<usize, Child>,
    /// Declared before `directory`, so that the hosts' disks are unmounted before it is deleted.
    namespaces: Option<Namespaces>,
    /// The directory with the files of all hosts.
    pub directory: Directory,
}

impl Cluster {
    /// The path of `name` on a host, which has `state`, `data` and `log`.
    #[must_use]
    pub fn path(&self, host: usize, name: &str) -> String {
        self.directory.path(&format!("n{host}/{name}"))
    }

    #[must_use]
    pub fn data_dir(&self, host: usize) -> String {
        // A data directory must not be a mount point.
        let has_disks = self.namespaces.as_ref().is_some_and(|it| !it.disks.is_empty());
        self.path(host, if has_disks { "disk/data" } else { "data" })
    }

    fn home(&self, host: usize) -> PathBuf {
        self.directory.root().join(format!("n{host}"))
    }

    /// What the node or the router of a host has logged since it was last started.
    #[must_use]
    pub fn log(&self, host: usize) -> String {
        fs::read_to_string(self.path(host, "log")).unwrap_or_default()
    }

    /// The members in the configuration of a member.
    pub fn known_to(&self, number: usize) -> impl Iterator<Item = usize> {
        // A member that joins may have the address of the one that it replaces.
        let is_elsewhere = move |it: usize| self.hosts[it].peers != self.hosts[number].peers;
        (1..=number.max(self.initial)).filter(move |it| *it == number || is_elsewhere(*it))
    }

    /// A subcommand with the configuration of a member, and with these changes to it. A change with
    /// an empty value removes the key.
    #[must_use]
    pub fn node(&self, subcommand: &str, number: usize, changes: &[&str]) -> Command {
        let mut settings = self.basic_settings(number);
        settings.extend(self.settings.iter().flat_map(|more| more(self, number)));
        let all = settings.iter().map(String::as_str).chain(changes.iter().copied());
        let values: BTreeMap<_, _> = all.map(|it| it.split_once('=').expect(it)).collect();
        let mut command = self.launchers[number].command(subcommand);
        command.args(["--config", "/dev/null"]);
        for (key, value) in values.into_iter().filter(|(_, value)| !value.is_empty()) {
            command.args(["--set", &format!("{key}={value}")]);
        }
        command
    }

    fn basic_settings(&self, number: usize) -> Vec<String> {
        let mut settings = vec![
            "cluster=c".to_owned(),
            format!("member={number}"),
            format!("join={}", number > self.initial),
            format!("state_dir={}", self.path(number, "state")),
            format!("api.listen={}", self.hosts[number].api),
            format!("api.token_file={}", self.secret),
            format!("tls.secret_file={}", self.secret),
        ];
        if !self.witnesses.contains(&number) {
            settings.push(format!("postgres.data_dir={}", self.data_dir(number)));
        }
        for member in self.known_to(number) {
            settings.push(format!("members.{member}.peers={}", self.hosts[member].peers));
            settings.push(if self.witnesses.contains(&member) {
                format!("members.{member}.kind=witness")
            } else {
                format!("members.{member}.postgres={}", self.hosts[member].postgres)
            });
        }
        settings
    }

    fn print_diagnosis(&self) {
        if !self.running_members().is_empty() {
            eprintln!("--- status ---\n{}", printed(&mut self.admin_command("status")));
        }
        for host in 0..HOSTS {
            print_tail(self.path(host, "log").as_ref());
            print_tail(self.path(host, "state/home/postgres.log").as_ref());
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.print_diagnosis();
        }
        self.end_all_processes();
    }
}
