//! Authorization: which callers may make which requests.
//!
//! A [`Credential`] is a caller's authenticated identity. [`ControlState::role_of`] maps it to a
//! role, and [`ClusterRequest::needs`] gives the role that a request requires. The node that
//! receives a request checks that the caller has the required role. `apply` repeats the check in
//! case the grants have changed in the meantime.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use derive_more::Display;
use serde::{Deserialize, Serialize};

use crate::certificate_names::{admin_name, parse_member_name};

use super::command::{ClusterRequest, MemberRequest};
use super::refusal::{Refusal, refuse};
use super::state::{ControlState, RequestOutcome};

/// The grant name that applies to callers without credentials.
pub const ANONYMOUS: &str = "anonymous";

/// The control state is copied on every change, so the number of grants is limited.
const GRANTS_MAX: usize = 500;
/// Maximum length of a DNS name.
const NAME_BYTES_MAX: usize = 253;

/// What a caller may do. Each role includes the privileges of the roles listed above it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Display, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[display(rename_all = "lowercase")]
pub enum AccessRole {
    /// May only call the health checks.
    None,
    /// May read the status pages and metrics, but not parameter values.
    Viewer,
    /// May switch over, fail over without data loss, pause and restart.
    Operator,
    /// May change members, settings and access, accept data loss, and delete data.
    Admin,
}

/// The error returned when a string is not the name of a grantable role.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown role {0:?}; expected viewer, operator or admin")]
pub struct ParseRoleError(String);

impl FromStr for AccessRole {
    type Err = ParseRoleError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let all = [Self::Viewer, Self::Operator, Self::Admin];
        let role = all.into_iter().find(|role| role.to_string() == text);
        role.ok_or_else(|| ParseRoleError(text.to_owned()))
    }
}

/// The caller's role is not sufficient for the operation.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this operation requires the {needed} role, but {credential} has role \"{actual}\"")]
pub struct InsufficientRole {
    needed: AccessRole,
    actual: AccessRole,
    credential: Credential,
}

/// A role granted to a certificate name or token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// What the grantee may do.
    pub role: AccessRole,
    /// The token's SHA-256 hash in hexadecimal; `None` if the grant is for a certificate.
    pub token_hash: Option<String>,
}

/// How a caller has authenticated.
#[derive(Clone, Debug, PartialEq, Eq, Display, Serialize, Deserialize)]
pub enum Credential {
    /// An anonymous caller.
    #[display("a caller without credentials")]
    None,
    /// A certificate with this name, signed by a trusted CA.
    #[display("certificate {_0:?}")]
    Certificate(String),
    /// An API token, identified by the name of its grant.
    #[display("token {_0:?}")]
    Token(String),
    /// The token configured locally on the node that received the request.
    #[display("the token in api.token_file")]
    TokenOfHost,
    /// A database role that called one of the SQL functions. PostgreSQL has already checked that
    /// the role may execute the function.
    #[display("database role {_0:?}")]
    DatabaseRole(String),
    /// A node acting on its own behalf. The string gives the reason for the request.
    Node(String),
}

/// The originator of a request, as determined by the node that received it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Author {
    /// The caller's authenticated identity.
    pub credential: Credential,
    /// The caller's IP address, if the request came over the network.
    pub address: Option<String>,
    /// The unverified user name sent by the client, such as `alice@host`.
    pub claim: Option<String>,
}

impl From<Credential> for Author {
    fn from(credential: Credential) -> Self {
        Self { credential, address: None, claim: None }
    }
}

impl fmt::Display for Author {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.credential)?;
        self.address.iter().try_for_each(|address| write!(f, " at {address}"))?;
        self.claim.iter().try_for_each(|claim| write!(f, " (claims to be {claim:?})"))
    }
}

impl MemberRequest {
    /// The minimum role required for this request.
    #[must_use]
    pub fn needs(self) -> AccessRole {
        match self {
            Self::Restart | Self::Reload | Self::Backup | Self::FullBackup => AccessRole::Operator,
            Self::Reinitialize | Self::Purge => AccessRole::Admin,
        }
    }
}

impl ClusterRequest {
    /// The minimum role required for this request.
    #[must_use]
    pub fn needs(&self) -> AccessRole {
        match self {
            Self::Switchover { .. }
            | Self::ScheduleSwitchover { .. }
            | Self::CancelSwitchover { .. }
            | Self::BeginScheduledSwitchover { .. }
            | Self::Failover { accept_data_loss: false, .. }
            | Self::CancelUpgrade
            | Self::Pause
            | Self::Resume => AccessRole::Operator,
            Self::Failover { accept_data_loss: true, .. }
            | Self::Configure(_)
            | Self::Upgrade(_)
            | Self::FinalizeRelease
            | Self::AddMember { .. }
            | Self::RemoveMember { .. }
            | Self::ChangeMember { .. }
            | Self::RecordStanza { .. }
            | Self::Grant { .. }
            | Self::Revoke { .. } => AccessRole::Admin,
            // The action has already happened, so record it even if the caller's role has since
            // been revoked.
            Self::RecordMemberRequest { .. } => AccessRole::None,
        }
    }
}

impl ControlState {
    /// The effective role of a caller with this credential.
    ///
    /// Data members are always admins, because they already hold the database and can become the
    /// primary. This also means that admin access is still possible after all grants have been
    /// revoked. Witnesses are only viewers.
    #[must_use]
    pub fn role_of(&self, credential: &Credential) -> AccessRole {
        let granted = |name: &str, is_token: bool| {
            let grant = self.grants.get(name).filter(|it| it.token_hash.is_some() == is_token);
            grant.map_or(AccessRole::None, |grant| grant.role)
        };
        let own = match credential {
            // Operators need to see the status of a node that has not joined a cluster yet. The API
            // exposes nothing else in that state.
            _ if self.cluster.is_empty() => AccessRole::Viewer,
            Credential::None => AccessRole::None,
            Credential::Certificate(name) => match parse_member_name(name) {
                Some((_, cluster)) if cluster != self.cluster => AccessRole::None,
                Some((node, _)) if self.keeps_data(node) => AccessRole::Admin,
                Some((node, _)) if self.members.contains_key(&node) => AccessRole::Viewer,
                Some(_) | None => granted(name, false),
            },
            Credential::Token(name) => granted(name, true),
            Credential::TokenOfHost | Credential::DatabaseRole(_) | Credential::Node(_) => {
                AccessRole::Admin
            }
        };
        own.max(granted(ANONYMOUS, false))
    }

    /// Fails unless the caller has at least the `needed` role.
    pub fn require(
        &self,
        needed: AccessRole,
        credential: &Credential,
    ) -> Result<(), InsufficientRole> {
        let actual = self.role_of(credential);
        if actual >= needed {
            return Ok(());
        }
        Err(InsufficientRole { needed, actual, credential: credential.clone() })
    }

    /// Sets up the initial grants. Anonymous callers are viewers by default, because monitoring
    /// tools written for Patroni expect unauthenticated read access.
    pub(super) fn grant_first_roles(&mut self, restored: Option<BTreeMap<String, Grant>>) {
        let grant = |role| Grant { role, token_hash: None };
        let defaults = BTreeMap::from([
            (ANONYMOUS.to_owned(), grant(AccessRole::Viewer)),
            (admin_name(&self.cluster), grant(AccessRole::Admin)),
        ]);
        self.grants = restored.unwrap_or(defaults);
    }

    pub(super) fn grant(&mut self, name: &str, grant: &Grant) -> Result<RequestOutcome, Refusal> {
        let is_plain = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'.' | b'-' | b'_');
        if !(1..=NAME_BYTES_MAX).contains(&name.len()) || !name.bytes().all(is_plain) {
            return refuse(
                "the name may contain only lowercase letters, digits, dots, hyphens and \
                 underscores",
            );
        }
        if parse_member_name(name).is_some() {
            return refuse(format!(
                "cannot grant a role to {name:?}, because members get their roles automatically"
            ));
        }
        if name == ANONYMOUS && *grant != (Grant { role: AccessRole::Viewer, token_hash: None }) {
            return refuse(format!(
                "{ANONYMOUS:?} can only be granted the viewer role, and cannot have a token"
            ));
        }
        if let Some(hash) = &grant.token_hash {
            if hash.len() != 64 || !hash.bytes().all(|it| matches!(it, b'a'..=b'f' | b'0'..=b'9')) {
                return refuse("the token hash must be a SHA-256 digest of 64 hexadecimal digits");
            }
            if let Some(other) = self.token_named_by(hash).filter(|other| *other != name) {
                return refuse(format!("this token is already registered as {other:?}"));
            }
        }
        if self.grants.len() >= GRANTS_MAX && !self.grants.contains_key(name) {
            return refuse(format!(
                "a cluster can have at most {GRANTS_MAX} grants; revoke one first"
            ));
        }
        self.grants.insert(name.to_owned(), grant.clone());
        Ok(RequestOutcome::Done(format!("granted the {} role to {name:?}", grant.role)))
    }

    pub(super) fn revoke(&mut self, name: &str) -> Result<RequestOutcome, Refusal> {
        match self.grants.remove(name) {
            Some(grant) => {
                Ok(RequestOutcome::Done(format!("revoked the {} role from {name:?}", grant.role)))
            }
            None => refuse("no role has been granted to this name; see `pg_replica access list`"),
        }
    }

    /// The name of the token with this hash.
    #[must_use]
    pub fn token_named_by(&self, hash: &str) -> Option<&str> {
        let mut grants = self.grants.iter();
        grants.find(|(_, it)| it.token_hash.as_deref() == Some(hash)).map(|(name, _)| &**name)
    }
}
