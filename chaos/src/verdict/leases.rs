//! Infers when each lease expired, since this cannot be observed externally.
//!
//! The next election may have waited for the lease to expire, or for proof that the primary had
//! stopped. In both cases, we assume that the lease ended at that election. If the election did not
//! rely on clocks, the lease expired at most one lease period later. If the successor was elected
//! while the primary's host was frozen, the lease expired one lease period after the freeze
//! started. A freeze that ended earlier proves nothing, because the primary may have renewed its
//! lease afterward.

use std::collections::BTreeMap;
use std::time::Duration;

use pg_replica_protocol::control::{Applied, Command, FencingProof};
use pg_replica_protocol::ids::{Epoch, NodeId};
use sim::record::facts::Acknowledged;

use super::primaries::RowsAtStart;
use crate::cluster_under_test::node::raft_history::AppliedEntry;
use crate::world::evidence::FrozenHost;

/// For each epoch: when its primary was elected, which member it was, and what proved that the
/// previous primary could do no harm.
pub(super) fn elections(
    entries: &[AppliedEntry],
) -> BTreeMap<Epoch, (Duration, NodeId, FencingProof)> {
    let mut all = BTreeMap::new();
    for entry in entries.iter().filter(|entry| entry.applied == Applied::Done) {
        if let Command::Elect { after, primary, proof, .. } = &entry.command {
            let election = (entry.at, *primary, proof.clone());
            all.entry(after.next()).or_insert(election);
        }
    }
    all
}

/// The latest time at which the lease of each epoch can have ended, if another epoch followed.
pub(super) fn latest_ends(
    elections: &BTreeMap<Epoch, (Duration, NodeId, FencingProof)>,
    frozen: &[FrozenHost],
    lease: Duration,
    answer_delay: Duration,
) -> BTreeMap<Epoch, Duration> {
    let mut ends = BTreeMap::new();
    let followed = elections.iter().zip(elections.values().skip(1));
    for ((epoch, (elected, primary, _)), (next, _, proof)) in followed {
        let freeze = frozen.iter().find(|f| {
            let outlasted = f.until >= f.since + lease && *next <= f.until;
            f.node == *primary && (*elected..=*next).contains(&f.since) && outlasted
        });
        let end = match (freeze, proof) {
            (Some(freeze), _) => freeze.since + lease,
            (None, FencingProof::StandbysDetached) => *next + lease,
            (
                None,
                FencingProof::LeaseExpired
                | FencingProof::PrimaryStopped
                | FencingProof::HandedOver,
            ) => *next + answer_delay,
        };
        ends.insert(*epoch, end);
    }
    ends
}

/// A commit that every later primary has was acknowledged in time, however late the answer arrived.
pub(super) fn extend_for_late_answers(
    leases: &mut BTreeMap<Epoch, Duration>,
    acknowledged: &[Acknowledged],
    starts: &[RowsAtStart],
) {
    for ack in acknowledged {
        let mut later = starts.iter().filter(|(epoch, _)| *epoch > ack.epoch);
        if let Some(end) = leases.get_mut(&ack.epoch)
            && later.all(|(_, rows)| rows.contains(&ack.row))
        {
            *end = ack.at.max(*end);
        }
    }
}

#[cfg(test)]
mod tests {
    use pg_replica_protocol::ids::{Lsn, Timeline};
    use pg_replica_protocol::postgres::{SyncStandbys, TimelineOrigin};
    use sim::record::facts::Row;

    use super::*;

    #[test]
    fn a_lease_has_ended_when_the_next_election_waited_for_its_end() {
        let ms = Duration::from_millis;
        let elected = |at, node, proof| (ms(at), NodeId(node), proof);
        let elections = BTreeMap::from([
            (Epoch(1), elected(1_000, 1, FencingProof::PrimaryStopped)),
            (Epoch(2), elected(5_000, 2, FencingProof::LeaseExpired)),
            (Epoch(3), elected(9_000, 3, FencingProof::StandbysDetached)),
            (Epoch(4), elected(20_000, 1, FencingProof::PrimaryStopped)),
        ]);
        let freeze = FrozenHost { node: NodeId(3), since: ms(12_000), until: ms(25_000) };
        let mut ends = latest_ends(&elections, &[freeze], ms(2_000), ms(300));
        let expected = [(Epoch(1), ms(5_300)), (Epoch(2), ms(11_000)), (Epoch(3), ms(14_000))];
        assert_eq!(ends, BTreeMap::from(expected));
        let shortly = FrozenHost { until: ms(12_500), ..freeze };
        let without = latest_ends(&elections, &[shortly], ms(2_000), ms(300));
        assert_eq!(without[&Epoch(3)], ms(20_300), "it renewed its lease after that");
        let blip = FrozenHost { until: ms(19_000), ..freeze };
        assert_eq!(latest_ends(&elections, &[blip], ms(2_000), ms(300)), without);
        let origin = TimelineOrigin { timeline: Timeline(1), epoch: Epoch(1), start_lsn: Lsn(0) };
        let late = |at, number| Acknowledged {
            at: ms(at),
            server: NodeId(1),
            epoch: Epoch(1),
            origin,
            lsn: Lsn(at),
            row: Row { client: 1, number },
            sync: SyncStandbys::default(),
        };
        let starts = [(Epoch(2), [Row { client: 1, number: 7 }].into())];
        extend_for_late_answers(&mut ends, &[late(7_000, 7), late(8_000, 8)], &starts);
        assert_eq!(ends[&Epoch(1)], ms(7_000), "the other row is not there: it was too late");
    }
}
