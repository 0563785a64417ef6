//! Clients that write all the time, count the acknowledged commits and measure the outages.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::select_all;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, timeout};
use tokio_postgres::config::TargetSessionAttrs;
use tokio_postgres::{Client, Config, NoTls};

use super::nodes::DemoUser;

/// A shorter time between two acknowledged commits is not an outage.
pub(super) const OUTAGE_MIN: Duration = Duration::from_millis(250);
/// How long a commit may take before the client closes the connection.
const COMMIT_TIMEOUT: Duration = Duration::from_millis(500);
/// How long PostgreSQL may take to count the rows of one client.
const COUNT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long one login may take. On a busy host, a short limit would end every attempt.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const COMMIT_INTERVAL: Duration = Duration::from_millis(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// The results of all writers so far.
#[derive(Clone, Debug, Default)]
pub(super) struct WriteResults {
    /// The number of acknowledged commits.
    pub(super) acknowledged: u64,
    /// The number of acknowledged commits in the last second.
    pub(super) rate: u64,
    /// The same, measured in the last quarter of a second.
    pub(super) rate_now: u64,
    /// The time since the last acknowledged commit.
    pub(super) since_last: Duration,
    /// The duration of each outage.
    pub(super) outages: Vec<Duration>,
    /// The time since the end of the last outage; `None` if there was none.
    pub(super) since_outage: Option<Duration>,
    /// The number of acknowledged rows that are lost; `None` before they were counted.
    pub(super) lost: Option<u64>,
}

#[derive(Debug, Default)]
struct Tally {
    last: Option<Instant>,
    acknowledged: u64,
    recent: Vec<Instant>,
    outages: Vec<Duration>,
    last_outage_ended: Option<Instant>,
    /// The highest number that each writer has tried.
    highest: BTreeMap<u32, i64>,
    /// Rows whose commit was neither acknowledged nor refused: they may exist or not.
    in_doubt: BTreeSet<(u32, i64)>,
}

/// The running clients. They share one tally.
pub(super) struct Writers {
    tally: Arc<Mutex<Tally>>,
    /// How to connect to each PostgreSQL.
    servers: Vec<Config>,
    tasks: Vec<AbortHandle>,
    started: Instant,
}

impl Writers {
    pub(super) fn start(writers: u32, servers: Vec<(String, u16)>, user: DemoUser) -> Self {
        let server = |(host, port): (String, u16)| {
            let mut config = Config::new();
            config.host(host).port(port);
            config
                .user(&user.role)
                .password(&user.password)
                .dbname(&user.role)
                .application_name("demo writer")
                .target_session_attrs(TargetSessionAttrs::ReadWrite);
            config
        };
        let servers: Vec<Config> = servers.into_iter().map(server).collect();
        let tally: Arc<Mutex<Tally>> = Arc::default();
        let write = |writer| {
            let task = write_rows(writer, servers.clone(), tally.clone());
            tokio::spawn(task).abort_handle()
        };
        let tasks = (1..=writers).map(write).collect();
        Self { tally, servers, tasks, started: Instant::now() }
    }

    pub(super) fn age(&self) -> Duration {
        self.started.elapsed()
    }

    pub(super) fn results(&self) -> WriteResults {
        let mut tally = lock(&self.tally);
        let now = Instant::now();
        tally.recent.retain(|at| now.duration_since(*at) < Duration::from_secs(1));
        let is_now = |at: Instant| now.duration_since(at) < Duration::from_millis(250);
        WriteResults {
            acknowledged: tally.acknowledged,
            rate: tally.recent.len() as u64,
            rate_now: 4 * tally.recent.iter().filter(|at| is_now(**at)).count() as u64,
            since_last: tally.last.map_or(Duration::ZERO, |last| now.duration_since(last)),
            outages: tally.outages.clone(),
            since_outage: tally.last_outage_ended.map(|ended| now.duration_since(ended)),
            lost: None,
        }
    }

    /// Stops writing, and compares the rows in the database with the acknowledged ones.
    pub(super) async fn stop_and_count(&self) -> Result<WriteResults, String> {
        for task in &self.tasks {
            task.abort();
        }
        let lost =
            self.count_lost().await.map_err(|why| format!("cannot count the rows: {why}"))?;
        Ok(WriteResults { lost: Some(lost), ..self.results() })
    }

    /// How many acknowledged rows the database lacks. The writers may go on.
    pub(super) async fn count_lost(&self) -> Result<u64, String> {
        let (acknowledged, in_doubt, highest) = {
            let tally = lock(&self.tally);
            (tally.acknowledged, tally.in_doubt.clone(), tally.highest.clone())
        };
        let client = timeout(CONNECT_TIMEOUT, connect(&self.servers)).await;
        let client = client.map_err(|_| "no PostgreSQL accepts writes")?;
        // Without rows in doubt, and without rows that were written after the tally was read.
        let mut certain = 0;
        for (writer, last) in highest {
            let doubts = in_doubt.iter().filter(|(of, _)| *of == writer);
            let doubts: Vec<String> = doubts.map(|(_, number)| number.to_string()).collect();
            let query = format!(
                "select count(*) from written where writer = {writer} and number <= {last} \
                 and number <> all (array[{}]::bigint[])",
                doubts.join(", ")
            );
            let row = timeout(COUNT_TIMEOUT, client.query_one(&query, &[])).await;
            let row = row.map_err(|_| "PostgreSQL does not answer")?;
            certain += row.map_err(|why| why.to_string())?.get::<_, i64>(0);
        }
        Ok(acknowledged.saturating_sub(u64::try_from(certain).unwrap_or_default()))
    }
}

impl Drop for Writers {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
    }
}

/// Waits until a PostgreSQL accepts writes. It keeps asking each one at its own pace, because a
/// frozen PostgreSQL accepts the connection and then does not respond.
async fn connect(servers: &[Config]) -> Client {
    let keep_asking = async |server: &Config| loop {
        if let Ok(Ok(connected)) = timeout(CONNECT_TIMEOUT, server.connect(NoTls)).await {
            return connected;
        }
        sleep(RETRY_INTERVAL).await;
    };
    let ((client, connection), ..) =
        select_all(servers.iter().map(|it| Box::pin(keep_asking(it))).collect::<Vec<_>>()).await;
    // An error of the connection also reaches the pending query.
    drop(tokio::spawn(connection));
    client
}

async fn write_rows(writer: u32, servers: Vec<Config>, tally: Arc<Mutex<Tally>>) {
    let mut number: i64 = 0;
    loop {
        let client = connect(&servers).await;
        let insert = "insert into written values ($1, $2)";
        let Ok(Ok(insert)) = timeout(COMMIT_TIMEOUT, client.prepare(insert)).await else {
            sleep(RETRY_INTERVAL).await;
            continue;
        };
        let name = i32::try_from(writer).unwrap_or_default();
        loop {
            number += 1;
            // The row is in doubt until the commit is acknowledged.
            lock(&tally).begin((writer, number));
            match timeout(COMMIT_TIMEOUT, client.execute(&insert, &[&name, &number])).await {
                Ok(Ok(_)) => lock(&tally).acknowledge((writer, number)),
                Ok(Err(_)) | Err(_) => break,
            }
            sleep(COMMIT_INTERVAL).await;
        }
    }
}

impl Tally {
    fn begin(&mut self, row: (u32, i64)) {
        self.in_doubt.insert(row);
        self.highest.insert(row.0, row.1);
    }

    fn acknowledge(&mut self, row: (u32, i64)) {
        let now = Instant::now();
        self.in_doubt.remove(&row);
        if let Some(last) = self.last.replace(now) {
            let gap = now.duration_since(last);
            if gap >= OUTAGE_MIN {
                self.outages.push(gap);
                self.last_outage_ended = Some(now);
            }
        }
        self.acknowledged += 1;
        self.recent.push(now);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
