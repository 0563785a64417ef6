//! The state of a running server, as reported by `extension/server_state.c`.
//!
//! After a package update, the server keeps running the old extension until it is restarted, so any
//! field added in a later release has to be optional.

use std::collections::BTreeSet;

use pg_replica_protocol::ids::{Lsn, SystemId, Timeline};
use pg_replica_protocol::postgres::ReplayHold;
use serde::Deserialize;

use crate::postgres::configuration::sync_standby_names::SyncStandbyNames;

#[derive(Debug, Deserialize)]
pub(crate) struct ServerState {
    pub(crate) extension_version: String,
    pub(crate) server_version: u32,
    pub(crate) system_id: SystemId,
    /// When the postmaster started, in Unix time.
    pub(crate) started_ms: u64,
    pub(crate) segment_bytes: u64,
    pub(crate) archive_mode: String,
    /// Identifies the version of the configuration that the observer has loaded.
    pub(crate) reload_id: String,
    sync_names: String,
    sync_epoch: String,
    /// Whether commits wait for standbys at all. The checkpointer maintains this flag.
    pub(crate) commits_wait: bool,
    pub(crate) port_silent_ms: u64,
    pub(crate) has_remote_clients: bool,
    pub(crate) role: ObservedRole,
    pub(crate) walsenders: Vec<Walsender>,
    /// Excludes temporary and invalidated slots.
    pub(crate) slots: Vec<SlotState>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum ObservedRole {
    Primary(ObservedPrimary),
    Standby(ObservedStandby),
}

#[derive(Debug, Deserialize)]
pub(crate) struct ObservedPrimary {
    pub(crate) timeline: Timeline,
    pub(crate) flush_lsn: Lsn,
    pub(crate) has_stopped_commits: bool,
    pub(crate) last_commit_lsn: Lsn,
    pub(crate) client_commits: u64,
    pub(crate) waits_for_wal_disk: bool,
}

#[derive(Debug, Deserialize)]
pub(crate) struct ObservedStandby {
    /// Also set while the WAL receiver is still connecting.
    pub(crate) receiver_pid: Option<i32>,
    pub(crate) connection: Option<ReceiverConnection>,
    /// This field and `startup_wait` both become `None` shortly before a promotion completes.
    pub(crate) startup_pid: Option<i32>,
    startup_wait: Option<String>,
    pub(crate) receive_lsn: Option<Lsn>,
    pub(crate) replay_lsn: Option<Lsn>,
    pub(crate) replay_timeline: Timeline,
    /// When the last replayed transaction was committed, in Unix time.
    pub(crate) replayed_ms: Option<u64>,
    pub(crate) is_paused: bool,
    /// `wal_retrieve_retry_interval`.
    pub(crate) retry_interval_ms: u64,
}

/// The WAL receiver's connection to its upstream.
#[derive(Debug, Deserialize)]
pub(crate) struct ReceiverConnection {
    pub(crate) conninfo: String,
    pub(crate) is_streaming: bool,
    pub(crate) timeline: Timeline,
    /// The end of the upstream's WAL, according to its last message.
    pub(crate) upstream_lsn: Option<Lsn>,
    pub(crate) silent_ms: u64,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Walsender {
    pub(crate) pid: i32,
    /// The connection's `application_name`.
    pub(crate) name: String,
    pub(crate) is_streaming: bool,
    pub(crate) sends_backup: bool,
    /// Whether this walsender treats its standby as synchronous, based on the configuration that it
    /// has loaded.
    pub(crate) is_synchronous: bool,
    /// `None` until the standby has reported a flush position.
    pub(crate) flush_lsn: Option<Lsn>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct SlotState {
    pub(crate) name: String,
    pub(crate) restart_lsn: Option<Lsn>,
}

impl ServerState {
    pub(crate) fn primary(&self) -> Option<&ObservedPrimary> {
        if let ObservedRole::Primary(primary) = &self.role { Some(primary) } else { None }
    }

    /// `None` on a primary.
    pub(crate) fn standby(&self) -> Option<&ObservedStandby> {
        match &self.role {
            ObservedRole::Standby(standby) => Some(standby),
            ObservedRole::Primary(_) => None,
        }
    }

    pub(crate) fn in_recovery(&self) -> bool {
        self.standby().is_some()
    }

    /// The observer's copy of the setting. Other processes may still have an older one.
    pub(crate) fn sync(&self) -> SyncStandbyNames {
        SyncStandbyNames { names: self.sync_names.clone(), epoch: self.sync_epoch.clone() }
    }

    pub(crate) fn user_slots(&self) -> BTreeSet<String> {
        self.slots.iter().map(|slot| slot.name.clone()).filter(|it| is_user_slot(it)).collect()
    }
}

/// Whether a user created this slot. The cluster's own slots and table synchronization slots are
/// excluded.
fn is_user_slot(name: &str) -> bool {
    let of_table_copy = name.strip_prefix("pg_").and_then(|rest| rest.split_once("_sync_"));
    let copies_table = of_table_copy.is_some_and(|(oid, _)| oid.parse::<u32>().is_ok());
    !copies_table && !name.starts_with("pg_replica_")
}

impl ObservedStandby {
    /// The receiver's connection, if WAL is flowing on it.
    pub(crate) fn stream(&self) -> Option<&ReceiverConnection> {
        self.connection.as_ref().filter(|connection| connection.is_streaming)
    }

    /// Returns what is blocking WAL replay, if anything.
    pub(crate) fn replay_hold(&self) -> Option<ReplayHold> {
        match self.startup_wait.as_deref()? {
            "RecoveryPause" => Some(ReplayHold::Paused),
            "RecoveryApplyDelay" => Some(ReplayHold::Delayed),
            // PostgreSQL 19 renamed `BufferPin` to `BufferCleanup`. A barrier waits for every
            // session, even one whose client has stopped reading. The last two events are lock
            // waits.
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

    /// Whether the startup process has run out of WAL to replay.
    pub(crate) fn waits_for_wal(&self) -> bool {
        self.waits_to_retry() || self.startup_wait.as_deref() == Some("RecoveryWalStream")
    }

    /// Whether the startup process is sleeping between two attempts to get WAL.
    pub(crate) fn waits_to_retry(&self) -> bool {
        self.startup_wait.as_deref() == Some("RecoveryRetrieveRetryInterval")
    }
}
