//! What the router counts, and what it tells about that: metrics, and a line for each new primary.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::time::Duration;

use axum::routing::get;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use crate::route::Route;
use crate::session::{HAS_COMMITTED, MAY_HAVE_COMMITTED};

use super::Shared;

/// The line about a new primary waits so long, because sessions have to move first.
const MOVING_TIME: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Metrics {
    pub(super) sessions: Gauge,
    /// Sessions without a server.
    pub(super) detached: Gauge,
    /// Clients that wait for a primary, or for the login to it.
    pub(super) waiting: Gauge,
    /// Sessions with an open request.
    pub(super) busy: Gauge,
    pub(super) copied: Gauge,
    pub(super) moved: AtomicU64,
    pub(super) closed: AtomicU64,
    /// Pinned sessions by the reason, and the router's own errors by their SQLSTATE.
    pub(super) pinned: ByLabel,
    pub(super) errors: ByLabel,
    /// Grows whenever the primary sends something.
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

/// Counts in a gauge until it is dropped.
pub(super) struct Entered<'a>(&'a Gauge);

impl Gauge {
    pub(super) fn enter(&self) -> Entered<'_> {
        self.0.fetch_add(1, Relaxed);
        Entered(self)
    }

    pub(super) fn get(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

impl Drop for Entered<'_> {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Relaxed);
    }
}

pub(super) fn pages(shared: Arc<Shared>) -> axum::Router {
    // Prometheus sees no increase in the first value of a series.
    for code in ["40001", HAS_COMMITTED, MAY_HAVE_COMMITTED, "53300", "57P01", "57P02", "57P03"] {
        shared.counts.errors.add(code, 0);
    }
    axum::Router::new().route("/metrics", get(move || async move { text(&shared) }))
}

fn text(shared: &Shared) -> String {
    let (counts, route) = (&shared.counts, shared.cluster.route.borrow());
    let metrics = [
        ("epoch", route.epoch.0, "The epoch of the primary that the router knows."),
        ("primary_open", route.is_open.into(), "1 if that primary takes clients."),
        ("sessions", counts.sessions.get(), "Sessions, pinned or not."),
        ("sessions_without_server", counts.detached.get(), "Sessions that have yet to move."),
        ("clients_waiting", counts.waiting.get(), "Clients that wait for a primary or a login."),
        ("connections_copied", counts.copied.get(), "Connections whose bytes are only copied."),
        ("sessions_moved_total", counts.moved.load(Relaxed), "Moves to another server."),
        ("sessions_closed_total", counts.closed.load(Relaxed), "Sessions that the router closed."),
    ];
    let labelled = [
        ("sessions_pinned", "reason", &counts.pinned, "Sessions that a switchover would close."),
        (
            "errors_total",
            "sqlstate",
            &counts.errors,
            "Errors that the router has given to clients.",
        ),
    ];
    let mut page = String::new();
    for (name, value, help) in metrics {
        let name = introduce(&mut page, name, help);
        let _ = writeln!(page, "{name} {value}");
    }
    for (name, label, values, help) in labelled {
        let name = introduce(&mut page, name, help);
        for (text, value) in &*values.0.lock() {
            let _ = writeln!(page, "{name}{{{label}={text:?}}} {value}");
        }
    }
    page
}

/// Returns the metric's full name.
fn introduce(page: &mut String, name: &str, help: &str) -> String {
    let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
    let name = format!("pg_replica_router_{name}");
    let _ = writeln!(page, "# HELP {name} {help}\n# TYPE {name} {kind}");
    name
}

pub(super) async fn log_changes(shared: Arc<Shared>) {
    let (counts, mut routes) = (&shared.counts, shared.cluster.route.subscribe());
    let totals = || (counts.moved.load(Relaxed), counts.closed.load(Relaxed));
    let (mut logged, mut before) = (Route::default(), totals());
    loop {
        let is_new = |route: &Route| route.is_open && !route.continues(&logged);
        let new = timeout(MOVING_TIME, routes.wait_for(is_new)).await;
        let Some(route) = new.ok().and_then(Result::ok).map(|route| route.clone()) else {
            // Idle sessions move long after a failover. They do not belong to the next one.
            if routes.borrow().is_open && counts.waiting.get() == 0 {
                before.0 = totals().0;
            }
            continue;
        };
        let Some(primary) = &route.primary else { continue };
        let what = format!("{} is the primary", primary.address);
        if logged.primary.is_some() {
            sleep(MOVING_TIME).await;
        }
        let (moved, closed) = totals();
        tracing::info!(
            "{what} of epoch {}: {} sessions were moved, {} were closed, and {} move with their \
             next request",
            route.epoch.0,
            moved - before.0,
            closed - before.1,
            counts.detached.get()
        );
        (logged, before) = (route, (moved, closed));
    }
}
