//! The primary's loop: check the repository, publish the result, and start the job that is due.
//!
//! The scheduler has no persistent state of its own. It decides which job is due by inspecting the
//! repository, so the schedule survives failovers and restarts. Checks continue while a job is
//! running, because a backup can take hours.

mod check;
mod jobs;

use std::convert::Infallible;
use std::time::Duration;

use anyhow::Result;
use pg_replica_node::api::{Backend, Snapshot, StatusBoard};
use pg_replica_protocol::backup::BackupState;
use pg_replica_protocol::control::Writes;
use pg_replica_protocol::diagnostic;
use pg_replica_protocol::diagnostic::Diagnostic;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::catalog::Catalog;
use super::repository::Repository;
use super::tasks::{
    BackupTasks, CHECK_INTERVAL, FAILURES_EXPECTED, describe, may_block, retry_pause, wait_until,
};

use check::{CheckResult, StanzaSurvey};
use jobs::{Job, JobResult};

/// Maximum backoff between jobs. After a long-running job, the maximum is raised to twice that
/// job's duration.
const RETRY_MAX: Duration = Duration::from_mins(30);
/// The primary includes the warnings in every report, so their number is limited.
const WARNINGS_MAX: usize = 5;

struct RunningJob {
    task: AbortOnDropHandle<Result<JobResult>>,
    began: Instant,
    is_requested: bool,
    is_verification: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum LastJob {
    Backup,
    FailedBackup,
    /// A verification, whether or not it succeeded.
    Verification,
}

pub(super) struct Scheduler<'a> {
    tasks: &'a BackupTasks,
    board: &'a StatusBoard,
    backend: &'a dyn Backend,
    /// The value of [`Snapshot::requested_backups`] when a request was last accepted.
    accepted_requests: &'a mut (u64, u64),
    /// `None` until the catalog has been loaded from the repository.
    catalog: Option<Catalog>,
    /// The catalog as currently stored in the repository.
    stored_catalog: Catalog,
    /// `None` if the next check has to list the whole stanza.
    survey: Option<StanzaSurvey>,
    job: Option<RunningJob>,
    /// The number of consecutive jobs. It is reset when a check finds nothing to do. Each job
    /// doubles the backoff. Otherwise, a repository that corrupts every backup would be flooded
    /// with new backups.
    jobs_in_a_row: u32,
    next_job_at: Instant,
    last_job: Option<LastJob>,
    /// Why the last job failed, if the failure is worth reporting.
    job_failure: Option<Diagnostic>,
    failed_checks: u32,
    /// The warnings that pgBackRest issued during the last backup.
    backup_warnings: Vec<Diagnostic>,
}

impl<'a> Scheduler<'a> {
    pub(super) fn new(
        tasks: &'a BackupTasks,
        board: &'a StatusBoard,
        backend: &'a dyn Backend,
        accepted_requests: &'a mut (u64, u64),
    ) -> Self {
        Self {
            tasks,
            board,
            backend,
            accepted_requests,
            catalog: None,
            stored_catalog: Catalog::default(),
            survey: None,
            job: None,
            jobs_in_a_row: 0,
            next_job_at: Instant::now(),
            last_job: None,
            job_failure: None,
            failed_checks: 0,
            backup_warnings: Vec::new(),
        }
    }

    pub(super) async fn run(mut self) -> Infallible {
        // Do not compete with a failover for the CPU and the disk.
        wait_until(self.board, |now| now.control.writes == Writes::Possible).await;
        loop {
            let seen = self.board.snapshot();
            if self.has_request(&seen) {
                self.survey = None;
            }
            let next = match self.check().await {
                Ok(result) => self.act_on(result, &seen),
                Err(why) => self.report_failed_check(&why, &seen),
            };
            self.wait(&seen, next).await;
        }
    }

    fn has_request(&self, seen: &Snapshot) -> bool {
        self.job.is_none() && seen.requested_backups != *self.accepted_requests
    }

    /// Accepts a pending backup request, if any, and returns whether it is for a full backup.
    fn accept_request(&mut self, seen: &Snapshot) -> Option<bool> {
        if !self.has_request(seen) {
            return None;
        }
        let is_full = seen.requested_backups.1 > self.accepted_requests.1;
        *self.accepted_requests = seen.requested_backups;
        Some(is_full)
    }

    /// Starts the job that is due, publishes the result, and returns the time of the next check.
    fn act_on(&mut self, mut result: CheckResult, seen: &Snapshot) -> Instant {
        self.failed_checks = 0;
        let request = self.accept_request(seen);
        let due = match request {
            Some(is_full) => Some(result.backup_job(is_full)),
            None => self.due_job(&mut result),
        };
        let mut next = Instant::now() + CHECK_INTERVAL;
        if due.is_none() && self.last_job == Some(LastJob::Verification) {
            self.job_failure = None;
        }
        let problem = self.job_failure.clone().or(result.problem);

        match due {
            _ if self.job.is_some() => {}
            Some(job) if request.is_some() || self.may_start(&job) => {
                self.start(job, result.repository, request.is_some());
            }
            Some(_) => next = next.min(self.next_job_at),
            None => {
                self.jobs_in_a_row = 0;
                self.job_failure = None;
                if result.window.is_none() && problem.is_none() {
                    // Check again soon, because the recovery window opens a few seconds after the
                    // first backup.
                    next = Instant::now() + retry_pause(1);
                }
            }
        }

        let mut warnings = Vec::from_iter(result.warnings.iter().map(Diagnostic::public));
        warnings.extend(self.backup_warnings.iter().cloned());
        warnings.truncate(WARNINGS_MAX);
        self.tasks.set_backup_problem(problem);
        self.publish(|state| {
            let new = warnings.iter().filter(|warning| !state.warnings.contains(warning));
            new.for_each(|warning| tracing::warn!("backups: {}", warning.reveal()));
            state.warnings = warnings;
            state.last_at = result.last_backup_at;
            state.recovery_window = result.window;
        });
        next
    }

    /// If a backup and a verification are both due, they take turns, so that a job that keeps
    /// failing cannot starve the other.
    fn due_job(&self, result: &mut CheckResult) -> Option<Job> {
        let backup = result.is_backup_due.then(|| result.backup_job(false));
        let verification = result.due_verification.take();
        if self.last_job == Some(LastJob::Verification) {
            backup.or(verification)
        } else {
            verification.or(backup)
        }
    }

    /// A new backup is verified immediately. All other jobs wait for the backoff to expire.
    fn may_start(&self, job: &Job) -> bool {
        let verifies_new_backup =
            self.last_job == Some(LastJob::Backup) && matches!(job, Job::Verify { .. });
        verifies_new_backup || Instant::now() >= self.next_job_at
    }

    fn report_failed_check(&mut self, why: &anyhow::Error, seen: &Snapshot) -> Instant {
        self.failed_checks += 1;
        let was_running = self.tasks.backup_state().as_ref().is_some_and(|it| it.is_running);
        let is_awaited = self.accept_request(seen).is_some() || was_running;
        if is_awaited || self.failed_checks > FAILURES_EXPECTED {
            self.tasks.set_backup_problem(Some(describe(why)));
        }
        self.publish(|state| state.recovery_window = None);
        Instant::now() + retry_pause(self.failed_checks).min(CHECK_INTERVAL)
    }

    /// `pg_replica backup now` waits until its request has been accepted and no job is running, and
    /// then reads the result. The request counter, job status and result must therefore be
    /// published atomically.
    fn publish(&self, change: impl FnOnce(&mut BackupState)) {
        let mut state = self.tasks.backup_state();
        let state = state.get_or_insert_default();
        change(state);
        state.requests = self.accepted_requests.0;
        state.is_running = self.job.is_some();
    }

    fn start(&mut self, job: Job, repository: Repository, is_requested: bool) {
        let is_verification = matches!(job, Job::Verify { .. });
        let task = tokio::spawn(may_block(job.run(repository)));
        let task = AbortOnDropHandle::new(task);
        self.job = Some(RunningJob { task, began: Instant::now(), is_requested, is_verification });
    }

    /// Waits until the next repository check is due.
    async fn wait(&mut self, before: &Snapshot, next: Instant) {
        let is_idle = self.job.is_none();
        let accepted = *self.accepted_requests;
        let is_due = |now: &Snapshot| {
            Instant::now() >= next
                || is_idle && now.requested_backups != accepted
                || now.control.settings.backup != before.control.settings.backup
        };
        let Some(job) = &mut self.job else { return wait_until(self.board, is_due).await };
        let ended = tokio::select! {
            ended = &mut job.task => ended.unwrap_or_else(|why| Err(why.into())),
            () = wait_until(self.board, is_due) => return,
        };
        if let Some(job) = self.job.take() {
            self.finish(&job, ended).await;
        }
    }

    async fn finish(&mut self, job: &RunningJob, ended: Result<JobResult>) {
        self.survey = None;
        self.jobs_in_a_row += 1;
        let limit = RETRY_MAX.max(2 * job.began.elapsed());
        self.next_job_at = Instant::now() + retry_pause(self.jobs_in_a_row).min(limit);
        self.last_job = Some(match ended {
            _ if job.is_verification => LastJob::Verification,
            Ok(_) => LastJob::Backup,
            Err(_) => LastJob::FailedBackup,
        });
        self.job_failure = None;
        match ended {
            Ok(JobResult::BackedUp { warnings }) => {
                self.backup_warnings = warnings.iter().map(Diagnostic::private).collect();
            }
            Ok(JobResult::Verified(verification, fingerprints)) => {
                self.catalog.get_or_insert_default().note(&verification, &fingerprints);
                // This is reported only for as long as a verification is still due.
                let why = verification.read_error().filter(|_| self.jobs_in_a_row > 2);
                self.job_failure =
                    why.map(|why| diagnostic!("could not verify the backups: {}", why));
            }
            Err(why) => {
                if job.is_requested || self.jobs_in_a_row > 1 {
                    self.job_failure = Some(describe(&why));
                } else {
                    tracing::info!("backup or verification failed, and will be retried: {why:#}");
                }
                if !job.is_verification {
                    self.remove_unfinished_backups(&why).await;
                }
            }
        }
    }
}
