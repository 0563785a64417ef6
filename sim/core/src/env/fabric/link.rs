//! A one-way link between two hosts. The link tracks what is currently blocking it, any active
//! fault, and the channels that are waiting for it to reopen.

use std::time::Duration;

use crate::env::endpoint::Endpoint;

use super::channel::ChannelRef;

/// The time from the start of a block to the first retransmission.
pub(super) const RETRY_FIRST: Duration = Duration::from_millis(200);
/// The longest pause between two retransmissions. Each pause is twice the previous one, up to this.
pub(super) const RETRY_LONGEST: Duration = Duration::from_secs(2);
/// How often in a row a segment can be lost.
pub(super) const RETRIES_MAX: u32 = 30;

/// The two kinds of traffic. A fault can block one of them and leave the other alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Port {
    /// Requests between nodes, and from operators to nodes.
    Node,
    /// Replication and client connections.
    Postgres,
}

impl Port {
    /// The ports that `port` stands for. `None` means both.
    fn all_of(port: Option<Self>) -> impl Iterator<Item = Self> {
        [Self::Node, Self::Postgres]
            .into_iter()
            .filter(move |it| port.is_none_or(|port| port == *it))
    }
}

/// Which end of a connection sends a packet. A firewall treats the two differently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sender {
    /// The end that opened the connection.
    Opener,
    /// The end that accepted it.
    Listener,
}

/// A firewall rule against the connections that one host opens to another. Connections that are
/// opened in the opposite direction are not affected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FirewallRule {
    /// The host that opens the connections.
    pub from: Endpoint,
    /// The host that listens.
    pub to: Endpoint,
    /// `None` means both ports.
    pub port: Option<Port>,
    /// Whether the firewall responds with a reset. Otherwise it drops the packets.
    pub refuses: bool,
}

/// The fault of a link that is not blocked.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct LinkFault {
    /// The probability that a packet is lost.
    pub loss: f64,
    /// Added to the latency of every packet.
    pub extra: Duration,
    /// The maximum of a random addition to the latency. It lets packets overtake each other.
    pub jitter: Duration,
    /// The probability that a datagram arrives twice.
    pub duplicate: f64,
    /// The bandwidth of each connection in kbit/s, if it is limited.
    pub kbit: Option<u32>,
}

impl LinkFault {
    /// How long it takes to put this many bytes on the link.
    pub(super) fn transmission_time(&self, bytes: u64) -> Duration {
        self.kbit.map_or(Duration::ZERO, |kbit| Duration::from_millis(bytes * 8) / kbit)
    }
}

/// A direction between two hosts, and the port.
#[derive(Clone, Copy, Debug)]
pub(super) struct Route {
    pub(super) from: Endpoint,
    pub(super) to: Endpoint,
    pub(super) port: Option<Port>,
    pub(super) sender: Sender,
}

impl Route {
    /// The route of the packets that `from` sends on a connection that it has opened.
    pub(super) fn request(from: Endpoint, to: Endpoint, port: Option<Port>) -> Self {
        Self { from, to, port, sender: Sender::Opener }
    }

    /// The route of the packets that `from` sends on a connection that `to` has opened.
    pub(super) fn reply(from: Endpoint, to: Endpoint, port: Option<Port>) -> Self {
        Self { from, to, port, sender: Sender::Listener }
    }

    /// Whether both ends are on one host. Such a link has no faults.
    pub(super) fn is_local(self) -> bool {
        self.from == self.to
    }
}

/// The state of one direction between two hosts.
#[derive(Default)]
pub(super) struct Link {
    pub(super) fault: LinkFault,
    /// Indexed by [`Port`].
    ports: [PortState; 2],
    /// Channels with segments that found the link blocked.
    waiting: Vec<(ChannelRef, Route)>,
}

#[derive(Default)]
struct PortState {
    /// Indexed by [`Sender`].
    blocks: [Blocks; 2],
    /// The number of firewall rules that refuse the connections opened in this direction.
    refusals: u32,
    /// Connections that were opened before this time deliver nothing any more.
    forgotten_before: Duration,
}

#[derive(Default)]
struct Blocks {
    count: u32,
    since: Duration,
}

impl Link {
    pub(super) fn waiting(&self) -> impl Iterator<Item = &(ChannelRef, Route)> {
        self.waiting.iter()
    }

    pub(super) fn block(&mut self, route: Route, now: Duration) {
        for port in Port::all_of(route.port) {
            let blocks = &mut self.ports[port as usize].blocks[route.sender as usize];
            if blocks.count == 0 {
                blocks.since = now;
            }
            blocks.count += 1;
        }
    }

    /// Ends one block. Returns the channels that continue, each with the time of its next
    /// retransmission.
    pub(super) fn unblock(&mut self, route: Route, now: Duration) -> Vec<(ChannelRef, Duration)> {
        for port in Port::all_of(route.port) {
            let blocks = &mut self.ports[port as usize].blocks[route.sender as usize];
            blocks.count = blocks.count.saturating_sub(1);
        }
        self.take_unblocked(now)
    }

    /// Ends all blocks and refusals. Returns the same as `unblock`.
    pub(super) fn open(&mut self, now: Duration) -> Vec<(ChannelRef, Duration)> {
        for port in &mut self.ports {
            port.blocks.iter_mut().for_each(|blocks| blocks.count = 0);
            port.refusals = 0;
        }
        self.take_unblocked(now)
    }

    pub(super) fn is_blocked(&self, route: Route) -> bool {
        self.blocks_of(route).any(|blocks| blocks.count > 0)
    }

    /// Adds or removes one rule that refuses connections.
    pub(super) fn set_refusal(&mut self, port: Option<Port>, on: bool) {
        for port in Port::all_of(port) {
            let refusals = &mut self.ports[port as usize].refusals;
            *refusals = refusals.saturating_add_signed(if on { 1 } else { -1 });
        }
    }

    pub(super) fn refuses(&self, port: Port) -> bool {
        self.ports[port as usize].refusals > 0
    }

    pub(super) fn forget_connections(&mut self, port: Option<Port>, now: Duration) {
        for port in Port::all_of(port) {
            self.ports[port as usize].forgotten_before = now;
        }
    }

    pub(super) fn has_forgotten(&self, port: Option<Port>, opened_at: Duration) -> bool {
        Port::all_of(port).any(|port| opened_at < self.ports[port as usize].forgotten_before)
    }

    /// Keeps a channel until the link is open.
    pub(super) fn wait(&mut self, channel: ChannelRef, route: Route) {
        self.waiting.push((channel, route));
    }

    fn blocks_of(&self, route: Route) -> impl Iterator<Item = &Blocks> {
        let ports = Port::all_of(route.port);
        ports.map(move |port| &self.ports[port as usize].blocks[route.sender as usize])
    }

    fn take_unblocked(&mut self, now: Duration) -> Vec<(ChannelRef, Duration)> {
        let waiting = std::mem::take(&mut self.waiting);
        let mut resumed = Vec::new();
        for (channel, route) in waiting {
            if self.is_blocked(route) {
                self.waiting.push((channel, route));
                continue;
            }
            let since = self.blocks_of(route).map(|blocks| blocks.since).max();
            resumed.push((channel, next_retry(since.unwrap_or_default(), now)));
        }
        resumed
    }
}

/// The time of the first retransmission at or after `now`, for a segment that was blocked at
/// `since`.
fn next_retry(since: Duration, now: Duration) -> Duration {
    let mut pause = RETRY_FIRST;
    let mut at = since + pause;
    while at < now {
        pause = (pause * 2).min(RETRY_LONGEST);
        at += pause;
    }
    at
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retransmissions_double_up_to_two_seconds() {
        let ms = Duration::from_millis;
        assert_eq!(next_retry(ms(1000), ms(1000)), ms(1200));
        assert_eq!(next_retry(ms(1000), ms(1201)), ms(1600));
        assert_eq!(next_retry(ms(1000), ms(2000)), ms(2400));
        assert_eq!(next_retry(ms(1000), ms(4001)), ms(6000));
        assert_eq!(next_retry(ms(1000), ms(6001)), ms(8000));
    }
}
