//! Queries that the node runs on an upstream before the local standby starts streaming from it.
//!
//! The queries use a replication connection, just as the standby will. If the standby is able to
//! stream, the queries will therefore work too, even if databases have been dropped or privileges
//! revoked on the upstream.
//!
//! The queries take a dozen round trips, and TCP waits a full second before retransmitting a lost
//! SYN. An operation must not wait that long, because it blocks all other operations on this
//! server. The queries therefore run in a background task. If the task does not finish in time, the
//! operation fails, and the next operation for the same upstream resumes waiting for the same task.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join4;
use pg_replica_protocol::diagnostic;
use pg_replica_protocol::diagnostic::Diagnostic;
use pg_replica_protocol::ids::{Lsn, NodeId, SystemId, Timeline};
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

/// The server's current upstream, and the addresses of earlier upstreams.
#[derive(Clone, Debug, Default)]
pub(crate) struct FollowedUpstream {
    /// The addresses of all members followed so far. PostgreSQL reports only the address that it is
    /// streaming from, so we need these to identify the member.
    pub(crate) addresses: BTreeMap<NodeId, String>,
    /// Monitors whether the current upstream is responding. `None` if there is no upstream.
    pub(crate) ping: Option<Arc<UpstreamPing>>,
    /// The log offset at the time the current upstream was configured. `None` if there is no
    /// upstream.
    pub(crate) log_from: Option<u64>,
}

impl FollowedUpstream {
    /// The member whose server has this address.
    pub(crate) fn member_at(&self, address: (&str, u16)) -> Option<NodeId> {
        let mut all = self.addresses.iter();
        all.find(|(_, known)| host_and_port(known) == Some(address)).map(|(node, _)| *node)
    }
}

/// The results of the upstream queries.
pub(crate) struct UpstreamInfo {
    pub(crate) system_id: SystemId,
    /// The upstream's timeline history; `None` while it is in recovery.
    pub(crate) history: Option<TimelineHistory>,
    /// The end of the upstream's WAL. This is used only while the upstream is in recovery.
    pub(crate) wal_end: Option<Lsn>,
    /// Whether the upstream commits without waiting for a standby.
    pub(crate) is_async: bool,
    completed: Instant,
}

/// A background task that queries an upstream, and may outlive the operation that started it.
struct BackgroundQuery<T>(Mutex<Option<(Upstream, QueryTask<T>)>>);

type QueryTask<T> = AbortOnDropHandle<Result<T, PostgresError>>;

impl<T> Default for BackgroundQuery<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T: Send + 'static> BackgroundQuery<T> {
    /// Waits for the result, and returns `None` if the deadline passes first. The next call for the
    /// same upstream resumes waiting. If no task exists for this upstream, `begin` starts one.
    async fn wait<F>(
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

/// The background queries in progress on the upstream.
#[derive(Default)]
pub(crate) struct UpstreamQueries {
    info: BackgroundQuery<UpstreamInfo>,
    checkpoint: BackgroundQuery<()>,
}

impl UpstreamQueries {
    /// Waits up to [`OBSERVE_TIMEOUT`] for the queries on `upstream` to finish. After a timeout,
    /// the next call resumes waiting for the same queries.
    pub(crate) async fn info(
        &self,
        instance: &PostgresInstance,
        upstream: &Upstream,
    ) -> Result<UpstreamInfo, PostgresError> {
        let until = Instant::now() + OBSERVE_TIMEOUT;
        loop {
            let begin = || query(instance.clone(), upstream.clone());
            let Some(info) = self.info.wait(upstream, until, begin).await else {
                return Err(PostgresError::Transient(diagnostic!(
                    "still waiting for {} at {} to respond to the initial queries",
                    upstream.node,
                    upstream.address
                )));
            };
            let info = info?;
            if info.completed.elapsed() < REMOTE_TIMEOUT {
                return Ok(info);
            }
            // The results may be stale, so query again.
        }
    }

    /// Waits briefly for `source` to complete its first checkpoint after promotion. The checkpoint
    /// may take minutes, in which case the next call resumes waiting for it.
    pub(crate) async fn checkpoint(
        &self,
        instance: &PostgresInstance,
        source: &Upstream,
    ) -> Result<(), PostgresError> {
        let until = Instant::now() + OBSERVE_TIMEOUT;
        let begin = || checkpoint(instance.clone(), source.clone());
        let answer = self.checkpoint.wait(source, until, begin).await;
        answer.unwrap_or_else(|| {
            Err(PostgresError::Transient(diagnostic!(
                "waiting for {} to accept a login and finish its first checkpoint after promotion",
                source.node
            )))
        })
    }

    /// Cancels the pending queries when the server is detached from its upstream.
    pub(crate) async fn cancel(&self) {
        *self.info.0.lock().await = None;
    }
}

/// Ensures that the source has completed a checkpoint on its current timeline. `pg_rewind` compares
/// the timelines in the two control files, and the source's control file only shows the new
/// timeline after a checkpoint.
async fn checkpoint(instance: PostgresInstance, source: Upstream) -> Result<(), PostgresError> {
    const IS_CURRENT: &str = "select timeline_id = \
         ('x' || left(pg_walfile_name(pg_current_wal_insert_lsn()), 8))::bit(32)::int \
         from pg_control_checkpoint()";
    let client = connect_for_copy(&instance, &source.address).await?;
    // Before PostgreSQL 15, only a superuser can request a checkpoint. On those versions, we wait
    // for the checkpoint that the source's own node requests after promotion.
    if !client.row(IS_CURRENT, Duration::MAX).await?.is_true(0)
        && instance.installation.has_checkpoint_role()
    {
        client.execute("checkpoint", Duration::MAX).await?;
    }
    if client.row(IS_CURRENT, Duration::MAX).await?.is_true(0) {
        return Ok(());
    }
    Err(PostgresError::Transient(diagnostic!(
        "{} has not yet completed a checkpoint since its promotion",
        source.node
    )))
}

async fn query(
    instance: PostgresInstance,
    upstream: Upstream,
) -> Result<UpstreamInfo, PostgresError> {
    let client = connect_for_streaming(&instance, &upstream).await?;
    // The queries are pipelined and run in this order. A server that is promoted in the meantime is
    // treated as still being in recovery.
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
        system_id: SystemId(system.number(0).unwrap_or_default()),
        history,
        wal_end: system.text(2).and_then(parse_lsn),
        is_async: sync.text(0) == Some(""),
        completed: Instant::now(),
    })
}

/// Creates this member's slot on the upstream if necessary. The upstream's node has usually created
/// it already.
async fn create_slot(
    client: &Session,
    instance: &PostgresInstance,
    upstream: NodeId,
) -> Result<(), SessionError> {
    let slot = slot_name(instance.node);
    // Trying to create a slot that already exists logs an error, so check first. PostgreSQL 14 has
    // no replication command for this check.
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
            "{} returned an invalid history file for {}",
            upstream.node,
            timeline
        ))
    })
}
