//! Tests the output of `sim`: JSON, saved plans and timelines.

use serde_json::json;
use std::process::Stdio;

use super::house::{root, said_by_sim, sim};

/// The plan of one of these seeds has a failover without a target, which `sockets` cannot run.
const SEEDS_OF_BOTH_KINDS: &str = "4..5";

#[track_caller]
fn object(arguments: &[&str]) -> serde_json::Value {
    let output = said_by_sim(arguments);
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
    let profile = "chaos/profiles/everything.toml";
    let sweep = ["sweep", profile, "--seeds", SEEDS_OF_BOTH_KINDS, "--json"];
    let everywhere = object(&sweep);
    assert_eq!((everywhere["seeds"].as_u64(), &everywhere["skipped"]), (Some(2), &json!({})));
    let sockets = object(&[&sweep[..], &["--world", "sockets"]].concat());
    let why = "the HTTP interface needs a target for a failover";
    assert_eq!((sockets["seeds"].as_u64(), &sockets["skipped"]), (Some(1), &json!({ why: 1 })));
}

#[test]
fn a_sweep_does_not_fail_on_a_known_issue() {
    let directory = std::path::Path::new(env!("CARGO_TARGET_TMPDIR")).join("known-issues");
    std::fs::create_dir_all(&directory).unwrap();
    let file = directory.join("saved.toml").display().to_string();
    let sweep_with = |expected: &str| {
        let scenario = "claim = \"c\"\nduration = \"10s\"\n[expect]\nfailovers = 1\n";
        std::fs::write(&file, format!("# Expected failure: {expected}\n{scenario}")).unwrap();
        let known = directory.to_str().unwrap();
        said_by_sim(&["sweep", &file, "--seeds", "1..2", "--no-shrink", "--known-issues", known])
    };
    assert_eq!(sweep_with("something else").status.code(), Some(1));
    let output = sweep_with("0 failovers; expected 1");
    assert_eq!(output.status.code(), Some(0));
    assert!(String::from_utf8_lossy(&output.stderr).contains("known issue"));
}

#[test]
fn a_known_issue_does_not_excuse_a_safety_violation() {
    let directory = std::path::Path::new(env!("CARGO_TARGET_TMPDIR")).join("vague-known-issues");
    std::fs::create_dir_all(&directory).unwrap();
    std::fs::write(directory.join("saved.toml"), "# Expected failure: at\n").unwrap();
    let arguments = [
        &["sweep", "scenarios/async/async-node-frozen.toml", "--seeds", "1..2"][..],
        &["--mutant", "commit-fence-never-checks", "--no-shrink"],
        &["--known-issues", directory.to_str().unwrap()],
    ];
    assert_eq!(said_by_sim(&arguments.concat()).status.code(), Some(1));
}

/// Some of these seeds fail because of the mutant. The result must not depend on the number of
/// jobs.
#[test]
#[ignore = "release check"]
fn a_sweep_stops_at_the_lowest_failing_seed_with_any_number_of_jobs() {
    let ended = |jobs: &str| {
        let arguments = [
            &["sweep", "chaos/profiles/everything.toml", "--mutant", "guard-never-fires"][..],
            &["--seeds", "3..40", "--json", "--no-shrink", "--jobs", jobs],
        ];
        let output = said_by_sim(&arguments.concat());
        let said = serde_json::from_slice::<serde_json::Value>(&output.stdout);
        let said = said.expect("it is JSON");
        let what = ["seeds", "failed_seeds", "states", "sometimes"].map(|key| said[key].clone());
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
    let output = said_by_sim(&["timeline", scenario, "-o", &file]);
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
