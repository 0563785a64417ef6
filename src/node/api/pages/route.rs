//! `GET /route`: tells routers where to send client sessions (`docs/applications/router.md`).
//!
//! Routers poll many times a second during a failover, so the response is built from local state
//! only. The exception is `?apis`, which may query the Raft leader. Routers send that parameter
//! only every few seconds.

use std::collections::BTreeMap;

use axum::extract::State;
use axum::http::{StatusCode, Uri};
use axum::response::Response;
use pg_replica_protocol::control::{ControlState, MemberKind};
use pg_replica_protocol::ids::{ClusterId, Epoch, Lsn, Moment, NodeId};
use serde::{Deserialize, Serialize};

use super::probes::{self, Probe, ProbeFilter};
use super::reports::ClusterReports;
use crate::api::Shared;
use crate::api::board::Snapshot;
use crate::api::response::json_response;

/// One member's view of where client sessions should be routed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoutePage {
    /// The ID of the responding member.
    pub member: NodeId,
    /// The cluster's name; empty before bootstrap.
    pub cluster: String,
    /// Distinguishes this cluster from others with the same name.
    pub cluster_id: ClusterId,
    /// The control state version, which lets a router determine which of two responses is newer.
    pub version: u64,
    /// The epoch of the last election.
    pub epoch: Epoch,
    /// The elected primary; `None` once the epoch has ended.
    pub primary: Option<NodeId>,
    /// The epoch of the most recent election in which acknowledged commits may have been lost.
    pub last_lossy_epoch: Epoch,
    /// The last epoch that ended because PostgreSQL crashed.
    pub last_crashed_epoch: Epoch,
    /// The maximum pause allowed for the upgrade in progress, or zero if there is no upgrade.
    pub pause_seconds: u64,
    /// The setting from which routers derive their own timeouts.
    #[serde(default)]
    pub failover_timeout_ms: u64,
    /// Each data member's PostgreSQL address.
    pub postgres: BTreeMap<NodeId, String>,
    /// Whether the responding member is accepting client connections, either as the primary or as a
    /// standby.
    pub is_open: bool,
    /// The responding member's flush LSN; `None` unless it is a primary that is accepting clients.
    pub flush_lsn: Option<Lsn>,
    /// The responding member's replay LSN; `None` unless it is a standby.
    pub replay_lsn: Option<Lsn>,
    /// Each data member's HTTP API address, where known. Empty unless the request includes `?apis`.
    pub apis: BTreeMap<NodeId, String>,
}

impl RoutePage {
    /// Fills in the fields that depend only on the control state.
    #[must_use]
    pub fn of(node: NodeId, control: &ControlState) -> Self {
        let with_data = control.members.iter().filter(|(_, it)| it.kind == MemberKind::Data);
        Self {
            member: node,
            cluster: control.cluster.clone(),
            cluster_id: control.id,
            version: control.version,
            epoch: control.elected.epoch,
            primary: control.elected.primary,
            last_lossy_epoch: control.last_lossy_epoch,
            last_crashed_epoch: control.last_crashed_epoch,
            pause_seconds: control
                .upgrade
                .as_ref()
                .map_or(0, |upgrade| upgrade.plan.max_pause_seconds),
            failover_timeout_ms: control.settings.timing.failover_timeout_ms,
            postgres: with_data.map(|(node, member)| (*node, member.postgres.clone())).collect(),
            ..Self::default()
        }
    }
}

pub(in crate::api) async fn page(State(api): State<Shared>, uri: Uri) -> Response {
    let with_apis = uri.query() == Some("apis");
    let reports = if with_apis { api.reports().await } else { ClusterReports::default() };
    json_response(StatusCode::OK, &route(&api.board.snapshot(), &reports, api.backend.now()))
}

fn route(snapshot: &Snapshot, reports: &ClusterReports, now: Moment) -> RoutePage {
    let control = &snapshot.control;
    let is_primary = control.elected.primary == Some(snapshot.node);
    // Keep routing sessions to a primary whose disk is full. Clients can still run read-only
    // queries, and can drop tables to free up space.
    let probed = if is_primary {
        probes::primary(snapshot, now)
    } else {
        Probe::Replica.evaluate(&ProbeFilter::default(), snapshot, reports, now)
    };
    let is_open = probed.is_ok();
    let observed = snapshot.observed.as_ref().map(|(observed, _)| observed);
    let api_of = |node| Some((node, reports.latest.get(&node)?.0.api.clone()?));
    RoutePage {
        apis: control.data_members().filter_map(api_of).collect(),
        is_open,
        flush_lsn: if is_primary && is_open { observed.and_then(|it| it.flush_lsn) } else { None },
        replay_lsn: if !is_primary { observed.and_then(|it| it.replay_lsn) } else { None },
        ..RoutePage::of(snapshot.node, control)
    }
}
