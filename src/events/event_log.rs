//! An event log client that connects to the primary and reconnects after a failover.

use std::collections::BTreeMap;
use std::future::Future;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use tokio_postgres::config::TargetSessionAttrs;
use tokio_postgres::{Client, Config, NoTls};
use uuid::Uuid;

use super::command::{CommandError, History, LogCommand};
use super::projection::{Projection, project, rebuild};
use super::sql::{append, events_of, literal, read_events, texts};
use super::{Error, NewEvent, StoredEvent};

/// The default time limit for retrying a call, which is long enough to ride out a failover.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for a single attempt. Without it, a call to a partitioned server would hang.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// How often a reader that has caught up polls for new events.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Opens connections to the primary. To use TLS, implement this trait for your own type.
pub trait Connect {
    /// Opens a connection, and spawns the task that drives it.
    fn connect(&self) -> impl Future<Output = Result<Client, tokio_postgres::Error>> + Send;
}

/// Connects without TLS to whichever member accepts writes. List all members in the configuration,
/// so that the new primary can be found after a failover.
impl Connect for Config {
    async fn connect(&self) -> Result<Client, tokio_postgres::Error> {
        let mut config = self.clone();
        config.target_session_attrs(TargetSessionAttrs::ReadWrite);
        if config.get_connect_timeout().is_none() {
            config.connect_timeout(Duration::from_secs(1));
        }
        if config.get_tcp_user_timeout().is_none() {
            config.tcp_user_timeout(RESPONSE_TIMEOUT);
        }
        let (client, connection) = config.connect(NoTls).await?;
        // If the connection is lost, the next call reports the error.
        drop(tokio::spawn(connection));
        Ok(client)
    }
}

/// An event log client. `append`, `next_events`, `execute` and `project` retry across a failover,
/// for up to 30 seconds by default. `client` and `rebuild` do not retry.
#[derive(Debug)]
pub struct EventLog<C = Config> {
    database: C,
    client: Option<Client>,
    patience: Duration,
}

impl<C: Connect> EventLog<C> {
    /// Creates a client for the event log in `database`. The connection is opened on first use.
    pub fn new(database: C) -> Self {
        Self { database, client: None, patience: RETRY_TIMEOUT }
    }

    /// Sets how long a call keeps retrying after transient errors.
    #[must_use]
    pub fn with_patience(self, patience: Duration) -> Self {
        Self { patience, ..self }
    }

    /// Returns the underlying connection, for running your own statements.
    pub async fn client(&mut self) -> Result<&mut Client, Error> {
        if self.client.as_ref().is_none_or(Client::is_closed) {
            self.client = Some(self.database.connect().await?);
        }
        self.client.as_mut().ok_or_else(|| Error::Disconnected("no connection".into()))
    }

    /// Appends events atomically, and returns the position of the last one. Give every event an ID;
    /// otherwise a retry after a lost response can append the events twice.
    pub async fn append(&mut self, events: &[NewEvent]) -> Result<i64, Error> {
        let mut attempts = Retries::new(self.patience);
        loop {
            let attempt = async { append(self.client().await?, events, &BTreeMap::new()).await };
            match with_timeout(attempt).await {
                Ok(position) => return Ok(position),
                Err(error) => self.prepare_retry(error, &mut attempts).await?,
            }
        }
    }

    /// Reads the events that follow the given position. Waits if there are none yet.
    pub async fn next_events(
        &mut self,
        after: i64,
        at_most: u32,
    ) -> Result<Vec<StoredEvent>, Error> {
        let mut attempts = Retries::new(self.patience);
        loop {
            let attempt = async { read_events(self.client().await?, after, at_most).await };
            match with_timeout(attempt).await {
                Ok(events) if events.is_empty() => {
                    attempts = Retries::new(self.patience);
                    sleep(POLL_INTERVAL).await;
                }
                Ok(events) => return Ok(events),
                Err(error) => self.prepare_retry(error, &mut attempts).await?,
            }
        }
    }

    /// Executes a command, and returns the position of its last event, or `None` if it produced no
    /// events. Repeating the call with the same ID never appends the events again.
    pub async fn execute(
        &mut self,
        id: Uuid,
        actor: &str,
        command: &impl LogCommand,
    ) -> Result<Option<i64>, CommandError> {
        let mut attempts = Retries::new(self.patience);
        loop {
            match with_timeout(self.execute_once(id, actor, command)).await {
                Err(CommandError::Log(error)) => self.prepare_retry(error, &mut attempts).await?,
                ended => return ended,
            }
        }
    }

    async fn execute_once(
        &mut self,
        id: Uuid,
        actor: &str,
        command: &impl LogCommand,
    ) -> Result<Option<i64>, CommandError> {
        let client = self.client().await?;
        let known =
            format!("select position from replica.events where id = {}", literal(&id.to_string()));
        if let Some(position) = texts(client, &known).await?.first() {
            return Ok(position.parse().ok());
        }
        let subjects = command.subjects();
        let history = History::new(events_of(client, &subjects).await?);
        let mut events = command.decide(&history).map_err(CommandError::Refused)?;
        // Derive the event IDs from the command's ID, so that a retry generates the same IDs. The
        // last event uses the command's ID, the previous event uses that ID minus one, and so on.
        for (before, event) in events.iter_mut().rev().enumerate() {
            event.id = Some(Uuid::from_u128(id.as_u128().wrapping_sub(before as u128)));
            event.actor.get_or_insert_with(|| actor.to_owned());
        }
        if events.is_empty() {
            return Ok(None);
        }
        Ok(Some(append(client, &events, &history.last_sequences(&subjects)).await?))
    }

    /// Applies new events to a projection's tables. Returns whether any progress was made.
    pub async fn project<P: Projection>(&mut self) -> Result<bool, Error> {
        let mut attempts = Retries::new(self.patience);
        loop {
            let attempt = async { project::<P>(self.client().await?).await };
            match attempt.await {
                Ok(progressed) => return Ok(progressed),
                Err(error) => self.prepare_retry(error, &mut attempts).await?,
            }
        }
    }

    /// Rebuilds a projection's tables from the start of the log. Other sessions see the old rows
    /// until the rebuild commits.
    pub async fn rebuild<P: Projection>(&mut self) -> Result<(), Error> {
        rebuild::<P>(self.client().await?).await
    }

    /// Prepares for another attempt. Returns the error instead if the failure is permanent or the
    /// deadline has passed.
    async fn prepare_retry(&mut self, error: Error, attempts: &mut Retries) -> Result<(), Error> {
        if !error.is_transient() || attempts.until <= Instant::now() {
            return Err(error);
        }
        if matches!(error, Error::Conflict(_)) {
            return Ok(());
        }
        // Reconnect, because this server may no longer be the primary.
        self.client = None;
        sleep(RETRY_INTERVAL).await;
        Ok(())
    }
}

struct Retries {
    until: Instant,
}

impl Retries {
    fn new(patience: Duration) -> Self {
        Self { until: Instant::now() + patience }
    }
}

async fn with_timeout<T, E: From<Error>>(
    attempt: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    let silent = || Error::Disconnected(format!("no response within {RESPONSE_TIMEOUT:?}"));
    timeout(RESPONSE_TIMEOUT, attempt).await.unwrap_or_else(|_| Err(silent().into()))
}
