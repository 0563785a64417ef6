//! Tests the commit fence by freezing a real server until its lease has expired, and counting the
//! commits that the server acknowledges after it resumes.
//!
//! `FREEZES=300` sets the number of freezes. `ci/nightly` runs this on two PostgreSQL versions.

use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::FutureExt;
use pg_replica_host::postgres::OsPostgres;
use pg_replica_host::{OsClock, OsEntropy};
use pg_replica_node::env::{Clock, Entropy, Postgres};
use pg_replica_protocol::ids::{Epoch, Moment};
use rustix::process::{Signal, kill_process};
use tokio_postgres::Client;

use super::cluster::TestCluster;
use super::real::{RealCluster, run, signal_server};

const CLIENTS: u64 = 64;
const LEASE: Duration = Duration::from_millis(60);
/// How often a node would renew the lease.
const RENEWAL: Duration = Duration::from_millis(5);
/// How long the server can acknowledge commits after it thaws.
const THAWED: Duration = Duration::from_millis(25);
/// In so many turns, the clients' thread reads all answers that have arrived.
const TURNS_TO_READ: u64 = 10;

#[derive(Default)]
struct Counters {
    acknowledged: AtomicU64,
    /// When the clients received acknowledgments in this round.
    times: Mutex<Vec<Moment>>,
    /// How often the clients' thread has looked at its sockets.
    turns: AtomicU64,
    ended: AtomicBool,
}

#[test]
fn a_thawed_server_acknowledges_nothing_after_its_lease() {
    let freezes = std::env::var("FREEZES").map_or(10, |text| text.parse().expect("a number"));
    run(1, false, async |cluster| {
        let late = late_acknowledgments(&cluster, 10).await;
        assert!(late > 100, "without the fence, the test has to find late ones: {late}");
    });
    run(1, true, async |cluster| {
        let late = late_acknowledgments(&cluster, freezes).await;
        // No software can prevent that a process is suspended between its last check of the lease
        // and the system call that sends the answer. With two cores for all clients, that was seen
        // in one of 500 freezes.
        assert!(late <= 1 + freezes / 100, "{late} late acknowledgments in {freezes} freezes");
    });
}

async fn late_acknowledgments(cluster: &RealCluster, freezes: u64) -> u64 {
    cluster.bootstrap_with_standbys(&[]).await;
    let server = cluster.server(1);
    let prepared_until = OsClock.now() + Duration::from_secs(3);
    server.extend_lease(Epoch(1), prepared_until, prepared_until).await.unwrap();
    let client = cluster.client(1).await.unwrap();
    client.batch_execute("create table written (client bigint, number bigint)").await.unwrap();
    for number in 0..CLIENTS {
        client.batch_execute(&format!("create table emptied_{number} ()")).await.unwrap();
    }
    // A lease cannot be made shorter.
    OsClock.sleep_until(prepared_until).await;
    let counters = Arc::new(Counters::default());
    let data = cluster.instance(1).data.clone();
    let of_thread = counters.clone();
    // A thread of its own, because the clients keep this one busy.
    let freezing = std::thread::spawn(move || {
        let late = (0..freezes).map(|_| freeze_once(&server, &data, &of_thread)).sum();
        of_thread.ended.store(true, Relaxed);
        // The clients are still waiting for a lease.
        let later = OsClock.now() + Duration::from_mins(1);
        let extended = server.extend_lease(Epoch(1), later, later);
        extended.now_or_never().expect("it does not wait").unwrap();
        late
    });
    let clients = (0..CLIENTS).map(|number| write(cluster, number, &counters));
    futures_util::join!(futures_util::future::join_all(clients), count_turns(&counters));
    let late = freezing.join().unwrap();
    let acknowledged = counters.acknowledged.load(Relaxed);
    println!("{late} of {acknowledged} acknowledgments were late, in {freezes} freezes");
    late
}

/// Freezes the server until its lease has ended, and thaws it. Returns how many commits it
/// acknowledges then.
fn freeze_once(server: &OsPostgres, data: &Path, counters: &Counters) -> u64 {
    let random = |max: u64| Duration::from_micros(OsEntropy.next_u64() % (max * 1000));
    let renewed_until = OsClock.now() + Duration::from_millis(60) + random(40);
    let mut lease_end = Moment::default();
    while OsClock.now() < renewed_until {
        lease_end = OsClock.now() + LEASE;
        let extended = server.extend_lease(Epoch(1), lease_end, lease_end);
        extended.now_or_never().expect("it does not wait").unwrap();
        std::thread::sleep(RENEWAL);
    }
    std::thread::sleep(random(20));
    let frozen = signal_server(data, Signal::STOP);
    // On a busy host, the clients may not have read yet what the server sent before it froze.
    let read_at = counters.turns.load(Relaxed) + TURNS_TO_READ;
    while OsClock.now() < lease_end + LEASE || counters.turns.load(Relaxed) < read_at {
        std::thread::sleep(Duration::from_millis(1));
    }
    counters.times.lock().unwrap().clear();
    let thawed = OsClock.now();
    for process in frozen {
        let _ = kill_process(process, Signal::CONT);
    }
    std::thread::sleep(THAWED);
    let times = std::mem::take(&mut *counters.times.lock().unwrap());
    times.into_iter().filter(|time| *time > thawed).count() as u64
}

async fn count_turns(counters: &Counters) {
    while !counters.ended.load(Relaxed) {
        tokio::time::sleep(Duration::from_millis(1)).await;
        counters.turns.fetch_add(1, Relaxed);
    }
}

/// Commits without a pause, in all ways in which a client can.
async fn write(cluster: &RealCluster, client: u64, counters: &Counters) {
    let mut session = None;
    let mut number = 0;
    while !counters.ended.load(Relaxed) {
        let Some(open) = &session else {
            session = cluster.client(1).await;
            tokio::time::sleep(Duration::from_millis(5)).await;
            continue;
        };
        number += 1;
        match write_row(open, client, number).await {
            Ok(()) => {
                counters.acknowledged.fetch_add(1, Relaxed);
                counters.times.lock().unwrap().push(OsClock.now());
            }
            Err(_) if open.is_closed() => session = None,
            Err(_) => drop(open.batch_execute("rollback").await),
        }
    }
}

async fn write_row(
    session: &Client,
    client: u64,
    number: u64,
) -> Result<(), tokio_postgres::Error> {
    let insert = format!("insert into written values ({client}, {number})");
    match (client + number) % 5 {
        0 => session.batch_execute(&insert).await,
        1 => session.execute(&insert, &[]).await.map(|_| ()),
        2 => {
            session.batch_execute("begin").await?;
            session.batch_execute(&insert).await?;
            session.batch_execute("commit").await
        }
        3 => {
            let statements =
                format!("set synchronous_commit = off; {insert}; reset synchronous_commit");
            session.batch_execute(&statements).await
        }
        _ => session.batch_execute(&format!("truncate emptied_{client}")).await,
    }
}
