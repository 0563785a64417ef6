//! Clients that write numbered rows and record the outcome reported for each.
//!
//! The table has no primary key, so a duplicate row appears if the router repeats a commit. Each
//! client stores its number in a session setting, so a session that loses its settings gets an
//! error.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use itertools::Itertools;
use parking_lot::Mutex;
use tokio::time::sleep;
use tokio_postgres::{Client, NoTls, Statement};

use crate::{Cluster, LIMIT, within};

/// The pause between two rows of one client, and between two attempts to connect.
const PAUSE: Duration = Duration::from_millis(20);
const CREATE: &str = "set client_min_messages = warning; drop table if exists ledger; \
                      create table ledger (client int, number int)";

/// The router's error for a statement that committed, but whose result was lost in a crash.
const HAS_COMMITTED: &str = "08R01";

/// A client's number, and the number of one of its rows.
type Row = (i32, i32);

/// How a client commits.
#[derive(Clone, Copy)]
enum Style {
    /// One simple query for each row.
    Autocommit,
    /// `BEGIN`, a prepared statement, and `COMMIT`.
    Transaction,
}

/// Clients that keep writing until [`Ledger::finish`].
pub struct Ledger {
    clients: Vec<JoinHandle<()>>,
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    written: Mutex<Written>,
    should_stop: AtomicBool,
}

/// What the clients of a ledger were told.
#[derive(Debug, Default)]
pub struct Written {
    /// The rows whose commit was acknowledged, and when.
    acknowledged: BTreeMap<Row, Instant>,
    /// The rows that committed according to the error [`HAS_COMMITTED`].
    without_result: BTreeSet<Row>,
    /// The SQLSTATE of each error, or `closed` for a lost connection.
    errors: Vec<String>,
}

impl Ledger {
    /// Starts three clients that autocommit through the router, and waits for their first rows. The
    /// cluster must be `with_app`. The table of an earlier ledger is replaced.
    #[must_use]
    #[track_caller]
    pub fn start(cluster: &Cluster) -> Self {
        Self::with_clients(cluster, &cluster.app_url(), &[Style::Autocommit; 3])
    }

    /// The same with one client that autocommits, and three that use transactions and prepared
    /// statements.
    #[must_use]
    #[track_caller]
    pub fn start_with_transactions(cluster: &Cluster) -> Self {
        let styles =
            [Style::Autocommit, Style::Transaction, Style::Transaction, Style::Transaction];
        Self::with_clients(cluster, &cluster.app_url(), &styles)
    }

    /// Starts one client with this connection string, for example to bypass the router. The client
    /// does not use TLS, so the cluster needs `tls.allow_cleartext`.
    #[must_use]
    #[track_caller]
    pub fn start_at(cluster: &Cluster, url: &str) -> Self {
        Self::with_clients(cluster, url, &[Style::Autocommit])
    }

    #[track_caller]
    fn with_clients(cluster: &Cluster, url: &str, styles: &[Style]) -> Self {
        cluster.try_psql_at(url, CREATE).expect("the table can be created");
        let shared = Arc::new(Shared::default());
        let mut clients = Vec::new();
        for (client, &style) in (1..).zip(styles) {
            let writer = Writer { url: url.to_owned(), client, style, shared: shared.clone() };
            clients.push(std::thread::spawn(move || writer.run()));
        }
        let ledger = Self { clients, shared };
        ledger.await_progress();
        ledger
    }

    /// Waits until every client has committed another row.
    #[track_caller]
    pub fn await_progress(&self) {
        let since = Instant::now();
        within(LIMIT, "every client of the ledger commits a row", || {
            let written = self.shared.written.lock();
            let recent = written.acknowledged.iter().filter(|(_, at)| **at > since);
            recent.map(|((client, _), _)| client).dedup().count() == self.clients.len()
        });
    }

    /// Waits until a single client is early in the pause between two of its commits.
    #[track_caller]
    pub fn await_pause(&self) {
        let began = Instant::now();
        let before = self.shared.written.lock().count();
        while self.shared.written.lock().count() == before {
            assert!(began.elapsed() < LIMIT, "the client is not committing");
            std::thread::sleep(Duration::from_millis(1));
        }
        std::thread::sleep(PAUSE / 4);
    }

    /// Returns the errors so far, and forgets them. Each is an SQLSTATE, or `closed`.
    #[must_use]
    pub fn take_errors(&self) -> Vec<String> {
        std::mem::take(&mut self.shared.written.lock().errors)
    }

    /// Forgets the errors that a crash of the primary may cause for a client that autocommits. The
    /// rows concerned must still be stored.
    pub fn accept_lost_results(&self) {
        self.shared.written.lock().errors.retain(|code| code != HAS_COMMITTED);
    }

    /// Waits until every client has committed another row, and then stops them.
    #[must_use]
    #[track_caller]
    pub fn finish(mut self) -> Written {
        self.await_progress();
        self.shared.should_stop.store(true, Ordering::Relaxed);
        within(LIMIT, "the clients stop", || self.clients.iter().all(JoinHandle::is_finished));
        for client in self.clients.drain(..) {
            client.join().expect("a client does not panic");
        }
        std::mem::take(&mut self.shared.written.lock())
    }
}

impl Drop for Ledger {
    fn drop(&mut self) {
        self.shared.should_stop.store(true, Ordering::Relaxed);
    }
}

impl Written {
    /// Fails the test unless the cluster has each acknowledged row, and has no row twice.
    #[track_caller]
    pub fn assert_stored(&self, cluster: &Cluster) {
        if let Err(difference) = self.compare(&cluster.sql("select client, number from ledger")) {
            panic!("{difference}");
        }
    }

    /// Fails the test if a client saw an error, other than those that the test has taken.
    #[track_caller]
    pub fn assert_no_errors(&self) {
        assert!(self.errors.is_empty(), "the ledger's clients saw errors: {:?}", self.errors);
    }

    /// The number of acknowledged rows.
    #[must_use]
    pub fn count(&self) -> usize {
        self.acknowledged.len()
    }

    /// The longest time in which no client's commit was acknowledged.
    #[must_use]
    pub fn longest_pause(&self) -> Duration {
        let times = self.acknowledged.values().sorted();
        times.tuple_windows().map(|(before, after)| *after - *before).max().unwrap_or_default()
    }

    /// Compares the acknowledged rows with the table, as `psql` prints it.
    fn compare(&self, table: &str) -> Result<(), String> {
        let mut stored = BTreeSet::new();
        for line in table.lines() {
            let numbers = line.split('|').filter_map(|number| number.parse().ok());
            let row: Row = numbers.collect_tuple().ok_or(format!("`{line}` is not a row"))?;
            if !stored.insert(row) {
                return Err(format!("the row {row:?} was committed twice"));
            }
        }
        let committed = self.acknowledged.keys().chain(&self.without_result);
        let lost: Vec<_> = committed.filter(|row| !stored.contains(row)).collect();
        if !lost.is_empty() {
            return Err(format!(
                "{} of {} acknowledged rows are lost: {lost:?}",
                lost.len(),
                self.count()
            ));
        }
        Ok(())
    }
}

struct Writer {
    url: String,
    client: i32,
    style: Style,
    shared: Arc<Shared>,
}

struct Session {
    client: Client,
    insert: Statement,
}

impl Writer {
    fn run(self) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.expect("a runtime can be built").block_on(self.write_until_stopped());
    }

    async fn write_until_stopped(&self) {
        let mut session = None;
        let mut number = 0;
        while !self.shared.should_stop.load(Ordering::Relaxed) {
            sleep(PAUSE).await;
            let Some(open) = &session else {
                session = self.connect().await.inspect_err(|error| self.note_error(error)).ok();
                continue;
            };
            number += 1;
            let row = (self.client, number);
            match self.commit(open, number).await {
                Ok(()) => {
                    self.shared.written.lock().acknowledged.insert(row, Instant::now());
                }
                Err(error) => {
                    self.note_error(&error);
                    if error.code().is_some_and(|state| state.code() == HAS_COMMITTED) {
                        self.shared.written.lock().without_result.insert(row);
                    }
                    if open.client.batch_execute("rollback").await.is_err() {
                        session = None;
                    }
                }
            }
        }
    }

    async fn connect(&self) -> Result<Session, tokio_postgres::Error> {
        let (client, connection) = tokio_postgres::connect(&self.url, NoTls).await?;
        tokio::spawn(connection);
        client.batch_execute(&format!("set ledger.client = {}", self.client)).await?;
        let insert = client.prepare(&insert_statement("$1")).await?;
        Ok(Session { client, insert })
    }

    async fn commit(&self, session: &Session, number: i32) -> Result<(), tokio_postgres::Error> {
        let Session { client, insert } = session;
        match self.style {
            Style::Autocommit => client.batch_execute(&insert_statement(&number.to_string())).await,
            Style::Transaction => {
                client.batch_execute("begin").await?;
                client.execute(insert, &[&number]).await?;
                client.batch_execute("commit").await
            }
        }
    }

    fn note_error(&self, error: &tokio_postgres::Error) {
        let code = error.code().map_or("closed", |state| state.code());
        self.shared.written.lock().errors.push(code.to_owned());
    }
}

fn insert_statement(number: &str) -> String {
    format!(
        "insert into ledger values (current_setting('ledger.client')::int, {number}) \
         returning number"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn acknowledged(rows: &[(Row, u64)]) -> Written {
        let start = Instant::now();
        let at = |(row, ms): &(Row, u64)| (*row, start + Duration::from_millis(*ms));
        Written { acknowledged: rows.iter().map(at).collect(), ..Written::default() }
    }

    #[test]
    fn lost_and_duplicate_rows_are_found_but_an_unacknowledged_row_may_exist() {
        let written = acknowledged(&[((1, 1), 0), ((2, 1), 0)]);
        assert_eq!(written.compare("1|1\n2|1\n2|2"), Ok(()));
        assert!(written.compare("1|1\n2|2").unwrap_err().contains("1 of 2 acknowledged rows"));
        assert!(written.compare("1|1\n2|1\n2|1").unwrap_err().contains("twice"));
    }

    #[test]
    fn a_row_whose_result_was_lost_must_be_stored() {
        let written = Written { without_result: [(1, 1)].into(), ..Written::default() };
        assert_eq!(written.compare("1|1"), Ok(()));
        assert!(written.compare("").unwrap_err().contains("lost"));
    }

    #[test]
    fn a_pause_lasts_until_any_client_commits() {
        let written = acknowledged(&[((1, 1), 0), ((1, 2), 900), ((2, 1), 200)]);
        assert_eq!(written.longest_pause(), Duration::from_millis(700));
    }
}
