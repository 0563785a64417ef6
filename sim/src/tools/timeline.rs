//! `timeline`: draws a run as an HTML page or an SVG picture.

use std::fs;
use std::path::{Path, PathBuf};

use clap::Args;

use crate::report::{RunOptions, RunReport, Runner, TraceDetail, WorldKind};
use crate::scenario::{BadInput, Document, Plan, read_file};
use crate::timeline::{overview_file, page};

use super::shrink::without_expected_violation;
use super::{Outcome, prepare_certificates, run_in_thread, tool_error, unsupported_reason};

#[derive(Args)]
pub(super) struct TimelineArgs {
    /// The plan or scenario (TOML file).
    plan: String,
    /// The file to write. A name that ends in `.svg` gets the picture alone, any other name an HTML
    /// page with the picture, the faults and the trace.
    #[arg(short, long, value_name = "FILE")]
    out: PathBuf,
    /// How the members communicate.
    #[arg(long, value_enum, default_value_t)]
    world: WorldKind,
}

pub(super) fn run(runner: Runner, args: &TimelineArgs) -> Result<Outcome, BadInput> {
    let Document::Plan(plan) = read_file(&args.plan)? else {
        let what = "is a profile, not a plan; run a seed of it and draw the plan of that run";
        return Err(BadInput::about(&args.plan, what));
    };
    if let Some(why) = unsupported_reason(&plan, args.world) {
        return Err(BadInput::about(&args.plan, why));
    }
    prepare_certificates(args.world)?;
    let report = draw(runner, &plan, args.world, &args.out)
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
    if let Some(folder) = file.parent() {
        fs::create_dir_all(folder)?;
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
