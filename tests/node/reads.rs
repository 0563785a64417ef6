//! The recipes of `docs/applications/reads.md`, each with the mistake that it prevents.

use std::thread::sleep;
use std::time::Duration;

use harness::{Background, Cluster, Condition};
use itertools::Itertools;
use rustix::process::{Pid, Signal, kill_process};

const PAGE: &str = include_str!("../../docs/applications/reads.md");
const SCHEMA: &str = "create table accounts as select 1 as id, 100 as balance; \
                      create table orders (id int)";
/// A statement that takes longer is waiting for a standby.
const WAITS: Duration = Duration::from_secs(1);

/// The contents of all code blocks on a page of the manual.
pub(crate) fn code_blocks<const COUNT: usize>(page: &str) -> [&str; COUNT] {
    let blocks = page.split("```").skip(1).step_by(2);
    let contents = blocks.filter_map(|block| Some(block.split_once('\n')?.1));
    contents.collect_array().expect("the test knows every block of the page")
}

fn signal_receiver(cluster: &Cluster, host: usize, signal: Signal) {
    let pid =
        cluster.psql(host, "select pid from pg_stat_activity where backend_type = 'walreceiver'");
    let pid = pid.parse().ok().and_then(Pid::from_raw).expect("the standby is streaming");
    kill_process(pid, signal).expect("it runs");
}

fn start_psql(cluster: &Cluster, name: &str, statements: &str) -> Background {
    cluster.background(name, &mut cluster.tool("psql", &["-AtqXc", statements, &cluster.app_url()]))
}

#[test]
fn the_recipes_for_reads_work() {
    let builder = Cluster::builder().members(4).set("members.4.no_vote=true");
    let Some(cluster) = builder.with_app().start() else { return };
    let [current_read, recheck, position, has_replayed] = code_blocks(PAGE);
    cluster.sql(SCHEMA);
    cluster.wait_for(Condition::Healthy);
    let (primary, replica) = (cluster.primary(), 4);
    let voters = (1..=3).filter(|host| *host != primary).collect_vec();

    // A standby that has not replayed a commit says so.
    cluster.psql(replica, "select pg_wal_replay_pause()");
    cluster.await_psql(replica, "select pg_get_wal_replay_pause_state()", "paused");
    cluster.sql("update accounts set balance = 50");
    let has_replayed = has_replayed.replace("0/3000148", &cluster.sql(position));
    assert_eq!(cluster.dba_sql(replica, "select balance from accounts"), "100");
    assert_eq!([replica, primary].map(|host| cluster.psql(host, &has_replayed)), ["f", "t"]);
    cluster.psql(replica, "select pg_wal_replay_resume()");
    cluster.await_psql(replica, &has_replayed, "t");
    assert_eq!(cluster.dba_sql(replica, "select balance from accounts"), "50");

    // The primary now gets no confirmations, like one that has been replaced without knowing it.
    voters.iter().for_each(|host| signal_receiver(&cluster, *host, Signal::STOP));
    cluster.sql("begin; table accounts; update accounts set balance = 0 where id = 2; commit");
    let mut read = start_psql(&cluster, "read", current_read);
    let order = start_psql(&cluster, "order", "insert into orders values (7)");
    harness::within(harness::LIMIT, "the replica shows the order", || {
        cluster.dba_sql(replica, recheck) == "t"
    });
    assert_eq!(cluster.sql(recheck), "f");
    sleep(WAITS);
    assert!(read.is_running());

    voters.iter().for_each(|host| signal_receiver(&cluster, *host, Signal::CONT));
    read.wait().and(order.wait()).expect("both commits are confirmed");
    assert_eq!(cluster.sql(recheck), "t");
}
