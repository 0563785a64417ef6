//! Generates random plans from a profile's budgets. A budget specifies which faults may occur,
//! along with their probability, frequency and duration.
//!
//! A fault in a profile takes the same parameters as an event, except that each may be a list or
//! range to choose from. Generated and hand-written events go through the same parser, so they
//! always have the same meaning.

use std::collections::BTreeMap;
use std::time::Duration;

use pg_replica_protocol::control::{Mode, Timing};
use pg_replica_protocol::ids::{NodeId, millis};
use serde::Deserialize;
use toml::{Table, Value};

use crate::streams::{Concern, Stream, Streams};

use super::check::{check_event, check_head, check_size, check_target, must_be, require};
use super::format::values::{Span, split_range};
use super::format::{Wrong, from_table, write_duration};
use super::guarantee::{has_older_disk, outside_guarantee, survives_older_disk};
use super::plan::{Bounds, Plan, PlanEvent};

/// The share of the runs with `allow_single_copy` that have two data members and a witness.
const PAIR_CHANCE: f64 = 0.8;

#[derive(Clone, Debug)]
pub struct Profile {
    /// Everything that is the same in all runs. It has no events.
    pub base: Plan,
    swarm: Swarm,
}

/// The table `[swarm]`. A list that the file leaves out gets the value of `[cluster]`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Swarm {
    nodes: Vec<u64>,
    witnesses: Vec<u64>,
    modes: Vec<Mode>,
    failover_timeout: Vec<Duration>,
    max_lag: Vec<u64>,
    limit_divisor: Vec<u16>,
    /// The chance that a run uses `quorum-sync` with `allow_single_copy`. Most such runs have two
    /// data members and a witness.
    single_copy: f64,
    /// When faults begin. `None`: at any time.
    start: Option<Span>,
    #[serde(rename = "fault")]
    budgets: Vec<Budget>,
}

/// The budget of one kind of fault.
#[derive(Clone, Debug, Deserialize)]
struct Budget {
    /// That a run has this kind of fault at all. `None`: every run has it.
    probability: Option<f64>,
    /// `None`: once.
    count: Option<Bounds>,
    /// A plan depends on the order in which they are drawn.
    #[serde(flatten)]
    parameters: BTreeMap<String, Value>,
}

impl Profile {
    /// The profile of a file. `base` is the file without its `[swarm]`.
    pub(super) fn new(mut base: Plan, mut swarm: Swarm) -> Result<Self, Wrong> {
        fn default_to<T>(choices: &mut Vec<T>, default: T) {
            if choices.is_empty() {
                choices.push(default);
            }
        }
        check_head(&base)?;
        let cluster = &mut base.cluster;
        default_to(&mut swarm.nodes, cluster.nodes);
        default_to(&mut swarm.witnesses, cluster.witnesses);
        default_to(&mut swarm.modes, cluster.mode);
        default_to(&mut swarm.failover_timeout, cluster.timing.failover_timeout());
        default_to(&mut swarm.max_lag, cluster.max_lag_bytes);
        // A fault may name only members that every run has.
        cluster.nodes = swarm.nodes.iter().copied().min().unwrap_or(cluster.nodes);
        cluster.witnesses = 0;
        let profile = Self { base, swarm };
        profile.check().map_err(|wrong| wrong.within("swarm"))?;
        Ok(profile)
    }

    /// Generates the plan for this seed. The same seed always gives the same plan.
    #[must_use]
    pub fn plan(&self, seed: u64) -> Plan {
        let draw = Streams::new(seed).stream(Concern::Plan);
        let mut plan = self.base.clone();
        plan.seed = seed;
        plan.is_generated = true;
        plan.cluster.nodes = *draw.pick(&self.swarm.nodes);
        plan.cluster.witnesses = *draw.pick(&self.swarm.witnesses);
        plan.cluster.mode = *draw.pick(&self.swarm.modes);
        plan.cluster.timing.failover_timeout_ms = millis(*draw.pick(&self.swarm.failover_timeout));
        plan.cluster.max_lag_bytes = *draw.pick(&self.swarm.max_lag);
        let layout = Streams::new(seed).stream(Concern::Layout);
        if layout.chance(self.swarm.single_copy) {
            plan.cluster.mode = Mode::QuorumSync;
            plan.cluster.allow_single_copy = true;
            if layout.chance(PAIR_CHANCE) {
                plan.cluster.nodes = 2;
                plan.cluster.witnesses = 1;
            }
        }
        let mut members: Vec<NodeId> = plan.cluster.members().collect();
        for budget in &self.swarm.budgets {
            // Each run contains only some kinds of faults. A fault that happens in every run could
            // hide what happens without it.
            if !draw.chance(budget.probability.unwrap_or(1.0)) {
                continue;
            }
            for _ in 0..number(&draw, budget.count.unwrap_or(Bounds { least: 1, most: 1 })) {
                let event = self.draw(budget, &draw, &members);
                let added = event.fault.joining().map(|(node, _)| node);
                members.extend(added.filter(|node| !members.contains(node)));
                add_if_guaranteed(&mut plan, event);
            }
        }
        if !self.swarm.limit_divisor.is_empty() {
            plan.cluster.limit_divisor = Some(*draw.pick(&self.swarm.limit_divisor));
        }
        self.finish(&mut plan);
        plan
    }

    /// Sorts the events of a generated plan, and sets everything that depends on them.
    pub(super) fn finish(&self, plan: &mut Plan) {
        plan.events.sort_by_key(|event| event.at);
        plan.cluster.timing.election_wait_ms = if has_older_disk(plan) {
            // The promise holds if the other members come back in time. All do when the faults end.
            millis(plan.duration * 2)
        } else {
            self.base.cluster.timing.election_wait_ms
        };
        plan.expect = self.base.expect.clone();
    }

    fn draw(&self, budget: &Budget, draw: &Stream, members: &[NodeId]) -> PlanEvent {
        let parameters = budget.parameters.iter();
        let mut drawn: BTreeMap<String, Value> =
            parameters.map(|(key, value)| (key.clone(), draw_value(value, draw))).collect();
        let end = self.base.duration.saturating_sub(Duration::from_millis(100));
        let start = self.swarm.start.unwrap_or(Span(Duration::ZERO, end));
        drawn.entry("at".into()).or_insert_with(|| draw_duration(start, draw));
        for (key, value) in &mut drawn {
            if value.as_str() == Some("one") {
                // The plan names the member.
                *value = format!("node:{}", draw.pick(members).0).into();
            } else if key == "ppm" && value.as_integer() == Some(0) {
                // A range such as -5..5 contains 0, which would be no fault.
                *value = 1.into();
            }
        }
        let event = read_event(drawn.into_iter().collect(), members)
            .expect("every possible value was checked when the profile was read");
        let left = self.base.duration.saturating_sub(event.at);
        PlanEvent { lasts: event.lasts.map(|lasts| lasts.min(left)), ..event }
    }

    fn check(&self) -> Result<(), Wrong> {
        let Self { base, swarm } = self;
        for (nodes, witnesses) in itertools::iproduct!(&swarm.nodes, &swarm.witnesses) {
            check_size(nodes.saturating_sub(base.cluster.no_vote.len() as u64), *witnesses)?;
        }
        for timeout in &swarm.failover_timeout {
            let timing =
                Timing { failover_timeout_ms: millis(*timeout), ..base.cluster.timing.clone() };
            timing.check().map_err(|wrong| Wrong::at("failover_timeout", wrong.why))?;
        }
        must_be((0.0..=1.0).contains(&swarm.single_copy), "single_copy", "between 0.0 and 1.0")?;
        let is_within = swarm.start.is_none_or(|Span(_, end)| end < base.duration);
        must_be(is_within, "start", "a range within the run")?;
        for (index, budget) in swarm.budgets.iter().enumerate() {
            self.check_budget(budget).map_err(|wrong| wrong.within(&format!("fault.{index}")))?;
        }
        Ok(())
    }

    /// Reads every possible value of the parameters once, so that an error is reported when the
    /// profile is read and not in the middle of a sweep.
    fn check_budget(&self, budget: &Budget) -> Result<(), Wrong> {
        let is_probability = budget.probability.is_none_or(|it| (0.0..=1.0).contains(&it));
        must_be(is_probability, "probability", "between 0.0 and 1.0")?;
        must_be(budget.count.is_none_or(|it| (1..=50).contains(&it.most)), "count", "1 to 50")?;
        let members: Vec<NodeId> = self.base.cluster.members().collect();
        let options: Vec<(&String, Vec<Value>)> =
            budget.parameters.iter().map(|(key, value)| (key, alternatives(value))).collect();
        for turn in 0..options.iter().map(|(_, values)| values.len()).max().unwrap_or(1) {
            let mut tried = Table::from_iter([("at".into(), "1s".into())]);
            for (key, values) in &options {
                tried.insert((*key).clone(), values[turn % values.len()].clone());
            }
            let event = read_event(tried, &members)?;
            check_event(&event, &members.iter().copied().collect(), self.base.workload.clients())?;
            require(event.at < self.base.duration, "at", "`at` may be after the end of the run")?;
        }
        Ok(())
    }
}

/// Adds the event to the plan, unless the guarantee would no longer cover the plan: a violation
/// would then mean nothing. Scenarios test what the guarantee excludes.
pub(super) fn add_if_guaranteed(plan: &mut Plan, event: PlanEvent) {
    if check_target(&event, plan).is_err() {
        return;
    }
    plan.events.push(event);
    if outside_guarantee(plan).is_some() || !survives_older_disk(plan) {
        plan.events.pop();
    }
}

/// Reads an event whose parameters are chosen. A host that it adds gets the next free number.
fn read_event(mut event: Table, members: &[NodeId]) -> Result<PlanEvent, Wrong> {
    let is = |key: &str, name: &str| event.get(key).and_then(Value::as_str) == Some(name);
    if is("request", "add") || is("fault", "replace-host") {
        let next = members.iter().max().map_or(1, |last| last.0 + 1);
        event.entry("node").or_insert(i64::try_from(next).unwrap_or(i64::MAX).into());
    }
    from_table(event)
}

fn draw_value(value: &Value, draw: &Stream) -> Value {
    let chosen = choices(value).map_or(value, |choices| draw.pick(choices));
    if let Some(span) = duration_range(chosen) {
        draw_duration(span, draw)
    } else if let Some((low, high)) = whole_range(chosen) {
        low.saturating_add_unsigned(draw.below(high.abs_diff(low) + 1)).into()
    } else {
        chosen.clone()
    }
}

/// The possible values of a parameter. Of a range, only the two ends.
fn alternatives(value: &Value) -> Vec<Value> {
    let ends = |value: &Value| {
        if let Some(Span(low, high)) = duration_range(value) {
            vec![write_duration(low).into(), write_duration(high).into()]
        } else if let Some((low, high)) = whole_range(value) {
            vec![low.into(), high.into()]
        } else {
            vec![value.clone()]
        }
    };
    choices(value).unwrap_or(std::slice::from_ref(value)).iter().flat_map(ends).collect()
}

fn choices(value: &Value) -> Option<&[Value]> {
    value.as_array().map(Vec::as_slice).filter(|choices| !choices.is_empty())
}

fn duration_range(value: &Value) -> Option<Span> {
    value.as_str()?.parse().ok()
}

fn whole_range(value: &Value) -> Option<(i64, i64)> {
    let (low, high) = split_range(value.as_str()?)?;
    let range = (low.parse().ok()?, high.parse().ok()?);
    (range.0 <= range.1).then_some(range)
}

fn draw_duration(Span(low, high): Span, draw: &Stream) -> Value {
    let ms = number(draw, Bounds { least: millis(low), most: millis(high) });
    write_duration(Duration::from_millis(ms)).into()
}

fn number(draw: &Stream, bounds: Bounds) -> u64 {
    bounds.least + draw.below(bounds.most - bounds.least + 1)
}
