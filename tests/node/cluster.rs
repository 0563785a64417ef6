//! The hosts of a test, all on this machine: their folders, addresses and processes.
//!
//! The member n1 runs on host 1, and so on. Host 0 is that of the clients, and has the router.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use pg_replica_cli::demo::{kill_member, processes_in, signal_member};
use pg_replica_host::account::Account;
use pg_replica_host::postgres::Installation;
use pg_replica_node::api::{PostgresState, Status};
use rustix::process::{Pid, Signal, kill_process};

use super::folder::{Folder, give_to_nodes};
use super::machine::{account, free_ports, installation};
use super::{LIMIT, holds_within, outcome, program, within};

const HOSTS: usize = 6;
const SHUTDOWN_LIMIT: Duration = Duration::from_secs(40);

/// Where the servers of a host listen.
#[derive(Clone, Copy)]
pub(crate) struct Addresses {
    pub(crate) peers: SocketAddr,
    pub(crate) postgres: SocketAddr,
    pub(crate) api: SocketAddr,
}

/// Returns a member's own settings, as for `--set`. An empty value removes one of the usual keys.
type Settings = Box<dyn Fn(&Cluster, usize) -> Vec<String>>;

/// All processes end when this is dropped. If the test has failed, their logs are printed.
pub(crate) struct Cluster {
    pub(crate) folder: Folder,
    pub(crate) hosts: [Addresses; HOSTS],
    /// The number of initial members. A member with a higher number joins.
    pub(crate) initial: usize,
    pub(crate) witnesses: &'static [usize],
    pub(crate) settings: Settings,
    /// The file with the members' secret, which is also their token.
    pub(crate) secret: String,
    pub(crate) account: Option<Account>,
    installation: Installation,
    running: BTreeMap<usize, Child>,
}

impl Cluster {
    /// Three members with data, not started yet. `None`: the test has to be skipped.
    pub(crate) fn new(folder: Folder) -> Option<Self> {
        let installation = installation()?;
        let hosts = std::array::from_fn(|host| {
            fs::create_dir(folder.path(&format!("n{host}"))).expect("the folder is ours");
            let [peers, postgres, api] = free_ports().map(|port| ([127, 0, 0, 1], port).into());
            Addresses { peers, postgres, api }
        });
        give_to_nodes(folder.root());
        Some(Self {
            secret: folder.secret(),
            folder,
            hosts,
            initial: 3,
            witnesses: &[],
            settings: Box::new(|_, _| Vec::new()),
            account: account(),
            installation,
            running: BTreeMap::new(),
        })
    }

    /// The path of `name` on a host, which has `state`, `data` and `log`.
    pub(crate) fn path(&self, host: usize, name: &str) -> String {
        self.folder.path(&format!("n{host}/{name}"))
    }

    fn folder_of(&self, host: usize) -> PathBuf {
        self.folder.root().join(format!("n{host}"))
    }

    /// The members in the configuration of a member.
    pub(crate) fn known_to(&self, number: usize) -> impl Iterator<Item = usize> {
        // A member that joins may have the address of the one that it replaces.
        let is_elsewhere = move |it: usize| self.hosts[it].peers != self.hosts[number].peers;
        (1..=number.max(self.initial)).filter(move |it| *it == number || is_elsewhere(*it))
    }

    /// A subcommand with the configuration of a member, and with these changes to it.
    pub(crate) fn node(&self, subcommand: &str, number: usize, changes: &[&str]) -> Command {
        let mut settings = vec![
            "cluster=c".to_owned(),
            "settings.mode=async".to_owned(),
            format!("node={number}"),
            format!("join={}", number > self.initial),
            format!("state_dir={}", self.path(number, "state")),
            format!("api.listen={}", self.hosts[number].api),
            format!("api.token_file={}", self.secret),
            format!("tls.secret_file={}", self.secret),
        ];
        if !self.witnesses.contains(&number) {
            settings.push(format!("postgres.data_dir={}", self.path(number, "data")));
        }
        for member in self.known_to(number) {
            settings.push(format!("members.{member}.peers={}", self.hosts[member].peers));
            settings.push(if self.witnesses.contains(&member) {
                format!("members.{member}.kind=witness")
            } else {
                format!("members.{member}.postgres={}", self.hosts[member].postgres)
            });
        }
        settings.extend((self.settings)(self, number));
        let all = settings.iter().map(String::as_str).chain(changes.iter().copied());
        let values: BTreeMap<_, _> = all.map(|it| it.split_once('=').expect(it)).collect();
        let mut command = program([subcommand, "--config", "/dev/null"]);
        for (key, value) in values.into_iter().filter(|(_, value)| !value.is_empty()) {
            command.args(["--set", &format!("{key}={value}")]);
        }
        command
    }

    /// Starts the nodes of these members.
    pub(crate) fn start(&mut self, numbers: &[usize]) {
        for &number in numbers {
            self.spawn(number, &mut self.node("run", number, &[]));
        }
    }

    /// Starts the one program of a host, with an empty log, as a service manager does.
    pub(crate) fn spawn(&mut self, host: usize, command: &mut Command) {
        assert!(!self.running.contains_key(&host), "host {host} runs a program already");
        let log = File::create(self.path(host, "log")).expect("the folder is ours");
        self.running.insert(host, command.stderr(log).spawn().expect("it runs"));
    }

    /// Shuts down the programs of these hosts at once. Returns whether all ended without an error.
    #[track_caller]
    pub(crate) fn stop(&mut self, hosts: &[usize]) -> bool {
        assert!(self.terminate(hosts), "the hosts {hosts:?} have not shut down in time");
        let ended: Vec<_> = hosts.iter().filter_map(|host| self.running.remove(host)).collect();
        ended.into_iter().all(|mut child| child.wait().expect("it has ended").success())
    }

    /// Returns whether the programs of these hosts have ended in time.
    fn terminate(&mut self, hosts: &[usize]) -> bool {
        for host in hosts {
            let _ = kill_process(Pid::from_child(&self.running[host]), Signal::TERM);
        }
        holds_within(SHUTDOWN_LIMIT, || {
            let mut children = self.running.iter_mut().filter(|(host, _)| hosts.contains(host));
            children.all(|(_, child)| matches!(child.try_wait(), Ok(Some(_))))
        })
    }

    /// Sends a signal to the node, the guard and PostgreSQL of a host.
    #[track_caller]
    pub(crate) fn signal(&self, host: usize, signal: Signal) {
        let named = processes_in(&self.folder_of(host));
        assert!(named.len() >= 3, "expected a node, a guard and a postmaster, found {named:?}");
        signal_member(&self.folder_of(host), self.path(host, "data").as_ref(), signal);
    }

    /// Kills everything on a host, and waits until it is gone.
    pub(crate) fn kill(&mut self, host: usize) {
        kill_member(&self.folder_of(host), self.path(host, "data").as_ref());
        if let Some(mut child) = self.running.remove(&host) {
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    pub(crate) fn log(&self, host: usize) -> String {
        fs::read_to_string(self.path(host, "log")).unwrap_or_default()
    }

    #[track_caller]
    pub(crate) fn await_log(&self, host: usize, text: &str) {
        within(LIMIT, &format!("host {host} logs `{text}`"), || self.log(host).contains(text));
    }

    /// A subcommand, with the token, that asks the first of these hosts that responds.
    pub(crate) fn client(&self, hosts: &[usize], words: &str) -> Command {
        let apis: Vec<_> = hosts.iter().map(|host| self.hosts[*host].api.to_string()).collect();
        program(words.split(' ').chain(["--api", &apis.join(","), "--token-file", &self.secret]))
    }

    /// Runs a subcommand against one host.
    pub(crate) fn ask(&self, host: usize, words: &str) -> Result<String, String> {
        outcome(&mut self.client(&[host], words))
    }

    pub(crate) fn status(&self, host: usize) -> Option<Status> {
        serde_json::from_str(&self.ask(host, "status --json").ok()?).ok()
    }

    /// The number of the elected primary, as host 1 knows it.
    pub(crate) fn primary(&self) -> Option<usize> {
        let status = self.status(1)?;
        usize::try_from(status.member(status.primary.as_ref()?)?.number.0).ok()
    }

    /// Waits until two standbys stream, and the members have their present addresses on record.
    #[track_caller]
    pub(crate) fn await_streaming(&self) {
        within(LIMIT, "two standbys stream", || {
            self.status(1).is_some_and(|Status { members, .. }| {
                let is_recorded = members.iter().all(|member| {
                    let host = self.hosts[member.number.0 as usize];
                    member.address == host.peers.to_string()
                        && member.postgres == host.postgres.to_string()
                });
                is_recorded
                    && members.iter().filter(|it| it.state == PostgresState::Streaming).count() == 2
            })
        });
    }

    /// One of PostgreSQL's programs, under the account of the nodes.
    pub(crate) fn tool(&self, name: &str, arguments: &[&str]) -> Command {
        let mut command = Command::new(self.installation.program(name));
        command.args(arguments).current_dir("/").stdin(Stdio::null());
        if let Some(account) = &self.account {
            command.uid(account.user).gid(account.group);
        }
        command
    }

    #[track_caller]
    pub(crate) fn run_tool(&self, name: &str, arguments: &[&str]) {
        outcome(&mut self.tool(name, arguments)).expect(name);
    }

    /// Creates a database by hand, with these lines at the end of `postgresql.conf`.
    pub(crate) fn initdb(&self, host: usize, lines: &str) {
        let (data, file) = (self.path(host, "data"), self.path(host, "data/postgresql.conf"));
        self.run_tool("initdb", &["-D", &data, "-U", "postgres", "--auth", "trust", "-N"]);
        let text = fs::read_to_string(&file).expect("initdb has written it");
        fs::write(&file, text + lines).expect("it can be written");
    }

    /// Runs statements as the superuser of a database from `initdb`.
    pub(crate) fn try_psql(&self, host: usize, statement: &str) -> Result<String, String> {
        let url = format!("postgresql://postgres@{}", self.hosts[host].postgres);
        outcome(&mut self.tool("psql", &["-AtqXc", statement, &url])).map(|it| it.trim().into())
    }

    #[track_caller]
    pub(crate) fn psql(&self, host: usize, statement: &str) -> String {
        self.try_psql(host, statement).expect(statement)
    }

    /// Repeats a statement until it succeeds and prints this text.
    #[track_caller]
    pub(crate) fn await_psql(&self, host: usize, statement: &str, expected: &str) {
        within(LIMIT, &format!("`{statement}` prints `{expected}` on host {host}"), || {
            self.try_psql(host, statement).is_ok_and(|text| text == expected)
        });
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // A PostgreSQL that is killed leaves its shared memory behind.
        self.terminate(&Vec::from_iter(self.running.keys().copied()));
        for host in 0..HOSTS {
            self.kill(host);
            if std::thread::panicking() {
                eprintln!("--- host {host} ---\n{}", self.log(host));
            }
        }
    }
}
