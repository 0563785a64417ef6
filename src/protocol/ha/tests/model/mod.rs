//! Checks I1 and I3 in `quorum-sync` mode by visiting every state of a small cluster.
//!
//! The decisions are made by the product's own code: `Election::decide` with `missing_evidence`,
//! `SyncProgress::next_step`, and `ControlState::apply`. The model supplies the servers (`server`),
//! the Raft leader's inputs (`leader`), and every order in which things can happen (`world`). See
//! "The exhaustive model" in `docs/internals/proof.md` for what it assumes.

mod leader;
mod server;
mod world;

use stateright::{Checker, HasDiscoveries, Model, Property};

use crate::rules::{Mutant, Rules};

use self::Layout::{Three, TwoAndWitness};
use self::world::{Step, World};

const I1: &str = "I1 single writer";
const I3: &str = "I3 durability";

/// The three members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Layout {
    TwoAndWitness,
    Three,
}

/// How often each thing may happen in one run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Budget {
    commits: u8,
    failovers: u8,
    sync_changes: u8,
    /// At most one of the crashes also loses WAL.
    crashes: u8,
    /// Commands and reports of the primary that are overtaken by later events.
    delays: u8,
}

/// A cluster with `allow_single_copy`. Its runs include those of a cluster without that setting,
/// because the leader is never forced to take a step.
#[derive(Clone, Copy, Debug)]
struct Bounded {
    layout: Layout,
    budget: Budget,
    rules: Rules,
}

impl Model for Bounded {
    type State = World;
    type Action = Step;

    fn init_states(&self) -> Vec<World> {
        vec![World::new(self.layout, self.budget)]
    }

    fn actions(&self, world: &World, steps: &mut Vec<Step>) {
        *steps = world.possible_steps(self.rules);
    }

    fn next_state(&self, world: &World, step: Step) -> Option<World> {
        world.clone().after(step, self.rules)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut properties = vec![
            Property::always(I1, |_, world: &World| world.has_single_writer()),
            Property::always(I3, |_, world: &World| world.is_durable()),
            // A model in which nothing is ever elected or acknowledged would satisfy both.
            Property::sometimes("a failover keeps a commit", |_, world: &World| {
                world.has_inherited_commit(|_| true)
            }),
        ];
        // One change starts a single copy, and another ends it.
        if self.budget.sync_changes >= 2 {
            let name = "a failover keeps a single copy's commit";
            properties.push(Property::sometimes(name, |_, world: &World| {
                world.has_inherited_commit(|commit| commit.was_single_copy)
            }));
        }
        properties
    }
}

/// Visits every state, and prints a run that violates an invariant if there is one.
fn exhaust(layout: Layout, budget: Budget) {
    let model = Bounded { layout, budget, rules: Rules::ALL_KEPT };
    let checker = model.checker().finish_when(HasDiscoveries::AnyFailures).spawn_dfs().join();
    println!("{layout:?}, {budget:?}: {} states", checker.unique_state_count());
    checker.assert_no_discovery(I1);
    checker.assert_no_discovery(I3);
    checker.assert_properties();
}

const ONE_FAILOVER: Budget =
    Budget { commits: 1, failovers: 1, sync_changes: 0, crashes: 0, delays: 0 };
const ONE_OF_EACH: Budget = Budget { sync_changes: 1, crashes: 1, delays: 1, ..ONE_FAILOVER };

#[test]
fn two_data_members_and_a_witness_are_safe() {
    exhaust(TwoAndWitness, Budget { commits: 2, sync_changes: 2, ..ONE_OF_EACH });
    exhaust(TwoAndWitness, Budget { failovers: 2, sync_changes: 2, delays: 0, ..ONE_OF_EACH });
}

#[test]
fn three_data_members_are_safe() {
    exhaust(Three, ONE_OF_EACH);
    exhaust(Three, Budget { sync_changes: 2, delays: 0, ..ONE_OF_EACH });
    exhaust(Three, Budget { failovers: 2, sync_changes: 1, ..ONE_FAILOVER });
}

#[test]
#[ignore = "slow"]
fn larger_bounds_are_safe() {
    exhaust(TwoAndWitness, Budget { commits: 2, failovers: 2, sync_changes: 2, ..ONE_OF_EACH });
    exhaust(TwoAndWitness, Budget { sync_changes: 4, crashes: 2, ..ONE_OF_EACH });
    exhaust(Three, Budget { sync_changes: 2, ..ONE_OF_EACH });
    exhaust(Three, Budget { failovers: 2, delays: 0, ..ONE_OF_EACH });
}

#[test]
fn the_mutants_of_these_rules_are_caught() {
    let with_changes = Budget { sync_changes: 2, ..ONE_FAILOVER };
    let with_crash = Budget { crashes: 1, ..ONE_FAILOVER };
    let mutants = [
        (Mutant::ElectWithoutDetaching, Three, ONE_FAILOVER),
        (Mutant::RankByReplayed, Three, ONE_FAILOVER),
        (Mutant::PickAnyStandby, Three, ONE_FAILOVER),
        (Mutant::ElectWithOneReportTooFew, Three, ONE_FAILOVER),
        (Mutant::CoverBySameEpoch, Three, ONE_FAILOVER),
        (Mutant::SyncWithoutJointStep, Three, with_changes),
        (Mutant::SettleBeforeWalConfirmed, Three, with_changes),
        (Mutant::SettleByLateReport, TwoAndWitness, Budget { delays: 1, ..with_changes }),
        (Mutant::CountRolledBackMember, TwoAndWitness, with_crash),
        (Mutant::SkipElectionWait, TwoAndWitness, with_crash),
        (Mutant::PromoteWithLessWal, TwoAndWitness, with_crash),
        (Mutant::StopWaitingBeforeRecord, TwoAndWitness, ONE_FAILOVER),
        (Mutant::ElectBeforeCatchUp, TwoAndWitness, with_changes),
    ];
    for (mutant, layout, budget) in mutants {
        let model = Bounded { layout, budget, rules: Rules::broken_by(mutant) };
        let checker = model.checker().finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
        let run = checker.discovery(I1).or_else(|| checker.discovery(I3));
        assert!(run.is_some(), "{mutant:?} was not caught");
    }
}
