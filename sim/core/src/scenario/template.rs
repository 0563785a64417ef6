//! Values that a seed chooses. A list stands for one of its items, and a range such as `"1s..4s"`
//! or `"1..3"` for a value within it.
//!
//! The chosen values go through the same parser as hand-written ones, so they always have the same
//! meaning.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pg_replica_protocol::ids::{NodeId, millis};
use serde::Deserialize;
use toml::{Table, Value};

use crate::streams::Stream;

use super::check::{CLIENTS_MAX, check_event};
use super::format::values::{Span, split_range};
use super::format::{Wrong, from_table, write_duration};
use super::plan::{Bounds, Plan, PlanEvent};

/// An event whose parameters may be lists or ranges.
#[derive(Clone, Debug, Deserialize)]
#[serde(transparent)]
pub(super) struct EventTemplate(pub(super) BTreeMap<String, Value>);

impl EventTemplate {
    /// Chooses the parameters for this plan. `at` applies if the template has no time of its own.
    pub(super) fn draw(&self, at: Duration, plan: &Plan, draw: &Stream) -> PlanEvent {
        let members = members_of(plan);
        let mut event = Table::from_iter([("at".into(), write_duration(at).into())]);
        for (key, value) in &self.0 {
            let mut value = draw_value(value, draw);
            if value.as_str() == Some("one") {
                // The plan names the member, so that a crash loop keeps hitting the same one.
                value = format!("node:{}", draw.pick(&members).0).into();
            } else if key == "ppm" && value.as_integer() == Some(0) {
                // A range such as -5..5 contains 0, which would be no fault.
                value = 1.into();
            }
            event.insert(key.clone(), value);
        }
        read_event(event, &members).expect("every value was checked when the file was read")
    }

    /// Reads every possible value once, so that an error is reported when the file is read and not
    /// in the middle of a sweep. Returns the events that were read.
    pub(super) fn check(&self, plan: &Plan) -> Result<Vec<PlanEvent>, Wrong> {
        let members = members_of(plan);
        let options: Vec<(&String, Vec<Value>)> =
            self.0.iter().map(|(key, value)| (key, alternatives(value))).collect();
        let turns = options.iter().map(|(_, values)| values.len()).max().unwrap_or(1);
        let read = |turn: usize| {
            let mut tried = Table::from_iter([("at".into(), "0s".into())]);
            for (key, values) in &options {
                tried.insert((*key).clone(), values[turn % values.len()].clone());
            }
            let mut event = read_event(tried, &members)?;
            if !event.fault.happens_once() {
                // The generator adds the length later.
                event.lasts.get_or_insert(plan.duration);
            }
            check_event(&event, &members.iter().copied().collect(), CLIENTS_MAX)?;
            Ok(event)
        };
        (0..turns).map(read).collect()
    }
}

/// The first members, and those that the plan adds.
fn members_of(plan: &Plan) -> Vec<NodeId> {
    let joining = plan.joining().map(|(node, _)| node);
    Vec::from_iter(plan.cluster.members().chain(joining).collect::<BTreeSet<_>>())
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

pub(super) fn draw_value(value: &Value, draw: &Stream) -> Value {
    let chosen = draw.pick(choices(value));
    if let Some(Span(low, high)) = duration_range(chosen) {
        let ms = draw_number(Bounds { least: millis(low), most: millis(high) }, draw);
        write_duration(Duration::from_millis(ms)).into()
    } else if let Some((low, high)) = whole_range(chosen) {
        low.saturating_add_unsigned(draw.below(high.abs_diff(low) + 1)).into()
    } else {
        chosen.clone()
    }
}

pub(super) fn draw_number(bounds: Bounds, draw: &Stream) -> u64 {
    bounds.least + draw.below(bounds.most - bounds.least + 1)
}

/// The possible values of a parameter. Of a range, only the two ends.
pub(super) fn alternatives(value: &Value) -> Vec<Value> {
    let ends = |value: &Value| {
        if let Some(Span(low, high)) = duration_range(value) {
            vec![write_duration(low).into(), write_duration(high).into()]
        } else if let Some((low, high)) = whole_range(value) {
            vec![low.into(), high.into()]
        } else {
            vec![value.clone()]
        }
    };
    choices(value).iter().flat_map(ends).collect()
}

pub(super) fn choices(value: &Value) -> &[Value] {
    let list = value.as_array().filter(|list| !list.is_empty());
    list.map_or(std::slice::from_ref(value), Vec::as_slice)
}

fn duration_range(value: &Value) -> Option<Span> {
    value.as_str()?.parse().ok()
}

fn whole_range(value: &Value) -> Option<(i64, i64)> {
    let (low, high) = split_range(value.as_str()?)?;
    let range = (low.parse().ok()?, high.parse().ok()?);
    (range.0 <= range.1).then_some(range)
}
