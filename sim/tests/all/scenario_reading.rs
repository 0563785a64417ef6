//! Scenarios and profiles are parsed strictly, and every error has a line and a column.

use std::time::Duration;

use sim::scenario::{Document, Fault, Plan, outside_guarantee, read};

use super::house::document;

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
        (freeze.replace("primary", "sync-standby"), "`sync-standby` does not exist in async mode"),
        (format!("{freeze}with_clock = true"), "add `overlap = \"reported\"`"),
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
    let budget = "[[swarm.fault]]\nfault = [\"loss\", \"reorder\"]\n";
    for (text, expected) in [
        ("[cluster]\nlease = \"1h\"", "4:9: `lease`: invalid duration"),
        ("[cluster]\nzones = [[1], [-2]]", "4:16: `zones` must be an integer"),
        ("[workload]\nreaders = 1\nwriter = 1", "5:1: unknown key `writer` in `[workload]`"),
        (&format!("{event}{event}for = \"1s\""), "11:7: this fault happens once"),
        (&format!("{budget}percent = \"1..101\""), "5:11: `percent` must be at most 100"),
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
    let text = "claim = \"c\"\nduration = \"10s\"\n[swarm]\nnodes = [3]\nmodes = [\"async\"]\n\
                start = \"1s..9s\"\n[[swarm.fault]]\nfault = \"clock-rate\"\ntarget = \"all\"\n\
                ppm = \"-1..1\"\n";
    let profile = sim::scenario::read("rates.toml", text).expect("a profile");
    for seed in 0..50 {
        assert_eq!(profile.plan(seed).events.len(), 1, "{seed}");
    }
}
