//! Helpers for accessing a cluster through the command line, `psql` or a router.

use std::fs;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use itertools::Itertools;

use super::{Addresses, CLIENTS, Cluster};
use crate::{Background, LIMIT, eventually, outcome};

impl Cluster {
    /// Runs `pg_replica` as an administrator, against any running member. The command must succeed.
    #[track_caller]
    pub fn admin(&self, words: &str) -> String {
        match self.try_admin(words) {
            Ok(printed) => printed,
            Err(printed) => panic!("`pg_replica {words}` failed: {printed}"),
        }
    }

    /// The same for a command that may fail.
    pub fn try_admin(&self, words: &str) -> Result<String, String> {
        outcome(&mut self.admin_command(words))
    }

    /// The same command, not started yet.
    #[must_use]
    pub fn admin_command(&self, words: &str) -> Command {
        self.client(&self.running_members(), words)
    }

    /// Runs `pg_replica` as an administrator, against one member.
    pub fn ask(&self, host: usize, words: &str) -> Result<String, String> {
        outcome(&mut self.client(&[host], words))
    }

    /// An administrator's command, which asks the first of these hosts that responds.
    #[must_use]
    pub fn client(&self, hosts: &[usize], words: &str) -> Command {
        let apis = hosts.iter().map(|host| self.hosts[*host].api).join(",");
        let mut command = Command::new(&self.launchers[CLIENTS].program);
        command.args(words.split(' ')).stdin(Stdio::null());
        command.args(["--api", &apis, "--token-file", &self.secret]);
        command
    }

    /// Starts a process alongside the cluster, with its output in the file `name.log`.
    #[track_caller]
    pub fn background(&self, name: &str, command: &mut Command) -> Background {
        Background::start(command, self.directory.path(&format!("{name}.log")))
    }

    /// Any program, under the account of the nodes.
    pub fn as_nodes(&self, program: impl AsRef<std::ffi::OsStr>) -> Command {
        let mut command = Command::new(program);
        command.current_dir("/").env("HOME", self.directory.root()).stdin(Stdio::null());
        if let Some(account) = &self.account {
            command.uid(account.user).gid(account.group);
        }
        command
    }

    /// One of PostgreSQL's programs, under the account of the nodes.
    #[must_use]
    pub fn tool(&self, name: &str, arguments: &[&str]) -> Command {
        let mut command = self.as_nodes(self.postgres.program(name));
        command.args(arguments);
        command
    }

    /// Runs one of PostgreSQL's programs, which must succeed, and returns what it prints.
    #[track_caller]
    pub fn run_tool(&self, name: &str, arguments: &[&str]) -> String {
        crate::exits_with(0, &mut self.tool(name, arguments))
    }

    /// Creates a database by hand, with these lines at the end of `postgresql.conf`.
    pub fn initdb(&self, host: usize, lines: &str) {
        let data = self.data_dir(host);
        self.run_tool("initdb", &["-D", &data, "-U", "postgres", "--auth", "trust", "-N"]);
        let file = format!("{data}/postgresql.conf");
        let text = fs::read_to_string(&file).expect("initdb has written it");
        fs::write(&file, text + lines).expect("it can be written");
    }

    /// Runs statements with `psql`, and returns the rows or the error.
    pub fn try_psql_at(&self, url: &str, statements: &str) -> Result<String, String> {
        let rows = outcome(&mut self.tool("psql", &["-AtqXc", statements, url]))?;
        Ok(rows.trim().to_owned())
    }

    #[must_use]
    pub fn superuser_url(&self, host: usize, database: &str) -> String {
        format!("postgresql://postgres@{}/{database}", self.hosts[host].postgres)
    }

    /// Runs statements as the superuser on a host, in the database `postgres`.
    pub fn try_psql(&self, host: usize, statements: &str) -> Result<String, String> {
        self.try_psql_at(&self.superuser_url(host, "postgres"), statements)
    }

    /// The same for statements that must succeed.
    #[track_caller]
    pub fn psql(&self, host: usize, statements: &str) -> String {
        self.try_psql(host, statements).expect(statements)
    }

    /// Repeats statements until they succeed and print this text.
    #[track_caller]
    pub fn await_psql(&self, host: usize, statements: &str, expected: &str) {
        eventually(LIMIT, &format!("`{statements}` prints `{expected}` on host {host}"), || {
            let printed = self.try_psql(host, statements)?;
            if printed == expected { Ok(()) } else { Err(printed) }
        });
    }

    /// Runs statements as the superuser on a host, in the database `app`. They must succeed.
    #[track_caller]
    pub fn dba_sql(&self, host: usize, statements: &str) -> String {
        self.try_psql_at(&self.superuser_url(host, "app"), statements).expect(statements)
    }

    /// The application's connection string, which leads through the router.
    #[must_use]
    pub fn app_url(&self) -> String {
        self.app_url_of(CLIENTS)
    }

    /// The application's connection string for one member, without the router.
    #[must_use]
    pub fn app_url_of(&self, host: usize) -> String {
        format!("postgresql://app:app@{}/app", self.hosts[host].postgres)
    }

    /// The application's connection string without the router. It lists all initial members.
    #[must_use]
    pub fn direct_app_url(&self) -> String {
        let servers = (1..=self.initial).map(|host| self.hosts[host].postgres).join(",");
        format!(
            "postgresql://app:app@{servers}/app?target_session_attrs=read-write&connect_timeout=2"
        )
    }

    /// Runs statements as the application. They must succeed.
    #[track_caller]
    pub fn sql(&self, statements: &str) -> String {
        self.try_psql_at(&self.app_url(), statements).expect(statements)
    }

    /// Creates the application's role and database, and starts its router.
    /// [`super::Builder::start`] does this for a cluster `with_app`.
    #[track_caller]
    pub fn create_app(&mut self) {
        let primary = self.primary();
        self.await_psql(primary, "select 1", "1");
        self.psql(primary, "create role app login password 'app'");
        self.psql(primary, "create database app owner app");
        self.start_router(&[]);
    }

    /// The router, with the addresses of the members but none of its own. Not started yet.
    #[must_use]
    pub fn router_command(&self) -> Command {
        // A copy, because the processes of a member are found by its directory.
        let ca = self.directory.path("router-ca.crt");
        // Another router may be reading the file, so it has to be replaced atomically.
        let new_ca = format!("{ca}.new");
        let first = if self.witnesses.contains(&1) { 2 } else { 1 };
        fs::copy(self.path(first, "state/home/tls/ca.crt"), &new_ca)
            .expect("the node has written it");
        fs::rename(new_ca, &ca).expect("the directory is writable");
        let mut router = self.launchers[CLIENTS].command("router");
        // One member is enough, because the router learns about the others from it.
        router.args(["--ca", &ca, "--members", &self.hosts[1].api.to_string()]);
        router
    }

    /// Starts the router on the clients' host, and waits until it has found the primary.
    #[track_caller]
    pub fn start_router(&mut self, options: &[&str]) {
        let Addresses { postgres, peers, api } = self.hosts[CLIENTS];
        let mut router = self.router_command();
        router.args(options).arg(format!("--listen={postgres}"));
        router.args([format!("--listen-standbys={peers}"), format!("--metrics={api}")]);
        self.spawn(CLIENTS, router);
        self.await_log(CLIENTS, "is the primary");
    }
}
