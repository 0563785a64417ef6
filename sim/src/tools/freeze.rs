//! `sim freeze`: saves format samples that every later release must remain compatible with.
//!
//! A message is saved if it contains a field or variant that has not been seen before. A run's Raft
//! log is saved up to the last entry that adds coverage. An entry adds coverage if it is the first
//! command of its kind to change a particular field.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Write};

use clap::Args;
use pg_replica_protocol::control::{ControlState, LogEntry, Release};
use pg_replica_protocol::rules::Rules;
use serde_json::{Value, json};

use super::{Outcome, read_all, run_in_thread, tool_error, world_of};
use crate::report::{RunOptions, Runner, WorldKind};
use crate::scenario::{BadInput, Document};

#[derive(Args)]
pub(super) struct FreezeArgs {
    /// Scenarios, or directories with scenarios.
    #[arg(required = true)]
    paths: Vec<String>,
}

pub(super) fn run(runner: Runner, args: &FreezeArgs) -> Result<Outcome, BadInput> {
    let directory = format!("tests/formats/{}", Release::THIS.version);
    freeze(runner, &read_all(&args.paths)?, &directory)
        .map_err(|why| tool_error(format!("cannot create the samples in {directory}: {why}")))?;
    Ok(Outcome::Clean)
}

fn freeze(runner: Runner, documents: &[Document], directory: &str) -> io::Result<()> {
    fs::create_dir_all(format!("{directory}/logs"))?;
    let mut messages = File::create_new(format!("{directory}/messages.jsonl"))?;
    let mut seen = BTreeSet::new();
    let mut is_new = |value: &Value| {
        let before = seen.len();
        seen.extend(leaves(value).into_iter().map(shape));
        seen.len() > before
    };
    let options = RunOptions { messages: true, ..RunOptions::default() };
    for plan in documents.iter().map(|document| document.plan(1)) {
        if world_of(&plan) != WorldKind::Messages || plan.finalizes_release() {
            continue;
        }
        let mut log: BTreeMap<_, LogEntry> = BTreeMap::new();
        for message in run_in_thread(runner, &plan, &options).messages {
            let entries = &message[0]["Stamped"][1]["Raft"]["call"]["Append"]["entries"];
            for entry in entries.as_array().into_iter().flatten() {
                if let Some(command) = entry["content"].get("Command") {
                    log.insert(
                        entry["id"]["index"].as_u64(),
                        serde_json::from_value(command.clone())?,
                    );
                }
            }
            if is_new(&message) {
                writeln!(messages, "{message}")?;
            }
        }
        let (mut control, mut text, mut needed) = (ControlState::default(), String::new(), 0);
        for entry in log.values() {
            let (command, effects) = (json!(entry.command), effects_of(entry, &mut control));
            text += &format!("{}\n", json!([entry, effects]));
            let kind = command.as_object().and_then(|it| it.keys().next()).cloned();
            if is_new(&json!({ kind.unwrap_or_default(): [command, effects] })) {
                needed = text.len();
            }
        }
        if needed > 0 {
            fs::write(format!("{directory}/logs/{}.jsonl", plan.name), &text[..needed])?;
        }
    }
    Ok(())
}

/// Applies an entry. Returns the result, and the values of the control state that have changed.
pub fn effects_of(entry: &LogEntry, control: &mut ControlState) -> BTreeMap<String, Value> {
    // The default settings of a new state may differ between releases.
    let before = if control.version == 0 { BTreeMap::new() } else { leaves(&json!(control)) };
    let applied = control.apply_entry(entry, Rules::ALL_KEPT);
    let after = leaves(&json!(control));
    let removed = before.keys().filter(|path| !after.contains_key(*path));
    let mut effects = leaves(&json!({ "result": applied }));
    effects.extend(removed.map(|path| (path.clone(), "-".into())));
    effects.extend(after.into_iter().filter(|(path, value)| before.get(path) != Some(value)));
    effects
}

/// All plain values by their paths. Sentences for people are left out, because they may change.
fn leaves(value: &Value) -> BTreeMap<String, Value> {
    let (mut leaves, mut open) = (BTreeMap::new(), vec![(String::new(), value)]);
    while let Some((path, value)) = open.pop() {
        if let Value::Object(fields) = value {
            open.extend(fields.iter().map(|(name, field)| (format!("{path}/{name}"), field)));
        } else if let Value::Array(items) = value {
            // The entries of the history keep their numbers when older ones are dropped.
            let key = |at: u64, item: &Value| item["number"].as_u64().unwrap_or(at);
            open.extend((0..).zip(items).map(|(at, it)| (format!("{path}/{}", key(at, it)), it)));
        } else if value.as_str().is_some_and(|text| text.contains(' ')) {
            leaves.insert(path, "…".into());
        } else if !value.is_null() {
            leaves.insert(path, value.clone());
        }
    }
    leaves
}

/// A path without its numbers, and with the value if that may be the name of a variant.
fn shape((path, value): (String, Value)) -> String {
    let name = value.as_str().filter(|text| !text.contains(char::is_numeric));
    path.replace(char::is_numeric, "") + name.unwrap_or_default()
}
