//! `envelope`: measures the limits of the single-writer guarantee.
//!
//! In each mode, the command repeatedly partitions the same cluster with increasing clock drift and
//! freeze duration. It reports when two writers first overlap and for how long. Each table cell
//! represents one combination of drift and freeze. It shows the worst of several runs, which start
//! the freeze at different points in the lease period. The command fails if there is any overlap in
//! a cell that the guarantee covers. The other cells are informational.

mod figure;
mod table;

use std::collections::BTreeMap;
use std::fs;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use itertools::iproduct;
use pg_replica_protocol::control::Mode;
use pg_replica_protocol::ids::NodeId;

use crate::report::{RunOptions, RunReport, Runner};
use crate::scenario::{
    BadInput, Fault, Overlap, Plan, PlanEvent, Process, Target, outside_guarantee, read,
    write_duration,
};

use super::threads::run_parallel;
use super::{Outcome, failure, run_in_thread, tool_error};

/// The partition and the clients, the same in every run: half of the clients stay with the primary.
const BASE: &str = include_str!("base.toml");
/// The first primary. The partition and the freeze hit this member, even if it lost its role.
const FIRST: NodeId = NodeId(1);
/// How much slower the primary's clock runs than the others', in parts per million.
const DRIFTS_PPM: [u32; 9] = [0, 5_000, 10_000, 20_000, 50_000, 100_000, 200_000, 300_000, 500_000];
/// Length of the freeze, in quarters of a lease.
const FREEZES: [u32; 8] = [0, 1, 2, 3, 4, 6, 10, 20];
/// When the partition begins, and how much earlier or later a freeze may begin.
const AROUND_THE_CUT: (Duration, Duration) = (Duration::from_secs(6), Duration::from_millis(500));

#[derive(Args)]
pub(super) struct EnvelopeArgs {
    /// Write table.txt and figure.svg into this directory. Default: print the tables.
    #[arg(short)]
    out: Option<PathBuf>,
    /// Number of runs per pair of drift and freeze, each at another phase of the lease.
    #[arg(long, default_value_t = 12, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    phases: u32,
    /// Number of runs in parallel.
    #[arg(long, default_value_t = NonZeroUsize::MIN)]
    jobs: NonZeroUsize,
}

/// What stops an old primary from acknowledging writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fencing {
    QuorumSync,
    Async,
}

/// What is frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Frozen {
    Node,
    Host,
    HostWithClock,
}

/// One table: a mode and what is frozen.
type Case = (Fencing, Frozen);

/// A cell of a table: drift and freeze, as indices.
type Cell = (usize, usize);

/// The worst run of a cell.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Worst {
    /// How long two servers could acknowledge writes at the same time.
    overlap: Duration,
    /// Number of commits that were acknowledged too late.
    late: u64,
}

/// All measurements.
type Measured = BTreeMap<Case, BTreeMap<Cell, Worst>>;

impl Fencing {
    const ALL: [Self; 2] = [Self::QuorumSync, Self::Async];

    fn name(self) -> &'static str {
        match self {
            Self::QuorumSync => "quorum-sync",
            Self::Async => "async",
        }
    }
}

impl Frozen {
    const ALL: [Self; 3] = [Self::Node, Self::Host, Self::HostWithClock];

    fn name(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Host => "host",
            Self::HostWithClock => "host with its clock",
        }
    }

    fn fault(self) -> Fault {
        let process = if self == Self::Node { Process::Node } else { Process::Host };
        let with_clock = self == Self::HostWithClock;
        Fault::Freeze { process, target: Target::Node(FIRST), with_clock }
    }
}

impl Worst {
    /// Whether the cell is free of errors. A late acknowledgment is an error only in async mode:
    /// in quorum-sync mode the row is on the standbys and so in every later timeline.
    fn is_clean(self, mode: Fencing) -> bool {
        self.overlap.is_zero() && (self.late == 0 || mode == Fencing::QuorumSync)
    }

    fn with(self, report: &RunReport) -> Self {
        let overlap = self.overlap.max(report.overlap);
        Self { overlap, late: self.late.max(report.late) }
    }
}

pub(super) fn envelope(runner: Runner, args: &EnvelopeArgs) -> Result<Outcome, BadInput> {
    let base = base()?;
    let work = |(case, cell, phase): (Case, Cell, u32)| {
        let plan = plan(&base, case, cell, (phase, args.phases));
        let report = run_in_thread(runner, &plan, &RunOptions::default());
        (case, cell, plan, report)
    };
    let mut measured = Measured::new();
    let (mut broken, mut not_primary) = (0, 0);
    run_parallel(args.jobs.get(), runs(args.phases), work, |(case, cell, plan, report)| {
        let worst = measured.entry(case).or_default().entry(cell).or_default();
        *worst = worst.with(&report);
        not_primary += u32::from(hit_other_primary(&plan, &report));
        if !report.is_clean() {
            broken += 1;
            failure::report_failure(runner, &plan, &report, &RunOptions::default());
        }
        true
    });
    let lease = lease(&base);
    let tables = table::markdown(&measured, lease, args.phases);
    match &args.out {
        None => print!("{tables}"),
        Some(directory) => {
            write(directory, "table.txt", &tables)?;
            let promised =
                |case, cell| outside_guarantee(&plan(&base, case, cell, (0, 1))).is_none();
            write(directory, "figure.svg", &figure::svg(&measured, lease, promised))?;
        }
    }
    if not_primary > 0 {
        eprintln!("{not_primary} runs measured nothing: {FIRST} was no longer the primary");
    }
    Ok(if broken + not_primary == 0 { Outcome::Clean } else { Outcome::Violation })
}

/// Whether another member was primary when the partition or the freeze began.
fn hit_other_primary(plan: &Plan, report: &RunReport) -> bool {
    let clocks = |event: &&PlanEvent| !matches!(event.fault, Fault::ClockRate { .. });
    let struck = plan.events.iter().filter(clocks).map(|event| event.at).min();
    let until = struck.unwrap_or_default().into();
    let primary = report.primaries.iter().rfind(|(at, _)| *at <= until);
    primary.is_some_and(|(_, node)| *node != FIRST.0)
}

fn write(directory: &Path, name: &str, text: &str) -> Result<(), BadInput> {
    let file = directory.join(name);
    let written = fs::create_dir_all(directory).and_then(|()| fs::write(&file, text));
    written.map_err(|error| tool_error(format!("cannot write {}: {error}", file.display())))?;
    println!("{}", file.display());
    Ok(())
}

fn base() -> Result<Plan, BadInput> {
    Ok(read("envelope", BASE)?.plan(0))
}

fn lease(base: &Plan) -> Duration {
    Duration::from_millis(base.cluster.timing.lease_ms)
}

fn cases() -> impl Iterator<Item = Case> + Clone {
    Fencing::ALL.into_iter().flat_map(|mode| Frozen::ALL.map(|frozen| (mode, frozen)))
}

fn runs(phases: u32) -> impl Iterator<Item = (Case, Cell, u32)> + Send {
    let cells = iproduct!(0..DRIFTS_PPM.len(), 0..FREEZES.len());
    iproduct!(cases(), cells, 0..phases)
}

/// The plan of one run of a cell, at phase `phase` of `phases`.
fn plan(base: &Plan, (mode, frozen): Case, cell: Cell, (phase, phases): (u32, u32)) -> Plan {
    let mut plan = base.clone();
    plan.seed = u64::from(phase);
    plan.cluster.mode = if mode == Fencing::QuorumSync { Mode::QuorumSync } else { Mode::Async };
    plan.expect.overlap = Overlap::Reported;
    let drift = DRIFTS_PPM[cell.0];
    if drift > 0 {
        let fault = Fault::ClockRate { target: Target::Node(FIRST), ppm: -i64::from(drift) };
        plan.events.push(PlanEvent { at: Duration::from_secs(1), fault, lasts: None });
    }
    let lasts = freeze(lease(base), cell.1);
    if !lasts.is_zero() {
        let (cut, around) = AROUND_THE_CUT;
        let at = cut - around + (lease(base) + 2 * around) * phase / phases;
        // A saved plan has whole milliseconds.
        let at = Duration::from_millis(at.as_millis() as u64);
        plan.events.push(PlanEvent { at, fault: frozen.fault(), lasts: Some(lasts) });
    }
    plan.events.sort_by_key(|event| event.at);
    // Each plan needs a file name of its own if its run fails.
    let word = |name: &str| name.replace(", ", "-").replace(' ', "-");
    plan.name = format!(
        "envelope-{}-{}-{drift}ppm-{}ms",
        word(mode.name()),
        word(frozen.name()),
        lasts.as_millis()
    );
    plan.claim = format!(
        "{}: the primary's clock runs {} slow, its {} is frozen for {}.",
        mode.name(),
        percent(drift),
        frozen.name(),
        write_duration(lasts)
    );
    plan
}

/// The length of the freeze with this index.
fn freeze(lease: Duration, number: usize) -> Duration {
    lease * FREEZES[number] / 4
}

/// Whole milliseconds, as HTML.
fn millis(span: Duration) -> String {
    if span.as_millis() == 0 && !span.is_zero() {
        return "&lt;1".to_owned();
    }
    span.as_millis().to_string()
}

/// Parts per million as a percentage.
fn percent(ppm: u32) -> String {
    format!("{} %", f64::from(ppm) / 10_000.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_plan_of_every_cell_can_be_saved_and_read() {
        let base = base().expect("a good base");
        for (case, cell, phase) in runs(3) {
            let plan = plan(&base, case, cell, (phase, 3));
            assert!(plan.reads_back(), "{}", plan.to_toml());
        }
    }

    #[test]
    fn a_frozen_primary_continues_before_the_partition_ends() {
        let base = base().expect("a good base");
        for (case, cell, phase) in runs(12) {
            let plan = plan(&base, case, cell, (phase, 12));
            let is_cut = |event: &&PlanEvent| matches!(event.fault, Fault::Partition { .. });
            let end = |event: &PlanEvent| event.at + event.lasts.unwrap_or_default();
            let healed = plan.events.iter().find(is_cut).map(end).expect("there is a cut");
            let others = plan.events.iter().filter(|event| !is_cut(event));
            let woke = others.map(end).max().unwrap_or_default();
            assert!(woke + lease(&base) / 4 < healed, "{}: {woke:?}, {healed:?}", plan.name);
        }
    }

    #[test]
    fn the_tables_contain_cells_inside_and_outside_of_the_guarantee() {
        let base = base().expect("a good base");
        let promised = |case, cell| outside_guarantee(&plan(&base, case, cell, (0, 1))).is_none();
        let last = (DRIFTS_PPM.len() - 1, FREEZES.len() - 1);
        for case in cases() {
            assert!(promised(case, (0, 0)) && promised(case, (2, 0)), "{case:?}");
            assert_eq!(promised(case, last), case.0 == Fencing::QuorumSync, "{case:?}");
        }
        assert!(!promised((Fencing::Async, Frozen::HostWithClock), (0, 4)));
        assert!(promised((Fencing::Async, Frozen::Host), (0, 7)));
        assert!(promised((Fencing::Async, Frozen::Node), (0, 7)));
    }
}
