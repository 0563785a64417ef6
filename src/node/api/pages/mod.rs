//! The read-only endpoints: probes, status, Patroni-compatible pages, metrics and history.
//!
//! The handlers in this file read the state and the clock, and the submodules render the pages.

pub(super) mod browser;
mod explain;
pub(super) mod hba;
pub(super) mod history;
mod metrics;
mod patroni;
pub(super) mod probes;
pub(super) mod reports;
pub(super) mod route;
pub(super) mod status;

use anyhow::{Context, bail};
use axum::Extension;
use axum::extract::State;
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use pg_replica_protocol::diagnostic::Audience;

use super::changes::{self, settings};
use super::response::{ApiError, ErrorCode, json_response};
use super::{ApiState, Shared};

use metrics::MetricsPage;
use probes::{LagKind, Probe, ProbeFilter};
use reports::ClusterReports;

pub(super) async fn probe(api: &ApiState, check: Probe, uri: &Uri) -> Response {
    let filter = match probe_filter(uri.query().unwrap_or_default()) {
        Ok(filter) => filter,
        Err(message) => return ApiError::bad_request(message).into_response(),
    };
    let reports =
        if check.needs_reports(&filter) { api.reports().await } else { ClusterReports::default() };
    // Read the state and the clock only after the last await, so that the result is still accurate
    // when it is sent.
    let snapshot = api.board.snapshot();
    let now = api.backend.now();
    let verdict = check.evaluate(&filter, &snapshot, &reports, now);
    let mut body = patroni::member(&snapshot, &reports, now, api.backend.wall_ms());
    match verdict {
        Ok(()) => json_response(StatusCode::OK, &body),
        Err(why) => {
            body["error"] = snapshot.control.names().put_into(&why.to_string()).into();
            json_response(StatusCode::SERVICE_UNAVAILABLE, &body)
        }
    }
}

/// Parses `lag=10MB`, `mode=apply|write` and `replication_state=streaming`. Other filters are
/// rejected, so that a load balancer never relies on a filter that is silently ignored.
fn probe_filter(query: &str) -> anyhow::Result<ProbeFilter> {
    let mut filter = ProbeFilter::default();
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        match pair.split_once('=').unwrap_or((pair, "")) {
            ("lag", text) => {
                let bytes = settings::bytes(text).with_context(|| {
                    format!("lag must be a number of bytes, such as 1048576 or 10MB, not {text:?}")
                })?;
                filter.lag_max = Some(bytes);
            }
            ("mode", "apply") => filter.lag_kind = LagKind::Replay,
            ("mode", "write") => filter.lag_kind = LagKind::Flush,
            ("replication_state", "streaming") => filter.streaming = true,
            (key, value) => bail!("unknown filter {key}={value}"),
        }
    }
    Ok(filter)
}

pub(super) async fn patroni_page(State(api): State<Shared>) -> Response {
    let reports = api.reports().await;
    let snapshot = api.board.snapshot();
    let backend = &api.backend;
    let body = patroni::member(&snapshot, &reports, backend.now(), backend.wall_ms());
    json_response(StatusCode::OK, &body)
}

pub(super) async fn cluster_page(State(api): State<Shared>) -> Response {
    let reports = api.reports().await;
    let body = patroni::cluster(&api.board.snapshot(), &reports, api.backend.now());
    json_response(StatusCode::OK, &body)
}

pub(super) async fn history_page(State(api): State<Shared>) -> Response {
    json_response(StatusCode::OK, &patroni::history(&api.control()))
}

pub(super) async fn requests_page(
    State(api): State<Shared>,
    Extension(audience): Extension<Audience>,
) -> Response {
    json_response(StatusCode::OK, &changes::page(&api.control(), audience))
}

pub(super) async fn config_page(
    State(api): State<Shared>,
    Extension(audience): Extension<Audience>,
) -> Response {
    let control = &api.control();
    let with_values = audience == Audience::Admin;
    json_response(StatusCode::OK, &settings::show(&control.configured_settings(), with_values))
}

pub(super) async fn backups_page(
    State(api): State<Shared>,
    Extension(audience): Extension<Audience>,
) -> Response {
    match api.backend.backups().await {
        Ok(backups) => json_response(StatusCode::OK, &backups),
        Err(why) => ApiError::new(ErrorCode::Unavailable, why.text(audience)).into_response(),
    }
}

pub(super) async fn metrics_page(State(api): State<Shared>) -> Response {
    let reports = api.reports().await;
    let page = MetricsPage {
        snapshot: &api.board.snapshot(),
        counters: &api.board.counters(),
        reports: &reports,
        now: api.backend.now(),
        wall_ms: api.backend.wall_ms(),
    };
    page.collect().into_response()
}

pub(super) async fn status_page(
    State(api): State<Shared>,
    Extension(audience): Extension<Audience>,
) -> Response {
    let reports = api.reports().await;
    let status = status::status(
        &api.board.snapshot(),
        &reports,
        api.backend.now(),
        api.backend.wall_ms(),
        audience,
    );
    json_response(StatusCode::OK, &status)
}

pub(super) async fn activity_page(State(api): State<Shared>) -> Response {
    json_response(StatusCode::OK, &api.board.chart.lock().samples)
}
