//! Schedules the Raft leader's heartbeats, replacing openraft's timer. Every lease renewal already
//! sends a round of heartbeats, so redundant rounds are skipped.
//!
//! A follower's first election after losing its leader is also started here. openraft would wait
//! for its leader lease plus a random delay of similar length. A lease that is long enough for
//! distant members would then double the time that a local cluster needs to replace its leader.
//!
//! A leader whose disk has stalled cannot apply entries, so it can neither renew a lease nor elect
//! a primary. Such a leader stops sending heartbeats, which lets the followers time out and elect a
//! replacement.

use std::sync::Weak;
use std::time::Duration;

use openraft::ServerState;
use openraft::errors::Fatal;
use openraft_rt::{AsyncRuntime, Instant, WatchReceiver};
use parking_lot::Mutex;

use crate::env::{Entropy, Network};
use crate::runtime::NodeEnv;

use super::handle::{RaftHandle, RaftInstance};

use super::types::TypesOf;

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

/// Sends heartbeats while this member is the leader, and watches the leader otherwise, until Raft
/// shuts down.
///
/// A lost connection triggers an immediate round of heartbeats. If the primary's node has died, a
/// refused connection is the earliest sign that a failover is needed.
pub(super) async fn drive_ticks<E: NodeEnv>(
    member: Weak<RaftInstance<E>>,
    network: E::Network,
    entropy: impl Entropy,
) {
    let mut lost_connection = false;
    let mut election_timeout = None;
    while let Some(instance) = member.upgrade() {
        let (state, has_leader) = {
            let metrics = instance.raft.metrics();
            let metrics = metrics.borrow_watched();
            (metrics.state, metrics.current_leader.is_some())
        };
        instance.disk_contact.note(instance.store.unfinished_write());
        let pause = if state == ServerState::Leader {
            send_heartbeats(&instance, lost_connection).await
        } else {
            watch_leader(RaftHandle(instance.clone()), has_leader, &mut election_timeout, &entropy)
                .await
        };
        let Ok(pause) = pause else { return };
        drop(instance);
        lost_connection = E::Rt::timeout(pause, network.connection_lost()).await.is_ok();
    }
}

/// Sends a round of heartbeats if one is due. Returns the time until the next one.
async fn send_heartbeats<E: NodeEnv>(
    instance: &RaftInstance<E>,
    is_urgent: bool,
) -> Result<Duration, Fatal<TypesOf<E>>> {
    let interval = Duration::from_millis(instance.config.raft_heartbeat_ms);
    let silence = instance.leader_contact.silence().filter(|silence| *silence < interval);
    if (silence.is_none() || is_urgent) && instance.disk_contact.answers() {
        instance.leader_contact.record_now();
        instance.raft.trigger().heartbeat().await?;
    }
    Ok(interval - silence.unwrap_or_default())
}

/// Starts an election if the leader has just been silent for a random election timeout. Returns the
/// time until the next check. `timeout` is `None` once the election has been started, because
/// openraft retries a failed election automatically.
async fn watch_leader<E: NodeEnv>(
    raft: RaftHandle<E>,
    has_leader: bool,
    timeout: &mut Option<Duration>,
    entropy: &impl Entropy,
) -> Result<Duration, Fatal<TypesOf<E>>> {
    let config = &raft.0.config;
    let shortest = config.shortest_election_timeout();
    // This member may become the leader at any time, and must then send heartbeats.
    let pause_max = shortest / 2;
    let Some(silence) = raft.0.leader_contact.silence() else { return Ok(pause_max) };
    if silence < shortest && timeout.is_none() {
        let spread = config.election_timeout().saturating_sub(shortest);
        *timeout = Some(shortest + spread * (entropy.next_u64() % 1_000) as u32 / 1_000);
    }
    // Without a leader, this member has already voted for another candidate.
    if timeout.take_if(|timeout| silence >= *timeout).is_some()
        && has_leader
        && raft.has_recovered_log()
    {
        raft.0.raft.trigger().elect(true).await?;
    }
    Ok(timeout.map_or(pause_max, |timeout| (timeout - silence).min(pause_max)))
}
