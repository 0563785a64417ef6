//! Limits the number of connections, and prevents idle clients from using up all the slots.
//!
//! A new connection is *unidentified* until it authenticates as a member or sends an authorized
//! request. When all slots are taken, a new connection evicts the oldest unidentified one, so
//! unauthenticated clients can never lock out a member or a load balancer. Members cannot exhaust
//! the slots either, because only their most recent connections are protected from eviction.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use openraft_rt::AsyncRuntime;
use parking_lot::{Mutex, MutexGuard};
use pg_replica_protocol::ids::NodeId;
use tokio::sync::oneshot;

use crate::net::PeerWarnings;
use crate::sockets::{IpAddr, Sockets};

/// Maximum number of connections per member that are protected from eviction. This is twice the
/// number of connections that a member normally opens to each peer.
const IDENTIFIED_PER_MEMBER: usize = 8;
/// How long to wait after `accept` fails. The usual cause is that the process has run out of file
/// descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Accepts connections until the future is dropped, and serves up to `max` of them concurrently in
/// separate tasks. `port` identifies the listener in log messages.
pub(super) async fn accept_all<S: Sockets, Served>(
    listener: S::Listener,
    port: &'static str,
    max: usize,
    serve: impl Fn(S::Stream, IpAddr, ConnectionSlot) -> Served,
) where
    Served: Future<Output = io::Result<()>> + Send + 'static,
{
    let slots = ConnectionSlots::new(max);
    let warnings = PeerWarnings::<<S::Rt as AsyncRuntime>::Instant>::default();
    loop {
        let (stream, from) = match S::accept(&listener).await {
            Ok(accepted) => accepted,
            Err(error) => {
                warnings.warn(port, &format!("could not accept a connection: {error}; retrying"));
                S::Rt::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let Some((slot, evicted)) = slots.acquire() else {
            warnings
                .warn(port, &format!("refused a connection from {from}: limit of {max} reached"));
            continue;
        };
        let served = serve(stream, from, slot);
        drop(S::Rt::spawn(async move {
            tokio::select! {
                biased;
                Ok(()) = evicted => tracing::debug!("{port}: evicted a connection from {from}"),
                end = served => if let Err(why) = end {
                    tracing::debug!("{port}: the connection from {from} failed: {why}");
                },
            }
        }));
    }
}

/// A shared handle to one listener's slot table.
#[derive(Clone)]
struct ConnectionSlots(Arc<SlotTable>);

struct SlotTable {
    max: usize,
    open: Mutex<OpenConnections>,
}

#[derive(Default)]
struct OpenConnections {
    /// The number of the next connection. Numbers are never reused.
    next_number: u64,
    /// The open connections, oldest first.
    by_number: BTreeMap<u64, OpenConnection>,
}

struct OpenConnection {
    evict: oneshot::Sender<()>,
    holder: SlotHolder,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum SlotHolder {
    Unidentified,
    Identified,
    Member(NodeId),
}

/// A slot held by one connection, and released on drop.
pub(super) struct ConnectionSlot {
    slots: ConnectionSlots,
    number: u64,
}

impl ConnectionSlots {
    fn new(max: usize) -> Self {
        Self(Arc::new(SlotTable { max, open: Mutex::default() }))
    }

    /// Acquires a slot for a new connection, or returns `None` if all slots are held by identified
    /// clients. The returned receiver fires if this connection is evicted.
    fn acquire(&self) -> Option<(ConnectionSlot, oneshot::Receiver<()>)> {
        let mut open = self.open();
        if open.by_number.len() >= self.0.max {
            let oldest =
                open.by_number.iter().find(|(_, it)| it.holder == SlotHolder::Unidentified);
            let oldest = *oldest?.0;
            if let Some(oldest) = open.by_number.remove(&oldest) {
                // An error means that the connection has already closed.
                let _ = oldest.evict.send(());
            }
        }
        let number = open.next_number;
        open.next_number += 1;
        let (evict, eviction) = oneshot::channel();
        open.by_number.insert(number, OpenConnection { evict, holder: SlotHolder::Unidentified });
        drop(open);
        Some((ConnectionSlot { slots: self.clone(), number }, eviction))
    }

    fn open(&self) -> MutexGuard<'_, OpenConnections> {
        self.0.open.lock()
    }
}

impl ConnectionSlot {
    /// Marks the client as identified, which protects the connection from eviction.
    pub(super) fn mark_identified(&self) {
        if let Some(own) = self.slots.open().by_number.get_mut(&self.number) {
            own.holder = SlotHolder::Identified;
        }
    }

    /// Protects a connection that has authenticated as `node`. That member's oldest connections may
    /// lose their protection as a result.
    pub(super) fn mark_as_member(&self, node: NodeId) {
        let open = &mut self.slots.open().by_number;
        if let Some(own) = open.get_mut(&self.number) {
            own.holder = SlotHolder::Member(node);
        }
        let of_member = open.values_mut().filter(|it| it.holder == SlotHolder::Member(node));
        for older in of_member.rev().skip(IDENTIFIED_PER_MEMBER) {
            older.holder = SlotHolder::Unidentified;
        }
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        self.slots.open().by_number.remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn only_the_oldest_unidentified_connection_is_evicted() {
        let slots = ConnectionSlots::new(3);
        let [(first, one), (second, two), (third, three)] =
            [(); 3].map(|()| slots.acquire().unwrap());
        let [one, two, three] = [one, two, three].map(FutureExt::shared);
        first.mark_identified();
        let (fourth, _) = slots.acquire().unwrap();
        let evicted = || [&one, &two, &three].map(|one| one.clone().now_or_never() == Some(Ok(())));
        assert_eq!(evicted(), [false, true, false]);
        // This frees nothing, because the slot has already been given to the fourth connection.
        drop(second);
        third.mark_identified();
        fourth.mark_identified();
        assert!(slots.acquire().is_none());
        drop(third);
        assert!(slots.acquire().is_some());
        assert_eq!(evicted(), [false, true, false]);
    }

    #[test]
    fn an_evicted_connection_does_not_free_the_slot_of_its_successor() {
        let slots = ConnectionSlots::new(2);
        let (first, _) = slots.acquire().unwrap();
        first.mark_identified();
        let (second, _) = slots.acquire().unwrap();
        let (third, _) = slots.acquire().unwrap();
        third.mark_identified();
        drop(second);
        assert!(slots.acquire().is_none());
    }
}
