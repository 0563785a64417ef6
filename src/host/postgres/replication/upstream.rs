//! The upstream of a standby: what the node has to know before the standby streams from it.
//!
//! The node asks on the same kind of connection that the standby will use. So whatever has happened
//! to databases and grants on the upstream, a standby that could stream is told to.
//!
//! These queries take a dozen round trips, and TCP waits for a second before it sends a lost first
//! packet again. An operation must not wait so long, because it blocks every other one on this
//! server. So the queries run in a task. If they are not complete in time, the operation fails, and
//! the next operation with the same upstream continues to wait for the same task.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join4;
use pg_replica_protocol::diagnostic;
use pg_replica_protocol::diagnostic::Diagnostic;
use pg_replica_protocol::ids::{Lsn, NodeId, Timeline};
use pg_replica_protocol::postgres::{OBSERVE_TIMEOUT, PostgresError, Upstream};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};
use tokio_postgres::error::SqlState;
use tokio_util::task::AbortOnDropHandle;

use crate::postgres::configuration::conninfo::host_and_port;
use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::configuration::names::slot_name;
use crate::postgres::process::session::{
    REMOTE_TIMEOUT, Session, SessionError, connect_for_copy, connect_for_streaming,
};
use crate::postgres::wal::parse_lsn;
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
    /// The upstream's timeline history; `None` while it is in recovery.
    pub(crate) history: Option<TimelineHistory>,
    /// Where its WAL ends while it is in recovery.
    pub(crate) wal_end: Option<Lsn>,
    /// Whether its commits wait for no standby.
    pub(crate) is_async: bool,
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
        Some(
            ended.unwrap_or_else(|error| Err(PostgresError::Transient(Diagnostic::private(error)))),
        )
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
                return Err(PostgresError::Transient(diagnostic!(
                    "still waiting for {} at {} to answer the first queries",
                    upstream.node,
                    upstream.address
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
            Err(PostgresError::Transient(diagnostic!(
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
    let client = connect_for_copy(&instance, &source.address).await?;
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
    Err(PostgresError::Transient(diagnostic!(
        "{} has not completed a checkpoint since its promotion yet",
        source.node
    )))
}

async fn query(
    instance: PostgresInstance,
    upstream: Upstream,
) -> Result<UpstreamInfo, PostgresError> {
    let client = connect_for_streaming(&instance, &upstream.address).await?;
    // These are sent at once, and answered in this order. A server that is promoted in between
    // counts as in recovery.
    let (in_recovery, system, sync, ()) = try_join4(
        client.row("SHOW in_hot_standby", REMOTE_TIMEOUT),
        client.row("IDENTIFY_SYSTEM", REMOTE_TIMEOUT),
        client.row("SHOW synchronous_standby_names", REMOTE_TIMEOUT),
        create_slot(&client, &instance, upstream.node),
    )
    .await?;
    let history = if in_recovery.text(0) == Some("on") {
        None
    } else {
        let timeline = Timeline(system.number(1).unwrap_or_default());
        Some(query_history(&client, &upstream, timeline).await?)
    };
    Ok(UpstreamInfo {
        history,
        wal_end: system.text(2).and_then(parse_lsn),
        is_async: sync.text(0) == Some(""),
        completed: Instant::now(),
    })
}

/// Creates the slot for this member on the upstream. Usually the upstream's node has done that.
async fn create_slot(
    client: &Session,
    instance: &PostgresInstance,
    upstream: NodeId,
) -> Result<(), SessionError> {
    let slot = slot_name(instance.node);
    // PostgreSQL 14 cannot tell whether the slot exists, and logs an error if it does.
    if instance.installation.major() >= 15 {
        let known = client.row(&format!("READ_REPLICATION_SLOT {slot}"), REMOTE_TIMEOUT).await?;
        if known.text(0).is_some() {
            return Ok(());
        }
    }
    let create = format!("CREATE_REPLICATION_SLOT {slot} PHYSICAL RESERVE_WAL");
    match client.execute(&create, REMOTE_TIMEOUT).await {
        Err(SessionError::Refused(code, _)) if code == SqlState::DUPLICATE_OBJECT => Ok(()),
        Err(SessionError::Refused(code, why)) if code == SqlState::CONFIGURATION_LIMIT_EXCEEDED => {
            let all = client.row("SHOW max_replication_slots", REMOTE_TIMEOUT).await?.number(0);
            let advice = slots::how_to_make_room(upstream, all.unwrap_or_default());
            Err(SessionError::Refused(code, format!("{why}; {advice}")))
        }
        created => created,
    }
}

async fn query_history(
    client: &Session,
    upstream: &Upstream,
    timeline: Timeline,
) -> Result<TimelineHistory, PostgresError> {
    // Timeline 1 has no history file.
    if timeline == Timeline(1) {
        return Ok(TimelineHistory { timeline, switches: Vec::new() });
    }
    let row = client.row(&format!("TIMELINE_HISTORY {}", timeline.0), REMOTE_TIMEOUT).await?;
    row.text(1).and_then(|text| TimelineHistory::parse(timeline, text)).ok_or_else(|| {
        PostgresError::Transient(diagnostic!(
            "{} has an invalid history of {}",
            upstream.node,
            timeline
        ))
    })
}
