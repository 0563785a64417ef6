//! Facts about the data directory that are kept from one observation to the next. They help decide
//! whether the directory can follow the primary or has to be replaced.

use crate::ha::action::Action;
use crate::ids::{Lsn, SystemId};
use crate::postgres::Observation;

#[derive(Debug, Default)]
pub(crate) struct DataDirectory {
    /// The last known end of WAL. It serves as a lower bound while the server is down and cannot
    /// report its position.
    pub(crate) last_flush_lsn: Option<Lsn>,
    /// The server was killed while it was shutting down, so only crash recovery can determine where
    /// the WAL ends.
    pub(crate) shutdown_interrupted: bool,
    /// Rewinding, starting or streaming has failed permanently.
    pub(crate) needs_base_backup: bool,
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
            self.needs_base_backup = false;
        }
        if !observation.process.is_down() {
            self.announced = None;
        }
        self.last_flush_lsn = observation.flush_lsn.or(self.last_flush_lsn);
    }

    pub(crate) fn note_replaced(&mut self) {
        self.announced = None;
        self.last_flush_lsn = None;
        self.shutdown_interrupted = false;
    }
}
