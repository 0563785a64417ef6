//! Determines whether a standby without a WAL receiver has replayed all the WAL on its disk.
//!
//! When a receiver exits, the startup process sleeps for `wal_retrieve_retry_interval` before
//! reading the last WAL that was received. During that time it appears to have replayed everything.
//! If the receive LSN is ahead of the replay LSN, we therefore require one of the following:
//!
//! - `pg_waldump` finds no complete record after the replay LSN.
//! - The replay LSN has been unchanged for longer than the retry interval, and the startup process
//!   has polled for WAL in that time. We detect polling from the process's context switch count.
//!   Elapsed time alone proves nothing, because the process or the whole host may have been frozen.

use std::fs;
use std::time::Duration;

use parking_lot::Mutex;
use pg_replica_protocol::ids::{Lsn, Timeline};
use tokio::time::Instant;

use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::process::server_state::{ObservedStandby, ServerState};
use crate::postgres::wal::waldump::WalReader;

/// A generous estimate of how long the startup process takes to reread `pg_wal`.
const READ_TIME: Duration = Duration::from_secs(1);

/// The number of context switches needed to prove that the startup process has polled again. A
/// single switch is not enough, because it may belong to a wait that started before we first read
/// the counter.
const POLLED_WAITS: u64 = 2;

/// Tracks how long the replay LSN has been unchanged on a standby without a WAL receiver.
#[derive(Debug, Default)]
pub(super) struct IdleReplay(Mutex<Option<IdleSince>>);

#[derive(Clone, Copy, Debug)]
struct IdleSince {
    position: ReplayPosition,
    at: Instant,
    /// The startup process's context switch count when replay became idle.
    waits: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ReplayPosition {
    receive_lsn: Option<Lsn>,
    replay_lsn: Lsn,
    startup_pid: i32,
}

impl IdleReplay {
    /// Whether the startup process has polled for WAL since the replay LSN last changed. Call this
    /// before querying the server, so that the reply is guaranteed to reflect that poll.
    pub(super) fn has_polled(&self) -> bool {
        let idle = *self.0.lock();
        idle.is_some_and(|idle| {
            waits_of(idle.position.startup_pid) >= Some(idle.waits + POLLED_WAITS)
        })
    }

    /// Whether the server is a standby that has replayed all its local WAL and has no WAL receiver.
    pub(super) async fn is_complete(
        &self,
        instance: &PostgresInstance,
        state: &ServerState,
        timeline: Timeline,
        has_polled: bool,
    ) -> bool {
        let is_idle = |it: &&ObservedStandby| it.waits_for_wal() && it.connection.is_none();
        let Some(standby) = state.standby().filter(is_idle) else {
            *self.0.lock() = None;
            return false;
        };
        let Some(replay_lsn) = standby.replay_lsn else { return false };
        let receive_lsn = standby.receive_lsn;
        if receive_lsn <= Some(replay_lsn) {
            return true;
        }
        let wal = WalReader::new(instance, state.segment_bytes);
        if !wal.may_have_record(timeline, replay_lsn).await {
            return true;
        }
        // If this record lies beyond the point where its timeline was abandoned, the server will
        // never replay it.
        let startup_pid = standby.startup_pid.unwrap_or_default();
        let position = ReplayPosition { receive_lsn, replay_lsn, startup_pid };
        let retry_interval = Duration::from_millis(standby.retry_interval_ms);
        self.is_idle(position, retry_interval, has_polled, Instant::now())
    }

    fn is_idle(
        &self,
        position: ReplayPosition,
        retry_interval: Duration,
        has_polled: bool,
        now: Instant,
    ) -> bool {
        let mut idle = self.0.lock();
        match *idle {
            Some(idle) if idle.position == position => {
                has_polled && now.duration_since(idle.at) > retry_interval + READ_TIME
            }
            Some(_) | None => {
                let waits = waits_of(position.startup_pid).unwrap_or(u64::MAX - POLLED_WAITS);
                *idle = Some(IdleSince { position, at: now, waits });
                false
            }
        }
    }
}

/// Returns the number of voluntary context switches of a process.
fn waits_of(pid: i32) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let count = status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"))?;
    count.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replay_is_idle_once_the_startup_process_has_polled_after_the_retry_interval() {
        let idle_replay = IdleReplay::default();
        let start = Instant::now();
        let is_idle = |replay_lsn, ms, has_polled| {
            let receive_lsn = Some(Lsn(0x3100));
            let replay_lsn = Lsn(replay_lsn);
            let position = ReplayPosition { receive_lsn, replay_lsn, startup_pid: 0 };
            let now = start + Duration::from_millis(ms);
            idle_replay.is_idle(position, Duration::from_millis(200), has_polled, now)
        };
        assert!(!is_idle(0x3000, 10, false));
        assert!(!is_idle(0x3000, 200, true));
        // Replay has advanced in the meantime.
        assert!(!is_idle(0x3080, 220, true));
        assert!(!is_idle(0x3080, 1_300, true));
        assert!(!is_idle(0x3080, 9_000, false), "it may have been frozen");
        assert!(is_idle(0x3080, 9_100, true));
    }
}
