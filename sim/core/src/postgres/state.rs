//! A server's persistent and in-memory state.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use pg_replica_protocol::ids::{Epoch, Lsn, Moment, NodeId, Timeline};
use pg_replica_protocol::postgres::{ServerRole, SyncStandbys, TimelineOrigin, Upstream};
use tokio::sync::{Notify, oneshot};

use super::control::Reply;
use super::durable::{Directory, Retained};
use super::wire::{Input, Link, ReplicationMessage};
use crate::record::facts::{Row, UnacknowledgedRow};
use crate::scenario::PostgresFlaw;

#[derive(Default)]
pub(super) struct State {
    /// The data directory; `None` if it is empty.
    pub(super) directory: Option<Directory>,
    /// The cluster's parameters as the node has set them.
    pub(super) parameters: BTreeMap<String, String>,
    /// The parameters whose new value needs a restart.
    pub(super) pending: Vec<String>,
    /// How often the node has set them while the server was running.
    pub(super) reloads: u64,
    /// Data directories and WAL that were retained.
    pub(super) retained: Vec<Retained>,
    /// The running process; `None` if there is none.
    pub(super) running: Option<Running>,
    /// Dropping it stops the running tool (`initdb`, `pg_rewind` or `pg_basebackup`).
    pub(super) tool: Option<oneshot::Sender<()>>,
    /// The host lost power: connections get no reset.
    pub(super) powered_off: bool,
    pub(super) flaws: ActiveFlaws,
}

impl State {
    /// The directory of a running standby, and the newest timeline history for which it has no WAL.
    pub(super) fn standby_with_unreached_history(&self) -> Option<(&Directory, &[TimelineOrigin])> {
        let directory = self.standby()?;
        Some((directory, directory.unreached_history()?))
    }

    /// The directory of a running standby that was not told to promote. After that request it is
    /// too late to change which timelines it knows.
    pub(super) fn standby(&self) -> Option<&Directory> {
        let run = self.running.as_ref()?;
        let stays = run.role == ServerRole::Standby && run.promotion.is_none();
        self.directory.as_ref().filter(|_| stays)
    }
}

/// The faults that were injected and did not end yet.
#[derive(Clone, Debug, Default)]
pub(super) struct ActiveFlaws(pub(super) BTreeSet<PostgresFlaw>);

impl ActiveFlaws {
    pub(super) fn has(&self, flaw: PostgresFlaw) -> bool {
        self.0.contains(&flaw)
    }

    pub(super) fn has_full_disk(&self) -> bool {
        self.has(PostgresFlaw::DiskFull) || self.has(PostgresFlaw::DataVolumeFull)
    }

    /// The extra time that an operation takes because of this fault.
    pub(super) fn extra_time(&self, flaw: PostgresFlaw) -> Duration {
        if self.has(flaw) { flaw.slowdown() } else { Duration::ZERO }
    }

    /// The extra time in which a shutdown waits for sessions to unmap their memory.
    pub(super) fn extra_exit_time(&self) -> Duration {
        self.extra_time(PostgresFlaw::SlowExit)
    }

    /// The extra time in which a promotion resets unlogged tables.
    pub(super) fn extra_reset_time(&self) -> Duration {
        self.extra_time(PostgresFlaw::SlowPromotion)
    }

    /// The extra time to replay the existing WAL, after a crash and before a promotion.
    pub(super) fn extra_replay_time(&self) -> Duration {
        self.extra_time(PostgresFlaw::SlowRecovery)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// Recovering; it does not answer yet.
    Starting,
    /// Accepting commands.
    Up,
    /// Shutting down. `checkpointed`: the process only waits for its standbys to receive all WAL.
    Stopping { checkpointed: bool },
}

/// The state that ends with the process.
pub(super) struct Running {
    /// How often PostgreSQL was started on this host, this start included.
    pub(super) generation: u64,
    pub(super) phase: Phase,
    pub(super) role: ServerRole,
    /// The epoch in which this server writes, if it is a primary.
    pub(super) epoch: Epoch,
    /// The synchronous standbys for which commits really wait.
    pub(super) sync: SyncStandbys,
    /// New synchronous standbys that the sessions do not use yet, and where to report when they do.
    pub(super) pending_sync: Option<(SyncStandbys, Option<Reply<()>>)>,
    pub(super) accepts_clients: bool,
    /// The cluster's parameters at the start of the process.
    pub(super) parameters: BTreeMap<String, String>,
    /// The lease as the commit fence knows it.
    pub(super) lease: Option<(Epoch, Moment)>,
    /// Until when a login waits for a lease, instead of being refused.
    pub(super) logins_wait_until: Moment,
    /// What clients have sent while the server had no lease.
    pub(super) held: Vec<Input>,
    /// Messages that have arrived and were not processed yet.
    pub(super) inbox: VecDeque<Input>,
    /// New connections and commands that wait for a postmaster that is stopped.
    pub(super) backlog: Vec<Input>,
    pub(super) wake: Arc<Notify>,
    pub(super) timers: Timers,
    /// When the last checkpoint ends, requested or at the shutdown; `None` if there was none.
    pub(super) checkpoint_ends: Option<Duration>,
    /// Whether the server was shut down cleanly before this start.
    pub(super) was_clean: bool,
    /// Set by a message handler to end the process.
    pub(super) ending: Option<Ending>,

    pub(super) sessions: BTreeMap<u64, Link>,
    /// The routed sessions with an open transaction.
    pub(super) routed_transactions: BTreeSet<u64>,
    /// Commits without an answer yet, in the order of the WAL.
    pub(super) commits: VecDeque<Commit>,
    /// How many commits have been acknowledged to other hosts.
    pub(super) client_commits: u64,
    /// When the PostgreSQL port last received anything from another host.
    pub(super) port_heard_at: Duration,
    /// The end of the last commit of a client, or else of the WAL that the primary started with.
    pub(super) last_commit: Lsn,
    /// How many of the node's own sessions wait for standbys. Each keeps the slot of a walsender.
    pub(super) waiting_own_sessions: usize,
    pub(super) flushing: Option<Lsn>,
    /// The end of the last commit that other sessions see, and the number of rows up to it.
    pub(super) visible: Lsn,
    pub(super) visible_rows: u64,
    /// Rows that other sessions see although no client got an acknowledgment.
    pub(super) unacknowledged: Vec<UnacknowledgedRow>,

    pub(super) walsenders: BTreeMap<u64, Walsender>,
    pub(super) receiver: Option<Receiver>,
    /// The history of the timeline that a standby recovers toward
    /// (`recovery_target_timeline = latest`). While the process runs it can only change to a
    /// descendant.
    pub(super) target_history: Vec<TimelineOrigin>,
    /// The standby accepts no clients until a primary has sent it a snapshot of its running
    /// transactions.
    pub(super) awaits_running_xacts: bool,
    /// At its start it read a partial segment instead of the complete one before, and missed WAL.
    pub(super) read_partial_segment: bool,
    /// When each received part of the WAL will be replayed. Everything else has been replayed.
    pub(super) replay: VecDeque<(Duration, Lsn)>,
    pub(super) replay_lsn: Lsn,
    /// When a standby will have replayed the WAL that it had at its start; `None` once it has.
    /// Until then it does not stream, and its flush LSN is unknown.
    pub(super) own_wal_replayed_at: Option<Duration>,

    pub(super) promotion: Option<Promotion>,
    pub(super) detaching: Vec<Reply<()>>,
    pub(super) start_waiters: Vec<oneshot::Sender<()>>,
    /// Dropped when the process ends, which tells a waiting stop.
    pub(super) stop_waiters: Vec<oneshot::Sender<()>>,
}

pub(super) struct Promotion {
    pub(super) epoch: Epoch,
    pub(super) timeline: Timeline,
    /// When all WAL is replayed and the server begins to create the new timeline.
    pub(super) creates_timeline_at: Duration,
    pub(super) waiting: Vec<Reply<TimelineOrigin>>,
}

/// How and why a process ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Ending {
    pub(super) clean: bool,
    pub(super) by: &'static str,
}

/// A commit that was not answered yet.
pub(super) struct Commit {
    pub(super) lsn: Lsn,
    pub(super) row: Row,
    /// The row before it, which the client gets with the acknowledgment.
    pub(super) found: Option<Row>,
    /// The client's connection; `None` once it is closed.
    pub(super) link: Option<Link>,
    pub(super) request: u64,
}

/// The walsender of a connected standby.
pub(super) struct Walsender {
    pub(super) standby: NodeId,
    pub(super) epoch: Epoch,
    pub(super) link: Link,
    /// `wal_sender_timeout`.
    pub(super) timeout: Duration,
    pub(super) sent: Lsn,
    pub(super) flush_lsn: Lsn,
    pub(super) last_sent: Duration,
    pub(super) last_reply: Duration,
    /// It has asked the standby for a reply and has not received one.
    pub(super) reply_requested: bool,
    /// The standby is gone, but the walsender is stuck and has not noticed.
    pub(super) closed: bool,
}

pub(super) struct Receiver {
    pub(super) upstream: Upstream,
    pub(super) connection: ReceiverConnection,
    pub(super) last_message_at: Duration,
    /// Since when TCP has been unable to deliver its status messages.
    pub(super) unacknowledged_since: Option<Duration>,
    /// From here on the upstream's history differs from the timeline that this standby recovers
    /// toward, so it cannot use the WAL after it; `None` if there is no such point.
    pub(super) diverges_at: Option<Lsn>,
    /// Where the upstream's WAL ended when it accepted this receiver.
    pub(super) upstream_end: Option<Lsn>,
    /// Whether the last message said that the upstream cannot commit.
    pub(super) upstream_is_read_only: bool,
    /// Why the upstream refused the last attempt.
    pub(super) refusal: Option<String>,
    /// Whether the upstream will refuse every later attempt too.
    pub(super) permanent: bool,
    /// The messages that have arrived while the process is stopped; `None` while it runs.
    pub(super) unread: Option<Vec<(Link, ReplicationMessage)>>,
}

pub(super) enum ReceiverConnection {
    /// Not connected; a timer starts the next attempt.
    Idle,
    /// Waiting for the upstream's answer.
    Connecting(Link),
    /// Streaming, with the timeline history of the upstream.
    Open(Link, Vec<TimelineOrigin>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Timer {
    /// Crash recovery has ended.
    Recovered,
    /// A standby has replayed the WAL that it had at its start.
    OwnWalReplayed,
    Promoted,
    /// A flush of the WAL has finished.
    Flushed,
    /// Walsenders send a keepalive, or check whether their standbys still reply.
    Keepalive,
    /// The WAL receiver sends its status, and checks whether its connection has timed out.
    ReceiverStatus,
    /// Logins stop waiting for a lease.
    LoginsDue,
    /// The WAL receiver connects again.
    Reconnect,
    /// The shutdown checkpoint is written.
    Checkpointed,
}

/// Timers, ordered by deadline and then by creation.
#[derive(Default)]
pub(super) struct Timers {
    queue: BTreeMap<(Duration, u64), Timer>,
    created: u64,
}

impl Timers {
    /// Adds a timer that fires once, at `at`.
    pub(super) fn add(&mut self, at: Duration, timer: Timer) {
        self.created += 1;
        self.queue.insert((at, self.created), timer);
    }

    /// Removes every timer of this kind.
    pub(super) fn cancel(&mut self, timer: Timer) {
        self.queue.retain(|_, queued| *queued != timer);
    }

    /// Removes and returns a timer that is due.
    pub(super) fn take_due(&mut self, now: Duration) -> Option<Timer> {
        let entry = self.queue.first_entry()?;
        (entry.key().0 <= now).then(|| entry.remove())
    }

    pub(super) fn next(&self) -> Option<Duration> {
        self.queue.first_key_value().map(|((at, _), _)| *at)
    }
}

impl Running {
    /// Replays the received WAL that is due by now, and returns the replay LSN. With `stuck` it
    /// replays nothing.
    pub(super) fn advance_replay(&mut self, now: Duration, stuck: bool) -> Lsn {
        while let Some((_, lsn)) = self.replay.pop_front_if(|(at, _)| !stuck && *at <= now) {
            self.replay_lsn = lsn;
        }
        self.replay_lsn
    }
}

impl ReceiverConnection {
    /// The connection, if there is one.
    pub(super) fn link(&self) -> Option<&Link> {
        match self {
            Self::Idle => None,
            Self::Connecting(link) | Self::Open(link, _) => Some(link),
        }
    }
}
