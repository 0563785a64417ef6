//! Uses the members' responses to `GET /route` to select the primary and the usable standbys. This
//! module performs no I/O and never reads a clock.
//!
//! The router follows the newest control state reported by any data member. If no member responds,
//! the last known route stays in effect.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use pg_replica_node::api::RoutePage;
use pg_replica_protocol::certificate_names::{member_name, wildcard_name};
use pg_replica_protocol::ids::{ClusterId, Epoch, Lsn, NodeId};

/// How long a request waits for a primary, once the cluster has stopped waiting for the old one.
pub const WAIT_LIMIT: Duration = Duration::from_secs(30);
/// Data may always be unacknowledged for this long, which is enough for four retransmissions.
pub const SILENCE_LIMIT_MIN: Duration = Duration::from_secs(4);
/// The first retransmission timeout, plus a round trip.
const RETRANSMISSION_TIME: Duration = Duration::from_millis(500);
/// A standby receives no new connections while its replay lag exceeds this limit.
const STANDBY_LAG_MAX: Duration = Duration::from_secs(3);
/// If no member responds for this long, the router resumes polling the seed addresses from
/// `--members`.
const SILENCE_MAX: Duration = Duration::from_secs(2);

/// The router's current view of which server is the primary, and whether it is usable.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Route {
    pub(crate) cluster: ClusterId,
    /// The epoch of the last election.
    pub epoch: Epoch,
    pub(crate) last_lossy_epoch: Epoch,
    pub(crate) last_crashed_epoch: Epoch,
    /// Extra time, on top of [`WAIT_LIMIT`], that requests may wait during a major upgrade.
    pub(crate) pause: Duration,
    /// The cluster's `failover_timeout_ms`.
    pub(crate) failover_timeout: Duration,
    /// `None` once the epoch has ended.
    pub primary: Option<Server>,
    /// Whether the primary has reported that it is accepting clients. A failed login clears this
    /// flag until the next such report.
    pub is_open: bool,
    /// Whether both the primary's node and its PostgreSQL server have been unreachable for
    /// [`Self::wait_limit`].
    pub(crate) is_unreachable: bool,
}

/// The address and TLS identity of a member's PostgreSQL server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Server {
    pub(crate) address: String,
    /// The name expected in the member's certificate.
    pub name: String,
}

impl Route {
    /// How long a request waits for a primary.
    #[must_use]
    pub fn wait_limit(&self) -> Duration {
        WAIT_LIMIT + self.failover_timeout
    }

    /// Whether this route still has the same primary and epoch as `earlier`.
    #[must_use]
    pub fn continues(&self, earlier: &Self) -> bool {
        (self.cluster, self.epoch) == (earlier.cluster, earlier.epoch) && self.primary.is_some()
    }
}

/// The state accumulated from polling the members. All times are measured from router startup.
#[derive(Debug, Default)]
pub struct KnownMembers {
    /// The seed addresses given in `--members`.
    named: Vec<String>,
    /// The response with the highest control state version so far.
    page: RoutePage,
    apis: BTreeMap<NodeId, String>,
    /// The standbys that are eligible for new connections, keyed by the API address that was
    /// polled.
    standbys: BTreeMap<String, NodeId>,
    /// The primary's recent WAL flush positions, oldest first.
    positions: VecDeque<(Duration, Lsn)>,
    heard_at: Option<Duration>,
    pub(crate) primary_heard_at: Duration,
    /// The API address at which the primary last responded.
    primary_api: Option<String>,
    /// Whether the last poll of that address has failed.
    is_primary_missed: bool,
    /// When the primary last responded after a failed poll.
    primary_regained_at: Duration,
}

impl KnownMembers {
    /// Creates the initial state, in which only the seed addresses are known.
    #[must_use]
    pub fn new(named: Vec<String>) -> Self {
        Self { named, ..Self::default() }
    }

    /// Whether to trust a response from a host whose certificate contains `names`.
    ///
    /// The address proves nothing, because any member could have supplied it. The certificate must
    /// therefore belong to a known data member of this cluster. Seed addresses are exempt from the
    /// membership check at startup and after a long loss of contact, since all the members may have
    /// been replaced in the meantime.
    #[must_use]
    pub fn trusts(&self, at: &str, names: &[String], page: &RoutePage, now: Duration) -> bool {
        let is_certified = |cluster: &str| {
            names.contains(&member_name(page.member, cluster))
                || names.contains(&wildcard_name(cluster))
        };
        if self.is_silent_for(WAIT_LIMIT, now) && self.named.iter().any(|named| named == at) {
            return is_certified(&page.cluster);
        }
        is_certified(&self.page.cluster)
            && page.cluster_id == self.page.cluster_id
            && self.page.postgres.contains_key(&page.member)
    }

    /// Updates `route` from a trusted response, and returns whether the route changed.
    pub fn update(
        &mut self,
        at: &str,
        answer: &RoutePage,
        now: Duration,
        route: &mut Route,
    ) -> bool {
        if answer.cluster_id != self.page.cluster_id {
            *self = Self::new(std::mem::take(&mut self.named));
        }
        if answer.version >= self.page.version {
            let plain = |url: &String| url.rsplit("://").next().unwrap_or_default().to_owned();
            self.apis.extend(answer.apis.iter().map(|(node, url)| (*node, plain(url))));
            self.apis.retain(|node, _| answer.postgres.contains_key(node));
            self.page = answer.clone();
        }
        self.heard_at = Some(now);
        let page = &self.page;
        let server = |node| {
            let address = page.postgres.get(&node)?.clone();
            Some(Server { address, name: member_name(node, &page.cluster) })
        };
        let mut new = Route {
            cluster: page.cluster_id,
            epoch: page.epoch,
            last_lossy_epoch: page.last_lossy_epoch,
            last_crashed_epoch: page.last_crashed_epoch,
            pause: Duration::from_secs(page.pause_seconds),
            failover_timeout: Duration::from_millis(page.failover_timeout_ms),
            primary: page.primary.and_then(server),
            ..*route
        };
        let is_from_primary = (answer.epoch, Some(answer.member)) == (page.epoch, page.primary);
        if is_from_primary || !new.continues(route) {
            new.is_open = is_from_primary && answer.is_open;
            new.is_unreachable = false;
            self.primary_heard_at = now;
        }
        if is_from_primary {
            self.primary_api = Some(at.to_owned());
            if std::mem::take(&mut self.is_primary_missed) {
                self.primary_regained_at = now;
            }
        }
        if is_from_primary && let Some(lsn) = answer.flush_lsn {
            self.positions.push_back((now, lsn));
        }
        self.review_standby(at, answer, now);
        std::mem::replace(route, new) != *route
    }

    fn review_standby(&mut self, at: &str, answer: &RoutePage, now: Duration) {
        let is_due = |(since, _): &&(Duration, Lsn)| *since + STANDBY_LAG_MAX <= now;
        while self.positions.get(1).filter(is_due).is_some() {
            self.positions.pop_front();
        }
        // Just after startup, all samples are newer than `STANDBY_LAG_MAX`, so use the oldest
        // sample available.
        let needed = self.positions.front().map(|(_, lsn)| *lsn);
        if answer.is_open && answer.replay_lsn >= needed && (needed.is_some() || now > SILENCE_MAX)
        {
            self.standbys.insert(at.to_owned(), answer.member);
        } else {
            self.standbys.remove(at);
        }
    }

    /// Records a failed poll. A standby at this address gets no new connections.
    pub fn miss(&mut self, at: &str) {
        self.standbys.remove(at);
        self.is_primary_missed |= self.primary_api.as_deref() == Some(at);
    }

    /// Whether to give up a connection whose data has been unacknowledged since `since`.
    ///
    /// TCP doubles the pause after each retransmission. If the network is down for 7 s, a healthy
    /// connection therefore stays silent for almost 13 s. The limit allows for the longest
    /// disturbance that the cluster rides out, or for a longer one that the polls have shown. A
    /// connection that is silent while the primary keeps responding is probably one that a firewall
    /// has forgotten.
    #[must_use]
    pub fn has_timed_out(&self, since: Duration, now: Duration) -> bool {
        let disturbed_until = if self.is_primary_missed { now } else { self.primary_regained_at };
        let observed = disturbed_until.saturating_sub(since).min(WAIT_LIMIT / 2);
        let disturbance = observed.max(Duration::from_millis(self.page.failover_timeout_ms));
        now.saturating_sub(since) >= SILENCE_LIMIT_MIN.max(disturbance * 2 + RETRANSMISSION_TIME)
    }

    pub(crate) fn is_silent_for(&self, time: Duration, now: Duration) -> bool {
        self.heard_at.is_none_or(|at| at + time < now)
    }

    /// Returns the PostgreSQL addresses of the standbys that are eligible for new connections.
    pub(crate) fn standbys(&self, now: Duration) -> Vec<String> {
        let asked = self.addresses(now);
        let nodes: BTreeSet<&NodeId> =
            asked.iter().filter_map(|at| self.standbys.get(at)).collect();
        let standbys = nodes.into_iter().filter(|node| Some(**node) != self.page.primary);
        standbys.filter_map(|node| self.page.postgres.get(node).cloned()).collect()
    }

    /// Returns the PostgreSQL addresses of all data members.
    pub(crate) fn servers(&self) -> impl Iterator<Item = &String> {
        self.page.postgres.values()
    }

    /// Returns the HTTP API addresses to poll.
    #[must_use]
    pub fn addresses(&self, now: Duration) -> Vec<String> {
        let mut addresses: BTreeSet<&String> = self.apis.values().collect();
        let is_incomplete = self.page.postgres.keys().any(|node| !self.apis.contains_key(node));
        if addresses.is_empty() || is_incomplete || self.is_silent_for(SILENCE_MAX, now) {
            addresses.extend(&self.named);
        }
        addresses.into_iter().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// n1 is the primary, n2 a standby, and n3 a witness.
    fn page(node: u64, lsn: u64) -> RoutePage {
        RoutePage {
            member: NodeId(node),
            cluster: "c".into(),
            primary: Some(NodeId(1)),
            postgres: [(NodeId(1), "one".into()), (NodeId(2), "two".into())].into(),
            is_open: true,
            flush_lsn: (node == 1).then_some(Lsn(lsn)),
            replay_lsn: (node == 2).then_some(Lsn(lsn)),
            ..RoutePage::default()
        }
    }

    #[test]
    fn a_router_trusts_only_members_with_data() {
        let mut known = KnownMembers::new(vec!["named".into()]);
        known.update("named", &page(1, 0), Duration::ZERO, &mut Route::default());
        let trusts = |at, certified, claimed, seconds| {
            let names = [member_name(NodeId(certified), "c")];
            known.trusts(at, &names, &page(claimed, 0), Duration::from_secs(seconds))
        };
        assert!(trusts("learned", 2, 2, 1));
        assert!(!trusts("learned", 3, 2, 1) && !trusts("named", 3, 3, 1));
        assert!(!trusts("learned", 3, 3, 60) && !trusts("learned", 3, 2, 60));
        assert!(trusts("named", 4, 4, 60), "all members may have been replaced");
    }

    #[test]
    fn a_silent_connection_is_kept_for_as_long_as_tcp_may_be_backing_off() {
        let limit = |failover_timeout_ms, cut_for: Option<u64>| {
            let mut known = KnownMembers::new(vec!["a".into()]);
            let page = RoutePage { failover_timeout_ms, ..page(1, 0) };
            known.update("a", &page, Duration::ZERO, &mut Route::default());
            if let Some(seconds) = cut_for {
                known.miss("a");
                known.update("a", &page, Duration::from_secs(seconds), &mut Route::default());
            }
            (0..).find(|seconds| known.has_timed_out(Duration::ZERO, Duration::from_secs(*seconds)))
        };
        assert_eq!(limit(200, None), Some(4));
        assert_eq!(limit(5_000, None), Some(11));
        assert_eq!(limit(2_000, Some(7)), Some(15));
        assert_eq!(limit(2_000, Some(3_600)), Some(31));
    }

    #[test]
    fn a_standby_that_is_behind_gets_no_clients() {
        let mut known = KnownMembers::new(vec!["a".into(), "b".into()]);
        let mut offers = |second, replayed| {
            let now = Duration::from_secs(second);
            let route = &mut Route::default();
            known.update("a", &page(1, second), now, route);
            known.update("b", &page(2, replayed), now, route);
            known.standbys(now) == ["two"]
        };
        let offered = [(1, 1), (2, 1), (4, 1), (5, 1), (6, 4)].map(|(at, lsn)| offers(at, lsn));
        assert_eq!(offered, [true, true, true, false, true]);
    }
}
