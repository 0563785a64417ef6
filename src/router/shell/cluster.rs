//! Tracks the cluster by polling the members with `GET /route`.
//!
//! The router polls infrequently while the primary is healthy, and more often when the primary
//! stops responding. While clients are waiting for a new primary, the router polls all members at
//! once.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::{anyhow, bail};
use parking_lot::Mutex;
use pg_replica_node::api::RoutePage;
use pg_replica_node::net::host_names;
use pg_replica_protocol::ids::Lsn;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::route::{KnownMembers, Route};
use crate::session::{ClientSession, ServerStart, WITHOUT_SUPPORT};

use super::server_stream::SilenceLimit;
use super::tls::{CertificateFiles, Connectors, is_untrusted, with_advice};
use super::{Shared, connection, login};

/// The period of the polling loop. While clients are waiting for a primary, all members are polled
/// at this rate.
const TICK: Duration = Duration::from_millis(25);
/// The normal interval between polls. It is shortened if necessary, so that every member is polled
/// within one [`ROUND`].
const NORMAL_INTERVAL: Duration = Duration::from_secs(1);
/// Every member is polled at least once in this period.
const ROUND: Duration = Duration::from_secs(3);
/// Replies to in-flight requests are considered overdue if the primary has sent none for this long.
/// That suggests that its host has failed.
const OVERDUE_AFTER: Duration = Duration::from_millis(300);
/// If there is still no successor this long after the failover timeout, the requests are just slow.
const FAILOVER_TIME_MAX: Duration = Duration::from_secs(5);
/// The polling interval while the primary's replies are overdue.
const OVERDUE_INTERVAL: Duration = Duration::from_millis(75);
/// The backoff between polls of a member, as a multiple of its last response time. This
/// prevents a large number of routers from overloading the member.
const BACKOFF_FACTOR: u32 = 4;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the router refreshes the members' addresses and reloads its certificates.
const MEMBERS_INTERVAL: Duration = Duration::from_secs(5);

pub(super) struct Cluster {
    pub(super) route: watch::Sender<Route>,
    started: Instant,
    files: CertificateFiles,
    connectors: Mutex<Connectors>,
    known: Arc<Mutex<KnownMembers>>,
    /// Addresses that must not be polled yet, because the previous poll is still in flight or the
    /// backoff has not expired.
    busy: Mutex<BTreeSet<String>>,
    last_error: Mutex<String>,
    /// Set while the router cannot reach any member, or cannot connect to the primary.
    is_cut_off: AtomicBool,
    /// Whether a login has failed since [`probe_primary`] last ran.
    has_failed_login: AtomicBool,
    has_reported_withheld_key: AtomicBool,
    /// Whether the server of the most recent login supports moving sessions.
    has_support: AtomicBool,
    /// Identifies the server instance that accepted the most recent login, and holds its latest
    /// known WAL position.
    lsn: Mutex<(ServerStart, Lsn)>,
}

impl Cluster {
    pub(super) fn new(members: Vec<String>, files: CertificateFiles) -> anyhow::Result<Self> {
        let connectors = files.load(None)?.into();
        Ok(Self {
            route: watch::Sender::default(),
            started: Instant::now(),
            files,
            connectors,
            known: Arc::new(KnownMembers::new(members).into()),
            busy: Mutex::default(),
            last_error: Mutex::default(),
            is_cut_off: AtomicBool::default(),
            has_failed_login: AtomicBool::default(),
            has_reported_withheld_key: AtomicBool::default(),
            has_support: true.into(),
            lsn: Mutex::default(),
        })
    }

    pub(super) fn connectors(&self) -> Connectors {
        self.connectors.lock().clone()
    }

    /// Returns a function that tells whether to give up a connection after this much silence.
    pub(super) fn silence_limit(&self) -> SilenceLimit {
        let known = self.known.clone();
        let started = self.started;
        Box::new(move |silence| {
            let now = started.elapsed();
            known.lock().has_timed_out(now.saturating_sub(silence), now)
        })
    }

    pub(super) fn standbys(&self) -> Vec<String> {
        self.known.lock().standbys(self.started.elapsed())
    }

    fn is_silent_for(&self, time: Duration) -> bool {
        self.known.lock().is_silent_for(time, self.started.elapsed())
    }

    /// Returns the error detail for a client that timed out waiting for a primary.
    pub(super) fn why_no_primary(&self) -> String {
        if self.is_silent_for(NORMAL_INTERVAL + RESPONSE_TIMEOUT) {
            return format!("no member is responding ({})", self.last_error.lock());
        }
        "run `pg_replica status` to see why".into()
    }

    /// `start` is `None` if the server does not report the state of its sessions.
    pub(super) fn note_login(&self, address: &str, start: Option<ServerStart>) {
        let had_support = self.has_support.swap(start.is_some(), Relaxed);
        let Some(start) = start else {
            if had_support {
                tracing::warn!("{address} is {WITHOUT_SUPPORT}, so its sessions cannot be moved");
            }
            return;
        };
        let mut lsn = self.lsn.lock();
        if lsn.0 != start {
            *lsn = (start, Lsn::default());
        }
    }

    pub(super) fn note_withheld_key(&self) {
        if !self.has_reported_withheld_key.swap(true, Relaxed) {
            tracing::warn!(
                "sessions with a relayed SCRAM login cannot be moved; run `pg_replica config set \
                 parameters.pg_replica.allow_scram_relay=on`, and reconnect them"
            );
        }
    }

    /// Marks the primary as unavailable. Other clients then wait until the primary reports that it
    /// is accepting connections again. Any client can make its own login fail, so only the router's
    /// own probe decides whether the router is cut off.
    pub(super) fn note_failed_login(&self, used: &Route) {
        let close = |it: &mut Route| it.continues(used) && std::mem::take(&mut it.is_open);
        if self.route.send_if_modified(close) {
            self.has_failed_login.store(true, Relaxed);
        }
    }

    pub(super) fn is_cut_off(&self) -> bool {
        self.is_cut_off.load(Relaxed)
    }

    fn note_cut_off(&self, why: &str) {
        if !self.is_cut_off.swap(true, Relaxed) {
            tracing::warn!("{}; retrying", with_advice(why));
        }
    }

    pub(super) fn share_lsn(&self, session: &mut ClientSession) {
        let mut lsn = self.lsn.lock();
        lsn.1 = session.share_lsn(lsn.0, lsn.1);
    }

    fn addresses(&self) -> Vec<String> {
        self.known.lock().addresses(self.started.elapsed())
    }

    async fn poll(&self, address: &str, path: &str) -> Result<(), String> {
        let polled = self.try_poll(address, path).await.map_err(|why| format!("{why:#}"));
        polled.inspect_err(|why| {
            self.known.lock().miss(address);
            self.last_error.lock().clone_from(why);
        })
    }

    async fn try_poll(&self, address: &str, path: &str) -> anyhow::Result<()> {
        // Record the `ServerStart` before polling. If it changes while the poll is in flight, the
        // returned WAL position might come from the previous server instance and must be ignored.
        let start = self.lsn.lock().0;
        let api = self.connectors.lock().api.clone();
        let answer = timeout(RESPONSE_TIMEOUT, api.get(address, path, RESPONSE_TIMEOUT)).await;
        let answer =
            answer.map_err(|_| anyhow!("{address}: timed out waiting for a response"))??;
        let page: RoutePage = serde_json::from_slice(&answer.body).map_err(|_| {
            let status = answer.status;
            anyhow!(
                "unexpected response from {address} (HTTP {status}); check that this is \
                 a member's HTTP port"
            )
        })?;
        let mut known = self.known.lock();
        let now = self.started.elapsed();
        if !known.trusts(address, &answer.names, &page, now) {
            bail!("{address} is not a data member of this cluster");
        }
        let mut lsn = self.lsn.lock();
        if lsn.0 == start && start.epoch == page.epoch {
            lsn.1 = lsn.1.max(page.flush_lsn.unwrap_or_default());
        }
        self.route.send_if_modified(|route| known.update(address, &page, now, route));
        Ok(())
    }

    /// Probes a primary that has stopped responding, and marks it unreachable if the probe fails.
    /// Without this probe, in-flight requests would hang until there was a failover.
    async fn check_silent_primary(&self) {
        let route = self.route.borrow().clone();
        let Some(primary) = &route.primary else { return };
        if self.known.lock().primary_heard_at + route.wait_limit() <= self.started.elapsed() {
            let is_unreachable = connection::connect(self, &primary.address).await.is_err();
            self.route.send_if_modified(|it| {
                it.continues(&route)
                    && std::mem::replace(&mut it.is_unreachable, is_unreachable) != is_unreachable
            });
        }
    }
}

pub(super) async fn follow_primary(shared: Arc<Shared>) -> Infallible {
    let mut asked_at = Instant::now();
    let mut answered_at = Instant::now();
    let mut turn = 0;
    let mut reads = 0;
    let mut interval = NORMAL_INTERVAL;
    loop {
        let counts = &shared.counts;
        let now_reads = counts.server_reads.load(Relaxed);
        if std::mem::replace(&mut reads, now_reads) != now_reads || counts.busy.get() == 0 {
            answered_at = Instant::now();
        }
        let failover_ends = shared.cluster.route.borrow().failover_timeout + FAILOVER_TIME_MAX;
        let is_overdue = (OVERDUE_AFTER..failover_ends).contains(&answered_at.elapsed());
        let is_urgent = counts.waiting.get() > 0 && !shared.cluster.route.borrow().is_open;
        let mut addresses = Vec::new();
        if is_urgent || turn == 0 {
            addresses = shared.cluster.addresses();
            turn += 1;
        } else if asked_at.elapsed() >= if is_overdue { OVERDUE_INTERVAL } else { interval } {
            let all = shared.cluster.addresses();
            addresses.extend(all.get(turn % all.len().max(1)).cloned());
            interval = NORMAL_INTERVAL.min(ROUND.div_f64(all.len().max(1) as f64));
            asked_at = Instant::now();
            turn += 1;
        }
        for address in addresses {
            if shared.cluster.busy.lock().insert(address.clone()) {
                tokio::spawn(poll_and_back_off(shared.clone(), address));
            }
        }
        sleep(TICK).await;
    }
}

async fn poll_and_back_off(shared: Arc<Shared>, address: String) {
    let begun = Instant::now();
    let _ = shared.cluster.poll(&address, "/route").await;
    sleep((begun.elapsed() * BACKOFF_FACTOR).min(NORMAL_INTERVAL)).await;
    shared.cluster.busy.lock().remove(&address);
}

pub(super) async fn follow_members(shared: Arc<Shared>) {
    let cluster = &shared.cluster;
    for turn in 0.. {
        let addresses = cluster.addresses();
        if let Some(address) = addresses.get(turn % addresses.len().max(1)) {
            // An established connection would hide a certificate that the router no longer trusts.
            cluster.connectors().api.disconnect(address);
            match cluster.poll(address, "/route?apis").await {
                Err(why) if is_untrusted(&why) => cluster.note_cut_off(&why),
                Ok(()) if cluster.has_failed_login.swap(false, Relaxed) || cluster.is_cut_off() => {
                    probe_primary(&shared).await;
                }
                Ok(()) | Err(_) => {}
            }
        }
        // Any member may become the primary during a DNS outage.
        cluster.known.lock().servers().for_each(|address| host_names::prefetch(address));
        sleep(MEMBERS_INTERVAL).await;
        match cluster.files.load(Some(&cluster.connectors())) {
            Ok(connectors) => *cluster.connectors.lock() = connectors,
            Err(why) => {
                tracing::warn!("could not reload the certificates: {why}; keeping the current ones")
            }
        }
        cluster.check_silent_primary().await;
        if cluster.is_silent_for(MEMBERS_INTERVAL) {
            cluster.note_cut_off(&cluster.why_no_primary());
        }
    }
}

/// Tries the primary's PostgreSQL port, and notes whether the router is cut off from it.
async fn probe_primary(shared: &Shared) {
    let cluster = &shared.cluster;
    let Some(primary) = cluster.route.borrow().primary.clone() else { return };
    let connected = timeout(RESPONSE_TIMEOUT, login::connect_with_tls(shared, &primary)).await;
    let address = primary.address;
    match connected.unwrap_or_else(|elapsed| Err(elapsed.into())) {
        Err(why) => cluster.note_cut_off(&format!("could not connect to {address}: {why}")),
        Ok(_) if cluster.is_cut_off.swap(false, Relaxed) => {
            tracing::info!("the router can connect to the cluster again");
        }
        Ok(_) => {}
    }
}
