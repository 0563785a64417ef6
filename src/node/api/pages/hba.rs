//! `GET /config/hba`: the client access rules in force on this member.
//!
//! Only admins may read them, because an option such as `ldapbindpasswd` contains a password.

use axum::extract::State;
use axum::http::StatusCode;
use serde::{Deserialize, Serialize};

use crate::api::Shared;
use crate::api::response::{ApiError, ApiResult, ErrorCode, json_response};

/// The client access rules of one member.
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
    /// Where to change it; `None` if it has been removed there, but is still in force.
    pub source: Option<String>,
}

pub(in crate::api) async fn page(State(api): State<Shared>) -> ApiResult {
    let rules = api.backend.hba_rules().await;
    let rules = rules.map_err(|why| ApiError::new(ErrorCode::Unavailable, why))?;
    let member = api.control().names().of(api.board.snapshot().node);
    Ok(json_response(StatusCode::OK, &HbaPage { member, rules }))
}
