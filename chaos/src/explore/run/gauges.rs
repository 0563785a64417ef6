//! Continuous measurements of write availability, the `status` verdict, stalls of the test machine,
//! and the nodes' resource usage.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use pg_replica_host::guard::command_line;
use pg_replica_protocol::health::Verdict;
use pg_replica_protocol::ids::NodeId;
use sim::env::endpoint::Endpoint;
use sim::nemesis::FaultInjector;
use sim::record::facts::Row;
use sim::scenario::Process;
use tokio::time::{sleep, timeout};

use crate::cluster_under_test::node::page;
use crate::explore::record::{Span, Usage};
use crate::explore::status;
use crate::world::World;
use crate::world::host::resource_use_of;
use crate::world::sql::{PostgresSession, WriteError};

/// These two intervals make up `record::RESOLUTION`.
const WRITE_INTERVAL: Duration = Duration::from_millis(50);
const CONNECT_INTERVAL: Duration = Duration::from_millis(50);
/// After this time the kernel would repeat a lost packet only seconds later.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1_000);
const TICK: Duration = Duration::from_millis(20);
/// A tick that is this late shows that the machine did not let the clients run.
const STALL_MIN: Duration = Duration::from_millis(50);
const VERDICT_INTERVAL: Duration = Duration::from_secs(1);
const USAGE_INTERVAL: Duration = Duration::from_secs(2);

/// The measurements so far.
#[derive(Debug, Default)]
pub(super) struct Gauges {
    /// When clients got their commits acknowledged, in order.
    pub(super) commits: Mutex<Vec<Duration>>,
    pub(super) verdicts: Mutex<Vec<(Duration, Option<Verdict>)>>,
    pub(super) stalls: Mutex<Vec<Span>>,
    pub(super) usage: Mutex<BTreeMap<NodeId, Vec<Usage>>>,
    /// How often the clients were told to open new sessions.
    reconnects: AtomicU64,
}

impl Gauges {
    /// Starts one client for each server. No client has to search for the primary or to give up on
    /// a slow one, so an outage that they see is the cluster's.
    pub(super) fn start(self: &Arc<Self>, world: &Arc<World>) {
        let namespace = &world.lab.client_namespace;
        for (client, server) in (0..).zip(world.plan.servers_of_clients()) {
            drop(namespace.spawn(self.clone().write(world.clone(), client, server)));
        }
        drop(namespace.spawn(self.clone().notice_stalls(world.clone())));
        drop(namespace.spawn(self.clone().sample_verdicts(world.clone())));
        drop(tokio::spawn(self.clone().sample_usage(world.clone())));
    }

    /// Lets every client open a new session. A server can serve old sessions and refuse new ones.
    pub(super) fn reconnect(&self) {
        self.reconnects.fetch_add(1, Ordering::Relaxed);
    }

    async fn write(self: Arc<Self>, world: Arc<World>, client: u32, server: NodeId) {
        let (from, role) = (Endpoint::Client(client), &world.cluster.setup().writer);
        let mut number = 0;
        loop {
            sleep(CONNECT_INTERVAL).await;
            let reconnects = self.reconnects.load(Ordering::Relaxed);
            let opening = PostgresSession::over_network(from, server, role, true);
            let Ok(Ok(session)) = timeout(CONNECT_TIMEOUT, opening).await else { continue };
            while reconnects == self.reconnects.load(Ordering::Relaxed) {
                number += 1;
                let row = Row { client, number };
                match session.write(row).await {
                    Ok(commit) => {
                        self.commits.lock().push(world.now());
                        world.record_ack(&session, server, row, &commit).await;
                    }
                    Err(WriteError::Refused) => {}
                    Err(WriteError::Unknown) => break,
                }
                sleep(WRITE_INTERVAL).await;
            }
        }
    }

    /// Like the command line, this prefers a member that reaches the Raft leader.
    async fn sample_verdicts(self: Arc<Self>, world: Arc<World>) {
        let mut last = None;
        loop {
            let asked_at = world.now();
            let pages = join_all(world.all_hosts().into_iter().map(|it| page(it, "/status"))).await;
            let pages = pages.into_iter().flatten();
            let best = pages.max_by_key(|page| {
                (page["raft_leader_unreachable"].is_null(), page["verdict"] != "NO WRITES")
            });
            let health = best.as_ref().map(status::health);
            let verdict = health.as_ref().map(|health| health.verdict);
            if let Some(health) = health
                && verdict != last
            {
                let cause = health.most_urgent().map(ToString::to_string).unwrap_or_default();
                world.note(format!("verdict: {} {cause}", health.verdict));
            }
            last = verdict;
            self.verdicts.lock().push((asked_at, verdict));
            sleep(VERDICT_INTERVAL).await;
        }
    }

    async fn notice_stalls(self: Arc<Self>, world: Arc<World>) {
        loop {
            let from = world.now() + TICK;
            sleep(TICK).await;
            let late = Span { from, to: world.now() };
            if late.length() >= STALL_MIN {
                self.stalls.lock().push(late);
            }
        }
    }

    async fn sample_usage(self: Arc<Self>, world: Arc<World>) {
        let mut logs: BTreeMap<NodeId, LogLines> = BTreeMap::new();
        loop {
            for node in world.all_hosts() {
                let log_lines = logs.entry(node).or_default().count(&world.cluster.node_log(node));
                if let Some(usage) = usage_of(&world, node) {
                    self.usage.lock().entry(node).or_default().push(Usage { log_lines, ..usage });
                }
            }
            sleep(USAGE_INTERVAL).await;
        }
    }
}

/// What a node uses, without its log; `None` if it does not run.
fn usage_of(world: &World, node: NodeId) -> Option<Usage> {
    let processes = world.with_host(node, |host| host.processes());
    let find = |wanted| processes.iter().find(|(_, kind)| *kind == Some(wanted)).map(|it| it.0);
    let (own, guard) = (find(Process::Node)?, find(Process::Guard).and_then(resource_use_of));
    let titles = processes.iter().map(|(pid, _)| command_line(*pid));
    let sessions = titles.filter(|title| is_session_of_a_node(&String::from_utf8_lossy(title)));
    let (state, data) = (world.cluster.state_dir(node), world.cluster.data_dir(node));
    let directories = [state.join("home"), state.join("home/retained"), state, data.join("..")];
    Some(Usage {
        at: world.now(),
        sessions: sessions.count() as u64,
        open_files: entries(Path::new(&format!("/proc/{own}/fd"))),
        threads: entries(Path::new(&format!("/proc/{own}/task"))),
        guard_cpu: guard.map(|it| it.cpu_time).unwrap_or_default(),
        stored_files: directories.iter().map(|directory| entries(directory)).sum(),
        memory_bytes: resource_use_of(own)?.resident_bytes,
        log_lines: 0,
    })
}

/// Judges by the title of a process, because a query needs a server that answers. Anybody can name
/// a node's role, so the session must also come from a member's host.
fn is_session_of_a_node(title: &str) -> bool {
    // The name of a database comes later in the title, and may contain anything.
    let session = title.strip_prefix("postgres: ").and_then(|rest| rest.split_once(": "));
    let role = session.and_then(|(_, it)| it.trim_start_matches("walsender ").split(' ').next());
    matches!(role, Some("replica_keeper" | "replica_streamer"))
        && (title.contains("[local]") || title.contains(" 10.77.0."))
}

fn entries(directory: &Path) -> u64 {
    fs::read_dir(directory).map_or(0, |entries| entries.count() as u64)
}

/// Counts the lines of a log that a node would also write at its default level.
#[derive(Default)]
struct LogLines {
    file: Option<BufReader<File>>,
    count: u64,
}

impl LogLines {
    fn count(&mut self, log: &Path) -> u64 {
        self.file = self.file.take().or_else(|| File::open(log).ok().map(BufReader::new));
        let lines = self.file.iter_mut().flat_map(|file| file.lines().map_while(Result::ok));
        self.count += lines.filter(|line| is_logged_by_default(line)).count() as u64;
        self.count
    }
}

/// At the level `debug`, the Raft library adds lines of higher levels, too. They name no node.
fn is_logged_by_default(line: &str) -> bool {
    line.contains("\"ERROR\"") || (line.contains("\"member\":") && !line.contains("\"DEBUG\""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_sessions_from_members_with_the_roles_of_nodes_count() {
        let counts = |rest: &str| is_session_of_a_node(&format!("postgres: chaos: {rest}"));
        assert!(counts("walsender replica_keeper postgres [local] idle"));
        assert!(counts("walsender replica_streamer 10.77.0.2(4711) streaming 0/3000148"));
        assert!(!counts("walsender replica_streamer 10.77.2.1(4711) authentication"));
        assert!(!counts("chaos chaos [local] idle"));
        assert!(!counts("chaos walsender replica_keeper x [local] 10.77.1.2(4711) idle"));
    }
}
