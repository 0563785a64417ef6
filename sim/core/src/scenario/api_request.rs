//! Converts an operator request in a plan to an HTTP API request, for both simulated and real
//! nodes.

use std::time::Duration;

use pg_replica_node::api::requests::{
    AddMember, ApiRequest, CancelSwitchover, CancelUpgrade, ChangeMember, Configure, DirectRequest,
    Failover, FinalizeRelease, ForceQuorum, GrantRole, MajorUpgrade, Pause, RemoveMember,
    RevokeRole, Switchover,
};
use pg_replica_protocol::control::{AccessRole, MemberChange, Release};
use pg_replica_protocol::ids::{NodeId, UnixTime, millis};
use serde_json::json;

use super::request::ClusterRequest;
use super::target::Target;

fn upgrade(keep: Option<String>, max_pause: Option<Duration>) -> MajorUpgrade {
    let max_pause_seconds = max_pause.map(|it| it.as_secs());
    MajorUpgrade { version: 18, max_pause_seconds, keep, ..MajorUpgrade::default() }
}

impl ClusterRequest {
    /// The HTTP call for this request, once the nemesis has resolved a target such as `standby` to
    /// a member. `began` is the wall clock at the plan's time 0. `host` returns the addresses and
    /// the priority of a new member, which depend on the world.
    #[must_use]
    pub fn to_request(&self, began: UnixTime, host: impl Fn(NodeId) -> AddMember) -> ApiRequest {
        let member = self.target().map(name_of);
        let node = member.clone().unwrap_or_default();
        match self {
            Self::Switchover { .. } => {
                Switchover { candidate: member, ..Switchover::default() }.into()
            }
            Self::ScheduleSwitchover { due, .. } => {
                let scheduled_at = Some(wall_time(began, *due).to_string());
                Switchover { candidate: member, scheduled_at, ..Switchover::default() }.into()
            }
            Self::CancelSwitchover => CancelSwitchover.into(),
            Self::Failover { accept_data_loss, .. } => {
                Failover { candidate: node, accept_data_loss: *accept_data_loss }.into()
            }
            Self::Upgrade { max_pause, .. } => upgrade(member, *max_pause).into(),
            Self::CancelUpgrade => CancelUpgrade.into(),
            Self::FinalizeRelease => FinalizeRelease.into(),
            Self::UseNextLevel => {
                Configure(json!({ "parameters": { Release::NEXT_SETTING: "on" } })).into()
            }
            Self::Pause => Pause(true).into(),
            Self::Resume => Pause(false).into(),
            Self::Add { node, witness } => {
                let host = host(*node);
                let postgres = host.postgres.filter(|_| !witness);
                AddMember { member: node.to_string(), witness: *witness, postgres, ..host }.into()
            }
            Self::Remove { .. } => RemoveMember(node).into(),
            Self::SetMode { mode } => Configure(json!({ "mode": mode })).into(),
            Self::SetLease { lease } => {
                Configure(json!({ "timing": { "lease_ms": millis(*lease) } })).into()
            }
            Self::SetMaxLag { max_lag } => Configure(json!({ "max_lag_bytes": max_lag })).into(),
            Self::SetRepository { repository } => {
                Configure(json!({ "backup": { "repository": repository } })).into()
            }
            Self::SetParameter { parameter, value, .. } => {
                Configure(json!({ "parameters": { parameter: value } })).into()
            }
            Self::Grant { holder } => {
                let (name, role) = (holder.clone(), AccessRole::Operator);
                GrantRole { name, role, token_sha256: None }.into()
            }
            Self::Revoke { holder } => RevokeRole(holder.clone()).into(),
            &Self::Tag { priority, no_failover, no_sync, no_load_balance, .. } => {
                let (priority, no_failover) = (Some(priority), Some(no_failover));
                let same = MemberChange::default();
                let change =
                    MemberChange { priority, no_failover, no_sync, no_load_balance, ..same };
                ChangeMember { member: node, change, force: false }.into()
            }
            Self::SetVote { votes, .. } => {
                let change = MemberChange { no_vote: Some(!votes), ..MemberChange::default() };
                ChangeMember { member: node, change, force: false }.into()
            }
            Self::ForceQuorum { lost } => {
                ForceQuorum { lost: lost.iter().map(ToString::to_string).collect(), dry_run: false }
                    .into()
            }
            Self::Member { request, .. } => {
                DirectRequest { member: node, request: *request }.into()
            }
        }
    }
}

/// The wall clock at a time of the plan. `began` is the wall clock at its time 0.
#[must_use]
pub fn wall_time(began: UnixTime, at: Duration) -> UnixTime {
    UnixTime(began.0.saturating_add(millis(at)))
}

fn name_of(target: Target) -> String {
    if let Target::Node(node) = target { node.to_string() } else { target.to_string() }
}
