//! Measures append throughput and subscriber lag with several concurrent clients.
//!
//! ```text
//! cargo run --release -p pg_replica_events --example throughput -- \
//!     --database 'host=… user=postgres'
//! ```
#![allow(clippy::disallowed_methods, reason = "this benchmark runs against a real database")]

use std::time::Duration;

use clap::Parser;
use pg_replica_events::{Error, EventLog, NewEvent, migrate};
use serde_json::json;
use time::OffsetDateTime;
use tokio::time::Instant;
use tokio_postgres::Config;

#[derive(Parser)]
struct ThroughputArgs {
    /// Connection string. The role must be a superuser, because this example creates the event log.
    #[arg(long)]
    database: Config,
    /// Number of concurrent clients.
    #[arg(long, default_value_t = 16)]
    clients: u64,
    /// Duration of the run, in seconds.
    #[arg(long, default_value_t = 10)]
    seconds: u64,
}

async fn append(database: Config, client: u64, until: Instant) -> Result<u64, Error> {
    let mut log = EventLog::new(database);
    let mut count = 0;
    while Instant::now() < until {
        let subject = format!("client/{client}/{}", count % 1_000);
        let event = NewEvent::new(subject, "measured", json!({ "number": count }));
        log.append(&[event.with_new_id()]).await?;
        count += 1;
    }
    Ok(count)
}

/// Reads events until the log has been idle for one second. Returns the delivery delays in
/// ascending order.
async fn subscribe(database: Config, mut position: i64) -> Result<Vec<Duration>, Error> {
    let mut log = EventLog::new(database);
    let mut delays = Vec::new();
    while let Ok(events) =
        tokio::time::timeout(Duration::from_secs(1), log.next_events(position, 1_000)).await
    {
        let now = OffsetDateTime::now_utc();
        for event in events? {
            position = event.position;
            delays.push(Duration::try_from(now - event.happened_at).unwrap_or_default());
        }
    }
    delays.sort();
    Ok(delays)
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let ThroughputArgs { database, clients, seconds } = ThroughputArgs::parse();
    let mut log = EventLog::new(database.clone());
    migrate(log.client().await?).await?;
    let last =
        log.append(&[NewEvent::new("measurement", "begun", json!({})).with_new_id()]).await?;
    let subscriber = tokio::spawn(subscribe(database.clone(), last));
    let until = Instant::now() + Duration::from_secs(seconds);
    let appending: Vec<_> =
        (0..clients).map(|client| tokio::spawn(append(database.clone(), client, until))).collect();
    let mut appended = 0;
    for client in appending {
        appended += client.await??;
    }
    let delays = subscriber.await??;
    let delay = |percent: usize| {
        delays
            .get((delays.len() * percent / 100).min(delays.len() - 1))
            .map_or(0, Duration::as_millis)
    };
    println!("{} events per second from {clients} clients", appended / seconds);
    println!(
        "the subscriber read {} of {appended} events; lag: median {} ms, p99 {} ms, max {} ms",
        delays.len(),
        delay(50),
        delay(99),
        delay(100)
    );
    Ok(())
}
