//! Records the members' WAL positions in the control state for use in the next election.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::control::Command;
use crate::ids::{Moment, NodeId, WalPosition};
use crate::postgres::TimelineOrigin;

use super::Coordinator;

/// How often the positions are recorded. Each update costs an fsync on every member.
const NOTE_WAL_INTERVAL: Duration = Duration::from_secs(3);

/// The smallest WAL page size with which PostgreSQL can be built.
const PAGE_BYTES_MIN: u64 = 1 << 10;

impl Coordinator {
    /// I4: in async mode, records the primary's position so that a future Raft leader can tell how
    /// much a failover would lose.
    pub(in crate::ha) fn note_primary_position(&self) -> Option<Command> {
        let control = &self.control;
        let position = self.current.primary_position?;
        let is_due = control.must_record_position(position, control.recorded_position);
        is_due.then_some(Command::NotePrimaryPosition { epoch: control.elected.epoch, position })
    }

    /// L6: records how much WAL each member has on disk, so that lost writes or a restored snapshot
    /// can be detected. Nothing is recorded while the cluster is idle.
    ///
    /// The standbys' replay LSNs are used because a flush LSN can fall in the middle of a record.
    /// Crash recovery would discard the partial record, and the member would appear to have lost
    /// data. The primary has at least as much WAL as any standby.
    pub(in crate::ha) fn note_known_wal(
        &mut self,
        now: Moment,
        primary: NodeId,
    ) -> Option<Command> {
        if now.since(self.current.noted_wal_at) < NOTE_WAL_INTERVAL {
            return None;
        }
        let TimelineOrigin { epoch, start_lsn, .. } = self.control.current_timeline()?.origin;
        let standbys = self.last_reports.iter().filter(|(node, last)| {
            **node != primary && last.report.receiver.is_some_and(|it| it.epoch == epoch)
        });
        let mut known: BTreeMap<NodeId, WalPosition> = standbys
            .filter_map(|(node, last)| Some((*node, last.report.replay_lsn?)))
            .filter(|(_, replayed)| replayed.epoch == epoch && replayed.flush_lsn > start_lsn)
            .collect();
        let of_standbys = known.values().max().copied();
        known.insert(primary, of_standbys.max(self.end_of_single_copy(primary))?);
        known.retain(|node, position| self.control.known_wal.get(node) < Some(position));
        if known.is_empty() {
            return None;
        }
        self.current.noted_wal_at = now;
        Some(Command::NoteKnownWal { epoch, known })
    }

    /// The primary's own flush position, if it holds the only copy. PostgreSQL flushes either to
    /// the end of a record or to the end of a page, so any other position will survive a crash.
    fn end_of_single_copy(&self, primary: NodeId) -> Option<WalPosition> {
        if self.control.sync.single_copy() != Some(primary) {
            return None;
        }
        self.current.primary_position.filter(|end| !end.flush_lsn.0.is_multiple_of(PAGE_BYTES_MIN))
    }
}
