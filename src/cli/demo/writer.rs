//! Clients that write continuously, count acknowledged commits and measure outages.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tokio_postgres::{Client, Config, Error, NoTls};
use tokio_util::task::AbortOnDropHandle;

use super::nodes::DemoUser;

/// A gap between acknowledged commits is reported as an outage if it lasts at least this long.
pub(super) const OUTAGE_MIN: Duration = Duration::from_millis(250);
/// The connection and query timeout used when checking for lost rows.
const COUNT_TIMEOUT: Duration = Duration::from_secs(10);
const COMMIT_INTERVAL: Duration = Duration::from_millis(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// The results of all writers so far.
#[derive(Clone, Debug, Default)]
pub(crate) struct WriteResults {
    /// The number of acknowledged commits.
    pub(crate) acknowledged: u64,
    /// The number of acknowledged commits in the last second.
    pub(super) rate: u64,
    /// Commits per second, extrapolated from the last 250 ms.
    pub(super) rate_now: u64,
    /// The time since the last acknowledged commit.
    pub(crate) since_last: Duration,
    /// The longest time between two acknowledged commits.
    pub(crate) longest_pause: Duration,
    /// The same, since the last call to [`Writers::begin_experiment`].
    pub(super) longest_recent_pause: Duration,
    /// The duration of each outage.
    pub(super) outages: Vec<Duration>,
    /// The time since the end of the last outage; `None` if there was none.
    pub(super) since_outage: Option<Duration>,
    /// How many statements and logins have failed.
    pub(crate) errors: u64,
    /// The most recent error message.
    pub(crate) last_error: Option<String>,
    /// The number of acknowledged rows missing from the database, or `None` if not yet checked.
    pub(crate) lost: Option<u64>,
}

#[derive(Debug, Default)]
struct Tally {
    last: Option<Instant>,
    acknowledged: u64,
    errors: u64,
    last_error: Option<String>,
    recent: Vec<Instant>,
    longest_pause: Duration,
    longest_recent_pause: Duration,
    outages: Vec<Duration>,
    last_outage_ended: Option<Instant>,
    /// The highest sequence number that each writer has tried to insert.
    highest: BTreeMap<u32, i64>,
    /// Rows whose commit was never acknowledged. They may or may not be in the database.
    in_doubt: BTreeSet<(u32, i64)>,
}

/// The running clients, which record their results in a shared tally.
pub(crate) struct Writers {
    tally: Arc<Mutex<Tally>>,
    /// How to connect to the router.
    config: Config,
    tasks: Vec<AbortOnDropHandle<()>>,
    started: Instant,
}

impl Writers {
    pub(super) fn start(writers: u32, port: u16, user: &DemoUser) -> Self {
        let mut config = Config::new();
        config.host("127.0.0.1").port(port).application_name("demo writer");
        config.user(&user.role).password(&user.password).dbname(&user.role);
        Self::with(writers, config)
    }

    /// Starts clients that insert into the table `written`, which must already exist.
    pub(crate) fn with(writers: u32, config: Config) -> Self {
        let tally: Arc<Mutex<Tally>> = Arc::default();
        let write = |writer| tokio::spawn(write_rows(writer, config.clone(), tally.clone()));
        let tasks = (1..=writers).map(write).map(AbortOnDropHandle::new).collect();
        Self { tally, config, tasks, started: Instant::now() }
    }

    pub(super) fn begin_experiment(&self) {
        self.tally.lock().longest_recent_pause = Duration::ZERO;
    }

    pub(super) fn age(&self) -> Duration {
        self.started.elapsed()
    }

    pub(super) fn results(&self) -> WriteResults {
        let mut tally = self.tally.lock();
        let now = Instant::now();
        tally.recent.retain(|at| now.duration_since(*at) < Duration::from_secs(1));
        let is_now = |at: Instant| now.duration_since(at) < Duration::from_millis(250);
        WriteResults {
            acknowledged: tally.acknowledged,
            rate: tally.recent.len() as u64,
            rate_now: 4 * tally.recent.iter().filter(|at| is_now(**at)).count() as u64,
            since_last: tally.last.map_or(Duration::ZERO, |last| now.duration_since(last)),
            longest_pause: tally.longest_pause,
            longest_recent_pause: tally.longest_recent_pause,
            outages: tally.outages.clone(),
            since_outage: tally.last_outage_ended.map(|ended| now.duration_since(ended)),
            errors: tally.errors,
            last_error: tally.last_error.clone(),
            lost: None,
        }
    }

    /// Stops writing, and compares the rows in the database with the acknowledged ones.
    pub(crate) async fn stop_and_count(&self) -> Result<WriteResults> {
        self.tasks.iter().for_each(AbortOnDropHandle::abort);
        // Capture the results first, so that the time spent counting is not reported as an outage.
        let results = self.results();
        let lost = self.count_lost().await.context("could not count the rows")?;
        Ok(WriteResults { lost: Some(lost), ..results })
    }

    /// Counts the acknowledged rows that are missing from the database. This is safe to call while
    /// the writers are running.
    pub(super) async fn count_lost(&self) -> Result<u64> {
        let (acknowledged, in_doubt, highest) = {
            let tally = self.tally.lock();
            (tally.acknowledged, tally.in_doubt.clone(), tally.highest.clone())
        };
        let client = timeout(COUNT_TIMEOUT, connect(&self.config)).await;
        let client =
            client.ok().and_then(Result::ok).context("could not connect to the primary")?;
        // Exclude in-doubt rows and rows written after the tally was read, because either could
        // mask a lost row.
        let mut certain = 0;
        for (writer, last) in highest {
            let uncertain = in_doubt.iter().filter(|(of, _)| *of == writer);
            let uncertain: Vec<i64> = uncertain.map(|(_, number)| *number).collect();
            let query = format!(
                "select count(*) from written where writer = {writer} and number <= {last} \
                 and number <> all ($1)"
            );
            let row = timeout(COUNT_TIMEOUT, client.query_one(&query, &[&uncertain])).await;
            let row = row.context("PostgreSQL did not respond")?;
            certain += row?.get::<_, i64>(0);
        }
        Ok(acknowledged.saturating_sub(u64::try_from(certain).unwrap_or_default()))
    }
}

pub(crate) async fn connect(config: &Config) -> Result<Client, Error> {
    let (client, connection) = config.connect(NoTls).await?;
    // The task's result can be ignored, because a connection error also fails the pending query.
    drop(tokio::spawn(connection));
    Ok(client)
}

pub(crate) fn error_text(error: &Error) -> String {
    error.as_db_error().map_or_else(|| error.to_string(), ToString::to_string)
}

/// Writes rows the way a typical application would: it sets no timeouts, and reconnects after an
/// error.
async fn write_rows(writer: u32, config: Config, tally: Arc<Mutex<Tally>>) {
    let writer_id = i32::try_from(writer).unwrap_or_default();
    let mut number = 0_i64;
    loop {
        let session = async {
            let client = connect(&config).await?;
            let insert = client.prepare("insert into written values ($1, $2)").await?;
            loop {
                number += 1;
                // The row is in doubt until the commit is acknowledged.
                tally.lock().begin((writer, number));
                client.execute(&insert, &[&writer_id, &number]).await?;
                tally.lock().acknowledge((writer, number));
                sleep(COMMIT_INTERVAL).await;
            }
        };
        let Err::<Infallible, Error>(why) = session.await;
        tally.lock().last_error = Some(error_text(&why));
        tally.lock().errors += 1;
        sleep(RETRY_INTERVAL).await;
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
            self.longest_pause = self.longest_pause.max(gap);
            self.longest_recent_pause = self.longest_recent_pause.max(gap);
            if gap >= OUTAGE_MIN {
                self.outages.push(gap);
                self.last_outage_ended = Some(now);
            }
        }
        self.acknowledged += 1;
        self.recent.push(now);
    }
}
