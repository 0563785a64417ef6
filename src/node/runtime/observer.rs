//! A way to watch a node: for its log, its status page and the simulator's trace.

use std::fmt::Debug;

use pg_replica_protocol::control::{Applied, Command};
use pg_replica_protocol::ha::{Action, Core, Event, Report};
use pg_replica_protocol::ids::Moment;

/// Is called after every step of the core and after every applied command. Must not block.
pub trait Observer: Debug + Send + Sync + 'static {
    /// The core has handled `event` and returned `actions`.
    fn stepped(&self, now: Moment, event: &Event, actions: &[Action], core: &Core);

    /// This member has applied the Raft log entry `index`.
    fn applied(&self, index: u64, command: &Command, applied: &Applied);

    /// A snapshot, which includes the Raft log up to the entry `index`, has replaced the control
    /// state.
    fn installed(&self, index: u64);

    /// Adds what the core does not know to a report that is about to be sent.
    fn complete(&self, _report: &mut Report, _now: Moment) {}

    /// The node has opened its Raft store, and found no reason to refuse it. This may be repeated.
    fn store_accepted(&self) {}

    /// Why the first start of the cluster is delayed; `None` once it no longer is.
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
