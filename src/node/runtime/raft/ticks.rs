//! Schedules the Raft leader's heartbeats, replacing openraft's timer. Every lease renewal already
//! sends a round of heartbeats, so redundant rounds are skipped.
//!
//! A leader whose disk has stalled cannot apply entries, so it can neither renew a lease nor elect
//! a primary. Such a leader stops sending heartbeats, which lets the followers time out and elect a
//! replacement.

use std::sync::Weak;
use std::time::Duration;

use openraft::ServerState;
use openraft_rt::{AsyncRuntime, Instant, WatchReceiver};
use parking_lot::Mutex;

use crate::env::Network;
use crate::runtime::NodeEnv;

use super::handle::{RaftInstance, no_election_ms};

/// A leader stops sending heartbeats if a single write takes longer than this. That allows another
/// member, whose disk may be faster, to take over.
const DISK_LIMIT: Duration = Duration::from_millis(600);

/// On a follower, the time of the last message from the Raft leader. On the leader, the time at
/// which it last sent heartbeats.
#[derive(Debug)]
pub(super) struct LastLeaderMessage<I>(Mutex<Option<I>>);

/// Tracks how long the Raft store's oldest unfinished write has been pending.
#[derive(Debug)]
pub(super) struct DiskContact<I>(Mutex<Option<(u64, I)>>);

impl<I: Instant> DiskContact<I> {
    pub(super) fn new() -> Self {
        Self(Mutex::new(None))
    }

    /// Restarts the timer if the oldest unfinished write has changed.
    fn note(&self, unfinished: Option<u64>) {
        let mut waiting = self.0.lock();
        let same = waiting.take().filter(|(write, _)| Some(*write) == unfinished);
        *waiting = same.or(unfinished.map(|write| (write, I::now())));
    }

    /// Whether the disk is responsive, meaning that no write has been pending for [`DISK_LIMIT`].
    pub(super) fn answers(&self) -> bool {
        self.0.lock().as_ref().is_none_or(|(_, since)| since.elapsed() < DISK_LIMIT)
    }
}

impl<I: Instant> LastLeaderMessage<I> {
    pub(super) fn none() -> Self {
        Self(Mutex::new(None))
    }

    pub(super) fn record_now(&self) {
        *self.0.lock() = Some(I::now());
    }

    /// The time since the last contact; `None` if there was none.
    pub(super) fn silence(&self) -> Option<Duration> {
        self.0.lock().map(|heard| heard.elapsed())
    }
}

/// Sends heartbeats whenever this member is the leader, until Raft shuts down.
///
/// A lost connection triggers an immediate round of heartbeats. If the primary's node has died, a
/// refused connection is the earliest sign that a failover is needed.
pub(super) async fn drive_ticks<E: NodeEnv>(member: Weak<RaftInstance<E>>, network: E::Network) {
    let mut lost_connection = false;
    while let Some(instance) = member.upgrade() {
        let leads = instance.raft.metrics().borrow_watched().state == ServerState::Leader;
        let heartbeat = Duration::from_millis(instance.config.raft_heartbeat_ms);
        let no_election = Duration::from_millis(no_election_ms(&instance.config));
        let quiet = if leads { heartbeat } else { no_election };
        let silence = instance.leader_contact.silence().filter(|silence| *silence < quiet);
        instance.disk_contact.note(instance.store.unfinished_write());
        if leads && (silence.is_none() || lost_connection) && instance.disk_contact.answers() {
            instance.leader_contact.record_now();
            if instance.raft.trigger().heartbeat().await.is_err() {
                return;
            }
        }
        drop(instance);
        let pause = silence.map_or(heartbeat, |silence| quiet - silence);
        lost_connection = E::Rt::timeout(pause, network.connection_lost()).await.is_ok();
    }
}
