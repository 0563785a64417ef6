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
}

/// A direction between two hosts, and the port.
#[derive(Clone, Copy, Debug)]
pub(super) struct Route {
    pub(super) from: Endpoint,
    pub(super) to: Endpoint,
    pub(super) port: Option<Port>,
}

impl Route {
    /// Whether both ends are on one host. Such a link has no faults.
    pub(super) fn is_local(self) -> bool {
        self.from == self.to
    }
}

/// The state of one direction between two hosts.
#[derive(Default)]
pub(super) struct Link {
    pub(super) fault: LinkFault,
    node: PortBlocks,
    postgres: PortBlocks,
    /// Channels with segments that found the link blocked.
    waiting: Vec<(ChannelRef, Option<Port>)>,
}

#[derive(Default)]
struct PortBlocks {
    blocks: u32,
    since: Duration,
}

impl Link {
    pub(super) fn waiting(&self) -> impl Iterator<Item = &(ChannelRef, Option<Port>)> {
        self.waiting.iter()
    }

    pub(super) fn block(&mut self, port: Option<Port>, now: Duration) {
        for blocked_port in self.blocked_ports(port) {
            if blocked_port.blocks == 0 {
                blocked_port.since = now;
            }
            blocked_port.blocks += 1;
        }
    }

    /// Ends one block. Returns the channels that continue, each with the time of its next
    /// retransmission.
    pub(super) fn unblock(
        &mut self,
        port: Option<Port>,
        now: Duration,
    ) -> Vec<(ChannelRef, Duration)> {
        for blocked_port in self.blocked_ports(port) {
            blocked_port.blocks = blocked_port.blocks.saturating_sub(1);
        }
        self.take_unblocked(now)
    }

    /// Ends all blocks. Returns the same as `unblock`.
    pub(super) fn open(&mut self, now: Duration) -> Vec<(ChannelRef, Duration)> {
        for blocked_port in self.blocked_ports(None) {
            blocked_port.blocks = 0;
        }
        self.take_unblocked(now)
    }

    pub(super) fn is_blocked(&self, port: Option<Port>) -> bool {
        match port {
            Some(Port::Node) => self.node.blocks > 0,
            Some(Port::Postgres) => self.postgres.blocks > 0,
            None => self.node.blocks > 0 || self.postgres.blocks > 0,
        }
    }

    /// Keeps a channel until the link is open.
    pub(super) fn wait(&mut self, channel: ChannelRef, port: Option<Port>) {
        self.waiting.push((channel, port));
    }

    fn blocked_ports(&mut self, port: Option<Port>) -> Vec<&mut PortBlocks> {
        match port {
            Some(Port::Node) => vec![&mut self.node],
            Some(Port::Postgres) => vec![&mut self.postgres],
            None => vec![&mut self.node, &mut self.postgres],
        }
    }

    fn take_unblocked(&mut self, now: Duration) -> Vec<(ChannelRef, Duration)> {
        let waiting = std::mem::take(&mut self.waiting);
        let mut resumed = Vec::new();
        for (channel, port) in waiting {
            if self.is_blocked(port) {
                self.waiting.push((channel, port));
                continue;
            }
            let since = match port {
                Some(Port::Node) => self.node.since,
                Some(Port::Postgres) => self.postgres.since,
                None => self.node.since.max(self.postgres.since),
            };
            resumed.push((channel, next_retry(since, now)));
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
