//! Querying a running server, and what its answer means.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use futures_util::future::try_join;
use pg_replica_protocol::ids::{Lsn, SystemId, Timeline};
use pg_replica_protocol::postgres::{
    AttachedStandby, Observation, Process, ReplayHold, ServerFacts, Side, SyncStandbys, WalReceiver,
};
use serde::Deserialize;
use tokio::time::timeout;

use crate::postgres::configuration::conninfo::{address_in, value_of};
use crate::postgres::configuration::hba::accepts_clients;
use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::configuration::names::parse_application_name;
use crate::postgres::configuration::sync_standby_names::SyncStandbyNames;
use crate::postgres::process::session::{LOCAL_TIMEOUT, Session, SessionError, connect};
use crate::postgres::replication::sync_standbys::SettledSync;
use crate::postgres::replication::upstream::FollowedUpstream;
use crate::postgres::wal::completeness::{self, Missing};
use crate::postgres::wal::parse_lsn;
use crate::postgres::wal::timeline_epochs::TimelineEpochs;
use crate::postgres::wal::timeline_history::{TimelineHistory, newest_with_wal};

use super::from_files::without_unreached_timelines;

/// One query, so that the values are from nearly the same moment. Their order matters:
///
/// - The synchronous standbys are read before the LSNs. If the setting changes in between, no
///   commit that was acknowledged under the old one is missing from the reported flush LSN.
/// - Whether a receiver or the startup process is active is read before what they have received and
///   replayed.
///
/// Nothing in it waits for a lock of the server. (`pg_control_system` and `pg_control_checkpoint`
/// would: the server holds it while it syncs its control file, which may take seconds.)
const QUERY: &str = "\
select json_build_object(
    'in_recovery', pg_is_in_recovery(),
    'sync_names', current_setting('synchronous_standby_names'),
    'is_weakened', current_setting('fsync') <> 'on'
        or current_setting('full_page_writes') <> 'on'
        or current_setting('synchronous_commit') <> 'on' and exists (
            select from pg_settings where name = 'synchronous_commit'
            and source in ('configuration file', 'command line', 'default')),
    'extension', current_setting('pg_replica.version', true),
    'sync_epoch', coalesce(current_setting('pg_replica.sync_epoch', true), ''),
    'insert_timeline', case when pg_is_in_recovery() then null
        else ('x' || substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8))::bit(32)::int end,
    'flush_lsn', case when pg_is_in_recovery() then null
        else pg_current_wal_flush_lsn()::text end,
    'receiver', (select json_build_object(
            'status', status,
            'timeline', received_tli,
            'end_at_primary', latest_end_lsn::text,
            'silent_seconds', extract(epoch from clock_timestamp() - last_msg_receipt_time),
            'conninfo', conninfo)
        from pg_stat_wal_receiver),
    'startup_pid', (select pid from pg_stat_activity where backend_type = 'startup'),
    'startup_wait', (select wait_event from pg_stat_activity where backend_type = 'startup'),
    'receive_lsn', pg_last_wal_receive_lsn()::text,
    'replay_lsn', pg_last_wal_replay_lsn()::text,
    'segment_bytes', pg_size_bytes(current_setting('wal_segment_size')),
    'retry_seconds', extract(epoch from current_setting('wal_retrieve_retry_interval')::interval),
    'primary_conninfo', current_setting('primary_conninfo'),
    'version', current_setting('server_version_num')::int,
    'started', extract(epoch from pg_postmaster_start_time()),
    'replayed', case when pg_is_in_recovery()
        then extract(epoch from pg_last_xact_replay_timestamp()) end,
    'replay_paused', case when pg_is_in_recovery()
        then pg_is_wal_replay_paused() else false end,
    'waits_for_wal_disk', case when pg_is_in_recovery() then false
        when pg_current_wal_insert_lsn() = pg_current_wal_flush_lsn() then false
        else exists (select from pg_stat_get_activity(null)
            where wait_event_type in ('LWLock', 'IO')
            and wait_event ~* '^wal(write|sync|insert|bufmapping|init)') end,
    'user_slots', array(select slot_name from pg_get_replication_slots()
        where not temporary and slot_name !~ '^pg_(replica_|[0-9]+_sync_)'
        and wal_status is distinct from 'lost'),
    'walsenders', (select coalesce(json_agg(json_build_object(
            'name', application_name, 'state', state, 'flush_lsn', flush_lsn::text)), '[]')
        from pg_stat_replication)
)::text";

/// The result of the query.
#[derive(Debug, Deserialize)]
pub(super) struct ServerState {
    pub(super) in_recovery: bool,
    sync_names: String,
    /// Whether somebody has changed a parameter on which the safety of commits depends. What was
    /// set for a role or a database only does not count: `restore_settings` removes that.
    is_weakened: bool,
    /// The version of the extension; `None` if the server has not loaded it.
    extension: Option<String>,
    sync_epoch: String,
    #[serde(skip)]
    system_id: SystemId,
    /// The timeline that a primary writes to, or that a standby replays.
    #[serde(skip)]
    pub(super) timeline: Timeline,
    /// The timeline that a primary writes to.
    insert_timeline: Option<u32>,
    flush_lsn: Option<String>,
    pub(super) receiver: Option<Receiver>,
    pub(super) startup_pid: Option<i32>,
    /// What the startup process is waiting for.
    startup_wait: Option<String>,
    receive_lsn: Option<String>,
    replay_lsn: Option<String>,
    pub(super) segment_bytes: u64,
    /// `wal_retrieve_retry_interval`.
    pub(super) retry_seconds: f64,
    primary_conninfo: String,
    version: u32,
    /// In seconds since 1970, like `replayed`.
    started: f64,
    replayed: Option<f64>,
    replay_paused: bool,
    waits_for_wal_disk: bool,
    user_slots: BTreeSet<String>,
    walsenders: Vec<Walsender>,
}

#[derive(Debug, Deserialize)]
pub(super) struct Receiver {
    status: String,
    timeline: Option<u32>,
    /// The flush LSN of the primary in its last message.
    end_at_primary: Option<String>,
    silent_seconds: Option<f64>,
    conninfo: Option<String>,
}

impl Receiver {
    fn end_at_primary(&self) -> Option<Lsn> {
        let end = self.end_at_primary.as_deref().and_then(parse_lsn);
        end.filter(|end| *end > Lsn(0) && self.status == "streaming")
    }
}

#[derive(Debug, Deserialize)]
struct Walsender {
    name: String,
    state: Option<String>,
    flush_lsn: Option<String>,
}

impl Walsender {
    fn sends_backup(&self) -> bool {
        self.state.as_deref() == Some("backup")
    }
}

impl ServerState {
    pub(super) fn receive_lsn(&self) -> Option<Lsn> {
        self.receive_lsn.as_deref().and_then(parse_lsn)
    }

    pub(super) fn replay_lsn(&self) -> Option<Lsn> {
        self.replay_lsn.as_deref().and_then(parse_lsn)
    }

    /// Whether the WAL receiver is receiving WAL.
    pub(super) fn is_streaming(&self) -> bool {
        self.receiver.as_ref().is_some_and(|it| it.status == "streaming")
    }

    /// Why the startup process does not replay the WAL that it has.
    fn replay_hold(&self) -> Option<ReplayHold> {
        match self.startup_wait.as_deref()? {
            "RecoveryPause" => Some(ReplayHold::Paused),
            "RecoveryApplyDelay" => Some(ReplayHold::Delayed),
            // The last two are locks.
            "RecoveryConflictSnapshot"
            | "RecoveryConflictTablespace"
            | "BufferPin"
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

/// Runs the query, on the connection of the last observation if that still works.
pub(super) async fn query(
    instance: &PostgresInstance,
    session: &mut Option<Session>,
) -> Result<ServerState, SessionError> {
    let open = match session.take() {
        Some(open) if !open.is_closed() => open,
        Some(_) | None => {
            let open = connect(instance).await?;
            open.execute(&format!("prepare observe as {QUERY}"), LOCAL_TIMEOUT).await?;
            open
        }
    };
    let answers = async {
        // Both are sent at once, and answered in this order.
        let system = open.row("IDENTIFY_SYSTEM", LOCAL_TIMEOUT);
        let answer = open.row("execute observe", LOCAL_TIMEOUT);
        let (system, answer) = try_join(system, answer).await?;
        let state = serde_json::from_str(answer.text(0).unwrap_or_default());
        let mut state: ServerState =
            state.map_err(|error| SessionError::Failed(error.to_string()))?;
        state.system_id = system.number(0).map(SystemId).unwrap_or_default();
        state.timeline = system.number(1).map(Timeline).unwrap_or_default();
        Ok(state)
    };
    let state = timeout(LOCAL_TIMEOUT, answers).await;
    let state = state.unwrap_or(Err(SessionError::TimedOut(LOCAL_TIMEOUT)))?;
    *session = Some(open);
    Ok(state)
}

/// `at_end_of_wal`: the server is a standby without a receiver and has replayed all WAL on its
/// disk.
pub(super) fn interpret(
    instance: &PostgresInstance,
    state: &ServerState,
    upstream: &FollowedUpstream,
    at_end_of_wal: bool,
    settled: Option<SettledSync>,
) -> io::Result<Observation> {
    let side = if state.in_recovery { Side::Standby } else { Side::Primary };
    let flush_lsn = flush_lsn(state, side, at_end_of_wal);
    let timeline = match state.insert_timeline {
        // There may be WAL of other timelines, which a primary does not use.
        Some(writes) => Timeline(writes),
        None => {
            let received = state.receiver.as_ref().and_then(|receiver| receiver.timeline);
            let received = Timeline(received.unwrap_or_default());
            state.timeline.max(received).max(newest_with_wal(&instance.data))
        }
    };
    let history = TimelineHistory::read(&instance.data, timeline)?;
    let origins = TimelineEpochs::observe(&instance.data, &history)?.origins(&history);
    // A server that answers queries is consistent.
    let end_at_primary = state.receiver.as_ref().and_then(|receiver| receiver.end_at_primary());
    let missing = completeness::note_consistent(&instance.data, flush_lsn, end_at_primary)?;
    Ok(Observation {
        system_id: Some(state.system_id),
        ever_started: true,
        process: Process::Up,
        side,
        complete: true,
        restored: missing == Missing::RecentCommits,
        history: without_unreached_timelines(origins, flush_lsn),
        flush_lsn,
        replay_lsn: if side == Side::Primary { flush_lsn } else { state.replay_lsn() },
        replay_hold: state.replay_hold(),
        waits_for_wal_disk: state.waits_for_wal_disk,
        user_slots: state.user_slots.clone(),
        receiver: wal_receiver(state, upstream),
        attached_standbys: state.walsenders.iter().filter_map(attached_standby).collect(),
        sync: sync_standbys(instance, state, settled),
        accepts_clients: accepts_clients(instance),
        serves_backup: state.walsenders.iter().any(Walsender::sends_backup),
        extension: state.extension.clone(),
        server: Some(ServerFacts {
            version: state.version,
            started_ms: milliseconds(state.started),
            replayed_ms: state.replayed.map(milliseconds),
            replay_paused: state.replay_paused,
        }),
        ..Observation::of_empty_directory()
    })
}

fn milliseconds(seconds: f64) -> u64 {
    let span = Duration::try_from_secs_f64(seconds).unwrap_or_default();
    u64::try_from(span.as_millis()).unwrap_or_default()
}

/// The end of the WAL on this host's disk; `None` while a standby cannot know it.
fn flush_lsn(state: &ServerState, side: Side, at_end_of_wal: bool) -> Option<Lsn> {
    let (receive_lsn, replay_lsn) = (state.receive_lsn(), state.replay_lsn());
    match side {
        Side::Primary => state.flush_lsn.as_deref().and_then(parse_lsn),
        // Not the receive LSN, which may be in the middle of a record.
        Side::Standby if at_end_of_wal => replay_lsn,
        // There may be complete records that the startup process has not read yet.
        Side::Standby if state.waits_for_wal() && state.receiver.is_none() => None,
        // After a restart the receive LSN begins at the start of a WAL file, before the replay LSN.
        Side::Standby if receive_lsn.is_some() || state.waits_for_wal() => {
            receive_lsn.max(replay_lsn)
        }
        // The standby still replays the WAL that it had when it started.
        Side::Standby => None,
    }
}

/// The synchronous standbys, if the setting that the server shows has settled.
fn sync_standbys(
    instance: &PostgresInstance,
    state: &ServerState,
    settled: Option<SettledSync>,
) -> SyncStandbys {
    let shown =
        SyncStandbyNames { names: state.sync_names.clone(), epoch: state.sync_epoch.clone() };
    if state.in_recovery && shown.blocks_commits() {
        return SyncStandbys::default();
    }
    let has_settled =
        !state.is_weakened && settled.as_ref().is_some_and(|settled| settled.names == shown);
    if let Some(settled) = settled.filter(|_| !has_settled) {
        settled.invalidate(instance);
    }
    // A value that differs from every valid one, so that the node sets the synchronous standbys
    // again.
    let unknown = SyncStandbys { confirmations: u32::MAX, ..SyncStandbys::default() };
    shown.parse().filter(|_| has_settled).unwrap_or(unknown)
}

fn wal_receiver(state: &ServerState, upstream: &FollowedUpstream) -> Option<WalReceiver> {
    let receiver = state.receiver.as_ref()?;
    // After a change of `primary_conninfo`, the old receiver may still run for a moment.
    let conninfo = receiver.conninfo.as_deref().unwrap_or(&state.primary_conninfo);
    let (_, epoch) = parse_application_name(value_of(conninfo, "application_name")?)?;
    let node = upstream.member_at(address_in(conninfo)?)?;
    let silent = receiver.silent_seconds.filter(|_| receiver.status == "streaming");
    let silent = Duration::from_secs_f64(silent.unwrap_or(0.0).max(0.0));
    // The stream of an idle primary is silent for seconds, but the primary answers queries.
    let unanswered = upstream.ping.as_ref().and_then(|ping| ping.silent_for());
    let silent_for = unanswered.map_or(silent, |unanswered| silent.min(unanswered));
    Some(WalReceiver { upstream: node, epoch, silent_for })
}

fn attached_standby(walsender: &Walsender) -> Option<AttachedStandby> {
    let (node, epoch) = parse_application_name(&walsender.name)?;
    let is_streaming = matches!(walsender.state.as_deref(), Some("streaming" | "catchup"));
    let flush_lsn = walsender.flush_lsn.as_deref().and_then(parse_lsn).unwrap_or_default();
    is_streaming.then_some(AttachedStandby { node, epoch, flush_lsn })
}

#[cfg(test)]
mod tests {
    use super::QUERY;

    /// The server holds a lock while it syncs its control file, which takes seconds on a slow disk.
    #[test]
    fn an_observation_does_not_wait_for_the_control_file() {
        assert!(!QUERY.contains("pg_control_"));
    }
}
