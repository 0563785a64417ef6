//! The sending side of replication, on a primary or a cascading standby. It accepts standbys, sends
//! them the flushed WAL and receives their confirmations.
//!
//! Each standby has one replication slot. While a walsender serves an old connection, the slot
//! remains active. New connections are refused until the primary detects that the old connection is
//! dead.

use std::time::Duration;

use pg_replica_protocol::ids::Lsn;
use pg_replica_protocol::postgres::{KEEPALIVE, ServerRole, Upstream};

use super::durable::FIRST_LSN;
use super::process::RunningServer;
use super::state::{Phase, Running, Timer, Walsender};
use super::wire::{CopyRequest, Link, ReplicationMessage, StreamingRequest};
use crate::record::facts::Fact;
use crate::scenario::PostgresFlaw;

/// The most WAL that PostgreSQL sends in one message.
pub(super) const MESSAGE_BYTES_MAX: u64 = 128 << 10;
const SEGMENT_BYTES: u64 = 16 << 20;

/// A stuck walsender sets no timers, so the process checks this often whether it works again.
const STUCK_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// How many walsenders a server can have (`max_wal_senders`). A real one has 50; with fewer, a run
/// of a minute shows whether something uses them up.
const WALSENDER_SLOTS: usize = 12;

impl Running {
    /// Whether a commit would wait, because too few of the synchronous standbys are connected.
    pub(super) fn is_missing_standbys(&self) -> bool {
        let connected = self.walsenders.values().filter(|walsender| self.counts(walsender));
        self.role == ServerRole::Primary
            && (connected.count() as u64) < self.sync.confirmations.into()
    }
}

impl Walsender {
    /// When it asks its standby for a reply (half of `wal_sender_timeout` after the last one), or
    /// gives the standby up if it has already asked.
    fn reply_due_at(&self) -> Duration {
        self.last_reply + if self.reply_requested { self.timeout } else { self.timeout / 2 }
    }

    /// When it has to act if nothing arrives. The keepalive stands for the answers that a real
    /// standby gets by asking its upstream on a separate connection.
    fn due_at(&self) -> Duration {
        self.reply_due_at().min(self.last_sent + KEEPALIVE)
    }
}

impl RunningServer<'_> {
    pub(super) fn on_attach(&mut self, link: Link, request: StreamingRequest) {
        if let Err((why, permanent)) = self.check_attach(&request) {
            link.send_to_standby(ReplicationMessage::Refused { why, permanent });
            return;
        }
        link.send_to_standby(ReplicationMessage::Accepted(
            self.dir.history().to_vec(),
            self.dir.flush_lsn(),
        ));
        // A WAL receiver always starts at the beginning of a segment.
        let repeated_bytes = request.start.ahead_of(FIRST_LSN) % SEGMENT_BYTES;
        for _ in 0..repeated_bytes / MESSAGE_BYTES_MAX {
            link.send_wal(MESSAGE_BYTES_MAX, &[]);
        }
        let walsender = Walsender {
            standby: request.standby,
            epoch: request.epoch,
            link: link.clone(),
            timeout: request.timeout,
            sent: request.start,
            flush_lsn: Lsn::default(),
            last_sent: self.now,
            last_reply: self.now,
            reply_requested: false,
            closed: false,
        };
        self.run.walsenders.insert(link.number, walsender);
        self.set_keepalive();
        self.core.report(Fact::Attached {
            standby: request.standby,
            is_copy: request.is_copy,
            primary: self.core.node,
            epoch: request.epoch,
        });
        self.send_wal();
    }

    pub(super) fn on_confirm(&mut self, link: &Link, flush_lsn: Lsn) {
        let Some(walsender) = self.run.walsenders.get_mut(&link.number) else {
            link.send_to_standby(ReplicationMessage::Reset);
            return;
        };
        walsender.flush_lsn = walsender.flush_lsn.max(flush_lsn);
        walsender.last_reply = self.now;
        walsender.reply_requested = false;
        if !self.run.is_missing_standbys() {
            self.run.waiting_own_sessions = 0;
        }
        self.acknowledge_confirmed();
        self.end_shutdown_if_all_sent();
    }

    pub(super) fn on_receiver_gone(&mut self, link: &Link) {
        if self.flaws.has(PostgresFlaw::WalsenderStuck) {
            // The stuck walsender does not notice, and keeps the slot active.
            self.run.walsenders.entry(link.number).and_modify(|walsender| walsender.closed = true);
            return;
        }
        self.run.walsenders.remove(&link.number);
        self.end_shutdown_if_all_sent();
    }

    /// The standbys that connected before the promotion continue on the new timeline.
    pub(super) fn announce_timeline(&mut self) {
        for walsender in self.run.walsenders.values() {
            let history = self.dir.history().to_vec();
            walsender
                .link
                .send_to_standby(ReplicationMessage::Accepted(history, self.dir.flush_lsn()));
        }
        self.send_wal();
    }

    /// Sends every standby the WAL that it lacks. A walsender never sends unflushed WAL, because a
    /// power loss could remove it.
    pub(super) fn send_wal(&mut self) {
        if self.flaws.has(PostgresFlaw::WalsenderStuck) {
            return;
        }
        self.run.walsenders.retain(|_, walsender| !walsender.closed);
        let end = self.dir.flush_lsn();
        for walsender in self.run.walsenders.values_mut().filter(|other| other.sent < end) {
            let mut unsent = self.dir.flushed_after(walsender.sent);
            while !unsent.is_empty() {
                let fit = unsent
                    .partition_point(|it| it.end.ahead_of(walsender.sent) <= MESSAGE_BYTES_MAX);
                let (message, rest) = unsent.split_at(fit.max(1));
                let message_end = message[message.len() - 1].end;
                walsender.link.send_wal(message_end.ahead_of(walsender.sent), message);
                walsender.sent = message_end;
                unsent = rest;
            }
            walsender.sent = end;
            walsender.last_sent = self.now;
        }
    }

    pub(super) fn on_keepalive_due(&mut self) {
        if !self.flaws.has(PostgresFlaw::WalsenderStuck) {
            let is_read_only =
                self.run.role == ServerRole::Standby || !self.core.fence_allows_commits(self.run);
            let mut dead = Vec::new();
            for (number, walsender) in &mut self.run.walsenders {
                let is_due = walsender.reply_due_at() <= self.now;
                if is_due && walsender.reply_requested {
                    dead.push(*number);
                } else if is_due || walsender.due_at() <= self.now {
                    walsender.reply_requested |= is_due;
                    walsender.last_sent = self.now;
                    let keepalive = ReplicationMessage::Keepalive { reply: is_due, is_read_only };
                    walsender.link.send_to_standby(keepalive);
                }
            }
            for number in dead {
                self.drop_walsender(number);
            }
        }
        self.set_keepalive();
        self.end_shutdown_if_all_sent();
    }

    fn set_keepalive(&mut self) {
        self.run.timers.cancel(Timer::Keepalive);
        let stuck = self.flaws.has(PostgresFlaw::WalsenderStuck);
        let next = self.run.walsenders.values().map(Walsender::due_at).min();
        if let Some(next) = next {
            let next = if stuck { self.now + STUCK_CHECK_INTERVAL } else { next };
            self.run.timers.add(next, Timer::Keepalive);
        }
    }

    /// Answers a request for a base backup, or for the data that `pg_rewind` reads.
    pub(super) fn on_copy(&mut self, request: CopyRequest) {
        let result = if self.run.phase != Phase::Up {
            Err("the source is not up".to_owned())
        } else if request.primary_only && self.run.role == ServerRole::Standby {
            Err("the source is in recovery".to_owned())
        } else {
            Ok(self.dir.backup())
        };
        (request.reply)(result);
    }

    fn drop_walsender(&mut self, number: u64) {
        if let Some(walsender) = self.run.walsenders.remove(&number) {
            walsender.link.send_to_standby(ReplicationMessage::Reset);
        }
    }

    /// Why a standby is refused, and whether it will be refused forever.
    fn check_attach(&self, request: &StreamingRequest) -> Result<(), (String, bool)> {
        if self.run.phase != Phase::Up {
            return Err(("the database system is not accepting connections".to_owned(), false));
        }
        if self.run.walsenders.len() + self.run.waiting_own_sessions >= WALSENDER_SLOTS {
            let why = "number of requested standby connections exceeds max_wal_senders";
            return Err((why.to_owned(), false));
        }
        let is_of_other_epoch = |upstream: &Upstream| upstream.epoch != request.epoch;
        if self.run.role == ServerRole::Standby
            && self.dir.upstream.as_ref().is_some_and(is_of_other_epoch)
        {
            return Err(("this server follows the primary of another epoch".to_owned(), false));
        }
        if request.system_id != self.dir.system_id {
            let why = format!(
                "database system identifier differs: {} and {}",
                request.system_id, self.dir.system_id
            );
            return Err((why, true));
        }
        let old = self.run.walsenders.iter().find(|(_, other)| other.standby == request.standby);
        if let Some((number, _)) = old {
            let why = format!("replication slot {} is active for {number}", request.standby);
            return Err((why, false));
        }
        self.dir.can_stream_from(request.timeline, request.start).map_err(|why| (why, true))
    }
}
