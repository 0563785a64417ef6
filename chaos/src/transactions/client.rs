//! A client that runs random transactions through a router, and records each outcome.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use itertools::Itertools;
use parking_lot::Mutex;
use sim::streams::{Concern, Stream, Streams};
use tokio::time::sleep;
use tokio_postgres::{Client, Config, Error, NoTls, Statement};

use super::history::{
    Element, History, Isolation, ListKey, ListOperation, ListTransaction, ReportedOutcome,
};
use crate::world::{POLL_INTERVAL, World};

const READ: &str = "select array_to_string(elements, ' ') from lists where key = $1";
const APPEND: &str = "insert into lists values ($1, array[$2::bigint]) on conflict (key) \
                      do update set elements = lists.elements || excluded.elements";

const OPERATIONS_MAX: u64 = 4;
/// How many lists of each level are in use at a time. Few lists make for many conflicts.
const ACTIVE_LISTS: u64 = 3;
/// After this many transactions, one list of each level is retired, which keeps the lists short.
const TRANSACTIONS_PER_LIST: u64 = 50;
/// The pause between two requests, so that a fault is likely to strike inside a transaction.
const THINK_TIME: Duration = Duration::from_millis(15);

struct ListSession {
    world: Arc<World>,
    history: Arc<Mutex<History>>,
    id: u64,
    isolation: Isolation,
    random: Stream,
    client: Client,
    read: Statement,
    append: Statement,
}

/// Runs until the task is aborted.
pub(super) async fn run(
    world: Arc<World>,
    history: Arc<Mutex<History>>,
    router: SocketAddr,
    isolation: Isolation,
) {
    loop {
        sleep(POLL_INTERVAL).await;
        let Ok(session) = ListSession::open(&world, &history, router, isolation).await else {
            continue;
        };
        while !session.client.is_closed() {
            session.run_transaction().await;
            sleep(THINK_TIME).await;
        }
    }
}

pub(super) fn parse_list(text: &str) -> Vec<Element> {
    text.split_whitespace().map(|it| it.parse().expect("the column has this type")).collect()
}

impl ListSession {
    async fn open(
        world: &Arc<World>,
        history: &Arc<Mutex<History>>,
        router: SocketAddr,
        isolation: Isolation,
    ) -> Result<Self, Error> {
        let role = &world.cluster.setup().writer.role;
        let mut config = Config::new();
        config.hostaddr(router.ip()).port(router.port()).user(role);
        let (client, connection) = config.connect(NoTls).await?;
        tokio::spawn(connection);
        // The router has to restore this setting and both statements after each move.
        client.batch_execute(&format!("set default_transaction_isolation = '{isolation}'")).await?;
        let (read, append) = (client.prepare(READ).await?, client.prepare(APPEND).await?);
        let id = {
            let sessions = &mut history.lock().sessions;
            *sessions += 1;
            *sessions
        };
        let random = Streams::new(id).stream(Concern::Plan);
        let (world, history) = (world.clone(), history.clone());
        Ok(Self { world, history, id, isolation, random, client, read, append })
    }

    async fn run_transaction(&self) {
        let (number, mut transaction) = self.plan();
        let result = match self.random.below(4) {
            0 => self.run_as_one_request(number, &mut transaction).await,
            _ => self.run_step_by_step(number, &mut transaction).await,
        };
        if let Err(error) = &result {
            if transaction.outcome == ReportedOutcome::Unknown {
                transaction.outcome = outcome_after(error);
            }
            let text =
                error.as_db_error().map(|it| format!("{} {}", it.code().code(), it.message()));
            transaction.error = Some(text.unwrap_or_else(|| error.to_string()));
        }
        self.record(number, &transaction);
        if result.is_err() {
            let rollback = async || self.client.batch_execute("rollback").await;
            while rollback().await.is_err() && !self.client.is_closed() {
                sleep(THINK_TIME).await;
            }
        }
    }

    /// Draws a transaction and records it, as aborted until a commit is attempted.
    fn plan(&self) -> (usize, ListTransaction) {
        let transactions = &mut self.history.lock().transactions;
        let number = transactions.len() as u64;
        let draw_key = |_| {
            let list = number / TRANSACTIONS_PER_LIST + self.random.below(ACTIVE_LISTS);
            (10 * list + self.isolation as u64).cast_signed()
        };
        // Locking the lists in order avoids deadlocks, each of which would stall them for a second.
        let keys = (0..=self.random.below(OPERATIONS_MAX)).map(draw_key).sorted();
        let operations = keys.zip((10 * number).cast_signed()..).map(|(key, element)| {
            match self.random.below(8) {
                0 => ListOperation::UndoneAppend(key, element),
                1..=3 => ListOperation::Append(key, element),
                _ => ListOperation::Read(key, None),
            }
        });
        let transaction = ListTransaction {
            session: self.id,
            isolation: self.isolation,
            operations: operations.collect(),
            outcome: ReportedOutcome::Aborted,
            error: None,
            ended_at: self.world.now(),
        };
        transactions.push(transaction.clone());
        (transactions.len() - 1, transaction)
    }

    fn record(&self, number: usize, transaction: &ListTransaction) {
        let recorded = ListTransaction { ended_at: self.world.now(), ..transaction.clone() };
        self.history.lock().transactions[number] = recorded;
    }

    /// Sends the request that commits. The run may end before the reply arrives.
    async fn commit<T>(
        &self,
        number: usize,
        transaction: &mut ListTransaction,
        request: impl Future<Output = Result<T, Error>>,
    ) -> Result<(), Error> {
        transaction.outcome = ReportedOutcome::Unknown;
        self.record(number, transaction);
        request.await?;
        transaction.outcome = ReportedOutcome::Committed;
        Ok(())
    }

    /// Uses the prepared statements. A single append runs in autocommit mode.
    async fn run_step_by_step(
        &self,
        number: usize,
        transaction: &mut ListTransaction,
    ) -> Result<(), Error> {
        if let [ListOperation::Append(key, element)] = transaction.operations[..] {
            return self.commit(number, transaction, self.append(key, element)).await;
        }
        self.client.batch_execute("begin").await?;
        for operation in &mut transaction.operations {
            self.perform(operation).await?;
            sleep(THINK_TIME).await;
        }
        if self.random.below(10) == 0 {
            return self.client.batch_execute("rollback").await;
        }
        self.commit(number, transaction, self.client.batch_execute("commit")).await
    }

    async fn perform(&self, operation: &mut ListOperation) -> Result<(), Error> {
        match *operation {
            ListOperation::Read(key, _) => {
                let row = self.client.query_opt(&self.read, &[&key]).await?;
                let list = row.map(|row| parse_list(row.get(0))).unwrap_or_default();
                *operation = ListOperation::Read(key, Some(list));
                Ok(())
            }
            ListOperation::Append(key, element) if self.random.below(3) > 0 => {
                self.append(key, element).await
            }
            // Like many frameworks, we try to continue after an error inside a savepoint.
            ListOperation::Append(key, element) | ListOperation::UndoneAppend(key, element) => {
                self.client.batch_execute("savepoint s").await?;
                if self.append(key, element).await.is_ok() && operation.as_append().is_some() {
                    return self.client.batch_execute("release s").await;
                }
                *operation = ListOperation::UndoneAppend(key, element);
                self.client.batch_execute("rollback to s").await
            }
        }
    }

    async fn append(&self, key: ListKey, element: Element) -> Result<(), Error> {
        self.client.execute(&self.append, &[&key, &element]).await.map(drop)
    }

    /// Sends the appends as one simple query. The pause at its end widens the window in which the
    /// transaction has committed but the router does not know it.
    async fn run_as_one_request(
        &self,
        number: usize,
        transaction: &mut ListTransaction,
    ) -> Result<(), Error> {
        let statement = |(key, element): (ListKey, Element)| {
            APPEND.replace("$1", &key.to_string()).replace("$2", &element.to_string())
        };
        let appends = transaction.appends().map(statement).join("; ");
        let request = format!("begin; {appends}; commit; select pg_sleep(0.1)");
        self.commit(number, transaction, self.client.batch_execute(&request)).await
    }
}

/// What an error in the request that commits means, according to `docs/on-call/errors.md`.
fn outcome_after(error: &Error) -> ReportedOutcome {
    let Some(error) = error.as_db_error() else { return ReportedOutcome::Unknown };
    match error.code().code() {
        "08R01" => ReportedOutcome::Committed,
        "08007" => ReportedOutcome::Unknown,
        "40001" | "40P01" | "25006" => ReportedOutcome::Aborted,
        _ if error.message().starts_with("pg_replica router") => ReportedOutcome::Aborted,
        _ => ReportedOutcome::Unknown,
    }
}
