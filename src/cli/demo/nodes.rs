//! Creates, supervises and cleans up the demo's three nodes.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use pg_replica_host::account::Account;
use pg_replica_host::postgres::{Installation, ServerTls};
use pg_replica_host::{OsEntropy, ports};
use pg_replica_node::api::requests::Switchover;
use pg_replica_node::env::Entropy;
use pg_replica_protocol::address::Address;
use pg_replica_protocol::control::Mode;
use pg_replica_protocol::ids::NodeId;
use pg_replica_router::{CertificateFiles, Listen, Options, Router, SESSIONS_MAX};
use rustix::process::geteuid;
use tokio::time::{Instant, sleep};

use crate::client::{ApiArgs, ApiClient};
use crate::config::{ConfigFile, MemberConfig};

use super::lab::{Lab, unmount};
use super::processes::kill_member;

const MEMBERS: usize = 3;
/// The data directory, relative to the member's directory.
pub(super) const DATA: &str = "state/data";
/// The demo's directory name is this prefix followed by the process ID.
const DIRECTORY_PREFIX: &str = "pg_replica-demo-";
/// How long a killed node stays down. The delay gives the user time to watch the failover.
const RESTART_DELAY: Duration = Duration::from_secs(5);
/// How long the nodes may take to shut down.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(8);

/// The PostgreSQL login shared by the writers and the person running the demo.
#[derive(Clone, Debug)]
pub(super) struct DemoUser {
    pub(super) role: String,
    pub(super) password: String,
}

/// The running cluster. Dropping it kills all of its processes and deletes its files.
pub(super) struct DemoCluster {
    directory: PathBuf,
    installation: Installation,
    mode: Mode,
    /// The OS account that the nodes switch to, or `None` if the demo is not running as root.
    account: Option<Account>,
    nodes: Vec<DemoNode>,
    /// The token for the HTTP API.
    token: String,
    user: DemoUser,
    router_port: u16,
    /// The per-member networks and disks, or the reason why they are unavailable.
    lab: Result<Lab>,
}

struct DemoNode {
    number: usize,
    /// The HTTP API address.
    api: String,
    /// PostgreSQL's host and port.
    postgres: (String, u16),
    directory: PathBuf,
    process: Supervised,
}

enum Supervised {
    /// The node shuts down when its standard input is closed, which happens even if the demo is
    /// killed.
    Running(Child, Option<ChildStdin>),
    DiedAt(Instant),
}

impl DemoCluster {
    /// Creates the directory and starts the nodes in it.
    ///
    /// If `with_lab` is set and the host allows it, each member gets its own network and disk.
    pub(super) fn start(mode: Mode, with_lab: bool) -> Result<Self> {
        let installation = Installation::find_any().map_err(|_| missing_postgres())?;
        installation.require_extension()?;
        remove_directories_of_killed_demos();
        let directory =
            std::env::temp_dir().join(format!("{DIRECTORY_PREFIX}{}", std::process::id()));
        let failed = || format!("could not create directory {}", directory.display());
        // The nodes may run under another account, which must be able to reach their directories.
        DirBuilder::new().mode(0o711).create(&directory).with_context(failed)?;
        let ports = ports::free(MEMBERS * 3 + 1).context("could not find free ports")?;
        let user = DemoUser { role: "demo".into(), password: password() };
        let directories: Vec<PathBuf> =
            (1..=MEMBERS).map(|number| directory.join(format!("n{number}"))).collect();
        for directory in &directories {
            DirBuilder::new().mode(0o711).create(directory).with_context(failed)?;
        }
        let lab = if with_lab {
            Lab::build(&directories)
        } else {
            Err(anyhow!("a terminal is required"))
        };
        let name = std::env::var("PG_REPLICA_POSTGRES_USER").unwrap_or_else(|_| "postgres".into());
        let account = if geteuid().is_root() { Account::named(&name) } else { None };
        let router_port = ports[MEMBERS * 3];
        let mut cluster = Self {
            directory,
            installation,
            account,
            mode,
            nodes: Vec::new(),
            token: password(),
            user,
            router_port,
            lab,
        };
        cluster.start_nodes(&ports).context("could not start the members")?;
        Ok(cluster)
    }

    fn start_nodes(&mut self, ports: &[u16]) -> Result<()> {
        let account = self.account.clone();
        let give_to_nodes = |path: &Path| match &account {
            Some(account) => chown(path, Some(account.user), Some(account.group)),
            None => Ok(()),
        };
        let secret = password();
        for (file, text) in
            [(self.directory.join("secret"), &secret), (self.token_file(), &self.token)]
        {
            write_secret(&file, text)?;
            give_to_nodes(&file)?;
        }
        for number in 1..=MEMBERS {
            let directory = self.directory.join(format!("n{number}"));
            fs::create_dir(directory.join("state"))?;
            give_to_nodes(&directory.join("state"))?;
            let text = self.configuration(number, ports)?;
            fs::write(directory.join("pg_replica.toml"), text)?;
            let host = self.host(number);
            let api = format!("{host}:{}", ports[MEMBERS + number - 1]);
            let postgres = (host, ports[2 * MEMBERS + number - 1]);
            let process = self.spawn(number)?;
            self.nodes.push(DemoNode { number, api, postgres, directory, process });
        }
        Ok(())
    }

    fn host(&self, number: usize) -> String {
        self.lab.as_ref().map_or_else(|_| "127.0.0.1".into(), |lab| lab.address(number))
    }

    pub(super) fn token(&self) -> &str {
        &self.token
    }

    pub(super) fn token_file(&self) -> PathBuf {
        self.directory.join("token")
    }

    fn configuration(&self, number: usize, ports: &[u16]) -> Result<String> {
        let node = NodeId(number as u64);
        let state_dir = self.directory_of(number).join("state");
        let mut config =
            ConfigFile { cluster: "demo".into(), member: node, state_dir, ..Default::default() };
        for member in 1..=MEMBERS {
            let peers = ports[member - 1];
            let postgres = ports[2 * MEMBERS + member - 1];
            let addresses = MemberConfig::on_host(&self.host(member), peers, postgres)?;
            config.members.insert(NodeId(member as u64), addresses);
        }
        config.api.listen = Some(config.members[&node].peers.at_port(ports[MEMBERS + number - 1]));
        config.api.token_file = Some(self.token_file());
        config.tls.allow_cleartext = true;
        config.tls.secret_file = Some(self.directory.join("secret"));
        config.postgres.data_dir = Some(config.state_dir.join("data"));
        config.settings.hba = vec![format!("host {0} {0} samenet scram-sha-256", self.user.role)];
        for (name, value) in [("shared_buffers", "32MB"), ("dynamic_shared_memory_type", "mmap")] {
            config.postgres.parameters.insert(name.into(), value.into());
        }
        config.settings.mode = self.mode;
        config.to_toml()
    }

    pub(super) fn directory(&self) -> &Path {
        &self.directory
    }

    pub(super) fn installation(&self) -> &Installation {
        &self.installation
    }

    pub(super) fn account(&self) -> Option<&Account> {
        self.account.as_ref()
    }

    pub(super) fn user(&self) -> &DemoUser {
        &self.user
    }

    /// The router's listening port on 127.0.0.1.
    pub(super) fn router_port(&self) -> u16 {
        self.router_port
    }

    /// Starts the router as a task in this process. The first node must already have written the CA
    /// certificate.
    pub(super) async fn start_router(&self) -> Result<()> {
        let [ca, ..] = ServerTls::files(&self.directory_of(1).join("state/home"));
        let listen = format!("127.0.0.1:{}", self.router_port).parse::<Address>();
        let options = Options {
            members: self.api_addresses(),
            tls: CertificateFiles { ca, server_ca: None, own: None },
            listen: listen.into_iter().map(Listen::Tcp).collect(),
            listen_standbys: Vec::new(),
            metrics: None,
            offers_tls: false,
            allows_weak_logins: false,
            relays_scram: false,
            sessions_max: SESSIONS_MAX,
        };
        let router = Router::open(options).await?;
        drop(tokio::spawn(router.run(std::future::pending())));
        Ok(())
    }

    pub(super) fn directory_of(&self, member: usize) -> PathBuf {
        self.directory.join(format!("n{member}"))
    }

    /// Returns the per-member networks and disks, or an error explaining why they are unavailable.
    pub(super) fn lab(&self) -> Result<&Lab> {
        self.lab.as_ref().map_err(|error| anyhow!("{error:#}"))
    }

    /// Requests a switchover without waiting for it to finish.
    pub(super) async fn switch_over(&self) -> Result<()> {
        let token_file = Some(self.token_file());
        let client = ApiClient::new(&ApiArgs {
            api: self.api_addresses(),
            token_file,
            ..ApiArgs::default()
        });
        client.send_request(Switchover { wait: Some(false), ..Switchover::default() }).await?;
        Ok(())
    }

    /// The addresses of the HTTP APIs, for `--api`.
    pub(super) fn api_addresses(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.api.clone()).collect()
    }

    /// Returns the private socket directory and port of a member's PostgreSQL server.
    pub(super) fn socket_of(&self, name: &str) -> Option<(PathBuf, u16)> {
        let node = self.nodes.iter().find(|node| format!("n{}", node.number) == name)?;
        Some((node.directory.join("state/home/socket"), node.postgres.1))
    }

    /// Restarts dead nodes after a delay, as a service manager would.
    pub(super) fn restart_dead_nodes(&mut self) -> Result<()> {
        for index in 0..self.nodes.len() {
            let node = &mut self.nodes[index];
            let number = node.number;
            match &mut node.process {
                Supervised::Running(child, _) => {
                    if let Ok(Some(_)) = child.try_wait() {
                        node.process = Supervised::DiedAt(Instant::now());
                    }
                }
                Supervised::DiedAt(at) if at.elapsed() > RESTART_DELAY => {
                    let failed = || format!("could not restart n{number}");
                    self.nodes[index].process = self.spawn(number).with_context(failed)?;
                }
                Supervised::DiedAt(_) => {}
            }
        }
        Ok(())
    }

    fn spawn(&self, number: usize) -> io::Result<Supervised> {
        let directory = self.directory_of(number);
        let log = OpenOptions::new().create(true).append(true).open(directory.join("log"))?;
        let program = std::env::current_exe()?;
        let mut command = match &self.lab {
            Ok(lab) => lab.command(number, &program),
            Err(_) => Command::new(program),
        };
        // The user may have set these variables for another cluster.
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("PG_REPLICA_API") {
                command.env_remove(name);
            }
        }
        let mut child = command
            .args(["run", "--with-parent", "--config"])
            .arg(directory.join("pg_replica.toml"))
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(log)
            // Use a separate process group, so that Ctrl-C reaches only the demo.
            .process_group(0)
            .spawn()?;
        let stdin = child.stdin.take();
        Ok(Supervised::Running(child, stdin))
    }

    pub(super) fn last_log_lines(&self) -> String {
        let last = |node: &DemoNode| {
            let log = fs::read_to_string(node.directory.join("log")).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            let end = lines[lines.len().saturating_sub(4)..].join("\n  ");
            format!("n{}:\n  {end}", node.number)
        };
        self.nodes.iter().map(last).collect::<Vec<_>>().join("\n")
    }

    /// Shuts the nodes down and deletes their directory.
    pub(super) async fn shut_down(mut self) {
        for node in &mut self.nodes {
            if let Supervised::Running(_, stdin) = &mut node.process {
                drop(stdin.take());
            }
        }
        let limit = Instant::now() + SHUTDOWN_TIMEOUT;
        while Instant::now() < limit && self.nodes.iter_mut().any(DemoNode::is_running) {
            sleep(Duration::from_millis(50)).await;
        }
        self.kill_and_delete();
    }

    /// Kills any remaining processes, including PostgreSQL, and deletes the demo's directory.
    fn kill_and_delete(&mut self) {
        for node in &mut self.nodes {
            if let Supervised::Running(child, _) = &mut node.process {
                let _ = child.kill();
                let _ = child.wait();
            }
            kill_member(&node.directory, &node.directory.join(DATA));
        }
        self.lab = Err(anyhow!("the demo is shutting down"));
        let _ = fs::remove_dir_all(&self.directory);
    }
}

impl Drop for DemoCluster {
    fn drop(&mut self) {
        self.kill_and_delete();
    }
}

impl DemoNode {
    fn is_running(&mut self) -> bool {
        match &mut self.process {
            Supervised::Running(child, _) => matches!(child.try_wait(), Ok(None)),
            Supervised::DiedAt(_) => false,
        }
    }
}

fn password() -> String {
    format!("{:016x}{:016x}", OsEntropy.next_u64(), OsEntropy.next_u64())
}

fn write_secret(path: &Path, secret: &str) -> io::Result<()> {
    let mut file: File = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    writeln!(file, "{secret}")
}

/// Removes the processes and directories left behind by demos that were killed.
fn remove_directories_of_killed_demos() {
    let Ok(entries) = fs::read_dir(std::env::temp_dir()) else { return };
    for entry in entries.flatten() {
        let name = entry.file_name();
        let Some(number) = name.to_str().and_then(|name| name.strip_prefix(DIRECTORY_PREFIX))
        else {
            continue;
        };
        let alive = Path::new("/proc").join(number).exists();
        // Any user can create a directory with this name, so skip directories that we do not own.
        let is_own = entry.metadata().is_ok_and(|it| it.is_dir() && it.uid() == geteuid().as_raw());
        if number.parse::<u32>().is_err() || alive || !is_own {
            continue;
        }
        for member in (1..=MEMBERS).map(|number| entry.path().join(format!("n{number}"))) {
            kill_member(&member, &member.join(DATA));
            unmount(&member);
        }
        let _ = fs::remove_dir_all(entry.path());
    }
}

fn missing_postgres() -> anyhow::Error {
    anyhow!(
        "The demo needs PostgreSQL, which is not installed on this host.\n\
         On Debian or Ubuntu, run `apt-get install postgresql`.\n\
         In a source checkout, `cargo run --bin node` tries to download PostgreSQL.\n\
         To watch a simulated cluster instead, run:\n    cargo run -p sim -- run \
         scenarios/quorum/quorum-partitioned-primary.toml --trace"
    )
}
