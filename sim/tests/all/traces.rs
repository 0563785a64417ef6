//! Snapshots of the important events in typical runs, as `sim run --trace` prints them. A change in
//! pg_replica's behavior or messages appears here as a diff.
//!
//! `INSTA_UPDATE=always cargo test -p sim --test all traces` updates the snapshots.

use std::fmt::Write as _;

use sim::report::{RunOptions, TraceDetail};
use sim::scenario::read;
use sim::tools::run_in_thread;
use sim::world::run;

/// Three members in quorum-sync mode, so that no acknowledged row may be lost.
const THREE_MEMBERS: &str = "\
duration = \"20s\"
[cluster]
mode = \"quorum-sync\"
[workload]
writers = 2
readers = 0
";

/// The first event of a snapshot. The bootstrap is the same in every run, so one snapshot has it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum From {
    Bootstrap,
    FirstFault,
}

/// The events of a run, without numbers that would differ after every small change.
#[track_caller]
fn events(claim: &str, scenario: &str, from: From) -> String {
    let text = format!("claim = {claim:?}\n{scenario}");
    let plan = read("traces.toml", &text).unwrap_or_else(|error| panic!("{error}")).plan(1);
    let options = RunOptions { trace: TraceDetail::Brief, ..RunOptions::default() };
    let report = run_in_thread(run, &plan, &options);
    assert!(report.is_clean(), "{report}");
    let first = plan.events.first().map_or(plan.duration, |event| event.at).into();
    let mut events = format!("{claim}\n\n");
    for event in report.important {
        let is_shown = event.at >= first || from == From::Bootstrap;
        if !is_shown || event.at >= plan.duration.into() {
            continue;
        }
        let what = without_numbers(&event.what);
        match event.member {
            Some(member) => writeln!(events, "{member}  {what}"),
            None => writeln!(events, "--  {what}"),
        }
        .expect("writing to a string cannot fail");
    }
    events
}

/// Replaces LSNs, numbers of rows, and times with a fraction.
fn without_numbers(text: &str) -> String {
    let words: Vec<&str> = text.split(' ').collect();
    let is_digits = |word: &str| !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_digit());
    let replace = |(index, word): (usize, &&str)| {
        let bare = word.trim_end_matches([',', ';', ':', ')', '.']);
        let end = &word[bare.len()..];
        let is_lsn = bare.split_once('/').is_some_and(|(high, low)| {
            is_digits(high) && low.len() > 1 && low.bytes().all(|byte| byte.is_ascii_hexdigit())
        });
        let is_time = bare.strip_suffix('s').and_then(|number| number.split_once('.'));
        if is_lsn {
            format!("LSN{end}")
        } else if is_time.is_some_and(|(whole, rest)| is_digits(whole) && is_digits(rest)) {
            format!("TIME{end}")
        } else if is_digits(word)
            && words.get(index + 1).is_some_and(|next| next.starts_with("row"))
        {
            "N".to_owned()
        } else {
            (*word).to_owned()
        }
    };
    words.iter().enumerate().map(replace).collect::<Vec<String>>().join(" ")
}

/// The events of a cluster with three members from this fault on.
#[track_caller]
fn events_after(claim: &str, fault: &str) -> String {
    events(claim, &format!("{THREE_MEMBERS}[[event]]\nat = \"3s\"\n{fault}"), From::FirstFault)
}

#[test]
fn bootstrap() {
    let claim = "Three empty members become a cluster.";
    insta::assert_snapshot!(events(claim, THREE_MEMBERS, From::Bootstrap));
}

#[test]
fn postgres_crash() {
    let fault = "fault = \"crash\"\nprocess = \"postgres\"\ntarget = \"primary\"\n";
    insta::assert_snapshot!(events_after("PostgreSQL crashes on the primary.", fault));
}

#[test]
fn host_crash() {
    let fault = "fault = \"crash\"\nprocess = \"host\"\ntarget = \"primary\"\nfor = \"8s\"\n";
    insta::assert_snapshot!(events_after("The primary's host crashes and returns.", fault));
}

#[test]
fn partition_of_the_primary() {
    let fault = "fault = \"partition\"\nshape = \"isolate\"\ntarget = \"primary\"\nclients = 1\n\
                 for = \"8s\"\n";
    let claim = "The primary is cut off with a client, loses its lease and is rewound.";
    insta::assert_snapshot!(events_after(claim, fault));
}

#[test]
fn node_frozen() {
    let fault = "fault = \"freeze\"\nprocess = \"node\"\ntarget = \"primary\"\nfor = \"8s\"\n";
    let claim = "The primary's node is frozen, so its guard kills PostgreSQL.";
    insta::assert_snapshot!(events_after(claim, fault));
}

#[test]
fn node_killed() {
    let fault = "fault = \"crash\"\nprocess = \"node\"\ntarget = \"primary\"\nfor = \"500ms\"\n";
    let claim = "The primary's node is killed and returns within its lease.";
    insta::assert_snapshot!(events_after(claim, fault));
}

#[test]
fn postgres_hangs() {
    let fault = "fault = \"postgres-hang\"\ntarget = \"primary\"\nfor = \"8s\"\n";
    insta::assert_snapshot!(events_after("PostgreSQL hangs on the primary.", fault));
}

#[test]
fn raft_leader_crash() {
    let fault = "fault = \"crash\"\nprocess = \"host\"\ntarget = \"leader\"\nfor = \"8s\"\n";
    let claim = "The Raft leader's host crashes; the primary is not affected.";
    insta::assert_snapshot!(events_after(claim, fault));
}

#[test]
fn switchover() {
    let fault =
        "fault = \"request\"\nrequest = \"switchover\"\nto = \"node:3\"\nanswer = \"done\"\n";
    insta::assert_snapshot!(events_after("An operator makes n3 the primary.", fault));
}

#[test]
fn failed_rewind() {
    let fault = "fault = \"partition\"\nshape = \"isolate\"\ntarget = \"primary\"\nclients = 1\n\
                 for = \"5s\"\n[[event]]\nat = \"3s\"\nfault = \"rewind-fails\"\n\
                 target = \"all\"\n";
    let claim = "A former primary cannot be rewound and gets a base backup.";
    insta::assert_snapshot!(events_after(claim, fault));
}

#[test]
fn member_added_and_removed() {
    let fault = "fault = \"request\"\nrequest = \"add\"\nnode = 4\nanswer = \"done\"\n\
                 [[event]]\nat = \"8s\"\nfault = \"request\"\nrequest = \"remove\"\n\
                 target = \"node:2\"\nanswer = \"done\"\n";
    insta::assert_snapshot!(events_after("An operator replaces n2 by n4.", fault));
}

#[test]
fn host_replaced() {
    let fault = "fault = \"replace-host\"\ntarget = \"standby\"\nnode = 4\nfor = \"3s\"\n";
    let claim = "A standby's host is lost, and an empty one takes its place.";
    insta::assert_snapshot!(events_after(claim, fault));
}

#[test]
fn mode_change() {
    let fault = "fault = \"request\"\nrequest = \"set-mode\"\nmode = \"async\"\nanswer = \"done\"\n\
                 [[event]]\nat = \"6s\"\nfault = \"request\"\nrequest = \"set-mode\"\n\
                 mode = \"quorum-sync\"\nanswer = \"done\"\n[expect]\n";
    let claim = "Commits stop waiting for standbys, and later wait for them again.";
    insta::assert_snapshot!(events_after(claim, fault));
}
