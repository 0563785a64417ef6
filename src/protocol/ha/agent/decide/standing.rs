//! I3: only the member itself may connect to a primary. A copy of its host would take its
//! replication slot, and confirm commits that no election ever asks it for.
//!
//! I2: a host that was restored may find itself elected and not yet promoted, although it has been
//! the primary of that epoch since. So it becomes no primary before it knows what the others know.

use crate::postgres::{Process, Side, StartMode, StopMode};

use super::fencing::is_of_other_cluster;
use super::reconcile::NextStep;
use crate::ha::action::{Action, Operation};
use crate::ha::core::Core;
use crate::ha::event::Standing;

impl Core {
    pub(crate) fn on_standing(&mut self, standing: Standing, actions: &mut Vec<Action>) {
        if standing.problem() != self.agent.standing.problem() {
            let over = "this process counts as its member now";
            actions.push(Action::Log(standing.problem().unwrap_or(over).into()));
        }
        self.agent.standing = standing;
    }

    /// What becomes of the next step if this process may not be the member. A server that streams
    /// already goes on, unless this is known to be a copy: the node may only have restarted.
    pub(crate) fn within_standing(&self, next: NextStep) -> NextStep {
        let is_recalling = matches!(self.agent.standing, Standing::Recalling(_));
        let promotes = matches!(&next, NextStep::Run(operation) if operation.makes_primary());
        let creates = matches!(next, NextStep::Run(Operation::Initdb { .. }));
        if is_recalling && (promotes || creates) && self.rules.promote_only_after_recall() {
            return NextStep::Nothing;
        }
        if self.agent.standing == Standing::Member || !self.rules.stream_only_as_member() {
            return next;
        }
        let is_copy = matches!(self.agent.standing, Standing::Copy(_));
        let receiving =
            self.agent.postgres.current().filter(|seen| {
                seen.side == Side::Standby && self.agent.may_receive(seen, self.rules)
            });
        if let Some(seen) = receiving
            && is_copy
            && !is_of_other_cluster(&self.agent, &self.control)
        {
            let is_up = seen.process == Process::Up;
            let stop = Operation::Stop(StopMode::Immediate);
            return NextStep::Run(if is_up { Operation::Detach } else { stop });
        }
        let connects = matches!(
            next,
            NextStep::Run(
                Operation::Follow(_)
                    | Operation::BaseBackup(_)
                    | Operation::Rewind(_)
                    | Operation::Start(StartMode::Standby { upstream: Some(_) })
            )
        );
        if connects { NextStep::Nothing } else { next }
    }
}
