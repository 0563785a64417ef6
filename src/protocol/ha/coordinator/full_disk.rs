//! Starts a switchover when the primary is out of disk space and a standby has free space.
//!
//! A primary with a full disk still serves reads, and a DBA can still drop a table. Once stopped,
//! however, the server may be unable to start again. The primary is therefore left running unless
//! the remaining members could accept writes on their own. In particular, nothing happens when the
//! database has outgrown the disks of all members.

use std::time::Duration;

use crate::control::{ClusterRequest, Command, ControlState, Credential};
use crate::ids::{CommandId, Moment, NodeId, UnixTime};

use super::{Coordinator, Forecaster, note_since};

/// The requester shown in the history.
const AUTHOR: &str = "the disk space check";
/// The delay before the first switchover. If a query has filled the disk with temporary files, the
/// query has time to fail and release the space. The delay also lets every standby recheck its own
/// disks, which may have filled up at the same time.
const FIRST_WAIT: Duration = Duration::from_secs(6);
/// A client can fill the disk of one primary after another, for example with temporary tables. Each
/// switchover attempt within the last hour therefore quadruples the wait, up to about 25 minutes.
const BACKOFF_FACTOR: u32 = 4;
const BACKOFF_STEPS_MAX: usize = 4;
const BACKOFF_MEMORY_MS: u64 = 3_600_000;

impl Coordinator {
    /// Requests the switchover, if it is due.
    pub(super) fn leave_full_disk(&mut self, now: Moment, primary: NodeId) -> Option<Command> {
        let successor = self.successor_with_room(now, primary);
        note_since(&mut self.current.full_disk_since, successor.is_some(), now);
        let since = self.current.full_disk_since?;
        // The protocol has no wall clock, so use the latest timestamp in the history. That
        // timestamp is recent, because this outage has just been recorded.
        let time = self.control.latest_time(UnixTime::default());
        if now.since(since) < wait(&self.control, time) {
            return None;
        }
        self.current.full_disk_since = None;
        Some(Command::Operate {
            // Reverse the bits, because `fresh` keeps only the high bits of its second argument.
            id: CommandId::fresh(time.0, self.control.version.reverse_bits()),
            request: ClusterRequest::Switchover { to: successor },
            by: Some(Credential::Node(AUTHOR.into()).into()),
        })
    }

    fn successor_with_room(&self, now: Moment, primary: NodeId) -> Option<NodeId> {
        self.recent_report(primary, now)?.full_volume()?;
        let control = &self.control;
        let is_busy = control.switchover.is_some() || control.upgrade.is_some();
        if is_busy || control.settings.paused || !self.rules.switch_over_from_full_disk() {
            return None;
        }
        Forecaster::new(control, self.recent_reports(now), self.current.primary_position)
            .self_sufficient_successor()
    }
}

/// Returns the delay before the next switchover. Earlier attempts are read from the control state,
/// because a switchover often changes the Raft leader. The coordinator's own state is lost when
/// that happens.
fn wait(control: &ControlState, time: UnixTime) -> Duration {
    let attempts = control.requests.iter().filter(|request| {
        request.by.as_deref() == Some(AUTHOR)
            && time.0.saturating_sub(request.id.wall_ms()) < BACKOFF_MEMORY_MS
    });
    attempts.take(BACKOFF_STEPS_MAX).fold(FIRST_WAIT, |wait, _| wait * BACKOFF_FACTOR)
}
