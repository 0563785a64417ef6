//! A generic runner that executes experiments concurrently, each in its own lab. It prints and
//! counts their outcomes, and saves the logs of any that fail.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fmt, fs, io};

use clap::Args;
use serde_json::{Value, json};
use sim::report::panic_message;
use sim::tools::run_parallel;

/// The directory for the logs of failed runs.
const FAILURES: &str = "target/chaos-failures";

/// One run of one cluster: a scenario, a plan of `explore`, or a trial of the benchmark.
pub trait Experiment: Send {
    /// The name of its line, and of the directory with its logs.
    fn name(&self) -> String;
    /// What its JSON object says about it, however it ends.
    fn describe(&self) -> Value;
    /// The subcommand that runs it again from a file, and the text of that file.
    fn replay(&self) -> Option<(&'static str, String)>;
    /// Runs it with this program of a node. An error means that the lab did not work.
    fn run(&self, node: &Path, keep: bool) -> io::Result<Report>;
}

/// How experiments are run and shown.
#[derive(Args, Clone, Copy, Debug)]
pub struct RunnerOptions {
    /// Print one JSON object per run, and nothing else, on standard output.
    #[arg(long)]
    pub json: bool,
    /// Save the logs of clean runs, too, and keep the directories that are not in memory.
    #[arg(long)]
    pub keep: bool,
    /// How many clusters run at the same time.
    #[arg(long, default_value_t = NonZeroUsize::MIN)]
    pub jobs: NonZeroUsize,
}

/// How a run ended.
#[derive(Debug, Default, PartialEq, Eq)]
pub enum Ending {
    /// Nothing went wrong.
    #[default]
    Clean,
    /// The product did something wrong.
    Failed,
    /// The lab did not work, so the run says nothing about the product.
    Broken(String),
    /// It cannot be run here.
    Skipped(String),
}

/// What a run leaves behind.
#[derive(Debug, Default)]
pub struct Report {
    /// How it ended.
    pub ending: Ending,
    /// The measured values, for the end of its line.
    pub summary: String,
    /// The lines below that, such as violations.
    pub details: Vec<String>,
    /// The same for its JSON object.
    pub values: Value,
    /// Numbers that are added up over all runs, each with what it counts.
    pub counts: Vec<(String, u64)>,
    /// The files to save: name and content.
    pub logs: Vec<(String, Vec<u8>)>,
}

/// How many runs ended in which way.
#[derive(Debug, Default)]
pub struct Totals {
    /// Clean runs.
    pub ok: u64,
    /// Runs in which the product did something wrong.
    pub failed: u64,
    /// Runs in which the lab did not work.
    pub broken: u64,
    skipped: u64,
    counts: BTreeMap<String, u64>,
}

impl From<Ending> for Report {
    fn from(ending: Ending) -> Self {
        Self { ending, ..Self::default() }
    }
}

/// Runs all experiments, and calls `each` whenever one has ended. An error of `each` ends all.
pub fn run_all<E: Experiment>(
    experiments: impl Iterator<Item = E> + Send,
    node: &Path,
    options: RunnerOptions,
    mut each: impl FnMut(&E, &Report) -> io::Result<()>,
) -> io::Result<Totals> {
    let work = |experiment: E| {
        let began = Instant::now();
        // After a panic, the other runs continue.
        let report = match catch_unwind(AssertUnwindSafe(|| experiment.run(node, options.keep))) {
            Ok(Ok(report)) => report,
            Ok(Err(error)) => Ending::Broken(error.to_string()).into(),
            Err(panic) => Ending::Broken(format!("panicked: {}", panic_message(&*panic))).into(),
        };
        (experiment, report, began.elapsed())
    };
    let (mut totals, mut result) = (Totals::default(), Ok(()));
    run_parallel(options.jobs.get(), experiments, work, |(experiment, report, took)| {
        totals.add(&report);
        show(&experiment, &report, took, options);
        result = each(&experiment, &report);
        result.is_ok()
    });
    if !options.json {
        println!("{totals}");
    }
    result.map(|()| totals)
}

/// Prints the result of a run, and saves its files if it has failed.
fn show(experiment: &impl Experiment, report: &Report, took: Duration, options: RunnerOptions) {
    const BELOW: &str = "\n          ";
    let (name, seconds) = (experiment.name(), took.as_secs_f64());
    let mut object = experiment.describe();
    object["seconds"] = json!(seconds);
    object["clean"] = json!(report.ending == Ending::Clean);
    for (key, value) in report.values.as_object().into_iter().flatten() {
        object[key] = value.clone();
    }
    let (word, is_saved, remark) = match &report.ending {
        Ending::Clean => ("ok", options.keep, String::new()),
        Ending::Failed => ("FAILED", true, String::new()),
        Ending::Broken(why) => {
            object["broken"] = json!(why);
            ("BROKEN", true, format!("{BELOW}the run proves nothing: {why}"))
        }
        Ending::Skipped(why) => {
            object["skipped"] = json!(why);
            ("skipped", false, why.clone())
        }
    };
    let mut text = format!("{word:<9} {name:<50} {seconds:>5.1}s  {}{remark}", report.summary);
    text.extend(report.details.iter().map(|line| format!("{BELOW}{line}")));
    match is_saved.then(|| save(experiment, report, &text)) {
        None => {}
        Some(Ok((path, hint))) => {
            object["kept"] = json!(path);
            text += &format!("{BELOW}{hint}");
        }
        Some(Err(error)) => text += &format!("{BELOW}cannot save its logs: {error}"),
    }
    println!("{}", if options.json { object.to_string() } else { text });
}

/// Saves the result, the logs and the plan. Returns their directory, and a line that names it.
fn save(
    experiment: &impl Experiment,
    report: &Report,
    text: &str,
) -> io::Result<(PathBuf, String)> {
    let directory = Path::new(FAILURES).join(experiment.name());
    let _ = fs::remove_dir_all(&directory);
    fs::create_dir_all(&directory)?;
    fs::write(directory.join("result"), format!("{text}\n"))?;
    report.logs.iter().try_for_each(|(name, log)| fs::write(directory.join(name), log))?;
    let mut hint = format!("logs: {}", directory.display());
    if let Some((command, plan)) = experiment.replay() {
        let file = directory.join(format!("{}.toml", experiment.name()));
        fs::write(&file, plan)?;
        hint = format!("again: chaos {command} {} (the logs are beside it)", file.display());
    }
    Ok((directory, hint))
}

impl Totals {
    fn add(&mut self, report: &Report) {
        match report.ending {
            Ending::Clean => self.ok += 1,
            Ending::Failed => self.failed += 1,
            Ending::Broken(_) => self.broken += 1,
            Ending::Skipped(_) => self.skipped += 1,
        }
        for (what, count) in &report.counts {
            *self.counts.entry(what.clone()).or_default() += count;
        }
    }
}

impl fmt::Display for Totals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { ok, failed, broken, skipped, counts } = self;
        let all = ok + failed + broken + skipped;
        write!(f, "{all} runs: {ok} ok, {failed} failed, {broken} broken, {skipped} skipped")?;
        counts.iter().try_for_each(|(what, count)| write!(f, "; {count} {what}"))
    }
}
