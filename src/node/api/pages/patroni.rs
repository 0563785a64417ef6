//! `/patroni`, `/cluster` and `/history`, in the format that Patroni tools expect. Fields whose
//! value is unknown are omitted.

use itertools::Itertools;
use pg_replica_protocol::control::{ClusterEvent, ControlState, HistoryEntry, MemberKind};
use pg_replica_protocol::diagnostic::Audience;
use pg_replica_protocol::ha::Role;
use pg_replica_protocol::ids::{Moment, NodeId, UnixTime};
use pg_replica_protocol::postgres::{Observation, Process, ServerRole};
use serde_json::{Value, json};

use super::probes;
use super::reports::ClusterReports;
use super::status::{is_synchronous, members};
use crate::api::board::Snapshot;

/// The Patroni version whose API this module emulates. Tools use it to determine which fields to
/// expect.
pub(super) const PATRONI_VERSION: [u32; 3] = [4, 1, 0];

/// Describes the local member, for `/patroni` and for probe responses.
pub(super) fn member(
    snapshot: &Snapshot,
    reports: &ClusterReports,
    now: Moment,
    wall_ms: u64,
) -> Value {
    let control = &snapshot.control;
    let observed = snapshot.observed.as_ref().map(|(observed, _)| &**observed);
    let server = observed.and_then(|it| it.server);
    let on = |role| observed.filter(|it| it.role == role);
    let receiver = on(ServerRole::Standby).and_then(|it| it.running_receiver());
    without_nulls(json!({
        "state": state(snapshot).0,
        "role": role(snapshot, now),
        "timeline": observed.and_then(|it| it.history.last()).map(|last| last.timeline.0),
        "database_system_identifier": observed.and_then(|it| Some(it.system_id?.0.to_string())),
        "server_version": server.map(|it| it.version),
        "postmaster_start_time": server.map(|it| UnixTime(it.started_ms).to_string()),
        "pending_restart": flag(observed.is_some_and(|it| !it.details.pending_restart.is_empty())),
        "xlog": observed.map(xlog),
        "replication": on(ServerRole::Primary).map(|it| replication(control, it)),
        "replication_state": receiver.map(|_| "streaming"),
        "quorum_standby": flag(is_synchronous(control, snapshot.node)),
        "dcs_last_seen": dcs_last_seen(snapshot, now, wall_ms),
        "pause": flag(control.settings.paused),
        "cluster_unlocked": flag(control.has_no_primary()),
        "tags": tags(control, snapshot.node),
        "epoch": control.elected.epoch.0,
        "lag": own_lag(snapshot, reports),
        "patroni": {
            "version": PATRONI_VERSION.iter().join("."),
            "scope": snapshot.cluster,
            "name": control.names().of(snapshot.node),
        },
        "pg_replica": { "version": env!("CARGO_PKG_VERSION") },
    }))
}

fn without_nulls(mut object: Value) -> Value {
    if let Value::Object(fields) = &mut object {
        fields.retain(|_, value| !value.is_null());
    }
    object
}

/// Patroni omits flags that are false.
fn flag(is_set: bool) -> Option<bool> {
    is_set.then_some(true)
}

fn replication(control: &ControlState, primary: &Observation) -> Value {
    let names = control.names();
    let standbys = primary.attached_standbys.iter().map(|standby| {
        let synchronous = is_synchronous(control, standby.node);
        json!({
            "application_name": names.of(standby.node),
            "state": "streaming",
            "sync_state": if synchronous { "quorum" } else { "async" },
            "sync_priority": u8::from(synchronous),
            "flushed_location": standby.flush_lsn.0,
        })
    });
    standbys.collect()
}

/// How many bytes of WAL this standby has yet to replay; `None` on a primary.
pub(super) fn own_lag(snapshot: &Snapshot, reports: &ClusterReports) -> Option<u64> {
    let (observed, _) = snapshot.observed.as_ref()?;
    if observed.role == ServerRole::Primary { None } else { reports.lag(observed.replay_lsn) }
}

/// The Unix time, in seconds, of the Raft leader's last response to this node.
pub(super) fn dcs_last_seen(snapshot: &Snapshot, now: Moment, wall_ms: u64) -> Option<u64> {
    let age = now.since(snapshot.leader_answered_at?).as_millis();
    Some(wall_ms.saturating_sub(u64::try_from(age).unwrap_or(u64::MAX)) / 1_000)
}

/// Patroni's name and numeric code for the state of PostgreSQL.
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

/// Returns Patroni's name for this member's role. The member is reported as `primary` only while it
/// is allowed to accept writes.
fn role(snapshot: &Snapshot, now: Moment) -> &'static str {
    match snapshot.role {
        Role::Primary if probes::primary(snapshot, now).is_ok() => "primary",
        // The member is about to be fenced, so writes must not be routed to it.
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
    match observed.role {
        ServerRole::Primary => json!({ "location": flush_lsn }),
        ServerRole::Standby => json!({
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
    let tags = without_nulls(json!({
        "nofailover": flag(member.no_failover || member.tags.no_vote),
        "failover_priority": (member.priority != 1).then_some(member.priority),
        "noloadbalance": flag(member.tags.no_load_balance),
        "nosync": flag(member.tags.no_sync),
    }));
    (tags != json!({})).then_some(tags)
}

/// Lists the data members. Witnesses are omitted because Patroni tools would report them as failed
/// standbys.
pub(super) fn cluster(snapshot: &Snapshot, reports: &ClusterReports, now: Moment) -> Value {
    let control = &snapshot.control;
    let members =
        members(snapshot, reports, now, Audience::Public).into_iter().zip(&control.members);
    let members: Vec<Value> = members
        .filter(|(_, (_, known))| known.kind == MemberKind::Data)
        .map(|(member, (node, _))| {
            let (host, port) = split_address(&member.postgres);
            // Patroni tools expect a timeline for every standby whose lag is known.
            let lag = if member.timeline.is_some() { member.replay_lag_bytes } else { None };
            let role = if member.is_primary {
                "leader"
            } else if is_synchronous(control, *node) {
                "quorum_standby"
            } else {
                "replica"
            };
            let mut body = without_nulls(json!({
                "name": member.member,
                "role": role,
                "state": member.state,
                "host": host,
                "lag": (!member.is_primary).then(|| lag.map_or("unknown".into(), Value::from)),
                "api_url": member.api.as_ref().map(|url| format!("{url}/patroni")),
                "pending_restart": flag(!member.details.pending_restart.is_empty()),
                "tags": tags(control, *node),
            }));
            // These fields are included even if they are null.
            body["port"] = json!(port);
            body["timeline"] = json!(member.timeline);
            body["lsn"] = json!(member.flush_lsn);
            body
        })
        .collect();
    let scheduled = control.scheduled_switchover.map(|scheduled| {
        let names = control.names();
        let from = scheduled.from.map(|node| names.of(node));
        let to = scheduled.to.map(|node| names.of(node));
        without_nulls(json!({ "at": scheduled.at.to_string(), "from": from, "to": to }))
    });
    without_nulls(json!({
        "members": members,
        "scope": snapshot.cluster,
        "pause": flag(control.settings.paused),
        "scheduled_switchover": scheduled,
    }))
}

/// Splits `host:port`; the port is `None` if it is missing or not a number.
fn split_address(address: &str) -> (String, Option<u16>) {
    match address.rsplit_once(':') {
        Some((host, port)) => (host.trim_matches(['[', ']']).to_owned(), port.parse().ok()),
        None => (address.to_owned(), None),
    }
}

/// Lists timeline switches in Patroni's format: timeline, LSN, reason, timestamp and new primary.
/// The timestamp is `null` if the promotion is no longer in the recent history.
pub(super) fn history(control: &ControlState) -> Value {
    let names = control.names();
    let switches = control.timeline_history.windows(2).map(|pair| {
        let old = pair[0];
        let new = pair[1];
        let primary = control.timelines.get(&new.epoch).map(|record| names.of(record.primary));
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
