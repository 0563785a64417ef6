//! Which sets of synchronous standbys stay recorded after an election (I3).

use super::fixtures::*;
use crate::control::{ClusterRequest, ControlState, EndReason, Mode, SettingsChange};
use crate::ids::Epoch;

fn set_mode(control: &mut ControlState, id: u64, mode: Mode) {
    let change = SettingsChange { mode: Some(mode), ..SettingsChange::default() };
    assert_done(control, &request(id, ClusterRequest::Configure(change)));
}

fn epochs(control: &ControlState) -> Vec<Epoch> {
    control.sync.configs.iter().map(|config| config.epoch()).collect()
}

#[test]
fn a_synchronous_set_is_dropped_if_its_epoch_had_no_promotion() {
    let mut control = cluster_with_primary(&[1, 2, 3], Mode::QuorumSync);
    end_epoch(&mut control, EndReason::Silent);
    elect(&mut control, 2);
    end_epoch(&mut control, EndReason::Silent);
    elect(&mut control, 2);
    assert_eq!(epochs(&control), [Epoch(1), Epoch(3)]);
}

/// The primary of that epoch may have acknowledged commits on its own before its promotion was
/// recorded.
#[test]
fn an_asynchronous_set_is_kept_even_if_its_epoch_had_no_promotion() {
    let mut control = cluster_with_primary(&[1, 2, 3], Mode::QuorumSync);
    set_mode(&mut control, 1, Mode::Async);
    end_epoch(&mut control, EndReason::Silent);
    elect(&mut control, 2);
    set_mode(&mut control, 2, Mode::QuorumSync);
    end_epoch(&mut control, EndReason::Silent);
    elect(&mut control, 2);
    assert_eq!(epochs(&control), [Epoch(1), Epoch(2), Epoch(3)]);
    assert!(!control.sync.relies_on_standbys());
}

#[test]
fn an_asynchronous_set_replaces_an_earlier_asynchronous_set() {
    let mut control = cluster_with_primary(&[1, 2, 3], Mode::Async);
    end_epoch(&mut control, EndReason::Silent);
    elect(&mut control, 2);
    assert_eq!(epochs(&control), [Epoch(2)]);
}

#[test]
fn only_a_failover_without_synchronous_standbys_counts_as_lossy() {
    for (mode, lossy) in [(Mode::QuorumSync, Epoch(0)), (Mode::Async, Epoch(2))] {
        let mut control = cluster_with_primary(&[1, 2, 3], mode);
        end_epoch(&mut control, EndReason::Silent);
        elect(&mut control, 2);
        promote(&mut control);
        assert_eq!(control.last_lossy_epoch, lossy);
        assert_done(&mut control, &request(1, ClusterRequest::Switchover { to: None }));
        end_epoch(&mut control, EndReason::Operator);
        elect(&mut control, 3);
        assert_eq!(control.last_lossy_epoch, lossy);
    }
}
