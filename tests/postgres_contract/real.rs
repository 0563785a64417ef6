//! A cluster of real servers on this host, each with its own directory and port.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use pg_replica_host::OsClock;
use pg_replica_host::account::Account;
use pg_replica_host::guard::{command_line, server_processes};
use pg_replica_host::postgres::{
    KillReason, OsPostgres, PostgresInstance, ServerTls, kill_server_blocking,
};
use pg_replica_node::certificate_authority::{CertificatePlan, provide};
use pg_replica_node::env::{Clock, Postgres};
use pg_replica_node::event_log::RecentHistory;
use pg_replica_node::net::Certificates;
use pg_replica_protocol::ids::{Epoch, Lsn, NodeId, Timeline};
use pg_replica_protocol::postgres::{ServerRole, StopMode, timeline_of_promotion};
use rustix::process::{Pid, Signal, geteuid, kill_process};
use serde_json::{Value, json};
use sim_core::postgres::InterruptedPromotion;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, NoTls};

use super::cluster::{LOGIN_WAIT, TestCluster, WriteResult};

/// Little memory, and no shared memory outside of the data directory that a killed server would
/// leave behind.
const PARAMETERS: [(&str, &str); 3] =
    [("fsync", "on"), ("shared_buffers", "16MB"), ("dynamic_shared_memory_type", "mmap")];

/// The size of a WAL file.
const SEGMENT: u64 = 16 << 20;

pub(crate) struct RealCluster {
    directory: PathBuf,
    servers: Vec<(PostgresInstance, OsPostgres)>,
    /// The ports of the relays that add latency, by server.
    relays: BTreeMap<u64, u16>,
}

impl Drop for RealCluster {
    fn drop(&mut self) {
        for (instance, _) in &self.servers {
            quit(&instance.data);
            kill_server_blocking(&instance.data, KillReason::Teardown);
        }
        if std::thread::panicking() {
            for (instance, _) in &self.servers {
                let log = fs::read_to_string(instance.server_log()).unwrap_or_default();
                let lines: Vec<&str> = log.lines().collect();
                let end = &lines[lines.len().saturating_sub(25)..];
                eprintln!("the end of the server log of {}:\n{}", instance.node, end.join("\n"));
            }
        }
        let _ = fs::remove_dir_all(&self.directory);
    }
}

/// Requests an immediate shutdown, in which the server removes its System V shared memory. Usually
/// the next start on the directory does that for a killed server, but here there is none.
fn quit(data: &Path) {
    let file = data.join("postmaster.pid");
    let text = fs::read_to_string(&file).unwrap_or_default();
    let pid = text.lines().next().and_then(|line| line.parse().ok());
    let Some(postmaster) = pid.and_then(Pid::from_raw) else { return };
    for signal in [Signal::CONT, Signal::QUIT] {
        // An error means that the process has ended already.
        let _ = kill_process(postmaster, signal);
    }
    for _ in 0..20 {
        if !file.exists() {
            return;
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// The WAL file that contains this LSN, and the offset in it.
fn wal_file(instance: &PostgresInstance, timeline: Timeline, at: Lsn) -> (PathBuf, usize) {
    let (file, offset) = (at.0 / SEGMENT, usize::try_from(at.0 % SEGMENT).unwrap());
    let name = format!("{:08X}{:08X}{:08X}", timeline.0, file / 256, file % 256);
    (instance.data.join("pg_wal").join(name), offset)
}

/// A WAL file with zeros from this offset on.
fn truncated(mut file: Vec<u8>, offset: usize) -> Vec<u8> {
    file.truncate(offset);
    file.resize(usize::try_from(SEGMENT).unwrap(), 0);
    file
}

fn history_file(instance: &PostgresInstance, timeline: Timeline) -> PathBuf {
    instance.data.join("pg_wal").join(format!("{:08X}.history", timeline.0))
}

fn certificates(directory: &Path, node: u64) -> ServerTls {
    let file = |name: String| directory.join("tls").join(name);
    let (own, key) = (file(format!("n{node}.crt")), file(format!("n{node}.key")));
    let member = Certificates::read(&file("ca.crt".into()), &own, &key).expect("they were created");
    ServerTls { server: member.clone(), member }
}

/// Sends a signal to the postmaster and all its children, and returns them.
pub(crate) fn signal_server(data: &Path, signal: Signal) -> Vec<Pid> {
    let lock_file = fs::read_to_string(data.join("postmaster.pid")).unwrap();
    let postmaster = lock_file.lines().next().unwrap().to_owned();
    let children = format!("/proc/{postmaster}/task/{postmaster}/children");
    let mut signaled = Vec::new();
    let mut signal_to = |pid: &str| {
        let process = Pid::from_raw(pid.parse().unwrap()).unwrap();
        // A session may have ended by now.
        let _ = kill_process(process, signal);
        signaled.push(process);
    };
    signal_to(&postmaster);
    fs::read_to_string(children).unwrap().split_whitespace().for_each(signal_to);
    signaled
}

/// Runs a case with so many servers, whose commit fence may be on. Does nothing if PostgreSQL is
/// not installed and `WITHOUT_POSTGRES` is set.
pub(crate) fn run(hosts: u64, commit_fence: bool, case: impl AsyncFnOnce(RealCluster)) {
    static NUMBER: AtomicU32 = AtomicU32::new(0);
    let Some(harness::Postgres(installation)) = harness::Postgres::under_test() else { return };
    // Only this thread, and what it starts.
    harness::account().inspect(|account| account.assume().unwrap());
    let user = Account::named(&geteuid().as_raw().to_string()).expect("the user has a name").name;
    let number = NUMBER.fetch_add(1, Ordering::Relaxed);
    let directory =
        std::env::temp_dir().join(format!("pg-contract-{}-{number}", std::process::id()));
    fs::create_dir(&directory).unwrap();
    fs::set_permissions(&directory, fs::Permissions::from_mode(0o755)).unwrap();
    let wanted = CertificatePlan {
        cluster: "contract".into(),
        nodes: (1..=hosts).map(NodeId).collect(),
        hosts: Vec::new(),
        directory: directory.join("tls"),
        users: Vec::new(),
    };
    provide(&wanted).expect("certificates can be created");
    let mut parameters: BTreeMap<String, String> =
        PARAMETERS.map(|(name, value)| (name.into(), value.into())).into();
    if !commit_fence {
        parameters.insert("pg_replica.commit_fence".into(), "off".into());
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async move {
        let servers = (1..=hosts).map(|node| {
            let [port] = harness::free_ports();
            let instance = PostgresInstance {
                wal_parent: None,
                disks: pg_replica_host::mounts::Disks::default(),
                node: NodeId(node),
                cluster: "contract".into(),
                installation: installation.clone(),
                data: directory.join(format!("n{node}/data")),
                home: directory.join(format!("n{node}/home")),
                listen: "127.0.0.1".into(),
                port,
                public_socket_directory: None,
                user: user.clone(),
                tls: certificates(&directory, node),
                restrict_commands: false,
                superuser: "postgres".into(),
                hba: vec!["local all postgres,app trust".into()],
                initdb_options: Vec::new(),
                keep_retained: None,
                parameters: parameters.clone(),
            };
            let server = OsPostgres::new(instance.clone()).unwrap();
            server.access().update_logins(&wanted.nodes.iter().copied().collect()).unwrap();
            (instance, server)
        });
        let (servers, relays) = (servers.collect(), BTreeMap::new());
        case(RealCluster { directory: directory.clone(), servers, relays }).await;
    });
}

impl RealCluster {
    pub(crate) fn instance(&self, node: u64) -> &PostgresInstance {
        &self.servers[usize::try_from(node - 1).unwrap()].0
    }

    /// Restarts the node with other lines for `pg_hba.conf`.
    pub(crate) fn restart_node_with_hba(&mut self, node: u64, line: &str) {
        self.servers[usize::try_from(node - 1).unwrap()].0.hba = vec![line.into()];
        self.restart_node(node);
    }

    /// Runs SQL as a superuser.
    pub(crate) async fn sql(&self, node: u64, sql: &str) {
        self.client(node).await.unwrap().batch_execute(sql).await.unwrap();
    }

    /// Sets a parameter behind the node's back, such as `fsync = off`, and reloads.
    pub(crate) async fn alter_system(&self, node: u64, setting: &str) {
        self.sql(node, &format!("alter system set {setting}")).await;
        self.sql(node, "select pg_reload_conf()").await;
    }

    /// Connects as a client; `None` if the server refuses.
    pub(crate) async fn client(&self, node: u64) -> Option<Client> {
        self.client_as(node, "postgres").await
    }

    /// Connects as a client with this role; `None` if the server refuses.
    pub(crate) async fn client_as(&self, node: u64, role: &str) -> Option<Client> {
        self.client_in(node, "postgres", role).await
    }

    /// The same for another database.
    pub(crate) async fn client_in(&self, node: u64, database: &str, role: &str) -> Option<Client> {
        let instance = self.instance(node);
        let mut config = tokio_postgres::Config::new();
        config.host_path(instance.socket_directory()).port(instance.port).user(role);
        let (client, connection) = config.dbname(database).connect(NoTls).await.ok()?;
        drop(tokio::spawn(connection));
        Some(client)
    }
}

impl TestCluster for RealCluster {
    type Server = OsPostgres;

    fn server(&self, node: u64) -> OsPostgres {
        self.servers[usize::try_from(node - 1).unwrap()].1.clone()
    }

    fn address(&self, node: u64) -> String {
        let port = self.relays.get(&node).copied().unwrap_or(self.instance(node).port);
        format!("127.0.0.1:{port}")
    }

    async fn write(&self, node: u64, row: u64, limit: Duration) -> WriteResult {
        let writing = async {
            let client = self.client(node).await?;
            // Creating the table must not wait for standbys. Sent as one message, the statements
            // would be one transaction, which waits according to the last setting. Another client
            // may create the table at the same moment, so the insert shows whether it exists.
            client.batch_execute("set synchronous_commit = local").await.ok()?;
            let table = "create table if not exists rows (number bigint primary key)";
            drop(client.batch_execute(table).await);
            client.batch_execute("set synchronous_commit = on").await.ok()?;
            let insert = format!("insert into rows values ({row})");
            Some(client.batch_execute(&insert).await)
        };
        match timeout(limit, writing).await {
            Ok(Some(Ok(()))) => WriteResult::Acknowledged,
            Ok(Some(Err(error)))
                if error.code() == Some(&SqlState::TRANSACTION_RESOLUTION_UNKNOWN) =>
            {
                WriteResult::Unknown
            }
            Ok(Some(Err(_)) | None) => WriteResult::Refused,
            Err(_) => WriteResult::Unknown,
        }
    }

    async fn extend_lease(&self, node: u64, epoch: Epoch, span: Duration) {
        let until = OsClock.now() + span;
        self.server(node).extend_lease(epoch, until, until + LOGIN_WAIT).await.unwrap();
    }

    async fn rows(&self, node: u64) -> Vec<u64> {
        let Some(client) = self.client(node).await else { return Vec::new() };
        let rows = client.query("select number from rows order by number", &[]).await;
        rows.unwrap_or_default()
            .iter()
            .map(|row| u64::try_from(row.get::<_, i64>(0)).unwrap())
            .collect()
    }

    async fn events(&self, node: u64) -> Vec<u64> {
        let Ok(history) = self.server(node).read_history(1_000, &RecentHistory::default()).await
        else {
            return Vec::new();
        };
        let events = history["events"].as_array().unwrap().iter();
        let number = |event: &Value| event["event"].as_str()?.strip_prefix("entry ")?.parse().ok();
        events.filter_map(number).collect()
    }

    async fn pause_replay(&self, node: u64) {
        self.sql(node, "select pg_wal_replay_pause()").await;
    }

    async fn freeze_startup_process(&self, node: u64, frozen: bool) {
        let signal = if frozen { Signal::STOP } else { Signal::CONT };
        for process in server_processes(&self.instance(node).data).unwrap() {
            if String::from_utf8_lossy(&command_line(process)).contains("startup") {
                kill_process(process, signal).unwrap();
            }
        }
    }

    async fn interrupt_promotion(&self, node: u64, epoch: Epoch, at: InterruptedPromotion) {
        let (instance, server) = (self.instance(node), self.server(node));
        let seen = server.observe().await.unwrap();
        let (end, last) = (seen.flush_lsn.unwrap(), seen.history.last().unwrap().timeline);
        let control_file = instance.data.join("global/pg_control");
        let control_before = fs::read(&control_file).unwrap();
        if at == InterruptedPromotion::Record {
            // Only the control file, which PostgreSQL writes last, is restored below.
            server.promote(epoch).await.unwrap();
        }
        server.stop(StopMode::Immediate).await.unwrap();
        let write_file = |path: &Path, bytes: &[u8]| fs::write(path, bytes).unwrap();
        let next = timeline_of_promotion(&seen.history, epoch);
        let timelines = instance.data.join("pg_replica.timelines");
        let mut content: Value = serde_json::from_slice(&fs::read(&timelines).unwrap()).unwrap();
        content["requested_promotion"] = json!([epoch, last]);
        content["epochs"].as_object_mut().unwrap().remove(&next.0.to_string());
        write_file(&timelines, content.to_string().as_bytes());
        if at == InterruptedPromotion::Record {
            return write_file(&control_file, &control_before);
        }
        let (file, offset) = wal_file(instance, last, end);
        // If the WAL ends at the end of a file, there is nothing to copy.
        let copy = truncated(fs::read(file).unwrap_or_default(), offset);
        write_file(&wal_file(instance, next, end).0, &copy);
        if at != InterruptedPromotion::Segment {
            fs::remove_file(instance.data.join("standby.signal")).unwrap();
        }
        if at == InterruptedPromotion::History {
            for before in (last.0 + 1..next.0).map(Timeline) {
                write_file(&history_file(instance, before), b"# placeholder\n");
            }
            let line = format!("{}\t{end}\tno recovery target specified\n", last.0);
            let older = fs::read_to_string(history_file(instance, last));
            let text = older.unwrap_or_default() + &line;
            write_file(&history_file(instance, next), text.as_bytes());
        }
    }

    async fn receive_history(&self, node: u64, from: u64) {
        let newest = self.server(from).observe().await.unwrap().history.last().unwrap().timeline;
        let history = |node: u64| history_file(self.instance(node), newest);
        fs::write(history(node), fs::read(history(from)).unwrap()).unwrap();
        // The standby looks for new WAL and history files every 200 ms.
        sleep(Duration::from_secs(1)).await;
    }

    async fn receive_incomplete_first_file(&self, node: u64, from: u64) {
        let newest = *self.server(from).observe().await.unwrap().history.last().unwrap();
        let file = |node| wal_file(self.instance(node), newest.timeline, newest.start_lsn);
        let (complete, offset) = file(from);
        let incomplete = truncated(fs::read(complete).unwrap(), offset / 2);
        fs::write(&file(node).0, &incomplete).unwrap();
        self.receive_history(node, from).await;
    }

    async fn freeze_checkpointer(&self, node: u64, frozen: bool) {
        const CHECKPOINTER: &str =
            "select pid from pg_stat_activity where backend_type = 'checkpointer'";
        let client = self.client(node).await.unwrap();
        let pid = client.query_one(CHECKPOINTER, &[]).await.unwrap().get(0);
        let signal = if frozen { Signal::STOP } else { Signal::CONT };
        kill_process(Pid::from_raw(pid).unwrap(), signal).unwrap();
    }

    /// PostgreSQL 19 waits for an answer from each of its processes.
    fn promotes_without_checkpointer(&self) -> bool {
        self.instance(1).installation.major() < 19
    }

    async fn clear_sync_standbys(&self, node: u64) {
        self.alter_system(node, "synchronous_standby_names = ''").await;
    }

    async fn kill_session(&self, node: u64) {
        let client = self.client(node).await.unwrap();
        let row = client.query_one("select pg_backend_pid()", &[]).await.unwrap();
        kill_process(Pid::from_raw(row.get(0)).unwrap(), Signal::KILL).unwrap();
    }

    async fn freeze_server(&self, node: u64) {
        signal_server(&self.instance(node).data, Signal::STOP);
    }

    async fn make_distant(&mut self, node: u64) {
        const LATENCY: Duration = Duration::from_millis(1_200);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        self.relays.insert(node, listener.local_addr().unwrap().port());
        let port = self.instance(node).port;
        drop(tokio::spawn(async move {
            while let Ok((mut client, _)) = listener.accept().await {
                drop(tokio::spawn(async move {
                    sleep(LATENCY).await;
                    let mut server = TcpStream::connect(("127.0.0.1", port)).await?;
                    copy_bidirectional(&mut client, &mut server).await
                }));
            }
        }));
    }

    fn restart_node(&mut self, node: u64) {
        let (instance, server) = &mut self.servers[usize::try_from(node - 1).unwrap()];
        *server = OsPostgres::new(instance.clone()).unwrap();
    }

    fn break_rewinds(&self, _node: u64, source: u64, broken: bool) {
        // The source lists this file, and then cannot read it.
        let file = self.instance(source).data.join("unreadable");
        if broken {
            fs::write(&file, b"x").unwrap();
        }
        let mode = if broken { 0 } else { 0o600 };
        fs::set_permissions(&file, fs::Permissions::from_mode(mode)).unwrap();
    }

    async fn recycle_wal(&self, node: u64) {
        let client = self.client(node).await.unwrap();
        if self.server(node).observe().await.unwrap().role == ServerRole::Primary {
            client.batch_execute("select pg_switch_wal()").await.unwrap();
        }
        client.batch_execute("checkpoint").await.unwrap();
    }

    async fn sleep(&self, span: Duration) {
        tokio::time::sleep(span).await;
    }
}
