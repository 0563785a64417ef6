//! Monitors cluster health in the background. This keeps the log and the web page's chart up to
//! date even when no client is requesting the status.

use std::collections::{BTreeSet, VecDeque};
use std::convert::Infallible;
use std::time::Duration;

use pg_replica_protocol::diagnostic::Audience;
use pg_replica_protocol::health::{Health, HealthCheck, HealthCode, Severity, Verdict};
use pg_replica_protocol::ids::{Lsn, Moment, NodeId, millis};
use serde::Serialize;

use super::pages::reports::ReportCache;
use super::{Backend, StatusBoard};
use crate::env::Clock;

/// The interval between health check rounds. Each round sends one request to the Raft leader.
const INTERVAL: Duration = Duration::from_secs(2);
/// Enough samples for five minutes.
const SAMPLES_MAX: usize = 150;

/// Background task that runs the health checks periodically.
pub async fn monitor_health(
    board: &StatusBoard,
    backend: &dyn Backend,
    clock: &impl Clock,
) -> Infallible {
    let cache = ReportCache::default();
    let mut log = HealthLog::default();
    loop {
        clock.sleep_until(clock.now().next_tick(INTERVAL)).await;
        let reports = cache.get(board, backend).await;
        let snapshot = board.snapshot();
        let now = clock.now();
        let view = reports.view(&snapshot, now);
        let health = Health::of(&view, Audience::Admin);
        let wal_end = view.primary_position.map(|position| position.flush_lsn);
        board.chart.lock().add(wal_end, health.verdict, now);

        let node = snapshot.node;
        for check in log.newly_failing(&health) {
            log_failure(node, check, health.verdict);
        }
        // Many checks are skipped while there is no primary. A skipped check must not be logged as
        // passing.
        if view.running_primary().is_some() {
            for code in log.newly_passing() {
                tracing::info!(
                    member = %node,
                    check = %code,
                    "health check {code} is passing again"
                );
            }
        }
    }
}

fn log_failure(node: NodeId, check: &HealthCheck, verdict: Verdict) {
    let code = check.code;
    let line = format!("{check}. {}", check.next_step());
    match check.severity {
        Severity::Critical => tracing::error!(member = %node, check = %code, "{verdict}: {line}"),
        Severity::Warning | Severity::Unknown => {
            tracing::warn!(member = %node, check = %code, "{verdict}: {line}");
        }
        Severity::Notice => tracing::info!(member = %node, check = %code, "{line}"),
    }
}

/// A health check and the affected members.
type CheckKey = (HealthCode, Vec<String>);

/// Tracks failing checks so that each failure is logged only once, however long it lasts.
#[derive(Debug, Default)]
struct HealthLog {
    last_round: BTreeSet<CheckKey>,
    logged: BTreeSet<CheckKey>,
}

impl HealthLog {
    /// A check must fail in two consecutive rounds to be logged. Otherwise, every switchover would
    /// log an error.
    fn newly_failing<'a>(&mut self, health: &'a Health) -> Vec<&'a HealthCheck> {
        let previous_round = std::mem::take(&mut self.last_round);
        let mut failing = Vec::new();
        for check in &health.checks {
            let key = (check.code, check.members.clone());
            if previous_round.contains(&key) && self.logged.insert(key.clone()) {
                failing.push(check);
            }
            self.last_round.insert(key);
        }
        failing
    }

    fn newly_passing(&mut self) -> BTreeSet<HealthCode> {
        let codes = |keys: &BTreeSet<CheckKey>| BTreeSet::from_iter(keys.iter().map(|key| key.0));
        let passing = &codes(&self.logged) - &codes(&self.last_round);
        self.logged.retain(|key| self.last_round.contains(key));
        passing
    }
}

/// The cluster's recent WAL write rate, for the chart on the web page.
#[derive(Debug, Default)]
pub(super) struct WalChart {
    /// Oldest first.
    pub(super) samples: VecDeque<WalSample>,
    last: Option<(Lsn, Moment)>,
}

/// The measurements from one monitoring round.
#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct WalSample {
    wal_bytes_per_second: u64,
    verdict: Verdict,
}

impl WalChart {
    fn add(&mut self, wal_end: Option<Lsn>, verdict: Verdict, now: Moment) {
        let wal_bytes_per_second = wal_end.zip(self.last).map_or(0, |(end, (before, at))| {
            end.ahead_of(before).saturating_mul(1_000) / millis(now.since(at)).max(1)
        });
        self.last = wal_end.map(|end| (end, now));
        self.samples.push_back(WalSample { wal_bytes_per_second, verdict });
        if self.samples.len() > SAMPLES_MAX {
            self.samples.pop_front();
        }
    }
}
