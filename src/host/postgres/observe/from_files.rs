//! Builds an observation from the data directory when the server cannot be queried.

use pg_replica_protocol::ids::Lsn;
use pg_replica_protocol::postgres::{
    Observation, PostgresError, Process, ServerRole, TimelineOrigin, Unusable,
};

use crate::postgres::configuration::hba::accepts_clients;
use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::configuration::settings::ServerSettings;
use crate::postgres::data_directory::volumes;
use crate::postgres::directory_state::DirectoryState;
use crate::postgres::files::{transient, unreadable};
use crate::postgres::wal::control_file::ControlFile;
use crate::postgres::wal::timeline_epochs::TimelineEpochs;
use crate::postgres::wal::timeline_history::{TimelineHistory, newest_with_wal};
use crate::postgres::wal::waldump::WalReader;

/// `process` is the known state of the server. If it is `Down`, the control file shows whether the
/// shutdown was clean, and any damage is reported in the observation. If the server is running,
/// damage is returned as an error instead, because the node cannot tell whether the server is
/// accepting writes.
pub(super) async fn from_files(
    instance: &PostgresInstance,
    process: Process,
) -> Result<Observation, PostgresError> {
    let state = DirectoryState::read(&instance.data).map_err(transient)?;
    if !matches!(process, Process::Down { .. }) {
        return read_files(instance, process, &state).await;
    }
    let unusable = state.unusable(&instance.data);
    let seen = match &unusable {
        Some(Unusable::Damaged(why)) => Err(PostgresError::Permanent(why.clone())),
        Some(_) | None => read_files(instance, process, &state).await,
    };
    match seen {
        Ok(seen) if unusable.is_some() => {
            Ok(Observation { unusable, flush_lsn: None, replay_lsn: None, ..seen })
        }
        Err(PostgresError::Permanent(why)) => {
            let system_id = ControlFile::read(instance).await.map(|control| control.system_id);
            Ok(Observation::of_damaged_directory(system_id.unwrap_or_default(), why))
        }
        Ok(_) | Err(_) => seen,
    }
}

async fn read_files(
    instance: &PostgresInstance,
    process: Process,
    state: &DirectoryState,
) -> Result<Observation, PostgresError> {
    let control = ControlFile::read(instance).await?;
    let is_down = matches!(process, Process::Down { .. });
    if is_down {
        volumes::check(&instance.data)?;
    }
    let has_signal = instance.data.join("standby.signal").exists();
    let timeline = control.timeline.max(newest_with_wal(&instance.data));
    let history = TimelineHistory::read(&instance.data, timeline).map_err(unreadable)?;
    let epochs = TimelineEpochs::observe(&instance.data, &history, false).map_err(unreadable)?;
    // A promotion removes standby.signal early and updates the control file last. Suppose that it
    // is interrupted between those steps. Without the signal file, the server would start as a
    // primary on the old timeline. Such a directory is therefore treated as a standby, and has to
    // be promoted again.
    let is_standby = has_signal || epochs.has_requested_promotion() || control.timeline < timeline;
    let flush_lsn = if is_down && control.clean && !control.in_recovery {
        // The shutdown checkpoint is the last record in a primary's WAL.
        let wal = WalReader::new(instance, control.segment_bytes);
        wal.end_of_record(control.timeline, control.checkpoint).await
    } else {
        // The end of WAL is unknown until recovery has run.
        None
    };
    Ok(Observation {
        system_id: Some(control.system_id),
        created_by: epochs.created_by,
        is_adopted: epochs.is_adopted,
        ever_started: epochs.started,
        process: if is_down { Process::Down { clean: control.clean } } else { process },
        role: if is_standby { ServerRole::Standby } else { ServerRole::Primary },
        complete: state.is_complete(),
        restored: state.may_lack_commits(),
        history: without_unreached_timelines(epochs.origins(&history), flush_lsn),
        flush_lsn,
        replay_lsn: flush_lsn,
        accepts_clients: !is_down && accepts_clients(instance),
        awaits_upstream: !is_down && ServerSettings::read(instance).upstream().is_some(),
        ..Observation::of_empty_directory()
    })
}

/// Drops trailing timelines for which the directory has no WAL yet.
pub(super) fn without_unreached_timelines(
    mut history: Vec<TimelineOrigin>,
    flush_lsn: Option<Lsn>,
) -> Vec<TimelineOrigin> {
    let Some(flush_lsn) = flush_lsn else { return history };
    while history.len() > 1 && history.last().is_some_and(|last| flush_lsn <= last.start_lsn) {
        history.pop();
    }
    history
}
