//! Tests planned changes on a real cluster: applying a settings file, restarting members and
//! running a drill.

use std::fs;

use harness::{Cluster, assert_contains, outcome};

const RULE: &str = "mode = 'quorum-sync'\nhba = ['host all postgres samenet trust']\n";

fn apply(cluster: &Cluster, text: &str, option: &str) -> Result<String, String> {
    let file = cluster.directory.path("settings.toml");
    fs::write(&file, text).expect("the directory is ours");
    cluster.ask(1, format!("config apply {file} {option}").trim())
}

#[test]
fn planned_changes_reach_all_members_and_stop_none_that_is_needed() {
    let Some(mut cluster) = Cluster::builder().set("tls.allow_cleartext=true").start() else {
        return;
    };
    cluster.ask(1, "can-stop --wait 120").unwrap();
    a_file_is_applied_whole_or_not_at_all(&cluster);

    let before = cluster.primary();
    apply(&cluster, &format!("{RULE}parameters.shared_buffers = '24MB'"), "--restart").unwrap();
    (1..=3).for_each(|host| cluster.await_psql(host, "show shared_buffers", "24MB"));
    assert_ne!(cluster.primary(), before, "the primary has restarted in place");

    cluster.ask(1, "can-stop --wait 120").unwrap();
    let drill =
        |cluster: &Cluster| outcome(cluster.node("drill", cluster.primary(), &[]).arg("--yes"));
    assert_eq!(drill(&cluster).unwrap().matches("lost rows 0 of").count(), 2);
    cluster.await_psql(1, "select to_regrole('replica_drill')", "");

    cluster.kill(if cluster.primary() == 3 { 2 } else { 3 });
    assert!(cluster.ask(1, "can-stop n1").is_err());
    assert_contains(&drill(&cluster).unwrap_err(), "a drill needs a healthy cluster");
}

fn a_file_is_applied_whole_or_not_at_all(cluster: &Cluster) {
    cluster.ask(1, "config set parameters.work_mem=7MB").expect("it is valid");
    for (text, why) in [
        (format!("{RULE}parameters.jit = 'perhaps'"), "jit"),
        (format!("{RULE}backup.keep_days = 0"), "keep_days"),
        (format!("{RULE}jit"), "line 3"),
        (RULE.replace("trust", "trsut"), "invalid hba rule 1"),
        (RULE.replace("mode", "#"), "mode is missing"),
    ] {
        assert_contains(&apply(cluster, &text, "").expect_err(why), why);
    }
    let differences = apply(cluster, RULE, "--dry-run").expect("it is valid");
    assert_contains(&differences, "parameters.work_mem: \"7MB\" -> (not set)");
    assert_eq!(apply(cluster, RULE, "").expect("it is valid"), differences);
    (1..=3).for_each(|host| cluster.await_psql(host, "show work_mem", "4MB"));
    assert_contains(
        &apply(cluster, RULE, "").expect("it is valid"),
        "The settings already match the file",
    );
}
