//! On invalid input, `sim` exits with code 2 and prints a one-sentence error with its location. It
//! does not run anything or write any files.

use std::fs;
use std::path::Path;
use std::process::Output;

use super::support;

const HEAD: &str = "claim = \"c\"\nduration = \"60s\"\n";

fn sim(arguments: &[&str]) -> Output {
    let mut command = support::sim(arguments);
    command.current_dir(env!("CARGO_TARGET_TMPDIR"));
    command.output().expect("the program was built with this test")
}

/// Writes a file with this name and text, and returns its path.
fn file(name: &str, text: &str) -> String {
    let path = format!("{}/{name}", env!("CARGO_TARGET_TMPDIR"));
    fs::write(&path, text).expect("the directory for tests can be written to");
    path
}

/// Runs the program and expects one line on standard error, with this beginning and this content.
#[track_caller]
fn assert_refused(arguments: &[&str], beginning: &str, contains: &str) {
    let output = sim(arguments);
    let said = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{arguments:?} said {said}");
    assert_eq!(String::from_utf8_lossy(&output.stdout), "", "{arguments:?}");
    assert_eq!(said.lines().count(), 1, "{arguments:?} said {said}");
    assert!(said.starts_with(beginning), "{arguments:?} said {said}, not {beginning}");
    assert!(said.contains(contains), "{arguments:?} said {said}, without {contains}");
}

/// Expects that the parser of the command line refuses the arguments with these words.
#[track_caller]
fn assert_usage_refused(arguments: &[&str], contains: &str) {
    let output = sim(arguments);
    let said = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{arguments:?} said {said}");
    assert!(said.contains(contains), "{arguments:?} said {said}, without {contains}");
}

/// Runs a scenario with this text, and expects an error at this line and column.
#[track_caller]
fn assert_file_refused(name: &str, text: &str, place: &str, contains: &str) {
    let path = &file(name, text);
    assert_refused(&["run", path], &format!("{path}:{place}: "), contains);
}

#[test]
fn an_unknown_key_is_refused_with_a_list_of_known_keys() {
    let text = format!("{HEAD}color = \"red\"\n");
    assert_file_refused("unknown-key.toml", &text, "3:1", "unknown key `color` in the file");
}

#[test]
fn a_time_after_the_end_is_refused() {
    let text = format!("{HEAD}[[event]]\nat = \"61s\"\nfault = \"power-loss\"\ntarget = \"one\"\n");
    assert_file_refused("late.toml", &text, "4:6", "the run ends at 60s");
}

#[test]
fn an_invalid_duration_is_refused() {
    let text =
        format!("{HEAD}[[event]]\nat = \"soon\"\nfault = \"power-loss\"\ntarget = \"one\"\n");
    assert_file_refused("no-time.toml", &text, "4:6", "invalid duration \"soon\"");
}

#[test]
fn a_target_that_does_not_exist_is_refused() {
    let text =
        format!("{HEAD}[[event]]\nat = \"1s\"\nfault = \"power-loss\"\ntarget = \"node:4\"\n");
    assert_file_refused("no-target.toml", &text, "6:10", "unknown member 4");
}

#[test]
fn a_target_that_can_never_exist_is_refused() {
    for (name, cluster, event, why) in [
        (
            "no-sync",
            "[cluster]\nmode = \"async\"\n",
            "fault = \"crash-loop\"\nprocess = \"postgres\"\nperiod = \"1s\"\nfor = \"9s\"\n\
             target = \"sync-standby\"",
            "`sync-standby` does not exist in async mode",
        ),
        (
            "witness",
            "[cluster]\nnodes = 2\nwitnesses = 1\n",
            "fault = \"postgres-hang\"\ntarget = \"node:3\"",
            "member 3 is a witness and has no PostgreSQL",
        ),
        (
            "single",
            "[cluster]\nnodes = 1\n",
            "fault = \"loss\"\npercent = 10\ntarget = \"others\"",
            "a cluster with one node has no `others`",
        ),
    ] {
        let text = format!("{HEAD}{cluster}[[event]]\nat = \"1s\"\n{event}\n");
        let path = &file(&format!("{name}.toml"), &text);
        assert_refused(&["run", path], &format!("{path}:"), why);
    }
}

#[test]
fn an_event_without_effect_fails_a_scenario_but_not_a_generated_plan() {
    let event = "[[event]]\nat = \"1s\"\nfault = \"request\"\nrequest = \"switchover\"\n\
                 to = \"old-primary\"\nanswer = \"done\"\n";
    let head = "claim = \"c\"\nduration = \"3s\"\n";
    let written = file("misses.toml", &format!("{head}{event}"));
    let drawn = file("misses-drawn.toml", &format!("{head}generated = true\n{event}"));
    let code = |path: &str| {
        let output = sim(&["run", path]);
        (output.status.code(), String::from_utf8_lossy(&output.stdout).into_owned())
    };
    let (failed, said) = code(&written);
    assert_eq!(failed, Some(1), "{said}");
    assert!(said.contains("expect at") && said.contains("had no effect: request"), "{said}");
    assert_eq!(code(&drawn).0, Some(0));
}

#[test]
fn an_even_number_of_voters_is_refused() {
    let text = format!("{HEAD}[cluster]\nnodes = 4\n");
    assert_file_refused("even.toml", &text, "4:9", "must be odd");
}

#[test]
fn an_unknown_mutant_is_refused_in_a_file_and_on_the_command_line() {
    let text = format!("{HEAD}[mutant]\nname = \"gremlin\"\n");
    assert_file_refused(
        "gremlin.toml",
        &text,
        "4:8",
        "unknown mutant \"gremlin\"; expected one of ",
    );
    assert_usage_refused(&["mutants", "--only", "gremlin"], "unknown mutant");
}

#[test]
fn a_file_with_invalid_toml_is_refused() {
    assert_file_refused("torn.toml", "claim = \"c\nduration", "2:9", "");
}

#[test]
fn a_scenario_that_no_world_can_run_is_refused() {
    let text = format!("messages_only = \"why\"\nsockets_only = \"why\"\n{HEAD}");
    assert_file_refused("no-world.toml", &text, "1:1", "exclude each other");
}

#[test]
fn a_name_that_is_a_path_is_refused() {
    for name in ["../up", "/etc", "a/b", "..", ".", ""] {
        let text = format!("{HEAD}name = \"{name}\"\n");
        assert_file_refused("elsewhere.toml", &text, "3:8", "one word and not a path");
    }
}

#[test]
fn zero_jobs_are_refused() {
    assert_usage_refused(&["sweep", "x.toml", "--jobs", "0"], "'0' for '--jobs <JOBS>'");
}

#[test]
fn a_file_of_a_newer_format_is_refused() {
    assert_file_refused("newer.toml", &format!("version = 2\n{HEAD}"), "1:11", "format 2");
}

#[test]
fn a_missing_file_is_refused_by_every_command() {
    for arguments in [
        &["run", "missing.toml"][..],
        &["run", "missing.toml", "--trace"],
        &["sweep", "missing.toml", "--seeds", "1..2"],
        &["replay", "missing.toml"],
        &["determinism", "--profile", "missing.toml"],
        &["mutants", "--blind", "--profile", "missing.toml", "--only", "reuse-epoch"],
        &["shrink", "missing.toml"],
        &["timeline", "missing.toml", "-o", "missing.html"],
    ] {
        assert_refused(arguments, "missing.toml: cannot read this file: ", "No such file");
    }
    assert_refused(&["list", "missing"], "sim: cannot read the directory missing: ", "");
}

#[test]
fn one_bad_file_among_good_ones_stops_everything_before_it_begins() {
    let good = &file("good.toml", &format!("{HEAD}[workload]\nwriters = 1\n"));
    assert_refused(&["run", good, "missing.toml"], "missing.toml: cannot read this file", "");
}

#[test]
fn commands_for_plans_refuse_a_profile() {
    let text = format!("{HEAD}[swarm]\n");
    let path = &file("profile.toml", &text);
    for arguments in [&["replay", path][..], &["shrink", path], &["timeline", path, "-o", "p.html"]]
    {
        assert_refused(arguments, &format!("{path}: is a profile"), "");
    }
}

#[test]
fn a_plan_of_a_newer_format_is_neither_shrunk_nor_drawn() {
    let path = &file("newer-plan.toml", &format!("version = 2\n{HEAD}"));
    for arguments in [&["shrink", path][..], &["timeline", path, "-o", "newer-plan.html"]] {
        assert_refused(arguments, &format!("{path}:1:11: "), "format 2");
    }
    assert!(!Path::new(env!("CARGO_TARGET_TMPDIR")).join("newer-plan.html").exists());
}

#[test]
fn a_clean_plan_is_not_shrunk() {
    let path = &file("clean.toml", "claim = \"c\"\nduration = \"3s\"\n");
    let arguments = ["shrink", path, "-o", "clean-shrunk.toml"];
    assert_refused(
        &arguments,
        &format!("{path}: does not fail with this version"),
        "nothing to shrink",
    );
    assert!(!Path::new(env!("CARGO_TARGET_TMPDIR")).join("clean-shrunk.toml").exists());
}

#[test]
fn an_output_file_that_cannot_be_written_is_refused_before_the_search() {
    let text = "claim = \"c\"\nduration = \"5s\"\n[expect]\nfailovers = \"3\"\n";
    let path = &file("fails.toml", text);
    // A file is no directory.
    let place = format!("{path}/out");
    let told = format!("sim: cannot write {place}: ");
    assert_refused(&["shrink", path, "--within", "9m", "-o", &place], &told, "");
    assert_refused(&["timeline", path, "-o", &place], &told, "");
}

#[test]
fn missing_or_invalid_options_are_refused() {
    assert_usage_refused(&["shrink", "x.toml", "--within", "soon"], "invalid duration");
    assert_usage_refused(&["mutants", "--within", "9s"], "--shrink");
    assert_usage_refused(&["timeline", "x.toml"], "--out <FILE>");
}

#[test]
fn a_sweep_without_a_runnable_seed_is_refused_with_the_reason() {
    let event = "[[event]]\nat = \"1s\"\nfault = \"request\"\nrequest = \"failover\"\n\
                 answer = \"any\"\n";
    let path = &file("no-candidate.toml", &format!("{HEAD}{event}"));
    let arguments = ["sweep", path, "--world", "sockets", "--seeds", "1..3", "--json"];
    let told = format!("{path}: none of these seeds can run in this world: ");
    assert_refused(&arguments, &told, "needs a target for a failover");
}

#[test]
fn invalid_seeds_are_refused() {
    for seeds in ["5..1", "many", "1..", ""] {
        assert_usage_refused(&["sweep", "x.toml", "--seeds", seeds], "write 1..500");
    }
}
