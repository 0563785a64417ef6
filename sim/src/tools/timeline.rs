//! `timeline`: draws a run as an HTML page or an SVG picture.

use std::fs;
use std::path::{Path, PathBuf};

use clap::Args;

use crate::report::{RunOptions, RunReport, Runner, TraceDetail, WorldKind};
use crate::scenario::{BadInput, Plan};
use crate::timeline::{overview_file, page};

use super::shrink::without_expected_violation;
use super::{Outcome, WorldArg, read_plan, run_in_thread, tool_error};

#[derive(Args)]
pub(super) struct TimelineArgs {
    /// The plan or scenario (TOML file).
    plan: String,
    /// The file to write. A name that ends in `.svg` gets the picture alone, any other name an HTML
    /// page with the picture, the faults and the trace.
    #[arg(short, long, value_name = "FILE")]
    out: PathBuf,
    #[command(flatten)]
    world: WorldArg,
}

pub(super) fn run(runner: Runner, args: &TimelineArgs) -> Result<Outcome, BadInput> {
    let remedy = "run a seed of it and draw the plan of that run";
    let (plan, world) = read_plan(&args.plan, args.world, remedy)?;
    let report = draw(runner, &plan, world, &args.out)
        .map_err(|error| tool_error(format!("cannot write {}: {error}", args.out.display())))?;
    match report.violations.first() {
        Some(violation) => println!("{}: {violation}", args.out.display()),
        None => println!("{}: no violation", args.out.display()),
    }
    Ok(Outcome::Clean)
}

/// Runs the plan again with a recording, and writes the page or picture.
pub(super) fn draw(
    runner: Runner,
    plan: &Plan,
    world: WorldKind,
    file: &Path,
) -> std::io::Result<RunReport> {
    let trace = TraceDetail::Brief;
    let options = RunOptions { record: true, trace, world, ..RunOptions::default() };
    let report = run_in_thread(runner, &without_expected_violation(plan), &options);
    // A run that panicked before the cluster existed has no recording; the page shows the panic.
    let recording = report.recording.as_deref().cloned().unwrap_or_default();
    if let Some(directory) = file.parent() {
        fs::create_dir_all(directory)?;
    }
    let is_picture = file.extension().is_some_and(|extension| extension == "svg");
    let text = if is_picture {
        overview_file(plan, &recording, report.violations.first())
    } else {
        page(plan, &report, &recording)
    };
    fs::write(file, text)?;
    Ok(report)
}
