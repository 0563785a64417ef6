//! `/patroni`, `/cluster` and `/history` in Patroni's format, so that tools for Patroni can read
//! them. Fields that this node has no value for are left out.

use pg_replica_protocol::control::{ClusterEvent, ControlState, HistoryEntry, MemberKind};
use pg_replica_protocol::ha::Role;
use pg_replica_protocol::ids::{Moment, NodeId, UnixTime};
use pg_replica_protocol::postgres::{Observation, Process, Side};
use serde_json::{Map, Value, json};

use super::board::Snapshot;
use super::health;
use super::reports::ClusterReports;
use super::status::{is_synchronous, members};

/// The version of Patroni whose interface this module follows. Tools read it to find out which
/// fields there are.
pub(super) const PATRONI_VERSION: [u32; 3] = [4, 1, 0];

/// The body of `/patroni` and of the health checks: this member.
pub(super) fn member(
    snapshot: &Snapshot,
    reports: &ClusterReports,
    now: Moment,
    wall_ms: u64,
) -> Value {
    let control = &snapshot.control;
    let mut body = Map::new();
    body.insert("state".into(), state(snapshot).0.into());
    body.insert("role".into(), role(snapshot, now).into());
    if let Some((observed, _)) = &snapshot.observed {
        if let Some(last) = observed.history.last() {
            body.insert("timeline".into(), last.timeline.0.into());
        }
        if let Some(system_id) = observed.system_id {
            body.insert("database_system_identifier".into(), system_id.0.to_string().into());
        }
        if let Some(server) = observed.server {
            body.insert("server_version".into(), server.version.into());
            body.insert(
                "postmaster_start_time".into(),
                UnixTime(server.started_ms).to_string().into(),
            );
        }
        if !observed.details.pending_restart.is_empty() {
            body.insert("pending_restart".into(), true.into());
        }
        body.insert("xlog".into(), xlog(observed));
        let standbys = observed.attached_standbys.iter().map(|standby| {
            let synchronous = is_synchronous(control, standby.node);
            json!({
                "application_name": standby.node.to_string(),
                "state": "streaming",
                "sync_state": if synchronous { "quorum" } else { "async" },
                "sync_priority": u8::from(synchronous),
                "flushed_location": standby.flush_lsn.0,
            })
        });
        if observed.side == Side::Primary {
            body.insert("replication".into(), standbys.collect());
        } else if observed.receiver.is_some() {
            body.insert("replication_state".into(), "streaming".into());
        }
    }
    if is_synchronous(control, snapshot.node) {
        body.insert("quorum_standby".into(), true.into());
    }
    if let Some(seconds) = dcs_last_seen(snapshot, now, wall_ms) {
        body.insert("dcs_last_seen".into(), seconds.into());
    }
    if control.settings.paused {
        body.insert("pause".into(), true.into());
    }
    if control.has_no_primary() {
        body.insert("cluster_unlocked".into(), true.into());
    }
    if let Some(tags) = tags(control, snapshot.node) {
        body.insert("tags".into(), tags);
    }
    body.insert("epoch".into(), control.elected.epoch.0.into());
    if let Some(lag) = own_lag(snapshot, reports) {
        body.insert("lag".into(), lag.into());
    }
    body.insert(
        "patroni".into(),
        json!({
            "version": PATRONI_VERSION.map(|part| part.to_string()).join("."),
            "scope": snapshot.cluster,
            "name": snapshot.node.to_string(),
        }),
    );
    body.insert("pg_replica".into(), json!({ "version": env!("CARGO_PKG_VERSION") }));
    Value::Object(body)
}

/// How many bytes of WAL this standby has yet to replay; `None` on a primary.
pub(super) fn own_lag(snapshot: &Snapshot, reports: &ClusterReports) -> Option<u64> {
    let (observed, _) = snapshot.observed.as_ref()?;
    if observed.side == Side::Primary { None } else { reports.lag(observed.replay_lsn) }
}

/// When the Raft leader last answered this node, in seconds since 1970.
pub(super) fn dcs_last_seen(snapshot: &Snapshot, now: Moment, wall_ms: u64) -> Option<u64> {
    let age = now.since(snapshot.leader_answered_at?).as_millis();
    Some(wall_ms.saturating_sub(u64::try_from(age).unwrap_or(u64::MAX)) / 1_000)
}

/// The state of PostgreSQL in Patroni's words, and Patroni's number for it.
pub(super) fn state(snapshot: &Snapshot) -> (&'static str, i32) {
    if snapshot.role == Role::Rejoining {
        return ("creating replica", 4);
    }
    match snapshot.observed.as_ref().map(|(observed, _)| observed.process) {
        None => ("unknown", -1),
        Some(Process::Up) => ("running", 5),
        Some(Process::Starting) => ("starting", 6),
        Some(Process::Stopping) => ("stopping", 11),
        Some(Process::Down { .. }) => ("stopped", 12),
        Some(Process::Hung) => ("unresponsive", -1),
    }
}

/// This member's role in Patroni's words. It is `primary` only while the member may write.
fn role(snapshot: &Snapshot, now: Moment) -> &'static str {
    match snapshot.role {
        Role::Primary if health::primary(snapshot, now).is_ok() => "primary",
        // It is about to be fenced, so clients must not be sent to it for writes.
        Role::Primary => "replica",
        Role::Standby | Role::Detached | Role::Rejoining | Role::Preparing | Role::Fencing => {
            "replica"
        }
        Role::Witness => "witness",
        Role::Idle | Role::Removed => "uninitialized",
    }
}

fn xlog(observed: &Observation) -> Value {
    let flush_lsn = observed.flush_lsn.map(|lsn| lsn.0);
    match observed.side {
        Side::Primary => json!({ "location": flush_lsn }),
        Side::Standby => json!({
            "received_location": flush_lsn,
            "replayed_location": observed.replay_lsn.map(|lsn| lsn.0),
            "replayed_timestamp": observed
                .server
                .and_then(|server| server.replayed_ms)
                .map(|ms| UnixTime(ms).to_string()),
            "paused": observed.server.is_some_and(|server| server.replay_paused),
        }),
    }
}

fn tags(control: &ControlState, node: NodeId) -> Option<Value> {
    let member = control.members.get(&node)?;
    let mut tags = Map::new();
    if member.no_failover || member.tags.no_vote {
        tags.insert("nofailover".into(), true.into());
    }
    if member.priority != 1 {
        tags.insert("failover_priority".into(), member.priority.into());
    }
    if member.tags.no_load_balance {
        tags.insert("noloadbalance".into(), true.into());
    }
    if member.tags.no_sync {
        tags.insert("nosync".into(), true.into());
    }
    (!tags.is_empty()).then_some(Value::Object(tags))
}

/// All members with data. Tools for Patroni would report a witness as a standby that is down.
pub(super) fn cluster(snapshot: &Snapshot, reports: &ClusterReports, now: Moment) -> Value {
    let control = &snapshot.control;
    let members = members(snapshot, reports, now).into_iter().zip(&control.members);
    let members: Vec<Value> = members
        .filter(|(_, (_, known))| known.kind == MemberKind::Data)
        .map(|(member, (node, _))| {
            let (host, port) = split_address(&member.postgres);
            let report = reports.latest.get(node).map(|(report, _)| report);
            let mut body = json!({
                "name": member.node,
                "role": match () {
                    () if member.is_primary => "leader",
                    () if is_synchronous(control, *node) => "quorum_standby",
                    () => "replica",
                },
                "state": member.state,
                "host": host,
                "port": port,
                "timeline": member.timeline,
                "lsn": member.flush_lsn,
            });
            if let Value::Object(map) = &mut body {
                if !member.is_primary {
                    // Tools read the timeline of every standby whose lag is known.
                    let lag = member.replay_lag_bytes.filter(|_| member.timeline.is_some());
                    map.insert("lag".into(), lag.map_or("unknown".into(), Value::from));
                }
                if let Some(url) = report.and_then(|report| report.api.as_ref()) {
                    map.insert("api_url".into(), format!("{url}/patroni").into());
                }
                if report.is_some_and(|report| !report.details.pending_restart.is_empty()) {
                    map.insert("pending_restart".into(), true.into());
                }
                if let Some(tags) = tags(control, *node) {
                    map.insert("tags".into(), tags);
                }
            }
            body
        })
        .collect();
    let mut body = json!({ "members": members, "scope": snapshot.cluster });
    if control.settings.paused {
        body["pause"] = true.into();
    }
    if let Some(scheduled) = &control.scheduled_switchover {
        let mut switchover = json!({ "at": scheduled.at.to_string() });
        for (key, node) in [("from", scheduled.from), ("to", scheduled.to)] {
            if let Some(node) = node {
                switchover[key] = node.to_string().into();
            }
        }
        body["scheduled_switchover"] = switchover;
    }
    body
}

/// Splits `host:port`; the port is `None` if it is missing or not a number.
fn split_address(address: &str) -> (String, Option<u16>) {
    match address.rsplit_once(':') {
        Some((host, port)) => (host.trim_matches(['[', ']']).to_owned(), port.parse().ok()),
        None => (address.to_owned(), None),
    }
}

/// The timelines that ended, in Patroni's format: timeline, LSN, reason, timestamp, new primary.
/// The timestamp is `null` for a promotion that is not among the latest events.
pub(super) fn history(control: &ControlState) -> Value {
    let switches = control.timeline_history.windows(2).map(|pair| {
        let [old, new] = [pair[0], pair[1]];
        let primary = control.timelines.get(&new.epoch).map(|record| record.primary.to_string());
        let reason = format!("promotion in epoch {}", new.epoch.0);
        let is_promotion = |entry: &&HistoryEntry| {
            entry.epoch == new.epoch && matches!(entry.event, ClusterEvent::PrimaryPromoted { .. })
        };
        let at = control.history.iter().find(is_promotion);
        let at = at.map(|entry| entry.at.to_string().replacen(' ', "T", 1));
        json!([old.timeline.0, new.start_lsn.0, reason, at, primary])
    });
    switches.collect()
}
