//! The generator of random plans. `chaos/profiles/everything.toml` lists what it can draw.
//!
//! 1. A run gets a layout, its settings, and the longest [`Length`] that its faults may have.
//! 2. A few kinds of faults are enabled. A kind that occurred in every run could hide what happens
//!    without it (swarm testing).
//! 3. Each fault gets a kind, a time and a length. Most faults closely follow an earlier one,
//!    because a protocol is most vulnerable while it is reacting.

use std::time::Duration;

use itertools::Itertools;
use pg_replica_protocol::ids::millis;
use serde::Deserialize;
use toml::{Table, Value};

use crate::streams::Stream;

use super::check::{must_be, require};
use super::fault::Fault;
use super::format::Wrong;
use super::guarantee::add_if_guaranteed;
use super::plan::{Bounds, Core, Plan, PlanEvent};
use super::profile::{check_choices, draw_head, overlay};
use super::target::Target;
use super::template::{EventTemplate, choices, draw_number};

/// The shortest fault, and the shortest time between two faults that are not simultaneous.
const INSTANT: Duration = Duration::from_millis(10);
/// The members need about this long for an election and a promotion.
const REACTION_TIME: Duration = Duration::from_millis(600);
/// How long before a fault its `after` fault begins.
const LEAD_TIME: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(4));
/// I13 tolerates retransmissions, so its clients must not give up a commit during one.
const LASTING_CLIENT_TIMEOUT: Duration = Duration::from_secs(2);

/// The share of the faults whose time depends on an earlier fault.
const FOLLOWING_SHARE: f64 = 0.7;
/// The share of the faults that are aimed at a member outside the core, once it has been chosen.
const OUTSIDER_SHARE: f64 = 0.8;

/// The table `[swarm]`.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct Swarm {
    /// The choices for the longest length in a run. Shorter faults occur as well.
    longest: Vec<Length>,
    /// The choices for the number of kinds that a run enables.
    kinds: Vec<Bounds>,
    /// The choices for the number of faults in a run.
    faults: Vec<Bounds>,
    /// The names of the faults and requests that may occur. `None`: all.
    only: Option<Vec<String>>,
    /// The names of the layouts that may occur. `None`: all.
    layouts: Option<Vec<String>>,
    layout: Vec<Layout>,
    kind: Vec<Kind>,
}

/// How long a fault lasts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Length {
    /// It ends within the failover timeout, so the cluster has to ride it out (I15).
    Brief,
    /// It ends within the run, and the cluster has to recover afterward (I9).
    Temporary,
    /// It stays, unless it affects the core, which has to make progress regardless (I13).
    Lasting,
}

#[derive(Clone, Debug, Deserialize)]
struct Layout {
    name: String,
    weight: u32,
    /// The kinds of faults that are possible only in this layout.
    #[serde(default)]
    kind: Vec<Kind>,
    /// Keys of `[cluster]`.
    #[serde(flatten)]
    cluster: Table,
}

#[derive(Clone, Debug, Deserialize)]
struct Kind {
    /// How likely a run is to enable this kind, relative to the others.
    weight: u32,
    /// A fault that begins a little earlier, and is still in effect when this one begins.
    after: Option<EventTemplate>,
    #[serde(flatten)]
    template: EventTemplate,
}

impl Swarm {
    pub(super) fn plan(&self, head: &Table, draw: &Stream) -> Plan {
        let layouts: Vec<&Layout> = self.layout.iter().collect();
        let layout = layouts[pick_weighted(&layouts, |it| it.weight, draw)];
        let mut plan = draw_head(&layout.applied_to(head), draw);
        let longest = *draw.pick(&self.longest);
        if longest == Length::Lasting {
            let at = whole_ms(draw.between(plan.duration / 10, plan.duration * 2 / 5));
            plan.core = Some(Core { at, without: Target::Minority });
            // A cluster is bootstrapped only once all its members have met.
            plan.cluster.before_bootstrap = false;
            // This setting gives up progress without the members that are away.
            plan.cluster.wait_for_all = false;
            plan.workload.timeout = plan.workload.timeout.max(LASTING_CLIENT_TIMEOUT);
        }
        let enabled = self.enable(layout, &plan, draw);
        let wanted = draw_number(*draw.pick(&self.faults), draw);
        // Each enabled kind gets its turn. A fault that the guarantee does not cover is left out.
        for kind in enabled.iter().cycle().take(wanted as usize) {
            let at = draw_time(&plan, draw);
            kind.add_to(&mut plan, at, longest, draw);
        }
        plan
    }

    fn enable<'a>(&'a self, layout: &'a Layout, plan: &Plan, draw: &Stream) -> Vec<&'a Kind> {
        let mut left: Vec<&Kind> = self.kind.iter().chain(&layout.kind).collect();
        // I13 is about what the cluster does without an operator.
        left.retain(|kind| plan.core.is_none() || !kind.is_request());
        let count = left.len().min(draw_number(*draw.pick(&self.kinds), draw) as usize);
        (0..count).map(|_| left.remove(pick_weighted(&left, |it| it.weight, draw))).collect()
    }

    /// Checks all choices, and applies the restrictions.
    pub(super) fn checked(mut self, head: &Table) -> Result<Self, Wrong> {
        must_be(!self.longest.is_empty(), "longest", "a list that is not empty")?;
        for (key, numbers) in [("kinds", &self.kinds), ("faults", &self.faults)] {
            let is_valid = !numbers.is_empty() && numbers.iter().all(|it| it.most <= 100);
            must_be(is_valid, key, "a list of numbers or ranges, up to 100")?;
        }
        self.kind = checked_kinds(&self.kind, &check_choices(head)?)?;
        for (index, layout) in self.layout.iter_mut().enumerate() {
            layout.check(head).map_err(|wrong| wrong.within(&format!("layout.{index}")))?;
        }
        if let Some(only) = &self.only {
            let kinds = self.kind.iter().chain(self.layout.iter().flat_map(|it| &it.kind));
            check_names(only, kinds.map(Kind::name), "only")?;
            let lists = self.layout.iter_mut().map(|it| &mut it.kind).chain([&mut self.kind]);
            lists.for_each(|kinds| kinds.retain(|kind| only.iter().any(|it| it == kind.name())));
        }
        if let Some(layouts) = &self.layouts {
            check_names(layouts, self.layout.iter().map(|it| it.name.as_str()), "layouts")?;
            self.layout.retain(|layout| layouts.contains(&layout.name));
        }
        require(!self.layout.is_empty(), "layouts", "at least one layout is needed")?;
        require(
            !self.kind.is_empty(),
            "only",
            "at least one kind must be possible in all layouts",
        )?;
        Ok(self)
    }
}

impl Layout {
    fn applied_to(&self, head: &Table) -> Table {
        let mut head = head.clone();
        overlay(&mut head, Table::from_iter([("cluster".into(), self.cluster.clone().into())]));
        head
    }

    fn check(&mut self, head: &Table) -> Result<(), Wrong> {
        must_be(self.weight > 0, "weight", "at least 1")?;
        self.kind = checked_kinds(&self.kind, &check_choices(&self.applied_to(head))?)?;
        Ok(())
    }
}

/// Checks the kinds, and splits those that list several names into one for each.
fn checked_kinds(kinds: &[Kind], example: &Plan) -> Result<Vec<Kind>, Wrong> {
    for (index, kind) in kinds.iter().enumerate() {
        kind.check(example).map_err(|wrong| wrong.within(&format!("kind.{index}")))?;
    }
    Ok(kinds.iter().flat_map(Kind::split).collect())
}

fn check_names<'a>(
    wanted: &[String],
    known: impl Iterator<Item = &'a str>,
    key: &str,
) -> Result<(), Wrong> {
    let known: Vec<&str> = known.sorted().dedup().collect();
    let Some(index) = wanted.iter().position(|name| !known.contains(&name.as_str())) else {
        return Ok(());
    };
    let why = format!("unknown name {:?}; expected one of {}", wanted[index], known.join(", "));
    Err(Wrong::at(&format!("{key}.{index}"), why))
}

impl Kind {
    fn is_request(&self) -> bool {
        self.template.0.contains_key("request")
    }

    fn key_of_name(&self) -> &'static str {
        if self.is_request() { "request" } else { "fault" }
    }

    fn name(&self) -> &str {
        self.template.0.get(self.key_of_name()).and_then(Value::as_str).unwrap_or_default()
    }

    fn split(&self) -> impl Iterator<Item = Self> {
        let key = self.key_of_name();
        choices(&self.template.0[key]).iter().map(move |name| {
            let mut kind = self.clone();
            kind.template.0.insert(key.into(), name.clone());
            kind
        })
    }

    fn check(&self, example: &Plan) -> Result<(), Wrong> {
        must_be(self.weight > 0, "weight", "at least 1")?;
        for key in ["at", "for"] {
            let why = format!("the generator chooses `{key}`; remove it");
            require(!self.template.0.contains_key(key), key, &why)?;
        }
        if let Some(after) = &self.after {
            after.check(example).map_err(|wrong| wrong.within("after"))?;
        }
        self.template.check(example).map(drop)
    }

    fn add_to(&self, plan: &mut Plan, at: Duration, longest: Length, draw: &Stream) {
        if let Some(after) = &self.after {
            let lead = whole_ms(draw.between(LEAD_TIME.0, LEAD_TIME.1)).min(at);
            let mut event = draw_event(after, plan, at - lead, longest, draw);
            event.lasts = event.lasts.map(|lasts| lasts + lead);
            add_if_guaranteed(plan, event);
        }
        let event = draw_event(&self.template, plan, at, longest, draw);
        add_if_guaranteed(plan, event);
    }
}

fn draw_event(
    template: &EventTemplate,
    plan: &Plan,
    at: Duration,
    longest: Length,
    draw: &Stream,
) -> PlanEvent {
    let has_core = plan.core.is_some_and(|core| at >= core.at);
    let mut template = template.clone();
    if has_core && draw.chance(OUTSIDER_SHARE) {
        let keys = ["target", "from", "to"].into_iter().filter(|it| template.0.contains_key(*it));
        if let keys @ [_, ..] = &keys.collect::<Vec<_>>()[..] {
            template.0.insert((*draw.pick(keys)).into(), Target::Outsider.to_string().into());
        }
    }
    let event = template.draw(at, plan, draw);
    let stays = has_core && !matches!(event.fault, Fault::CrashLoop { .. });
    if stays || event.fault.is_momentary() {
        return event;
    }
    let timeout = plan.cluster.timing.failover_timeout();
    let lasts = if longest == Length::Brief || draw.chance(0.3) {
        // The length that is just tolerated is the most interesting one.
        log_uniform(INSTANT, timeout * 2, draw).min(timeout)
    } else {
        draw.between(timeout, plan.duration.max(timeout))
    };
    PlanEvent { lasts: Some(whole_ms(lasts)), ..event }
}

/// Any time in the run, or one that closely follows the beginning or the end of an earlier fault.
fn draw_time(plan: &Plan, draw: &Stream) -> Duration {
    let last = plan.duration.saturating_sub(REACTION_TIME);
    let any = whole_ms(draw.between(Duration::ZERO, last * 2 / 3));
    if plan.events.is_empty() || !draw.chance(FOLLOWING_SHARE) {
        return any;
    }
    let earlier = draw.pick(&plan.events);
    let end = earlier.lasts.filter(|_| draw.chance(0.25)).unwrap_or_default();
    let timing = &plan.cluster.timing;
    let delay = match draw.below(6) {
        0 => Duration::ZERO,
        // The members notice some failures at once, and others only after a timeout.
        1 | 2 => draw.between(Duration::ZERO, REACTION_TIME),
        3 => timing.failover_timeout() + draw.between(Duration::ZERO, REACTION_TIME * 2),
        _ => log_uniform(INSTANT, plan.duration / 2, draw),
    };
    Some(whole_ms(earlier.at + end + delay)).filter(|at| *at <= last).unwrap_or(any)
}

/// Draws a duration such that each factor of two is equally likely. It uses only integers, whose
/// results are the same on every computer.
fn log_uniform(least: Duration, most: Duration, draw: &Stream) -> Duration {
    let doublings = (millis(most) / millis(least)).max(1).ilog2();
    let upper = most / (1 << draw.below(u64::from(doublings.max(1))));
    whole_ms(draw.between(upper / 2, upper)).max(least)
}

/// The index of one of the items.
fn pick_weighted<T>(items: &[T], weight: impl Fn(&T) -> u32, draw: &Stream) -> usize {
    let mut sum = 0;
    let ends = items.iter().map(|item| {
        sum += u64::from(weight(item));
        sum
    });
    let ends: Vec<u64> = ends.collect();
    let drawn = draw.below(sum);
    ends.partition_point(|end| *end <= drawn)
}

/// A file has no finer unit.
fn whole_ms(span: Duration) -> Duration {
    Duration::from_millis(millis(span))
}
