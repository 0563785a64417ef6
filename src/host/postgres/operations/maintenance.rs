//! What has to be done regularly: updating the replication slots that retain WAL for other members
//! and for the archive, copying those of users, restoring settings and roles, and counting commits
//! whose clients did not wait for standbys.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use pg_replica_protocol::ids::{Lsn, NodeId};
use pg_replica_protocol::postgres::PostgresError;

use crate::postgres::configuration::names::slot_name;
use crate::postgres::data_directory::retained;
use crate::postgres::files::{blocking, transient};
use crate::postgres::process::postmaster::postmaster;
use crate::postgres::process::session::{LOCAL_TIMEOUT, Session, SessionError, connect_to_host};
use crate::postgres::replication::slots;
use crate::postgres::wal::timeline_history::{newest_with_wal, write_missing_before};

use super::OsPostgres;
use super::restore_access::RESTORE_TIMEOUT;

impl OsPostgres {
    pub(in crate::postgres) async fn do_maintenance(
        &self,
        members: &BTreeSet<NodeId>,
        cascaded: &BTreeMap<NodeId, Lsn>,
    ) -> Result<(), PostgresError> {
        // None of these steps may prevent the others.
        let state = self.0.clone();
        let read_files = move || {
            state.observer.count_cancelled_waits(&state.instance);
            let current = newest_with_wal(&state.instance.data);
            write_missing_before(&state.instance.data, current, current)?;
            if let Some(keep_for) = state.instance.keep_retained {
                retained::delete(&state.instance, keep_for)?;
            }
            state.retained.update(&state.instance)?;
            state.upgrade.sweep(&state.instance)
        };
        let read = blocking(read_files).await.map_err(transient);
        let read = read.and(self.resume_wal_zeroing());
        let client = self.session().await?;
        if self.0.settings.lock().upstream().is_some() {
            self.0.promotion_time.update(&self.instance().data);
        }
        let access = self.restore_access(&client, RESTORE_TIMEOUT).await;
        let access = access.and(self.end_distrusted_sessions(&client, members).await);
        let access = access.and(self.end_false_standbys(&client).await);
        let restored = self.restore_settings(&client).await;
        let replay = self.restart_if_parameters_too_low(&client).await;
        let archive = self.maintain_archive(&client).await;
        let slots = self.update_slots(&client, members, cascaded).await;
        let user_slots = self.maintain_user_slots().await;
        let restored = restored.and(self.recall_pending_restart(&client).await);
        access.and(slots).and(restored).and(replay).and(archive).and(user_slots).and(read)
    }

    fn resume_wal_zeroing(&self) -> Result<(), PostgresError> {
        let was_skipped = std::mem::take(&mut self.0.settings.lock().skips_wal_zeroing);
        // While the server is down, a rewind or a base backup may be replacing its files.
        if was_skipped && postmaster(&self.instance().data).is_some() {
            self.write_settings_again()?;
        }
        Ok(())
    }

    /// A session with the upstream. It is kept, because a login costs that server far more than all
    /// queries of the maintenance.
    pub(super) async fn upstream_session(
        &self,
        (host, port): (&str, u16),
    ) -> Result<Arc<Session>, SessionError> {
        let address = format!("{host}:{port}");
        let kept = self.0.upstream_session.lock().take();
        let session = match kept.filter(|(at, session)| *at == address && session.is_reusable()) {
            Some((_, session)) => session,
            None => Arc::new(connect_to_host(self.instance(), (host, port)).await?),
        };
        *self.0.upstream_session.lock() = Some((address, session.clone()));
        Ok(session)
    }

    /// A new session with the server that this standby streams from; `None` on a primary.
    pub(in crate::postgres) async fn connect_to_upstream(
        &self,
    ) -> Result<Option<Session>, SessionError> {
        let settings = self.0.settings.lock().clone();
        let Some(address) = settings.upstream() else { return Ok(None) };
        connect_to_host(self.instance(), address).await.map(Some)
    }

    /// Deletes what was retained, in the background: that may be terabytes.
    pub(in crate::postgres) fn begin_purge(&self) {
        self.0.attempts.note_purge();
        let state = self.0.clone();
        let purge = move || {
            retained::delete(&state.instance, Duration::ZERO)?;
            state.retained.update(&state.instance)
        };
        drop(tokio::spawn(async move {
            if let Err(why) = blocking(purge).await {
                tracing::warn!("cannot delete what was retained: {why}");
            }
        }));
    }

    /// On a primary: the slots of the standbys that stream, or did so when this was last called.
    /// Standbys also leave for an election, and then subscribers must not get ahead of them.
    ///
    /// On a standby: the slots of those that may stream from it as soon as it is primary.
    fn slots_that_subscribers_wait_for(
        &self,
        present: &slots::Slots,
        members: &BTreeSet<NodeId>,
        in_recovery: bool,
    ) -> String {
        let active = if in_recovery {
            let settings = self.0.settings.lock().clone();
            let upstream = settings.upstream().and_then(|at| self.0.upstream.lock().member_at(at));
            let others = members.iter().filter(|node| Some(**node) != upstream);
            others.filter(|node| present.contains_key(node)).copied().collect()
        } else {
            slots::active(present)
        };
        let before = std::mem::replace(&mut *self.0.active_slots.lock(), active.clone());
        let before = if in_recovery { BTreeSet::new() } else { before };
        let names = active.union(&before).map(|node| slot_name(*node));
        names.collect::<Vec<_>>().join(",")
    }

    async fn update_slots(
        &self,
        client: &Session,
        members: &BTreeSet<NodeId>,
        cascaded: &BTreeMap<NodeId, Lsn>,
    ) -> Result<(), PostgresError> {
        const IN_RECOVERY: &str = "select pg_is_in_recovery()";
        let present = slots::read(client).await?;
        let in_recovery = client.row(IN_RECOVERY, LOCAL_TIMEOUT).await?.is_true(0);
        let waited_for = if self.instance().has_failover_slots().map_err(transient)? {
            self.slots_that_subscribers_wait_for(&present, members, in_recovery)
        } else {
            String::new()
        };
        if self.0.settings.lock().subscribers_wait_for != waited_for {
            self.change_settings(|settings| settings.subscribers_wait_for = waited_for)?;
        }
        let changes = if in_recovery {
            let settings = self.0.settings.lock().clone();
            // A standby without an upstream will soon get one or become primary.
            let Some(address) = settings.upstream() else { return Ok(()) };
            let of_upstream = slots::read(&*self.upstream_session(address).await?).await;
            // If a catalog is locked, the next login falls back to another database.
            let of_upstream =
                of_upstream.inspect_err(|_| *self.0.upstream_session.lock() = None)?;
            let upstream = self.0.upstream.lock().member_at(address);
            let needed = slots::needed_wal(&of_upstream, upstream);
            let restart_point = slots::restart_point(client).await?;
            slots::changes_on_standby(&present, members, &needed, restart_point)
        } else {
            let mut changes = slots::changes_on_primary(&present, members);
            changes.extend(slots::advances_of_cascaded(&present, cascaded));
            changes
        };
        let mut failed = None;
        for change in changes {
            // If one change fails, the others are still made.
            failed = slots::apply(client, change).await.err().or(failed);
        }
        failed.map_or(Ok(()), |error| Err(error.into()))
    }
}
