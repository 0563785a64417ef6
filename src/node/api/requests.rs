//! The client side of the API. This module defines the request types and interprets the responses.
//!
//! The CLI, the demo, the simulator and `chaos` serialize these types, and the `changes` module
//! decodes them. Members are given as strings, such as `db2` or `n2`, which the receiving node
//! resolves.

use axum::http::{Method, StatusCode};
use pg_replica_protocol::control::{AccessRole, Member, MemberChange, MemberKind, MemberTags};
use pg_replica_protocol::ha::MemberRequest;
use pg_replica_protocol::ids::{CommandId, StoreId};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Map, Value, json};

use super::cluster_client::RequestEnd;
use super::response::ErrorCode;

/// Request header that lets an admin ask for a redacted response, which is safe to log.
pub const REDACT_HEADER: &str = "pg-replica-redact";

/// An HTTP request that is ready to send. Every request type in this module can be converted to
/// this type.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApiRequest {
    /// The endpoint's HTTP method.
    pub method: Method,
    /// The URL path, including any member or grant name.
    pub path: String,
    /// Whether the request is safe to retry when its outcome is unknown. Most requests are, because
    /// the cluster executes each ID only once. The exception is a [`DirectRequest`], which is
    /// executed every time it is received.
    pub may_repeat: bool,
    fields: Map<String, Value>,
}

/// Promotes a standby without data loss, either immediately or at a scheduled time.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Switchover {
    /// If set, the request is refused unless this member is the current primary.
    pub leader: Option<String>,
    /// The new primary. Defaults to the standby with the most WAL.
    #[serde(alias = "to")]
    pub candidate: Option<String>,
    /// When to switch over, as a timestamp with time zone. If omitted, the switchover starts
    /// immediately.
    pub scheduled_at: Option<String>,
    /// Switch over even if doing so interrupts a base backup.
    pub interrupt_backups: bool,
    /// Switch over even if a replication slot has not been copied to the new primary.
    pub lose_slots: bool,
    /// If false, the node responds as soon as the cluster has accepted the request.
    pub wait: Option<bool>,
}

/// Cancels the scheduled switchover.
#[derive(Clone, Copy, Debug)]
pub struct CancelSwitchover;

/// Upgrades the cluster to a new PostgreSQL major version.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct MajorUpgrade {
    /// The new major version.
    pub version: u32,
    /// Run the checks without upgrading.
    pub check: bool,
    /// Roll back to the old version if the cluster has no primary for this many seconds. Defaults
    /// to 25.
    pub max_pause_seconds: Option<u64>,
    /// The standby that keeps its old data directory.
    pub keep: Option<String>,
    /// Upgrade even if replication slots would be lost.
    pub lose_slots: bool,
    /// A custom `archive_command` to use with the new version.
    pub archive_command: Option<String>,
    /// Trust functions owned by ordinary roles. `pg_upgrade` may run these functions with superuser
    /// privileges.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub trust_functions: bool,
    /// Upgrade even if text search indexes will have to be rebuilt afterward.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reindex_later: bool,
}

/// Cancels the upgrade in progress and stays on the old version.
#[derive(Clone, Copy, Debug)]
pub struct CancelUpgrade;

/// Finalizes a new pg_replica release once all members are running it.
#[derive(Clone, Copy, Debug)]
pub struct FinalizeRelease;

/// Replaces the primary, even if it is still running.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Failover {
    /// The new primary.
    #[serde(alias = "to")]
    pub candidate: String,
    /// Elect the candidate even if it is missing acknowledged commits.
    pub accept_data_loss: bool,
}

/// Lets the surviving members continue after a majority has been permanently lost.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ForceQuorum {
    /// The members that are permanently lost.
    pub lost: Vec<String>,
    /// Report which data would survive, without changing anything.
    pub dry_run: bool,
}

/// Pauses (`true`) or resumes (`false`) automatic failover.
#[derive(Clone, Copy, Debug)]
pub struct Pause(pub bool);

/// Applies this JSON object as a patch to the settings. It uses the same keys as `GET /config`.
#[derive(Clone, Debug)]
pub struct Configure(pub Value);

/// Replaces all settings with this JSON object. Omitted settings are reset to their defaults.
#[derive(Clone, Debug)]
pub struct ApplySettings(pub Value);

/// Adds a member whose node is already running.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AddMember {
    /// The new member's ID, such as `n4`.
    pub member: String,
    /// The member's name. Defaults to the host name in `address`.
    pub name: Option<String>,
    /// The address at which other members connect to the new node.
    pub address: String,
    /// The member's PostgreSQL address; `None` for a witness.
    pub postgres: Option<String>,
    /// Add a witness, which votes but stores no data.
    #[serde(default)]
    pub witness: bool,
    /// The failover priority. Defaults to [`Member::DEFAULT_PRIORITY`].
    pub priority: Option<u32>,
    /// Never promote this member.
    #[serde(default)]
    pub no_failover: bool,
    /// Exclude this member from Raft voting.
    #[serde(default)]
    pub no_vote: bool,
}

impl AddMember {
    /// Builds the control state entry, given the store ID that the new node reported.
    #[must_use]
    pub fn member(self, store_id: StoreId) -> Member {
        Member {
            name: self.name,
            kind: if self.witness { MemberKind::Witness } else { MemberKind::Data },
            address: self.address,
            postgres: self.postgres.unwrap_or_default(),
            store_id,
            priority: self.priority.unwrap_or(Member::DEFAULT_PRIORITY),
            no_failover: self.no_failover,
            tags: MemberTags { no_vote: self.no_vote, ..MemberTags::default() },
            zone: None,
        }
    }
}

/// Changes a member's tags or addresses.
#[derive(Clone, Debug, Serialize)]
pub struct ChangeMember {
    /// The member's current name, which is sent in the URL path.
    #[serde(skip)]
    pub member: String,
    /// The attributes to update.
    #[serde(flatten)]
    pub change: MemberChange,
    /// Change the address even if the member is not responding at the new address.
    pub force: bool,
}

/// Removes the named member from the cluster.
#[derive(Clone, Debug)]
pub struct RemoveMember(pub String);

/// Grants a role to a certificate name, a token or `anonymous`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GrantRole {
    /// The certificate name, a label for the token, or `anonymous`.
    pub name: String,
    /// The role to grant, which cannot be `none`.
    #[serde(deserialize_with = "grantable_role")]
    pub role: AccessRole,
    /// The hash of the token; `None` for a certificate.
    pub token_sha256: Option<String>,
}

/// Accepts any role except `none`.
fn grantable_role<'de, D: Deserializer<'de>>(field: D) -> Result<AccessRole, D::Error> {
    String::deserialize(field)?.parse().map_err(serde::de::Error::custom)
}

/// Revokes the grant with this name.
#[derive(Clone, Debug)]
pub struct RevokeRole(pub String);

/// A request to a single member, such as restarting PostgreSQL. It bypasses Raft.
#[derive(Clone, Debug)]
pub struct DirectRequest {
    /// The name of the target member.
    pub member: String,
    /// The operation to perform.
    pub request: MemberRequest,
}

impl From<Switchover> for ApiRequest {
    fn from(request: Switchover) -> Self {
        Self::new(Method::POST, "/switchover", json!(request))
    }
}

impl From<CancelSwitchover> for ApiRequest {
    fn from(_: CancelSwitchover) -> Self {
        Self::new(Method::DELETE, "/switchover", Value::Null)
    }
}

impl From<MajorUpgrade> for ApiRequest {
    fn from(request: MajorUpgrade) -> Self {
        Self::new(Method::POST, "/upgrade", json!(request))
    }
}

impl From<CancelUpgrade> for ApiRequest {
    fn from(_: CancelUpgrade) -> Self {
        Self::new(Method::DELETE, "/upgrade", Value::Null)
    }
}

impl From<FinalizeRelease> for ApiRequest {
    fn from(_: FinalizeRelease) -> Self {
        Self::new(Method::POST, "/release/finalize", Value::Null)
    }
}

impl From<Failover> for ApiRequest {
    fn from(request: Failover) -> Self {
        Self::new(Method::POST, "/failover", json!(request))
    }
}

impl From<ForceQuorum> for ApiRequest {
    fn from(request: ForceQuorum) -> Self {
        Self::new(Method::POST, "/force-quorum", json!(request))
    }
}

impl From<Pause> for ApiRequest {
    fn from(Pause(pause): Pause) -> Self {
        Configure(json!({ "pause": pause })).into()
    }
}

impl From<Configure> for ApiRequest {
    fn from(Configure(patch): Configure) -> Self {
        Self::new(Method::PATCH, "/config", patch)
    }
}

impl From<ApplySettings> for ApiRequest {
    fn from(ApplySettings(settings): ApplySettings) -> Self {
        Self::new(Method::PUT, "/config", settings)
    }
}

impl From<AddMember> for ApiRequest {
    fn from(request: AddMember) -> Self {
        Self::new(Method::POST, "/members", json!(request))
    }
}

impl From<ChangeMember> for ApiRequest {
    fn from(request: ChangeMember) -> Self {
        Self::new(Method::PATCH, &format!("/members/{}", request.member), json!(request))
    }
}

impl From<RemoveMember> for ApiRequest {
    fn from(RemoveMember(member): RemoveMember) -> Self {
        Self::new(Method::DELETE, &format!("/members/{member}"), Value::Null)
    }
}

impl From<GrantRole> for ApiRequest {
    fn from(request: GrantRole) -> Self {
        Self::new(Method::POST, "/access", json!(request))
    }
}

impl From<RevokeRole> for ApiRequest {
    fn from(RevokeRole(name): RevokeRole) -> Self {
        Self::new(Method::DELETE, &format!("/access/{name}"), Value::Null)
    }
}

impl From<DirectRequest> for ApiRequest {
    fn from(DirectRequest { member, request }: DirectRequest) -> Self {
        let fields = json!({ "member": member });
        Self { may_repeat: false, ..Self::new(Method::POST, path_of(request), fields) }
    }
}

impl ApiRequest {
    fn new(method: Method, path: &str, fields: Value) -> Self {
        let fields = if let Value::Object(fields) = fields { fields } else { Map::new() };
        Self { method, path: path.to_owned(), may_repeat: true, fields }
    }

    /// Serializes the JSON body. Every retry of a request must use the same `id`.
    #[must_use]
    pub fn body(&self, id: CommandId) -> Vec<u8> {
        let mut fields = self.fields.clone();
        fields.insert("id".into(), id.0.into());
        Value::Object(fields).to_string().into_bytes()
    }
}

/// Determines a request's outcome from the response status and body.
#[must_use]
pub fn request_end(status: u16, body: &[u8]) -> RequestEnd {
    let body: Value = serde_json::from_slice(body).unwrap_or_default();
    if status == StatusCode::OK || status == StatusCode::ACCEPTED {
        return match body["outcome"].as_str() {
            Some("in progress") => RequestEnd::InProgress,
            _ => RequestEnd::Done(body["message"].as_str().unwrap_or_default().to_owned()),
        };
    }
    let why = body["error"].as_str().map_or_else(
        || {
            format!(
                "received HTTP status {status} without an error message; check that the address \
             belongs to the pg_replica API"
            )
        },
        str::to_owned,
    );
    match serde_json::from_value(body["code"].clone()) {
        Ok(ErrorCode::NoRaftLeader | ErrorCode::MemberUnreachable) => RequestEnd::NotAccepted(why),
        // Check the HTTP status, because a proxy that times out does not send our error code.
        _ if status == StatusCode::GATEWAY_TIMEOUT => RequestEnd::Unknown(why),
        _ => RequestEnd::Refused(why.into()),
    }
}

/// Whether a refusal comes from the cluster, which remembers it as the outcome of the request's ID.
/// Otherwise, it comes from the receiving member's own checks, and says nothing about other
/// attempts with that ID.
#[must_use]
pub fn is_final_refusal(body: &[u8]) -> bool {
    serde_json::from_slice::<Value>(body).is_ok_and(|body| body["id"].is_u64())
}

/// The path of a [`DirectRequest`].
pub(super) fn path_of(request: MemberRequest) -> &'static str {
    match request {
        MemberRequest::Restart => "/restart",
        MemberRequest::Reload => "/reload",
        MemberRequest::Reinitialize => "/reinitialize",
        MemberRequest::Purge => "/purge",
        MemberRequest::Backup => "/backups",
        MemberRequest::FullBackup => "/backups/full",
    }
}
