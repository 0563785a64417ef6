//! Pings the other members, and reports the state of each link.
//!
//! Raft followers have no other reason to talk to each other, so a broken, slow or lossy link would
//! go unnoticed until it was needed for a failover. The pings also keep the connections open and
//! the senders verified. Otherwise, the first vote or lease promise would take seven round trips
//! instead of one, which between distant members is longer than a lease.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use openraft_rt::AsyncRuntime;
use parking_lot::Mutex;
use pg_replica_protocol::ha::LinkState;
use pg_replica_protocol::ids::{NodeId, millis};

use crate::env::Clock;
use crate::runtime::NodeEnv;
use crate::runtime::context::NodeContext;
use crate::runtime::wire::{Request, Response};

/// Each round pings one member in turn, and every member whose link is in doubt.
const INTERVAL: Duration = Duration::from_secs(1);
/// A link is judged by this many pings.
const SAMPLES: usize = 10;
/// A single failed ping may be due to a restart or to packet loss.
const DOWN_AFTER_FAILURES: u32 = 2;
/// A ping that takes this much longer than the fastest one probably had to be retransmitted, which
/// takes TCP at least 200 ms.
const RETRANSMISSION: Duration = Duration::from_millis(180);
/// A link is lossy if this many of its samples failed or were retransmitted. A restart or a load
/// spike can account for two.
const LOSSY_AT: usize = 3;

#[derive(Debug, Default)]
pub(crate) struct Links(Mutex<BTreeMap<NodeId, Pings>>);

#[derive(Debug, Default)]
struct Pings {
    /// The round trips of the latest pings, oldest first. A run of failures is a single `None`.
    samples: VecDeque<Option<Duration>>,
    /// The number of consecutive failures.
    failures: u32,
}

/// Pings the other members indefinitely.
pub(crate) async fn keep_pinging<E: NodeEnv>(context: Arc<NodeContext<E>>) {
    let own = context.config.node;
    for turn in 0.. {
        E::Rt::sleep(INTERVAL).await;
        let control = context.raft.control();
        if !control.members.contains_key(&own) {
            continue;
        }
        let others = Vec::from_iter(control.members.keys().copied().filter(|node| *node != own));
        let mut links = context.links.0.lock();
        links.retain(|node, _| others.contains(node));
        for (index, node) in others.iter().enumerate() {
            if index == turn % others.len() || links.get(node).is_none_or(Pings::is_suspect) {
                context.spawn(ping(context.clone(), *node));
            }
        }
    }
}

async fn ping<E: NodeEnv>(context: Arc<NodeContext<E>>, node: NodeId) {
    let Some(peer) = context.peer(node) else { return };
    let clock = context.env.clock();
    let sent = clock.now();
    // Wait longer than Raft would, so that a slow link can be told from a broken one.
    let response = context.call(&peer, Request::Ping, context.config.heartbeat_timeout()).await;
    let round_trip = matches!(response, Ok(Response::Pong)).then(|| clock.now().since(sent));
    context.links.0.lock().entry(node).or_default().note(round_trip);
}

impl Links {
    /// The state of each link. A link is too slow if its round trip exceeds `limit`.
    pub(crate) fn states(&self, limit: Duration) -> BTreeMap<NodeId, LinkState> {
        let links = self.0.lock();
        links.iter().filter_map(|(node, pings)| Some((*node, pings.state(limit)?))).collect()
    }
}

impl Pings {
    fn note(&mut self, round_trip: Option<Duration>) {
        self.failures = if round_trip.is_some() { 0 } else { self.failures.saturating_add(1) };
        if self.failures <= 1 {
            self.samples.push_back(round_trip);
        }
        if self.samples.len() > SAMPLES {
            self.samples.pop_front();
        }
    }

    fn round_trips(&self) -> impl Iterator<Item = Duration> {
        self.samples.iter().flatten().copied()
    }

    /// The number of samples that failed or were retransmitted.
    fn losses(&self) -> usize {
        let fastest = self.round_trips().min().unwrap_or_default();
        let is_lost =
            |sample: &&Option<Duration>| sample.is_none_or(|it| it >= fastest + RETRANSMISSION);
        self.samples.iter().filter(is_lost).count()
    }

    fn is_suspect(&self) -> bool {
        self.samples.len() < 2 || self.losses() > 0
    }

    /// `None` until there is something to go by. The first ping includes opening the connection.
    fn state(&self, limit: Duration) -> Option<LinkState> {
        if self.failures >= DOWN_AFTER_FAILURES {
            return Some(LinkState::Down);
        }
        let count = u32::try_from(self.round_trips().count()).ok().filter(|count| *count > 1)?;
        let fastest = self.round_trips().min()?;
        Some(if fastest > limit {
            LinkState::TooSlow { round_trip_ms: millis(fastest) }
        } else if self.losses() >= LOSSY_AT {
            LinkState::Lossy
        } else {
            LinkState::Up { round_trip_ms: millis(self.round_trips().sum::<Duration>() / count) }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAILS: u64 = 0;

    fn link_after(round_trips_ms: &[u64]) -> Option<LinkState> {
        let mut pings = Pings::default();
        for ms in round_trips_ms {
            pings.note((*ms != FAILS).then_some(Duration::from_millis(*ms)));
        }
        pings.state(Duration::from_millis(300))
    }

    #[test]
    fn a_link_is_down_after_two_failures_and_up_as_soon_as_it_is_back() {
        let up = Some(LinkState::Up { round_trip_ms: 2 });
        assert_eq!(link_after(&[2, 2, FAILS]), up);
        assert_eq!(link_after(&[2, 2, FAILS, FAILS]), Some(LinkState::Down));
        assert_eq!(link_after(&[2, 2, FAILS, FAILS, FAILS, FAILS, 2]), up);
    }

    #[test]
    fn a_link_is_too_slow_only_if_every_recent_ping_was() {
        assert_eq!(link_after(&[600]), None);
        assert_eq!(link_after(&[600, 150]), Some(LinkState::Up { round_trip_ms: 375 }));
        assert_eq!(link_after(&[420, 400]), Some(LinkState::TooSlow { round_trip_ms: 400 }));
    }

    #[test]
    fn a_link_is_lossy_until_its_retransmissions_are_ten_pings_old() {
        let lossy = [2, 202, 2, FAILS, 602];
        assert_eq!(link_after(&lossy), Some(LinkState::Lossy));
        let healed = [&lossy[..], &[2; 10]].concat();
        assert_eq!(link_after(&healed), Some(LinkState::Up { round_trip_ms: 2 }));
    }
}
