//! Changes of the synchronous standbys, interrupted at every step.

use super::fixtures::*;
use crate::control::{ClusterRequest, Command, ControlState, Member, Mode};
use crate::ha::Report;
use crate::ha::coordinator::SyncProgress;
use crate::ids::{CommandId, Epoch, Lsn, NodeId, StoreId};
use crate::postgres::{AttachedStandby, ServerRole};
use crate::rules::Rules;

/// The report of a primary whose WAL ends at `end`, and the LSN that each standby has confirmed.
fn report(
    control: &ControlState,
    current_version: bool,
    end: u64,
    streams: &[(u64, u64)],
) -> Report {
    let mut report = detached(1, end);
    report.detached = None;
    report.version = control.version;
    if current_version {
        report.sync = control.sync.setting().expect("a target");
    }
    report.attached_standbys = streams
        .iter()
        .map(|(node, flush_lsn)| AttachedStandby {
            node: NodeId(*node),
            epoch: Epoch(1),
            flush_lsn: Lsn(*flush_lsn),
        })
        .collect();
    report
}

fn step(
    watch: &mut SyncProgress,
    control: &mut ControlState,
    ms: u64,
    seen: (bool, u64, &[(u64, u64)]),
) -> Option<Command> {
    let report = report(control, seen.0, seen.1, seen.2);
    let command = watch.next_step(at(ms), control, &report, &[].into(), Rules::ALL_KEPT);
    if let Some(command) = &command {
        do_it(control, command);
    }
    command
}

#[test]
fn a_lost_standby_leaves_the_set_in_two_steps() {
    let mut control = with_primary(3, Mode::QuorumSync);
    let mut watch = SyncProgress::default();
    let only_two: &[(u64, u64)] = &[(2, 100)];
    assert_eq!(step(&mut watch, &mut control, 0, (true, 100, only_two)), None);
    assert_eq!(step(&mut watch, &mut control, 2_900, (true, 100, only_two)), None);
    let proposed = step(&mut watch, &mut control, 3_100, (true, 100, only_two));
    assert!(matches!(proposed, Some(Command::ProposeSync { .. })));
    assert_eq!(control.sync.configs.len(), 2, "both sets count");
    // The new set is not in effect yet, so the change cannot be settled.
    assert_eq!(step(&mut watch, &mut control, 3_200, (false, 200, only_two)), None);
    // The new set is in effect, but n2 does not have all the earlier WAL yet.
    assert_eq!(step(&mut watch, &mut control, 3_300, (true, 300, only_two)), None);
    assert_eq!(step(&mut watch, &mut control, 3_400, (true, 400, &[(2, 299)])), None);
    let settled = step(&mut watch, &mut control, 3_500, (true, 500, &[(2, 300)]));
    assert!(matches!(settled, Some(Command::SettleSync { .. })));
    assert_eq!(control.sync.configs.len(), 1);
    assert_eq!(control.sync.configs[0].setting().standbys, [NodeId(2)].into());
}

#[test]
fn a_standby_that_returns_does_not_wait_for_a_pending_change() {
    let mut control = with_primary(3, Mode::QuorumSync);
    let mut watch = SyncProgress::default();
    for ms in [0, 3_100] {
        step(&mut watch, &mut control, ms, (true, 100, &[(2, 100)]));
    }
    step(&mut watch, &mut control, 3_300, (false, 100, &[(3, 100)]));
    let expected = [sync_standbys(&control, 1, &[2]), sync_standbys(&control, 1, &[2, 3])];
    assert_eq!(control.sync.configs[..], expected.map(Into::into));
}

#[test]
fn a_change_survives_a_new_leader_at_any_step() {
    let script: [(u64, (bool, u64, &[(u64, u64)])); 7] = [
        (0, (true, 100, &[(2, 100)])),
        (3_100, (true, 100, &[(2, 100)])),
        (3_200, (false, 150, &[(2, 150)])),
        (3_300, (true, 200, &[(2, 150)])),
        (3_400, (true, 250, &[(2, 250)])),
        (6_600, (true, 300, &[(2, 300)])),
        (6_700, (true, 300, &[(2, 300)])),
    ];
    for interrupted in 0..script.len() {
        let mut control = with_primary(3, Mode::QuorumSync);
        let mut watch = SyncProgress::default();
        for round in 0..3 {
            for (at, (ms, seen)) in script.iter().enumerate() {
                if at == interrupted {
                    watch = SyncProgress::default();
                }
                let before = control.sync.configs.clone();
                step(&mut watch, &mut control, round * 10_000 + ms, *seen);
                let kept = before.iter().all(|old| control.sync.configs.contains(old));
                assert!(kept || control.sync.configs.len() == 1, "dropped only by settling");
            }
        }
        assert_eq!(control.sync.configs.len(), 1, "interrupted at {interrupted}");
        assert_eq!(control.sync.configs[0].setting().standbys, [NodeId(2)].into());
    }
}

#[test]
fn commits_wait_for_a_standby_tagged_no_sync_only_if_there_is_no_other() {
    let mut control = with_primary(3, Mode::QuorumSync);
    let mut watch = SyncProgress::default();
    let both: &[(u64, u64)] = &[(2, 100), (3, 100)];
    let standbys = |control: &ControlState| control.sync.setting().expect("a set").standbys;
    step(&mut watch, &mut control, 0, (true, 100, both));
    control.members.get_mut(&NodeId(3)).expect("a member").tags.no_sync = true;
    step(&mut watch, &mut control, 100, (true, 100, both));
    assert_eq!(standbys(&control), [NodeId(2)].into());
    step(&mut watch, &mut control, 200, (true, 100, both));
    let only_three: &[(u64, u64)] = &[(3, 100)];
    step(&mut watch, &mut control, 300, (true, 100, only_three));
    assert_eq!(standbys(&control), [NodeId(2)].into(), "n2 may only have restarted");
    step(&mut watch, &mut control, 3_400, (true, 100, only_three));
    assert_eq!(standbys(&control), [NodeId(3)].into());
    step(&mut watch, &mut control, 3_500, (true, 100, only_three));
    step(&mut watch, &mut control, 3_600, (true, 100, both));
    assert_eq!(standbys(&control), [NodeId(2)].into());
}

#[test]
fn a_standby_tagged_no_sync_leaves_the_set_only_when_another_one_has_caught_up() {
    let mut control = with_primary(3, Mode::QuorumSync);
    let mut watch = SyncProgress::default();
    let standbys = |control: &ControlState| control.sync.setting().expect("a set").standbys;
    control.members.get_mut(&NodeId(3)).expect("a member").tags.no_sync = true;
    step(&mut watch, &mut control, 0, (true, 100, &[(3, 100)]));
    assert_eq!(standbys(&control), [NodeId(2), NodeId(3)].into());
    step(&mut watch, &mut control, 100, (true, 100, &[(2, 100), (3, 100)]));
    assert_eq!(standbys(&control), [NodeId(2)].into());
}

#[test]
fn the_set_is_never_smaller_than_the_required_confirmations() {
    let mut control = with_primary(5, Mode::QuorumSync);
    let mut watch = SyncProgress::default();
    step(&mut watch, &mut control, 0, (true, 100, &[]));
    step(&mut watch, &mut control, 10_000, (true, 100, &[]));
    let target = control.sync.setting().expect("a target");
    assert!(target.standbys.len() >= target.confirmations as usize);
    assert_eq!(target.confirmations, 2);
}

#[test]
fn a_standby_becomes_synchronous_after_it_has_caught_up() {
    let mut control = with_primary(3, Mode::QuorumSync);
    let mut watch = SyncProgress::default();
    for ms in [0, 3_100] {
        step(&mut watch, &mut control, ms, (true, 100, &[(2, 100)]));
    }
    step(&mut watch, &mut control, 3_200, (true, 100, &[(2, 100)]));
    assert!(!control.sync.is_joint());
    let far: &[(u64, u64)] = &[(2, 9 << 20), (3, 1 << 20)];
    assert_eq!(step(&mut watch, &mut control, 3_300, (true, 9 << 20, far)), None);
    let near: &[(u64, u64)] = &[(2, 9 << 20), (3, (8 << 20) + 1)];
    let proposed = step(&mut watch, &mut control, 3_400, (true, 9 << 20, near));
    assert!(matches!(proposed, Some(Command::ProposeSync { .. })));
}

/// I3: the set changes from {n2, n3} to {n2}, back to {n2, n3}, and then to {n2} again. A delayed
/// report from the first {n2} period arrives during the second.
#[test]
fn an_outdated_report_of_the_same_set_settles_nothing() {
    let mut control = with_primary(3, Mode::QuorumSync);
    let mut watch = SyncProgress::default();
    let only_two: &[(u64, u64)] = &[(2, 100)];
    for ms in [0, 3_100, 3_200] {
        step(&mut watch, &mut control, ms, (true, 100, only_two));
    }
    assert_eq!(control.sync.configs[..], [sync_standbys(&control, 1, &[2]).into()]);
    let late = report(&control, true, 100, only_two);

    let both: &[(u64, u64)] = &[(2, 100), (3, 100)];
    for ms in [3_300, 3_400] {
        step(&mut watch, &mut control, ms, (true, 100, both));
    }
    assert_eq!(control.sync.configs[..], [sync_standbys(&control, 1, &[2, 3]).into()]);
    // n3 fails after being the only standby to confirm the WAL up to 900.
    for ms in [3_500, 6_600] {
        step(&mut watch, &mut control, ms, (true, 900, only_two));
    }
    assert!(control.sync.is_joint());
    assert_eq!(watch.next_step(at(6_700), &control, &late, &[].into(), Rules::ALL_KEPT), None);
    // Nor must the outdated report's LSN become the position to wait for.
    assert_eq!(step(&mut watch, &mut control, 6_800, (true, 900, only_two)), None);
    let settled = step(&mut watch, &mut control, 6_900, (true, 900, &[(2, 900)]));
    assert!(matches!(settled, Some(Command::SettleSync { .. })));
}

#[test]
fn writes_continue_while_a_dead_member_is_replaced() {
    let mut control = with_primary(3, Mode::QuorumSync);
    let mut watch = SyncProgress::default();
    let only_two: &[(u64, u64)] = &[(2, 100)];
    for ms in [0, 3_100, 3_200] {
        step(&mut watch, &mut control, ms, (true, 100, only_two));
    }
    assert_eq!(control.sync.configs[0].setting().standbys, [NodeId(2)].into());
    let member = control.members[&NodeId(2)].clone();
    let member = Member {
        address: "n4".into(),
        postgres: "pg4:5432".into(),
        store_id: StoreId(4),
        ..member
    };
    let admit = ClusterRequest::AddMember { node: NodeId(4), member };
    do_it(&mut control, &Command::Operate { id: CommandId(1), request: admit, by: None });
    // Until the new member has the data, n2 is the only standby that confirms commits.
    assert_eq!(step(&mut watch, &mut control, 3_300, (true, 200, &[(2, 200)])), None);
    let far: &[(u64, u64)] = &[(2, 9 << 20), (4, 100)];
    assert_eq!(step(&mut watch, &mut control, 3_400, (true, 9 << 20, far)), None);
    let near: &[(u64, u64)] = &[(2, 9 << 20), (4, 9 << 20)];
    let joins = Command::Join { epoch: Epoch(1), node: NodeId(4) };
    assert_eq!(step(&mut watch, &mut control, 3_500, (true, 9 << 20, near)), Some(joins));
    for ms in [3_600, 3_700] {
        step(&mut watch, &mut control, ms, (true, 9 << 20, near));
    }
    let target = control.sync.setting().expect("a target");
    assert_eq!((target.confirmations, target.standbys.len()), (1, 2), "{target}");
}

#[test]
fn a_standby_that_has_stalled_commits_twice_must_be_steady_before_they_wait_for_it_again() {
    let mut control = with_primary(3, Mode::QuorumSync);
    control.settings.allow_single_copy = true;
    let mut watch = SyncProgress::default();
    let mut is_single_copy_at = |seconds: u64, streams: &[(u64, u64)]| {
        // Enough steps to propose a change and to settle it.
        for _ in 0..3 {
            let report =
                Report { role: ServerRole::Primary, ..report(&control, true, 100, streams) };
            let now = at(seconds * 1_000);
            let command = watch.next_step(now, &control, &report, &[].into(), Rules::ALL_KEPT);
            if let Some(command) = command {
                do_it(&mut control, &command);
            }
        }
        control.sync.single_copy().is_some()
    };
    let (gone, behind, back): (&[_], &[_], &[_]) = (&[], &[(2, 99)], &[(2, 100)]);
    assert!(!is_single_copy_at(0, gone), "it may only be restarting");
    assert!(is_single_copy_at(4, gone));
    assert!(is_single_copy_at(5, behind), "it has not made any progress");
    assert!(!is_single_copy_at(6, back));

    assert!(!is_single_copy_at(10, gone) && is_single_copy_at(14, gone));
    assert!(is_single_copy_at(15, back) && is_single_copy_at(40, gone));
    assert!(is_single_copy_at(41, back) && is_single_copy_at(70, back));
    assert!(!is_single_copy_at(71, back));
}
