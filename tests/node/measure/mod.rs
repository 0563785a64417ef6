//! The measurements behind `docs/promises/numbers.md`. `ci/measure` runs them one at a time, with
//! the release binary. They print their figures, and fail only if a measurement cannot be taken.
//!
//! `MEASURE_ROUNDS=10` sets the number of rounds for each figure. A round is either one sample or a
//! two-second period.

mod blips;
mod by_hand;
mod overhead;
mod patroni;
mod pauses;
mod router;
mod supervision;

use std::fs;
use std::time::Duration;

use harness::Cluster;
use rustix::process::Pid;

fn rounds() -> usize {
    harness::option("MEASURE_ROUNDS", 10)
}

/// The time for which a steady state is observed.
fn observation_time() -> Duration {
    Duration::from_secs(2 * rounds() as u64)
}

fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted[(sorted.len() - 1) / 2].midpoint(sorted[sorted.len() / 2])
}

/// The mean of these percentages, with its 95 % confidence interval.
fn mean_with_interval(percentages: &[f64]) -> String {
    let count = percentages.len() as f64;
    let mean = percentages.iter().sum::<f64>() / count;
    let variance = percentages.iter().map(|it| (it - mean).powi(2)).sum::<f64>() / count;
    let error = 1.96 * (variance / count).sqrt();
    format!("{mean:.2} % ({:.2} to {:.2})", mean - error, mean + error)
}

/// The CPU time of a process so far, including its children that have exited.
fn cpu_time(pid: Pid) -> Duration {
    /// `utime`, `stime`, `cutime` and `cstime`, counted from the end of the process name.
    const FIELDS: std::ops::Range<usize> = 11..15;
    const MS_PER_TICK: u64 = 10;
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let fields: Vec<&str> =
        stat.rsplit(')').next().unwrap_or_default().split_whitespace().collect();
    let ticks = fields.get(FIELDS).unwrap_or_default().iter().flat_map(|it| it.parse::<u64>());
    Duration::from_millis(ticks.sum::<u64>() * MS_PER_TICK)
}

/// The number after `name` in a file such as `/proc/PID/status`, which is in kilobytes.
fn memory_kb(pid: Pid, file: &str, name: &str) -> f64 {
    let text = fs::read_to_string(format!("/proc/{pid}/{file}")).expect("the process is running");
    number_after(&text, name)
}

#[track_caller]
pub(crate) fn number_after(text: &str, label: &str) -> f64 {
    let number = text.split_once(label).and_then(|(_, rest)| rest.split_whitespace().next());
    number.and_then(|it| it.parse().ok()).unwrap_or_else(|| panic!("no `{label}` in: {text}"))
}

/// The result of running a script with pgbench for two seconds.
struct Benchmark {
    transactions: f64,
    microseconds_each: f64,
}

fn benchmark(cluster: &Cluster, script: &str, url: &str, clients: u32) -> Benchmark {
    let script = cluster.directory.write("script.sql", script);
    let clients = clients.to_string();
    let report = cluster
        .run_tool("pgbench", &["-n", "-Mprepared", "-T2", "-c", &clients, "-f", &script, url]);
    Benchmark {
        transactions: number_after(&report, "actually processed:"),
        microseconds_each: 1e6 / number_after(&report, "tps ="),
    }
}
