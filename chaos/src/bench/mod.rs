//! The benchmark `chaos bench`: compares pg_replica with Patroni under the same faults, clients and
//! settings, in the same kind of lab.
//!
//! A trial is one fault on one kind of cluster. Trials run one after the other, because clusters
//! that share the processor slow each other down, and not by the same amount. Each result is a line
//! in a file. Results that exist are not measured again, so a benchmark can be interrupted and
//! continued. The table is made from that file alone.

mod table;
mod trial;

use std::collections::BTreeSet;
use std::fmt::{self, Write as _};
use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use clap::ValueEnum;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use sim::scenario::{BadInput, Plan, read};

use crate::cluster_under_test::{ClusterKind, LogDetail, PatroniTiming};
use crate::runs::catch_panic;
use crate::world;

/// The default number of trials per fault and cluster.
pub const RUNS: u32 = 5;

/// The file with the raw results, in the output folder.
pub const RESULTS: &str = "results.jsonl";
/// The file with their table.
pub const TABLE: &str = "table.md";
/// The file with the trials that failed, beside the results.
const FAILED_TRIALS: &str = "void.jsonl";

/// Increased with every change to what a trial does or measures. Trials of another version are run
/// again, and are in no table.
pub const HARNESS_VERSION: u32 = 4;

/// How long clients write before the fault, at least.
const WARM_UP: Duration = Duration::from_secs(2);

/// The clusters that are compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Runner {
    /// pg_replica with default settings.
    PgReplica,
    /// Patroni with the fastest settings that its own validation accepts.
    PatroniFastest,
    /// Patroni with default settings.
    Patroni,
}

/// How commits are replicated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Replication {
    /// Commits wait for no standby.
    Async,
    /// Commits wait for one of two standbys.
    Quorum,
}

/// What happens to the primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Fault {
    /// Its host is lost at once.
    HostLost,
    /// All processes of its host are killed and stay down. The host still refuses connections.
    AllKilled,
    /// PostgreSQL's first process is killed.
    PostgresKilled,
    /// Its node is killed and stays down.
    NodeKilled,
    /// Its node is frozen.
    NodeFrozen,
    /// Its PostgreSQL is frozen.
    PostgresFrozen,
    /// Its host is frozen, and thaws after another member has taken over.
    HostFrozen,
    /// It is cut off from all members and clients.
    Isolated,
    /// It is cut off from the other members, together with half of the clients.
    IsolatedWithClients,
    /// It receives from the other members, but cannot send to them.
    OneWay,
    /// An operator orders a switchover.
    Switchover,
    /// Nothing happens, and no client writes.
    Idle,
}

/// One run of one fault on one kind of cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Trial {
    /// The kind of cluster.
    pub runner: Runner,
    /// The replication mode.
    pub replication: Replication,
    /// The fault.
    pub fault: Fault,
    /// The number of the run, from 1.
    pub run: u32,
}

/// The result of a completed trial.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TrialResult {
    /// The trial.
    #[serde(flatten)]
    pub trial: Trial,
    /// The version of the measurement; see [`HARNESS_VERSION`].
    pub harness: u32,
    /// The commit from which the programs were built, judging by the current folder.
    pub commit: String,
    /// The measured values.
    #[serde(flatten)]
    pub measurements: Measurements,
}

/// The measured values; times are in seconds.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Measurements {
    /// The longest time in which no client got an acknowledgement for a row that was kept.
    pub outage: f64,
    /// Whether the fault was healed during the outage, which would have lasted longer otherwise.
    pub outage_cut_short: bool,
    /// How long a former primary acknowledged rows that its successor does not have, while the
    /// successor acknowledged rows too.
    pub overlap: f64,
    /// Whether that lasted until the fault was healed, and would have continued otherwise.
    pub overlap_cut_short: bool,
    /// Whether all members streamed again before the count.
    pub whole: bool,
    /// The number of rows that were acknowledged to clients.
    pub acknowledged: u64,
    /// How many of them do not exist in the end.
    pub lost: u64,
    /// The same for the side writers, which use the servers' private sockets and are never cut off.
    pub lost_beside: u64,
    /// Resident memory of node and guard, per host, in megabytes.
    pub node_mb: f64,
    /// Their processor time while the cluster was idle, per host, in percent of one core. `None` if
    /// the trial was not idle.
    pub node_cpu: Option<f64>,
    /// Resident memory of the other services that the node needs (etcd), per host, in megabytes.
    pub needed_mb: f64,
    /// Their processor time, as in `node_cpu`.
    pub needed_cpu: Option<f64>,
    /// The phases of the failover. `None` for Patroni, and if no other member took over.
    pub phases: Option<Phases>,
}

/// How long each phase of a failover of pg_replica took, in seconds.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Phases {
    /// From the fault until the epoch has ended. In a switchover, the primary shuts down meanwhile.
    pub detection: f64,
    /// Until a member is elected.
    pub election: f64,
    /// Until its promotion is recorded.
    pub promotion: f64,
    /// Until it acknowledges a commit to a client.
    pub first_commit: f64,
}

/// A trial that failed, and is run again next time.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FailedTrial {
    /// The trial.
    #[serde(flatten)]
    pub trial: Trial,
    /// See [`HARNESS_VERSION`].
    pub harness: u32,
    /// The commit from which the programs were built.
    pub commit: String,
    /// Why it failed.
    pub why: String,
}

/// What to measure, and how often.
#[derive(Clone, Debug)]
pub struct BenchSettings {
    /// The program of a node.
    pub node: PathBuf,
    /// Patroni's program.
    pub patroni: PathBuf,
    /// The clusters to compare.
    pub runners: Vec<Runner>,
    /// The replication modes.
    pub replications: Vec<Replication>,
    /// The faults.
    pub faults: Vec<Fault>,
    /// How often each combination is run.
    pub runs: u32,
    /// Keep the folders of the trials.
    pub keep: bool,
}

impl fmt::Display for Trial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let columns = [name(&self.runner), name(&self.replication), name(&self.fault)];
        write!(f, "{:<16} {:<7} {:<22} {:>2}", columns[0], columns[1], columns[2], self.run)
    }
}

impl fmt::Display for Measurements {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { outage, overlap, lost, acknowledged, .. } = self;
        write!(f, "outage {outage:>6.2}s  overlap {overlap:>6.2}s  ")?;
        write!(f, "lost {lost:>4}  rows {acknowledged:>5}")
    }
}

/// The name that `serde` gives a variant.
fn name<T: Serialize>(of: &T) -> String {
    let value = serde_json::to_value(of).unwrap_or_default();
    value.as_str().unwrap_or_default().to_owned()
}

impl Replication {
    /// The name of pg_replica's mode.
    fn mode(self) -> &'static str {
        match self {
            Self::Async => "async",
            Self::Quorum => "quorum-sync",
        }
    }
}

impl Trial {
    fn kind(&self, settings: &BenchSettings) -> ClusterKind {
        match self.runner {
            Runner::PgReplica => ClusterKind::PgReplica(settings.node.clone(), LogDetail::Normal),
            Runner::PatroniFastest => {
                ClusterKind::Patroni(settings.patroni.clone(), PatroniTiming::FASTEST)
            }
            Runner::Patroni => {
                ClusterKind::Patroni(settings.patroni.clone(), PatroniTiming::DEFAULT)
            }
        }
    }

    /// How long clients write before the fault. How soon Patroni reacts depends on where in its
    /// loop the fault hits, and a cluster becomes ready at a fixed point of that loop. So the runs
    /// add 1/2, 1/4, 3/4, 1/8, … of a loop, which spreads any number of runs evenly.
    fn warm_up(&self) -> Duration {
        let loop_wait = match self.runner {
            // Its own timers are shorter, so it can wait as long as the fastest Patroni.
            Runner::PgReplica | Runner::PatroniFastest => PatroniTiming::FASTEST.loop_wait,
            Runner::Patroni => PatroniTiming::DEFAULT.loop_wait,
        };
        let share = f64::from(self.run.reverse_bits()) / 2_f64.powi(32);
        WARM_UP + Duration::from_secs_f64(share * f64::from(loop_wait))
    }

    /// Three hosts and four clients. The fault is not part of the plan.
    fn plan(&self) -> Result<Plan, BadInput> {
        let mode = self.replication.mode();
        let mut text = String::new();
        let _ = write!(
            text,
            "claim = \"A trial of the benchmark.\"\nduration = \"1s\"\nseed = {}\n\
             [cluster]\nnodes = 3\nmode = \"{mode}\"\ncommit_fence = false\n\
             [workload]\nwriters = 4\nreaders = 0\nstale = 0\n",
            self.run
        );
        Ok(read("the benchmark's plan", &text)?.plan(u64::from(self.run)))
    }

    fn run_trial(&self, number: u32, settings: &BenchSettings) -> Result<Measurements, String> {
        let plan = self.plan().map_err(|bad| bad.to_string())?;
        let options = world::Options { kind: self.kind(settings), keep: settings.keep };
        let trial = || trial::run_trial(&plan, self.fault, self.warm_up(), number, &options);
        catch_panic(trial).map_err(|error| error.to_string())
    }
}

impl BenchSettings {
    /// All trials, round by round, with the clusters next to each other. So wherever a benchmark is
    /// interrupted, the cells of its table differ by one run at most.
    fn trials(&self) -> impl Iterator<Item = Trial> {
        let faults = self.faults.iter().copied();
        (1..=self.runs)
            .flat_map(move |run| faults.clone().map(move |fault| (run, fault)))
            .flat_map(|(run, fault)| {
                let replications = self.replications.iter().copied();
                replications.map(move |replication| (run, fault, replication))
            })
            .flat_map(|(run, fault, replication)| {
                let runners = self.runners.iter().copied();
                runners.map(move |runner| Trial { runner, replication, fault, run })
            })
    }
}

/// The results in this folder that were measured with the current version.
fn results(folder: &Path) -> io::Result<Vec<TrialResult>> {
    lines(&folder.join(RESULTS))
}

/// The failed trials in this folder.
fn failed_trials(folder: &Path) -> io::Result<Vec<FailedTrial>> {
    lines(&folder.join(FAILED_TRIALS))
}

/// Reads one of the files.
fn lines<T: DeserializeOwned>(file: &Path) -> io::Result<Vec<T>> {
    let text = match fs::read_to_string(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        text => text?,
    };
    let mut found = Vec::new();
    for (number, line) in text.lines().enumerate() {
        let bad = |error: serde_json::Error| {
            let place = format!("{}:{}", file.display(), number + 1);
            let why = format!(
                "{place}: not a valid result: {error}; delete the line to run its trial again"
            );
            io::Error::other(why)
        };
        let one: Value = serde_json::from_str(line).map_err(bad)?;
        if one["harness"] == HARNESS_VERSION {
            found.push(serde_json::from_value(one).map_err(bad)?);
        }
    }
    Ok(found)
}

/// The trials that have no result in this folder.
pub fn missing(settings: &BenchSettings, folder: &Path) -> io::Result<Vec<Trial>> {
    let done: BTreeSet<Trial> = results(folder)?.iter().map(|result| result.trial).collect();
    Ok(settings.trials().filter(|trial| !done.contains(trial)).collect())
}

/// Runs these trials, and adds each result to the folder and its table at once. `each` also gets
/// how long the trial took. Returns how many failed; they are run again next time.
pub fn run(
    settings: &BenchSettings,
    trials: Vec<Trial>,
    folder: &Path,
    mut each: impl FnMut(&Trial, &Result<Measurements, String>, Duration),
) -> io::Result<u32> {
    let commit = commit();
    let mut broken = 0;
    for (number, trial) in (0..).zip(trials) {
        let began = Instant::now();
        let outcome = trial.run_trial(number, settings);
        each(&trial, &outcome, began.elapsed());
        let (harness, commit) = (HARNESS_VERSION, commit.clone());
        match outcome {
            Ok(measurements) => {
                append(
                    &folder.join(RESULTS),
                    &TrialResult { trial, harness, commit, measurements },
                )?;
            }
            Err(why) => {
                broken += 1;
                append(&folder.join(FAILED_TRIALS), &FailedTrial { trial, harness, commit, why })?;
            }
        }
        write_table(folder)?;
    }
    Ok(broken)
}

/// Writes the table of the results in this folder. Returns how many there are. Without any, an
/// existing table stays as it is.
pub fn write_table(folder: &Path) -> io::Result<usize> {
    let results = results(folder)?;
    if !results.is_empty() {
        fs::write(folder.join(TABLE), table::write(&results, &failed_trials(folder)?, folder))?;
    }
    Ok(results.len())
}

fn append(file: &Path, what: &impl Serialize) -> io::Result<()> {
    let mut file_handle = fs::OpenOptions::new().create(true).append(true).open(file)?;
    // One write per line, because half a line would break every later run.
    file_handle.write_all((serde_json::to_string(what)? + "\n").as_bytes())
}

/// The current commit, marked if files outside of the benchmark's results have changed.
fn commit() -> String {
    let git = |arguments: &[&str]| {
        let asked = Command::new("git").args(arguments).output();
        let output = asked.ok().filter(|output| output.status.success());
        output.map(|output| String::from_utf8_lossy(&output.stdout).trim().to_owned())
    };
    let head = git(&["rev-parse", "--short=10", "HEAD"]);
    let changed = git(&["status", "--porcelain", "--", ".", ":!docs/bench"]);
    match (head, changed) {
        (Some(head), Some(changed)) if changed.is_empty() => head,
        (Some(head), _) => format!("{head}-changed"),
        (None, _) => "unknown".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_can_be_written_and_read_again() {
        let trial = Trial {
            runner: Runner::PatroniFastest,
            replication: Replication::Quorum,
            fault: Fault::OneWay,
            run: 2,
        };
        let measurements = Measurements { outage: 1.25, lost: 3, ..Measurements::default() };
        let result =
            TrialResult { trial, harness: HARNESS_VERSION, commit: "7accb67".into(), measurements };
        let line = serde_json::to_string(&result).unwrap();
        assert!(line.contains("\"runner\":\"patroni-fastest\""), "{line}");
        let back: TrialResult = serde_json::from_str(&line).unwrap();
        assert_eq!(back.trial, trial);
        assert_eq!(back.measurements.lost, 3);
        assert!(trial.plan().unwrap().cluster.members().count() == 3);
        assert!(serde_json::from_str::<TrialResult>(r#"{"runner":"patroni","run":1}"#).is_err());
    }

    #[test]
    fn results_of_another_harness_version_are_ignored() {
        let folder = std::env::temp_dir().join(format!("chaos-race-{}", std::process::id()));
        fs::create_dir_all(&folder).unwrap();
        let file = folder.join(RESULTS);
        let (replication, fault) = (Replication::Async, Fault::HostLost);
        let trial = Trial { runner: Runner::PgReplica, replication, fault, run: 1 };
        let result = |harness| {
            let measurements = Measurements::default();
            serde_json::to_string(&TrialResult {
                trial,
                harness,
                commit: String::new(),
                measurements,
            })
            .unwrap()
        };
        let before = r#"{"runner":"patroni","run":1}"#;
        fs::write(
            &file,
            [before, &result(HARNESS_VERSION - 1), &result(HARNESS_VERSION)].join("\n"),
        )
        .unwrap();
        let done = results(&folder);
        let trial = Trial { run: 2, ..trial };
        let why = "no server acknowledges writes".to_owned();
        let failed_trial =
            FailedTrial { trial, harness: HARNESS_VERSION, commit: String::new(), why };
        append(&folder.join(FAILED_TRIALS), &failed_trial).unwrap();
        let broken = failed_trials(&folder);
        fs::write(&file, "no JSON\n").unwrap();
        let bad = results(&folder).map(|_| ()).unwrap_err().to_string();
        fs::remove_dir_all(&folder).unwrap();
        assert_eq!(done.unwrap().len(), 1);
        assert_eq!(broken.unwrap()[0].trial.run, 2);
        assert!(bad.contains("results.jsonl:1: not a valid result"), "{bad}");
    }

    #[test]
    fn every_trial_is_listed_once_and_in_rounds() {
        let settings = BenchSettings {
            node: PathBuf::new(),
            patroni: PathBuf::new(),
            runners: vec![Runner::PgReplica, Runner::Patroni],
            replications: vec![Replication::Async, Replication::Quorum],
            faults: vec![Fault::HostLost, Fault::Idle],
            runs: 3,
            keep: false,
        };
        let all: Vec<Trial> = settings.trials().collect();
        let each: BTreeSet<Trial> = all.iter().copied().collect();
        assert_eq!((all.len(), each.len()), (24, 24));
        assert!(all[..8].iter().all(|trial| trial.run == 1));
        assert!(all.chunks(2).all(|pair| pair[1] == Trial { runner: Runner::Patroni, ..pair[0] }));
    }

    #[test]
    fn the_runs_spread_the_fault_over_the_loop_of_patroni() {
        let (replication, fault) = (Replication::Async, Fault::HostLost);
        let waits = |runner| {
            [1, 2, 3].map(|run| Trial { runner, replication, fault, run }.warm_up().as_millis())
        };
        assert_eq!(waits(Runner::Patroni), [7_000, 4_500, 9_500]);
        assert_eq!(waits(Runner::PatroniFastest), [2_500, 2_250, 2_750]);
        assert_eq!(waits(Runner::PgReplica), waits(Runner::PatroniFastest));
    }
}
