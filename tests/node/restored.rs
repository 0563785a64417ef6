//! Tests real nodes whose hosts are cloned or restored from a snapshot. Two members are witnesses,
//! since only the nodes are under test. `chaos/plans/` covers the same faults with clients and
//! standbys.

use std::fs;

use harness::{Cluster, LIMIT, give_to_nodes, printed, within};
use pg_replica_protocol::control::Mode;

const STORE: &str = "raft/raft.redb";

#[track_caller]
fn await_status(cluster: &Cluster, host: usize, text: &str) {
    let what = format!("the status on host {host} says `{text}`");
    within(LIMIT, &what, || printed(&mut cluster.client(&[host], "status")).contains(text));
}

/// Copies the Raft store from one state directory to another.
fn copy_store(from: &str, to: &str) {
    fs::create_dir_all(format!("{to}/raft")).expect("the directory is ours");
    fs::copy(format!("{from}/{STORE}"), format!("{to}/{STORE}")).expect("the store exists");
    give_to_nodes(to.as_ref());
}

#[test]
fn a_copy_of_a_host_is_refused_and_a_restored_host_catches_up() {
    let builder = Cluster::builder().mode(Mode::Async).witnesses(&[2, 3]);
    let Some(mut cluster) = builder.start() else { return };
    cluster.await_log(3, "timeline 1 starts at");
    cluster.stop(&[3]);
    let [original, copy] = [3, 4].map(|host| cluster.path(host, "state"));
    let snapshot = cluster.directory.path("snapshot");
    copy_store(&original, &copy);
    copy_store(&original, &snapshot);

    cluster.start(&[3]);
    within(LIMIT, "a new entry", || {
        drop(cluster.ask(1, "pause"));
        printed(&mut cluster.client(&[3], "status")).contains("FAILOVER_PAUSED")
    });
    let on_host_4: [&str; 3] = [
        &format!("state_dir={copy}"),
        &format!("api.listen={}", cluster.hosts[4].api),
        &format!("members.3.peers={}", cluster.hosts[4].peers),
    ];
    cluster.spawn(4, cluster.node("run", 3, &on_host_4));
    cluster.await_log(4, "this host is a clone of n3");
    await_status(&cluster, 4, "this host is a clone of n3");
    await_status(&cluster, 1, "n3: a clone of n3 was seen at 127.0.0.1");
    cluster.stop(&[4, 3]);

    copy_store(&snapshot, &original);
    cluster.start(&[3]);
    cluster.await_log(3, "this member's Raft store is older than it was");
    cluster.await_log(3, "pause automatic failover");
    await_status(&cluster, 1, "n3: its Raft store is now older than it was");
}
