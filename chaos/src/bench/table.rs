//! Generates the benchmark's summary table from the saved results.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::path::Path;

use clap::ValueEnum;
use itertools::Itertools;

use super::figures::{Measurements, Phases};
use super::results::{Failure, Line};
use super::{Incident, Manager, Replication, Trial, name};

/// The results, by the cell that they belong to.
type Cells<'a> = BTreeMap<(Replication, Incident, Manager), Vec<&'a Measurements>>;

/// The tables, in Markdown, of the results that are in this directory.
pub(super) fn write(
    trials: &[Line<Measurements>],
    failed_trials: &[Line<Failure>],
    directory: &Path,
) -> String {
    let mut cells = Cells::new();
    let mut commits = BTreeMap::<&str, usize>::new();
    for result in trials {
        let Trial { replication, fault, runner, .. } = result.trial;
        cells.entry((replication, fault, runner)).or_default().push(&result.outcome);
        *commits.entry(&result.commit).or_default() += 1;
    }
    let all = trials.len();
    let mut commits = commits.iter().map(|(commit, count)| format!("{commit} ({count} of {all})"));
    let runs = cells.values().map(Vec::len).max().unwrap_or_default();
    let mut text = format!(
        "# Benchmark results\n\n\
         Made from `results.jsonl` by `target/release/chaos bench --table -o {}`; \
         measured with the builds of {}.\n\n\
         Runs for each cell, unless a row says otherwise: {runs}. Times are the median and, in \
         brackets, the worst.\n\n",
        directory.display(),
        commits.join(" and ")
    );
    let quorum = "Synchronous: one of two standbys (`quorum-sync`; Patroni's `quorum`)";
    let pair = "Two servers and a witness (`allow_single_copy`; Patroni's `synchronous_mode`)";
    for (replication, title) in [
        (Replication::Async, "Asynchronous"),
        (Replication::Quorum, quorum),
        (Replication::Pair, pair),
    ] {
        if cells.keys().any(|(how, fault, _)| *how == replication && *fault != Incident::Idle) {
            let _ = write!(text, "## {title}\n\n");
            write_faults(&mut text, &cells, replication, runs);
        }
    }
    write_phases(&mut text, &cells);
    if cells.keys().any(|(_, fault, _)| *fault == Incident::Idle) {
        text += "## Idle\n\n";
        write_idle(&mut text, &cells);
    }
    write_failed_trials(&mut text, failed_trials);
    text.truncate(text.trim_end().len());
    text + "\n"
}

fn write_faults(text: &mut String, cells: &Cells<'_>, replication: Replication, runs: usize) {
    let runners = runners_with(cells, |how, fault| how == replication && fault != Incident::Idle);
    let (names, lines) = heading(&runners);
    let _ = writeln!(
        text,
        "| fault | | {names} | fastest Patroni ÷ our default |\n|---|---|{lines}---|"
    );
    let other_faults = Incident::value_variants().iter().filter(|fault| **fault != Incident::Idle);
    for fault in other_faults.copied() {
        let of = |runner| cells.get(&(replication, fault, runner)).map_or(&[][..], Vec::as_slice);
        let columns: Vec<_> = runners.iter().copied().map(of).collect();
        if columns.iter().all(|all| all.is_empty()) {
            continue;
        }
        let row = |show: &dyn Fn(&[&Measurements]) -> String| {
            let cell =
                |all: &&[&Measurements]| if all.is_empty() { "–".into() } else { show(all) };
            columns.iter().map(cell).join(" | ")
        };
        let times = |of: fn(&Measurements) -> (f64, bool)| {
            row(&|all| {
                let cut_short = if all.iter().any(|one| of(one).1) { "≥ " } else { "" };
                format!("{cut_short}{}", seconds(all, |one| of(one).0))
            })
        };
        let outage = times(|one| (one.outage, one.outage_cut_short));
        let median = |runner| median_of(of(runner), |one| one.outage);
        let ratio = match (median(Manager::PgReplica), median(Manager::PatroniFastest)) {
            (Some(ours), Some(theirs)) if ours > 0.0 => format!("{:.1}", theirs / ours),
            _ => "–".to_owned(),
        };
        let _ = writeln!(text, "| {} | outage | {outage} | {ratio} |", fault_name(fault));
        let overlap = times(|one| (one.overlap, one.overlap_cut_short));
        let _ = writeln!(text, "| | two servers acknowledge | {overlap} | |");
        let _ = writeln!(text, "| | rows lost | {} | |", row(&rows));
        if columns.iter().any(|all| all.iter().any(|one| !one.whole)) {
            let recovered = row(&|all| {
                let whole = all.iter().filter(|one| one.whole).count();
                format!("{whole} of {}", all.len())
            });
            let _ = writeln!(text, "| | recovered | {recovered} | |");
        }
        if columns.iter().any(|all| !all.is_empty() && all.len() < runs) {
            let _ = writeln!(text, "| | runs | {} | |", row(&|all| all.len().to_string()));
        }
    }
    text.push('\n');
}

/// The clusters that have a result in the chosen cells. The others get no column.
fn runners_with(
    cells: &Cells<'_>,
    chosen: impl Fn(Replication, Incident) -> bool,
) -> BTreeSet<Manager> {
    cells.keys().filter(|(how, fault, _)| chosen(*how, *fault)).map(|key| key.2).collect()
}

/// The names of these columns, and the line below them.
fn heading(runners: &BTreeSet<Manager>) -> (String, String) {
    let mut names = runners.iter().map(|runner| match runner {
        Manager::PgReplica => "pg_replica",
        Manager::PgReplicaFastest => "pg_replica, fastest",
        Manager::PatroniFastest => "Patroni, fastest",
        Manager::Patroni => "Patroni, default",
    });
    (names.join(" | "), "---|".repeat(runners.len()))
}

/// The median of each phase, over the runs that had a failover.
fn write_phases(text: &mut String, cells: &Cells<'_>) {
    let mut lines = String::new();
    for ((replication, fault, runner), all) in cells {
        let failovers: Vec<Phases> = all.iter().filter_map(|one| one.phases).collect();
        let median = |phase: usize| {
            let of =
                |it: &Phases| [it.detection, it.election, it.promotion, it.first_commit][phase];
            median_of(&failovers, of).map(|seconds| format!("{:.0}", seconds * 1e3))
        };
        let Some(medians) = (0..4).map(median).collect::<Option<Vec<_>>>() else { continue };
        let (fault, mode, count) = (fault_name(*fault), replication.mode(), failovers.len());
        let layout = if *replication == Replication::Pair { ", two servers" } else { "" };
        let setting = if *runner == Manager::PgReplicaFastest { ", fastest" } else { "" };
        let medians = medians.join(" | ");
        let _ = writeln!(lines, "| {fault} | `{mode}`{layout}{setting} | {count} | {medians} |");
    }
    if !lines.is_empty() {
        let _ = writeln!(
            text,
            "## Phases of a failover of pg_replica\n\nMedians in milliseconds.\n\n\
             | fault | mode | failovers | detection | election | promotion | first commit |\n\
             |---|---|---|---|---|---|---|\n{lines}"
        );
    }
}

fn write_idle(text: &mut String, cells: &Cells<'_>) {
    let runners = runners_with(cells, |_, fault| fault == Incident::Idle);
    let (names, lines) = heading(&runners);
    let _ = writeln!(text, "| | {names} |\n|---|{lines}");
    let of = |runner| {
        let both = [Replication::Async, Replication::Quorum];
        let all = both.into_iter().filter_map(|how| cells.get(&(how, Incident::Idle, runner)));
        all.flatten().copied().collect::<Vec<_>>()
    };
    let columns: Vec<_> = runners.iter().copied().map(of).collect();
    let _ = writeln!(text, "| runs | {} |", columns.iter().map(Vec::len).join(" | "));
    let mut row = |title: &str, show: &dyn Fn(&Measurements) -> Option<f64>, unit: &str| {
        let mut values = columns.iter().map(|all| {
            let median = median_of(all, |one| show(one).unwrap_or_default());
            median.map_or("–".to_owned(), |median| format!("{median:.1} {unit}"))
        });
        let _ = writeln!(text, "| {title} | {} |", values.join(" | "));
    };
    row("node and guard, memory", &|one| Some(one.node_mb), "MB");
    row("node and guard, of one core", &|one| one.node_cpu, "%");
    row("etcd, memory", &|one| Some(one.needed_mb), "MB");
    row("etcd, of one core", &|one| one.needed_cpu, "%");
}

/// The trials that failed, and why.
fn write_failed_trials(text: &mut String, failed_trials: &[Line<Failure>]) {
    if failed_trials.is_empty() {
        return;
    }
    *text += "\n## Failed trials, to be run again\n\n| | | fault | why |\n|---|---|---|---|\n";
    for Line { trial: Trial { runner, replication, fault, .. }, outcome, .. } in failed_trials {
        let [runner, replication] = [name(*runner), name(*replication)];
        let why = outcome.why.replace('|', "/").replace('\n', " ");
        let _ = writeln!(text, "| {runner} | {replication} | {} | {why} |", fault_name(*fault));
    }
}

fn fault_name(fault: Incident) -> &'static str {
    match fault {
        Incident::HostLost => "host lost",
        Incident::AllKilled => "all processes killed",
        Incident::PostgresKilled => "PostgreSQL killed",
        Incident::NodeKilled => "node killed",
        Incident::NodeFrozen => "node frozen",
        Incident::PostgresFrozen => "PostgreSQL frozen",
        Incident::HostFrozen => "host frozen and thawed",
        Incident::Isolated => "isolated",
        Incident::IsolatedWithClients => "isolated with half of the clients",
        Incident::OneWay => "can receive from the other members, but not send",
        Incident::StandbyLost => "standby's host lost",
        Incident::Switchover => "planned switchover",
        Incident::Idle => "nothing",
    }
}

fn median_of<T>(all: &[T], what: impl Fn(&T) -> f64) -> Option<f64> {
    let values = all.iter().map(what).sorted_by(f64::total_cmp).collect_vec();
    let upper = *values.get(values.len() / 2)?;
    let lower = values[(values.len() - 1) / 2];
    Some(f64::midpoint(lower, upper))
}

/// Median and maximum.
fn seconds(all: &[&Measurements], what: impl Fn(&&Measurements) -> f64 + Copy) -> String {
    match (median_of(all, what), all.iter().map(what).reduce(f64::max)) {
        (Some(_), Some(0.0)) => "0".to_owned(),
        (Some(median), Some(maximum)) => format!("{median:.2} s ({maximum:.2})"),
        _ => "–".to_owned(),
    }
}

/// Lost rows out of all acknowledged rows, in all runs.
fn rows(all: &[&Measurements]) -> String {
    let lost: u64 = all.iter().map(|one| one.lost).sum();
    let acknowledged: u64 = all.iter().map(|one| one.acknowledged).sum();
    format!("{lost} of {acknowledged}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cell_shows_the_median_and_the_maximum() {
        let measurements = [1.0, 3.0, 2.0, 10.0].map(|outage| Measurements {
            outage,
            acknowledged: 100,
            lost: 1,
            ..Measurements::default()
        });
        let all: Vec<&Measurements> = measurements.iter().collect();
        assert_eq!(seconds(&all, |one| one.outage), "2.50 s (10.00)");
        assert_eq!(seconds(&all, |one| one.overlap), "0");
        assert_eq!(rows(&all), "4 of 400");
        assert_eq!(seconds(&[], |one| one.outage), "–");
    }

    #[test]
    fn the_table_has_rows_only_for_faults_that_were_measured() {
        let (replication, fault) = (Replication::Async, Incident::HostLost);
        let result = |runner, outage: f64| {
            let phases = Phases {
                detection: outage / 4.0,
                election: 0.025,
                promotion: 0.1,
                first_commit: 0.0,
            };
            let measurements = Measurements {
                outage,
                outage_cut_short: outage > 20.0,
                acknowledged: 10,
                phases: (runner == Manager::PgReplica).then_some(phases),
                ..Measurements::default()
            };
            Line::new(Trial { runner, replication, fault, run: 1 }, "7accb67", measurements)
        };
        let trials = [
            result(Manager::PgReplica, 1.0),
            result(Manager::PatroniFastest, 21.0),
            result(Manager::PgReplica, 3.0),
        ];
        let why = "no server | acknowledges".into();
        let failed_trial = Line::new(trials[0].trial, "7accb67", Failure { why });
        let table = write(&trials, &[failed_trial], Path::new("there"));
        assert!(table.contains("--table -o there`; measured with the builds of 7accb67 (3 of 3)."));
        assert!(
            table.contains("| host lost | outage | 2.00 s (3.00) | ≥ 21.00 s (21.00) | 10.5 |"),
            "{table}"
        );
        assert!(table.contains("| | recovered | 0 of 2 | 0 of 1 | |"), "{table}");
        assert!(table.contains("| | runs | 2 | 1 | |"), "{table}");
        assert!(table.contains("| host lost | `async` | 2 | 500 | 25 | 100 | 0 |\n\n"), "{table}");
        assert!(!table.contains("Patroni, default"), "{table}");
        assert!(table.contains("| pg-replica | async | host lost | no server / acknowledges |"));
        assert!(!table.contains("one-way") && !table.contains("PostgreSQL killed"));
        assert!(!table.contains("## Synchronous") && !table.contains("## Idle"));
    }
}
