//! Files from which each seed draws a different plan.
//!
//! A file with a `[swarm]` restricts the generator (`swarm`): it inherits every key that it does
//! not set from `chaos/profiles/everything.toml`. A file with `[[random_event]]` lists its own
//! faults, and leaves only their details to the seed.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Deserialize;
use toml::{Table, Value};

use crate::invariants::Check;
use crate::streams::{Concern, Stream, Streams};

use super::check::{check_head, must_be, require};
use super::format::{Wrong, from_table};
use super::guarantee::{add_if_guaranteed, allow_for_older_disk};
use super::plan::{Bounds, Plan};
use super::swarm::Swarm;
use super::template::{EventTemplate, alternatives, draw_number, draw_value};

/// The generator. It is part of the program, so that a sweep needs no files.
pub const GENERATOR: &str = include_str!("../../../../chaos/profiles/everything.toml");

/// The keys of `[cluster]` whose value is a list, and not a choice.
const LISTS: [&str; 5] = ["existing_database", "left_over", "no_failover", "no_vote", "zones"];

/// A file is rejected if this many draws give no valid combination of settings.
const DRAWS_MAX: usize = 50;

#[derive(Clone, Debug)]
pub struct Profile {
    /// An example of a plan, without events. It has the name and the claim that all plans share.
    pub base: Plan,
    /// The share of the runs in which each check must at least apply.
    pub floors: BTreeMap<Check, f64>,
    /// The keys of a plan. `duration`, `[cluster]` and `[workload]` may contain choices.
    head: Table,
    faults: Faults,
}

#[derive(Clone, Debug)]
enum Faults {
    Generated(Swarm),
    Listed(Vec<RandomEvent>),
}

/// The keys that a plan does not have.
#[derive(Deserialize)]
struct OwnKeys {
    swarm: Option<Swarm>,
    #[serde(default)]
    random_event: Vec<RandomEvent>,
    #[serde(default)]
    floors: BTreeMap<String, f64>,
}

#[derive(Clone, Debug, Deserialize)]
struct RandomEvent {
    /// That a run has this event at all. `None`: every run has it.
    probability: Option<f64>,
    /// `None`: once.
    count: Option<Bounds>,
    #[serde(flatten)]
    template: EventTemplate,
}

impl Profile {
    pub(super) fn is_in(file: &Table) -> bool {
        file.contains_key("swarm") || file.contains_key("random_event")
    }

    pub(super) fn read(mut head: Table) -> Result<Self, Wrong> {
        let kinds = ["event", "random_event", "swarm"].iter().filter(|it| head.contains_key(**it));
        let why = "a file has only one of [[event]], [[random_event]] and [swarm]";
        require(kinds.count() == 1, "swarm", why)?;
        if head.contains_key("swarm") {
            let mut inherited: Table = GENERATOR.parse().expect("the generator is valid TOML");
            inherited.retain(|key, _| key != "claim" && key != "floors");
            overlay(&mut inherited, head);
            head = inherited;
        }
        let own = ["swarm", "random_event", "floors"].map(|key| head.remove_entry(key));
        let OwnKeys { swarm, random_event, floors } =
            from_table(own.into_iter().flatten().collect())?;
        let base = check_choices(&head)?;
        let faults = match swarm {
            Some(swarm) => {
                Faults::Generated(swarm.checked(&head).map_err(|wrong| wrong.within("swarm"))?)
            }
            None => {
                for (index, event) in random_event.iter().enumerate() {
                    let place = format!("random_event.{index}");
                    event.check(&base).map_err(|wrong| wrong.within(&place))?;
                }
                Faults::Listed(random_event)
            }
        };
        let floors = floors.into_iter().map(read_floor).collect::<Result<_, _>>()?;
        Ok(Self { base, floors, head, faults })
    }

    /// Generates the plan for this seed. The same seed always gives the same plan.
    #[must_use]
    pub fn plan(&self, seed: u64) -> Plan {
        let draw = Streams::new(seed).stream(Concern::Plan);
        let mut plan = match &self.faults {
            Faults::Generated(swarm) => swarm.plan(&self.head, &draw),
            Faults::Listed(events) => {
                let mut plan = draw_head(&self.head, &draw);
                events.iter().for_each(|event| event.add_to(&mut plan, &draw));
                plan
            }
        };
        plan.seed = seed;
        plan.is_generated = true;
        plan.events.sort_by_key(|event| event.at);
        allow_for_older_disk(&mut plan);
        plan
    }
}

/// Replaces the values of `table` with those of `own`, key by key.
pub(super) fn overlay(table: &mut Table, own: Table) {
    for (key, value) in own {
        match (table.get_mut(&key), value) {
            (Some(Value::Table(inner)), Value::Table(own)) => overlay(inner, own),
            (_, value) => drop(table.insert(key, value)),
        }
    }
}

/// Draws the cluster, the workload and the duration. Settings that contradict each other, such as a
/// short lease with a slow heartbeat, are drawn again.
pub(super) fn draw_head(head: &Table, draw: &Stream) -> Plan {
    let mut attempts = std::iter::repeat_with(|| try_head(head, draw));
    attempts.find_map(Result::ok).expect("a valid combination was found when the file was read")
}

fn try_head(head: &Table, draw: &Stream) -> Result<Plan, Wrong> {
    let plan = choose(head, |value| draw_value(value, draw))?;
    check_head(&plan)?;
    Ok(plan)
}

/// Checks that every choice can be read, and that a valid combination exists, which it returns.
pub(super) fn check_choices(head: &Table) -> Result<Plan, Wrong> {
    for turn in 0.. {
        let mut has_more = false;
        choose(head, |value| {
            let mut all = alternatives(value);
            has_more |= turn + 1 < all.len();
            all.swap_remove(turn % all.len())
        })?;
        if !has_more {
            break;
        }
    }
    let draw = Streams::new(0).stream(Concern::Plan);
    let mut attempts = std::iter::repeat_with(|| try_head(head, &draw)).take(DRAWS_MAX);
    attempts.find(Result::is_ok).unwrap_or_else(|| try_head(head, &draw))
}

fn choose(head: &Table, mut one_of: impl FnMut(&Value) -> Value) -> Result<Plan, Wrong> {
    let mut head = head.clone();
    for (key, value) in &mut head {
        match (key.as_str(), value) {
            ("cluster" | "workload", Value::Table(table)) => {
                let choices = table.iter_mut().filter(|(key, _)| !LISTS.contains(&key.as_str()));
                choices.for_each(|(_, value)| *value = choose_within(value, &mut one_of));
            }
            ("duration", value) => *value = one_of(value),
            _ => {}
        }
    }
    from_table(head)
}

fn choose_within(value: &Value, one_of: &mut impl FnMut(&Value) -> Value) -> Value {
    let Some(table) = value.as_table() else { return one_of(value) };
    Value::Table(table.iter().map(|(key, value)| (key.clone(), one_of(value))).collect())
}

fn read_floor((name, share): (String, f64)) -> Result<(Check, f64), Wrong> {
    let place = format!("floors.{name}");
    must_be((0.0..=1.0).contains(&share), &place, "between 0.0 and 1.0")?;
    Ok((Check::named(&name).map_err(|why| Wrong::at(&place, why))?, share))
}

impl RandomEvent {
    fn add_to(&self, plan: &mut Plan, draw: &Stream) {
        if !draw.chance(self.probability.unwrap_or(1.0)) {
            return;
        }
        for _ in 0..self.count.map_or(1, |count| draw_number(count, draw)) {
            let event = self.template.draw(Duration::ZERO, plan, draw);
            add_if_guaranteed(plan, event);
        }
    }

    fn check(&self, base: &Plan) -> Result<(), Wrong> {
        let is_probability = self.probability.is_none_or(|it| (0.0..=1.0).contains(&it));
        must_be(is_probability, "probability", "between 0.0 and 1.0")?;
        must_be(self.count.is_none_or(|it| (1..=50).contains(&it.most)), "count", "1 to 50")?;
        let events = self.template.check(base)?;
        require(self.template.0.contains_key("at"), "", "a random event needs `at`")?;
        let is_within = events.iter().all(|event| event.at < base.duration);
        require(is_within, "at", "`at` may be after the end of the run")
    }
}
