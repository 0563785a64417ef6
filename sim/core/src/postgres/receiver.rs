//! Models a standby's WAL receiver and the promotion of a standby.

use std::time::Duration;

use pg_replica_protocol::diagnostic::Diagnostic;
use pg_replica_protocol::ids::{Epoch, Lsn};
use pg_replica_protocol::postgres::{PostgresError, ServerRole, TimelineOrigin, Upstream};

use super::control::Reply;
use super::durable::divergence_lsn;
use super::process::RunningServer;
use super::state::{Phase, Promotion, Receiver, ReceiverConnection, Timer};
use super::wire::{Input, Link, Peer, ReplicationMessage, StreamingRequest, route_to};
use crate::record::facts::Fact;
use crate::scenario::PostgresFlaw;

/// `wal_receiver_timeout`.
const UPSTREAM_SILENT_FOR_MAX: Duration = Duration::from_secs(60);

/// `wal_receiver_status_interval`.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);

/// `wal_retrieve_retry_interval`.
const RECONNECT_AFTER: Duration = Duration::from_millis(200);

/// The pause after the upstream has refused the connection.
const RECONNECT_AFTER_REFUSAL: Duration = Duration::from_millis(500);

impl Receiver {
    pub(super) fn is_open(&self) -> bool {
        matches!(self.connection, ReceiverConnection::Open(..))
    }

    /// Whether it is connected, and its process is not stopped.
    pub(super) fn is_streaming(&self) -> bool {
        self.is_open() && self.unread.is_none()
    }

    /// Why it will never stream from this upstream; `None` unless the upstream has said so.
    pub(super) fn stream_refusal(&self) -> Option<String> {
        self.refusal.clone().filter(|_| self.permanent)
    }

    pub(super) fn is_on(&self, connection: u64) -> bool {
        self.connection.link().is_some_and(|link| link.number == connection)
    }
}

impl RunningServer<'_> {
    /// Returns an error unless the server accepts commands.
    pub(super) fn check_up(&self) -> Result<(), PostgresError> {
        match self.run.phase {
            Phase::Up => Ok(()),
            Phase::Starting | Phase::Stopping { .. } => Err(PostgresError::Transient(
                "the database system is not accepting connections".into(),
            )),
        }
    }

    pub(super) fn follow(&mut self, upstream: Upstream) -> Result<(), PostgresError> {
        self.check_up()?;
        if self.run.role == ServerRole::Primary {
            return Err(PostgresError::Permanent("a primary cannot follow an upstream".into()));
        }
        if self.run.promotion.is_some() {
            return Err(PostgresError::Transient("a promotion is in progress".into()));
        }
        self.dir.upstream = Some(upstream.clone());
        if std::mem::take(&mut self.run.awaits_running_xacts) {
            // From now on the server does not answer the node either, until it has received WAL.
            self.run.phase = Phase::Starting;
        }
        let is_attached = self
            .run
            .receiver
            .as_ref()
            .is_some_and(|receiver| receiver.upstream == upstream && receiver.unread.is_none());
        if !is_attached && self.run.own_wal_replayed_at.is_none() {
            self.attach_to(upstream);
        }
        Ok(())
    }

    /// Connects the WAL receiver to this upstream instead of the previous one.
    pub(super) fn attach_to(&mut self, upstream: Upstream) {
        if self.run.read_partial_segment {
            self.crash("WAL of a later timeline than in its history");
            return;
        }
        self.drop_receiver();
        self.run.receiver = Some(Receiver {
            upstream,
            connection: ReceiverConnection::Idle,
            last_message_at: self.now,
            unacknowledged_since: None,
            diverges_at: None,
            upstream_end: None,
            upstream_is_read_only: false,
            refusal: None,
            permanent: false,
            unread: None,
        });
        self.on_reconnect();
    }

    /// Stops or continues the WAL receiver's process. A later WAL receiver is not affected.
    pub(super) fn set_receiver_stopped(&mut self, is_stopped: bool) {
        let Some(receiver) = &mut self.run.receiver else { return };
        if is_stopped && receiver.is_open() {
            receiver.unread.get_or_insert_default();
        } else if let Some(unread) = receiver.unread.take() {
            self.run.timers.cancel(Timer::ReceiverStatus);
            self.run.timers.add(self.now, Timer::ReceiverStatus);
            for (link, message) in unread {
                self.on_replication_message(link, message);
            }
        }
    }

    pub(super) fn drop_receiver(&mut self) {
        self.run.timers.cancel(Timer::Reconnect);
        self.run.timers.cancel(Timer::ReceiverStatus);
        if let Some(receiver) = self.run.receiver.take() {
            close_connection(&receiver.connection);
        }
    }

    /// Stops the WAL receiver. The standby confirms nothing after that. Confirmations that are
    /// still on their way cover only WAL that is on its disk already.
    pub(super) fn on_detach(&mut self, reply: Reply<()>) {
        if let Err(why) = self.check_up() {
            let _ = reply.send(Err(why));
            return;
        }
        let is_stopped =
            self.run.receiver.as_ref().is_some_and(|receiver| receiver.unread.is_some());
        if is_stopped && !self.core.rules.replace_stopped_receiver() {
            // A stopped process does not act on SIGTERM.
            let _ =
                reply.send(Err(PostgresError::Transient("the WAL receiver did not exit".into())));
            return;
        }
        self.drop_receiver();
        self.update_recovery_target();
        self.dir.upstream = None;
        self.run.detaching.push(reply);
        self.begin_flush();
        self.end_detaching();
    }

    /// Looks for a newer recovery target, as PostgreSQL does whenever it finds no more WAL.
    pub(super) fn update_recovery_target(&mut self) {
        if let Some(target_history) = self.dir.next_recovery_target(&self.run.target_history) {
            self.run.target_history = target_history;
        }
    }

    pub(super) fn on_reconnect(&mut self) {
        self.update_recovery_target();
        let Some(receiver) = &mut self.run.receiver else { return };
        let is_stopping = matches!(self.run.phase, Phase::Stopping { .. });
        if is_stopping || !matches!(receiver.connection, ReceiverConnection::Idle) {
            return;
        }
        if self.flaws.has(PostgresFlaw::ReplayStuck) {
            // The startup process starts the WAL receiver, and only when it needs more WAL.
            self.reconnect_after(RECONNECT_AFTER);
            return;
        }
        let core = self.core;
        let (node, port) = route_to(&receiver.upstream);
        let link = core.registry.link(core.place(), node, port, Peer::Standby(core.node));
        let request = StreamingRequest {
            standby: core.host.member(),
            is_copy: core.host.member() != core.node,
            epoch: receiver.upstream.epoch,
            system_id: self.dir.system_id,
            timeline: self.dir.origin().timeline,
            start: self.dir.written(),
            timeout: receiver.upstream.timeout,
        };
        receiver.connection = ReceiverConnection::Connecting(link.clone());
        receiver.last_message_at = self.now;
        receiver.unacknowledged_since = (!link.is_open()).then_some(self.now);
        link.send_to_server(Input::Attach(link.clone(), request));
        self.run.timers.cancel(Timer::ReceiverStatus);
        self.run.timers.add(self.now + STATUS_INTERVAL, Timer::ReceiverStatus);
    }

    pub(super) fn on_replication_message(&mut self, link: Link, message: ReplicationMessage) {
        if let Some(unread) = self.run.receiver.as_mut().and_then(|it| it.unread.as_mut()) {
            unread.push((link, message));
            return;
        }
        let Some(receiver) =
            self.run.receiver.as_mut().filter(|receiver| receiver.is_on(link.number))
        else {
            Input::ReplicationMessage(link, message).refuse();
            return;
        };
        receiver.last_message_at = self.now;
        receiver.upstream_is_read_only =
            matches!(message, ReplicationMessage::Keepalive { is_read_only: true, .. });
        match message {
            ReplicationMessage::Accepted(history, end) => {
                if !self.dir.can_complete_with(&history) {
                    // The WAL that the copied blocks need is on a timeline that the upstream does
                    // not have.
                    self.dir.broken = true;
                    self.crash("minimum recovery point missing in the upstream's history");
                    return;
                }
                receiver.refusal = None;
                receiver.upstream_end = Some(end);
                receiver.permanent = false;
                self.dir.save_histories(&history);
                self.dir.note_partial_segment(&history);
                self.update_recovery_target();
                let Some(receiver) = &mut self.run.receiver else { return };
                receiver.diverges_at = divergence_lsn(&self.run.target_history, &history);
                receiver.connection = ReceiverConnection::Open(link, history);
                self.confirm();
            }
            ReplicationMessage::Refused { why, permanent } => {
                receiver.refusal = Some(why);
                receiver.permanent = permanent;
                self.reconnect_after(RECONNECT_AFTER_REFUSAL);
            }
            ReplicationMessage::Reset => self.reconnect_after(RECONNECT_AFTER),
            ReplicationMessage::Keepalive { reply: true, .. } => self.confirm(),
            ReplicationMessage::Keepalive { reply: false, .. } => {}
            ReplicationMessage::Wal(records) => {
                let ReceiverConnection::Open(_, history) = &receiver.connection else { return };
                if self.flaws.has_full_disk() {
                    self.crash("disk full");
                    return;
                }
                let diverges_at = receiver.diverges_at;
                let usable = records
                    .partition_point(|record| diverges_at.is_none_or(|lsn| record.end <= lsn));
                let before = self.dir.origin();
                self.dir.receive(&records[..usable], history);
                if self.dir.origin() != before {
                    self.announce_timeline();
                }
                self.begin_flush();
            }
        }
    }

    /// Sends the status. The connection ends if TCP cannot deliver that for `tcp_user_timeout`, or
    /// if no complete message arrives for `wal_receiver_timeout`.
    pub(super) fn on_status_due(&mut self) {
        let Some(receiver) = &mut self.run.receiver else { return };
        let Some(link) = receiver.connection.link().filter(|_| receiver.unread.is_none()) else {
            return;
        };
        let since = receiver.unacknowledged_since.unwrap_or(self.now);
        receiver.unacknowledged_since = (!link.is_open()).then_some(since);
        let is_patient = self.core.rules.wait_for_slow_wal_message();
        let silence_max = if is_patient { UPSTREAM_SILENT_FOR_MAX } else { STATUS_INTERVAL };
        let mut deadline = receiver.last_message_at + silence_max;
        if let Some(since) = receiver.unacknowledged_since {
            deadline = deadline.min(since + receiver.upstream.timeout);
        }
        if self.now < deadline {
            self.run.timers.add(deadline.min(self.now + STATUS_INTERVAL), Timer::ReceiverStatus);
            self.confirm();
            return;
        }
        receiver.permanent = false;
        close_connection(&receiver.connection);
        self.reconnect_after(RECONNECT_AFTER);
    }

    /// The received WAL is on the disk: confirms it, and begins to replay it.
    pub(super) fn on_received_flushed(&mut self) {
        self.confirm();
        self.send_wal();
        let typical = Duration::from_millis(1);
        let span = self.core.stream.long_tail(typical, Duration::from_millis(400));
        let earliest = self.run.replay.back().map_or(Duration::ZERO, |(at, _)| *at);
        self.run.replay.push_back((earliest.max(self.now + span), self.dir.flush_lsn()));
        self.replay_lsn();
        self.end_detaching();
        self.accept_commands_if_consistent();
    }

    pub(super) fn replay_lsn(&mut self) -> Lsn {
        self.run.advance_replay(self.now, self.flaws.has(PostgresFlaw::ReplayStuck))
    }

    pub(super) fn on_promote(&mut self, epoch: Epoch, reply: Reply<TimelineOrigin>) {
        let result = match (self.check_up(), self.run.role, &mut self.run.promotion) {
            (Err(error), _, _) => Err(error),
            (Ok(()), ServerRole::Primary, _) if self.dir.origin().epoch == epoch => {
                Ok(self.dir.origin())
            }
            (Ok(()), ServerRole::Primary, _) => {
                Err(PostgresError::Permanent("the server is not in recovery".into()))
            }
            (Ok(()), ServerRole::Standby, _)
                if self.run.receiver.is_some() || self.dir.upstream.is_some() =>
            {
                Err(PostgresError::Transient(
                    "the WAL receiver is still configured; detach it first".into(),
                ))
            }
            (Ok(()), ServerRole::Standby, Some(promotion)) if promotion.epoch == epoch => {
                promotion.waiting.push(reply);
                return;
            }
            (Ok(()), ServerRole::Standby, Some(_)) => {
                Err(PostgresError::Transient("another promotion is in progress".into()))
            }
            (Ok(()), ServerRole::Standby, None) if self.dir.has_partial_segment => {
                self.crash("the last WAL record cannot be read again");
                return;
            }
            (Ok(()), ServerRole::Standby, None) => {
                let Some(timeline) = self.dir.next_timeline(epoch, self.core.rules) else {
                    let why = Diagnostic::public(format!(
                        "an interrupted promotion in {epoch} has used its timeline"
                    ));
                    let _ = reply.send(Err(PostgresError::Permanent(Diagnostic::public(why))));
                    return;
                };
                let typical = Duration::from_millis(80);
                let span = self.core.draw_time(typical, Duration::from_millis(900));
                let received = self.run.replay.back().map(|(at, _)| *at);
                let replay_ends = received.max(self.run.own_wal_replayed_at).unwrap_or(self.now);
                let creates_timeline_at = replay_ends.max(self.now)
                    + self.flaws.extra_replay_time()
                    + self.flaws.extra_reset_time();
                self.run.promotion =
                    Some(Promotion { epoch, timeline, creates_timeline_at, waiting: vec![reply] });
                self.run.timers.add(creates_timeline_at + span, Timer::Promoted);
                return;
            }
        };
        // The node may not wait for the reply any more.
        let _ = reply.send(result);
    }

    pub(super) fn on_promoted(&mut self) {
        let Some(promotion) = self.run.promotion.take() else { return };
        let Promotion { epoch, timeline, waiting, .. } = promotion;
        if self.flaws.has_full_disk() {
            self.crash("disk full");
            return;
        }
        self.dir.flush_to(self.dir.written());
        self.end_detaching();
        let origin = self.dir.promote(epoch, timeline, &self.run.target_history);
        let parent = self.dir.parent();
        self.run.role = ServerRole::Primary;
        self.run.epoch = epoch;
        self.run.accepts_clients = self.run.sync.confirmations == 0;
        if !self.run.accepts_clients {
            self.end_sessions("the primary does not accept clients yet");
        }
        self.core.report(Fact::TimelineCreated { server: self.core.node, origin, parent });
        self.become_primary();
        self.run.last_commit = self.dir.origin().start_lsn;
        self.announce_timeline();
        for reply in waiting {
            let _ = reply.send(Ok(origin));
        }
    }

    fn confirm(&mut self) {
        let Some(receiver) = &self.run.receiver else { return };
        if let ReceiverConnection::Open(link, _) = &receiver.connection {
            link.send_to_server(Input::Confirm(link.clone(), self.dir.flush_lsn()));
        }
    }

    fn reconnect_after(&mut self, span: Duration) {
        if let Some(receiver) = &mut self.run.receiver {
            receiver.connection = ReceiverConnection::Idle;
            self.run.timers.cancel(Timer::Reconnect);
            self.run.timers.add(self.now + span, Timer::Reconnect);
        }
    }

    fn end_detaching(&mut self) {
        if self.dir.flush_lsn() == self.dir.written() {
            for reply in self.run.detaching.drain(..) {
                let _ = reply.send(Ok(()));
            }
        }
    }
}

fn close_connection(connection: &ReceiverConnection) {
    if let Some(link) = connection.link() {
        link.send_to_server(Input::ReceiverGone(link.clone()));
    }
}
