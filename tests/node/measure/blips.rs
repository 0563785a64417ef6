//! Measures what the twelve blips cost the direct clients of `pg_replica` and of Patroni, both in
//! synchronous mode. Each blip is injected once, regardless of `MEASURE_ROUNDS`.

use std::thread::sleep;
use std::time::Duration;

use harness::{Blip, BlipClients, Cluster, Condition, Ledger};

use super::patroni::{self, Settings};

/// How long after the end of a blip `pg_replica` might still react to it.
const AFTERMATH: Duration = Duration::from_secs(3);

/// Prints a table. `await_health` returns the primary, once the cluster could fail over.
fn measure(
    title: &str,
    cluster: &mut Cluster,
    aftermath: Duration,
    await_health: fn(&Cluster) -> usize,
) {
    println!("\n{title}\n");
    println!("| blip | primary | session | transaction | unlogged row | pause |");
    println!("|---|---|---|---|---|---|");
    let kept_or_lost = |is_kept| if is_kept { "kept" } else { "**lost**" };
    let mut harmless = 0;
    for blip in Blip::TWELVE {
        let primary = await_health(cluster);
        let reconnecting = Ledger::start_at(cluster, &cluster.direct_app_url());
        let clients = BlipClients::start(cluster, primary);

        blip.inject(cluster, primary);
        sleep(aftermath);

        let role = if await_health(cluster) == primary { "same" } else { "**replaced**" };
        let cost = clients.finish(cluster);
        let pause_with_reconnect = reconnecting.finish().longest_pause();
        let pause = if cost.sessions.is_ok() { cost.pause } else { pause_with_reconnect };
        let kept = [cost.sessions.is_ok(), cost.transaction.is_ok(), cost.has_unlogged_row];
        harmless += usize::from(kept == [true; 3]);
        let cells = kept.map(kept_or_lost).join(" | ");
        println!("| {blip} | {role} | {cells} | {:.2} s |", pause.as_secs_f64());
    }
    println!("\n{harmless} of {} blips were harmless.", Blip::TWELVE.len());
}

fn measure_pg_replica(failover_timeout_ms: u64) {
    let setting = format!("failover_timeout_ms={failover_timeout_ms}");
    let builder = Cluster::builder().on_disk().in_namespaces().with_app();
    let Some(mut cluster) = builder.set(&format!("settings.{setting}")).start() else { return };
    measure(&format!("pg_replica with {setting}"), &mut cluster, AFTERMATH, |cluster| {
        cluster.wait_for(Condition::Healthy);
        cluster.primary()
    });
}

fn measure_patroni(title: &str, settings: Settings) {
    let builder = Cluster::builder().in_namespaces();
    let Some((mut cluster, _etcd)) = patroni::start_cluster(builder, settings) else { return };
    // Patroni may not react to a blip until its next loop.
    measure(title, &mut cluster, AFTERMATH + settings.loop_wait(), patroni::await_health);
}

#[test]
#[ignore = "measurement"]
fn pg_replica_default() {
    measure_pg_replica(2_000);
}

#[test]
#[ignore = "measurement"]
fn pg_replica_fastest() {
    measure_pg_replica(200);
}

#[test]
#[ignore = "measurement"]
fn pg_replica_patient() {
    measure_pg_replica(5_000);
}

#[test]
#[ignore = "measurement"]
fn patroni_default() {
    measure_patroni("Patroni with its default settings", Settings::Default);
}

#[test]
#[ignore = "measurement"]
fn patroni_fastest() {
    measure_patroni("Patroni with its fastest settings", Settings::Fastest);
}
