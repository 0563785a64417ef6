//! A limit on open connections that idle clients cannot use up.
//!
//! A new connection is *unidentified* until its client has sent something meaningful: a member its
//! handshake, an HTTP client a request that changes something. If all slots are taken, a new
//! connection replaces the oldest unidentified one. Clients that send nothing, or only read, can
//! therefore never keep out a member or a load balancer.
//!
//! A removed member still has a certificate that passes the handshake. So only the newest few
//! connections of each member number count as identified.

use std::collections::BTreeMap;
use std::future::{Future, pending};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use pg_replica_protocol::ids::NodeId;
use tokio::sync::oneshot;

/// Twice as many connections as a member usually has to another.
const IDENTIFIED_PER_MEMBER: usize = 8;

/// The slots of one listener. Clones share them.
#[derive(Clone)]
pub(super) struct ConnectionSlots(Arc<SlotTable>);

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

/// The slot of one connection. Dropping it frees the slot.
pub(super) struct ConnectionSlot {
    slots: ConnectionSlots,
    number: u64,
    eviction: Option<oneshot::Receiver<()>>,
}

impl ConnectionSlots {
    /// Allows at most `max` connections.
    pub(super) fn new(max: usize) -> Self {
        Self(Arc::new(SlotTable { max, open: Mutex::default() }))
    }

    /// Takes a slot for a new connection; `None` if identified clients use all of them.
    pub(super) fn acquire(&self) -> Option<ConnectionSlot> {
        let mut open = self.open();
        if open.by_number.len() >= self.0.max {
            let oldest =
                open.by_number.iter().find(|(_, it)| it.holder == SlotHolder::Unidentified);
            let oldest = *oldest?.0;
            if let Some(oldest) = open.by_number.remove(&oldest) {
                // An error means that the connection has just ended by itself.
                let _ = oldest.evict.send(());
            }
        }
        let number = open.next_number;
        open.next_number += 1;
        let (evict, eviction) = oneshot::channel();
        open.by_number.insert(number, OpenConnection { evict, holder: SlotHolder::Unidentified });
        drop(open);
        Some(ConnectionSlot { slots: self.clone(), number, eviction: Some(eviction) })
    }

    fn open(&self) -> MutexGuard<'_, OpenConnections> {
        self.0.open.lock()
    }
}

impl ConnectionSlot {
    /// Marks the client as identified: the connection cannot be evicted any more.
    pub(super) fn mark_identified(&self) {
        if let Some(own) = self.slots.open().by_number.get_mut(&self.number) {
            own.holder = SlotHolder::Identified;
        }
    }

    /// The same for a client with the certificate of `node`, whose older connections may lose that
    /// protection.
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

    /// Returns when this connection has to make room for a new one. Never returns for an identified
    /// client.
    pub(super) fn evicted(&mut self) -> impl Future<Output = ()> + Send + use<> {
        let eviction = self.eviction.take();
        async move {
            let evicted = match eviction {
                Some(eviction) => eviction.await.is_ok(),
                None => false,
            };
            if !evicted {
                pending::<()>().await;
            }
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
        let mut first = slots.acquire().unwrap();
        let mut second = slots.acquire().unwrap();
        let mut third = slots.acquire().unwrap();
        let evictions = [&mut first, &mut second, &mut third].map(ConnectionSlot::evicted);
        let [one, two, three] = evictions.map(|eviction| eviction.boxed().shared());
        first.mark_identified();
        let fourth = slots.acquire().unwrap();
        let evicted = || [&one, &two, &three].map(|one| one.clone().now_or_never().is_some());
        assert_eq!(evicted(), [false, true, false]);
        // The fourth connection has its slot already: this frees none.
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
        let first = slots.acquire().unwrap();
        first.mark_identified();
        let second = slots.acquire().unwrap();
        let third = slots.acquire().unwrap();
        third.mark_identified();
        drop(second);
        assert!(slots.acquire().is_none());
    }
}
