//! Tests of the command line without a lab: bad input, missing requirements, and which scenarios
//! the processes world can run.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Output};

use chaos::unsupported::unsupported;
use sim::scenario::{Document, files_of, read_file};

/// The least number of scenarios that this world must be able to run.
const POSSIBLE_LEAST: usize = 115;

fn chaos(arguments: &[&str]) -> Output {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut command = Command::new(env!("CARGO_BIN_EXE_chaos"));
    command.current_dir(root).args(arguments).output().expect("the program starts")
}

#[test]
fn an_unreadable_file_gives_one_sentence_and_exit_code_2() {
    let output = chaos(&["run", "scenarios/no-such-thing.toml"]);
    let text = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{text}");
    assert!(text.contains("scenarios/no-such-thing.toml") && text.lines().count() == 1, "{text}");
}

#[test]
fn a_missing_program_is_named_with_a_remedy_and_exit_code_3() {
    let output = chaos(&["run", "scenarios/requests/switchover.toml", "--node", "/nowhere/node"]);
    let text = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(3), "{text}");
    assert!(text.contains("/nowhere/node does not exist: run `cargo build"), "{text}");
}

#[test]
fn bad_input_to_explore_is_named_and_gives_exit_code_2() {
    for (arguments, expected) in [
        (&["explore", "chaos/plans/none.toml"][..], "chaos/plans/none.toml: cannot read this file"),
        (&["explore", "scenarios/requests/switchover.toml"], "unknown field"),
        (&["explore", "--seeds", "1", "--actions", "docs"], "docs/helpers.sh: cannot read"),
        (&["explore", "--seeds", "one"], "write 1..500 or 7"),
        (&["explore"], "--seeds <A..B>"),
    ] {
        let output = chaos(arguments);
        let text = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(2) && text.contains(expected), "{text}");
    }
}

#[test]
fn explore_prints_the_plan_of_a_seed_without_a_lab() {
    let output = chaos(&["explore", "--seeds", "7", "--print", "--node", "/nowhere/node"]);
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && text.contains("seed = 7\n"), "{text}");
}

/// The output of `check` if only these programs are installed, each one a script of one line.
fn check_with(programs: &[(&str, &str)]) -> (Option<i32>, String) {
    let directory = std::env::temp_dir().join(format!("chaos-path-{}", std::process::id()));
    let directory =
        directory.join(programs.iter().map(|(name, _)| *name).collect::<String>() + "-only");
    fs::create_dir_all(&directory).expect("a directory");
    for (name, script) in programs {
        let file = directory.join(name);
        fs::write(&file, format!("#!/bin/sh\n{script}\n")).expect("a script");
        fs::set_permissions(&file, fs::Permissions::from_mode(0o755)).expect("its mode");
    }
    let mut command = Command::new(env!("CARGO_BIN_EXE_chaos"));
    let output = command.arg("check").env("PATH", &directory).output().expect("the program starts");
    let _ = fs::remove_dir_all(&directory);
    (output.status.code(), String::from_utf8_lossy(&output.stdout).into_owned())
}

#[test]
fn tools_that_are_not_installed_are_named_with_their_packages() {
    let (code, text) = check_with(&[]);
    assert_eq!(code, Some(3), "{text}");
    assert!(text.contains("`ip` is not installed: run `apt-get install iproute2`\n"), "{text}");
    assert!(text.contains("`nft` is not installed: run `apt-get install nftables`\n"), "{text}");
    let (_, text) = check_with(&[("ip", "exit 0")]);
    assert!(!text.contains("`ip`") && text.contains("`nft` is not installed"), "{text}");
}

#[test]
fn missing_support_for_namespaces_is_reported_in_one_sentence() {
    let refuses = "[ \"$1\" = -V ] || { echo 'Operation not permitted' >&2; exit 1; }";
    let (code, text) = check_with(&[("ip", refuses), ("nft", "exit 0"), ("setsid", "exit 0")]);
    assert_eq!(code, Some(3), "{text}");
    if !rustix::process::geteuid().is_root() {
        assert!(
            text.contains("creating network namespaces needs root: run this program as root\n"),
            "{text}"
        );
        return;
    }
    let sentences = text.lines().filter(|line| line.contains("Operation not permitted"));
    assert_eq!(sentences.count(), 1, "{text}");
    assert!(text.contains("cannot create network namespaces"), "{text}");
    assert!(text.contains("outside of the container"), "{text}");
}

#[test]
fn an_account_other_than_root_is_told_to_use_root() {
    if !rustix::process::geteuid().is_root() {
        return;
    }
    let mut command = Command::new(env!("CARGO_BIN_EXE_chaos"));
    let Ok(output) = command.arg("check").uid(65_534).current_dir("/").output() else {
        eprintln!("skipped: other accounts cannot run the program in its directory");
        return;
    };
    let text = String::from_utf8_lossy(&output.stdout);
    assert_eq!(output.status.code(), Some(3), "{text}");
    assert!(
        text.contains("creating network namespaces needs root: run this program as root\n"),
        "{text}"
    );
}

#[test]
fn most_scenarios_can_be_run_and_the_others_have_a_reason() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../scenarios");
    let mut possible = 0;
    for file in files_of(&[directory.to_string_lossy()]).expect("there are scenarios") {
        let document = read_file(&file).expect("a good scenario");
        let Document::Plan(plan) = document else { panic!("{file} is a profile") };
        match unsupported(&plan) {
            None => possible += 1,
            Some(why) => assert!(!why.is_empty(), "{} is skipped without a reason", plan.name),
        }
    }
    assert!(possible >= POSSIBLE_LEAST, "only {possible} scenarios can be run");
}

/// Otherwise the gate's step would pass with one scenario that ran and another that was skipped.
#[test]
fn the_scenarios_of_the_gate_can_be_run() {
    let gate = fs::read_to_string(harness::source_path("ci/check")).expect("the gate");
    let names = gate.split_once("scenarios/{").and_then(|(_, rest)| rest.split_once('}'));
    for name in names.expect("the gate's choice").0.split(',') {
        let file = harness::source_path(&format!("scenarios/{name}.toml"));
        let document = read_file(&file.to_string_lossy()).expect(name);
        assert_eq!(unsupported(&document.plan(document.base().seed)), None, "{name}");
    }
}
