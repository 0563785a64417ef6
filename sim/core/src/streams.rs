//! Independent random streams, one for each purpose.
//!
//! All randomness in a simulation comes from these streams, except for the choices made by madsim's
//! scheduler. Separate streams ensure that an extra random draw in the production code does not
//! change the faults, and that an extra fault does not change the workload.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use pg_replica_node::env::Entropy;
use pg_replica_protocol::ids::NodeId;
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{RngCore, SeedableRng};

/// The purpose of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Concern {
    /// Turning a profile into an explicit plan.
    Plan,
    /// Latency, loss and duplication of packets.
    Network,
    /// Disk latency of a host, and what a power loss leaves on its disk.
    Disk(NodeId),
    /// Latency of the PostgreSQL model on a host.
    Postgres(NodeId),
    /// What clients do.
    Workload,
    /// What the product itself draws on a host.
    Node(NodeId),
    /// What the plan leaves open for the event with this number. Each event has its own stream, so
    /// that its draws do not change the other events.
    Event(u64),
    /// How late the guard of a host wakes up.
    Guard(NodeId),
    /// Where TCP connections break.
    Sockets,
    /// What unauthenticated clients send.
    Strangers,
}

#[derive(Clone)]
pub struct Streams {
    seed: u64,
    streams: Arc<Mutex<BTreeMap<Concern, Stream>>>,
}

/// One random stream. Its clones draw from the same sequence.
#[derive(Clone)]
pub struct Stream(Arc<Mutex<ChaCha8Rng>>);

impl Streams {
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self { seed, streams: Arc::default() }
    }

    #[must_use]
    pub fn seed(&self) -> u64 {
        self.seed
    }

    /// The stream for `concern`. Every call returns the same stream.
    #[must_use]
    pub fn stream(&self, concern: Concern) -> Stream {
        let mut streams = lock(&self.streams);
        streams.entry(concern).or_insert_with(|| Stream::of(self.seed, concern.number())).clone()
    }

    /// Draws a number in `0..n` from the stream of this event; returns 0 if `n` is 0.
    #[must_use]
    pub fn draw(&self, event: usize, n: usize) -> usize {
        let event = u64::try_from(event).unwrap_or(u64::MAX);
        let n = u64::try_from(n.max(1)).unwrap_or(u64::MAX);
        usize::try_from(self.stream(Concern::Event(event)).below(n)).unwrap_or_default()
    }
}

impl fmt::Debug for Streams {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Streams(seed {})", self.seed)
    }
}

impl Concern {
    /// The number that selects the stream. It is written out, not hashed, so that no library update
    /// can change it, and it does not depend on the names of the variants.
    fn number(self) -> u64 {
        let (kind, node) = match self {
            Self::Plan => (1, 0),
            Self::Network => (2, 0),
            Self::Disk(node) => (3, node.0),
            Self::Postgres(node) => (4, node.0),
            Self::Workload => (5, 0),
            Self::Node(node) => (6, node.0),
            Self::Event(number) => (7, number),
            Self::Guard(node) => (8, node.0),
            Self::Sockets => (10, 0),
            Self::Strangers => (11, 0),
        };
        assert!(node < 1 << 56, "a member's number fits the lower 56 bits of a stream's number");
        (kind << 56) | node
    }
}

impl Stream {
    /// A separate stream for a test or a tool.
    #[must_use]
    pub fn of(seed: u64, number: u64) -> Self {
        let mut generator = ChaCha8Rng::seed_from_u64(seed);
        generator.set_stream(number);
        Self(Arc::new(Mutex::new(generator)))
    }

    /// Draws 64 random bits.
    #[must_use]
    pub fn next_u64(&self) -> u64 {
        lock(&self.0).next_u64()
    }

    /// Draws a number in `0..n`; returns 0 if `n` is 0.
    #[must_use]
    pub fn below(&self, n: u64) -> u64 {
        let scaled = (u128::from(self.next_u64()) * u128::from(n)) >> 64;
        u64::try_from(scaled).expect("a 128-bit product shifted by 64 fits 64 bits")
    }

    /// Returns true with probability `p`. It draws exactly once, whatever `p` is, so that a fault
    /// does not shift the numbers after it.
    #[must_use]
    pub fn chance(&self, p: f64) -> bool {
        self.fraction() < p
    }

    /// Draws a duration in `lo..=hi`; returns `lo` if `hi` is shorter.
    #[must_use]
    pub fn between(&self, lo: Duration, hi: Duration) -> Duration {
        let width = nanos(hi.saturating_sub(lo));
        lo + Duration::from_nanos(self.below(width.saturating_add(1)))
    }

    /// Draws a latency: 97 % of the draws are 0.7 to 1.3 times `typical`, the others reach up to
    /// `worst`.
    #[must_use]
    pub fn long_tail(&self, typical: Duration, worst: Duration) -> Duration {
        const TAIL: f64 = 0.03;
        let in_tail = self.chance(TAIL);
        let position = self.fraction();
        if !in_tail {
            return typical.mul_f64(0.7 + 0.6 * position);
        }
        let start = typical.mul_f64(1.3);
        // Squared, so that latencies near `worst` are rarer than those near `start`.
        start + worst.saturating_sub(start).mul_f64(position * position)
    }

    /// Draws one of `items`, which must not be empty.
    #[must_use]
    pub fn pick<'a, T>(&self, items: &'a [T]) -> &'a T {
        assert!(!items.is_empty(), "there is nothing to pick from");
        let index = self.below(items.len() as u64);
        &items[usize::try_from(index).expect("an index below a length fits")]
    }

    /// Draws a number in `0.0..1.0` with 53 random bits, as many as an `f64` holds.
    fn fraction(&self) -> f64 {
        (self.next_u64() >> 11) as f64 / (1_u64 << 53) as f64
    }
}

impl fmt::Debug for Stream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Stream")
    }
}

impl Entropy for Stream {
    fn next_u64(&self) -> u64 {
        Stream::next_u64(self)
    }
}

fn nanos(span: Duration) -> u64 {
    u64::try_from(span.as_nanos()).unwrap_or(u64::MAX)
}

/// Locks a mutex and ignores poisoning. A run has a single thread, so a poisoned lock means that a
/// panic is already unwinding, and nobody uses the protected state after that.
pub fn lock<T: ?Sized>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn draws(stream: &Stream) -> Vec<u64> {
        (0..8).map(|_| stream.next_u64()).collect()
    }

    #[test]
    fn the_same_seed_and_concern_give_the_same_numbers() {
        let (one, two) = (Streams::new(7), Streams::new(7));
        let _ = two.stream(Concern::Workload).next_u64();
        assert_eq!(draws(&one.stream(Concern::Network)), draws(&two.stream(Concern::Network)));
    }

    #[test]
    fn concerns_do_not_share_numbers() {
        let streams = Streams::new(7);
        let mut seen = Vec::new();
        for node in 1..4 {
            for concern in [
                Concern::Disk(NodeId(node)),
                Concern::Postgres(NodeId(node)),
                Concern::Node(NodeId(node)),
                Concern::Guard(NodeId(node)),
            ] {
                seen.push(draws(&streams.stream(concern)));
            }
        }
        let count = seen.len();
        seen.sort();
        seen.dedup();
        assert_eq!(seen.len(), count);
    }

    #[test]
    fn a_concern_has_one_stream_however_often_it_is_asked_for() {
        let streams = Streams::new(7);
        let first = streams.stream(Concern::Event(0)).next_u64();
        assert_ne!(first, streams.stream(Concern::Event(0)).next_u64());
    }

    #[test]
    fn spans_stay_within_their_bounds() {
        let stream = Stream::of(1, 1);
        let (typical, worst) = (Duration::from_millis(2), Duration::from_millis(50));
        let mut in_tail = 0;
        for _ in 0..10_000 {
            let span = stream.long_tail(typical, worst);
            assert!(span >= typical.mul_f64(0.69) && span <= worst);
            in_tail += u32::from(span > typical.mul_f64(1.31));
            let between = stream.between(typical, worst);
            assert!(between >= typical && between <= worst);
            assert!(stream.below(3) < 3);
        }
        assert!((150..600).contains(&in_tail), "{in_tail} of 10000 draws are in the tail");
    }
}
