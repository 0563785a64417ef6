//! From which servers this member gets its data.

use crate::control::ControlState;
use crate::ids::{Epoch, NodeId};
use crate::postgres::Upstream;

use crate::ha::action::Operation;

pub(crate) fn upstream(control: &ControlState, node: NodeId, epoch: Epoch) -> Option<Upstream> {
    Some(Upstream { node, address: control.members.get(&node)?.postgres.clone(), epoch })
}

/// A base backup of one of the other standbys, or of the primary. A copy is large, so the own zone
/// comes first, even if that means the primary.
pub(crate) fn base_backup(control: &ControlState, me: NodeId, primary: Upstream) -> Operation {
    let is_near = |node: &NodeId| control.share_zone(me, *node);
    let has_copy = |node: &NodeId| {
        !control.joining.contains(node) && control.members[node].tags.delay_seconds == 0
    };
    let near = control.data_members().filter(is_near).filter(has_copy);
    let far = control.joined_candidates().filter(|node| !is_near(node) && !is_near(&primary.node));
    let standbys = near.chain(far).filter(|node| *node != me && *node != primary.node);
    let sources = standbys.filter_map(|node| upstream(control, node, primary.epoch));
    Operation::BaseBackup(sources.chain([primary.clone()]).collect())
}
