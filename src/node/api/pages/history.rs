//! `/events` and `/audit`, which serve the cluster's history from the event log in PostgreSQL.

use std::time::Duration;

use axum::Extension;
use axum::extract::State;
use axum::http::{StatusCode, Uri};
use axum::response::Response;
use pg_replica_protocol::control::{ControlState, MemberNames};
use pg_replica_protocol::diagnostic;
use pg_replica_protocol::diagnostic::{Audience, Diagnostic};
use pg_replica_protocol::ids::Moment;
use serde_json::{Value, json};
use tokio::sync::{Mutex, Semaphore};

use crate::api::Shared;
use crate::api::cluster_client::Backend;
use crate::api::response::{ApiError, ErrorCode, json_response};

/// Default number of events, outages and requests to return.
const LIMIT: u32 = 100;
const LIMIT_MAX: u32 = 10_000;

/// How long a query result is cached.
const MAX_AGE: Duration = Duration::from_secs(1);

/// Maximum number of requests waiting for PostgreSQL. Each one holds an HTTP connection, and enough
/// connections must remain available for probes.
const WAITING_MAX: usize = 16;

/// Caches the latest result and allows only one query at a time. By default anyone can read the
/// history, and each query takes one of the few PostgreSQL connections reserved for the node.
#[derive(Debug)]
pub(in crate::api) struct HistoryCache {
    last: Mutex<Option<CachedHistory>>,
    waiting: Semaphore,
}

impl Default for HistoryCache {
    fn default() -> Self {
        Self { last: Mutex::default(), waiting: Semaphore::new(WAITING_MAX) }
    }
}

#[derive(Debug)]
struct CachedHistory {
    limit: u32,
    asked_at: Moment,
    history: Result<Value, Diagnostic>,
}

impl HistoryCache {
    async fn get(&self, backend: &dyn Backend, limit: u32) -> Result<Value, Diagnostic> {
        let busy =
            |_| diagnostic!("{} history requests are already queued; try again later", WAITING_MAX);
        let _place = self.waiting.try_acquire().map_err(busy)?;
        let mut cached = self.last.lock().await;
        if let Some(last) = &*cached
            && last.limit == limit
            && backend.now().since(last.asked_at) < MAX_AGE
        {
            return last.history.clone();
        }
        let history = backend.history(limit).await;
        let asked_at = backend.now();
        *cached = Some(CachedHistory { limit, asked_at, history: history.clone() });
        history
    }
}

/// `GET /events`: the cluster's events, oldest first. If the event log is unavailable, this falls
/// back to the recent events in the control state.
pub(in crate::api) async fn events(
    State(api): State<Shared>,
    uri: Uri,
) -> Result<Response, ApiError> {
    let mut events = match api.history_cache.get(&*api.backend, limit(&uri)?).await {
        Ok(mut history) => history["events"].take(),
        Err(_) => latest_events(&api.board.snapshot().control),
    };
    name_members_in_rows(&mut events, &api.control().names());
    Ok(json_response(StatusCode::OK, &events))
}

/// `GET /audit`: returns the events and the derived tables. These tables cover primaries, outages,
/// operator requests and monthly availability.
pub(in crate::api) async fn audit(
    State(api): State<Shared>,
    Extension(audience): Extension<Audience>,
    uri: Uri,
) -> Result<Response, ApiError> {
    let history = api.history_cache.get(&*api.backend, limit(&uri)?).await;
    let unavailable = |why: Diagnostic| ApiError::new(ErrorCode::Unavailable, why.text(audience));
    let mut history = history.map_err(unavailable)?;
    let names = api.control().names();
    for table in ["events", "primaries", "outages", "requests"] {
        if let Some(rows) = history.get_mut(table) {
            name_members_in_rows(rows, &names);
        }
    }
    Ok(json_response(StatusCode::OK, &history))
}

fn name_members_in_rows(rows: &mut Value, names: &MemberNames) {
    for row in rows.as_array_mut().into_iter().flatten() {
        name_members_in_row(row, names);
    }
}

/// Replaces member IDs with names in an event log row. The log stores IDs because names can change.
///
/// Columns that are not listed here are returned as stored. They include user-supplied values such
/// as `actor` and `requested_by`.
fn name_members_in_row(row: &mut Value, names: &MemberNames) {
    for (column, value) in row.as_object_mut().into_iter().flatten() {
        match (column.as_str(), value) {
            ("member" | "former_primary" | "next_primary", id) => name_member(id, names),
            ("members" | "lost", Value::Array(ids)) => {
                for id in ids {
                    name_member(id, names);
                }
            }
            ("event" | "message" | "overrun" | "reason" | "request", Value::String(sentence)) => {
                *sentence = names.put_into(sentence);
            }
            ("data", fields) => name_members_in_row(fields, names),
            _ => {}
        }
    }
}

fn name_member(id: &mut Value, names: &MemberNames) {
    if let Some(node) = id.as_str().and_then(|id| id.parse().ok()) {
        *id = names.of(node).into();
    }
}

fn limit(uri: &Uri) -> Result<u32, ApiError> {
    let Some(query) = uri.query().filter(|query| !query.is_empty()) else { return Ok(LIMIT) };
    let limit = query.strip_prefix("limit=").and_then(|text| text.parse().ok());
    limit.filter(|limit| (1..=LIMIT_MAX).contains(limit)).ok_or_else(|| {
        let why =
            format!("expected limit=N, where N is between 1 and {LIMIT_MAX}, but got {query:?}");
        ApiError::bad_request(why)
    })
}

fn latest_events(control: &ControlState) -> Value {
    let entries = control.history.iter().map(|entry| {
        let at = (entry.at.0 > 0).then(|| entry.at.to_string());
        json!({ "happened_at": at, "epoch": entry.epoch.0, "event": entry.what })
    });
    entries.collect()
}
