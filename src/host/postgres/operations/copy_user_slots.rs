//! Copies users' replication slots to a standby, so that they exist on the next primary.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pg_replica_protocol::ids::Lsn;
use pg_replica_protocol::postgres::{PostgresError, ServerRole};
use rustix::process::{Signal, kill_process};
use tokio::time::{Instant, sleep};

use crate::postgres::files::transient;
use crate::postgres::process::postmaster::postmaster;
use crate::postgres::process::session::{
    LOCAL_TIMEOUT, REMOTE_TIMEOUT, Session, SessionError, connect_to_host,
};
use crate::postgres::replication::slots;
use crate::postgres::replication::user_slots::{self, CopyChange, UserSlot};
use crate::postgres::wal::{archive, parse_lsn};

use super::upstream_link::UpstreamLink;
use super::{ManagedServer, OsPostgres};

/// Loading a copy of a logical slot requires a restart. This is the initial backoff between such
/// restarts, and it doubles each time the same slot has to be copied again.
const FIRST_PAUSE: Duration = Duration::from_secs(10);
const LONGEST_PAUSE: Duration = Duration::from_secs(3600);

/// Standbys restart one at a time. If a standby has not resumed streaming after this long, it gives
/// up its turn.
const RESTART_MAX: Duration = Duration::from_secs(60);

/// Before restarting, a standby claims its turn by connecting to its upstream and setting this
/// application name. We cannot use an advisory lock, because any role could take it. If two
/// standbys claim the name at the same time, both retry later.
const TAKE_TURN: &str = "set application_name = 'pg_replica restart'";
const HAS_TURN: &str = "select count(*) = 1 from pg_stat_get_activity(null) \
     where application_name = 'pg_replica restart' and usesysid = to_regrole(current_user)";

#[derive(Default)]
struct UserSlotNotes {
    /// The slots for which a warning has already been logged.
    named: BTreeSet<String>,
    /// For each slot, the earliest time of the next restart, and the current backoff.
    next_restart: BTreeMap<String, (Instant, Duration)>,
}

impl UserSlotNotes {
    fn may_restart_for(&self, slot: &str) -> bool {
        self.next_restart.get(slot).is_none_or(|(at, _)| Instant::now() >= *at)
    }

    fn note_restart_for(&mut self, slot: &str) {
        let last = self.next_restart.get(slot).map(|(_, pause)| *pause);
        let pause = last.map_or(FIRST_PAUSE, |pause| LONGEST_PAUSE.min(pause * 2));
        self.next_restart.insert(slot.to_owned(), (Instant::now() + pause, pause));
    }
}

/// Keeps a standby's copies of user slots in sync with its upstream.
pub(super) struct UserSlotCopier {
    server: Arc<ManagedServer>,
    upstream: Arc<UpstreamLink>,
    notes: Mutex<UserSlotNotes>,
}

impl UserSlotCopier {
    pub(super) fn new(server: Arc<ManagedServer>, upstream: Arc<UpstreamLink>) -> Self {
        Self { server, upstream, notes: Mutex::default() }
    }

    /// Synchronizes a standby's slot copies with the slots on its upstream.
    pub(super) async fn maintain(&self, postgres: &OsPostgres) -> Result<(), PostgresError> {
        const POSITION: &str = "select pg_is_in_recovery(), pg_last_wal_replay_lsn()::text, \
             (select name from pg_ls_waldir() where name ~ '^[0-9A-F]{24}$' \
                 order by substr(name, 9) limit 1), \
             pg_size_bytes(current_setting('wal_segment_size'))::text";
        // Returns the upstream's timeline as eight hex digits, as in a WAL file name. The query
        // also has to work on a cascading standby.
        const TIMELINE: &str = "select case when pg_is_in_recovery() \
             then (select upper(lpad(to_hex(received_tli), 8, '0')) \
                 from pg_stat_get_wal_receiver()) \
             else left(pg_walfile_name(pg_current_wal_lsn()), 8) end";
        let instance = self.server.instance();
        let client = self.server.session().await?;
        let own = user_slots::read(&client).await?;
        let row = client.row(POSITION, LOCAL_TIMEOUT).await?;
        if !row.is_true(0) {
            self.warn_of_subscribers(&own);
            return Ok(());
        }
        let settings = self.server.settings().clone();
        let Some(address) = settings.upstream() else { return Ok(()) };
        let upstream = self.upstream.session(address).await?;
        let of_upstream = user_slots::read(&upstream).await?;
        let timeline = upstream.row(TIMELINE, REMOTE_TIMEOUT).await?;
        let Some(timeline) = timeline.text(0) else { return Ok(()) };
        let segment_bytes = row.number(3).unwrap_or(16 << 20);
        let standby = user_slots::Standby {
            restart_point: slots::restart_point(&client).await?,
            replay_lsn: row.text(1).and_then(parse_lsn).unwrap_or_default(),
            oldest_wal: row
                .text(2)
                .and_then(|name| archive::start_of(name, segment_bytes))
                .unwrap_or(Lsn(u64::MAX)),
        };
        let known = user_slots::known(instance, timeline);
        let mut failed = None;
        let mut missing = Vec::new();
        for change in user_slots::changes(&own, &of_upstream, &known, standby) {
            failed = user_slots::apply(instance, &client, &change).await.err().or(failed);
            if let CopyChange::Load(name) = change {
                missing.push(name);
            }
        }
        let present = names(&user_slots::read(&client).await?);
        let undropped = known.intersection(&present).cloned();
        let remembered = names(&of_upstream).into_iter().chain(undropped).collect();
        user_slots::remember(instance, timeline, &remembered).map_err(transient)?;
        missing.retain(|name| self.notes.lock().may_restart_for(name));
        if !missing.is_empty() {
            // Use a dedicated session, because closing it is what lets the next standby restart.
            let upstream = connect_to_host(instance, address).await?;
            self.load_slots(postgres, &client, upstream, missing).await?;
        }
        failed.map_or(Ok(()), |error| Err(error.into()))
    }

    /// Copies these logical slots and restarts the standby, because PostgreSQL only loads slots at
    /// startup. Standbys restart one at a time.
    async fn load_slots(
        &self,
        postgres: &OsPostgres,
        client: &Session,
        upstream: Session,
        mut names: Vec<String>,
    ) -> Result<(), PostgresError> {
        const FREE: &str = "select greatest(0, current_setting('max_replication_slots')::int \
             - count(*)) from pg_get_replication_slots()";
        // PostgreSQL refuses to start with more slots than `max_replication_slots`.
        let free = client.row(FREE, LOCAL_TIMEOUT).await?.number(0).unwrap_or(0);
        for name in names.split_off(free.min(names.len())) {
            if self.notes.lock().named.insert(name.clone()) {
                tracing::warn!(
                    "could not copy replication slot {name}, so a switchover would lose it; \
                     raise max_replication_slots"
                );
            }
        }
        upstream.execute(TAKE_TURN, REMOTE_TIMEOUT).await?;
        if names.is_empty() || !upstream.row(HAS_TURN, REMOTE_TIMEOUT).await?.is_true(0) {
            return Ok(());
        }
        match client.execute("checkpoint", LOCAL_TIMEOUT).await {
            // The checkpoint continues in the background. Postpone the restart to a later
            // maintenance run, when there will be less data to flush.
            Err(SessionError::TimedOut(_)) => return Ok(()),
            done => done?,
        }
        let restarting = self.restart_with_slots(postgres, client, &upstream, &names);
        if let Some(ended) = postgres.run(restarting).await? {
            let postgres = postgres.clone();
            drop(tokio::spawn(
                async move { hold_until_streaming(&postgres, upstream, ended).await },
            ));
        }
        Ok(())
    }

    /// Returns the run ID of the server that is shutting down, or `None` if a restart is not safe
    /// now.
    async fn restart_with_slots(
        &self,
        postgres: &OsPostgres,
        client: &Session,
        upstream: &Session,
        names: &[String],
    ) -> Result<Option<String>, PostgresError> {
        let instance = self.server.instance();
        let seen = postgres.observation().await?;
        let Some(server) = postmaster(&instance.data) else { return Ok(None) };
        // An election may have begun since the slots were compared.
        let may_restart = seen.role == ServerRole::Standby
            && seen.promoting.is_none()
            && seen.receiver.is_some()
            && !seen.details.serves_backup;
        if !may_restart {
            return Ok(None);
        }
        for name in names {
            user_slots::load(instance, client, upstream, name).await?;
            self.notes.lock().note_restart_for(name);
        }
        tracing::info!(
            "restarting the standby to load logical replication slot {}, so that its subscriber \
             can continue after a switchover",
            names.join(", ")
        );
        // The agent restarts the server after this fast shutdown.
        kill_process(server.pid, Signal::INT).map_err(|error| transient(error.into()))?;
        Ok(Some(server.run_id))
    }

    /// Warns if a logical subscriber could diverge from the cluster after a failover. Each slot is
    /// reported only once.
    fn warn_of_subscribers(&self, own: &[UserSlot]) {
        let advice = if self.server.instance().installation.major() >= 17 {
            "use ALTER SUBSCRIPTION … SET (failover = true) to prevent this"
        } else {
            "preventing this requires PostgreSQL 17 or later"
        };
        let mut notes = self.notes.lock();
        for slot in own.iter().filter(|slot| slot.logical && !slot.failover) {
            if notes.named.insert(slot.name.clone()) {
                tracing::warn!(
                    "after a failover, the subscriber using replication slot {} may have changes \
                     that are missing on the new primary; {advice}",
                    slot.name
                );
            }
        }
    }
}

fn names(slots: &[UserSlot]) -> BTreeSet<String> {
    slots.iter().map(|slot| slot.name.clone()).collect()
}

/// Keeps the `turn` session open until this standby is streaming again, so that no other standby
/// restarts in the meantime.
async fn hold_until_streaming(postgres: &OsPostgres, turn: Session, ended: String) {
    let begun = Instant::now();
    while begun.elapsed() < RESTART_MAX && !turn.is_closed() {
        sleep(Duration::from_secs(1)).await;
        let server = postmaster(&postgres.instance().data);
        let restarted = server.is_some_and(|server| server.run_id != ended);
        if restarted && postgres.observation().await.is_ok_and(|seen| seen.receiver.is_some()) {
            break;
        }
    }
}
