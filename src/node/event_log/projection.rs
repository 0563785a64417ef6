//! Tables that follow from the cluster's events: who was primary, the periods without writes, and
//! the orders of operators.

use std::time::Duration;

use pg_replica_events::{Error, Event, Projection, Rows, Stop, Table};
use pg_replica_protocol::control::ClusterEvent;
use serde::{Deserialize, Serialize};
use time::OffsetDateTime;
use time::serde::rfc3339;
use uuid::Uuid;

use super::VERSION;

/// Who was elected primary, from when to when.
pub const PRIMARIES: Table = Table { name: "replica.primaries", key: "id" };
/// When no primary accepted writes, and why.
pub const OUTAGES: Table = Table { name: "replica.outages", key: "id" };
/// What operators ordered, and how it ended.
pub const ORDERS: Table = Table { name: "replica.orders", key: "id" };

/// The projection.
#[derive(Debug)]
pub struct ClusterHistory;

#[derive(Clone, Debug, Serialize, Deserialize)]
struct PrimaryRow {
    id: Uuid,
    epoch: u64,
    node: String,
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
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct OrderRow {
    id: u64,
    order: String,
    ordered_by: Option<String>,
    #[serde(with = "rfc3339")]
    given_at: OffsetDateTime,
    #[serde(with = "rfc3339::option")]
    ended_at: Option<OffsetDateTime>,
    outcome: String,
    message: String,
}

impl Projection for ClusterHistory {
    const NAME: &'static str = "cluster history";
    const VERSION: u32 = 1;
    const TABLES: &'static [Table] = &[PRIMARIES, OUTAGES, ORDERS];

    fn apply(event: &Event, rows: &mut Rows) -> Result<(), Stop> {
        let Some((epoch, what)) = read(event)? else { return Ok(()) };
        let at = event.happened_at;
        let epoch = EpochOfHistory { history: event.id.as_u64_pair().0, epoch };
        match what {
            ClusterEvent::PrimaryElected { node } => {
                rows.put(&PRIMARIES, PrimaryRow::elected(epoch, node, at))
            }
            ClusterEvent::PrimaryPromoted { node, timeline, start_lsn } => {
                let primary = rows.get::<PrimaryRow>(&PRIMARIES, epoch.id())?;
                let Some(mut primary) = primary else { return Ok(()) };
                primary.promoted_at = Some(at);
                primary.timeline = Some(timeline);
                primary.start_lsn = Some(start_lsn);
                rows.put(&PRIMARIES, primary)?;
                end_outage(epoch, node, at, rows)
            }
            ClusterEvent::EpochEnded { node, reason, planned, down_ms } => {
                let began_at = at - Duration::from_millis(down_ms);
                // Without a row, the log begins in this epoch, which probably had a promoted
                // primary.
                if let Some(mut primary) = rows.get::<PrimaryRow>(&PRIMARIES, epoch.id())? {
                    primary.ended_at = Some(began_at);
                    primary.reason = Some(reason.clone());
                    let accepted_writes = primary.promoted_at.is_some();
                    rows.put(&PRIMARIES, primary)?;
                    if !accepted_writes {
                        return Ok(());
                    }
                }
                let (id, ended_at, next_primary) = (epoch.id(), None, None);
                let former_primary = node;
                let outage = OutageRow {
                    id,
                    began_at,
                    ended_at,
                    planned,
                    reason,
                    former_primary,
                    next_primary,
                };
                rows.put(&OUTAGES, outage)
            }
            ClusterEvent::OrderGiven { id, order, by, outcome, message } => {
                let ended_at = (outcome != "in progress").then_some(at);
                let given_at = at;
                let order =
                    OrderRow { id, order, ordered_by: by, given_at, ended_at, outcome, message };
                rows.put(&ORDERS, order)
            }
            ClusterEvent::OrderEnded { id, outcome, message } => {
                let Some(order) = rows.get::<OrderRow>(&ORDERS, id)? else { return Ok(()) };
                rows.put(&ORDERS, OrderRow { ended_at: Some(at), outcome, message, ..order })
            }
            ClusterEvent::ClusterCreated { .. }
            | ClusterEvent::MemberAdded { .. }
            | ClusterEvent::MemberCaughtUp { .. }
            | ClusterEvent::MemberChanged { .. }
            | ClusterEvent::MemberRemoved { .. }
            | ClusterEvent::SettingsChanged { .. } => Ok(()),
        }
    }
}

/// An epoch. The log can also have those of an earlier cluster.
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
    fn elected(epoch: EpochOfHistory, node: String, at: OffsetDateTime) -> Self {
        Self {
            id: epoch.id(),
            epoch: epoch.epoch,
            node,
            timeline: None,
            start_lsn: None,
            elected_at: at,
            promoted_at: None,
            ended_at: None,
            reason: None,
        }
    }
}

/// Clients can write again. The outage began with the last epoch that had a promoted primary.
fn end_outage(
    epoch: EpochOfHistory,
    next: String,
    at: OffsetDateTime,
    rows: &mut Rows,
) -> Result<(), Stop> {
    for earlier in (0..epoch.epoch).rev() {
        let earlier = EpochOfHistory { epoch: earlier, ..epoch };
        let primary = rows.get::<PrimaryRow>(&PRIMARIES, earlier.id())?;
        if primary.as_ref().is_some_and(|primary| primary.promoted_at.is_none()) {
            continue;
        }
        let Some(mut outage) = rows.get::<OutageRow>(&OUTAGES, earlier.id())? else { break };
        // The two times come from the clocks of two hosts.
        outage.ended_at = Some(at.max(outage.began_at));
        outage.next_primary = Some(next);
        return rows.put(&OUTAGES, outage);
    }
    Ok(())
}

/// The epoch and the content of a cluster's event; `None` for an event of another kind, also one
/// that only a later version knows.
fn read(event: &Event) -> Result<Option<(u64, ClusterEvent)>, Error> {
    let mut fields: serde_json::Value = event.data(VERSION)?;
    fields["type"] = event.kind.clone().into();
    let epoch = fields["epoch"].as_u64();
    Ok(epoch.zip(ClusterEvent::deserialize(fields).ok()))
}
