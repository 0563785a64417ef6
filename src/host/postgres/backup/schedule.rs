//! The task that makes backups on the primary, and checks the repository on a standby.
//!
//! It keeps no schedule of its own. The repository says when the last backup was made, so a new
//! primary or a restarted node simply goes on.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, select};
use pg_replica_node::api::{Snapshot, StatusBoard};
use pg_replica_node::env::Clock;
use pg_replica_protocol::control::{BackupPlan, ControlState, Writes, hide_values};
use pg_replica_protocol::ha::Role;
use pg_replica_protocol::ids::UnixTime;
use tokio::time::Instant;

use crate::OsClock;
use crate::postgres::OsPostgres;
use crate::postgres::data_directory::tablespaces;
use crate::postgres::files::{briefly_blocking, remove_file};

use super::repository::{Repository, SavedCluster, config_text};

/// How often the task looks at the node's state.
const TICK: Duration = Duration::from_secs(1);
/// How often it reads the repository while nothing changes.
const ROUND_INTERVAL: Duration = Duration::from_mins(1);
/// The pause after a failure. It doubles, because a backup may fail only after hours of work.
const RETRY_MIN: Duration = Duration::from_secs(3);
const RETRY_MAX: Duration = Duration::from_mins(30);
/// So many failures in a row are not reported: a new primary may not be ready yet.
const FAILURES_EXPECTED: u32 = 2;

impl OsPostgres {
    /// Runs for as long as the node does.
    pub async fn make_backups(self, board: Arc<StatusBoard>) {
        let (mut failures, mut done) = (0, (0, 0));
        loop {
            let seen = board.snapshot();
            let (is_requested, is_full) =
                (seen.requested_backups != done, seen.requested_backups.1 > done.1);
            let round = self.backup_round(&board, &seen, is_requested, is_full);
            let outdated = self.until(&board, |now| !has_same_task(&seen, now));
            let result = may_block(async {
                match select(pin!(round), pin!(outdated)).await {
                    Either::Left((result, _)) => result,
                    Either::Right(_) => Err("the primary or the repository has changed".into()),
                }
            })
            .await;
            done = seen.requested_backups;
            failures = if result.is_ok() { 0 } else { failures + 1 };
            if let Some(state) = self.backup_state().as_mut() {
                let is_told =
                    is_requested || failures > FAILURES_EXPECTED || state.problem.is_some();
                let why = result.err().filter(|_| is_told);
                let settings = &seen.control.settings.backup;
                let problem = why.as_ref().map(|why| hide_values(why, settings.values()));
                if let Some(why) = why.filter(|_| problem != state.problem) {
                    tracing::warn!("backups fail: {why}");
                }
                (state.is_running, state.problem) = (false, problem);
            }
            let limit = if is_primary(&seen) { RETRY_MAX } else { ROUND_INTERVAL };
            let retry = |failures: u32| (RETRY_MIN * (1 << failures.min(16))).min(limit);
            let next = Instant::now() + failures.checked_sub(1).map_or(ROUND_INTERVAL, retry);
            self.until(&board, |now| Instant::now() >= next || has_news(&seen, now)).await;
            if !has_same_task(&seen, &board.snapshot()) {
                failures = 0;
            }
        }
    }

    /// Runs for as long as the node does. A backup may take hours, and a restore has to know of a
    /// revoked right or a new tablespace at once. The next round reports errors.
    pub async fn save_changes(self, board: Arc<StatusBoard>) {
        let mut last = None;
        loop {
            OsClock.tick(TICK).await;
            let seen = board.snapshot();
            let (settings, stanza) = (&seen.control.settings.backup, &seen.control.backup_stanza);
            if is_primary(&seen)
                && stanza.is_some()
                && let Ok(wanted) = self.to_save(&seen.control).await
                && last.as_ref() != Some(&wanted)
            {
                let save = async {
                    Repository::new(self.instance(), settings, stanza.clone())?
                        .save(wanted.clone())
                        .await
                };
                last = may_block(save).await.ok().map(|()| wanted);
            }
        }
    }

    async fn to_save(&self, control: &ControlState) -> Result<SavedCluster, String> {
        let data = self.instance().data.clone();
        let folders = briefly_blocking(move || tablespaces::used_by(&data)).await;
        Ok(SavedCluster::of(control, folders.map_err(|why| why.to_string())?.into_iter().collect()))
    }

    /// Waits for this condition. Meanwhile it keeps the configuration of `archive_command` up to
    /// date, because a key may be replaced during a long backup.
    async fn until(&self, board: &StatusBoard, condition: impl Fn(&Snapshot) -> bool) {
        loop {
            OsClock.tick(TICK).await;
            let (own, control) = (self.clone(), board.snapshot().control.clone());
            let write = move || {
                let (instance, stanza) = (own.instance(), control.backup_stanza.as_deref());
                let file = instance.backup_config();
                match BackupPlan::read(&control.settings.backup) {
                    Ok(Some(plan)) => instance
                        .write_if_changed(&file, &config_text(instance, &plan, stanza))
                        .map(drop),
                    Ok(None) if !control.cluster.is_empty() && file.exists() => remove_file(&file),
                    Ok(None) | Err(_) => Ok(()),
                }
            };
            // Without the file, archiving fails, and `status` shows that.
            drop(briefly_blocking(write).await);
            if condition(&board.snapshot()) {
                return;
            }
        }
    }

    async fn backup_round(
        &self,
        board: &StatusBoard,
        seen: &Snapshot,
        is_requested: bool,
        is_full: bool,
    ) -> Result<(), String> {
        let (control, now) = (&seen.control, UnixTime(OsClock.wall_ms()));
        if control.backup_stanza.is_none() {
            *self.backup_state() = None;
            return Ok(());
        }
        {
            let mut state = self.backup_state();
            let state = state.get_or_insert_default();
            (state.requests, state.is_running) = (seen.requested_backups.0, is_requested);
        }
        let stanza = control.backup_stanza.clone();
        let repository = Repository::new(self.instance(), &control.settings.backup, stanza)?;
        let last = self.note_last_backup(&repository).await?;
        if !is_primary(seen) {
            let saved = repository.saved().await;
            return saved.is_ok_and(|it| it.epoch >= control.elected.epoch).then_some(()).ok_or(
                "this member does not find the primary's files in the repository; a path has to be \
                 the same shared disk on all hosts".into(),
            );
        }
        if last.is_none() {
            repository.ask(repository.command(&["stanza-create"])).await?;
        }
        repository.save(self.to_save(&board.snapshot().control).await?).await?;
        if waits_for_restart(seen) {
            return Err("archiving begins after `pg_replica restart --pending`".into());
        }
        let (last, last_full) = last.unwrap_or_default();
        let has_gap = self.instance().archive_gap_file().exists();
        if !(is_requested || has_gap || repository.plan.is_due(last, now)) {
            return Ok(());
        }
        self.backup_state().get_or_insert_default().is_running = true;
        back_up(&repository, is_full || repository.plan.is_full_due(last_full, now)).await?;
        drop(remove_file(&self.instance().archive_gap_file()));
        self.note_last_backup(&repository).await.map(drop)
    }

    /// Returns when the last backup ended and when the last full one began.
    async fn note_last_backup(
        &self,
        from: &Repository,
    ) -> Result<Option<(UnixTime, UnixTime)>, String> {
        let backups = from.backups().await?;
        let last = backups.last().map(|it| it.ended_at);
        self.backup_state().get_or_insert_default().last_at = last;
        Ok(last.zip(backups.iter().rfind(|it| it.is_full).map(|it| it.began_at)))
    }
}

async fn back_up(repository: &Repository, is_full: bool) -> Result<(), String> {
    let run = |kind: &'static str| async move {
        repository.run(repository.command(&["backup", "--type", kind])).await?;
        tracing::info!("made a backup of the type {kind}");
        Ok::<_, String>(())
    };
    match run(if is_full { "full" } else { "incr" }).await {
        // The remains of an interrupted full backup can make pgBackRest refuse incremental ones.
        Err(why) if !is_full && why.contains("not later than latest backup") => {
            tracing::warn!("making a full backup, because the incremental one has failed: {why}");
            run("full").await
        }
        result => result,
    }
}

/// pgBackRest's files are on the state disk. If that hangs, the node still has to renew its lease.
async fn may_block<T>(work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    std::future::poll_fn(|context| tokio::task::block_in_place(|| work.as_mut().poll(context)))
        .await
}

fn is_primary(seen: &Snapshot) -> bool {
    seen.role == Role::Primary
}

fn waits_for_restart(seen: &Snapshot) -> bool {
    let mut pending = seen.observed.iter().flat_map(|(it, _)| &it.details.pending_restart);
    pending.any(|name| name == "archive_mode")
}

/// Whether a round that has begun with `seen` is still of use.
fn has_same_task(seen: &Snapshot, now: &Snapshot) -> bool {
    let task = |it: &Snapshot| (is_primary(it), it.control.elected.epoch, waits_for_restart(it));
    task(seen) == task(now) && seen.control.backup_stanza == now.control.backup_stanza
}

/// Whether the next round should begin early. During a failover, the host has better things to do.
fn has_news(seen: &Snapshot, now: &Snapshot) -> bool {
    let (before, control) = (&seen.control, &now.control);
    let has_changed = before.settings.backup != control.settings.backup;
    seen.requested_backups != now.requested_backups
        || control.writes == Writes::Possible && (has_changed || !has_same_task(seen, now))
}
