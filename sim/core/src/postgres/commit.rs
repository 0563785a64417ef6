//! Client sessions and the commit path: write WAL, flush it, wait for standbys, check the commit
//! fence, and respond.

use std::time::Duration;

use pg_replica_protocol::ids::{Epoch, Lsn, Moment, millis};
use pg_replica_protocol::postgres::{PortActivity, ServerRole};

use super::durable::Marker;
use super::process::RunningServer;
use super::server::Core;
use super::state::{Commit, Phase, Running, Timer, Walsender};
use super::walsender::MESSAGE_BYTES_MAX;
use super::wire::{ClientRequest, ClientResponse, Input, Link};
use crate::record::facts::{Acknowledged, Fact, Row, UnacknowledgedRow};
use crate::scenario::PostgresFlaw;
use crate::streams::lock;

impl Running {
    /// Whether clients can write.
    pub(super) fn is_writable(&self) -> bool {
        self.phase == Phase::Up && self.role == ServerRole::Primary && self.accepts_clients
    }

    /// Whether the confirmations of this standby count: it is in the set, and connected under a
    /// name with the epoch of the set.
    pub(super) fn counts(&self, walsender: &Walsender) -> bool {
        walsender.epoch == self.sync.epoch && self.sync.standbys.contains(&walsender.standby)
    }

    /// What `extension/port_activity.c` reports. A primary hears from the standbys that have a
    /// direct connection, and from the clients that can answer a probe.
    pub(super) fn probe_port(&mut self, now: Duration) -> PortActivity {
        let clients = || self.sessions.values().filter(|link| link.is_remote());
        let standbys = self.walsenders.values().filter(|it| !it.closed).map(|it| &it.link);
        let is_heard = clients().chain(standbys).any(|link| link.reaches_postgres_port());
        let has_remote_clients = clients().next().is_some();
        if is_heard && self.role == ServerRole::Primary {
            self.port_heard_at = now;
        }
        PortActivity {
            silent_ms: millis(now.saturating_sub(self.port_heard_at)),
            has_remote_clients,
        }
    }

    /// Up to where enough standbys have confirmed the WAL, if this server has flushed it up to
    /// `flush_lsn`.
    fn confirmed(&self, flush_lsn: Lsn) -> Lsn {
        let Some(others) = self.sync.confirmations.checked_sub(1) else { return flush_lsn };
        let mut confirmed: Vec<Lsn> = self
            .walsenders
            .values()
            .filter(|walsender| self.counts(walsender))
            .map(|walsender| walsender.flush_lsn)
            .collect();
        confirmed.sort_unstable_by(|one, other| other.cmp(one));
        let others = usize::try_from(others).unwrap_or(usize::MAX);
        confirmed.get(others).map_or(Lsn::default(), |lsn| flush_lsn.min(*lsn))
    }
}

impl Core {
    pub(super) fn is_fenced(&self, run: &Running) -> bool {
        run.role == ServerRole::Primary && !self.fence_allows_commits(run)
    }

    /// Whether the commit fence allows commits now. Always true if it is turned off.
    pub(super) fn fence_allows_commits(&self, run: &Running) -> bool {
        if *lock(&self.revoked) == Some(run.epoch) {
            return false;
        }
        if !self.commit_fence || !self.rules.commit_fence_checks_lease() {
            return true;
        }
        let now = self.host.clock().now();
        run.lease.is_some_and(|(epoch, until)| epoch == run.epoch && now < until)
    }
}

impl RunningServer<'_> {
    /// Extends the lease of the commit fence.
    pub(super) fn extend_lease(&mut self, lease: (Epoch, Moment), logins_wait_until: Moment) {
        if self.run.lease.is_some_and(|held| held >= lease) {
            return;
        }
        self.run.lease = Some(lease);
        self.run.logins_wait_until = logins_wait_until;
        if self.run.role == ServerRole::Primary {
            self.acknowledge_confirmed();
            self.release_held();
        }
    }

    /// Lets the waiting sessions look at the lease again.
    pub(super) fn release_held(&mut self) {
        for input in std::mem::take(&mut self.run.held) {
            self.on_input(input);
        }
    }

    pub(super) fn on_connect(&mut self, link: Link) {
        let is_fenced = self.core.is_fenced(self.run);
        let wait = self.run.logins_wait_until.since(self.core.host.clock().now());
        if is_fenced && self.run.is_writable() && !wait.is_zero() {
            self.run.held.push(Input::Connect(link));
            self.run.timers.cancel(Timer::LoginsDue);
            self.run.timers.add(self.now + wait, Timer::LoginsDue);
            return;
        }
        let refused = match self.run.phase {
            Phase::Starting => Some("the database system is starting up"),
            Phase::Stopping { .. } => Some("the database system is shutting down"),
            Phase::Up if !self.run.accepts_clients => {
                Some("the database system does not accept clients yet")
            }
            Phase::Up if is_fenced => Some("this server has no valid lease"),
            Phase::Up => None,
        };
        match refused {
            Some(why) => link.send_to_client(0, ClientResponse::Closed(why.to_owned())),
            None => {
                let primary = self.run.role == ServerRole::Primary;
                link.send_to_client(0, ClientResponse::Opened { primary });
                self.run.sessions.insert(link.number, link);
            }
        }
    }

    pub(super) fn on_client_request(&mut self, link: Link, request: u64, statement: ClientRequest) {
        if !self.run.sessions.contains_key(&link.number) {
            link.send_to_client(request, ClientResponse::Closed("no such session".to_owned()));
            return;
        }
        // I5: without a lease, the server neither writes WAL nor answers.
        if self.core.is_fenced(self.run) {
            self.report_wait();
            self.run.held.push(Input::ClientRequest(link, request, statement));
            return;
        }
        match statement {
            ClientRequest::Write(row) => self.write(link, request, row, None),
            ClientRequest::Routed(routed) => self.on_routed_request(link, request, routed),
            ClientRequest::Read => self.read(&link, request),
        }
    }

    /// A client has disconnected. Its commit continues to wait for standbys, as in PostgreSQL.
    pub(super) fn on_closed(&mut self, link: &Link) {
        if !self.run.held.is_empty() {
            // A waiting session does not notice, and still runs its statement.
            self.run.held.push(Input::Closed(link.clone()));
            return;
        }
        self.run.sessions.remove(&link.number);
        for commit in &mut self.run.commits {
            if commit.link.as_ref().is_some_and(|session| session.number == link.number) {
                commit.link = None;
            }
        }
    }

    /// Ends all sessions. Their waiting commits become visible, without an answer to the client.
    pub(super) fn end_sessions(&mut self, why: &str) {
        for link in std::mem::take(&mut self.run.sessions).into_values() {
            link.send_to_client(0, ClientResponse::Closed(why.to_owned()));
        }
        for commit in std::mem::take(&mut self.run.commits) {
            self.make_visible(&commit);
            self.keep_unacknowledged(commit.row);
        }
    }

    pub(super) fn write(&mut self, link: Link, request: u64, row: Row, marker: Option<Marker>) {
        if self.run.role == ServerRole::Standby {
            let why = "cannot execute INSERT in a read-only transaction";
            link.send_to_client(request, ClientResponse::Refused(why.to_owned()));
            return;
        }
        if self.flaws.has(PostgresFlaw::DiskFull) {
            self.crash("disk full");
            return;
        }
        if self.flaws.has(PostgresFlaw::DataVolumeFull) {
            let why = "could not extend file: No space left on device";
            link.send_to_client(request, ClientResponse::Refused(why.to_owned()));
            return;
        }
        let bytes = 96 + 8 * self.core.stream.below(32);
        let found = self.dir.last_row();
        let lsn = self.dir.append(self.run.epoch, Some(row), bytes);
        self.dir.mark(marker);
        self.run.commits.push_back(Commit { lsn, row, found, link: Some(link), request });
        self.begin_flush();
    }

    /// Writes the WAL of a large transaction that has not committed yet.
    pub(super) fn bulk_load(&mut self) {
        if !self.run.is_writable() {
            return;
        }
        for _ in 0..super::BULK_LOAD_BYTES / MESSAGE_BYTES_MAX {
            self.dir.append(self.run.epoch, None, MESSAGE_BYTES_MAX);
        }
        self.begin_flush();
    }

    /// Flushes the written WAL. If a flush is running, the next one includes the rest.
    pub(super) fn begin_flush(&mut self) {
        let written = self.dir.written();
        if self.run.flushing.is_none() && written > self.dir.flush_lsn() {
            self.run.flushing = Some(written);
            let span =
                self.core.stream.long_tail(Duration::from_millis(2), Duration::from_millis(60));
            self.run.timers.add(self.now + span, Timer::Flushed);
        }
    }

    pub(super) fn on_flushed(&mut self) {
        let Some(upto) = self.run.flushing.take() else { return };
        if self.flaws.has(PostgresFlaw::DiskFull) {
            self.crash("disk full");
            return;
        }
        self.dir.flush_to(upto);
        self.begin_flush();
        match self.run.role {
            ServerRole::Primary => {
                self.send_wal();
                self.acknowledge_confirmed();
            }
            ServerRole::Standby => self.on_received_flushed(),
        }
    }

    /// Answers every commit that enough standbys have confirmed.
    pub(super) fn acknowledge_confirmed(&mut self) {
        let confirmed = self.run.confirmed(self.dir.flush_lsn());
        while self.run.commits.front().is_some_and(|commit| commit.lsn <= confirmed) {
            // I5: the lease may have ended during the commit.
            if self.core.is_fenced(self.run) {
                return self.report_wait();
            }
            let commit = self.run.commits.pop_front().expect("a commit was seen at the front");
            self.make_visible(&commit);
            self.answer_commit(commit);
        }
    }

    /// Makes the commit visible to other sessions.
    fn make_visible(&mut self, commit: &Commit) {
        self.run.visible = self.run.visible.max(commit.lsn);
        self.run.visible_rows += 1;
        if !commit.row.is_event() {
            self.run.last_commit = self.run.last_commit.max(commit.lsn);
        }
    }

    fn answer_commit(&mut self, commit: Commit) {
        commit.link.as_ref().inspect(|link| _ = self.run.routed_transactions.remove(&link.number));
        let Some(link) = commit.link else {
            self.keep_unacknowledged(commit.row);
            return;
        };
        self.core.registry.acknowledge(commit.row);
        self.run.client_commits += u64::from(link.is_remote());
        if commit.row.is_direct() {
            self.core.report(Fact::Acknowledged(Acknowledged {
                at: self.now,
                server: self.core.node,
                epoch: self.run.epoch,
                origin: self.dir.origin(),
                lsn: commit.lsn,
                row: commit.row,
                sync: self.run.sync.clone(),
            }));
        }
        link.send_to_client(commit.request, ClientResponse::Committed { found: commit.found });
    }

    fn keep_unacknowledged(&mut self, row: Row) {
        let confirmations = self.run.sync.confirmations;
        self.run.unacknowledged.push(UnacknowledgedRow { row, confirmations });
    }

    /// Accepts client connections. By now the configured standbys have confirmed all recovered
    /// rows.
    pub(super) fn accept_clients(&mut self) {
        self.run.accepts_clients = true;
        for entry in &mut self.run.unacknowledged {
            entry.confirmations = entry.confirmations.max(self.run.sync.confirmations);
        }
    }

    fn report_wait(&self) {
        self.core.report(Fact::WaitedForLease { server: self.core.node, epoch: self.run.epoch });
    }

    fn read(&mut self, link: &Link, request: u64) {
        let primary = self.run.role == ServerRole::Primary;
        let (rows, upto) = if primary {
            self.core.registry.retain_unacknowledged(&mut self.run.unacknowledged);
            self.core.report(Fact::Read {
                server: self.core.node,
                epoch: self.run.epoch,
                upto: self.run.visible,
                unacknowledged: self.run.unacknowledged.clone(),
                sync: self.run.sync.clone(),
            });
            (self.run.visible_rows, self.run.visible)
        } else {
            (self.dir.row_count(), self.replay_lsn())
        };
        link.send_to_client(request, ClientResponse::VisibleRows { rows, upto, primary });
    }
}
