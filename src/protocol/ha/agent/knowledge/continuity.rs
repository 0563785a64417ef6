//! L6: tracks whether the data directory may have reverted to an earlier state.
//!
//! While PostgreSQL is down, its disk can lose writes or be restored from a snapshot, and nothing
//! on that disk would reveal it. Suppose that n2 confirms a commit at LSN 200, and is then restored
//! from a snapshot taken at LSN 150. An election that took n2's position at face value would
//! conclude that the commit was never confirmed. The node therefore trusts only what it has
//! observed continuously, and deliberately does not persist that knowledge.

use std::time::Duration;

use crate::ids::{Lsn, Moment, WalPosition};
use crate::postgres::{Observation, Process, ServerRole};

/// A directory left unused for longer than this could have been unmounted or restored. The node
/// normally restarts a server well within this time, so the kernel still has all of the server's
/// writes.
const UNUSED_MAX: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct Continuity {
    proof: Proof,
    /// When this node process last saw the directory in use.
    used_at: Option<Moment>,
    /// The primary's last observed WAL position. It is kept after a clean shutdown, but cleared
    /// after a crash.
    primary_at: Option<WalPosition>,
}

/// Evidence that this member has not lost any WAL that it wrote or confirmed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Proof {
    #[default]
    None,
    /// The directory will be complete once its WAL reaches this LSN. The upstream reported this LSN
    /// as its end of WAL after the standby last started.
    CatchingUp(Lsn),
    /// The directory was complete at this position, and the server has been running ever since.
    Complete(WalPosition),
    /// The directory was complete at this position, but the server has since stopped. After the
    /// restart, we must verify that the WAL still reaches this position.
    Restarting(WalPosition),
}

impl Continuity {
    /// `is_starting` is true while the node is preparing to start the server.
    pub(crate) fn update(&mut self, seen: &Observation, is_starting: bool, now: Moment) {
        let is_down = seen.process.is_down();
        let is_primary = seen.role == ServerRole::Primary;
        self.primary_at = match seen.process {
            Process::Up if is_primary => seen.position(),
            Process::Stopping | Process::Hung => self.primary_at,
            // A shutdown writes a checkpoint record, so the WAL must now extend past the last
            // position observed before the shutdown. An older copy of the directory would fail this
            // test.
            Process::Down { clean: true } if is_primary => {
                self.primary_at.filter(|running| seen.position() > Some(*running))
            }
            Process::Up | Process::Down { .. } | Process::Starting => None,
        };
        self.proof = match (self.primary_at, self.proof) {
            (Some(position), _) => Proof::Complete(position),
            (None, Proof::Complete(end)) if is_down || seen.process == Process::Starting => {
                Proof::Restarting(end)
            }
            (None, Proof::CatchingUp(_)) if is_down => Proof::None,
            (None, proof) => proof,
        };
        let is_watched = self.used_at.is_some_and(|at| now.since(at) <= UNUSED_MAX);
        if matches!(self.proof, Proof::Restarting(_)) && !is_watched {
            self.proof = Proof::None;
        }
        // A clean shutdown has synced everything, so a slow start cannot lose writes.
        if !is_down || (is_starting && seen.process == (Process::Down { clean: true })) {
            self.used_at = Some(now);
        }
        if let (Process::Up, Some(position)) = (seen.process, seen.position()) {
            let upstream_end = seen.receiver.and_then(|receiver| receiver.upstream_end);
            self.proof = self.proof.at(position, upstream_end);
        }
    }

    /// Whether we are certain that this member has not lost any WAL that it wrote or confirmed.
    pub(crate) fn has_caught_up(&self) -> bool {
        matches!(self.proof, Proof::Complete(_))
    }

    /// Whether this node observed a clean shutdown of the primary.
    pub(crate) fn may_resume(&self) -> bool {
        self.primary_at.is_some()
    }
}

impl Proof {
    /// Updates the evidence with the position of a running server.
    fn at(self, position: WalPosition, upstream_end: Option<Lsn>) -> Self {
        let earlier = match self {
            Self::Complete(_) => return Self::Complete(position),
            Self::Restarting(end) if position >= end => return Self::Complete(position),
            Self::CatchingUp(end) => Some(end),
            Self::None | Self::Restarting(_) => None,
        };
        match earlier.into_iter().chain(upstream_end).min() {
            Some(end) if position.flush_lsn >= end => Self::Complete(position),
            Some(end) => Self::CatchingUp(end),
            None => Self::None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{Epoch, NodeId, Timeline};
    use crate::postgres::{TimelineOrigin, WalReceiver};

    const CRASHED: Process = Process::Down { clean: false };
    const SHUT_DOWN: Process = Process::Down { clean: true };

    /// Returns the state after a series of observations. Each observation has a timestamp in
    /// milliseconds.
    fn after(seen: &[(u64, Observation)]) -> Continuity {
        observe(seen, false)
    }

    fn observe(seen: &[(u64, Observation)], is_starting: bool) -> Continuity {
        let mut continuity = Continuity::default();
        for (ms, seen) in seen {
            continuity.update(seen, is_starting, Moment::default() + Duration::from_millis(*ms));
        }
        continuity
    }

    fn standby(flush: u64) -> Observation {
        let origin = TimelineOrigin { timeline: Timeline(1), epoch: Epoch(1), start_lsn: Lsn(0) };
        let history = vec![origin];
        let flush_lsn = Some(Lsn(flush));
        Observation {
            process: Process::Up,
            history,
            flush_lsn,
            ..Observation::of_empty_directory()
        }
    }

    fn primary(flush: u64) -> Observation {
        Observation { role: ServerRole::Primary, ..standby(flush) }
    }

    fn streaming(flush: u64, upstream_end: u64) -> Observation {
        let receiver = WalReceiver {
            is_stuck: false,
            upstream: NodeId(1),
            epoch: Epoch(1),
            silent_for: Duration::ZERO,
            upstream_end: Some(Lsn(upstream_end)),
            upstream_is_read_only: false,
            is_forwarded: false,
        };
        Observation { receiver: Some(receiver), ..standby(flush) }
    }

    #[test]
    fn a_standby_has_caught_up_once_it_has_what_its_upstream_had_after_the_start() {
        assert!(!after(&[(0, standby(100))]).has_caught_up());
        assert!(!after(&[(0, streaming(100, 200))]).has_caught_up());
        assert!(after(&[(0, streaming(100, 200)), (100, streaming(200, 300))]).has_caught_up());
    }

    #[test]
    fn a_restart_keeps_the_proof_only_if_it_is_quick_and_the_wal_is_still_there() {
        let restart = |ms, flush| {
            let down = Observation { process: CRASHED, flush_lsn: None, ..standby(0) };
            after(&[(0, streaming(200, 200)), (100, down), (ms, standby(flush))])
        };
        assert!(restart(400, 200).has_caught_up());
        assert!(!restart(400, 199).has_caught_up());
        assert!(!restart(1_200, 200).has_caught_up());
    }

    #[test]
    fn a_slow_start_keeps_the_proof_only_after_a_clean_shutdown() {
        let restart = |process, is_starting, flush| {
            let down = |ms| (ms, Observation { process, flush_lsn: None, ..standby(0) });
            let seen = [(0, streaming(200, 200)), down(800), down(1_600), (2_400, standby(flush))];
            observe(&seen, is_starting).has_caught_up()
        };
        assert!(restart(SHUT_DOWN, true, 200));
        assert!(!restart(SHUT_DOWN, true, 199));
        assert!(!restart(SHUT_DOWN, false, 200));
        assert!(!restart(CRASHED, true, 200));
    }

    #[test]
    fn a_primary_resumes_only_after_a_shutdown_that_is_newer_than_what_the_node_saw() {
        let down = |process, flush| (100, Observation { process, ..primary(flush) });
        let running = (0, primary(200));
        assert!(after(&[running.clone(), down(SHUT_DOWN, 320)]).may_resume());
        assert!(!after(&[running.clone(), down(SHUT_DOWN, 200)]).may_resume());
        assert!(!after(&[running, down(CRASHED, 320)]).may_resume());
        assert!(!after(&[down(SHUT_DOWN, 320)]).may_resume());
    }
}
