//! Sets up a run. Each run gets a seed, a dedicated thread and a world that supports its plan.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;
use std::{fmt, thread};

use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

use crate::record::plan_time::PlanTime;
use crate::report::{RunOptions, RunReport, Runner, Violation, WorldKind, panic_message};
use crate::scenario::{ClusterRequest, Fault, LinkFlaw, Links, Plan, PlanEvent, Process};
use crate::sockets::MEMBERS_MAX;

/// Stack size of a run's thread. The futures of a run are deeply nested.
const STACK_BYTES: usize = 16 << 20;

/// Prefix of the thread names of runs.
const NAME: &str = "seed-";

/// Runs a plan in a thread of its own. A panic is reported as a violation.
pub fn run_in_thread(runner: Runner, plan: &Plan, options: &RunOptions) -> RunReport {
    let (own_plan, own_options) = (plan.clone(), *options);
    let thread = thread::Builder::new()
        .name(format!("{NAME}{}", plan.seed))
        .stack_size(STACK_BYTES)
        .spawn(move || {
            let report = catch_unwind(AssertUnwindSafe(|| runner(&own_plan, &own_options)));
            report.map(|report| RunReport { cpu_time: cpu_time_of_thread(), ..report })
        })
        .expect("the operating system grants a thread");
    match thread.join().expect("a run's panic is caught within its thread") {
        Ok(report) => report,
        Err(panic) => {
            let at = PlanTime::default();
            let what = panic_message(&*panic);
            let violation = Violation { invariant: "panic".into(), at, what };
            RunReport {
                seed: plan.seed,
                plan_hash: plan.hash(),
                violations: vec![violation],
                ..RunReport::default()
            }
        }
    }
}

fn cpu_time_of_thread() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

/// Whether the current thread executes a run.
#[must_use]
pub fn is_run_thread() -> bool {
    thread::current().name().is_some_and(|name| name.starts_with(NAME))
}

/// A range of seeds, including both ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Seeds {
    /// The lowest seed.
    pub first: u64,
    /// The highest seed.
    pub last: u64,
}

impl Seeds {
    /// The seeds, from the lowest to the highest.
    pub fn iter(self) -> impl DoubleEndedIterator<Item = u64> {
        self.first..=self.last
    }

    /// The same seeds in ranges of this size.
    pub fn blocks(self, size: u64) -> impl Iterator<Item = Seeds> {
        let firsts = (0..=(self.last - self.first) / size).map(move |block| block * size);
        firsts.map(move |offset| {
            let first = self.first + offset;
            Seeds { first, last: self.last.min(first.saturating_add(size - 1)) }
        })
    }

    /// How many seeds there are.
    #[must_use]
    pub fn count(self) -> u64 {
        self.last - self.first + 1
    }
}

impl fmt::Display for Seeds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}..{}", self.first, self.last)
    }
}

/// Parses `1..500`, which includes both ends, or a single seed.
pub fn parse_seeds(text: &str) -> Result<Seeds, String> {
    let (first, last) = text.split_once("..").unwrap_or((text, text));
    let number = |part: &str| {
        part.trim().parse::<u64>().map_err(|_| format!("invalid seed {part:?}; write 1..500 or 7"))
    };
    let seeds = Seeds { first: number(first)?, last: number(last.trim_start_matches('='))? };
    if seeds.first > seeds.last || seeds.last - seeds.first == u64::MAX {
        return Err(format!("the range {text} contains no seeds; write 1..500 or 7"));
    }
    Ok(seeds)
}

/// Why this world cannot run the plan. `None`: it can.
#[must_use]
pub fn unsupported_reason(plan: &Plan, world: WorldKind) -> Option<String> {
    match world {
        WorldKind::Messages => {
            if plan.core.is_some() {
                return Some("a plan with a `[core]` needs --world sockets".into());
            }
            let knows = |event: &&PlanEvent| {
                !matches!(event.fault, Fault::Sockets { .. } | Fault::HalfOpen { .. })
                    && !matches!(&event.fault, Fault::Request { request, .. } if request.restarts())
            };
            let unknown = plan.events.iter().find(|event| !knows(event));
            let why = |event: &PlanEvent| format!("`{}` needs --world sockets", event.fault);
            plan.sockets_only.clone().or_else(|| unknown.map(why))
        }
        WorldKind::Sockets => {
            let over_http =
                plan.events.iter().find_map(|event| unsupported_over_http(&event.fault));
            plan.messages_only.clone().or(over_http)
        }
        WorldKind::Turmoil if plan.core.is_some() => {
            Some("turmoil does not have the faults that a `[core]` is tested with".into())
        }
        WorldKind::Turmoil => unsupported_reason(plan, WorldKind::Sockets).or_else(|| {
            plan.events
                .iter()
                .find_map(|event| unsupported_by_turmoil(&event.fault))
                .map(Into::into)
        }),
    }
}

/// The fastest world that can run the plan.
#[must_use]
pub fn world_of(plan: &Plan) -> WorldKind {
    match unsupported_reason(plan, WorldKind::Messages) {
        None => WorldKind::Messages,
        Some(_) => WorldKind::Sockets,
    }
}

/// Why a fault or a request is impossible in the sockets world. `None`: it is possible.
fn unsupported_over_http(fault: &Fault) -> Option<String> {
    if let Fault::Request { request: ClusterRequest::Failover { to: None, .. }, .. } = fault {
        return Some("the HTTP interface needs a target for a failover".into());
    }
    if fault.joining().is_some_and(|(node, _)| node.0 > MEMBERS_MAX) {
        return Some(format!("--world sockets supports member numbers up to {MEMBERS_MAX} only"));
    }
    None
}

/// Why a fault is impossible in the turmoil world. `None`: it is possible.
fn unsupported_by_turmoil(fault: &Fault) -> Option<&'static str> {
    match fault {
        Fault::Freeze { process: Process::Postgres | Process::Guard, .. } => None,
        Fault::Freeze { .. } => Some("turmoil cannot pause a host"),
        Fault::ClockRate { .. } => Some("all hosts of turmoil have one clock"),
        Fault::Link { flaw: LinkFlaw::Loss { .. }, .. } => {
            Some("turmoil does not repeat lost segments, so every connection would hang")
        }
        Fault::Link { flaw: LinkFlaw::Bandwidth { .. }, .. } => {
            Some("turmoil's links have no bandwidth")
        }
        Fault::Link { links: Links::OneWay { .. }, .. } => {
            Some("turmoil delays both directions of a link")
        }
        Fault::HostCopy { .. } => Some("turmoil has to know all hosts before the run"),
        Fault::Sockets { .. }
        | Fault::Firewall { .. }
        | Fault::HalfOpen { .. }
        | Fault::LogStall { .. } => Some("turmoil's connections do not have this fault"),
        Fault::Partition { .. }
        | Fault::Link { .. }
        | Fault::Crash { .. }
        | Fault::CrashLoop { .. }
        | Fault::PowerLoss { .. }
        | Fault::Older { .. }
        | Fault::ReplaceHost { .. }
        | Fault::ClockJump { .. }
        | Fault::Install { .. }
        | Fault::Disk { .. }
        | Fault::Postgres { .. }
        | Fault::Request { .. } => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_of_seeds_includes_both_ends() {
        assert_eq!(parse_seeds("1..5000").map(Seeds::count), Ok(5_000));
        assert_eq!(parse_seeds("7").map(Seeds::count), Ok(1));
        assert!(parse_seeds("5..1").is_err() && parse_seeds("a..b").is_err());
    }

    #[test]
    fn blocks_contain_every_seed_once() {
        let ends = |first, last| -> Vec<(u64, u64)> {
            let blocks = Seeds { first, last }.blocks(100);
            blocks.map(|block| (block.first, block.last)).collect()
        };
        assert_eq!(ends(1, 250), [(1, 100), (101, 200), (201, 250)]);
        assert_eq!(ends(7, 106), [(7, 106)]);
        assert_eq!(ends(u64::MAX - 1, u64::MAX), [(u64::MAX - 1, u64::MAX)]);
    }

    #[test]
    fn a_plan_runs_in_the_fastest_world_that_supports_it() {
        let world = |head: &str, event: &str| {
            let text = format!("claim = \"c\"\nduration = \"9s\"\n{head}\n{event}");
            let plan = crate::scenario::read("test.toml", &text).expect("a scenario").plan(0);
            world_of(&plan)
        };
        let forgotten = "[[event]]\nat = \"1s\"\nfault = \"half-open\"\ntarget = \"primary\"\n";
        assert_eq!(world("", ""), WorldKind::Messages);
        assert_eq!(world("sockets_only = \"why\"", ""), WorldKind::Sockets);
        assert_eq!(world("", forgotten), WorldKind::Sockets);
    }
}
