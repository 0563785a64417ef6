//! Derives the tables of primaries, outages and operator requests from the cluster's events.

use std::time::Duration;

use pg_replica_events::{Error, Projection, Rows, Stop, StoredEvent, Table};
use pg_replica_protocol::control::{Accuracy, ClusterEvent, Downtime};
use serde::{Deserialize, Serialize};
use time::OffsetDateTime;
use time::serde::rfc3339;
use uuid::Uuid;

use super::VERSION;

/// One row per elected primary, with the start and end of its epoch.
pub const PRIMARIES: Table = Table { name: "replica.primaries", key: "id" };
/// One row per period in which no client could commit, with the cause.
pub const OUTAGES: Table = Table { name: "replica.outages", key: "id" };
/// One row per operator request, with its outcome.
pub const REQUESTS: Table = Table { name: "replica.requests", key: "id" };
/// Tracks each cluster's latest row in the primaries table and in the outages table. The event that
/// closes such a row can be lost when a quorum is forced. If that happens, the row is closed by the
/// next election or outage instead.
const NEWEST: Table = Table { name: "replica.newest", key: "id" };

/// The projection that maintains [`PRIMARIES`], [`OUTAGES`] and [`REQUESTS`].
#[derive(Debug)]
pub struct ClusterHistory;

#[derive(Clone, Debug, Serialize, Deserialize)]
struct PrimaryRow {
    id: Uuid,
    epoch: u64,
    member: String,
    timeline: Option<u32>,
    start_lsn: Option<String>,
    #[serde(with = "rfc3339")]
    elected_at: OffsetDateTime,
    #[serde(with = "rfc3339::option")]
    promoted_at: Option<OffsetDateTime>,
    #[serde(with = "rfc3339::option")]
    ended_at: Option<OffsetDateTime>,
    reason: Option<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct OutageRow {
    id: Uuid,
    #[serde(with = "rfc3339")]
    began_at: OffsetDateTime,
    #[serde(with = "rfc3339::option")]
    ended_at: Option<OffsetDateTime>,
    planned: bool,
    reason: String,
    former_primary: String,
    next_primary: Option<String>,
    accuracy: Accuracy,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct RequestRow {
    id: u64,
    request: String,
    requested_by: Option<String>,
    #[serde(with = "rfc3339")]
    requested_at: OffsetDateTime,
    #[serde(with = "rfc3339::option")]
    ended_at: Option<OffsetDateTime>,
    outcome: String,
    message: String,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct NewestRow {
    id: Uuid,
    primary_id: Uuid,
    outage_id: Uuid,
}

impl Projection for ClusterHistory {
    const NAME: &'static str = "cluster history";
    const VERSION: u32 = 1;
    const TABLES: &'static [Table] = &[PRIMARIES, OUTAGES, REQUESTS, NEWEST];

    fn apply(event: &StoredEvent, rows: &mut Rows) -> Result<(), Stop> {
        let Some((epoch, what)) = read(event)? else { return Ok(()) };
        let at = event.happened_at;
        let epoch = EpochOfHistory { history: event.id.as_u64_pair().0, epoch };
        match what {
            ClusterEvent::PrimaryElected { member } => {
                begin_primary(rows, PrimaryRow::elected(epoch, member, at))
            }
            ClusterEvent::PrimaryPromoted { timeline, start_lsn, .. } => {
                let primary = rows.get::<PrimaryRow>(&PRIMARIES, epoch.id())?;
                let Some(mut primary) = primary else { return Ok(()) };
                primary.promoted_at = Some(at);
                primary.timeline = Some(timeline);
                primary.start_lsn = Some(start_lsn);
                rows.put(&PRIMARIES, primary)
            }
            ClusterEvent::EpochEnded { member, reason, planned, down, begins_outage } => {
                let outage = OutageRow::begun(event, member, reason, planned, down);
                if let Some(mut primary) = rows.get::<PrimaryRow>(&PRIMARIES, epoch.id())? {
                    primary.ended_at = Some(outage.began_at);
                    primary.reason = Some(outage.reason.clone());
                    rows.put(&PRIMARIES, primary)?;
                }
                if begins_outage { begin_outage(rows, outage) } else { Ok(()) }
            }
            ClusterEvent::WritesStopped { member, reason, planned, down } => {
                begin_outage(rows, OutageRow::begun(event, member, reason, planned, down))
            }
            ClusterEvent::WritesResumed { member, outage, up_ms, accuracy, overrun } => {
                let id = Uuid::from_u64_pair(epoch.history, outage);
                if let Some(reason) = overrun {
                    mark_unplanned(rows, id, reason)?;
                }
                let newest = newest(rows, id)?;
                let at = at - Duration::from_millis(up_ms);
                end_outage(rows, id, at, accuracy, Some(&member))?;
                end_outage(rows, newest.outage_id, at, accuracy, Some(&member))
            }
            ClusterEvent::RequestSubmitted { id, request, by, outcome, message } => {
                let ended_at = (outcome != "in progress").then_some(at);
                let requested_at = at;
                let request = RequestRow {
                    id,
                    request,
                    requested_by: by,
                    requested_at,
                    ended_at,
                    outcome,
                    message,
                };
                rows.put(&REQUESTS, request)
            }
            ClusterEvent::RequestEnded { id, outcome, message } => {
                let Some(request) = rows.get::<RequestRow>(&REQUESTS, id)? else { return Ok(()) };
                rows.put(&REQUESTS, RequestRow { ended_at: Some(at), outcome, message, ..request })
            }
            ClusterEvent::ClusterCreated { .. }
            | ClusterEvent::QuorumForced { .. }
            | ClusterEvent::SingleCopyStarted { .. }
            | ClusterEvent::SingleCopyEnded { .. }
            | ClusterEvent::FailoverWasAvoidable { .. }
            | ClusterEvent::MemberAdded { .. }
            | ClusterEvent::MemberCaughtUp { .. }
            | ClusterEvent::MemberChanged { .. }
            | ClusterEvent::MemberRemoved { .. }
            | ClusterEvent::SettingsChanged { .. } => Ok(()),
        }
    }
}

/// Looks up a cluster's [`NEWEST`] row. `id` can be any UUID from that cluster, because they all
/// have the same upper 64 bits.
fn newest(rows: &mut Rows, id: Uuid) -> Result<NewestRow, Stop> {
    let id = Uuid::from_u64_pair(id.as_u64_pair().0, 0);
    Ok(rows.get(&NEWEST, id)?.unwrap_or(NewestRow { id, ..NewestRow::default() }))
}

fn begin_primary(rows: &mut Rows, primary: PrimaryRow) -> Result<(), Stop> {
    let newest = newest(rows, primary.id)?;
    let former = rows.get::<PrimaryRow>(&PRIMARIES, newest.primary_id)?;
    if let Some(former) = former.filter(|former| former.ended_at.is_none()) {
        rows.put(&PRIMARIES, PrimaryRow { ended_at: Some(primary.elected_at), ..former })?;
    }
    rows.put(&NEWEST, NewestRow { primary_id: primary.id, ..newest })?;
    rows.put(&PRIMARIES, primary)
}

fn begin_outage(rows: &mut Rows, outage: OutageRow) -> Result<(), Stop> {
    let newest = newest(rows, outage.id)?;
    end_outage(rows, newest.outage_id, outage.began_at, Accuracy::Measured, None)?;
    rows.put(&NEWEST, NewestRow { outage_id: outage.id, ..newest })?;
    rows.put(&OUTAGES, outage)
}

fn mark_unplanned(rows: &mut Rows, id: Uuid, reason: String) -> Result<(), Stop> {
    let Some(outage) = rows.get::<OutageRow>(&OUTAGES, id)? else { return Ok(()) };
    rows.put(&OUTAGES, OutageRow { planned: false, reason, ..outage })
}

/// Does nothing if the outage has already ended.
fn end_outage(
    rows: &mut Rows,
    id: Uuid,
    at: OffsetDateTime,
    accuracy: Accuracy,
    next_primary: Option<&str>,
) -> Result<(), Stop> {
    let outage = rows.get::<OutageRow>(&OUTAGES, id)?;
    let Some(mut outage) = outage.filter(|outage| outage.ended_at.is_none()) else { return Ok(()) };
    // Clock skew between hosts must not produce a negative duration.
    outage.ended_at = Some(at.max(outage.began_at));
    outage.accuracy = outage.accuracy.and(accuracy);
    outage.next_primary = next_primary.map(str::to_owned);
    rows.put(&OUTAGES, outage)
}

/// Identifies an epoch in a specific cluster. The epoch number alone is ambiguous, because the log
/// can also contain events from an earlier cluster.
#[derive(Clone, Copy)]
struct EpochOfHistory {
    history: u64,
    epoch: u64,
}

impl EpochOfHistory {
    fn id(self) -> Uuid {
        Uuid::from_u64_pair(self.history, self.epoch)
    }
}

impl PrimaryRow {
    fn elected(epoch: EpochOfHistory, member: String, at: OffsetDateTime) -> Self {
        Self {
            id: epoch.id(),
            epoch: epoch.epoch,
            member,
            timeline: None,
            start_lsn: None,
            elected_at: at,
            promoted_at: None,
            ended_at: None,
            reason: None,
        }
    }
}

impl OutageRow {
    /// Creates the row for an outage that started `down` before this event. The row has the same
    /// ID as the event.
    fn begun(
        event: &StoredEvent,
        member: String,
        reason: String,
        planned: bool,
        down: Downtime,
    ) -> Self {
        Self {
            id: event.id,
            began_at: event.happened_at - Duration::from_millis(down.ms),
            accuracy: down.accuracy,
            ended_at: None,
            planned,
            reason,
            former_primary: member,
            next_primary: None,
        }
    }
}

/// Decodes a cluster event and its epoch. Returns `None` for any other event type, including types
/// added by later releases.
fn read(event: &StoredEvent) -> Result<Option<(u64, ClusterEvent)>, Error> {
    let mut fields: serde_json::Value = event.data(VERSION)?;
    fields["type"] = event.kind.clone().into();
    let epoch = fields["epoch"].as_u64();
    Ok(epoch.zip(ClusterEvent::deserialize(fields).ok()))
}
