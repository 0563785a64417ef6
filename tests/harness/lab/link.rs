//! Links that delay, reorder and duplicate packets, or have limited bandwidth. When a scenario
//! needs this, all outgoing traffic from a host passes through the test process, which applies the
//! delay configured for each direction. Partitions and packet loss are handled by the switch.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::future::pending;
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use parking_lot::Mutex;
use pg_replica_host::priority;
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until};
use tokio_tun::Tun;

use super::namespace::run_inside;
use super::{Lab, NetworkFaults};

/// More than the size of any packet.
const PACKET_MAX: usize = 1 << 16;
/// Each packet costs this program two system calls. With the usual 1,500 bytes, it would pass on
/// too few megabytes per second for a base backup.
const MTU: i32 = 32_000;
/// A link with limited bandwidth drops a packet that would have to queue for longer than this, as
/// a router does when its buffer is full.
const QUEUE_DELAY_MAX: Duration = Duration::from_millis(400);

/// The source and the destination of a packet.
pub(super) type Direction = (Ipv4Addr, Ipv4Addr);

/// How hosts are connected to the switch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkKind {
    /// By links of the kernel, which can only lose packets.
    Kernel,
    /// By links through this process, which can also delay, duplicate and reorder packets.
    Relayed,
}

/// How one direction of a link is disturbed.
#[derive(Clone, Copy, Debug, Default)]
pub struct LinkFault {
    /// The probability that a packet is lost.
    pub loss: f64,
    /// Added to the latency of every packet.
    pub extra: Duration,
    /// The maximum of a random addition to the latency, which reorders packets.
    pub jitter: Duration,
    /// The probability that a packet arrives twice.
    pub duplicate: f64,
    /// The bandwidth in kilobits per second. See [`super::Switch::use_small_packets`].
    pub kbit: Option<u32>,
}

/// Checks whether this machine can delay packets: creates such links and removes them.
pub fn probe_links() -> io::Result<()> {
    Lab::build(0, LinkKind::Relayed, false).map(drop)
}

/// A link through this process.
#[derive(Debug)]
pub(super) struct RelayedLink {
    /// The link works until this sender is dropped.
    stop: Option<oneshot::Sender<()>>,
    relay: Option<JoinHandle<()>>,
}

impl RelayedLink {
    /// Creates a link between two namespaces, with these names for its ends.
    pub(super) fn create(
        host: (&str, &str),
        switch: (&str, &str),
        faults: Arc<Mutex<NetworkFaults>>,
    ) -> io::Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let mut relay = Relay {
            host: open_tap(host, runtime.handle())?,
            switch: open_tap(switch, runtime.handle())?,
            faults,
            delayed: BinaryHeap::new(),
            sequence: 0,
            queues: BTreeMap::new(),
        };
        let (stop, stopped) = oneshot::channel::<()>();
        let relaying = thread::spawn(move || {
            // A cable does not wait for a core.
            priority::raise();
            runtime.block_on(async move {
                tokio::select! {
                    _ = stopped => {}
                    // The ends disappeared together with their namespaces.
                    _ = relay.run() => {}
                }
            });
        });
        Ok(Self { stop: Some(stop), relay: Some(relaying) })
    }
}

impl Drop for RelayedLink {
    fn drop(&mut self) {
        drop(self.stop.take());
        let _ = self.relay.take().map(JoinHandle::join);
    }
}

fn open_tap((namespace, name): (&str, &str), runtime: &Handle) -> io::Result<Tun> {
    let (name, runtime) = (name.to_owned(), runtime.clone());
    run_inside(namespace, move || {
        let _runtime = runtime.enter();
        // Programs of the host must not inherit it.
        let ends = Tun::builder().name(&name).tap().mtu(MTU).close_on_exec().build();
        let mut ends = ends.map_err(io::Error::other)?;
        ends.pop().ok_or_else(|| io::Error::other("the `tap` interface was not created"))
    })
}

/// A packet, ordered by the time at which it is due.
type DelayedPacket = Reverse<(Instant, u64, Vec<u8>)>;

/// Copies packets from one end of the link to the other.
struct Relay {
    host: Tun,
    switch: Tun,
    faults: Arc<Mutex<NetworkFaults>>,
    delayed: BinaryHeap<DelayedPacket>,
    sequence: u64,
    queues: BTreeMap<Direction, Queue>,
}

/// The packets that are waiting for one direction of a link with limited bandwidth.
#[derive(Default)]
struct Queue {
    /// When the last of them will have been transmitted.
    busy_until: Option<Instant>,
}

impl Queue {
    /// Returns when the packet will have been transmitted, or `None` if the queue is full.
    fn push(&mut self, now: Instant, bytes: usize, kbit: u32) -> Option<Instant> {
        let start = self.busy_until.map_or(now, |until| until.max(now));
        if start - now > QUEUE_DELAY_MAX {
            return None;
        }
        let transmission = Duration::from_millis(8 * bytes as u64).checked_div(kbit)?;
        self.busy_until = Some(start + transmission);
        self.busy_until
    }
}

impl Relay {
    async fn run(&mut self) -> io::Result<()> {
        let (mut sent, mut received) = (vec![0; PACKET_MAX], vec![0; PACKET_MAX]);
        loop {
            let due = self.delayed.peek().map(|Reverse((due, ..))| *due);
            tokio::select! {
                length = self.host.recv(&mut sent) => self.delay(&sent[..length?]),
                // As on any link, a packet is lost if there is no room for it.
                length = self.switch.recv(&mut received) => {
                    let _ = self.host.try_send(&received[..length?]);
                }
                () = until(due) => {
                    if let Some(Reverse((_, _, packet))) = self.delayed.pop() {
                        let _ = self.switch.try_send(&packet);
                    }
                }
            }
        }
    }

    fn delay(&mut self, packet: &[u8]) {
        let direction = direction_of(packet);
        let fault = direction.and_then(|it| self.faults.lock().links.get(&it).copied());
        let fault = fault.unwrap_or_default();
        let mut sent_at = Instant::now();
        if let Some((direction, kbit)) = direction.zip(fault.kbit) {
            let queue = self.queues.entry(direction).or_default();
            let Some(transmitted_at) = queue.push(sent_at, packet.len(), kbit) else { return };
            sent_at = transmitted_at;
        }
        let times = if rand::random_bool(fault.duplicate) { 2 } else { 1 };
        for _ in 0..times {
            let more = fault.jitter.mul_f64(rand::random());
            let due = sent_at + fault.extra + more;
            self.sequence += 1;
            self.delayed.push(Reverse((due, self.sequence, packet.to_vec())));
        }
    }
}

async fn until(due: Option<Instant>) {
    match due {
        Some(due) => sleep_until(due).await,
        None => pending().await,
    }
}

/// The source and the destination of a packet. ARP packets have none.
fn direction_of(packet: &[u8]) -> Option<Direction> {
    const IPV4: [u8; 2] = [0x08, 0x00];
    let address = |at: usize| -> Option<Ipv4Addr> {
        let four: [u8; 4] = packet.get(at..at + 4)?.try_into().ok()?;
        Some(four.into())
    };
    (packet.get(12..14)? == IPV4).then_some((address(26)?, address(30)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_narrow_link_queues_packets_and_drops_the_excess() {
        let now = Instant::now();
        let mut queue = Queue::default();
        let due: Vec<_> = (0..50).filter_map(|_| queue.push(now, 1_250, 1_000)).collect();
        assert_eq!(due.len(), 41);
        assert_eq!(due[1] - now, Duration::from_millis(20));
        let later = now + Duration::from_secs(1);
        assert_eq!(queue.push(later, 1_250, 1_000), Some(later + Duration::from_millis(10)));
    }

    #[test]
    fn the_direction_of_a_packet_is_parsed() {
        let mut packet = vec![0; 54];
        assert_eq!(direction_of(&packet), None);
        packet[12..14].copy_from_slice(&[0x08, 0x00]);
        packet[26..34].copy_from_slice(&[10, 77, 0, 1, 10, 77, 0, 2]);
        let (from, to) = (Ipv4Addr::new(10, 77, 0, 1), Ipv4Addr::new(10, 77, 0, 2));
        assert_eq!(direction_of(&packet), Some((from, to)));
        assert_eq!(direction_of(&packet[..30]), None);
    }
}
