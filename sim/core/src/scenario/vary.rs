//! Mutates a plan, so that a sweep can explore variations of plans that proved interesting.
//!
//! The new plan depends only on the original and on its own seed. Like every generated plan, it can
//! be saved to a file, and contains only faults that the guarantee covers.

use std::collections::BTreeSet;
use std::time::Duration;

use pg_replica_protocol::ids::NodeId;

use crate::streams::{Concern, Stream, Streams};

use super::plan::{Plan, PlanEvent};
use super::swarm::{Profile, add_if_guaranteed};
use super::target::Target;

/// How far an event is moved at most, in milliseconds.
const MOVED_MS: u64 = 3_000;

impl Profile {
    /// Generates a plan with the cluster of `known`, most of its events, and some events of the
    /// plan that this seed gives on its own.
    #[must_use]
    pub fn vary(&self, known: &Plan, seed: u64) -> Plan {
        let draw = Streams::new(seed).stream(Concern::Variation);
        let mut plan = Plan { seed, events: Vec::new(), ..known.clone() };
        let kept = known.events.iter().filter(|_| !draw.chance(0.2));
        let own = self.plan(seed);
        let added = own.events.iter().filter(|_| draw.chance(0.25));
        for event in kept.chain(added) {
            let mut event = event.clone();
            if draw.chance(0.3) {
                event = moved(event, self.base.duration, &draw);
            }
            if names_members_of(&event, &plan) {
                add_if_guaranteed(&mut plan, event);
            }
        }
        self.finish(&mut plan);
        if plan.reads_back() { plan } else { own }
    }
}

/// The event a little earlier or later, but within the run.
fn moved(event: PlanEvent, duration: Duration, draw: &Stream) -> PlanEvent {
    let by = Duration::from_millis(draw.below(MOVED_MS));
    let at = if draw.chance(0.5) { event.at + by } else { event.at.saturating_sub(by) };
    let at = at.min(duration.saturating_sub(Duration::from_millis(100)));
    PlanEvent { at, lasts: event.lasts.map(|lasts| lasts.min(duration - at)), ..event }
}

/// Whether all members that the event names exist in the plan, and the member that it adds does
/// not.
fn names_members_of(event: &PlanEvent, plan: &Plan) -> bool {
    let joining = plan.joining().map(|(node, _)| node);
    let known: BTreeSet<NodeId> = plan.cluster.members().chain(joining).collect();
    let is_unknown = |target: &Target| matches!(target, Target::Node(it) if !known.contains(it));
    !event.fault.targets().iter().any(is_unknown)
        && event.fault.joining().is_none_or(|(node, _)| !known.contains(&node))
}

#[cfg(test)]
mod tests {
    use pg_replica_protocol::control::Timing;

    use super::*;
    use crate::scenario::guarantee::has_older_disk;
    use crate::scenario::{Document, outside_guarantee, read_file};

    #[test]
    fn a_derived_plan_depends_only_on_the_known_plan_and_the_seed() {
        let file = concat!(env!("CARGO_MANIFEST_DIR"), "/../../chaos/profiles/everything.toml");
        let Ok(Document::Profile(profile)) = read_file(file) else { panic!("a good profile") };
        let mut different = BTreeSet::new();
        let (mut kept, mut all) = (0, 0);
        for seed in 1..=60 {
            let known = profile.plan(seed + 1_000);
            let plan = profile.vary(&known, seed);
            assert_eq!(plan, profile.vary(&known, seed));
            assert_eq!(outside_guarantee(&plan), None);
            let waits_longer =
                plan.cluster.timing.election_wait_ms > Timing::default().election_wait_ms;
            assert_eq!(waits_longer, has_older_disk(&plan), "seed {seed}");
            assert!(plan.is_generated && plan.seed == seed && plan != profile.plan(seed));
            let is_kept = |event: &&PlanEvent| plan.events.iter().any(|e| e.fault == event.fault);
            kept += known.events.iter().filter(is_kept).count();
            all += known.events.len();
            different.insert(plan.hash());
        }
        assert_eq!(different.len(), 60);
        // 4 of 5 events are kept, except for those that the guarantee would exclude.
        assert!(kept * 10 >= all * 7 && kept < all, "{kept} of {all}");
    }
}
