//! Tests that each operator request is executed once, refused, or reported as unknown (I10).

use super::fixtures::*;
use crate::control::{
    Applied, ClusterRequest, Command, ControlState, EndReason, Mode, RequestOutcome, SettingsChange,
};
use crate::ids::{CommandId, NodeId, UnixTime};
use crate::rules::Rules;

fn switchover(id: u64, to: Option<u64>) -> Command {
    request(id, ClusterRequest::Switchover { to: to.map(NodeId) })
}

fn failover(id: u64, to: Option<u64>) -> Command {
    request(id, ClusterRequest::Failover { to: to.map(NodeId), accept_data_loss: false })
}

fn outcome(control: &ControlState, id: u64) -> &RequestOutcome {
    control.outcome_of(CommandId(id)).expect("a remembered request")
}

fn give_up(id: u64) -> Command {
    let outcome = RequestOutcome::Refused("n2 is too far behind".into());
    Command::EndSwitchover { id: CommandId(id), outcome }
}

#[test]
fn a_switchover_is_done_when_the_requested_member_is_promoted() {
    for to in [None, Some(2)] {
        let mut control = cluster_with_primary(&[1, 2, 3], Mode::Async);
        assert_done(&mut control, &switchover(1, to));
        end_epoch(&mut control, EndReason::Operator);
        elect(&mut control, 2);
        assert_eq!(*outcome(&control, 1), RequestOutcome::Pending);
        promote(&mut control);
        assert!(matches!(outcome(&control, 1), RequestOutcome::Done(_)));
    }
}

#[test]
fn a_switchover_is_refused_when_another_member_is_promoted() {
    for (to, elected) in [(Some(2), 3), (Some(2), 1), (None, 1)] {
        let mut control = cluster_with_primary(&[1, 2, 3], Mode::Async);
        assert_done(&mut control, &switchover(1, to));
        end_epoch(&mut control, EndReason::Operator);
        elect(&mut control, elected);
        promote(&mut control);
        let outcome = outcome(&control, 1);
        assert!(matches!(outcome, RequestOutcome::Refused(_)), "{to:?}, {elected}: {outcome}");
        assert_eq!(control.switchover, None);
    }
}

#[test]
fn a_switchover_is_refused_when_the_primary_fails_first() {
    let mut control = cluster_with_primary(&[1, 2, 3], Mode::Async);
    assert_done(&mut control, &switchover(1, None));
    end_epoch(&mut control, EndReason::Silent);
    assert!(matches!(outcome(&control, 1), RequestOutcome::Refused(_)));
    assert_eq!(control.switchover, None);
}

#[test]
fn a_promotion_in_the_epoch_that_a_request_is_to_end_does_not_finish_the_request() {
    let mut control = cluster_with_primary(&[1, 2, 3], Mode::Async);
    end_epoch(&mut control, EndReason::Silent);
    elect(&mut control, 2);
    assert_done(&mut control, &failover(1, Some(3)));
    promote(&mut control);
    assert_eq!(*outcome(&control, 1), RequestOutcome::Pending);
}

#[test]
fn a_request_that_has_ended_the_epoch_becomes_unknown_and_not_refused() {
    let mut control = cluster_with_primary(&[1, 2, 3], Mode::Async);
    assert_done(&mut control, &failover(1, Some(2)));
    end_epoch(&mut control, EndReason::Operator);
    assert_done(&mut control, &give_up(1));
    assert!(matches!(outcome(&control, 1), RequestOutcome::Unknown(_)));
    elect(&mut control, 2);
    promote(&mut control);
    assert!(
        matches!(outcome(&control, 1), RequestOutcome::Unknown(_)),
        "the answer does not change later"
    );
}

#[test]
fn a_request_that_has_not_ended_the_epoch_yet_can_be_refused() {
    let mut control = cluster_with_primary(&[1, 2, 3], Mode::Async);
    assert_done(&mut control, &switchover(1, Some(2)));
    assert_done(&mut control, &give_up(1));
    assert!(matches!(outcome(&control, 1), RequestOutcome::Refused(_)));
}

#[test]
fn a_request_id_cannot_be_used_for_a_second_request() {
    let mut control = cluster_with_primary(&[1, 2, 3], Mode::Async);
    assert_done(&mut control, &request(1, ClusterRequest::Pause));
    assert_refused(
        &mut control,
        &request(1, ClusterRequest::Resume),
        "belongs to another request (pause automatic failover)",
    );
    assert!(control.settings.paused);
    let again = control.apply(&request(1, ClusterRequest::Pause), UnixTime(1), Rules::ALL_KEPT);
    assert_eq!(again, Applied::Repeated(RequestOutcome::Done(String::new())));
}

#[test]
fn a_request_that_the_cluster_has_forgotten_is_unknown_and_not_repeated() {
    let mut control = cluster_with_primary(&[1, 2, 3], Mode::Async);
    assert_done(&mut control, &add(1, 4));
    assert_done(&mut control, &switchover(2, Some(2)));
    for id in 3..200 {
        let toggle = if id % 2 == 1 { ClusterRequest::Pause } else { ClusterRequest::Resume };
        assert_done(&mut control, &request(id, toggle));
    }
    let answer = control.apply(&add(1, 4), UnixTime(1), Rules::ALL_KEPT);
    assert!(matches!(answer, Applied::Repeated(RequestOutcome::Unknown(_))), "{answer}");
    let pending = control.apply(&switchover(2, Some(2)), UnixTime(1), Rules::ALL_KEPT);
    assert_eq!(
        pending,
        Applied::Repeated(RequestOutcome::Pending),
        "a request in progress is remembered"
    );
    end_epoch(&mut control, EndReason::Operator);
    elect(&mut control, 2);
    promote(&mut control);
    assert!(matches!(outcome(&control, 2), RequestOutcome::Done(_)));
}

/// The operator accepts data loss for this election only. The new primary's commits must survive
/// the next election, so the earlier synchronous sets still apply.
#[test]
fn a_forced_failover_keeps_the_earlier_synchronous_sets() {
    let mut control = cluster_with_primary(&[1, 2, 3], Mode::QuorumSync);
    let before = control.sync.configs.clone();
    let forced = ClusterRequest::Failover { to: Some(NodeId(2)), accept_data_loss: true };
    assert_done(&mut control, &request(1, forced));
    end_epoch(&mut control, EndReason::Operator);
    elect(&mut control, 2);
    assert!(before.iter().all(|config| control.sync.configs.contains(config)));
}

/// A primary in `async` mode acknowledges commits that no standby has. Later elections must take
/// this into account until a `quorum-sync` primary has been promoted and its set has settled.
#[test]
fn an_epoch_without_a_promotion_does_not_hide_an_earlier_asynchronous_one() {
    let mut control = cluster_with_primary(&[1, 2, 3], Mode::Async);
    let asynchronous = control.sync.configs.clone();
    let quorum_sync = SettingsChange { mode: Some(Mode::QuorumSync), ..SettingsChange::default() };
    assert_done(&mut control, &request(1, ClusterRequest::Configure(quorum_sync)));
    for primary in [2, 3, 2] {
        end_epoch(&mut control, EndReason::Silent);
        elect(&mut control, primary);
        assert!(asynchronous.iter().all(|old| control.sync.configs.contains(old)));
    }
}

#[test]
fn an_asynchronous_set_is_dropped_when_the_next_epoch_is_asynchronous_too() {
    let mut control = cluster_with_primary(&[1, 2, 3], Mode::Async);
    end_epoch(&mut control, EndReason::Silent);
    elect(&mut control, 2);
    let current = control.elected.epoch;
    assert!(control.sync.configs.iter().all(|config| config.epoch() == current));
}

fn schedule(id: u64, from: Option<u64>, to: u64) -> Command {
    let from = from.map(NodeId);
    let to = Some(NodeId(to));
    request(id, ClusterRequest::ScheduleSwitchover { at: UnixTime(1_800_000_000_000), from, to })
}

fn begin(id: u64, scheduled: u64) -> Command {
    request(id, ClusterRequest::BeginScheduledSwitchover { scheduled: CommandId(scheduled) })
}

#[test]
fn a_scheduled_switchover_begins_once() {
    let mut control = cluster_with_primary(&[1, 2, 3], Mode::Async);
    assert_done(&mut control, &schedule(1, Some(1), 2));
    assert_eq!(control.switchover, None);
    assert_done(&mut control, &begin(2, 1));
    assert_refused(&mut control, &begin(3, 1), "has already started");
    end_epoch(&mut control, EndReason::Operator);
    elect(&mut control, 2);
    promote(&mut control);
    assert!(matches!(outcome(&control, 2), RequestOutcome::Done(_)));
}

#[test]
fn a_scheduled_switchover_can_be_replaced_or_canceled() {
    let mut control = cluster_with_primary(&[1, 2, 3], Mode::Async);
    assert_refused(&mut control, &schedule(1, None, 9), "n9 is not a member");
    assert_done(&mut control, &schedule(2, None, 2));
    assert_done(&mut control, &schedule(3, None, 3));
    assert_refused(&mut control, &begin(4, 2), "was canceled");
    let cancel = |id, scheduled: Option<u64>| {
        request(id, ClusterRequest::CancelSwitchover { scheduled: scheduled.map(CommandId) })
    };
    assert_refused(&mut control, &cancel(5, Some(2)), "no switchover is scheduled");
    assert_done(&mut control, &cancel(6, Some(3)));
    assert_refused(&mut control, &cancel(7, None), "no switchover is scheduled");
}

#[test]
fn a_scheduled_switchover_is_dropped_if_another_member_is_primary_by_then() {
    let mut control = cluster_with_primary(&[1, 2, 3], Mode::Async);
    assert_done(&mut control, &schedule(1, Some(1), 3));
    end_epoch(&mut control, EndReason::Silent);
    elect(&mut control, 2);
    promote(&mut control);
    assert_refused(&mut control, &begin(2, 1), "n2 is the primary, not n1");
    assert_eq!((control.switchover.as_ref(), control.scheduled_switchover), (None, None));
}

#[test]
fn no_stanza_is_used_again_and_no_secret_of_a_repository_is_told() {
    let mut control = cluster_with_primary(&[1, 2, 3], Mode::Async);
    let mut set = |id, name: &str, value: Option<&str>| {
        let backup = [(name.into(), value.map(Into::into))].into();
        let change = SettingsChange { backup, ..SettingsChange::default() };
        assert_done(&mut control, &request(id, ClusterRequest::Configure(change)));
        control.backup_stanza.clone()
    };
    let first = set(1, "repository", Some("/backup"));
    assert_eq!(set(2, "s3_key_secret", Some("hunter2")), first);
    assert_eq!(set(3, "repository", None), None);
    assert!(![None, first].contains(&set(4, "repository", Some("/backup"))));
    assert!(!format!("{:?}", control.history).contains("hunter2"));
}
