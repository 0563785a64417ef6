//! Which promotions may be recorded.

use crate::control::{Command, ControlState, Mode};
use crate::ids::{Epoch, Lsn, SystemId, Timeline};
use crate::postgres::TimelineOrigin;

use super::fixtures::{assert_done, assert_refused, bootstrap, elect, member};

fn promoted(epoch: u64, history: &[(u32, u64)]) -> Command {
    let origin = |(number, &(timeline, origin_epoch)): (u64, &(u32, u64))| TimelineOrigin {
        timeline: Timeline(timeline),
        epoch: Epoch(origin_epoch),
        start_lsn: Lsn(number * 100),
    };
    let history = (0..).zip(history).map(origin).collect();
    Command::Promoted { epoch: Epoch(epoch), system_id: SystemId(7), history }
}

/// A data directory left over from an earlier cluster has that cluster's epochs in its history.
#[test]
fn a_timeline_history_with_a_later_epoch_is_refused() {
    let members: Vec<_> = [1, 2, 3].map(|node| (node, member(node))).into();
    let mut control = ControlState::default();
    assert_done(&mut control, &bootstrap(&members, Mode::Async));
    elect(&mut control, 1);
    assert_refused(&mut control, &promoted(1, &[(1, 2)]), "was created in epoch 2, not in epoch 1");
    assert_refused(
        &mut control,
        &promoted(1, &[(1, 1), (2, 5), (3, 1)]),
        "timeline 2 from epoch 5, which is later than epoch 1",
    );
    assert_done(&mut control, &promoted(1, &[(1, 0), (2, 1)]));
}
