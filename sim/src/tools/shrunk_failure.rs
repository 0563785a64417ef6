//! Shrinks the plan that exposed a mutant, and draws the result as a timeline.
//!
//! This demonstrates that a real bug would be found, minimized and visualized automatically.
//! Scenarios written specifically for a mutant are already small, so the table marks them as
//! `written`.

use std::fmt::Write as _;
use std::path::PathBuf;

use serde::Serialize;

use crate::report::Runner;
use crate::scenario::{BadInput, Document, mutant_name};

use super::failure::{FAILURES, SHRUNK, failure_file, save_shrunk};
use super::mutants::{Detection, MutantResult};
use super::shrink::{SearchLimits, find_smaller};
use super::tool_error;

/// A shrunk plan has at most this many events, so that a person can follow it.
pub(super) const EVENTS_MAX: usize = 6;

/// A shrunk failure and the files that describe it.
#[derive(Debug, Serialize)]
pub(super) struct ShrunkFailure {
    /// Whether the plan was generated from a profile. Otherwise a person wrote the scenario.
    pub(super) drawn: bool,
    /// Number of events before shrinking.
    pub(super) before: usize,
    /// Number of events after shrinking.
    pub(super) after: usize,
    /// Number of plans that were tried.
    pub(super) tried: u64,
    pub(super) plan: PathBuf,
    /// File with the timeline of its run.
    pub(super) page: PathBuf,
}

/// Shrinks the plan whose run detected the mutant, saves it and draws its timeline.
pub(super) fn shrink_failure(
    runner: Runner,
    document: &Document,
    detection: &Detection,
    limits: SearchLimits,
) -> Result<ShrunkFailure, BadInput> {
    let shrunk = find_smaller(runner, &detection.plan, detection.by.clone(), limits);
    let page = save_shrunk(runner, &detection.plan, Some(&shrunk), limits.world)
        .map_err(|error| tool_error(format!("cannot write to {FAILURES}: {error}")))?;
    Ok(ShrunkFailure {
        drawn: matches!(document, Document::Profile(_)),
        before: detection.plan.events.len(),
        after: shrunk.plan.events.len(),
        tried: shrunk.tried,
        plan: failure_file(&detection.plan, limits.world, SHRUNK),
        page,
    })
}

pub(super) fn table(results: &[MutantResult]) -> String {
    let mut out = String::from(
        "| mutant | detected by | seeds | scenario | events left | timeline |\n\
         |---|---|---|---|---|---|\n",
    );
    for result in results {
        let (Some(detection), Some(shrunk_failure)) = (&result.detected, &result.shrunk_failure)
        else {
            continue;
        };
        let _ = writeln!(
            out,
            "| `{}` | {} | {} | {} | {} of {} | {} |",
            mutant_name(result.mutant),
            detection.by.invariant,
            detection.seeds,
            if shrunk_failure.drawn { "generated" } else { "written" },
            shrunk_failure.after,
            shrunk_failure.before,
            shrunk_failure.page.display()
        );
    }
    out
}
