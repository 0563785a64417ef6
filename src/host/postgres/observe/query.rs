//! Asking a running server for its state.
//!
//! This happens ten times a second, so the node asks only for what can have changed. The order of
//! the values in a query matters:
//!
//! - The synchronous standbys are read before the LSNs. If the setting changes in between, no
//!   commit that was acknowledged under the old one is missing from the reported flush LSN.
//! - Whether a receiver or the startup process is active is read before what they have received and
//!   replayed.
//!
//! Nothing here waits for a lock. So no query names a table or a view, and none reads the control
//! file: the server holds a lock while it syncs that, which may take seconds.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pg_replica_protocol::ids::{Lsn, SystemId, Timeline};
use pg_replica_protocol::postgres::ReplayHold;
use tokio::time::{Instant, timeout};

use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::configuration::sync_standby_names::SyncStandbyNames;
use crate::postgres::process::session::{
    HAS_RIGHTS, KeptSessions, LOCAL_TIMEOUT, Row, Session, SessionError,
};
use crate::postgres::wal::parse_lsn;
use crate::postgres::wal::timeline_history::newest_with_wal;

/// What the queries for a primary and for a standby have in common.
const SETTINGS: &str = "current_setting('synchronous_standby_names') as sync_names, \
     current_setting('pg_replica.sync_epoch', true) as sync_epoch";

/// The columns for a standby from `pg_stat_get_wal_receiver()`.
const RECEIVER: &str = "pid, status, received_tli, latest_end_lsn, conninfo, \
     date_part('epoch', clock_timestamp() - last_msg_receipt_time) as silent_seconds";

/// What matters only without a stream, or if the replay is behind. It costs as much as the rest.
const STARTUP: &str = "\
     (select pid from pg_stat_get_activity(null) where backend_type = 'startup') as startup_pid, \
     (select wait_event from pg_stat_get_activity(null) where backend_type = 'startup') \
     as startup_wait, \
     date_part('epoch', current_setting('wal_retrieve_retry_interval')::interval) as retry_seconds";

/// The same columns, where they do not matter.
const NO_STARTUP: &str = "null as startup_pid, null as startup_wait, null as retry_seconds";

const REPLAY: &str = "\
     pg_last_wal_receive_lsn() as receive_lsn, pg_last_wal_replay_lsn() as replay_lsn, \
     date_part('epoch', pg_last_xact_replay_timestamp()) as replayed, \
     case when pg_is_in_recovery() then pg_is_wal_replay_paused() end as replay_paused, \
     pg_is_in_recovery() as in_recovery";

/// The walsenders, without the nodes' own sessions, which are in the state `startup`. Then the
/// replication slots of users.
const WALSENDERS: &str = "\
     select pid, state, flush_lsn, null as slot \
     from pg_stat_get_wal_senders() where state <> 'startup' \
     union all select null, null, null, slot_name::text from pg_get_replication_slots() \
     where not temporary and slot_name !~ '^pg_(replica_|[0-9]+_sync_)' \
     and wal_status is distinct from 'lost'";

const WAITS_FOR_WAL_DISK: &str = "select exists (select from pg_stat_get_activity(null) \
     where wait_event_type in ('LWLock', 'IO') \
     and wait_event ~* '^wal(write|sync|insert|bufmapping|init)')";

const WALSENDER_NAMES: &str = "select pid, application_name from pg_stat_get_activity(null) \
     where backend_type = 'walsender'";

const RUN: &str = "select current_setting('server_version_num') as version, \
     date_part('epoch', pg_postmaster_start_time()) as started, \
     pg_size_bytes(current_setting('wal_segment_size')) as segment_bytes, \
     current_setting('pg_replica.version', true) as extension";

/// After a longer pause between two observations, a process ID may mean another process.
const PID_MEMORY: Duration = Duration::from_secs(1);

/// The state of the server.
#[derive(Debug, Default)]
pub(super) struct ServerState {
    pub(super) run: ServerRun,
    pub(super) in_recovery: bool,
    pub(super) sync: SyncStandbyNames,
    /// The timeline that a primary writes to, or the newest that a standby has WAL of.
    pub(super) timeline: Timeline,
    /// The flush LSN of a primary.
    pub(super) flush_lsn: Option<Lsn>,
    pub(super) receiver: Option<Receiver>,
    /// The startup process, what it is waiting for, and `wal_retrieve_retry_interval`. All three
    /// may be missing while the standby streams and has replayed everything.
    pub(super) startup_pid: Option<i32>,
    startup_wait: Option<String>,
    pub(super) retry_seconds: f64,
    pub(super) receive_lsn: Option<Lsn>,
    pub(super) replay_lsn: Option<Lsn>,
    /// When the last transaction that was replayed had been committed, in seconds since 1970.
    pub(super) replayed: Option<f64>,
    pub(super) replay_paused: bool,
    pub(super) waits_for_wal_disk: bool,
    pub(super) user_slots: BTreeSet<String>,
    pub(super) walsenders: Vec<Walsender>,
}

/// What does not change while the server runs.
#[derive(Clone, Debug, Default)]
pub(super) struct ServerRun {
    pub(super) system_id: SystemId,
    pub(super) version: u32,
    /// In seconds since 1970.
    pub(super) started: f64,
    pub(super) segment_bytes: u64,
    /// The version of the extension; `None` if the server has not loaded it.
    pub(super) extension: Option<String>,
}

#[derive(Debug)]
pub(super) struct Receiver {
    pub(super) is_streaming: bool,
    /// The flush LSN of the primary in its last message.
    end_at_primary: Option<Lsn>,
    pub(super) silent_seconds: Option<f64>,
    pub(super) conninfo: String,
}

#[derive(Debug)]
pub(super) struct Walsender {
    pub(super) name: String,
    pub(super) state: String,
    pub(super) flush_lsn: Option<Lsn>,
}

/// A session with the prepared queries, and what its earlier answers still tell.
pub(super) struct PreparedSession {
    session: Session,
    run: ServerRun,
    known: KnownTimeline,
    /// The `application_name` of each walsender, by its process ID.
    names: BTreeMap<i32, String>,
    asked_at: Instant,
}

#[derive(Clone, Copy)]
enum KnownTimeline {
    Nothing,
    /// A primary stays one, and keeps its timeline.
    Primary(Timeline),
    /// A standby has this timeline for as long as the stream is the same.
    Streaming(Stream, Timeline),
}

/// The process ID of a WAL receiver that streams, and its timeline.
type Stream = (i32, Timeline);

impl Receiver {
    pub(super) fn end_at_primary(&self) -> Option<Lsn> {
        self.end_at_primary.filter(|end| *end > Lsn(0) && self.is_streaming)
    }
}

impl Walsender {
    pub(super) fn sends_backup(&self) -> bool {
        self.state == "backup"
    }
}

impl ServerState {
    /// Whether the WAL receiver is receiving WAL.
    pub(super) fn is_streaming(&self) -> bool {
        self.receiver.as_ref().is_some_and(|it| it.is_streaming)
    }

    /// Why the startup process does not replay the WAL that it has.
    pub(super) fn replay_hold(&self) -> Option<ReplayHold> {
        match self.startup_wait.as_deref()? {
            "RecoveryPause" => Some(ReplayHold::Paused),
            "RecoveryApplyDelay" => Some(ReplayHold::Delayed),
            // PostgreSQL 19 has renamed `BufferPin` to `BufferCleanup`. A barrier waits for every
            // session, also for one whose client does not read. The last two are locks.
            "RecoveryConflictSnapshot"
            | "RecoveryConflictTablespace"
            | "BufferPin"
            | "BufferCleanup"
            | "ProcSignalBarrier"
            | "relation"
            | "virtualxid" => Some(ReplayHold::Query),
            _ => None,
        }
    }

    /// Whether the startup process waits for more WAL, because it found nothing more to replay.
    pub(super) fn waits_for_wal(&self) -> bool {
        matches!(
            self.startup_wait.as_deref(),
            Some("RecoveryWalStream" | "RecoveryRetrieveRetryInterval")
        )
    }
}

/// Asks on the session of the last observation. If somebody has ended that, it takes another one.
pub(super) async fn query(
    instance: &PostgresInstance,
    sessions: &KeptSessions,
    last: &mut Option<PreparedSession>,
) -> Result<ServerState, SessionError> {
    let mut usable = last.take().filter(|it| it.session.is_reusable());
    loop {
        let is_new = usable.is_none();
        let mut prepared = match usable.take() {
            Some(prepared) => prepared,
            None => PreparedSession::new(sessions.take(instance).await?).await?,
        };
        let state = timeout(LOCAL_TIMEOUT, prepared.state(instance)).await;
        match state.unwrap_or(Err(SessionError::TimedOut(LOCAL_TIMEOUT))) {
            Ok(state) => {
                *last = Some(prepared);
                return Ok(state);
            }
            Err(why) if is_new || matches!(why, SessionError::TimedOut(_)) => return Err(why),
            Err(_) => {}
        }
    }
}

fn statements() -> String {
    let standby = |startup: &str| {
        format!(
            "select {HAS_RIGHTS} as has_rights, {SETTINGS}, {RECEIVER}, {startup}, {REPLAY} \
             from pg_stat_get_wal_receiver()"
        )
    };
    format!(
        "prepare of_primary as select {HAS_RIGHTS} as has_rights, {SETTINGS}, \
         pg_current_wal_flush_lsn() as flush_lsn, pg_current_wal_insert_lsn() as insert_lsn; \
         prepare of_standby as {}; prepare of_stream as {}; prepare walsenders as {WALSENDERS}",
        standby(STARTUP),
        standby(NO_STARTUP)
    )
}

fn lsn(row: &Row, column: &str) -> Option<Lsn> {
    row.text(column).and_then(parse_lsn)
}

fn text(row: &Row, column: &str) -> String {
    row.text(column).unwrap_or_default().to_owned()
}

/// The stream of a standby; `None` if it has none, or has not replayed all of it.
fn stream(row: &Row) -> Option<Stream> {
    let stream = (row.number("pid")?, Timeline(row.number("received_tli")?));
    let has_replayed =
        lsn(row, "replay_lsn") >= lsn(row, "receive_lsn") && row.text("replay_paused") == Some("f");
    (row.text("status") == Some("streaming") && has_replayed).then_some(stream)
}

impl PreparedSession {
    pub(super) async fn new(session: Session) -> Result<Self, SessionError> {
        let prepare = format!("{}; {RUN}", statements());
        let row = session.row(&prepare, LOCAL_TIMEOUT).await?;
        let system = session.row("IDENTIFY_SYSTEM", LOCAL_TIMEOUT).await?;
        let run = ServerRun {
            system_id: system.number("systemid").map(SystemId).unwrap_or_default(),
            version: row.number("version").unwrap_or_default(),
            started: row.number("started").unwrap_or_default(),
            segment_bytes: row.number("segment_bytes").unwrap_or_default(),
            extension: row.text("extension").map(ToOwned::to_owned),
        };
        let (names, asked_at) = (BTreeMap::new(), Instant::now());
        Ok(Self { session, run, known: KnownTimeline::Nothing, names, asked_at })
    }

    async fn state(&mut self, instance: &PostgresInstance) -> Result<ServerState, SessionError> {
        if std::mem::replace(&mut self.asked_at, Instant::now()).elapsed() > PID_MEMORY {
            self.names.clear();
            self.known = KnownTimeline::Nothing;
        }
        if let KnownTimeline::Streaming(known, timeline) = self.known {
            let (row, state) = self.execute("of_stream").await?;
            if stream(&row) == Some(known) {
                return Ok(of_standby(&row, ServerState { timeline, ..state }));
            }
        }
        let timeline = if let KnownTimeline::Primary(timeline) = self.known {
            timeline
        } else {
            let replays =
                self.session.row("IDENTIFY_SYSTEM", LOCAL_TIMEOUT).await?.number("timeline");
            let (row, state) = self.execute("of_standby").await?;
            if row.is_true("in_recovery") {
                let timeline =
                    Timeline(replays.max(row.number("received_tli")).unwrap_or_default());
                let timeline = timeline.max(newest_with_wal(&instance.data));
                self.known = stream(&row)
                    .map_or(KnownTimeline::Nothing, |it| KnownTimeline::Streaming(it, timeline));
                return Ok(of_standby(&row, ServerState { timeline, ..state }));
            }
            self.timeline_of_primary().await?
        };
        self.known = KnownTimeline::Primary(timeline);
        let (row, state) = self.execute("of_primary").await?;
        let waits_for_wal_disk = lsn(&row, "flush_lsn") != lsn(&row, "insert_lsn")
            && self.session.row(WAITS_FOR_WAL_DISK, LOCAL_TIMEOUT).await?.is_true(0);
        Ok(ServerState { timeline, flush_lsn: lsn(&row, "flush_lsn"), waits_for_wal_disk, ..state })
    }

    /// There may be WAL of newer timelines, which a primary does not use.
    async fn timeline_of_primary(&self) -> Result<Timeline, SessionError> {
        const WRITES_TO: &str =
            "select ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::bigint";
        let row = self.session.row(WRITES_TO, LOCAL_TIMEOUT).await?;
        Ok(Timeline(row.number(0).unwrap_or_default()))
    }

    /// Runs a prepared query. Returns its row, and the state that every server has.
    async fn execute(&mut self, name: &str) -> Result<(Row, ServerState), SessionError> {
        let both = format!("execute {name}; execute walsenders");
        let mut rows = self.session.rows(&both, LOCAL_TIMEOUT).await?.into_iter();
        let row = rows.next().filter(|row| row.is_true("has_rights"));
        let row =
            row.ok_or_else(|| SessionError::Failed("the session has lost its rights".into()))?;
        let (walsenders, slots): (Vec<Row>, Vec<Row>) =
            rows.partition(|row| row.text("pid").is_some());
        let state = ServerState {
            run: self.run.clone(),
            sync: SyncStandbyNames {
                names: text(&row, "sync_names"),
                epoch: text(&row, "sync_epoch"),
            },
            walsenders: self.walsenders(&walsenders).await?,
            user_slots: slots.iter().map(|slot| text(slot, "slot")).collect(),
            ..ServerState::default()
        };
        Ok((row, state))
    }

    async fn walsenders(&mut self, rows: &[Row]) -> Result<Vec<Walsender>, SessionError> {
        let pid = |row: &Row| row.number::<i32>("pid").unwrap_or_default();
        if rows.iter().any(|row| !self.names.contains_key(&pid(row))) {
            let names = self.session.rows(WALSENDER_NAMES, LOCAL_TIMEOUT).await?;
            self.names =
                names.iter().map(|row| (pid(row), text(row, "application_name"))).collect();
        }
        self.names.retain(|known, _| rows.iter().any(|row| pid(row) == *known));
        let walsender = |row: &Row| {
            let name = self.names.get(&pid(row))?.clone();
            Some(Walsender { name, state: text(row, "state"), flush_lsn: lsn(row, "flush_lsn") })
        };
        Ok(rows.iter().filter_map(walsender).collect())
    }
}

/// Adds the columns that only a standby has.
fn of_standby(row: &Row, state: ServerState) -> ServerState {
    let receiver = row.text("pid").map(|_| Receiver {
        is_streaming: row.text("status") == Some("streaming"),
        end_at_primary: lsn(row, "latest_end_lsn"),
        silent_seconds: row.number("silent_seconds"),
        conninfo: text(row, "conninfo"),
    });
    ServerState {
        in_recovery: true,
        receiver,
        startup_pid: row.number("startup_pid"),
        startup_wait: row.text("startup_wait").map(ToOwned::to_owned),
        retry_seconds: row.number("retry_seconds").unwrap_or_default(),
        receive_lsn: lsn(row, "receive_lsn"),
        replay_lsn: lsn(row, "replay_lsn"),
        replayed: row.number("replayed"),
        replay_paused: row.is_true("replay_paused"),
        ..state
    }
}

#[cfg(test)]
mod tests {
    /// The server holds a lock while it syncs its control file, which takes seconds on a slow disk.
    #[test]
    fn an_observation_does_not_wait_for_the_control_file() {
        assert!(!super::statements().contains("pg_control_"));
    }
}
