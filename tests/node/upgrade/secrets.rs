//! Plants a marker string in settings, files and names, and provokes errors that quote the marker.
//! The test then searches for the marker in all output that non-admins can read.

use std::fs;

use harness::{Cluster, LIMIT, assert_contains, within};
use pg_replica_node::api::endpoints;

use super::{MEMBERS, UpgradeCluster};

const MARKER: &str = "qzsecret";

#[track_caller]
fn assert_no_marker(source: &str, text: &str) {
    assert!(!text.contains(MARKER), "{source} shows the marker: {text}");
}

/// Reads every page as an anonymous caller and as an operator, and every SQL function for
/// monitoring.
#[track_caller]
fn assert_nothing_leaks(cluster: &Cluster, operator_token: &str) {
    let as_operator = format!("Authorization: Bearer {}\r\n", operator_token.trim());
    for host in MEMBERS {
        for (_, path) in endpoints().iter().filter(|(method, _)| method == "GET") {
            for headers in ["", &as_operator] {
                let read = || cluster.page_with_headers(host, path, headers).ok_or("no response");
                assert_no_marker(path, &harness::eventually(LIMIT, path, read));
            }
        }
    }
    for function in ["status", "health_checks", "members", "events", "requests", "metrics"] {
        let query = format!("set role pg_monitor; select * from replica.{function}()");
        assert_no_marker(function, &cluster.dba_sql(cluster.primary(), &query));
    }
}

/// The control: the failure has been reported, and an admin can read its cause.
#[track_caller]
fn await_admin_sees(cluster: &Cluster, suffix: &str) {
    let text = format!("{MARKER}_{suffix}");
    within(LIMIT, &format!("an admin sees {text}"), || {
        MEMBERS
            .iter()
            .all(|host| cluster.page(*host, "/status").is_some_and(|it| it.contains(&text)))
    });
}

/// Applies a settings file as a deployment would, which logs all the output.
#[track_caller]
fn apply(cluster: &Cluster, settings: &str) -> Result<String, String> {
    let file =
        cluster.directory.write("settings.toml", &format!("mode = 'quorum-sync'\n{settings}"));
    let output = |options: &str| {
        let (Ok(text) | Err(text)) = cluster.try_admin(&format!("config apply {file} {options}"));
        text
    };
    assert_no_marker("config apply", &output("--dry-run --json"));
    assert_contains(&output("--dry-run --show-values"), MARKER);
    let outcome = cluster.try_admin(&format!("config apply {file} --restart"));
    assert_no_marker("config apply", &format!("{outcome:?}"));
    outcome
}

#[test]
#[ignore = "slow"]
fn only_admins_see_the_values_of_settings_and_the_output_of_programs() {
    let Some(mut cluster) = UpgradeCluster::start(Cluster::builder()) else { return };
    cluster.dba_sql(cluster.primary(), "create extension pg_replica");
    let grant = cluster.admin_command("access grant operator pager --token").output().unwrap();
    let token = String::from_utf8(grant.stdout).unwrap();
    assert!(grant.status.success());

    cluster.sql(&format!("create table {MARKER}_table ({MARKER}_column regproc)"));
    cluster.assert_refused(&["--check"], &format!("{MARKER}_table"));
    assert_nothing_leaks(&cluster, &token);

    for (settings, culprit) in [
        (format!("parameters.work_mem = '{MARKER}'"), "work_mem: (hidden)\nHINT: Add --show"),
        (format!("parameters.session_preload_libraries = '{MARKER}'"), "not installed"),
        (format!("hba = ['host all nobody all md5 {MARKER}']"), "invalid hba rule 1"),
    ] {
        assert_contains(&apply(&cluster, &settings).unwrap_err(), culprit);
    }
    let valid = format!(
        "hba = ['host all {MARKER} all reject']\n\
         parameters.dynamic_shared_memory_type = 'mmap'\n\
         backup.s3_key = '{MARKER}'\n\
         parameters.'app.password' = '{MARKER}'"
    );
    assert_contains(&apply(&cluster, &valid).unwrap(), "app.password");

    let standby = cluster.standbys()[1];
    let file = cluster.path(standby, "data/postgresql.conf");
    let original = fs::read_to_string(&file).unwrap();
    fs::write(&file, format!("{original}work_mem = {MARKER}_file\n")).unwrap();
    assert_contains(&cluster.try_admin(&format!("reload n{standby}")).unwrap_err(), MARKER);
    await_admin_sees(&cluster, "file");
    assert_nothing_leaks(&cluster, &token);

    // PostgreSQL accepts this file, but then fails to start.
    fs::write(&file, format!("{original}shared_preload_libraries = {MARKER}_library\n")).unwrap();
    cluster.kill(standby);
    Cluster::start(&mut cluster, &[standby]);
    await_admin_sees(&cluster, "library");
    assert_nothing_leaks(&cluster, &token);

    fs::write(&file, original).unwrap();
    cluster.verify_not_upgraded();
}
