//! Tests the output of `sim`: JSON, saved plans and timelines.

use std::fs;
use std::path::Path;
use std::process::Stdio;

use serde_json::json;

use super::support::{root, run_sim, sim};

const HEAD: &str = "claim = \"c\"\nduration = \"3s\"\n";

/// Writes a file for a test, and returns its path.
fn file(name: &str, text: &str) -> String {
    let path = format!("{}/{name}", env!("CARGO_TARGET_TMPDIR"));
    fs::write(&path, text).expect("the directory exists");
    path
}

#[track_caller]
fn object(arguments: &[&str]) -> serde_json::Value {
    let output = run_sim(arguments);
    let said = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    assert_eq!(said.lines().count(), 1, "{arguments:?} said {said}");
    serde_json::from_str(&said).expect("it is JSON")
}

#[test]
fn run_replay_and_determinism_print_one_json_object() {
    let file = "scenarios/requests/switchover.toml";
    for operation in ["run", "replay"] {
        let object = object(&[operation, file, "--json"]);
        assert_eq!(object["clean"], true);
        assert_eq!(object["report"]["failovers"], 1);
    }
    let object = object(&["determinism", "--profile", file, "--seeds", "1..2", "--json"]);
    assert_eq!(object["clean"], true);
    assert_eq!(object["seeds"], 2);
    assert_eq!(object["differing"], serde_json::json!([]));
}

/// Skipped seeds are listed with the reason, and do not count as runs.
#[test]
fn a_sweep_reports_the_seeds_that_its_world_cannot_run() {
    let event = "[[random_event]]\nat = \"1s\"\nprobability = 0.5\nfault = \"half-open\"";
    let profile = file("half-open.toml", &format!("{HEAD}{event}\ntarget = \"one\"\n"));
    let sweep = ["sweep", &profile, "--seeds", "1..8", "--json"];
    let everywhere = object(&sweep);
    assert_eq!((everywhere["runs"].as_u64(), &everywhere["skipped"]), (Some(8), &json!({})));
    let messages = object(&[&sweep[..], &["--world", "messages"]].concat());
    let skipped = messages["skipped"].as_object().expect("reasons").values();
    let skipped: u64 = skipped.filter_map(serde_json::Value::as_u64).sum();
    assert!(skipped > 0 && messages["runs"] == 8 - skipped, "{messages}");
}

/// The sweeps run in an empty directory, because the generator is built into the program.
#[test]
fn resumed_and_merged_shards_have_the_same_results_as_one_sweep() {
    let directory = Path::new(env!("CARGO_TARGET_TMPDIR")).join("shards");
    let _ = fs::remove_dir_all(&directory);
    fs::create_dir_all(&directory).unwrap();
    let run = |words: &str| {
        let words: Vec<&str> = words.split(' ').collect();
        sim(&words).current_dir(&directory).output().unwrap().status.code()
    };
    let results = |name: &str| {
        let text = fs::read_to_string(directory.join(name)).unwrap();
        let mut results: serde_json::Value = text.parse().unwrap();
        results["cpu_ms"].take();
        results
    };
    for words in [
        "sweep --seeds 1..6 --jobs 2 --results whole.json",
        "sweep --seeds 1..6 --shard 1/2 --results first.json",
        "sweep --seeds 5 --results second.json",
        "sweep --seeds 1..6 --shard 2/2 --results second.json",
        "merge first.json second.json --results merged.json",
    ] {
        assert_eq!(run(words), Some(0), "{words}");
    }
    assert_eq!(results("merged.json"), results("whole.json"));
    assert_eq!(results("merged.json")["runs"], 6);
    assert_eq!(run("merge first.json whole.json"), Some(2), "no seed counts twice");
    assert_eq!(run("sweep --mutant reuse-epoch --results whole.json"), Some(2), "another sweep");
    assert_eq!(run("sweep --seeds 1..1000000000 --within 1s"), Some(0));
}

#[test]
fn a_sweep_fails_if_a_check_applies_too_rarely() {
    let profile = "[swarm]\nonly = [\"log-stall\"]\nlongest = [\"brief\"]\nlayouts = [\"one\"]";
    let profile = file("harmless.toml", &format!("{HEAD}{profile}\n[floors]\nI3 = 1.0\n"));
    let output = run_sim(&["sweep", &profile, "--seeds", "1..20"]);
    assert_eq!(output.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&output.stderr).contains("I3 applied in only 0.0%"));
}

#[test]
fn a_blind_search_reports_its_score() {
    let search = ["mutants", "--blind", "--only", "reuse-epoch", "--floor", "100", "--json"];
    let scores = object(&search);
    assert!(scores[0]["runs"].as_u64() >= Some(1) && scores[0]["caught_by"].is_string());
    let output = run_sim(&[&search[..], &["--budget", "0s"]].concat());
    assert_eq!(output.status.code(), Some(1));
}

#[test]
fn the_trace_and_the_violation_have_the_times_of_the_plan() {
    let event = "[[event]]\nat = \"1s\"\nfault = \"power-loss\"\ntarget = \"primary\"";
    let scenario = file("clock.toml", &format!("{HEAD}{event}\n"));
    for (detail, time) in [("--trace=brief", "1.000s"), ("--trace=all", "1.0000s")] {
        let trace = String::from_utf8(run_sim(&["run", &scenario, detail]).stdout).unwrap();
        let line = trace.lines().find(|line| line.contains("power loss: n")).expect("the fault");
        assert!(line.trim_start().starts_with(time), "{line}");
    }
}

/// Some of these seeds fail because of the mutant. The result must not depend on the number of
/// jobs.
#[test]
#[ignore = "slow"]
fn a_sweep_stops_at_the_lowest_failing_seed_with_any_number_of_jobs() {
    let ended = |jobs: &str| {
        let arguments = [
            &["sweep", "--mutant", "reuse-epoch"][..],
            &["--seeds", "3..40", "--json", "--no-shrink", "--jobs", jobs],
        ];
        let output = run_sim(&arguments.concat());
        let said = serde_json::from_slice::<serde_json::Value>(&output.stdout);
        let said = said.expect("it is JSON");
        let what =
            ["seeds", "runs", "failed", "applied", "rare_states"].map(|key| said[key].clone());
        (output.status.code(), what)
    };
    let alone = ended("1");
    assert_eq!(alone.0, Some(1));
    assert_eq!(ended("4"), alone);
}

/// Tests one mutant with a generated plan of many events, and one with a scenario of a few events.
#[test]
fn the_failure_of_a_mutant_is_shrunk_to_six_events_and_drawn() {
    let wanted = ["forget-vote", "elect-without-detaching"];
    // A number of tries gives the same result on fast and slow computers.
    let mut arguments = vec!["mutants", "--shrink", "--tries", "100", "--within", "10m"];
    arguments.extend(["--jobs", "2", "--json"]);
    arguments.extend(wanted.iter().flat_map(|name| ["--only", name]));
    let object = object(&arguments);
    for name in wanted {
        let shrunk = &object["shrunk"][name];
        let events = |key: &str| shrunk[key].as_u64().expect("a number of events");
        assert!(events("after") <= 6 && events("after") <= events("before"), "{name}: {shrunk}");
        let file = |key: &str| {
            let path = shrunk[key].as_str().expect("a path");
            std::fs::read_to_string(root().join(path)).expect("the file that it names")
        };
        assert!(file("plan").contains(&format!("name = \"{name}\"")), "{name}");
        let (page, invariant) = (file("page"), object["killed_by"][name].as_str());
        let marked = format!("<strong>{} at ", invariant.expect("what killed it"));
        assert!(page.contains(&marked) && page.contains("<svg"), "{name}");
    }
    assert!(object["shrunk"][wanted[0]]["before"].as_u64() > Some(6));
}

/// Draws a run into a file with this name, and returns the file's text.
fn drawn(name: &str) -> String {
    let file = format!("{}/{name}", env!("CARGO_TARGET_TMPDIR"));
    let scenario = "scenarios/quorum/quorum-partitioned-primary.toml";
    let output = run_sim(&["timeline", scenario, "-o", &file]);
    let said = String::from_utf8_lossy(&output.stdout).into_owned();
    assert_eq!((output.status.code(), said), (Some(0), format!("{file}: no violation\n")));
    std::fs::read_to_string(file).expect("the file that it wrote")
}

#[test]
fn a_timeline_page_is_self_contained_and_reproducible() {
    let page = drawn("page.html");
    for foreign in ["http", "<script", "<link", "<img", "@import"] {
        assert!(!page.contains(foreign), "a page that stands alone has no {foreign}");
    }
    assert_eq!(page.matches("url(").count(), page.matches("url(#").count());
    for text in
        [">n1<", ">n2<", ">n3<", "partition", "primary e2", "name=\"viewport\"", "@media print"]
    {
        assert!(page.contains(text), "{text} is not on the page");
    }
    assert!(page == drawn("page-again.html"), "the same run is the same page");
}

#[test]
fn a_timeline_in_svg_format_is_a_self_contained_picture() {
    let picture = drawn("overview.svg");
    assert!(picture.starts_with("<svg xmlns=\"http://www.w3.org/2000/svg\""), "{picture}");
    assert!(picture.ends_with("</svg>\n") && picture.matches("<svg").count() == 1);
    for foreign in ["<script", "<image", "href", "@import", "url("] {
        assert!(!picture.contains(foreign), "the picture contains {foreign}");
    }
    for text in [">n1<", ">n2<", ">n3<", "partition", "n2 accepts writes", "no commits for"] {
        assert!(picture.contains(text), "{text} is not in the picture");
    }
}

#[test]
fn a_closed_pipe_ends_the_program_without_an_error() {
    for arguments in [
        &["list"][..],
        &["run", "scenarios/requests/switchover.toml", "--trace"],
        &["run", "scenarios/requests/switchover.toml", "scenarios/requests/switchover.toml"],
        &[
            "determinism",
            "--profile",
            "scenarios/requests/switchover.toml",
            "--seeds",
            "1",
            "--json",
        ],
    ] {
        let child = sim(arguments).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        let mut child = child.expect("the program was built with this test");
        drop(child.stdout.take());
        let output = child.wait_with_output().expect("the program ends");
        let said = String::from_utf8_lossy(&output.stderr);
        assert_eq!((output.status.code(), said.as_ref()), (Some(0), ""), "{arguments:?}");
    }
}
