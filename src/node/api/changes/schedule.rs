//! Scheduled switchovers. The Raft leader uses its own wall clock to decide when a switchover is
//! due.

use std::convert::Infallible;
use std::time::Duration;

use pg_replica_protocol::control::{ClusterRequest, Credential};

use crate::env::Clock;

use super::{slot_lost_by_switchover, unfit_successor};
use crate::api::board::{Snapshot, StatusBoard};
use crate::api::cluster_client::{Backend, RequestEnd, WaitUntil};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A scheduled switchover is canceled if it is overdue by more than this, so that it cannot run
/// unexpectedly hours later. A delay can occur if the cluster is down, or if the switchover would
/// interrupt a base backup or lose a slot.
const LATE_MAX_MS: u64 = 5 * 60_000;

/// Background task that starts each scheduled switchover when it is due.
pub async fn begin_scheduled_switchovers(
    board: &StatusBoard,
    backend: &dyn Backend,
    clock: &impl Clock,
) -> Infallible {
    loop {
        clock.sleep_until(clock.now().next_tick(CHECK_INTERVAL)).await;
        let Some(request) = due_request(&board.snapshot(), backend.wall_ms()) else {
            continue;
        };
        let what = if matches!(request, ClusterRequest::CancelSwitchover { .. }) {
            "canceling the scheduled switchover, which could not start within 5 minutes; possible \
             causes are cluster downtime, a running base backup, or replication slots missing from \
             the standbys"
        } else {
            "the scheduled switchover was due"
        };
        let by = Some(Credential::Node("the schedule".into()).into());
        let end =
            backend.send_request(backend.new_request_id(), request, by, WaitUntil::Ended).await;
        match end {
            RequestEnd::Done(_) | RequestEnd::InProgress => tracing::info!("{what}; result: {end}"),
            RequestEnd::Refused(_) | RequestEnd::NotAccepted(_) | RequestEnd::Unknown(_) => {
                tracing::warn!("{what}; result: {end}")
            }
        }
    }
}

fn due_request(snapshot: &Snapshot, wall_ms: u64) -> Option<ClusterRequest> {
    if !snapshot.raft.leads {
        return None;
    }
    let scheduled = snapshot.control.scheduled_switchover?;
    let late_ms = wall_ms.checked_sub(scheduled.at.0)?;
    if late_ms > LATE_MAX_MS {
        return Some(ClusterRequest::CancelSwitchover { scheduled: Some(scheduled.id) });
    }
    let reports = snapshot.reports.iter().flat_map(|reports| reports.values());
    let reports = reports.map(|(report, _)| report);
    let must_wait = reports.clone().any(|report| report.details.serves_backup)
        || unfit_successor(&snapshot.control, reports.clone(), scheduled.to).is_some()
        || slot_lost_by_switchover(&snapshot.control, reports, scheduled.to).is_some();
    (!must_wait).then_some(ClusterRequest::BeginScheduledSwitchover { scheduled: scheduled.id })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use pg_replica_protocol::control::{ControlState, ScheduledSwitchover};
    use pg_replica_protocol::ids::{CommandId, UnixTime};

    use crate::api::fixtures::TestNode;

    use super::*;

    #[test]
    fn only_the_raft_leader_begins_a_switchover_and_only_when_it_is_due() {
        let id = CommandId(7);
        let mut snapshot = (*TestNode::standby().board.snapshot()).clone();
        let scheduled = ScheduledSwitchover { id, at: UnixTime(10_000), from: None, to: None };
        let control = ControlState::clone(&snapshot.control);
        let scheduled_switchover = Some(scheduled);
        snapshot.control = Arc::new(ControlState { scheduled_switchover, ..control });
        assert_eq!(due_request(&snapshot, 10_000), None, "another member is the leader");
        snapshot.raft =
            Arc::new(pg_replica_protocol::ha::RaftView { leads: true, ..(*snapshot.raft).clone() });
        assert_eq!(due_request(&snapshot, 9_999), None);
        let begin = ClusterRequest::BeginScheduledSwitchover { scheduled: id };
        assert_eq!(due_request(&snapshot, 10_000), Some(begin));
        let cancel = ClusterRequest::CancelSwitchover { scheduled: Some(id) };
        assert_eq!(due_request(&snapshot, 10_001 + LATE_MAX_MS), Some(cancel));
    }
}
