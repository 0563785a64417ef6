//! Tests of how history entries are numbered, timestamped and trimmed.

use super::fixtures::*;
use crate::control::{
    ClusterEvent, ClusterRequest, Command, ControlState, Credential, LogEntry, Mode, SettingsChange,
};
use crate::ids::{CommandId, UnixTime};
use crate::rules::Rules;

fn with_primary() -> ControlState {
    cluster_with_primary(&[1, 2, 3], Mode::Async)
}

fn set_max_lag(control: &mut ControlState, id: u64) {
    let change = SettingsChange { max_lag_bytes: Some(id), ..SettingsChange::default() };
    assert_done(control, &request(id, ClusterRequest::Configure(change)));
}

#[test]
fn every_entry_has_a_number_and_the_time_of_its_command() {
    let mut control = with_primary();
    let by = Some(Credential::Node("alice".into()).into());
    let pause = Command::Operate { id: CommandId(5), request: ClusterRequest::Pause, by };
    control.apply(&pause, UnixTime(77), Rules::ALL_KEPT);
    let entries: Vec<_> = control.history.iter().collect();
    assert!(entries.windows(2).all(|pair| pair[0].number < pair[1].number));
    assert!(entries.windows(2).all(|pair| pair[0].number == pair[1].previous));
    let [.., paused, requested] = &entries[..] else { panic!("there are two new entries") };
    assert_eq!((paused.at, requested.at), (UnixTime(77), UnixTime(77)));
    assert_eq!(requested.what, "alice requested: pause automatic failover");
    let ClusterEvent::RequestSubmitted { by: Some(by), .. } = &requested.event else {
        panic!("{:?}", requested.event)
    };
    assert_eq!(by, "alice");
}

#[test]
fn entries_are_dropped_only_after_they_were_written_and_never_the_latest() {
    let mut control = with_primary();
    (10..100).for_each(|id| set_max_lag(&mut control, id));
    let all = control.history.len();
    let last = control.history.back().unwrap().number;
    let third = control.history[2].number;
    let mut drop_to = |written_history| {
        control.drop_written_history(written_history, Rules::ALL_KEPT);
        control.history.len()
    };
    assert_eq!(drop_to(0), all);
    assert_eq!(drop_to(third), all - 3);
    assert_eq!(drop_to(last), 50);
    assert_eq!(drop_to(last), 50);
}

#[test]
fn an_entry_that_makes_no_new_version_drops_nothing() {
    let mut control = with_primary();
    (10..100).for_each(|id| set_max_lag(&mut control, id));
    assert_done(&mut control, &request(100, ClusterRequest::Pause));
    let before = control.clone();
    let entry = |command| LogEntry { command, at: UnixTime(1), written_history: u64::MAX };
    control.apply_entry(&entry(request(100, ClusterRequest::Pause)), Rules::ALL_KEPT);
    assert_eq!(control, before);
    control.apply_entry(&entry(request(101, ClusterRequest::Resume)), Rules::ALL_KEPT);
    assert_eq!(control.history.len(), 50);
}
