//! `GET /config/hba`: the client authentication rules in effect on this member.
//!
//! Only admins may read the rules, because options such as `ldapbindpasswd` contain passwords.

use axum::extract::State;
use axum::http::StatusCode;
use serde::{Deserialize, Serialize};

use crate::api::Shared;
use crate::api::response::{ApiError, ApiResult, ErrorCode, json_response};

/// One member's client authentication rules.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct HbaPage {
    /// The member's name.
    pub member: String,
    /// The rules, in the order in which PostgreSQL tries them.
    pub rules: Vec<HbaRule>,
}

/// A line of `pg_hba.conf`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct HbaRule {
    /// The text of the line.
    pub rule: String,
    /// Where the rule is defined. This is `None` if the rule has been removed from the
    /// configuration but is still in effect.
    pub source: Option<String>,
}

pub(in crate::api) async fn page(State(api): State<Shared>) -> ApiResult {
    let rules = api.backend.hba_rules().await;
    let rules = rules.map_err(|why| ApiError::new(ErrorCode::Unavailable, why))?;
    let member = api.control().names().of(api.board.snapshot().node);
    Ok(json_response(StatusCode::OK, &HbaPage { member, rules }))
}
