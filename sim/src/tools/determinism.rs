//! `determinism`: checks that a seed always produces the same trace.

use std::collections::BTreeMap;
use std::process::Command;

use clap::Args;
use serde_json::json;

use crate::report::{RunOptions, Runner};
use crate::scenario::{BadInput, Plan};

use super::{Outcome, Seeds, WorldArg, parse_seeds, read_profile, run_in_thread, tool_error};

#[derive(Args)]
pub(super) struct DeterminismArgs {
    /// The seeds: `1..20` includes both ends.
    #[arg(long, value_parser = parse_seeds, default_value = "1..20")]
    seeds: Seeds,
    /// The profile or scenario (TOML file). Default: the whole generator.
    #[arg(long)]
    profile: Option<String>,
    #[command(flatten)]
    world: WorldArg,
    /// Test the check itself: add randomness that no seed controls. The command succeeds if every
    /// seed is reported as different.
    #[arg(long)]
    canary: bool,
    /// Print one JSON object on standard output and nothing else.
    #[arg(long)]
    json: bool,
}

#[derive(Args)]
pub(super) struct TraceHashArgs {
    profile: Option<String>,
    #[arg(long)]
    seed: u64,
    #[arg(long)]
    canary: bool,
    #[command(flatten)]
    world: WorldArg,
}

pub(super) fn determinism(runner: Runner, args: &DeterminismArgs) -> Result<Outcome, BadInput> {
    let document = read_profile(args.profile.as_deref())?;
    args.world.prepare()?;
    let hash = |seed: u64| hash_of(runner, &document.plan(seed), args.world, args.canary);
    // Forwards, then backward: the second run of each seed has other runs before it.
    let first: BTreeMap<u64, u64> = args.seeds.iter().map(|seed| (seed, hash(seed))).collect();
    let mut differing = Vec::new();
    for seed in args.seeds.iter().rev() {
        let second = hash(seed);
        let third = in_a_fresh_process(args, seed)?;
        if second != first[&seed] || third != first[&seed] {
            eprintln!(
                "seed {seed}: trace hash {:016x} in the first run, {second:016x} in the second, \
                 {third:016x} in a new process",
                first[&seed]
            );
            differing.push(seed);
        }
    }
    let count = args.seeds.count();
    let unlike = differing.len() as u64;
    let clean = unlike == if args.canary { count } else { 0 };
    if args.json {
        let object = json!({
            "profile": document.base().name, "seeds": count, "differing": differing,
            "canary": args.canary, "clean": clean,
        });
        println!("{object}");
    } else {
        println!("{count} seeds, 3 runs each: {unlike} with different traces");
        if args.canary && clean {
            println!("as expected, the added randomness was detected in every seed");
        } else if args.canary {
            println!("the added randomness was NOT detected in {} seeds", count - unlike);
        }
    }
    Ok(if clean { Outcome::Clean } else { Outcome::Violation })
}

pub(super) fn trace_hash(runner: Runner, args: &TraceHashArgs) -> Result<Outcome, BadInput> {
    let document = read_profile(args.profile.as_deref())?;
    args.world.prepare()?;
    println!("{:016x}", hash_of(runner, &document.plan(args.seed), args.world, args.canary));
    Ok(Outcome::Clean)
}

fn hash_of(runner: Runner, plan: &Plan, world: WorldArg, canary: bool) -> u64 {
    run_in_thread(runner, plan, &RunOptions { canary, ..world.options_for(plan) }).trace_hash
}

fn in_a_fresh_process(args: &DeterminismArgs, seed: u64) -> Result<u64, BadInput> {
    let program = std::env::current_exe()
        .map_err(|error| tool_error(format!("cannot find the path of this program: {error}")))?;
    let mut command = Command::new(program);
    command.arg("trace-hash").args(&args.profile).arg("--seed").arg(seed.to_string());
    command.args(args.world.world.into_iter().flat_map(|world| ["--world", world.name()]));
    if args.canary {
        command.arg("--canary");
    }
    let output = command
        .output()
        .map_err(|error| tool_error(format!("cannot start a new process: {error}")))?;
    let text = String::from_utf8_lossy(&output.stdout);
    u64::from_str_radix(text.trim(), 16).map_err(|_| {
        let errors = String::from_utf8_lossy(&output.stderr).replace('\n', " ");
        tool_error(format!("the new process printed no hash for seed {seed}: {text} {errors}"))
    })
}
