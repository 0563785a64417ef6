//! Builds an observation from the state that a running server reports.

use std::io;
use std::path::Path;
use std::time::Duration;

use parking_lot::Mutex;
use pg_replica_protocol::ids::{Lsn, Timeline};
use pg_replica_protocol::postgres::{
    AttachedStandby, Details, Observation, PortActivity, Process, ServerFacts, ServerRole,
    SyncStandbys, WalReceiver,
};
use rustix::process::Pid;

use crate::postgres::configuration::conninfo::{address_in, is_forwarded, value_of};
use crate::postgres::configuration::hba::accepts_clients;
use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::configuration::names::parse_application_name;
use crate::postgres::directory_state::DirectoryState;
use crate::postgres::process::progress::is_suspended;
use crate::postgres::process::server_state::{
    ObservedRole, ObservedStandby, ServerState, Walsender,
};
use crate::postgres::replication::sync_standbys::SettledSync;
use crate::postgres::replication::upstream::FollowedUpstream;
use crate::postgres::wal::timeline_epochs::TimelineEpochs;
use crate::postgres::wal::timeline_history::{TimelineHistory, newest_with_wal};

use super::from_files::without_unreached_timelines;

/// Finds the server's current timeline. On a standby, this is the newest timeline for which there
/// is local WAL.
///
/// On a standby, we have to list `pg_wal`, which may contain thousands of files. The result is
/// therefore cached until the WAL receiver or its timeline changes.
#[derive(Debug, Default)]
pub(super) struct CurrentTimeline(Mutex<Option<(Stream, Timeline)>>);

/// The process ID of a WAL receiver, and the timeline that it is streaming.
type Stream = (i32, Timeline);

impl CurrentTimeline {
    pub(super) fn of(&self, data: &Path, state: &ServerState) -> Timeline {
        let standby = match &state.role {
            ObservedRole::Primary(primary) => return primary.timeline,
            ObservedRole::Standby(standby) => standby,
        };
        let stream = standby.receiver_pid.zip(standby.stream().map(|stream| stream.timeline));
        let cached = self.0.lock().take().filter(|(known, _)| Some(*known) == stream);
        let on_disk = cached.map_or_else(|| newest_with_wal(data), |(_, timeline)| timeline);
        *self.0.lock() = stream.map(|stream| (stream, on_disk));

        let received = standby.connection.as_ref().map(|connection| connection.timeline);
        on_disk.max(standby.replay_timeline).max(received.unwrap_or_default())
    }
}

/// `at_end_of_wal` is true if the server is a standby that has replayed all its local WAL and has
/// no WAL receiver.
pub(super) fn interpret(
    instance: &PostgresInstance,
    state: &ServerState,
    timeline: Timeline,
    upstream: &FollowedUpstream,
    at_end_of_wal: bool,
    settled: Option<SettledSync>,
) -> io::Result<Observation> {
    let primary = state.primary();
    let standby = state.standby();
    let (role, flush_lsn) = match &state.role {
        ObservedRole::Primary(primary) => (ServerRole::Primary, Some(primary.flush_lsn)),
        ObservedRole::Standby(standby) => (ServerRole::Standby, end_of_wal(standby, at_end_of_wal)),
    };
    let history = TimelineHistory::read(&instance.data, timeline)?;
    let epochs = TimelineEpochs::observe(&instance.data, &history, state.in_recovery())?;
    let origins = epochs.origins(&history);
    // A server that accepts connections has reached consistency.
    let end_at_primary = standby.and_then(|standby| standby.stream()?.upstream_lsn);
    let directory = DirectoryState::note_consistent(&instance.data, flush_lsn, end_at_primary)?;
    Ok(Observation {
        system_id: Some(state.system_id),
        created_by: epochs.created_by,
        is_adopted: epochs.is_adopted,
        ever_started: true,
        process: Process::Up,
        role,
        complete: true,
        restored: directory.may_lack_commits(),
        history: without_unreached_timelines(origins, flush_lsn),
        flush_lsn,
        replay_lsn: standby.map_or(flush_lsn, |standby| standby.replay_lsn),
        replay_hold: standby.and_then(ObservedStandby::replay_hold),
        waits_for_wal_disk: primary.is_some_and(|primary| primary.waits_for_wal_disk),
        client_commits: primary.map_or(0, |primary| primary.client_commits),
        last_commit_lsn: primary.map(|primary| primary.last_commit_lsn),
        has_stopped_commits: primary.is_some_and(|primary| primary.has_stopped_commits),
        port: PortActivity {
            silent_ms: state.port_silent_ms,
            has_remote_clients: state.has_remote_clients,
        },
        user_slots: state.user_slots(),
        receiver: standby.and_then(|standby| wal_receiver(standby, upstream)),
        attached_standbys: state.walsenders.iter().filter_map(attached_standby).collect(),
        sync: sync_standbys(instance, state, settled),
        accepts_clients: accepts_clients(instance),
        details: Details {
            serves_backup: state.walsenders.iter().any(|walsender| walsender.sends_backup),
            extension: Some(state.extension_version.clone()),
            ..Details::default()
        },
        server: Some(ServerFacts {
            version: state.server_version,
            started_ms: state.started_ms,
            replayed_ms: standby.and_then(|standby| standby.replayed_ms),
            replay_paused: standby.is_some_and(|standby| standby.is_paused),
        }),
        ..Observation::of_empty_directory()
    })
}

/// The end of the WAL on a standby's disk; `None` while that is unknown.
fn end_of_wal(standby: &ObservedStandby, at_end_of_wal: bool) -> Option<Lsn> {
    if at_end_of_wal {
        // The receive LSN cannot be used, because it may point into the middle of a record.
        standby.replay_lsn
    } else if standby.waits_for_wal() && standby.connection.is_none() {
        // There may be complete records that the startup process has not read yet.
        None
    } else if standby.receive_lsn.is_some() || standby.waits_for_wal() {
        // After a restart, the receive LSN starts at a segment boundary, behind the replay LSN.
        standby.receive_lsn.max(standby.replay_lsn)
    } else {
        // The standby is still replaying the WAL that it had when it started.
        None
    }
}

/// Returns the synchronous standbys, provided that every server process is known to be using the
/// reported setting.
fn sync_standbys(
    instance: &PostgresInstance,
    state: &ServerState,
    settled: Option<SettledSync>,
) -> SyncStandbys {
    let shown = state.sync();
    if state.in_recovery() && shown.blocks_commits() {
        return SyncStandbys::default();
    }
    let has_settled = settled.as_ref().is_some_and(|settled| settled.names == shown);
    if !has_settled && let Some(settled) = settled {
        settled.invalidate(instance);
    }
    // This placeholder never matches a valid value, so the agent will set the synchronous standbys
    // again.
    let unknown = SyncStandbys { confirmations: u32::MAX, ..SyncStandbys::default() };
    if has_settled { shown.parse().unwrap_or(unknown) } else { unknown }
}

fn wal_receiver(standby: &ObservedStandby, upstream: &FollowedUpstream) -> Option<WalReceiver> {
    // After `primary_conninfo` changes, the old receiver may keep running briefly.
    let conninfo = &standby.connection.as_ref()?.conninfo;
    let (_, epoch) = parse_application_name(value_of(conninfo, "application_name")?)?;
    let node = upstream.member_at(address_in(conninfo)?)?;
    let stream = standby.stream();
    let silent = Duration::from_millis(stream.map_or(0, |stream| stream.silent_ms));
    // An idle primary sends no WAL for seconds at a time, but still responds to pings.
    let unanswered = upstream.ping.as_ref().and_then(|ping| ping.silent_for());
    let silent_for = unanswered.map_or(silent, |unanswered| silent.min(unanswered));
    Some(WalReceiver {
        upstream: node,
        epoch,
        silent_for,
        upstream_end: stream.and_then(|it| it.upstream_lsn),
        is_stuck: standby.receiver_pid.and_then(Pid::from_raw).is_some_and(is_suspended),
        upstream_is_read_only: upstream.ping.as_ref().is_some_and(|ping| ping.is_read_only()),
        is_forwarded: is_forwarded(conninfo),
    })
}

fn attached_standby(walsender: &Walsender) -> Option<AttachedStandby> {
    let (node, epoch) = parse_application_name(&walsender.name)?;
    let flush_lsn = walsender.flush_lsn.unwrap_or_default();
    walsender.is_streaming.then_some(AttachedStandby { node, epoch, flush_lsn })
}
