//! Tests the alerts and dashboard in `deploy/monitoring` against a real Prometheus.

use std::fs;
use std::process::Command;

use harness::{Cluster, Condition, LIMIT, eventually, exits_with, outcome, source_path, tools};
use itertools::Itertools;
use serde_json::Value;

use super::free_address;

fn read(path: &str) -> String {
    fs::read_to_string(source_path(path)).expect(path)
}

#[test]
fn every_alert_is_explained_in_the_runbook() {
    let runbook = read("docs/on-call/health-checks.md");
    let rules = read("deploy/helm/pg-replica/alerts.yml");
    let alerts: Vec<&str> = rules.split("- alert: ").skip(1).collect();
    assert!(!alerts.is_empty());
    for rule in alerts {
        let name = rule.lines().next().unwrap();
        let link = rule.lines().find(|line| line.contains("runbook_url")).expect(name);
        let anchor = link.split_once("health-checks.html#").expect(link).1;
        assert!(["alerts", "{{ $labels.code | toLower }}"].contains(&anchor), "{link}");
        let section = runbook.split_once("\n## Alerts\n").unwrap().1;
        assert!(section.contains(&format!("`{name}`")), "the runbook is missing {name}");
        let words = rule.split(['"', '|']);
        for code in words.filter(|word| word.contains('_') && *word == word.to_uppercase()) {
            assert!(runbook.contains(&format!("### {code}\n")), "{name}: there is no check {code}");
        }
    }
}

#[test]
#[ignore = "slow"]
fn promtool_accepts_the_alerts_and_their_tests() {
    let Some(()) = tools::debian(&["prometheus"]) else { return };
    for (verb, file) in [("check", "../helm/pg-replica/alerts.yml"), ("test", "alerts.test.yml")] {
        let file = source_path("deploy/monitoring").join(file);
        exits_with(0, Command::new("promtool").args([verb, "rules"]).arg(file));
    }
}

#[test]
#[ignore = "slow"]
fn every_query_of_the_dashboard_has_data_and_only_a_failover_fires_an_alert() {
    let Some(()) = tools::debian(&["prometheus", "curl"]) else { return };
    let Some(mut cluster) = Cluster::builder().with_app().start() else { return };
    let _ledger = harness::Ledger::start(&cluster);
    cluster.wait_for(Condition::Healthy);
    let config = format!(
        "global: {{scrape_interval: 1s, evaluation_interval: 1s}}\nrule_files: ['{}']\n\
         scrape_configs: [{{job_name: pg_replica, static_configs: [{{targets: ['{}']}}]}}]\n",
        source_path("deploy/helm/pg-replica/alerts.yml").display(),
        (1..=3).map(|host| cluster.hosts[host].api).join("', '")
    );
    let address = free_address();
    let mut prometheus = Command::new("prometheus");
    prometheus.arg(format!("--config.file={}", cluster.directory.write("prometheus.yml", &config)));
    prometheus.arg(format!("--storage.tsdb.path={}", cluster.directory.path("prometheus")));
    let _prometheus =
        cluster.background("prometheus", prometheus.arg(format!("--web.listen-address={address}")));
    let query = |expression: &str| -> Vec<Value> {
        let mut curl = Command::new("curl");
        curl.args([
            "--silent",
            "--noproxy",
            "*",
            "--data-urlencode",
            &format!("query={expression}"),
        ]);
        let response =
            outcome(curl.arg(format!("http://{address}/api/v1/query"))).unwrap_or_default();
        let response: Value = serde_json::from_str(&response).unwrap_or_default();
        response["data"]["result"].as_array().cloned().unwrap_or_default()
    };
    let await_series = |expression: &str, is_expected: &dyn Fn(usize) -> bool| {
        eventually(LIMIT, expression, || {
            let count = query(expression).len();
            if is_expected(count) { Ok(()) } else { Err(format!("{count} series")) }
        });
    };

    // A counter needs samples from before the election to show an increase.
    await_series("count_over_time(pg_replica_epoch[1m]) >= 3", &|count| count == 3);
    cluster.admin("switchover --yes");
    cluster.admin("status --check");

    let dashboard: Value = serde_json::from_str(&read("deploy/monitoring/dashboard.json")).unwrap();
    for panel in dashboard["panels"].as_array().unwrap() {
        // This cluster does not archive.
        let is_empty = panel["title"] == "WAL archive";
        for target in panel["targets"].as_array().unwrap() {
            let expression = target["expr"].as_str().unwrap().replace("$scope", "c");
            let expression =
                expression.replace("$__rate_interval", "10s").replace("$__range", "1m");
            await_series(&expression, &|count| (count == 0) == is_empty);
        }
    }
    await_series("pg_replica_disk_free_bytes < pg_replica_disk_size_bytes", &|count| count == 9);

    cluster.admin("pause");
    await_series("ALERTS{alertname='MaintenanceDue', code='FAILOVER_PAUSED'}", &|count| count == 1);
    await_series("ALERTS{alertname!='MaintenanceDue', severity!='info'}", &|count| count == 0);
    cluster.admin("resume");
    assert_eq!(query("last_over_time(ALERTS{alertstate='firing'}[1h])"), [Value::Null; 0]);

    cluster.kill(cluster.primary());
    await_series("ALERTS{alertstate='firing', alertname='Failover'}", &|count| count == 1);
    let firing = query("ALERTS{alertstate='firing'}");
    assert_eq!(firing.len(), 1, "{firing:?}");
}
