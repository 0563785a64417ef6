//! Records when faults were in effect, and when the cluster was serving. The checks of `status` and
//! of the history compare what the cluster says with this record.

use std::time::Duration;

use crate::invariants::Span;
use crate::scenario::Fault;

/// A round ends once the cluster has been healthy for this long.
const CALM_AFTER: Duration = Duration::from_secs(2);

/// One fault, in true time.
#[derive(Debug)]
pub(super) struct FaultRecord {
    event: usize,
    pub(super) fault: Fault,
    pub(super) began: Duration,
    pub(super) ended: Option<Duration>,
}

impl FaultRecord {
    pub(super) fn was_active(&self, at: Duration) -> bool {
        self.began <= at && self.ended.is_none_or(|ended| at <= ended)
    }
}

#[derive(Debug, Default)]
pub(super) struct ServiceLog {
    pub(super) faults: Vec<FaultRecord>,
    /// The times at which some server could have acknowledged a commit.
    pub(super) writable: Vec<Duration>,
    /// Each span from a fault until the cluster was healthy again.
    pub(super) rounds: Vec<Span>,
    /// When the current round began.
    round_began: Option<Duration>,
    calm_since: Option<Duration>,
}

impl ServiceLog {
    pub(super) fn fault_began(&mut self, at: Duration, event: usize, fault: &Fault) {
        let ended = fault.is_momentary().then_some(at);
        self.faults.push(FaultRecord { event, fault: fault.clone(), began: at, ended });
        self.round_began.get_or_insert(at);
        self.calm_since = None;
    }

    pub(super) fn fault_ended(&mut self, at: Duration, event: usize) {
        for record in self.faults.iter_mut().filter(|record| record.event == event) {
            record.ended.get_or_insert(at);
        }
    }

    /// Called ten times a second.
    pub(super) fn tick(&mut self, at: Duration, is_writable: bool, is_healthy: bool) {
        if is_writable {
            self.writable.push(at);
        }
        let is_calm = is_healthy && self.active().next().is_none();
        self.calm_since = is_calm.then(|| self.calm_since.unwrap_or(at));
        if self.calm_since.is_some_and(|since| at >= since + CALM_AFTER) {
            self.end_round(at);
        }
    }

    pub(super) fn end_round(&mut self, at: Duration) {
        self.rounds.extend(self.round_began.take().map(|from| Span { from, to: at }));
    }

    pub(super) fn active(&self) -> impl Iterator<Item = &FaultRecord> {
        self.faults.iter().filter(|record| record.ended.is_none())
    }

    /// The faults from which the cluster has yet to recover.
    pub(super) fn current_round(&self) -> impl Iterator<Item = &FaultRecord> {
        let is_current = |it: &&FaultRecord| self.round_began.is_some_and(|from| it.began >= from);
        self.faults.iter().filter(is_current)
    }
}
