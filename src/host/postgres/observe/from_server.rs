//! What the answer of a running server means.

use std::io;
use std::time::Duration;

use pg_replica_protocol::ids::Lsn;
use pg_replica_protocol::postgres::{
    AttachedStandby, Details, Observation, Process, ServerFacts, Side, SyncStandbys, WalReceiver,
};

use crate::postgres::configuration::conninfo::{address_in, value_of};
use crate::postgres::configuration::hba::accepts_clients;
use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::configuration::names::parse_application_name;
use crate::postgres::replication::sync_standbys::SettledSync;
use crate::postgres::replication::upstream::FollowedUpstream;
use crate::postgres::wal::completeness::{self, Missing};
use crate::postgres::wal::timeline_epochs::TimelineEpochs;
use crate::postgres::wal::timeline_history::TimelineHistory;

use super::from_files::without_unreached_timelines;
use super::query::{ServerState, Walsender};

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
    let history = TimelineHistory::read(&instance.data, state.timeline)?;
    let epochs = TimelineEpochs::observe(&instance.data, &history, state.in_recovery)?;
    let origins = epochs.origins(&history);
    // A server that answers queries is consistent.
    let end_at_primary = state.receiver.as_ref().and_then(|receiver| receiver.end_at_primary());
    let missing = completeness::note_consistent(&instance.data, flush_lsn, end_at_primary)?;
    Ok(Observation {
        system_id: Some(state.run.system_id),
        created_by: epochs.created_by,
        is_adopted: epochs.is_adopted,
        ever_started: true,
        process: Process::Up,
        side,
        complete: true,
        restored: missing == Missing::RecentCommits,
        history: without_unreached_timelines(origins, flush_lsn),
        flush_lsn,
        replay_lsn: if side == Side::Primary { flush_lsn } else { state.replay_lsn },
        replay_hold: state.replay_hold(),
        waits_for_wal_disk: state.waits_for_wal_disk,
        user_slots: state.user_slots.clone(),
        receiver: wal_receiver(state, upstream),
        attached_standbys: state.walsenders.iter().filter_map(attached_standby).collect(),
        sync: sync_standbys(instance, state, settled),
        accepts_clients: accepts_clients(instance),
        details: Details {
            serves_backup: state.walsenders.iter().any(Walsender::sends_backup),
            extension: state.run.extension.clone(),
            ..Details::default()
        },
        server: Some(ServerFacts {
            version: state.run.version,
            started_ms: milliseconds(state.run.started),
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
    let (receive_lsn, replay_lsn) = (state.receive_lsn, state.replay_lsn);
    match side {
        Side::Primary => state.flush_lsn,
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
    let shown = &state.sync;
    if state.in_recovery && shown.blocks_commits() {
        return SyncStandbys::default();
    }
    let has_settled = settled.as_ref().is_some_and(|settled| settled.names == *shown);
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
    let conninfo = &receiver.conninfo;
    let (_, epoch) = parse_application_name(value_of(conninfo, "application_name")?)?;
    let node = upstream.member_at(address_in(conninfo)?)?;
    let silent = receiver.silent_seconds.filter(|_| receiver.is_streaming);
    let silent = Duration::from_secs_f64(silent.unwrap_or(0.0).max(0.0));
    // The stream of an idle primary is silent for seconds, but the primary answers queries.
    let unanswered = upstream.ping.as_ref().and_then(|ping| ping.silent_for());
    let silent_for = unanswered.map_or(silent, |unanswered| silent.min(unanswered));
    Some(WalReceiver { upstream: node, epoch, silent_for, upstream_end: receiver.end_at_primary() })
}

fn attached_standby(walsender: &Walsender) -> Option<AttachedStandby> {
    let (node, epoch) = parse_application_name(&walsender.name)?;
    let is_streaming = matches!(walsender.state.as_str(), "streaming" | "catchup");
    let flush_lsn = walsender.flush_lsn.unwrap_or_default();
    is_streaming.then_some(AttachedStandby { node, epoch, flush_lsn })
}
