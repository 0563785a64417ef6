//! Hooks for observing a node, used by the log, the status page and the simulator's trace.

use std::fmt::Debug;

use pg_replica_protocol::control::{Applied, Command};
use pg_replica_protocol::ha::{Action, Core, Event, Report};
use pg_replica_protocol::ids::Moment;

/// Callbacks invoked after every step of the core and every applied command. They must not block.
pub trait Observer: Debug + Send + Sync + 'static {
    /// Called after the core has handled `event` and returned `actions`.
    fn stepped(&self, now: Moment, event: &Event, actions: &[Action], core: &Core);

    /// Called after this member has applied the Raft log entry at `index`.
    fn applied(&self, index: u64, command: &Command, applied: &Applied);

    /// Called after a snapshot covering the Raft log up to `index` has replaced the control state.
    fn installed(&self, index: u64);

    /// Adds information from outside the core to an outgoing report.
    fn complete(&self, _report: &mut Report, _now: Moment) {}

    /// Called once the Raft store has been opened and validated. May be called more than once.
    fn store_accepted(&self) {}

    /// Reports why bootstrap is blocked. Called with `None` once bootstrap can proceed.
    fn awaits_bootstrap(&self, _why: Option<String>) {}
}

/// An observer that does nothing.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoObserver;

impl Observer for NoObserver {
    fn stepped(&self, _now: Moment, _event: &Event, _actions: &[Action], _core: &Core) {}

    fn applied(&self, _index: u64, _command: &Command, _applied: &Applied) {}

    fn installed(&self, _index: u64) {}
}
