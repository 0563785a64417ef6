//! Restrictions that apply until the node has verified that it is neither a clone nor a restored
//! snapshot.
//!
//! I3: only the real member may connect to a primary. A clone of n2's host would take over n2's
//! replication slot and confirm commits in n2's name. An election, however, would consult only the
//! real n2, which does not have those commits.
//!
//! I2: suppose that a snapshot is taken between a member's election and its promotion, and is
//! restored later. The member then appears to be awaiting promotion, although it has already served
//! as the primary in that epoch. A second promotion would create two WAL histories in the same
//! epoch, so the node first compares its state with that of the other members.

use crate::postgres::ServerRole;

use crate::ha::action::Operation;
use crate::ha::agent::Agent;
use crate::ha::context::Context;
use crate::ha::event::IdentityStatus;

impl Agent {
    pub(crate) fn on_identity_status(&mut self, identity: IdentityStatus, cx: &mut Context) {
        if identity.problem() != self.identity.problem() {
            cx.log(identity.problem().unwrap_or("this member's identity has been confirmed"));
        }
        self.identity = identity;
    }

    /// Whether the node has passed the identity checks required for this operation.
    pub(super) fn identity_allows(&self, operation: &Operation, cx: &Context) -> bool {
        if operation.makes_primary() || matches!(operation, Operation::Initdb(_)) {
            let is_checking = matches!(self.identity, IdentityStatus::CheckingRollback(_));
            return !is_checking || !cx.rules.check_rollback_before_promotion();
        }
        let is_member =
            self.identity == IdentityStatus::Verified || !cx.rules.stream_only_as_member();
        is_member || !operation.connects()
    }

    /// Whether PostgreSQL may be receiving WAL on a host that is known to be a clone or removed. If
    /// the identity check is still pending, streaming is allowed to continue, because the node has
    /// probably just restarted.
    pub(super) fn receives_as_clone(&self, cx: &Context) -> bool {
        let Some(seen) = self.postgres.current() else { return false };
        self.identity.is_rejected()
            && seen.role == ServerRole::Standby
            && self.may_receive(seen, cx)
            && !self.is_of_other_cluster(cx)
            && cx.rules.stream_only_as_member()
    }
}
