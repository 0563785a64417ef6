//! Graceful shutdown of a node. A primary switches over to a standby before it stops PostgreSQL. A
//! second signal makes the node stop without waiting for the switchover.

use std::convert::Infallible;
use std::io;
use std::time::Duration;

use pg_replica_host::OsClock;
use pg_replica_host::postgres::{KillReason, OsPostgres};
use pg_replica_node::api::{Backend, RequestEnd, StatusBoard, WaitUntil};
use pg_replica_node::env::{Clock, Postgres};
use pg_replica_protocol::control::{ClusterRequest, Credential, Writes};
use pg_replica_protocol::ha::{Forecaster, Report, Role};
use pg_replica_protocol::ids::NodeId;
use pg_replica_protocol::postgres::{Process, Progress, StopMode};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc::{Receiver, channel};
use tokio::time::{Instant, sleep, timeout};

/// Time allowed for the shutdown announcement to reach the Raft leader. By default, members report
/// five times a second.
const ANNOUNCE_DELAY: Duration = Duration::from_millis(600);
/// Reports older than this are ignored, because their sender has shut down or is unreachable.
const MAX_REPORT_AGE: Duration = Duration::from_secs(1);
/// How long a single fsync may take while PostgreSQL is shutting down.
const SLOW_SYNC: Duration = Duration::from_secs(10);
/// How long a shutdown step, such as a switchover, may stall before we give up on it.
const STALLED_AFTER: Duration = Duration::from_secs(10);
/// How long an `async` primary waits for a standby to get its commits. This allows for standbys
/// that first have to notice a blocked PostgreSQL port, and then stream through the node.
const REPLICATION_LIMIT: Duration = Duration::from_secs(15);
/// Polling interval for the waits in this module.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The signals that shut a node down.
pub(super) struct Signals {
    interrupt: Signal,
    terminate: Signal,
    /// This channel is closed when standard input reaches end of file. `None` if the node is
    /// independent of its parent process.
    parent: Option<Receiver<Infallible>>,
}

impl Signals {
    /// Installs signal handlers, so that these signals no longer terminate the process immediately.
    pub(super) fn listen(with_parent: bool) -> io::Result<Self> {
        Ok(Self {
            parent: with_parent.then(end_of_input),
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
        })
    }

    /// Waits until SIGINT or SIGTERM arrives, or until the parent process exits.
    pub(super) async fn next(&mut self) {
        let parent_exit = async {
            match &mut self.parent {
                Some(parent) => drop(parent.recv().await),
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
            () = parent_exit => {}
        }
    }
}

/// Drains standard input on a dedicated thread, because a blocking read cannot be canceled.
fn end_of_input() -> Receiver<Infallible> {
    let (open, closed) = channel(1);
    drop(std::thread::spawn(move || {
        let _ = io::copy(&mut io::stdin().lock(), &mut io::sink());
        drop(open);
    }));
    closed
}

/// Performs the shutdown steps that need the main loop to be running.
///
/// A primary switches over to a standby. If every standby is ineligible or is also shutting down,
/// the primary runs a checkpoint instead. This leaves little work for the shutdown checkpoint,
/// during which the lease is no longer renewed.
///
/// The other members wait for a primary that is shutting down. Suppose that n1 (the primary), n2
/// and n3 are stopped together. If n2 and n3 exited immediately, n1 could not renew its lease. Its
/// sessions would block, and PostgreSQL would be killed if the checkpoint outlasted
/// `unresponsive_ms`.
pub(super) async fn prepare(
    board: &StatusBoard,
    backend: &dyn Backend,
    postgres: Option<&impl Postgres>,
    wait_ms: Option<u64>,
) {
    board.announce_leaving();
    sleep(ANNOUNCE_DELAY).await;
    if let Some(limit) = wait_ms.map(Duration::from_millis) {
        drop(timeout(limit, until_not_needed(board, backend)).await);
    }
    let node = board.snapshot().node;
    while board.snapshot().role != Role::Primary {
        if !other_primary_is_leaving(board, backend).await {
            return;
        }
        sleep(CHECK_INTERVAL).await;
    }
    if switch_to_standby(board, backend).await {
        return;
    }
    if !board.snapshot().control.sync.relies_on_standbys() {
        if timeout(REPLICATION_LIMIT, until_replicated(board, backend)).await.is_err() {
            tracing::warn!(
                member = %node,
                "no standby has the latest commits; a failover would lose them"
            );
        } else if switch_to_standby(board, backend).await {
            return;
        }
    }
    let Some(postgres) = postgres else { return };
    tracing::info!(
        member = %node,
        "primary {node} is running a checkpoint before shutting down"
    );
    if postgres.checkpoint().await.is_err() {
        return;
    }
    let is_complete = async {
        while postgres.observe().await.is_ok_and(|seen| seen.checkpointing) {
            sleep(CHECK_INTERVAL).await;
        }
    };
    tokio::select! {
        () = is_complete => {}
        () = no_progress(board) => {
            tracing::warn!(
                member = %node,
                "the checkpoint has stalled; shutting down without waiting for it"
            );
        }
    }
}

/// Returns whether a standby has taken over.
async fn switch_to_standby(board: &StatusBoard, backend: &dyn Backend) -> bool {
    let control = board.snapshot().control.clone();
    let reports = reports(board, backend).await;
    let stays = |it: &&Report| !it.leaving && it.receiver.is_some();
    let is_fit = |it: &Report| control.is_candidate(it.node) && it.unfitness().is_none();
    if !reports.iter().filter(stays).any(is_fit) {
        return false;
    }
    let preferred = Forecaster::new(&control, &reports, None).successor_for_shutdown();
    // If the preferred standby is rejected, retry and let the election choose the target.
    for to in preferred.map(Some).into_iter().chain([None]) {
        match switch_over(board, backend, to).await {
            RequestEnd::Done(_) => return true,
            RequestEnd::Refused(_) if board.snapshot().role == Role::Primary => {}
            RequestEnd::Refused(_)
            | RequestEnd::NotAccepted(_)
            | RequestEnd::InProgress
            | RequestEnd::Unknown(_) => break,
        }
    }
    false
}

/// Waits until a standby has the WAL that this primary has now, unless no standby could take over.
async fn until_replicated(board: &StatusBoard, backend: &dyn Backend) {
    let end = board.snapshot().observed.as_ref().and_then(|(seen, _)| seen.position());
    loop {
        let reports = reports(board, backend).await;
        let control = board.snapshot().control.clone();
        let stays = |it: &&Report| !it.leaving && control.is_candidate(it.node);
        let positions = reports.iter().filter(stays).filter_map(|it| it.position);
        if positions.max().is_none_or(|best| Some(best) >= end) {
            return;
        }
        sleep(CHECK_INTERVAL).await;
    }
}

/// Waits until this member can stop without blocking writes, or until the whole cluster is
/// stopping. We also stop waiting during a prolonged outage, because the operator may be restarting
/// this member to fix the problem.
async fn until_not_needed(board: &StatusBoard, backend: &dyn Backend) {
    let mut last_logged = String::new();
    let mut last_writable = Instant::now();
    while last_writable.elapsed() < STALLED_AFTER {
        let reports = reports(board, backend).await;
        let seen = board.snapshot();
        let node = seen.node;
        let forecaster = Forecaster::new(&seen.control, &reports, None);
        // A new Raft leader has no reports yet.
        let has_own_report = reports.iter().any(|it| it.node == node);
        let all_stopping = reports.len() > 1 && reports.iter().all(|it| it.leaving);
        let why_needed =
            if all_stopping { None } else { forecaster.why_needed(node, &seen.raft.voters) };
        match why_needed {
            None if has_own_report => return,
            Some(why) if why != last_logged => {
                tracing::warn!(
                    member = %node,
                    "not shutting down yet, because writes would stop: {why}"
                );
                last_logged = why;
            }
            None | Some(_) => {}
        }
        if has_own_report && seen.control.writes == Writes::Possible {
            last_writable = Instant::now();
        }
        sleep(CHECK_INTERVAL).await;
    }
}

/// Fetches recent member reports from the Raft leader. Returns an empty list if the leader is
/// unreachable.
async fn reports(board: &StatusBoard, backend: &dyn Backend) -> Vec<Report> {
    if let Some(reports) = &board.snapshot().reports {
        let now = OsClock.now();
        let recent = reports.values().filter(|(_, sent)| now.since(*sent) < MAX_REPORT_AGE);
        return recent.map(|(report, _)| report.clone()).collect();
    }
    let heard = backend.reports().await.map(|reports| reports.heard).unwrap_or_default();
    let recent = heard.into_iter().filter(|it| Duration::from_millis(it.age_ms) < MAX_REPORT_AGE);
    recent.map(|member| member.report).collect()
}

/// Whether the primary is another member that is also shutting down. The primary stops sending
/// reports once it is ready to exit, so the caller does not wait indefinitely.
async fn other_primary_is_leaving(board: &StatusBoard, backend: &dyn Backend) -> bool {
    let snapshot = board.snapshot();
    let primary = snapshot.control.elected.primary.filter(|primary| *primary != snapshot.node);
    reports(board, backend).await.iter().any(|report| {
        Some(report.node) == primary
            && report.leaving
            && !matches!(report.process, Process::Down { .. })
    })
}

/// Reloads PostgreSQL's configuration on SIGHUP, as service managers expect of a PostgreSQL
/// service.
pub(super) async fn reload_on_hangup(postgres: OsPostgres) {
    let Ok(mut hangup) = signal(SignalKind::hangup()) else { return };
    while hangup.recv().await.is_some() {
        match postgres.reload().await {
            Ok(()) => tracing::info!("received SIGHUP, reloading the PostgreSQL configuration"),
            Err(why) => tracing::warn!("could not reload PostgreSQL after SIGHUP: {why:#}"),
        }
    }
}

async fn switch_over(board: &StatusBoard, backend: &dyn Backend, to: Option<NodeId>) -> RequestEnd {
    let node = board.snapshot().node;
    tracing::info!(member = %node, "primary {node} is switching over before shutting down");
    let name = board.snapshot().control.names().of(node);
    let by = Some(Credential::Node(format!("{name}, which is shutting down")).into());
    let id = backend.new_request_id();
    let request = backend.send_request(id, ClusterRequest::Switchover { to }, by, WaitUntil::Ended);
    let end = tokio::select! {
        end = request => end,
        () = no_progress(board) => {
            let seconds = STALLED_AFTER.as_secs();
            let why = format!("the switchover has made no progress for {seconds} s");
            RequestEnd::Unknown(why)
        }
    };
    tracing::info!(member = %node, "switchover before shutdown: {end}");
    end
}

/// Returns once PostgreSQL has made no progress for [`STALLED_AFTER`].
async fn no_progress(board: &StatusBoard) {
    let progress = || board.snapshot().observed.as_ref().and_then(|(seen, _)| seen.progress);
    let mut last = progress();
    loop {
        sleep(STALLED_AFTER).await;
        let now = progress();
        if now.is_none() || now == last {
            return;
        }
        last = now;
    }
}

/// Performs a fast shutdown, and escalates to an immediate shutdown if PostgreSQL makes no progress
/// for `limit`. While PostgreSQL is waiting for the disk, the timeout is extended to at least
/// [`SLOW_SYNC`].
pub(super) async fn stop_postgres(postgres: &OsPostgres, limit: Duration) {
    let progress = async || postgres.observe().await.ok().and_then(|seen| seen.progress);
    let mut stopping = std::pin::pin!(postgres.stop(StopMode::Fast));
    let mut last = None;
    let mut syncing_until = Instant::now() + SLOW_SYNC;
    loop {
        if let Ok(stopped) = timeout(limit, &mut stopping).await {
            if stopped.is_err() {
                break;
            }
            let observed = postgres.observe().await;
            if observed.is_ok_and(|observed| observed.process == Process::Down { clean: false }) {
                // The main loop has exited, so nothing renews the lease during the shutdown.
                tracing::warn!(
                    "the guard killed PostgreSQL because the shutdown checkpoint did not complete \
                     within unresponsive_ms after the lease expired"
                );
            }
            return;
        }
        let now = progress().await;
        let waits_for_disk = now.is_some_and(|progress: Progress| progress.waits_for_disk);
        if now.is_some() && now != last {
            syncing_until = Instant::now() + SLOW_SYNC;
        } else if !waits_for_disk || Instant::now() > syncing_until {
            break;
        }
        last = now;
    }
    postgres.kill(KillReason::ShutdownStalled(limit)).await;
}
