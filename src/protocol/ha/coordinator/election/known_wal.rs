//! Records in the control state how much WAL the members have, for the next election.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::control::Command;
use crate::ids::{Moment, NodeId, WalPosition};
use crate::postgres::TimelineOrigin;

use super::Coordinator;

/// How often the WAL that the members have is recorded. Each time, every member syncs its disk.
const NOTE_WAL_INTERVAL: Duration = Duration::from_secs(3);

impl Coordinator {
    /// I4: in async mode the control state knows how far the primary has written, so that the next
    /// Raft leader can tell how much a failover would lose.
    pub(in crate::ha) fn note_primary_position(&self) -> Option<Command> {
        let control = &self.control;
        let position = self.current.primary_position?;
        let is_due = control.must_record_position(position, control.recorded_position);
        is_due.then_some(Command::NotePrimaryPosition { epoch: control.elected.epoch, position })
    }

    /// L6: the control state knows what each member has on its disk, so that a disk which has gone
    /// back is noticed. An idle cluster records nothing.
    ///
    /// It takes the standbys' replay LSNs, because a flush LSN can be in the middle of a record,
    /// and after a crash the WAL ends before that record. The primary has what any standby has.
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
        known.insert(primary, *known.values().max()?);
        known.retain(|node, position| self.control.known_wal.get(node) < Some(position));
        if known.is_empty() {
            return None;
        }
        self.current.noted_wal_at = now;
        Some(Command::NoteKnownWal { epoch, known })
    }
}
