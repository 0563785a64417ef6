//! The requests that change a cluster, as clients send them, and what their responses mean.
//!
//! The command line, the demo, the simulator and `chaos` send these, and the node decodes them
//! (`changes`). Members are named by text, such as `n2`, because the node checks the names.

use axum::http::{Method, StatusCode};
use pg_replica_protocol::control::{AccessRole, Member, MemberChange, MemberKind, MemberTags};
use pg_replica_protocol::ha::MemberRequest;
use pg_replica_protocol::ids::{CommandId, StoreId};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Map, Value, json};

use super::cluster_client::RequestEnd;
use super::response::ErrorCode;

/// With this header, an admin gets a response without private text, which is safe to log.
pub const REDACT_HEADER: &str = "pg-replica-redact";

/// A request that is ready to be sent. Each struct of this module converts into one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApiRequest {
    /// The method.
    pub method: Method,
    /// The path.
    pub path: String,
    /// Whether it may be sent again if its outcome is unknown. A request may: the cluster executes
    /// each ID once. A [`DirectRequest`] is executed every time that it arrives.
    pub may_repeat: bool,
    fields: Map<String, Value>,
}

/// Makes a standby the primary without losing data, now or at a set time.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Switchover {
    /// The request is refused unless this member is the primary. `None`: whichever member is.
    pub leader: Option<String>,
    /// The new primary. `None`: the standby with the most WAL.
    #[serde(alias = "to")]
    pub candidate: Option<String>,
    /// A time with its time zone. `None`: now.
    pub scheduled_at: Option<String>,
    /// Switch over even if that ends a base backup.
    pub interrupt_backups: bool,
    /// Switch over even if the new primary has no copy of a replication slot.
    pub lose_slots: bool,
    /// `Some(false)`: the node responds as soon as the cluster has accepted the request.
    pub wait: Option<bool>,
}

/// Cancels the scheduled switchover.
#[derive(Clone, Copy, Debug)]
pub struct CancelSwitchover;

/// Changes to another major version of PostgreSQL.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct MajorUpgrade {
    /// The new major version.
    pub version: u32,
    /// Only check it.
    pub check: bool,
    /// After so many seconds without a primary, the old version serves again. `None`: 25.
    pub max_pause_seconds: Option<u64>,
    /// The standby that keeps its old data directory.
    pub keep: Option<String>,
    /// Upgrade even if that loses replication slots.
    pub lose_slots: bool,
    /// The user's own `archive_command` for the new version.
    pub archive_command: Option<String>,
    /// Whether `pg_upgrade` may run functions of ordinary roles as a superuser.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub trust_functions: bool,
}

/// Ends the upgrade in progress, and keeps the old version.
#[derive(Clone, Copy, Debug)]
pub struct CancelUpgrade;

/// Finishes an update of pg_replica.
#[derive(Clone, Copy, Debug)]
pub struct FinalizeRelease;

/// Replaces the primary, although it may be alive.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Failover {
    /// The new primary.
    #[serde(alias = "to")]
    pub candidate: String,
    /// Elect it even if it lacks acknowledged commits.
    pub accept_data_loss: bool,
}

/// Lets the remaining members go on without a majority that is lost.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ForceQuorum {
    /// The members that are gone for good.
    pub lost: Vec<String>,
    /// Change nothing, and say what would be kept.
    pub dry_run: bool,
}

/// Switches automatic failover off (`true`) or on again.
#[derive(Clone, Copy, Debug)]
pub struct Pause(pub bool);

/// Changes settings. The JSON object has the keys of `GET /config` that are to change.
#[derive(Clone, Debug)]
pub struct Configure(pub Value);

/// Makes the settings equal to this JSON object. The settings that it lacks get their defaults.
#[derive(Clone, Debug)]
pub struct ApplySettings(pub Value);

/// Adds a member whose node is already running.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AddMember {
    /// Its number, such as `n4`.
    pub member: String,
    /// Its name. `None`: the host name in its address.
    pub name: Option<String>,
    /// The address of its node.
    pub address: String,
    /// The address of its PostgreSQL. `None` for a witness.
    pub postgres: Option<String>,
    /// It votes and stores no data.
    #[serde(default)]
    pub witness: bool,
    /// `None`: the default priority.
    pub priority: Option<u32>,
    /// It must not become primary.
    #[serde(default)]
    pub no_failover: bool,
    /// It does not vote.
    #[serde(default)]
    pub no_vote: bool,
}

impl AddMember {
    /// The new member, whose node has this store ID.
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
    /// Its name, which becomes a part of the path.
    #[serde(skip)]
    pub member: String,
    /// What changes.
    #[serde(flatten)]
    pub change: MemberChange,
    /// Change the address even if the member's node does not respond there.
    pub force: bool,
}

/// Removes the member with this name, which becomes a part of the path.
#[derive(Clone, Debug)]
pub struct RemoveMember(pub String);

/// Gives a role to a certificate's name, to a token, or to `anonymous`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GrantRole {
    /// The name.
    pub name: String,
    /// The role.
    #[serde(deserialize_with = "grantable_role")]
    pub role: AccessRole,
    /// The hash of the token; `None` for a certificate.
    pub token_sha256: Option<String>,
}

/// Any role but `none`.
fn grantable_role<'de, D: Deserializer<'de>>(field: D) -> Result<AccessRole, D::Error> {
    String::deserialize(field)?.parse().map_err(serde::de::Error::custom)
}

/// Takes the role away from this name, which becomes a part of the path.
#[derive(Clone, Debug)]
pub struct RevokeRole(pub String);

/// Asks one member to restart PostgreSQL, for example. This does not go through Raft.
#[derive(Clone, Debug)]
pub struct DirectRequest {
    /// The member's name.
    pub member: String,
    /// What it is to do.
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

    /// The body. Every repetition of a request must have the same `id`.
    #[must_use]
    pub fn body(&self, id: CommandId) -> Vec<u8> {
        let mut fields = self.fields.clone();
        fields.insert("id".into(), id.0.into());
        Value::Object(fields).to_string().into_bytes()
    }
}

/// How a request ended, according to the status and the body of its response.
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
        // By the status, because a proxy that gives up waiting sends no code.
        _ if status == StatusCode::GATEWAY_TIMEOUT => RequestEnd::Unknown(why),
        _ => RequestEnd::Refused(why.into()),
    }
}

/// The path of a [`DirectRequest`].
pub(super) fn path_of(request: MemberRequest) -> &'static str {
    match request {
        MemberRequest::Restart => "/restart",
        MemberRequest::Reload => "/reload",
        MemberRequest::Reinitialise => "/reinitialize",
        MemberRequest::Purge => "/purge",
        MemberRequest::Backup => "/backups",
        MemberRequest::FullBackup => "/backups/full",
    }
}
