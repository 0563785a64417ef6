//! Describes the cluster that a test needs, and creates its hosts.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use pg_replica_protocol::control::Mode;
use pg_replica_protocol::ids::NodeId;

use super::{Addresses, CLIENTS, Cluster, Condition, HOSTS, Settings};
use crate::lab::{self, Disk, Disks, Lab, LinkKind, Namespace, Visit, host_address};
use crate::{Directory, Launcher, Postgres, account, free_ports, program_path, skip};

const SHARED_DISK_BYTES: u64 = 768 << 20;

/// Where the hosts run.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Isolation {
    Loopback,
    Namespaces,
    NamespacesWithDisks,
}

/// The description of a cluster; see [`Cluster::builder`].
#[must_use]
pub struct Builder {
    members: usize,
    witnesses: Vec<usize>,
    settings: Vec<Settings>,
    postgres: Option<Postgres>,
    isolation: Isolation,
    link_kind: LinkKind,
    is_on_disk: bool,
    has_app: bool,
    has_shared_disk: bool,
    has_clocks: bool,
}

/// The lab of a cluster in namespaces.
pub(super) struct Namespaces {
    /// While this exists, the test's thread is on the clients' network.
    _visit: Visit,
    pub(super) of_members: BTreeMap<usize, Namespace>,
    pub(super) disks: BTreeMap<usize, Disks>,
    pub(super) shared_disk: Option<Disk>,
    pub(super) lab: Lab,
}

impl Cluster {
    /// Begins the description of a cluster. The default is three members in `quorum-sync` mode, on
    /// the loopback interface, with their files in memory.
    pub fn builder() -> Builder {
        Builder {
            members: 3,
            witnesses: Vec::new(),
            settings: Vec::new(),
            postgres: None,
            isolation: Isolation::Loopback,
            link_kind: LinkKind::Kernel,
            is_on_disk: false,
            has_app: false,
            has_shared_disk: false,
            has_clocks: false,
        }
    }
}

impl Builder {
    /// Sets the number of initial members.
    pub fn members(self, members: usize) -> Self {
        Self { members, ..self }
    }

    /// Makes these members witnesses, including any that join later.
    pub fn witnesses(self, witnesses: &[usize]) -> Self {
        Self { witnesses: witnesses.to_vec(), ..self }
    }

    /// Sets the replication mode.
    pub fn mode(self, mode: Mode) -> Self {
        self.set(&format!("settings.mode={mode}"))
    }

    /// Adds `key=value` to every member's configuration. An empty value removes the key.
    pub fn set(self, setting: &str) -> Self {
        let setting = setting.to_owned();
        self.set_each(move |_, _| vec![setting.clone()])
    }

    /// Adds settings that depend on the member's number, or on the cluster's paths.
    pub fn set_each(mut self, settings: impl Fn(&Cluster, usize) -> Vec<String> + 'static) -> Self {
        self.settings.push(Box::new(settings));
        self
    }

    /// Uses this PostgreSQL instead of the one under test.
    pub fn postgres(self, postgres: &Postgres) -> Self {
        Self { postgres: Some(postgres.clone()), ..self }
    }

    /// Keeps the files on the machine's disk, so that an fsync takes its real time.
    pub fn on_disk(self) -> Self {
        Self { is_on_disk: true, ..self }
    }

    /// Gives each host its own network and its own `/mnt`. This needs root. The test's thread
    /// and whatever it starts can then reach only the cluster, until the cluster is dropped.
    pub fn in_namespaces(self) -> Self {
        Self { isolation: Isolation::Namespaces, ..self }
            // The command line sends its token over plain HTTP, which otherwise needs loopback.
            .set("tls.allow_cleartext=true")
            // Otherwise each killed server would leave files in /dev/shm.
            .set("postgres.parameters.dynamic_shared_memory_type=mmap")
    }

    /// Like `in_namespaces`, and also gives each initial member small disks that can be filled,
    /// slowed down or stalled; see [`Cluster::disks`].
    pub fn with_small_disks(self) -> Self {
        Self { isolation: Isolation::NamespacesWithDisks, ..self.in_namespaces() }
    }

    /// Like `in_namespaces`, and also mounts one small disk on all hosts, at the cluster's
    /// directory `shared`; see [`Cluster::shared_disk`].
    pub fn with_shared_disk(self) -> Self {
        Self { has_shared_disk: true, ..self.in_namespaces() }
    }

    /// Like `in_namespaces`, with links that can be slowed down; see
    /// [`Cluster::degrade_member_links`].
    pub fn with_relayed_links(self) -> Self {
        Self { link_kind: LinkKind::Relayed, ..self.in_namespaces() }
    }

    /// Gives each host a wall clock of its own; see [`Cluster::set_clock`].
    pub fn with_clocks(self) -> Self {
        Self { has_clocks: true, ..self }
    }

    /// Adds what an application needs: the role and database `app`, and a router. The superuser
    /// can log in without a password.
    pub fn with_app(self) -> Self {
        let hba = "postgres.hba=['host all postgres all trust', 'host app app all scram-sha-256']";
        Self { has_app: true, ..self.set(hba) }
    }

    /// Starts the cluster, and waits until it is ready. `None` means that the test is skipped.
    #[must_use]
    #[track_caller]
    pub fn start(self) -> Option<Cluster> {
        let has_app = self.has_app;
        let mut cluster = self.build()?;
        cluster.start(&Vec::from_iter(1..=cluster.initial));
        cluster.wait_for(Condition::Streaming);
        if has_app {
            cluster.create_app();
        }
        Some(cluster)
    }

    /// Creates the hosts without starting anything. `None` means that the test is skipped.
    #[must_use]
    pub fn build(self) -> Option<Cluster> {
        let postgres = self.postgres.or_else(Postgres::under_test)?;
        let mut namespaces = None;
        if self.isolation != Isolation::Loopback {
            if !rustix::process::geteuid().is_root() {
                return skip("network namespaces need root");
            }
            let created = Namespaces::create(self.is_on_disk, self.link_kind);
            namespaces = Some(created.expect("a lab can be built"));
        }
        let directory = match &namespaces {
            Some(namespaces) => Directory::inside(&namespaces.lab.directory()),
            None if self.is_on_disk => Directory::on_disk(),
            None => Directory::in_memory(),
        };
        let is_isolated = namespaces.is_some();
        let mut cluster = Cluster {
            hosts: std::array::from_fn(|host| addresses(host, is_isolated)),
            launchers: std::array::from_fn(|host| {
                prepare_host(&directory, host, &postgres, is_isolated)
            }),
            postgres,
            secret: directory.secret(),
            account: account(),
            initial: self.members,
            witnesses: self.witnesses,
            settings: self.settings,
            running: BTreeMap::new(),
            namespaces,
            directory,
        };
        if self.isolation == Isolation::NamespacesWithDisks {
            mount_disks(&mut cluster);
        }
        if self.has_shared_disk {
            mount_shared_disk(&mut cluster);
        }
        if self.has_clocks {
            install_clocks(&mut cluster);
        }
        Some(cluster)
    }
}

impl Namespaces {
    fn create(is_on_disk: bool, link_kind: LinkKind) -> io::Result<Self> {
        lab::remove_abandoned();
        let mut lab = Lab::build(0, link_kind, false)?;
        if !is_on_disk {
            lab.move_into_memory()?;
        }
        let mut of_members = BTreeMap::new();
        for host in 1..HOSTS {
            of_members.insert(host, lab.host_namespace(NodeId(host as u64))?);
        }
        let visit = lab.client_namespace.visit()?;
        Ok(Self { _visit: visit, of_members, disks: BTreeMap::new(), shared_disk: None, lab })
    }
}

fn addresses(host: usize, is_isolated: bool) -> Addresses {
    let ip = if is_isolated && host != CLIENTS {
        host_address(NodeId(host as u64))
    } else {
        Ipv4Addr::LOCALHOST
    };
    let ports = if is_isolated { [7400, 5432, 8008] } else { free_ports() };
    let [peers, postgres, api] = ports.map(|port| SocketAddr::from((ip, port)));
    Addresses { peers, postgres, api }
}

/// Creates the directories of a host, and returns what is installed on it.
fn prepare_host(
    directory: &Directory,
    host: usize,
    postgres: &Postgres,
    is_isolated: bool,
) -> Launcher {
    directory.create(&format!("n{host}"));
    let mut launcher = Launcher { program: program_path(), ..Launcher::default() };
    launcher.variables.insert(Launcher::POSTGRES, Some(postgres.bin_dir().into()));
    if is_isolated && host != CLIENTS {
        launcher.is_service = true;
        let mnt = directory.create(&format!("n{host}/mnt"));
        launcher.mounts.push((mnt.into(), "/mnt".into()));
    }
    launcher
}

fn mount_shared_disk(cluster: &mut Cluster) {
    let at = cluster.directory.root().join("shared");
    let disk = Disk::make(&at, SHARED_DISK_BYTES).expect("loop devices can be mounted");
    crate::give_to_nodes(&at);
    cluster.namespaces_mut().shared_disk = Some(disk);
}

fn install_clocks(cluster: &mut Cluster) {
    let library = cluster.directory.path("clock_offset.so");
    let mut compile = std::process::Command::new("cc");
    compile.args(["-shared", "-fPIC", "-o", &library]);
    crate::exits_with(0, compile.arg(crate::source_path("tests/harness/clock_offset.c")));
    for host in 1..HOSTS {
        let file = cluster.directory.write(&format!("clock-{host}"), "\0\0\0\0\0\0\0\0");
        let variables = &mut cluster.launchers[host].variables;
        variables.insert("LD_PRELOAD", Some(library.clone().into()));
        variables.insert("CLOCK_OFFSET_FILE", Some(file.into()));
    }
}

fn mount_disks(cluster: &mut Cluster) {
    for host in 1..=cluster.initial {
        let state = cluster.home(host).join("state");
        let data = cluster.home(host).join("disk");
        let disks = Disks::make(&state, &data).expect("loop devices can be mounted");
        crate::give_to_nodes(&cluster.home(host));
        cluster.namespaces_mut().disks.insert(host, disks);
    }
}
