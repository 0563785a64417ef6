//! Scenarios and profiles are parsed strictly, and every error has a line and a column.

use std::time::Duration;

use itertools::Itertools;
use pg_replica_protocol::control::Settings;
use sim::scenario::{Document, Fault, Plan, outside_guarantee, read};

use super::support::document;

fn plan(text: &str) -> Plan {
    match read("x.toml", text) {
        Ok(Document::Plan(plan)) => *plan,
        Ok(Document::Profile(_)) => panic!("a plan was expected"),
        Err(bad) => panic!("{bad}"),
    }
}

fn error(text: &str) -> String {
    match read("x.toml", text) {
        Ok(_) => panic!("accepted:\n{text}"),
        Err(bad) => bad.to_string(),
    }
}

#[track_caller]
fn assert_error(text: &str, expected: &str) {
    let message = error(text);
    assert!(message.contains(expected), "{text}\n=> {message}\nwithout: {expected}");
    assert_eq!(message.lines().count(), 1, "{message}");
}

const HEAD: &str = "claim = \"c\"\nduration = \"60s\"\n";

#[test]
fn the_example_in_the_documentation_is_valid() {
    let plan = plan(
        "claim = \"A primary cut off together with its clients acknowledges nothing.\"\n\
         duration = \"60s\"\n\
         [cluster]\nnodes = 3\nmode = \"async\"\n[workload]\nwriters = 4\n\
         [[event]]\nat = \"10s\"\nfault = \"partition\"\n\
         sides = [\"primary + clients:2\", \"others\"]\nfor = \"30s\"\n\
         [expect]\nwritable_within = \"5s\"\nlost_acknowledged = 0\n",
    );
    assert_eq!(plan.name, "x");
    assert_eq!(plan.events.len(), 1);
    assert_eq!(plan.events[0].lasts, Some(Duration::from_secs(30)));
    assert!(matches!(plan.events[0].fault, Fault::Partition { .. }));
}

#[test]
fn errors_are_one_sentence_with_line_and_column() {
    let event = |keys: &str| format!("{HEAD}[[event]]\nat = \"1s\"\n{keys}\n");
    let power_loss = event("fault = \"power-loss\"");
    let freeze = event("fault = \"freeze\"\nprocess = \"host\"\ntarget = \"primary\"");
    let in_async_mode = |text: String| format!("{text}\n[cluster]\nmode = \"async\"\n");
    let cases: &[(String, &str)] = &[
        (format!("{HEAD}color = 1\n"), "x.toml:3:1: unknown key `color`"),
        ("claim = \"\"\nduration = \"5s\"".into(), "x.toml:1:9: `claim` is empty"),
        ("duration = \"5s\"".into(), "needs `claim`"),
        (format!("{HEAD}[cluster]\nnodes = 4\n"), "must be odd"),
        (format!("{HEAD}[cluster]\nmode = \"sync\"\n"), "x.toml:4:8: unknown mode \"sync\""),
        (format!("{HEAD}[cluster]\nlease = \"100ms\"\n"), "at least three heartbeats"),
        (freeze.replace("1s", "61s"), "the run ends at 60s"),
        (
            format!("{power_loss}target = \"node:4\""),
            "x.toml:6:10: unknown member 4; the members are 1, 2, 3",
        ),
        (power_loss, "the fault `power-loss` needs `target`"),
        (format!("{freeze}for = \"0s\""), "x.toml:8:7: `for` must be longer than 0"),
        (
            event("fault = \"partition\"\nshape = \"halves\"\ntarget = \"one\""),
            "x.toml:7:1: unknown key `target` in the fault `partition`",
        ),
        (event("fault = \"meteor\""), "x.toml:5:9: unknown fault \"meteor\""),
        (freeze.replace("\"1s\"", "1"), "`at` must be a text"),
        (
            in_async_mode(freeze.replace("primary", "sync-standby")),
            "`sync-standby` does not exist in async mode",
        ),
        (in_async_mode(format!("{freeze}with_clock = true")), "add `overlap = \"reported\"`"),
        (format!("{HEAD}[expect]\nprimary = \"node:9\"\n"), "member 9, which never exists"),
        (format!("{HEAD}[expect]\nviolation = \"I3\"\n"), "only allowed together with a [mutant]"),
        (format!("{HEAD}[mutant]\nname = \"gremlin\"\n"), "unknown mutant"),
        ("claim = \"c\nduration".into(), "x.toml:2:9: key with no value"),
        (format!("version = 2\n{HEAD}"), "x.toml:1:11: the file has format 2"),
    ];
    cases.iter().for_each(|(text, expected)| assert_error(text, expected));
}

#[test]
fn an_error_is_found_at_any_depth_and_names_its_key() {
    let event = "[[event]]\nat = \"1s\"\nfault = \"request\"\nrequest = \"pause\"\n";
    let budget = "[[random_event]]\nfault = [\"loss\", \"reorder\"]\n";
    for (text, expected) in [
        ("[cluster]\nlease = \"1h\"", "4:9: `lease`: invalid duration"),
        ("[cluster]\nzones = [[1], [-2]]", "4:16: `zones` must be an integer"),
        ("[workload]\nreaders = 1\nwriter = 1", "5:1: unknown key `writer` in `[workload]`"),
        (&format!("{event}{event}for = \"1s\""), "11:7: this fault happens once"),
        (&format!("{budget}percent = \"1..101\""), "5:11: `percent` must be at most 100"),
        ("[swarm]\nonly = [\"crash\", \"meteor\"]", "4:18: unknown name \"meteor\""),
        ("[cluster]\nlease = [\"2s\", \"1h\"]\n[swarm]", "4:9: `lease`: invalid duration"),
        ("[swarm]\n[floors]\nI99 = 0.1", "5:7: unknown check \"I99\""),
        ("[cluster]\nzones = [[1], [2]]\nround_trips.1-3 = \"1s\"", "5:19: `1-3` must name"),
        (&format!("{budget}percent = 1\nto = \"x\""), "6:6: `to`: unknown target"),
    ] {
        assert_error(&format!("{HEAD}{text}"), expected);
    }
}

#[test]
fn an_error_in_a_generated_plan_mentions_other_versions() {
    let text = format!("{HEAD}[[event]]\nat = \"1s\"\nfault = \"earthquake\"\n");
    let (ours, kept) = (error(&text), error(&format!("version = 1\n{text}")));
    assert!(!ours.contains("another version"), "{ours}");
    assert!(kept.contains("unknown fault \"earthquake\""), "{kept}");
    assert!(kept.ends_with("another version of this program"), "{kept}");
}

#[test]
fn a_generated_plan_is_read_from_its_file_unchanged() {
    let profile = document("chaos/profiles/everything.toml");
    for seed in 0..300 {
        let drawn = profile.plan(seed);
        assert_eq!(drawn, profile.plan(seed), "seed {seed} stands for one plan");
        let read = plan(&drawn.to_toml());
        assert_eq!(read, drawn, "seed {seed}:\n{}", drawn.to_toml());
        assert_eq!(read.hash(), drawn.hash());
    }
}

#[test]
fn a_short_file_has_the_same_plan_without_the_default_values() {
    let event = "[[event]]\nat = \"1s\"\nfault = \"freeze\"\nprocess = \"host\"\ntarget = \"one\"";
    let full = plan(&format!("{HEAD}[cluster]\nlease = \"2s\"\n{event}"));
    let short = full.to_short_toml();
    assert_eq!(plan(&short), full);
    let keys = short.lines().filter_map(|line| Some(line.split_once(" = ")?.0)).sorted();
    let needed = "at claim duration fault lease name process target version";
    assert_eq!(keys.collect_vec().join(" "), needed);
}

#[test]
fn a_scenario_has_the_settings_of_the_product_by_default() {
    let (cluster, settings) = (plan(HEAD).cluster, Settings::default());
    assert_eq!((cluster.mode, cluster.timing), (settings.mode, settings.timing));
    assert_eq!(cluster.max_lag_bytes, settings.max_lag_bytes);
}

/// The parser lists all names in its error.
#[test]
fn the_generator_draws_every_fault_and_every_request() {
    let profile = document("chaos/profiles/everything.toml");
    let drawn: String = (0..6_000).map(|seed| profile.plan(seed).to_toml()).collect();
    for (key, keys) in [("fault", "fault"), ("request", "fault = \"request\"\nrequest")] {
        let error = error(&format!("{HEAD}[[event]]\nat = \"1s\"\n{keys} = \"?\""));
        let (_, names) = error.split_once("expected one of ").expect("a list of names");
        let is_missing = |name: &&str| !drawn.contains(&format!("{key} = \"{name}\""));
        assert_eq!(names.split(", ").filter(is_missing).collect_vec(), [""; 0]);
    }
}

#[test]
fn the_guarantee_covers_every_generated_plan() {
    let profile = document("chaos/profiles/everything.toml");
    let mut hashes = std::collections::BTreeSet::new();
    for seed in 0..500 {
        let drawn = profile.plan(seed);
        assert_eq!(outside_guarantee(&drawn), None, "seed {seed}");
        hashes.insert(drawn.hash());
    }
    assert!(hashes.len() > 495, "only {} different plans of 500", hashes.len());
}

#[test]
fn a_range_of_clock_rates_across_zero_always_gives_a_fault() {
    let text = "claim = \"c\"\nduration = \"10s\"\n[[random_event]]\nat = \"1s..9s\"\n\
                fault = \"clock-rate\"\ntarget = \"all\"\nppm = \"-1..1\"\n";
    let profile = sim::scenario::read("rates.toml", text).expect("a profile");
    for seed in 0..50 {
        assert_eq!(profile.plan(seed).events.len(), 1, "{seed}");
    }
}
