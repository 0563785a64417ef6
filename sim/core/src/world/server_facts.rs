//! Reports facts about the PostgreSQL servers to the trace and to the oracle.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use pg_replica_protocol::ids::NodeId;
use tokio::sync::Notify;

use crate::env::clock::true_now;
use crate::invariants::Oracle;
use crate::record::facts::{Fact, FactSink};
use crate::record::trace::{LineKind, Trace};
use crate::streams::lock;

use super::event_log::EventLog;

/// Passes facts about the servers to the trace and to the oracle.
pub(super) struct WorldFacts {
    pub(super) oracle: Arc<Oracle>,
    pub(super) trace: Arc<Mutex<Trace>>,
    pub(super) event_log: Arc<Mutex<EventLog>>,
    /// Notified when the oracle must check all servers at once.
    pub(super) check_now: Arc<Notify>,
}

impl FactSink for WorldFacts {
    fn fact(&self, fact: Fact) {
        self.trace_fact(&fact);
        let matters = matches!(fact, Fact::BecamePrimary { .. } | Fact::ProcessEnded { .. });
        self.oracle.fact(fact);
        if matters {
            self.check_now.notify_one();
        }
    }
}

impl WorldFacts {
    fn trace_fact(&self, fact: &Fact) {
        let at = true_now();
        let mut trace = lock(&self.trace);
        let mut line = |node: NodeId, text: std::fmt::Arguments<'_>| {
            trace.push(at, Some(node), LineKind::Event, text);
            lock(&self.event_log).push(Some(node), text);
        };
        match fact {
            Fact::Acknowledged(commit) => trace.mix(
                at,
                commit.server,
                Duration::from_nanos(commit.row.number),
                commit.row.client as usize,
            ),
            Fact::Read { server, upto, .. } => {
                trace.mix(at, *server, Duration::from_nanos(upto.0), 0);
            }
            Fact::BecamePrimary { server, epoch, history, rows, .. } => line(
                *server,
                format_args!(
                    "PostgreSQL is primary of {epoch} on {} with {} rows",
                    history.last().expect("it has a timeline").timeline,
                    rows.len()
                ),
            ),
            Fact::ProcessEnded { server, role, by } => {
                line(*server, format_args!("PostgreSQL ({role:?}) has stopped: {by}"));
            }
            Fact::DirectoryReplaced { server, lost, retained, .. } => line(
                *server,
                format_args!(
                    "data directory replaced, {} rows were only there; retained: {retained}",
                    lost.len()
                ),
            ),
            Fact::WaitedForLease { server, epoch } => {
                trace.mix(at, *server, Duration::from_nanos(epoch.0), 1);
            }
            Fact::TimelineCreated { server, origin, parent } => line(
                *server,
                format_args!(
                    "{} created in {} from {parent} at {}",
                    origin.timeline, origin.epoch, origin.start_lsn
                ),
            ),
            Fact::Attached { standby, primary, epoch, .. } => {
                line(*standby, format_args!("streams WAL from {primary} in {epoch}"));
            }
        }
    }
}
