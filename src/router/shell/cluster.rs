//! Following the cluster: who is the primary, and which members can be asked.
//!
//! The router asks `GET /route` of members with data, and believes the newest control state. If no
//! member answers, it changes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use parking_lot::Mutex;
use pg_replica_node::api::RoutePage;
use pg_replica_node::http::HttpRequest;
use pg_replica_protocol::certificate_names::member_name;
use pg_replica_protocol::ids::{ClusterId, Epoch, Lsn, NodeId};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::session::{ClientSession, ServerStart};

use super::tls::{CertificateFiles, Connectors};
use super::{Shared, WAIT_LIMIT, connection};

/// How often the router decides whom to ask. While clients wait for a primary, it asks all.
const TICK: Duration = Duration::from_millis(25);
/// Otherwise it asks one member so often.
const CALM_INTERVAL: Duration = Duration::from_secs(1);
/// If requests are open and the primary says nothing for so long, its host may be lost.
const OVERDUE: std::ops::Range<Duration> = Duration::from_millis(300)..Duration::from_secs(5);
/// During that time, it asks one member so often.
const OVERDUE_INTERVAL: Duration = Duration::from_millis(75);
/// A member rests for this multiple of the time that its answer took. So many routers together
/// cannot overload it.
const REST_FACTOR: u32 = 4;
const ANSWER_LIMIT: Duration = Duration::from_secs(2);
/// How often it asks for the members' addresses, and reads its certificates.
const MEMBERS_INTERVAL: Duration = Duration::from_secs(5);

/// The way to the primary.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Route {
    pub(super) cluster: ClusterId,
    pub(super) epoch: Epoch,
    pub(super) last_lossy_epoch: Epoch,
    /// `None` once the epoch has ended.
    pub(super) primary: Option<Server>,
    /// Whether the primary's node has said that it takes clients, and no login has failed since.
    pub(super) is_open: bool,
    /// Whether neither its node nor its PostgreSQL could be reached for [`WAIT_LIMIT`].
    pub(super) is_unreachable: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Server {
    pub(super) address: String,
    /// The name in its member's certificate.
    pub(super) name: String,
}

impl Route {
    /// Whether the primary of `earlier` is still the primary.
    pub(super) fn continues(&self, earlier: &Self) -> bool {
        (self.cluster, self.epoch) == (earlier.cluster, earlier.epoch) && self.primary.is_some()
    }
}

pub(super) struct Cluster {
    pub(super) route: watch::Sender<Route>,
    /// The members of the command line. They are asked while no other member answers.
    seeds: Vec<String>,
    files: CertificateFiles,
    known: Mutex<Known>,
    /// A position of the WAL on the start of the server to which the last login went.
    lsn: Mutex<(ServerStart, Lsn)>,
}

struct Known {
    connectors: Connectors,
    /// The newest answer.
    page: RoutePage,
    apis: BTreeMap<NodeId, String>,
    /// The addresses that are not asked now: a question is on its way, or the member rests.
    busy: BTreeSet<String>,
    /// The standbys whose last answer said that they take clients.
    standbys: BTreeMap<String, NodeId>,
    /// When any member has last answered, and when the primary was last reached.
    heard_at: Option<Instant>,
    primary_heard_at: Instant,
    last_error: String,
}

impl Cluster {
    pub(super) fn new(seeds: Vec<String>, files: CertificateFiles) -> Result<Self, String> {
        let known = Known {
            connectors: files.load(None).map_err(|why| why.to_string())?,
            page: RoutePage::default(),
            apis: BTreeMap::new(),
            busy: BTreeSet::new(),
            standbys: BTreeMap::new(),
            heard_at: None,
            primary_heard_at: Instant::now(),
            last_error: String::new(),
        };
        let route = watch::Sender::default();
        Ok(Self { route, seeds, files, known: known.into(), lsn: Mutex::default() })
    }

    pub(super) fn connectors(&self) -> Connectors {
        self.known.lock().connectors.clone()
    }

    /// The addresses of the standbys that take clients.
    pub(super) fn standbys(&self) -> Vec<String> {
        let known = self.known.lock();
        let nodes: BTreeSet<&NodeId> = known.standbys.values().collect();
        let standbys = nodes.into_iter().filter(|node| Some(**node) != known.page.primary);
        standbys.filter_map(|node| known.page.postgres.get(node).cloned()).collect()
    }

    /// Why there is no route, for a client whose time is up.
    pub(super) fn why_no_primary(&self) -> String {
        let known = self.known.lock();
        if known.is_silent_for(CALM_INTERVAL + ANSWER_LIMIT) {
            return format!("no member answers ({})", known.last_error);
        }
        "`pg_replica status` says why".into()
    }

    pub(super) fn note_login(&self, start: ServerStart) {
        let mut lsn = self.lsn.lock();
        if lsn.0 != start {
            *lsn = (start, Lsn::default());
        }
    }

    /// Other clients then wait until the primary's node says again that it is open.
    pub(super) fn note_failed_login(&self, used: &Route) {
        self.route.send_if_modified(|it| it.continues(used) && std::mem::take(&mut it.is_open));
    }

    pub(super) fn share_lsn(&self, session: &mut ClientSession) {
        let mut lsn = self.lsn.lock();
        lsn.1 = session.share_lsn(lsn.0, lsn.1);
    }

    fn addresses(&self) -> Vec<String> {
        let known = self.known.lock();
        let mut addresses: BTreeSet<&String> = known.apis.values().collect();
        let lacks_some = known.page.postgres.keys().any(|node| !known.apis.contains_key(node));
        if addresses.is_empty() || lacks_some || known.is_silent_for(2 * CALM_INTERVAL) {
            addresses.extend(&self.seeds);
        }
        addresses.into_iter().cloned().collect()
    }

    async fn ask(&self, address: &str, path: &str) {
        // A position counts only for a start of the server that was known before the question.
        let (start, tls) = (self.lsn.lock().0, self.connectors().api);
        let asked = HttpRequest::get(path).send(address, Some(&tls), ANSWER_LIMIT);
        let page = match timeout(ANSWER_LIMIT, asked).await {
            Ok(Ok(answer)) => serde_json::from_slice::<RoutePage>(&answer.body).map_err(|_| {
                format!("{address} answers {}; is it the HTTP port of a member?", answer.status)
            }),
            Ok(Err(why)) => Err(why.to_string()),
            Err(_) => Err(format!("{address}: no response in time")),
        };
        let mut known = self.known.lock();
        known.standbys.remove(address);
        match page.and_then(|page| known.accept(address, page)) {
            Ok(page) => {
                let mut lsn = self.lsn.lock();
                if lsn.0 == start && start.epoch == page.epoch {
                    lsn.1 = lsn.1.max(page.flush_lsn.unwrap_or_default());
                }
                self.route.send_if_modified(|route| known.update(route, &page));
            }
            Err(why) => known.last_error = why,
        }
    }

    /// Marks a silent primary as unreachable. Without a failover, nothing else ends its requests.
    async fn check_silent_primary(&self) {
        let route = self.route.borrow().clone();
        let Some(primary) = &route.primary else { return };
        if self.known.lock().primary_heard_at.elapsed() >= WAIT_LIMIT {
            let is_unreachable = connection::connect(&primary.address).await.is_err();
            self.route.send_if_modified(|it| {
                it.continues(&route)
                    && std::mem::replace(&mut it.is_unreachable, is_unreachable) != is_unreachable
            });
        }
    }
}

impl Known {
    fn is_silent_for(&self, time: Duration) -> bool {
        self.heard_at.is_none_or(|at| at.elapsed() > time)
    }

    fn accept(&mut self, address: &str, page: RoutePage) -> Result<RoutePage, String> {
        let is_other = page.cluster_id != self.page.cluster_id;
        if page.cluster.is_empty() || (is_other && !self.is_silent_for(WAIT_LIMIT)) {
            return Err(format!("{address} is not a member of the cluster"));
        }
        if is_other {
            self.apis.clear();
        }
        if is_other || page.version >= self.page.version {
            let plain = |url: &String| url.rsplit("://").next().unwrap_or_default().to_owned();
            self.apis.extend(page.apis.iter().map(|(node, url)| (*node, plain(url))));
            self.apis.retain(|node, _| page.postgres.contains_key(node));
            self.page = page.clone();
        }
        if page.is_open {
            self.standbys.insert(address.to_owned(), page.node);
        }
        self.heard_at = Some(Instant::now());
        Ok(page)
    }

    /// Returns whether the route has changed.
    fn update(&mut self, route: &mut Route, answer: &RoutePage) -> bool {
        let page = &self.page;
        let server = |node| {
            let address = page.postgres.get(&node)?.clone();
            Some(Server { address, name: member_name(node, &page.cluster) })
        };
        let mut new = Route {
            cluster: page.cluster_id,
            epoch: page.epoch,
            last_lossy_epoch: page.last_lossy_epoch,
            primary: page.primary.and_then(server),
            ..*route
        };
        let is_of_primary = (answer.epoch, Some(answer.node)) == (page.epoch, page.primary);
        if is_of_primary || !new.continues(route) {
            (new.is_open, new.is_unreachable) = (is_of_primary && answer.is_open, false);
            self.primary_heard_at = Instant::now();
        }
        std::mem::replace(route, new) != *route
    }
}

pub(super) async fn follow_primary(shared: Arc<Shared>) -> Infallible {
    let (mut asked_at, mut answered_at) = (Instant::now(), Instant::now());
    let (mut turn, mut reads) = (0, 0);
    loop {
        let counts = &shared.counts;
        let now_reads = counts.server_reads.load(Relaxed);
        if std::mem::replace(&mut reads, now_reads) != now_reads || counts.busy.get() == 0 {
            answered_at = Instant::now();
        }
        let is_overdue = OVERDUE.contains(&answered_at.elapsed());
        let is_urgent = counts.waiting.get() > 0 && !shared.cluster.route.borrow().is_open;
        let mut addresses = Vec::new();
        if is_urgent || turn == 0 {
            (addresses, turn) = (shared.cluster.addresses(), turn + 1);
        } else if asked_at.elapsed() >= if is_overdue { OVERDUE_INTERVAL } else { CALM_INTERVAL } {
            let all = shared.cluster.addresses();
            addresses.extend(all.get(turn % all.len().max(1)).cloned());
            (asked_at, turn) = (Instant::now(), turn + 1);
        }
        for address in addresses {
            if shared.cluster.known.lock().busy.insert(address.clone()) {
                tokio::spawn(ask_and_rest(shared.clone(), address));
            }
        }
        sleep(TICK).await;
    }
}

async fn ask_and_rest(shared: Arc<Shared>, address: String) {
    let begun = Instant::now();
    shared.cluster.ask(&address, "/route").await;
    sleep((begun.elapsed() * REST_FACTOR).min(CALM_INTERVAL)).await;
    shared.cluster.known.lock().busy.remove(&address);
}

pub(super) async fn follow_members(shared: Arc<Shared>) {
    let (cluster, mut has_warned) = (&shared.cluster, false);
    for turn in 0.. {
        let addresses = cluster.addresses();
        if let Some(address) = addresses.get(turn % addresses.len().max(1)) {
            cluster.ask(address, "/route?apis").await;
        }
        sleep(MEMBERS_INTERVAL).await;
        match cluster.files.load(Some(&cluster.connectors())) {
            Ok(connectors) => cluster.known.lock().connectors = connectors,
            Err(why) => tracing::warn!("keeping the present certificates: {why}"),
        }
        cluster.check_silent_primary().await;
        let is_silent = cluster.known.lock().is_silent_for(MEMBERS_INTERVAL);
        if !std::mem::replace(&mut has_warned, is_silent) && is_silent {
            tracing::warn!("{}; the router keeps asking", cluster.why_no_primary());
        }
    }
}
