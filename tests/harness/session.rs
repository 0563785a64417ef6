//! Clients that keep a single connection, for tests in which reconnecting would hide a failure.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use itertools::Itertools;
use parking_lot::Mutex;
use tokio::runtime::{Builder, Runtime};
use tokio::time::timeout;
use tokio_postgres::{Client, NoTls, SimpleQueryMessage};

use crate::{LIMIT, within};

/// The pause between two statements of a [`Repeater`].
const PAUSE: Duration = Duration::from_millis(20);

/// One connection, which does not use TLS.
pub struct Session {
    client: Client,
    runtime: Runtime,
}

impl Session {
    /// Connects from the network of the current thread.
    #[must_use]
    #[track_caller]
    pub fn open(url: &str) -> Self {
        let runtime = Builder::new_current_thread().enable_all().build();
        let runtime = runtime.expect("a runtime can be built");
        let connected = runtime.block_on(tokio_postgres::connect(url, NoTls));
        let (client, connection) = connected.expect(url);
        runtime.spawn(connection);
        Self { client, runtime }
    }

    /// Runs statements that must succeed, and returns the first value of the last row.
    #[track_caller]
    pub fn sql(&self, statements: &str) -> String {
        self.try_sql(statements).expect(statements)
    }

    /// The same for statements that may fail.
    pub fn try_sql(&self, statements: &str) -> Result<String, String> {
        self.try_sql_within(LIMIT, statements)
    }

    /// The same for statements that may take longer than [`LIMIT`].
    pub fn try_sql_within(&self, limit: Duration, statements: &str) -> Result<String, String> {
        let request = async { timeout(limit, self.client.simple_query(statements)).await };
        let reply = self.runtime.block_on(request).map_err(|_| format!("no reply in {limit:?}"))?;
        let messages = reply.map_err(|error| describe(&error))?;
        let value = messages.iter().rev().find_map(|message| {
            let SimpleQueryMessage::Row(row) = message else { return None };
            row.get(0)
        });
        Ok(value.unwrap_or_default().to_owned())
    }
}

fn describe(error: &tokio_postgres::Error) -> String {
    match error.as_db_error() {
        Some(error) => format!("{} {}", error.code().code(), error.message()),
        None => error.to_string(),
    }
}

/// A statement that has succeeded.
#[derive(Clone, Copy, Debug)]
pub struct Success {
    pub sent_at: Instant,
    pub answered_at: Instant,
}

/// Repeats a statement in one session, until it fails or the repeater is dropped.
pub struct Repeater {
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    successes: Mutex<Vec<Success>>,
    error: Mutex<Option<String>>,
    should_stop: AtomicBool,
}

impl Repeater {
    /// Returns once the statement has succeeded for the first time.
    #[must_use]
    #[track_caller]
    pub fn start(session: Session, statement: &'static str) -> Self {
        let repeater = Self { shared: Arc::default() };
        let shared = repeater.shared.clone();
        std::thread::spawn(move || {
            while !shared.should_stop.load(Ordering::Relaxed) {
                let sent_at = Instant::now();
                if let Err(error) = session.try_sql(statement) {
                    *shared.error.lock() = Some(error);
                    return;
                }
                shared.successes.lock().push(Success { sent_at, answered_at: Instant::now() });
                sleep(PAUSE);
            }
        });
        repeater.await_progress().expect(statement);
        repeater
    }

    /// Waits until another statement has succeeded, or returns the error that ended the session.
    #[track_caller]
    pub fn await_progress(&self) -> Result<(), String> {
        let since = Instant::now();
        // A statement that gets no reply fails after `LIMIT`.
        within(2 * LIMIT, "the statement succeeds or fails", || {
            self.error().is_some() || self.last_success().is_some_and(|it| it.sent_at > since)
        });
        self.error().map_or(Ok(()), Err)
    }

    #[must_use]
    pub fn error(&self) -> Option<String> {
        self.shared.error.lock().clone()
    }

    #[must_use]
    pub fn last_success(&self) -> Option<Success> {
        self.shared.successes.lock().last().copied()
    }

    /// The longest time between two replies.
    #[must_use]
    pub fn longest_gap(&self) -> Duration {
        let successes = self.shared.successes.lock();
        let times = successes.iter().map(|it| it.answered_at);
        times.tuple_windows().map(|(before, after)| after - before).max().unwrap_or_default()
    }
}

impl Drop for Repeater {
    fn drop(&mut self) {
        self.shared.should_stop.store(true, Ordering::Relaxed);
    }
}
