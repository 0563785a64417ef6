//! The background tasks for backups. They run continuously on every member except witnesses. What
//! they do depends on the member's role.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Result, bail};
use parking_lot::{Mutex, MutexGuard};
use pg_replica_node::api::{Backend, Snapshot, StatusBoard};
use pg_replica_node::env::Clock;
use pg_replica_protocol::backup::BackupState;
use pg_replica_protocol::control::{BackupPlan, ControlState, Writes};
use pg_replica_protocol::diagnostic;
use pg_replica_protocol::diagnostic::Diagnostic;
use pg_replica_protocol::ha::Role;
use pg_replica_protocol::ids::{Epoch, UnixTime, millis};
use tokio::time::{Instant, sleep};

use crate::OsClock;
use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::files::{briefly_blocking, remove_file};
use crate::postgres::managed_server::ManagedServer;

use super::remaining_wal::has_stopped_without_successor;
use super::repository::{Repository, config_text};
use super::saved_cluster::SavedCluster;
use super::schedule::Scheduler;

/// How often the tasks poll the node's state.
pub(super) const TICK: Duration = Duration::from_secs(1);
/// How often the primary checks the repository.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_mins(1);
/// How often a standby checks that it could take over the backups.
const ACCESS_CHECK_INTERVAL: Duration = Duration::from_hours(1);
/// The initial retry backoff, which doubles after each failure.
const RETRY_MIN: Duration = Duration::from_secs(3);
/// A new primary may not be ready yet, so the first few consecutive failures are not reported.
pub(super) const FAILURES_EXPECTED: u32 = 2;
/// Maximum number of attempts to mark the previous stanza as superseded. We give up eventually,
/// because the old repository may no longer exist.
const SUPERSEDE_ATTEMPTS: u32 = 12;

/// A member's current responsibility for backups. The task restarts whenever this changes.
#[derive(Clone, PartialEq, Eq)]
enum Duty {
    None,
    MakeBackups { stanza: String, epoch: Epoch },
    ArchiveRemainingWal,
    CheckAccess { stanza: String, epoch: Epoch },
}

impl Duty {
    fn of(seen: &Snapshot) -> Self {
        let Some(stanza) = seen.control.backup_stanza.clone() else { return Self::None };
        let epoch = seen.control.elected.epoch;
        if seen.role == Role::Primary {
            Self::MakeBackups { stanza, epoch }
        } else if has_stopped_without_successor(seen) {
            Self::ArchiveRemainingWal
        } else {
            Self::CheckAccess { stanza, epoch }
        }
    }
}

/// Runs the backup tasks, and holds the state that they report. Clones share that state.
#[derive(Clone)]
pub(crate) struct BackupTasks {
    server: Arc<ManagedServer>,
    state: Arc<Mutex<Option<BackupState>>>,
}

impl BackupTasks {
    pub(crate) fn new(server: Arc<ManagedServer>) -> Self {
        Self { server, state: Arc::default() }
    }

    pub(super) fn instance(&self) -> &PostgresInstance {
        self.server.instance()
    }

    pub(crate) fn backup_state(&self) -> MutexGuard<'_, Option<BackupState>> {
        self.state.lock()
    }

    /// Takes, expires and verifies backups on the primary. On a standby, checks that the
    /// repository is accessible, so that backups can continue after a failover.
    pub(crate) async fn make_backups(self, board: Arc<StatusBoard>, backend: Arc<dyn Backend>) {
        let mut accepted_requests = (0, 0);
        loop {
            let duty = Duty::of(&board.snapshot());
            self.reset_backup_state(&duty);
            let work = async {
                match duty {
                    Duty::None => std::future::pending().await,
                    Duty::MakeBackups { .. } => {
                        Scheduler::new(&self, &board, &*backend, &mut accepted_requests).run().await
                    }
                    Duty::ArchiveRemainingWal => self.keep_archiving_remaining_wal(&board).await,
                    Duty::CheckAccess { .. } => self.keep_checking_access(&board).await,
                }
            };
            tokio::select! {
                never = may_block(work) => match never {},
                () = self.write_config_until(&board, |now| Duty::of(now) != duty) => {}
            }
        }
    }

    fn reset_backup_state(&self, duty: &Duty) {
        let mut state = self.backup_state();
        let before = state.take().unwrap_or_default();
        let interrupted = "the backup was interrupted by a change of primary or repository";
        // A new primary does not report the time of the last backup until it has checked the
        // repository itself.
        let is_primary = matches!(duty, Duty::MakeBackups { .. });
        *state = (*duty != Duty::None).then(|| BackupState {
            last_at: if is_primary { None } else { before.last_at },
            requests: before.requests,
            problem: before.is_running.then(|| interrupted.into()),
            ..BackupState::default()
        });
    }

    /// Keeps the pgBackRest configuration for `archive_command` up to date until `condition` holds.
    /// This runs concurrently with backups, because credentials may be rotated during a long
    /// backup.
    async fn write_config_until(&self, board: &StatusBoard, condition: impl Fn(&Snapshot) -> bool) {
        loop {
            OsClock.tick(TICK).await;
            let tasks = self.clone();
            let control = board.snapshot().control.clone();
            // It is safe to ignore a write error here. Archiving will fail as a result, and
            // `status` reports that failure.
            drop(briefly_blocking(move || tasks.write_config(&control)).await);
            if condition(&board.snapshot()) {
                return;
            }
        }
    }

    fn write_config(&self, control: &ControlState) -> std::io::Result<()> {
        let instance = self.instance();
        let file = instance.backup_config();
        match (BackupPlan::read(&control.settings.backup), &control.backup_stanza) {
            (Ok(Some(plan)), Some(stanza)) => {
                instance.write_if_changed(&file, &config_text(instance, &plan, stanza)).map(drop)
            }
            (Ok(None), _) if !control.cluster.is_empty() && file.exists() => remove_file(&file),
            _ => Ok(()),
        }
    }

    async fn keep_archiving_remaining_wal(&self, board: &StatusBoard) -> Infallible {
        // A successor usually takes over within this time, and archives the WAL itself.
        sleep(2 * TICK).await;
        let mut failures = 0;
        while let Err(why) = self.archive_remaining_wal(board).await {
            failures += 1;
            let why = describe(&why);
            self.set_backup_problem(Some(diagnostic!(
                "could not archive the remaining WAL: {}",
                why
            )));
            sleep(retry_pause(failures).min(CHECK_INTERVAL)).await;
        }
        self.set_backup_problem(None);
        std::future::pending().await
    }

    async fn keep_checking_access(&self, board: &StatusBoard) -> Infallible {
        let mut failures = 0;
        loop {
            // Do not compete with a failover for the CPU and the disk.
            wait_until(board, |now| now.control.writes == Writes::Possible).await;
            let control = board.snapshot().control.clone();
            let pause = match self.check_access(&control).await {
                Ok(()) => {
                    failures = 0;
                    self.set_backup_problem(None);
                    ACCESS_CHECK_INTERVAL
                }
                Err(why) => {
                    failures += 1;
                    if failures > FAILURES_EXPECTED {
                        self.set_backup_problem(Some(describe(&why)));
                    }
                    retry_pause(failures).min(CHECK_INTERVAL)
                }
            };
            let next = Instant::now() + pause;
            let has_changed =
                |now: &Snapshot| now.control.settings.backup != control.settings.backup;
            wait_until(board, |now| Instant::now() >= next || has_changed(now)).await;
        }
    }

    async fn check_access(&self, control: &ControlState) -> Result<()> {
        let repository = Repository::of_cluster(self.instance(), control)?;
        let backups = repository.info().await?.map(|info| info.backups).unwrap_or_default();
        self.backup_state().get_or_insert_default().last_at = backups.last().map(|it| it.ended_at);
        let saved = repository.saved_cluster().await?;
        if saved.is_none_or(|saved| saved.epoch < control.elected.epoch) {
            bail!(
                "this member cannot see the primary's files in the repository; a repository path \
                 must refer to the same shared storage on all hosts"
            );
        }
        Ok(())
    }

    /// Shows the problem in `status`, and logs it if it is new.
    pub(super) fn set_backup_problem(&self, problem: Option<Diagnostic>) {
        let mut state = self.backup_state();
        let state = state.get_or_insert_default();
        if let Some(problem) = problem.as_ref().filter(|new| state.problem.as_ref() != Some(new)) {
            tracing::warn!("backups are failing: {}", problem.reveal());
        }
        state.problem = problem;
    }

    /// Watches the settings, access rules and tablespaces, and saves any change in the repository
    /// within a second or two. Errors are not reported here, because the scheduler saves the same
    /// changes during its next check and reports them itself.
    pub(crate) async fn save_changes(self, board: Arc<StatusBoard>) {
        let mut saved = None;
        let mut previous: Option<Arc<ControlState>> = None;
        loop {
            OsClock.tick(TICK).await;
            let seen = board.snapshot();
            if !holds_lease(&seen) {
                continue;
            }
            let control = &seen.control;
            if let Some(previous) = previous.replace(control.clone())
                && previous.backup_stanza_exists
                && previous.backup_stanza != control.backup_stanza
            {
                drop(tokio::spawn(may_block(self.clone().supersede(previous))));
            }
            if control.backup_stanza_exists
                && let Ok(current) = self.current_cluster(control.clone()).await
                && saved.as_ref() != Some(&current)
            {
                let save = async {
                    Repository::of_cluster(self.instance(), control)?.save(&current).await
                };
                saved = may_block(save).await.is_ok().then_some(current);
            }
        }
    }

    pub(super) async fn current_cluster(&self, control: Arc<ControlState>) -> Result<SavedCluster> {
        let tasks = self.clone();
        briefly_blocking(move || Ok(SavedCluster::current(tasks.instance(), &control))).await?
    }

    async fn supersede(self, previous: Arc<ControlState>) {
        for attempt in 1..=SUPERSEDE_ATTEMPTS {
            let mark =
                async { Repository::of_cluster(self.instance(), &previous)?.supersede().await };
            let Err(why) = mark.await else { return };
            if attempt == FAILURES_EXPECTED + 1 {
                tracing::warn!(
                    "could not mark the previous stanza as superseded: {why:#}. Restoring that \
                     stanza may install outdated access rules, so review them first with \
                     `pg_replica restore --check`"
                );
            }
            sleep(retry_pause(attempt)).await;
        }
    }
}

/// Checking the role is not enough, because a primary that was frozen may have been replaced
/// without noticing.
pub(super) fn holds_lease(seen: &Snapshot) -> bool {
    seen.role == Role::Primary && seen.lease.is_some_and(|lease| OsClock.now() < lease.until)
}

pub(super) async fn wait_until(board: &StatusBoard, condition: impl Fn(&Snapshot) -> bool) {
    while !condition(&board.snapshot()) {
        OsClock.tick(TICK).await;
    }
}

/// Returns the current time. It is read through the C library, so that we see the same clock as
/// PostgreSQL and pgBackRest.
pub(super) fn now() -> UnixTime {
    UnixTime(millis(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()))
}

pub(super) fn retry_pause(failures: u32) -> Duration {
    RETRY_MIN * (1 << failures.saturating_sub(1).min(16))
}

/// Converts an error for `status`. The diagnostic is marked private, because it may quote the
/// repository's address or credentials.
pub(super) fn describe(error: &anyhow::Error) -> Diagnostic {
    Diagnostic::private(format!("{error:#}"))
}

/// Runs a future that may block on file I/O. pgBackRest's files are on the state disk, and the node
/// must keep renewing its lease even if that disk hangs.
pub(super) async fn may_block<T>(work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    std::future::poll_fn(|context| tokio::task::block_in_place(|| work.as_mut().poll(context)))
        .await
}
