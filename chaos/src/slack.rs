//! Timing tolerances for running scenarios on a real machine.
//!
//! The time limits in scenarios come from the simulator, where computation is instantaneous. Here,
//! three PostgreSQL servers, three nodes and all clients share two cores with the rest of the
//! system, so a client or an election may have to wait for CPU time. Guarantees that do not depend
//! on timing, such as having a single writer and losing no data, are still checked strictly.

use std::time::Duration;

use harness::lab::LinkKind;
use sim::scenario::{EndPrimary, Fault, LinkFlaw, Overlap, Plan, PlanEvent, Process};
use sim::workload::ClientPlan;

use crate::topology::link_kind;

/// Added to `writable_within` and `writable_after`, because an election, a promotion and a client's
/// next attempt may wait for a core. It is the longest delay that was seen with two clusters at the
/// same time.
const WRITABLE: Duration = Duration::from_millis(1_500);

/// How late an answer may arrive. The receiver may wait for a core, and if packets are lost or
/// delayed, an answer may take as long as the most patient client waits.
#[must_use]
pub fn answer_delay(plan: &Plan) -> Duration {
    let patient = ClientPlan::patient_writer(0, Duration::ZERO).timeout;
    let is_lossy =
        |event: &PlanEvent| matches!(&event.fault, Fault::Link { flaw: LinkFlaw::Loss { .. }, .. });
    match link_kind(plan) {
        LinkKind::Relayed => patient * WAITS,
        LinkKind::Kernel if plan.events.iter().any(is_lossy) => patient,
        LinkKind::Kernel => Duration::from_millis(500),
    }
}

/// Added to the allowed length of an overlap, if the scenario limits it.
const OVERLAP: Duration = Duration::from_millis(200);

/// How long a real node needs to start and reconnect. If the primary is expected to stay, a crashed
/// node is started this much earlier, so that it is back when a simulated one would be.
const NODE_STARTS: Duration = Duration::from_millis(200);

/// How many times longer clients wait if packets are delayed. Opening a connection takes seven
/// round trips here, and one in the simulator.
pub const WAITS: u32 = 7;

/// The plan with the tolerances for a real host.
pub fn added_to(plan: &Plan) -> Plan {
    let mut plan = plan.clone();
    let expect = &mut plan.expect;
    for bound in [&mut expect.writable_within, &mut expect.writable_after].into_iter().flatten() {
        *bound += WRITABLE;
    }
    if let Overlap::AtMost(most) = &mut expect.overlap {
        *most += OVERLAP;
    }
    // Most rare states can only be seen inside the simulator's models.
    expect.sometimes.clear();
    // A real server also reloads for a new upstream or new synchronous standbys.
    expect.reloads = None;
    if expect.primary == Some(EndPrimary::Same) {
        for event in &mut plan.events {
            if let Fault::Crash { process: Process::Node, .. } = event.fault {
                event.lasts = event.lasts.map(|down| down.saturating_sub(NODE_STARTS));
            }
        }
    }
    plan
}
