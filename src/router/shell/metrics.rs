//! The router's Prometheus metrics, and the summary that it logs after each change of primary.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::time::Duration;

use axum::routing::get;
use parking_lot::Mutex;
use pg_replica_node::api::MetricSet;
use tokio::time::{sleep, timeout};

use crate::route::Route;
use crate::session::{HAS_COMMITTED, MAY_HAVE_COMMITTED};

use super::Shared;

/// How long to wait before logging a change of primary, so that sessions have time to move and be
/// counted.
const LOG_DELAY: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Metrics {
    pub(super) sessions: Gauge,
    /// Sessions that currently have no server connection.
    pub(super) detached: Gauge,
    /// Clients waiting for a primary, or for a login to complete.
    pub(super) waiting: Gauge,
    /// Sessions with a request in flight.
    pub(super) busy: Gauge,
    pub(super) copied: Gauge,
    pub(super) moved: AtomicU64,
    pub(super) closed: AtomicU64,
    /// Pinned sessions, by reason.
    pub(super) pinned: ByLabel,
    /// Errors raised by the router itself, by SQLSTATE.
    pub(super) errors: ByLabel,
    /// Incremented whenever data arrives from the primary.
    pub(super) server_reads: AtomicU64,
    pub(super) standby_turn: AtomicUsize,
}

#[derive(Default)]
pub(super) struct ByLabel(Mutex<BTreeMap<String, i64>>);

impl ByLabel {
    pub(super) fn add(&self, label: &str, count: i64) {
        *self.0.lock().entry(label.to_owned()).or_default() += count;
    }
}

#[derive(Default)]
pub(super) struct Gauge(AtomicU64);

/// Decrements the gauge when dropped.
pub(super) struct GaugeGuard<'a>(&'a Gauge);

impl Gauge {
    pub(super) fn enter(&self) -> GaugeGuard<'_> {
        self.0.fetch_add(1, Relaxed);
        GaugeGuard(self)
    }

    pub(super) fn get(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

impl Drop for GaugeGuard<'_> {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Relaxed);
    }
}

pub(super) fn pages(shared: Arc<Shared>) -> axum::Router {
    // Start these series at zero, because Prometheus does not count a series' first sample as an
    // increase.
    for code in ["40001", HAS_COMMITTED, MAY_HAVE_COMMITTED, "53300", "57P01", "57P02", "57P03"] {
        shared.counts.errors.add(code, 0);
    }
    axum::Router::new().route("/metrics", get(move || async move { collect(&shared) }))
}

fn collect(shared: &Shared) -> MetricSet {
    let counts = &shared.counts;
    let route = shared.cluster.route.borrow();
    let mut out = MetricSet::default();
    let help = "Epoch of the latest primary known to the router.";
    out.gauge("pg_replica_router_epoch", help, route.epoch.0);
    let help = "1 if the primary is accepting connections.";
    out.gauge("pg_replica_router_primary_open", help, route.is_open);
    let help = "1 while the router cannot reach the members, or cannot connect to the primary.";
    out.gauge("pg_replica_router_cut_off", help, shared.cluster.is_cut_off());
    let help = "Number of client sessions, including pinned sessions.";
    out.gauge("pg_replica_router_sessions", help, counts.sessions.get());
    let help = "Number of sessions that have not been moved to a new server yet.";
    out.gauge("pg_replica_router_sessions_without_server", help, counts.detached.get());
    let help = "Number of clients waiting for a primary, or for a login to complete.";
    out.gauge("pg_replica_router_clients_waiting", help, counts.waiting.get());
    let help = "Number of connections that the router relays without inspecting them.";
    out.gauge("pg_replica_router_connections_copied", help, counts.copied.get());
    let help = "Number of times a session was moved to another server.";
    out.counter("pg_replica_router_sessions_moved_total", help, counts.moved.load(Relaxed));
    let help = "Number of sessions closed by the router.";
    out.counter("pg_replica_router_sessions_closed_total", help, counts.closed.load(Relaxed));
    let help = "Number of sessions that would be closed in a switchover, by reason.";
    for (reason, count) in &*counts.pinned.0.lock() {
        out.gauge_series("pg_replica_router_sessions_pinned", help, &[("reason", reason)], *count);
    }
    let help = "Number of errors that the router itself reported to clients, by SQLSTATE.";
    for (code, count) in &*counts.errors.0.lock() {
        out.counter_series("pg_replica_router_errors_total", help, &[("sqlstate", code)], *count);
    }
    out
}

pub(super) async fn log_changes(shared: Arc<Shared>) {
    let counts = &shared.counts;
    let mut routes = shared.cluster.route.subscribe();
    let mut logged = Route::default();
    let mut moved_before = counts.moved.load(Relaxed);
    let mut closed_before = counts.closed.load(Relaxed);
    loop {
        let is_new = |route: &Route| route.is_open && !route.continues(&logged);
        let new = timeout(LOG_DELAY, routes.wait_for(is_new)).await;
        let Some(route) = new.ok().and_then(Result::ok).map(|route| route.clone()) else {
            // Idle sessions can move long after a failover. Reset the baseline so that these late
            // moves are not attributed to the next failover.
            if routes.borrow().is_open && counts.waiting.get() == 0 {
                moved_before = counts.moved.load(Relaxed);
            }
            continue;
        };
        let Some(primary) = &route.primary else { continue };
        if logged.primary.is_some() {
            sleep(LOG_DELAY).await;
        }
        let moved = counts.moved.load(Relaxed);
        let closed = counts.closed.load(Relaxed);
        tracing::info!(
            "{} is the primary of epoch {}: {} sessions were moved, {} were closed, and {} will \
             be moved on their next request",
            primary.address,
            route.epoch.0,
            moved - moved_before,
            closed - closed_before,
            counts.detached.get()
        );
        logged = route;
        moved_before = moved;
        closed_before = closed;
    }
}
