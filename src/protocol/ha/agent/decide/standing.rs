//! I3: only the member itself may connect to a primary. A clone of its host would take its
//! replication slot, and confirm commits that no election ever asks it for.
//!
//! I2: a host that was restored may find itself elected and not yet promoted, although it has been
//! the primary of that epoch since. So it becomes no primary before it knows what the others know.

use crate::postgres::Side;

use crate::ha::action::Operation;
use crate::ha::agent::Agent;
use crate::ha::context::Context;
use crate::ha::event::Standing;

impl Agent {
    pub(crate) fn on_standing(&mut self, standing: Standing, cx: &mut Context) {
        if standing.problem() != self.standing.problem() {
            cx.log(standing.problem().unwrap_or("this process counts as its member now"));
        }
        self.standing = standing;
    }

    /// Whether this process is certain enough to be the member to run the operation.
    pub(super) fn standing_allows(&self, operation: &Operation, cx: &Context) -> bool {
        if operation.makes_primary() || matches!(operation, Operation::Initdb(_)) {
            let is_recalling = matches!(self.standing, Standing::Recalling(_));
            return !is_recalling || !cx.rules.promote_only_after_recall();
        }
        let is_member = self.standing == Standing::Member || !cx.rules.stream_only_as_member();
        is_member || !operation.connects()
    }

    /// Whether this is known to be a copy, and its standby may receive WAL. In any other standing,
    /// a server that streams already goes on: the node may only have restarted.
    pub(super) fn receives_as_clone(&self, cx: &Context) -> bool {
        let Some(seen) = self.postgres.current() else { return false };
        matches!(self.standing, Standing::Copy(_))
            && seen.side == Side::Standby
            && self.may_receive(seen, cx)
            && !self.is_of_other_cluster(cx)
            && cx.rules.stream_only_as_member()
    }
}
