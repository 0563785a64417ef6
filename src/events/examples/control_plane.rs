//! A small control plane that allocates CPU cores on machines to tenants.
//!
//! Several workers allocate and release cores at random for a few seconds, continuing through any
//! failover. The example then verifies that every command was executed exactly once, that no
//! machine was ever overcommitted, and that the tables can be rebuilt from the events.
//!
//! Run `cargo run --bin node` to get a connection string, then pass that string to this example:
//!
//! ```text
//! cargo run -p pg_replica_events --example control_plane -- --database 'postgresql://…'
//! ```
#![allow(clippy::disallowed_methods, reason = "this example runs against a real database")]

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::bail;
use clap::Parser;
use pg_replica_events::{
    CommandError, Error, EventLog, History, LogCommand, NewEvent, Projection, Rows, Stop,
    StoredEvent, Table, migrate,
};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::Instant;
use tokio_postgres::Config;
use uuid::Uuid;

#[derive(Parser)]
struct Arguments {
    /// Connection string with the hosts of all members.
    #[arg(long)]
    database: Config,
    /// How long to allocate and release.
    #[arg(long, default_value_t = 10)]
    seconds: u64,
}

const MACHINES: u64 = 8;
const CORES: u64 = 16;
const TENANTS: u64 = 5;
const WORKERS: u64 = 4;

/// The payload of `allocated` and `released` events.
#[derive(Serialize, Deserialize)]
struct Allocation {
    tenant: String,
    machine: String,
    cores: u64,
}

fn machine(number: u64) -> String {
    format!("machine/m{number}")
}

fn tenant(number: u64) -> String {
    format!("tenant/t{number}")
}

struct AddMachine {
    name: String,
}

impl LogCommand for AddMachine {
    fn subjects(&self) -> Vec<String> {
        vec![self.name.clone()]
    }

    fn decide(&self, history: &History) -> anyhow::Result<Vec<NewEvent>> {
        if history.of(&self.name).next().is_some() {
            return Ok(Vec::new());
        }
        Ok(vec![NewEvent::new(&self.name, "machine_added", json!({ "cores": CORES }))])
    }
}

/// Allocates cores on a machine to a tenant, if enough are free.
struct Allocate(Allocation);

impl LogCommand for Allocate {
    fn subjects(&self) -> Vec<String> {
        vec![self.0.machine.clone()]
    }

    fn decide(&self, history: &History) -> anyhow::Result<Vec<NewEvent>> {
        let Allocation { machine, cores, .. } = &self.0;
        let free = CORES.saturating_sub(used(history.of(machine))?.values().sum());
        if free < *cores {
            bail!("{machine} has {free} free cores, but {cores} are needed");
        }
        Ok(vec![NewEvent::new(machine, "allocated", &self.0)])
    }
}

/// Releases all of a tenant's cores on a machine.
struct Deallocate {
    tenant: String,
    machine: String,
}

impl LogCommand for Deallocate {
    fn subjects(&self) -> Vec<String> {
        vec![self.machine.clone()]
    }

    fn decide(&self, history: &History) -> anyhow::Result<Vec<NewEvent>> {
        let tenant = self.tenant.clone();
        let machine = self.machine.clone();
        match used(history.of(&machine))?.get(&tenant) {
            None | Some(0) => bail!("{tenant} has no cores on {machine}"),
            Some(&cores) => {
                let released = Allocation { tenant, machine: machine.clone(), cores };
                Ok(vec![NewEvent::new(machine, "released", released)])
            }
        }
    }
}

/// Counts the cores allocated to each tenant on a machine.
fn used<'a>(events: impl Iterator<Item = &'a StoredEvent>) -> Result<BTreeMap<String, u64>, Error> {
    let mut used: BTreeMap<String, u64> = BTreeMap::new();
    for event in events.filter(|event| ["allocated", "released"].contains(&event.kind.as_str())) {
        // Fail on an event with a newer version rather than risk misinterpreting it.
        let Allocation { tenant, cores, .. } = event.data(1)?;
        let of_tenant = used.entry(tenant).or_default();
        let is_more = event.kind == "allocated";
        *of_tenant = if is_more { *of_tenant + cores } else { of_tenant.saturating_sub(cores) };
    }
    Ok(used)
}

/// Maintains the `machines` table, which holds each machine's total and allocated cores.
struct Machines;

const TABLE: Table = Table { name: "public.machines", key: "machine" };
const CREATE_TABLE: &str = "create table if not exists public.machines \
     (machine text primary key, cores bigint, used bigint)";

#[derive(Default, Serialize, Deserialize)]
struct MachineRow {
    machine: String,
    cores: u64,
    used: u64,
}

impl Projection for Machines {
    const NAME: &'static str = "machines";
    const VERSION: u32 = 1;
    const TABLES: &'static [Table] = &[TABLE];

    fn apply(event: &StoredEvent, rows: &mut Rows) -> Result<(), Stop> {
        let mut row: MachineRow = rows.get(&TABLE, &event.subject)?.unwrap_or_default();
        match event.kind.as_str() {
            "machine_added" => {
                row.machine.clone_from(&event.subject);
                row.cores = event.data["cores"].as_u64().unwrap_or_default();
            }
            "allocated" => row.used += event.data::<Allocation>(1)?.cores,
            "released" => row.used -= event.data::<Allocation>(1)?.cores,
            _ => return Ok(()),
        }
        rows.put(&TABLE, row)
    }
}

/// One worker's results.
#[derive(Default)]
struct Work {
    carried_out: Vec<Uuid>,
    refused: u64,
    /// The longest time that a command took.
    longest: Duration,
}

async fn work(database: Config, number: u64, until: Instant) -> Result<Work, Error> {
    let mut log = EventLog::new(database);
    let mut done = Work::default();
    while Instant::now() < until {
        let id = Uuid::new_v4();
        let random = id.as_u128() as u64;
        let tenant = tenant(random % TENANTS);
        let machine = machine((random >> 8) % MACHINES);
        let began = Instant::now();
        let actor = format!("worker {number}");
        let ended = if (random >> 16).is_multiple_of(2) {
            let cores = 1 + (random >> 24) % 8;
            log.execute(id, &actor, &Allocate(Allocation { tenant, machine, cores })).await
        } else {
            log.execute(id, &actor, &Deallocate { tenant, machine }).await
        };
        match ended {
            Ok(_) => done.carried_out.push(id),
            Err(CommandError::Refused(_)) => done.refused += 1,
            Err(CommandError::Log(error)) => return Err(error),
        }
        done.longest = done.longest.max(began.elapsed());
    }
    Ok(done)
}

/// Dumps the table as text for comparison.
async fn table(log: &mut EventLog) -> Result<String, Error> {
    let rows = log.client().await?.query("select m::text from public.machines m order by 1", &[]);
    Ok(rows.await?.iter().map(|row| row.get::<_, String>(0) + "\n").collect())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let Arguments { database, seconds } = Arguments::parse();
    println!("allocating and releasing cores for {seconds} s");
    println!("{}", run(database, seconds).await?);
    Ok(())
}

/// Runs the control plane, verifies the results, and returns a summary.
pub(crate) async fn run(
    database: Config,
    seconds: u64,
) -> Result<String, Box<dyn std::error::Error>> {
    let mut log = EventLog::new(database.clone());
    migrate(log.client().await?).await?;
    log.client().await?.batch_execute(CREATE_TABLE).await?;
    for number in 0..MACHINES {
        log.execute(Uuid::new_v4(), "setup", &AddMachine { name: machine(number) }).await?;
    }

    let until = Instant::now() + Duration::from_secs(seconds);
    let workers: Vec<_> =
        (1..=WORKERS).map(|number| tokio::spawn(work(database.clone(), number, until))).collect();
    while Instant::now() < until {
        log.project::<Machines>().await?;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let mut carried_out = Vec::new();
    let mut refused = 0;
    let mut longest = Duration::ZERO;
    for worker in workers {
        let done = worker.await??;
        carried_out.extend(done.carried_out);
        refused += done.refused;
        longest = longest.max(done.longest);
    }

    let mut position = 0;
    let mut appended = BTreeMap::<Uuid, u64>::new();
    let mut cores_used: BTreeMap<String, u64> = BTreeMap::new();
    let end: i64 = log
        .client()
        .await?
        .query_one("select max(position) from replica.events", &[])
        .await?
        .get(0);
    while position < end {
        for event in log.next_events(position, 1_000).await? {
            position = event.position;
            *appended.entry(event.id).or_default() += 1;
            let allocated = cores_used.entry(event.subject.clone()).or_default();
            match event.kind.as_str() {
                "allocated" => *allocated += event.data::<Allocation>(1)?.cores,
                "released" => *allocated -= event.data::<Allocation>(1)?.cores,
                _ => {}
            }
            if *allocated > CORES {
                return Err(format!("{} is overcommitted: {allocated} cores", event.subject).into());
            }
        }
    }
    let wrong = carried_out.iter().filter(|id| appended.get(id) != Some(&1)).count();
    if wrong > 0 {
        return Err(format!("{wrong} commands were not carried out exactly once").into());
    }
    while log.project::<Machines>().await? {}
    let before = table(&mut log).await?;
    log.rebuild::<Machines>().await?;
    if table(&mut log).await? != before {
        return Err("the rebuilt table differs from the original".into());
    }
    Ok(format!(
        "{} commands carried out exactly once, {refused} refused; the longest took {} ms\n\
          no machine was overcommitted, and the rebuilt table matches the original",
        carried_out.len(),
        longest.as_millis()
    ))
}
