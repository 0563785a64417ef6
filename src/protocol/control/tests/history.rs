//! The history: its numbers and times, and what the previous version makes of it.

use serde_json::{Value, json};

use super::fixtures::*;
use crate::control::{
    ClusterEvent, Command, ControlState, LogEntry, Mode, Order, Proposed, SettingsChange, decode,
    encode,
};
use crate::ids::{CommandId, NodeId, UnixTime};
use crate::rules::Rules;

fn with_primary() -> ControlState {
    cluster_with_primary(&[1, 2, 3], Mode::Async)
}

fn set_max_lag(control: &mut ControlState, id: u64) {
    let change = SettingsChange { max_lag_bytes: Some(id), ..SettingsChange::default() };
    assert_done(control, &order(id, Order::Configure(change)));
}

#[test]
fn every_entry_has_a_number_and_the_time_of_its_command() {
    let mut control = with_primary();
    let pause =
        Command::Operate { id: CommandId(5), order: Order::Pause, by: Some("alice".into()) };
    control.apply(&pause, UnixTime(77), Rules::ALL_KEPT);
    let entries: Vec<_> = control.history.iter().collect();
    assert!(entries.windows(2).all(|pair| pair[0].number < pair[1].number));
    assert!(entries.windows(2).all(|pair| pair[0].number == pair[1].previous));
    let [.., paused, ordered] = &entries[..] else { panic!("there are two new entries") };
    assert_eq!((paused.at, ordered.at), (UnixTime(77), UnixTime(77)));
    assert_eq!(ordered.what, "alice ordered: pause automatic failover");
    let Some(ClusterEvent::OrderGiven { by: Some(by), .. }) = &ordered.event else {
        panic!("{:?}", ordered.event)
    };
    assert_eq!(by, "alice");
}

#[test]
fn entries_are_dropped_only_after_they_were_written_and_never_the_latest() {
    let mut control = with_primary();
    (10..100).for_each(|id| set_max_lag(&mut control, id));
    let (all, last) = (control.history.len(), control.history.back().unwrap().number);
    let third = control.history[2].number;
    let mut drop_to = |written_history| {
        let proposed = Proposed { written_history, ..Proposed::default() };
        control.drop_written_history(proposed, Rules::ALL_KEPT);
        control.history.len()
    };
    assert_eq!(drop_to(0), all);
    assert_eq!(drop_to(third), all - 3);
    assert_eq!(drop_to(last), 50);
    assert_eq!(drop_to(last), 50);
}

/// A member of the previous version ignores the time, and writes entries without one.
#[test]
fn an_entry_of_the_raft_log_is_its_command_with_a_time() {
    let command = Command::Join { epoch: crate::ids::Epoch(1), node: NodeId(4) };
    let proposed = Proposed { at: UnixTime(5), history_id: 6, written_history: 7 };
    let entry = LogEntry { command: command.clone(), proposed };
    let written = serde_json::to_value(&entry).unwrap();
    let proposed = json!({ "at": 5, "history_id": 6, "written_history": 7 });
    assert_eq!(written, json!({ "Join": { "epoch": 1, "node": 4, "proposed": proposed } }));
    assert_eq!(serde_json::from_value::<Command>(written.clone()).unwrap(), command);
    assert_eq!(serde_json::from_value::<LogEntry>(written).unwrap(), entry);
    let earlier = serde_json::to_value(&command).unwrap();
    let read: LogEntry = serde_json::from_value(earlier).unwrap();
    assert_eq!(read, LogEntry { command, proposed: Proposed::default() });
}

#[test]
fn a_history_of_the_previous_version_can_be_read() {
    let control = with_primary();
    let mut state: Value = serde_json::from_slice(&encode(&control).unwrap()).unwrap();
    for entry in state["state"]["history"].as_array_mut().unwrap() {
        entry.as_object_mut().unwrap().retain(|field, _| ["epoch", "what"].contains(&&**field));
    }
    let mut read = decode(state.to_string().as_bytes()).unwrap();
    assert_eq!(read.history[0].event, None);
    set_max_lag(&mut read, 9);
    assert!(read.history.back().unwrap().number > 0);
}
