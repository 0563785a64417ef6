//! The node's HTTP API, which serves load balancer probes, status pages and operator requests.
//!
//! The API follows Patroni's conventions so that existing Patroni tools keep working.
//! `docs/reference/http.md` lists the endpoints and explains how they differ from Patroni's.
//!
//! * The [`StatusBoard`] watches the node's main loop and keeps its latest state.
//! * The `pages` are pure functions of that state and the current time.
//! * The handlers in `changes` forward requests to the Raft leader through the [`Backend`].
//! * A single table lists every endpoint and its required role, which `authorization` enforces.
//! * Clients build their requests with [`requests`], and the node decodes the same structs.
//! * [`procedures`] combine several requests, as in a rolling restart.
//!
//! This module does not open any sockets. The [`router`] is served by the `http` module.

mod access;
mod authorization;
mod board;
mod changes;
mod cluster_client;
#[cfg(any(test, feature = "fixtures"))]
pub mod fixtures;
mod metric_set;
mod monitor;
mod pages;
pub mod procedures;
pub mod requests;
mod response;
#[cfg(test)]
pub(crate) mod tests;

use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::handler::Handler;
use axum::http::{HeaderMap, Method, Uri};
use axum::middleware::{from_fn_with_state, map_response_with_state};
use axum::routing::{MethodFilter, MethodRouter, on};

pub use access::{Access, Caller, token_hash};
pub use board::{BY_SNAPSHOT, Counters, HostFacts, RoleChange, Snapshot, StatusBoard};
pub use changes::begin_scheduled_switchovers;
pub use changes::settings::{flatten_settings, read_settings};
pub use cluster_client::{
    Backend, ClusterClient, DatabaseHost, LeaderReports, RequestEnd, WaitUntil,
};
pub use metric_set::{MetricSet, SampleValue};
pub use monitor::monitor_health;
pub use pages::hba::{HbaPage, HbaRule};
pub use pages::route::RoutePage;
pub use pages::status::{
    FailoverForecast, MemberRole, MemberStatus, PostgresState, Status, ZoneStatus,
};
pub use pg_replica_protocol::units::{bytes_text, duration_text};

use pg_replica_protocol::control::{AccessRole, ControlState, MemberRequest};

use crate::refusal_log::RefusalLog;

use changes::Received;
use pages::history::{self, HistoryCache};
use pages::probes::Probe;
use pages::reports::{ClusterReports, ReportCache};
use pages::{browser, probe};
use response::{ApiError, ErrorCode};

/// State shared by all handlers.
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

    /// Returns each member's latest report, querying the Raft leader if necessary.
    async fn reports(&self) -> ClusterReports {
        self.report_cache.get(&self.board, &*self.backend).await
    }
}

/// The probe endpoints, including the aliases that Patroni supports.
const PROBES: [(&str, Probe); 19] = [
    ("/", Probe::Primary),
    ("/primary", Probe::Primary),
    ("/master", Probe::Primary),
    ("/read-write", Probe::Primary),
    ("/leader", Probe::Leader),
    ("/standby-leader", Probe::StandbyLeader),
    ("/standby_leader", Probe::StandbyLeader),
    ("/replica", Probe::Replica),
    ("/read-only", Probe::ReadOnly),
    ("/synchronous", Probe::Sync),
    ("/sync", Probe::Sync),
    ("/read-only-sync", Probe::ReadOnlySync),
    ("/quorum", Probe::Quorum),
    ("/read-only-quorum", Probe::ReadOnlyQuorum),
    ("/asynchronous", Probe::Async),
    ("/async", Probe::Async),
    ("/health", Probe::Health),
    ("/liveness", Probe::Liveness),
    ("/readiness", Probe::Readiness),
];

struct EndpointRow {
    method: Method,
    path: &'static str,
    /// The minimum role for this endpoint. Some request bodies require a higher role.
    needs: AccessRole,
    handler: MethodRouter<Shared>,
}

/// Builds the router for all endpoints. The transport must attach a [`Caller`] to each request.
pub fn router(board: Arc<StatusBoard>, backend: Arc<dyn Backend>, access: Access) -> Router {
    let api = Arc::new(ApiState {
        board,
        backend,
        report_cache: ReportCache::default(),
        history_cache: HistoryCache::default(),
        access,
        refusals: RefusalLog::default(),
    });
    let mut router = Router::new();
    for EndpointRow { path, needs, handler, .. } in routes() {
        let check = from_fn_with_state((api.clone(), needs), authorization::check);
        let named = map_response_with_state(api.clone(), response::name_members_in_error);
        router = router.route(path, handler.route_layer(check).route_layer(named));
    }
    router.fallback(not_found).method_not_allowed_fallback(method_not_allowed).with_state(api)
}

/// Lists the method and path of every endpoint.
#[must_use]
pub fn endpoints() -> Vec<(Method, &'static str)> {
    routes().into_iter().map(|route| (route.method, route.path)).collect()
}

fn routes() -> Vec<EndpointRow> {
    use AccessRole::{Admin, Operator, Viewer};
    use MemberRequest::{Backup, FullBackup, Purge, Reinitialize, Reload, Restart};
    let mut routes = vec![
        route(Method::GET, "/whoami", AccessRole::None, authorization::whoami),
        route(Method::GET, "/route", AccessRole::None, pages::route::page),
        route(Method::GET, "/patroni", Viewer, pages::patroni_page),
        route(Method::GET, "/cluster", Viewer, pages::cluster_page),
        route(Method::GET, "/history", Viewer, pages::history_page),
        route(Method::GET, "/events", Viewer, history::events),
        route(Method::GET, "/audit", Viewer, history::audit),
        route(Method::GET, "/requests", Viewer, pages::requests_page),
        route(Method::GET, "/config", Viewer, pages::config_page),
        route(Method::GET, "/metrics", Viewer, pages::metrics_page),
        route(Method::GET, "/status", Viewer, pages::status_page),
        route(Method::GET, "/activity", Viewer, pages::activity_page),
        route(Method::PATCH, "/config", Operator, changes::configure),
        route(Method::PUT, "/config", Admin, changes::apply_settings),
        route(Method::GET, "/config/hba", Admin, pages::hba::page),
        route(Method::GET, "/backups", Operator, pages::backups_page),
        route(Method::POST, "/switchover", Operator, changes::switchover),
        route(Method::DELETE, "/switchover", Operator, changes::cancel_switchover),
        route(Method::POST, "/upgrade", Admin, changes::upgrade),
        route(Method::DELETE, "/upgrade", Operator, changes::cancel_upgrade),
        route(Method::POST, "/release/finalize", Admin, changes::finalize_release),
        route(Method::POST, "/failover", Operator, changes::failover),
        route(Method::POST, "/force-quorum", Admin, changes::force_quorum),
        route(Method::POST, "/members", Admin, changes::add_member),
        route(Method::PATCH, "/members/{member}", Admin, changes::change_member),
        route(Method::DELETE, "/members/{member}", Admin, changes::remove_member),
        route(Method::GET, "/access", Admin, authorization::list),
        route(Method::POST, "/access", Admin, authorization::grant),
        route(Method::DELETE, "/access/{name}", Admin, authorization::revoke),
    ];
    routes.extend([Restart, Reload, Reinitialize, Purge, Backup, FullBackup].map(|request| {
        let handler = move |received: Received| changes::member_request(request, received);
        route(Method::POST, requests::path_of(request), request.needs(), handler)
    }));
    routes.extend(PROBES.into_iter().flat_map(probe_routes));
    routes
}

fn route<T: 'static>(
    method: Method,
    path: &'static str,
    needs: AccessRole,
    handler: impl Handler<T, Shared>,
) -> EndpointRow {
    let filter =
        MethodFilter::try_from(method.clone()).expect("the table uses only standard methods");
    EndpointRow { method, path, needs, handler: on(filter, handler) }
}

async fn not_found(uri: Uri) -> ApiError {
    ApiError::new(ErrorCode::NotFound, format!("endpoint {:.100} does not exist", uri.path()))
}

async fn method_not_allowed(request: Request) -> ApiError {
    let method = request.method();
    let path = request.uri().path();
    let message = format!("{path:.100} does not support {:.20}", method.as_str());
    ApiError::new(ErrorCode::MethodNotAllowed, message)
}

/// `HEAD` and `OPTIONS` return the same status code as `GET`, but no body.
fn probe_routes((path, check): (&'static str, Probe)) -> [EndpointRow; 2] {
    let with_body = move |State(api): State<Shared>, headers: HeaderMap, uri: Uri| async move {
        let answer = probe(&api, check, &uri).await;
        if uri.path() == "/" && browser::accepts_html(&headers) {
            return browser::page(answer.status());
        }
        answer
    };
    let code_only = move |State(api): State<Shared>, uri: Uri| async move {
        probe(&api, check, &uri).await.status()
    };
    [
        route(Method::GET, path, AccessRole::None, with_body),
        route(Method::OPTIONS, path, AccessRole::None, code_only),
    ]
}
