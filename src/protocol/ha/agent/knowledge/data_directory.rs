//! What this member knows of its data directory beyond the last observation: it decides whether the
//! directory can follow the primary as it is, or has to be replaced.

use crate::ha::action::Action;
use crate::ids::{Lsn, SystemId};
use crate::postgres::Observation;

/// Facts about the data directory that outlive an observation.
#[derive(Debug, Default)]
pub(crate) struct DataDirectory {
    /// The last known end of its WAL. A server that is down may not be able to tell it, but its WAL
    /// has not become shorter.
    pub(crate) last_flush_lsn: Option<Lsn>,
    /// An immediate stop interrupted a planned one, so only crash recovery can tell where the WAL
    /// ends.
    pub(crate) shutdown_interrupted: bool,
    /// A rewind, a start or the stream has failed permanently: only a base backup helps.
    pub(crate) needs_base_backup: bool,
    /// The upgraded database that cannot be made from this directory.
    pub(crate) cannot_relink: Option<SystemId>,
    /// What the node announced before a rewind or base backup that has not succeeded yet.
    pub(crate) announced: Option<Vec<Action>>,
}

impl DataDirectory {
    /// Takes what an observation says of the directory.
    pub(crate) fn update(&mut self, observation: &Observation) {
        if observation.receiver.is_some() {
            self.needs_base_backup = false;
        }
        if !observation.process.is_down() {
            self.announced = None;
        }
        self.last_flush_lsn = observation.flush_lsn.or(self.last_flush_lsn);
    }

    /// A base backup or a rewind has replaced the directory.
    pub(crate) fn note_replaced(&mut self) {
        self.announced = None;
        self.last_flush_lsn = None;
        self.shutdown_interrupted = false;
    }
}
