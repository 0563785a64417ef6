//! Tests compatibility with Patroni tooling: every `check_patroni` check, a callback script, and
//! the API requests that scripts send to Patroni.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use harness::{Cluster, Condition, LIMIT, assert_contains, exits_with, within};

/// The exit codes of a Nagios plugin.
const OK: i32 = 0;
const CRITICAL: i32 = 2;

/// A callback as in Patroni's documentation, which moves an address to the primary.
const CALLBACK: &str = r#"#!/bin/bash
case $1-$2 in
    on_role_change-primary) echo "$3: address added" ;;
    on_role_change-replica) echo "$3: address removed" ;;
    *) echo "unexpected: $*" ;;
esac >>"$0.log"
"#;

const METRICS: &str = "version postgres_running postmaster_start_time primary xlog_location \
    standby_leader replica sync_standby quorum_standby xlog_paused postgres_streaming \
    postgres_in_archive_recovery postgres_server_version cluster_unlocked failsafe_mode_is_active \
    postgres_timeline dcs_last_seen pending_restart is_paused postgres_state";

/// The HTTP interface of one member.
struct Api<'a> {
    cluster: &'a Cluster,
    member: usize,
}

impl Api<'_> {
    fn url(&self) -> String {
        format!("http://{}", self.cluster.hosts[self.member].api)
    }

    #[track_caller]
    fn check(&self, expected: i32, words: &str) {
        let mut python = Command::new("python3");
        python.env("PYTHONPATH", self.cluster.directory.path("python"));
        exits_with(
            expected,
            python.args(["-m", "check_patroni", "-e", &self.url()]).args(words.split(' ')),
        );
    }

    #[track_caller]
    fn request(&self, expected: u16, method: &str, path: &str, body: &str) {
        let token = fs::read_to_string(&self.cluster.secret).expect("it exists");
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--write-out", "\nstatus %{http_code}", "--request", method]);
        curl.args(["--user", &format!("anybody:{}", token.trim()), "--data", body]);
        assert_contains(
            &exits_with(0, curl.arg(self.url() + path)),
            &format!("\nstatus {expected}"),
        );
    }
}

fn time_in(span: &str) -> String {
    let mut date = Command::new("date");
    exits_with(0, date.args(["-u", "-d", span, "+%Y-%m-%dT%H:%M:%S+00:00"])).trim().to_owned()
}

#[test]
#[ignore = "slow"]
fn check_patroni_callbacks_and_scripts_work_unchanged() {
    let hook = |cluster: &Cluster, _| {
        vec![format!("hooks.on_role_change=['{} \"$@\"']", cluster.directory.path("callback"))]
    };
    let Some(mut cluster) = Cluster::builder().set_each(hook).build() else { return };
    let callback = cluster.directory.write("callback", CALLBACK);
    fs::set_permissions(&callback, fs::Permissions::from_mode(0o755)).unwrap();
    let mut pip = Command::new("python3");
    pip.args(["-m", "pip", "install", "--quiet", "--target", &cluster.directory.path("python")]);
    exits_with(0, pip.arg("check_patroni==2.2.0"));
    cluster.start(&[1, 2, 3]);
    cluster.wait_for(Condition::Healthy);
    let primary = Api { cluster: &cluster, member: cluster.primary() };
    let standby = Api { cluster: &cluster, member: cluster.standbys()[0] };

    a_healthy_cluster_passes_all_checks(&primary, &standby);
    requests_change_what_the_checks_report(&primary, &standby);

    within(LIMIT, "both callbacks have run", || {
        let log = fs::read_to_string(format!("{callback}.log")).unwrap_or_default();
        BTreeSet::from_iter(log.lines()) == ["c: address added", "c: address removed"].into()
    });
    let metrics = cluster.page(standby.member, "/metrics").unwrap();
    for metric in METRICS.split(' ') {
        assert_contains(&metrics, &format!("\npatroni_{metric}{{"));
    }
}

fn a_healthy_cluster_passes_all_checks(primary: &Api, standby: &Api) {
    for check in [
        "cluster_has_leader",
        "cluster_has_replica --critical 2: --max-lag 10MB --sync-type quorum --sync-critical 1:",
        "cluster_node_count --critical 3: --healthy-critical 3:",
        "cluster_is_in_maintenance",
        "cluster_has_scheduled_action",
        "node_is_replica --max-lag 10MB",
        "node_is_replica --is-sync --sync-type quorum",
        "node_patroni_version --patroni-version 4.1.0",
        "node_tl_has_changed --timeline 1",
    ] {
        standby.check(OK, check);
    }
    for check in ["node_is_alive", "node_is_leader", "node_is_primary", "node_is_pending_restart"] {
        primary.check(OK, check);
    }
    standby.check(CRITICAL, "node_is_primary");
    primary.check(CRITICAL, "node_is_replica");

    let state = standby.cluster.directory.path("check-state");
    // The first hash is new.
    standby.check(CRITICAL, &format!("cluster_config_has_changed --state-file {state} --save"));
    standby.check(OK, &format!("cluster_config_has_changed --state-file {state}"));
}

fn requests_change_what_the_checks_report(primary: &Api, standby: &Api) {
    let cluster = standby.cluster;
    standby.request(200, "PATCH", "/config", r#"{"pause": true}"#);
    standby.check(CRITICAL, "cluster_is_in_maintenance");
    standby.request(200, "PATCH", "/config", r#"{"pause": false}"#);

    let leader = format!("n{}", primary.member);
    let later = serde_json::json!({"leader": leader, "scheduled_at": time_in("+1 hour")});
    standby.request(202, "POST", "/switchover", &later.to_string());
    standby.check(CRITICAL, "cluster_has_scheduled_action");
    standby.request(200, "DELETE", "/switchover", "");

    let parameter = r#"{"postgresql": {"parameters": {"max_connections": 150}}}"#;
    standby.request(200, "PATCH", "/config", parameter);
    within(LIMIT, "a restart is pending", || {
        cluster.page(standby.member, "/patroni").is_some_and(|it| it.contains("pending_restart"))
    });
    standby.check(CRITICAL, "node_is_pending_restart");
    standby.request(200, "POST", "/restart", r#"{"restart_pending": true}"#);

    let candidate = format!("n{}", standby.member);
    let soon = time_in("+8 seconds");
    let soon = serde_json::json!({"leader": leader, "candidate": candidate, "scheduled_at": soon});
    standby.request(202, "POST", "/switchover", &soon.to_string());
    cluster.wait_for(Condition::PrimaryOtherThan(primary.member));
    assert_eq!(cluster.primary(), standby.member);
    standby.check(CRITICAL, "node_tl_has_changed --timeline 1");
}
