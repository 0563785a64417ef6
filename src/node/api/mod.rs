//! The HTTP interface of a node: health checks for load balancers, status pages, and the orders of
//! operators.
//!
//! It follows Patroni's conventions, so that tools written for Patroni keep working; `docs/api.md`
//! lists the endpoints and the differences.
//!
//! * The [`StatusBoard`] watches the node's main loop and keeps its latest state.
//! * The pages (`health`, `status`, `patroni`, `metrics`) are pure functions of that state and the
//!   current time.
//! * An order is sent to the Raft leader through the [`Backend`], as a command like any other.
//! * Every endpoint has a row in one table, with the role that it needs (`rights`).
//! * Clients build their orders with [`requests`], and the node decodes the same structs.
//!
//! This module opens no socket: `http` serves the [`router`].

mod access;
mod board;
mod cluster_client;
mod counters;
mod explain;
#[cfg(any(test, feature = "fixtures"))]
pub mod fixtures;
mod health;
mod history;
mod metrics;
mod names;
mod orders;
mod page;
mod patroni;
mod received;
mod reports;
pub mod requests;
mod response;
mod rights;
mod role_change;
mod route;
mod schedule;
mod settings;
mod status;
#[cfg(test)]
pub(crate) mod tests;

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::handler::Handler;
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use axum::middleware::from_fn_with_state;
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodFilter, MethodRouter, on};
use axum::{Extension, Router};

pub use access::{Access, Caller, token_hash};
pub use board::{BY_SNAPSHOT, Snapshot, StatusBoard};
pub use cluster_client::{
    Backend, ClusterClient, HistoryReader, LeaderReports, OrderEnd, SettingsCheck, WaitUntil,
};
pub use counters::Counters;
pub use role_change::RoleChange;
pub use route::RoutePage;
pub use schedule::begin_scheduled_switchovers;
pub use status::{
    ASYNC_WITHOUT_FENCE, FailoverForecast, MemberRole, MemberStatus, PostgresState, Status,
    ZoneStatus, bytes_text, duration_text,
};

use pg_replica_protocol::control::{AccessRole, Author, ControlState, OperatorRequest};

use crate::refusal_log::RefusalLog;

use health::{HealthCheck, HealthFilter, LagKind};
use history::HistoryCache;
use metrics::MetricsPage;
use received::Received;
use reports::{ClusterReports, ReportCache};
use response::{ApiError, ErrorCode, json_response, response};

/// What all handlers share.
struct ApiState {
    board: Arc<StatusBoard>,
    backend: Arc<dyn Backend>,
    report_cache: ReportCache,
    history_cache: HistoryCache,
    access: Access,
    refusals: RefusalLog,
}

type Shared = Arc<ApiState>;

impl ApiState {
    fn control(&self) -> Arc<ControlState> {
        self.board.snapshot().control.clone()
    }

    /// The latest reports of all members.
    async fn reports(&self) -> ClusterReports {
        self.report_cache.get(&self.board, &*self.backend).await
    }
}

/// The paths of the health checks. One of them is Patroni's older name for the primary.
const CHECKS: [(&str, HealthCheck); 19] = [
    ("/", HealthCheck::Primary),
    ("/primary", HealthCheck::Primary),
    ("/master", HealthCheck::Primary),
    ("/read-write", HealthCheck::Primary),
    ("/leader", HealthCheck::Leader),
    ("/standby-leader", HealthCheck::StandbyLeader),
    ("/standby_leader", HealthCheck::StandbyLeader),
    ("/replica", HealthCheck::Replica),
    ("/read-only", HealthCheck::ReadOnly),
    ("/synchronous", HealthCheck::Sync),
    ("/sync", HealthCheck::Sync),
    ("/read-only-sync", HealthCheck::ReadOnlySync),
    ("/quorum", HealthCheck::Quorum),
    ("/read-only-quorum", HealthCheck::ReadOnlyQuorum),
    ("/asynchronous", HealthCheck::Async),
    ("/async", HealthCheck::Async),
    ("/health", HealthCheck::Health),
    ("/liveness", HealthCheck::Liveness),
    ("/readiness", HealthCheck::Readiness),
];

/// A row of the table of endpoints.
struct EndpointRow {
    method: Method,
    path: &'static str,
    /// The lowest role that may send any request there. An order may need a higher one.
    needs: AccessRole,
    handler: MethodRouter<Shared>,
}

/// All endpoints. The transport adds a [`Caller`] to every request.
pub fn router(board: Arc<StatusBoard>, backend: Arc<dyn Backend>, access: Access) -> Router {
    let (report_cache, history_cache, refusals) = Default::default();
    let api = Arc::new(ApiState { board, backend, report_cache, history_cache, access, refusals });
    let checked = |router: Router<Shared>, EndpointRow { path, needs, handler, .. }| {
        let check = from_fn_with_state((api.clone(), needs), rights::check);
        let named = from_fn_with_state(api.clone(), names::put_in);
        router.route(path, handler.route_layer(check).route_layer(named))
    };
    let router = routes().into_iter().fold(Router::new(), checked);
    router.fallback(not_found).method_not_allowed_fallback(method_not_allowed).with_state(api)
}

/// The method and the path of every endpoint.
#[must_use]
pub fn endpoints() -> Vec<(Method, &'static str)> {
    routes().into_iter().map(|route| (route.method, route.path)).collect()
}

fn routes() -> Vec<EndpointRow> {
    use AccessRole::{Admin, Operator, Viewer};
    use OperatorRequest::{Purge, Reinitialise, Reload, Restart};
    let mut routes = vec![
        route(Method::GET, "/whoami", AccessRole::None, rights::whoami),
        route(Method::GET, "/route", AccessRole::None, route::page),
        route(Method::GET, "/patroni", Viewer, patroni_page),
        route(Method::GET, "/cluster", Viewer, cluster_page),
        route(Method::GET, "/history", Viewer, history_page),
        route(Method::GET, "/events", Viewer, history::events),
        route(Method::GET, "/audit", Viewer, history::audit),
        route(Method::GET, "/orders", Viewer, orders_page),
        route(Method::GET, "/config", Viewer, config_page),
        route(Method::GET, "/metrics", Viewer, metrics_page),
        route(Method::GET, "/status", Viewer, status_page),
        route(Method::PATCH, "/config", Operator, orders::configure),
        route(Method::POST, "/switchover", Operator, orders::switchover),
        route(Method::DELETE, "/switchover", Operator, orders::cancel_switchover),
        route(Method::POST, "/failover", Operator, orders::failover),
        route(Method::POST, "/recover", Admin, orders::recover),
        route(Method::POST, "/members", Admin, orders::add_member),
        route(Method::PATCH, "/members/{node}", Admin, orders::change_member),
        route(Method::DELETE, "/members/{node}", Admin, orders::remove_member),
        route(Method::GET, "/rights", Admin, rights::list),
        route(Method::POST, "/rights", Admin, rights::grant),
        route(Method::DELETE, "/rights/{name}", Admin, rights::revoke),
    ];
    routes.extend([Restart, Reload, Reinitialise, Purge].map(|request| {
        let handler = move |received: Received| orders::operator_request(request, received);
        route(Method::POST, requests::path_of(request), request.needs(), handler)
    }));
    routes.extend(CHECKS.into_iter().flat_map(health_routes));
    routes
}

fn route<T: 'static>(
    method: Method,
    path: &'static str,
    needs: AccessRole,
    handler: impl Handler<T, Shared>,
) -> EndpointRow {
    let filter = MethodFilter::try_from(method.clone()).expect("the table has only usual methods");
    EndpointRow { method, path, needs, handler: on(filter, handler) }
}

async fn not_found(uri: Uri) -> ApiError {
    ApiError::new(ErrorCode::NotFound, format!("there is no endpoint {}", uri.path()))
}

async fn method_not_allowed(request: Request) -> ApiError {
    let (method, path) = (request.method(), request.uri().path());
    let message = format!("{path} does not support {method}");
    ApiError::new(ErrorCode::MethodNotAllowed, message)
}

/// `HEAD` and `OPTIONS` get the status code of `GET`, without a body.
fn health_routes((path, check): (&'static str, HealthCheck)) -> [EndpointRow; 2] {
    let with_body = move |State(api): State<Shared>, headers: HeaderMap, uri: Uri| async move {
        let answer = health_check(&api, check, &uri).await;
        if uri.path() == "/" && page::is_wanted(&headers) {
            return page::page(answer.status());
        }
        answer
    };
    let code_only = move |State(api): State<Shared>, uri: Uri| async move {
        let (parts, _) = health_check(&api, check, &uri).await.into_parts();
        let mut response = StatusCode::OK.into_response();
        *response.status_mut() = parts.status;
        response
    };
    [
        route(Method::GET, path, AccessRole::None, with_body),
        route(Method::OPTIONS, path, AccessRole::None, code_only),
    ]
}

async fn health_check(api: &ApiState, check: HealthCheck, uri: &Uri) -> Response {
    let filter = match health_filter(uri.query().unwrap_or_default()) {
        Ok(filter) => filter,
        Err(message) => return ApiError::bad_request(message).into_response(),
    };
    let reports =
        if check.needs_reports(&filter) { api.reports().await } else { ClusterReports::default() };
    // Read the state and the clock after everything that takes time: the answer is true when it is
    // sent.
    let snapshot = api.board.snapshot();
    let now = api.backend.now();
    let verdict = check.evaluate(&filter, &snapshot, &reports, now);
    let mut body = patroni::member(&snapshot, &reports, now, api.backend.wall_ms());
    match verdict {
        Ok(()) => json_response(StatusCode::OK, &body),
        Err(why) => {
            body["error"] = why.into();
            json_response(StatusCode::SERVICE_UNAVAILABLE, &body)
        }
    }
}

/// `lag=10MB`, `mode=apply|write`, `replication_state=streaming`. Any other filter is an error: a
/// load balancer must not trust a filter that has no effect.
fn health_filter(query: &str) -> Result<HealthFilter, String> {
    let mut filter = HealthFilter::default();
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        match pair.split_once('=').unwrap_or((pair, "")) {
            ("lag", text) => {
                let bytes = settings::bytes(text).ok_or_else(|| {
                    format!("lag must be a number of bytes, such as 1048576 or 10MB, not {text:?}")
                })?;
                filter.lag_max = Some(bytes);
            }
            ("mode", "apply") => filter.lag_kind = LagKind::Replay,
            ("mode", "write") => filter.lag_kind = LagKind::Flush,
            ("replication_state", "streaming") => filter.streaming = true,
            (key, value) => return Err(format!("unknown filter {key}={value}")),
        }
    }
    Ok(filter)
}

async fn patroni_page(State(api): State<Shared>) -> Response {
    let reports = api.reports().await;
    let (snapshot, backend) = (api.board.snapshot(), &api.backend);
    let body = patroni::member(&snapshot, &reports, backend.now(), backend.wall_ms());
    json_response(StatusCode::OK, &body)
}

async fn cluster_page(State(api): State<Shared>) -> Response {
    let reports = api.reports().await;
    let body = patroni::cluster(&api.board.snapshot(), &reports, api.backend.now());
    json_response(StatusCode::OK, &body)
}

async fn history_page(State(api): State<Shared>) -> Response {
    json_response(StatusCode::OK, &patroni::history(&api.control()))
}

async fn orders_page(State(api): State<Shared>) -> Response {
    json_response(StatusCode::OK, &orders::page(&api.control()))
}

async fn config_page(State(api): State<Shared>, by: Extension<Author>) -> Response {
    let control = &api.control();
    let with_values = control.role_of(&by.credential) == AccessRole::Admin;
    json_response(StatusCode::OK, &settings::show(&control.settings, with_values))
}

async fn metrics_page(State(api): State<Shared>) -> Response {
    let reports = api.reports().await;
    let page = MetricsPage {
        snapshot: &api.board.snapshot(),
        counters: &api.board.counters(),
        reports: &reports,
        now: api.backend.now(),
        wall_ms: api.backend.wall_ms(),
    };
    let content_type = "text/plain; version=0.0.4; charset=utf-8";
    response(StatusCode::OK, content_type, page.text().into_bytes())
}

async fn status_page(State(api): State<Shared>) -> Response {
    let reports = api.reports().await;
    let status = status::status(&api.board.snapshot(), &reports, api.backend.now());
    json_response(StatusCode::OK, &status)
}
