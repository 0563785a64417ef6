//! The primary's timer: read `pgbackrest info`, publish it, and start the job that is due.
//!
//! The timer has no persistent state of its own. It decides which job is due from the contents of
//! the repository, so the schedule survives failovers and restarts. Checks continue while a job is
//! running, because a backup can take hours.

use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use pg_replica_node::api::{Backend, RequestEnd, Snapshot, StatusBoard, WaitUntil};
use pg_replica_protocol::backup::{BackupState, Verification};
use pg_replica_protocol::control::{ClusterRequest, Credential, Writes};
use pg_replica_protocol::diagnostic::Diagnostic;
use pg_replica_protocol::ids::Timeline;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use crate::postgres::wal::timeline_history::{TimelineHistory, history_file};

use super::error::{PgBackRestError, is_pgbackrest_error};
use super::jobs::{Job, JobResult, create_stanza, expire, remove_unfinished_backups};
use super::repository::{Backup, Repository, StanzaInfo};
use super::tasks::{
    BackupTasks, CHECK_INTERVAL, FAILURES_EXPECTED, describe, holds_lease, may_block, now,
    retry_pause, wait_until,
};

/// The file in the stanza that tells the next primary what the last verification said.
const VERIFICATION_FILE: &str = "pg_replica.verify.json";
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

/// The result of a check.
struct Stanza {
    repository: Repository,
    info: StanzaInfo,
    /// Whether a failover has abandoned the WAL that the newest backup needs.
    is_abandoned: bool,
    /// A failure that does not prevent backups.
    failure: Option<anyhow::Error>,
}

impl Stanza {
    fn last_full_backup(&self) -> Option<&Backup> {
        self.info.backups.iter().rfind(|backup| backup.is_full)
    }

    fn backup_job(&self, wants_full: bool) -> Job {
        let is_due = |last: &Backup| self.repository.plan.is_full_due(last.began_at, now());
        Job::Backup { is_full: wants_full || self.last_full_backup().is_none_or(is_due) }
    }

    fn problem(&self) -> Option<Diagnostic> {
        if let Some(why) = &self.failure {
            return Some(describe(why));
        }
        let newest = self.info.backups.last()?;
        let label = &newest.label;
        if self.is_abandoned {
            return Some(Diagnostic::public(format!(
                "backup {label} is on a timeline that was abandoned in a failover; a new backup is \
                 due"
            )));
        }
        newest.has_corrupt_pages.then(|| {
            Diagnostic::public(format!(
                "backup {label} found corrupt pages on the primary, so the last clean backup is \
                 being kept; run `pg_replica pgbackrest info --set={label}` to list the affected \
                 files"
            ))
        })
    }
}

pub(super) struct Scheduler<'a> {
    tasks: &'a BackupTasks,
    board: &'a StatusBoard,
    backend: &'a dyn Backend,
    /// The value of [`Snapshot::requested_backups`] when a request was last accepted.
    accepted_requests: &'a mut (u64, u64),
    verification: Option<Verification>,
    /// Whether `verification` agrees with [`VERIFICATION_FILE`].
    is_verification_stored: bool,
    /// Whether a backup has finished since the last verification.
    has_new_backup: bool,
    job: Option<RunningJob>,
    /// The number of consecutive jobs. It is reset when a check finds nothing to do. Each job
    /// doubles the backoff. Otherwise, a repository that loses every backup would be flooded with
    /// new ones.
    jobs_in_a_row: u32,
    next_job_at: Instant,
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
            verification: None,
            is_verification_stored: false,
            has_new_backup: false,
            job: None,
            jobs_in_a_row: 0,
            next_job_at: Instant::now(),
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
            let next = match self.check(&seen).await {
                Ok(stanza) => self.act_on(stanza, &seen),
                Err(why) => self.report_failed_check(&why, &seen),
            };
            self.wait(&seen, next).await;
        }
    }

    async fn check(&mut self, seen: &Snapshot) -> Result<Stanza> {
        ensure!(holds_lease(seen), "this member is no longer the primary");
        let history = self.own_history(seen)?;
        let repository = Repository::of_cluster(self.tasks.instance(), &seen.control)?;
        if !seen.control.backup_stanza_exists {
            create_stanza(&repository).await?;
            self.record_stanza(&repository, seen).await?;
        }
        let mut info = read_info(&repository).await?;
        // If saving fails, report the error later. The repository may be full, in which case we
        // still need to expire old backups.
        let mut failure = self.save(&repository, &info, &history).await.err();
        ensure!(
            !waits_for_restart(seen),
            "archiving requires a restart; run `pg_replica restart --pending`"
        );

        if self.job.is_none() && holds_lease(&self.board.snapshot()) {
            match expire(&repository, &info.backups).await {
                Ok(false) => {}
                Ok(true) => return Box::pin(self.check(&self.board.snapshot())).await,
                Err(why) => {
                    failure = Some(why.context("could not expire old backups"));
                    info = read_info(&repository).await?;
                }
            }
        }
        let newest = info.backups.last();
        let is_abandoned = newest.is_some_and(|it| !history.contains((it.timeline, it.stop_lsn)));
        Ok(Stanza { repository, info, is_abandoned, failure })
    }

    fn own_history(&self, seen: &Snapshot) -> Result<TimelineHistory> {
        let origin = seen.observed.as_ref().and_then(|(observed, _)| observed.history.last());
        let timeline = origin.context("PostgreSQL is not running")?.timeline;
        Ok(TimelineHistory::read(&self.tasks.instance().data, timeline)?)
    }

    /// From now on, a missing stanza is an error. The repository may be unmounted, and a new stanza
    /// would then be created on the wrong disk.
    async fn record_stanza(&self, repository: &Repository, seen: &Snapshot) -> Result<()> {
        let request = ClusterRequest::RecordStanza { stanza: repository.stanza.clone() };
        let name = seen.control.names().of(seen.node);
        let by = Credential::Node(format!("{name}, the primary")).into();
        let id = self.backend.new_request_id();
        let end = self.backend.send_request(id, request, Some(by), WaitUntil::Ended).await;
        ensure!(matches!(end, RequestEnd::Done(_)), "could not record the new stanza: {end}");
        Ok(())
    }

    /// Brings our own files in the stanza up to date.
    async fn save(
        &mut self,
        repository: &Repository,
        info: &StanzaInfo,
        history: &TimelineHistory,
    ) -> Result<()> {
        let verification = self.exchange_verification(repository).await;
        let current = self.tasks.current_cluster(self.board.snapshot().control.clone()).await?;
        repository.save(&current).await.context("could not save the settings and access rules")?;
        // PostgreSQL has archived the history file of this timeline only to an earlier stanza.
        if info.backups.is_empty() && history.timeline > Timeline(1) {
            let file = history_file(&self.tasks.instance().data, history.timeline);
            let name = file.file_name().unwrap_or_default().to_string_lossy();
            repository.put(&name, &std::fs::read(&file)?, &[]).await?;
        }
        verification.context("could not save the result of the verification")
    }

    /// Stores the result of our last verification, or reads that of an earlier primary.
    async fn exchange_verification(&mut self, repository: &Repository) -> Result<()> {
        if self.is_verification_stored {
            return Ok(());
        }
        if let Some(verification) = &self.verification {
            repository.put(VERIFICATION_FILE, &serde_json::to_vec(verification)?, &[]).await?;
        } else {
            // If the file cannot be read, the stanza is verified again.
            let text = repository.get(VERIFICATION_FILE).await.ok().flatten();
            self.verification = text.and_then(|text| serde_json::from_str(&text).ok());
        }
        self.is_verification_stored = true;
        Ok(())
    }

    /// Accepts a pending backup request, if any, and returns whether it is for a full backup.
    fn accept_request(&mut self, seen: &Snapshot) -> Option<bool> {
        if self.job.is_some() || seen.requested_backups == *self.accepted_requests {
            return None;
        }
        let is_full = seen.requested_backups.1 > self.accepted_requests.1;
        *self.accepted_requests = seen.requested_backups;
        Some(is_full)
    }

    /// Starts the job that is due, publishes the result, and returns the time of the next check.
    fn act_on(&mut self, stanza: Stanza, seen: &Snapshot) -> Instant {
        self.failed_checks = 0;
        let request = self.accept_request(seen);
        let due = match request {
            Some(is_full) => Some(stanza.backup_job(is_full)),
            None => self.due_job(&stanza),
        };
        let mut next = Instant::now() + CHECK_INTERVAL;
        let problem = self.job_failure.clone().or(stanza.problem());
        let Stanza { repository, info, .. } = stanza;
        match due {
            _ if self.job.is_some() => {}
            Some(job) if request.is_some() || self.may_start(&job) => {
                self.start(job, repository, request.is_some());
            }
            Some(_) => next = next.min(self.next_job_at),
            None => {
                self.jobs_in_a_row = 0;
                self.job_failure = None;
            }
        }

        self.tasks.set_backup_problem(problem);
        self.publish(|state| {
            state.warnings.clone_from(&self.backup_warnings);
            state.last_at = info.backups.last().map(|backup| backup.ended_at);
            state.is_encrypted = Some(info.is_encrypted);
            state.verification.clone_from(&self.verification);
        });
        next
    }

    /// A verification reads the whole stanza, so it follows only full backups. If it has found
    /// errors, it follows every backup, because the operator may have dealt with them.
    fn due_job(&self, stanza: &Stanza) -> Option<Job> {
        let is_due = |last: &Backup| stanza.repository.plan.is_due(last.ended_at, now());
        if stanza.is_abandoned || stanza.info.backups.last().is_none_or(is_due) {
            return Some(stanza.backup_job(false));
        }
        let full_backup = stanza.last_full_backup()?.label.clone();
        let is_current = self.verification.as_ref().is_some_and(|last| {
            last.full_backup == full_backup && (last.is_ok || !self.has_new_backup)
        });
        (!is_current).then_some(Job::Verify { full_backup })
    }

    /// A new backup is verified immediately. All other jobs wait for the backoff to expire.
    fn may_start(&self, job: &Job) -> bool {
        let verifies_new_backup = self.has_new_backup && matches!(job, Job::Verify { .. });
        verifies_new_backup || Instant::now() >= self.next_job_at
    }

    fn report_failed_check(&mut self, why: &anyhow::Error, seen: &Snapshot) -> Instant {
        self.failed_checks += 1;
        let was_running = self.tasks.backup_state().as_ref().is_some_and(|it| it.is_running);
        let is_awaited = self.accept_request(seen).is_some() || was_running;
        if is_awaited || self.failed_checks > FAILURES_EXPECTED {
            self.tasks.set_backup_problem(Some(describe(why)));
        }
        self.publish(|_| {});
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
        self.jobs_in_a_row += 1;
        let limit = RETRY_MAX.max(2 * job.began.elapsed());
        self.next_job_at = Instant::now() + retry_pause(self.jobs_in_a_row).min(limit);
        self.has_new_backup = matches!(ended, Ok(JobResult::BackedUp { .. }));
        self.job_failure = None;
        match ended {
            Ok(JobResult::BackedUp { warnings }) => {
                let warnings = warnings.iter().take(WARNINGS_MAX);
                self.backup_warnings = warnings.map(Diagnostic::private).collect();
            }
            Ok(JobResult::Verified(verification)) => {
                self.verification = Some(verification);
                self.is_verification_stored = false;
            }
            Err(why) => {
                if job.is_requested || self.jobs_in_a_row > 1 {
                    self.job_failure = Some(describe(&why));
                } else {
                    tracing::info!("backup or verification failed, and will be retried: {why:#}");
                }
                // The stanza is locked while an operator runs a manual backup.
                let is_locked = is_pgbackrest_error(&why, PgBackRestError::is_locked);
                if !job.is_verification
                    && !is_locked
                    && let Err(why) = self.clean_up().await
                {
                    tracing::info!("could not remove the files of the failed backup: {why:#}");
                }
            }
        }
    }

    async fn clean_up(&self) -> Result<()> {
        let control = self.board.snapshot().control.clone();
        let repository = Repository::of_cluster(self.tasks.instance(), &control)?;
        remove_unfinished_backups(&repository, || holds_lease(&self.board.snapshot())).await
    }
}

async fn read_info(repository: &Repository) -> Result<StanzaInfo> {
    repository.info().await?.context(
        "this cluster's stanza is missing from the repository; remount the repository or, if the \
         backups are lost, run `pg_replica pgbackrest stanza-create` on the primary",
    )
}

fn waits_for_restart(seen: &Snapshot) -> bool {
    let mut pending = seen.observed.iter().flat_map(|(it, _)| &it.details.pending_restart);
    pending.any(|name| name == "archive_mode")
}
