//! The upstream of a standby: what the node has to know before the standby streams from it.
//!
//! These queries take a dozen round trips, and TCP waits for a second before it sends a lost first
//! packet again. An operation must not wait so long, because it blocks every other one on this
//! server. So the queries run in a task. If they are not complete in time, the operation fails, and
//! the next operation with the same upstream continues to wait for the same task.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use pg_replica_protocol::ids::{Lsn, NodeId, Timeline};
use pg_replica_protocol::postgres::{OBSERVE_TIMEOUT, PostgresError, Upstream};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::postgres::configuration::conninfo::host_and_port;
use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::files::transient;
use crate::postgres::process::session::{REMOTE_TIMEOUT, Session, connect_to};
use crate::postgres::wal::parse_lsn;
use crate::postgres::wal::timeline_epochs::{self, TimelineEpochs};
use crate::postgres::wal::timeline_history::TimelineHistory;

use super::slots;
use super::upstream_ping::UpstreamPing;

/// The upstream that the server was told to follow, and earlier ones.
#[derive(Clone, Debug, Default)]
pub(crate) struct FollowedUpstream {
    /// The addresses of all members that were followed. PostgreSQL tells from which address it
    /// streams, but not from which member.
    pub(crate) addresses: BTreeMap<NodeId, String>,
    /// Whether the present upstream answers; `None` if there is none.
    pub(crate) ping: Option<Arc<UpstreamPing>>,
    /// How long the server log was when the server was told to follow the present upstream; `None`
    /// if there is none.
    pub(crate) log_from: Option<u64>,
}

impl FollowedUpstream {
    /// The member whose server has this address.
    pub(crate) fn member_at(&self, address: (&str, u16)) -> Option<NodeId> {
        let mut all = self.addresses.iter();
        all.find(|(_, known)| host_and_port(known) == Some(address)).map(|(node, _)| *node)
    }
}

/// What the queries found out.
pub(crate) struct UpstreamInfo {
    pub(crate) epochs: TimelineEpochs,
    /// The upstream's timeline history; `None` while it is in recovery.
    pub(crate) history: Option<TimelineHistory>,
    /// Where its WAL ends while it is in recovery.
    pub(crate) wal_end: Option<Lsn>,
    /// Whether its commits wait for no standby.
    pub(crate) is_async: bool,
    /// The connection that was used, for further queries.
    pub(crate) client: Session,
    completed: Instant,
}

/// A conversation with an upstream that may take longer than an operation.
struct Conversation<T>(Mutex<Option<(Upstream, Answer<T>)>>);

type Answer<T> = AbortOnDropHandle<Result<T, PostgresError>>;

impl<T> Default for Conversation<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T: Send + 'static> Conversation<T> {
    /// Waits for the answer until `until`; `None` if that was too short. The next call for the same
    /// upstream continues to wait. `begin` begins a new conversation.
    async fn answer<F>(
        &self,
        upstream: &Upstream,
        until: Instant,
        begin: impl FnOnce() -> F,
    ) -> Option<Result<T, PostgresError>>
    where
        F: Future<Output = Result<T, PostgresError>> + Send + 'static,
    {
        let mut running = self.0.lock().await;
        let same = running.take().filter(|(other, _)| other == upstream);
        let begin = || (upstream.clone(), AbortOnDropHandle::new(tokio::spawn(begin())));
        let (_, answer) = running.insert(same.unwrap_or_else(begin));
        let left = until.saturating_duration_since(Instant::now());
        let ended = timeout(left, answer).await.ok()?;
        *running = None;
        Some(ended.unwrap_or_else(|error| Err(PostgresError::Transient(error.to_string()))))
    }
}

/// The conversations with the upstream.
#[derive(Default)]
pub(crate) struct UpstreamQueries {
    info: Conversation<UpstreamInfo>,
    checkpoint: Conversation<()>,
}

impl UpstreamQueries {
    /// Waits until the queries to `upstream` are complete, but no longer than an observation may
    /// take. The next call continues to wait for the same queries.
    pub(crate) async fn info(
        &self,
        instance: &PostgresInstance,
        upstream: &Upstream,
    ) -> Result<UpstreamInfo, PostgresError> {
        let until = Instant::now() + OBSERVE_TIMEOUT;
        loop {
            let begin = || query(instance.clone(), upstream.clone());
            let Some(info) = self.info.answer(upstream, until, begin).await else {
                return Err(PostgresError::Transient(format!(
                    "still waiting for {} at {} to answer the first queries",
                    upstream.node, upstream.address
                )));
            };
            let info = info?;
            if info.completed.elapsed() < REMOTE_TIMEOUT {
                return Ok(info);
            }
            // The answers are so old that they may be outdated: query again.
        }
    }

    /// Waits for a moment until `source` has completed a checkpoint since its promotion. That may
    /// take minutes, and the next call continues to wait for the same one.
    pub(crate) async fn checkpoint(
        &self,
        instance: &PostgresInstance,
        source: &Upstream,
    ) -> Result<(), PostgresError> {
        let until = Instant::now() + OBSERVE_TIMEOUT;
        let begin = || checkpoint(instance.clone(), source.clone());
        let answer = self.checkpoint.answer(source, until, begin).await;
        answer.unwrap_or_else(|| {
            Err(PostgresError::Transient(format!(
                "waiting for {}, which is still writing its first checkpoint since the promotion",
                source.node
            )))
        })
    }

    /// The server will have no upstream.
    pub(crate) async fn cancel(&self) {
        *self.info.0.lock().await = None;
    }
}

/// `pg_rewind` compares the timelines in the two control files. The source's control file has the
/// timeline of its promotion only after a checkpoint.
async fn checkpoint(instance: PostgresInstance, source: Upstream) -> Result<(), PostgresError> {
    const IS_CURRENT: &str = "select timeline_id = \
         ('x' || left(pg_walfile_name(pg_current_wal_insert_lsn()), 8))::bit(32)::int \
         from pg_control_checkpoint()";
    let client = connect_to(&instance, &source.address).await?;
    // The source's own node requests a checkpoint after the promotion, too. Before PostgreSQL 15,
    // only a superuser may request one.
    if !client.row(IS_CURRENT, Duration::MAX).await?.is_true(0)
        && instance.installation.has_checkpoint_role()
    {
        client.execute("checkpoint", Duration::MAX).await?;
    }
    if client.row(IS_CURRENT, Duration::MAX).await?.is_true(0) {
        return Ok(());
    }
    Err(PostgresError::Transient(format!(
        "{} has not completed a checkpoint since its promotion yet",
        source.node
    )))
}

async fn query(
    instance: PostgresInstance,
    upstream: Upstream,
) -> Result<UpstreamInfo, PostgresError> {
    let client = connect_to(&instance, &upstream.address).await?;
    let sql = format!(
        "select encode(pg_read_binary_file('{}'), 'escape'), \
         current_setting('synchronous_standby_names') = '', \
         case when pg_is_in_recovery() then null \
         else left(pg_walfile_name(pg_current_wal_insert_lsn()), 8) end, \
         greatest(pg_last_wal_receive_lsn(), pg_last_wal_replay_lsn())::text",
        timeline_epochs::FILE
    );
    let row = client.row(&sql, REMOTE_TIMEOUT).await?;
    let epochs = row.text(0).unwrap_or_default().as_bytes();
    let epochs = TimelineEpochs::parse(epochs).map_err(transient)?;
    let history = match row.text(2) {
        Some(timeline) => Some(query_history(&client, &upstream, timeline).await?),
        None => None,
    };
    slots::create(&client, instance.node).await?;
    Ok(UpstreamInfo {
        epochs,
        history,
        wal_end: row.text(3).and_then(parse_lsn),
        is_async: row.is_true(1),
        client,
        completed: Instant::now(),
    })
}

/// `timeline` is a hexadecimal number as in the names of WAL files.
async fn query_history(
    client: &Session,
    upstream: &Upstream,
    timeline: &str,
) -> Result<TimelineHistory, PostgresError> {
    // Timeline 1 has no history file.
    let sql = format!(
        "select encode(\
             pg_read_binary_file('pg_wal/{timeline}.history', 0, 1048576, true), 'escape')"
    );
    let row = client.row(&sql, REMOTE_TIMEOUT).await?;
    let text = row.text(0).unwrap_or_default();
    let number = u32::from_str_radix(timeline, 16).ok().map(Timeline);
    number.and_then(|number| TimelineHistory::parse(number, text)).ok_or_else(|| {
        PostgresError::Transient(format!(
            "{} has an invalid timeline history in pg_wal/{timeline}.history",
            upstream.node
        ))
    })
}
