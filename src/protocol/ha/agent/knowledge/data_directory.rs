//! Facts about the data directory that are kept from one observation to the next. They help decide
//! whether the directory can follow the primary or has to be replaced.

use std::time::Duration;

use crate::ha::action::Action;
use crate::ids::{Lsn, Moment, SystemId};
use crate::postgres::Observation;

/// If no base backup has succeeded within this time, the old directory gets another chance, because
/// the cause of its failure may be gone.
const CONDEMNED_FOR: Duration = Duration::from_mins(1);

/// After this many failures, we give up on the directory. The backoff between them outlasts a
/// restart of the rewind's source.
const FAILURES_MAX: u32 = 6;
/// The limit if the latest failure is known to recur. Earlier failures of either kind count.
const PERMANENT_FAILURES_MAX: u32 = 2;

/// The evidence that only a base backup can help. Failures count only while the disks are healthy.
#[derive(Clone, Copy, Debug)]
enum Suspicion {
    /// How often starting or rewinding has failed for a reason that may be in the directory.
    Failures(u32),
    /// It has failed too often, or the server still did not stream after a restart.
    Unusable(Moment),
}

impl Default for Suspicion {
    fn default() -> Self {
        Self::Failures(0)
    }
}

#[derive(Debug, Default)]
pub(crate) struct DataDirectory {
    /// The last known end of WAL. It serves as a lower bound while the server is down and cannot
    /// report its position.
    pub(crate) last_flush_lsn: Option<Lsn>,
    /// The server was killed while it was shutting down, so only crash recovery can determine where
    /// the WAL ends.
    pub(crate) shutdown_interrupted: bool,
    suspicion: Suspicion,
    /// Set if relinking this directory failed during an upgrade. The value is the upgraded
    /// database's system identifier.
    pub(crate) cannot_relink: Option<SystemId>,
    /// The messages that were logged for the pending rewind or base backup. They are cleared when
    /// the operation succeeds.
    pub(crate) announced: Option<Vec<Action>>,
}

impl DataDirectory {
    pub(crate) fn update(&mut self, observation: &Observation) {
        if observation.receiver.is_some() {
            self.clear_suspicion();
        }
        if !observation.process.is_down() {
            self.announced = None;
        }
        self.last_flush_lsn = observation.flush_lsn.or(self.last_flush_lsn);
    }

    pub(crate) fn needs_base_backup(&self, now: Moment) -> bool {
        matches!(self.suspicion, Suspicion::Unusable(at) if now.since(at) < CONDEMNED_FOR)
    }

    pub(crate) fn note_permanent_failure(&mut self, now: Moment) {
        self.count_failure(PERMANENT_FAILURES_MAX, now);
    }

    pub(crate) fn note_failed_rewind(&mut self, now: Moment) {
        self.count_failure(FAILURES_MAX, now);
    }

    fn count_failure(&mut self, limit: u32, now: Moment) {
        self.suspicion = match self.suspicion {
            Suspicion::Failures(before) if before + 1 < limit => Suspicion::Failures(before + 1),
            Suspicion::Failures(_) | Suspicion::Unusable(_) => Suspicion::Unusable(now),
        };
    }

    pub(crate) fn mark_unusable(&mut self, now: Moment) {
        self.suspicion = Suspicion::Unusable(now);
    }

    pub(crate) fn clear_suspicion(&mut self) {
        self.suspicion = Suspicion::default();
    }

    pub(crate) fn note_replaced(&mut self) {
        self.clear_suspicion();
        self.announced = None;
        self.last_flush_lsn = None;
        self.shutdown_interrupted = false;
    }
}
