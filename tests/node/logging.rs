//! The DBA chooses the format and the destination of PostgreSQL's log.

use std::fs;
use std::path::Path;

use harness::{Cluster, Condition, LIMIT, assert_contains, exits_with, within};
use pg_replica_protocol::control::Mode;

const TRUST: &str = "settings.hba=['host all postgres samenet trust']";
const PREFIX: &str = "%m [%p]: user=%u,db=%d ";

fn read(cluster: &Cluster, host: usize, name: &str) -> String {
    fs::read_to_string(cluster.path(host, &format!("state/home/{name}"))).unwrap_or_default()
}

/// Tries to log in under a name that starts a new line of the log.
fn forge_line(cluster: &Cluster) {
    let url = format!("postgresql://%0Aforged:x@{}/postgres", cluster.hosts[1].postgres);
    cluster.try_psql_at(&url, "select").expect_err("the login is refused");
}

#[test]
fn a_line_that_is_forged_through_the_prefix_does_not_reach_the_node() {
    let builder = Cluster::builder().members(1).mode(Mode::Async).set(TRUST);
    let Some(cluster) = builder.start() else { return };
    let setting = format!("parameters.log_line_prefix={PREFIX}");
    exits_with(0, cluster.admin_command("config set").arg(setting));
    cluster.await_psql(1, &format!("select current_setting('log_line_prefix') = '{PREFIX}'"), "t");

    forge_line(&cluster);

    assert_contains(&read(&cluster, 1, "postgres.log"), "\nforged");
    let messages = read(&cluster, 1, "postgres.messages");
    assert_contains(&messages, "startup LOG:");
    assert!(!messages.contains("forged"), "{messages}");
}

#[test]
fn a_logging_collector_neither_delays_a_switchover_nor_loses_its_files_in_a_rewind() {
    let builder = Cluster::builder()
        .set(TRUST)
        .set("postgres.parameters.logging_collector=on")
        .set("postgres.parameters.log_destination=csvlog")
        .set("postgres.parameters.log_filename=server.log");
    let Some(mut cluster) = builder.start() else { return };
    cluster.wait_for(Condition::Healthy);
    let first = cluster.primary();
    // This daemon inherits the collector's pipe, and runs until the test's files are deleted.
    let daemon = "setsid -f sh -c \"while test -e PG_VERSION; do sleep 1; done\"";
    cluster.psql(first, &format!("copy (select where false) to program '{daemon}'"));

    cluster.admin("switchover --yes");
    cluster.wait_for(Condition::Healthy);
    assert!(!cluster.log(first).contains("kill"), "{}", cluster.log(first));
    let titles = cluster.processes(first).into_iter().map(pg_replica_host::guard::command_line);
    let loggers = titles.filter(|title| String::from_utf8_lossy(title).contains("logger "));
    assert_eq!(loggers.count(), 1);

    let second = cluster.primary();
    cluster.try_psql(second, "select last_words").unwrap_err();
    within(LIMIT, "the error is logged", || {
        read(&cluster, second, "log/server.csv").contains("last_words")
    });
    // Without walsenders, this commit stays on the primary, which therefore needs a rewind.
    cluster.psql(
        second,
        "copy (select pid from pg_stat_replication where usename = 'replica_streamer') \
         to program 'for pid in $(cat); do kill -STOP $pid; done'; \
         set synchronous_commit = local; create table diverged ()",
    );
    cluster.kill(second);
    cluster.wait_for(Condition::PrimaryOtherThan(second));
    cluster.start(&[second]);
    cluster.wait_for(Condition::Streaming);
    assert_contains(&cluster.log(second), "saved the diverged WAL");
    assert_contains(&read(&cluster, second, "log/server.csv"), "last_words");
    assert!(!Path::new(&cluster.path(second, "data/log")).exists());
}

#[test]
fn an_unusable_log_directory_is_reported_and_does_not_prevent_a_start() {
    let builder = Cluster::builder().members(1).mode(Mode::Async).set(TRUST);
    let Some(mut cluster) = builder.set("postgres.parameters.logging_collector=on").start() else {
        return;
    };
    let refusal = cluster.try_admin("config set parameters.log_directory=log").unwrap_err();
    assert_contains(&refusal, "outside the data directory");
    cluster.admin("config set parameters.log_directory=/nowhere/log");
    cluster.await_psql(1, "show log_directory", "/nowhere/log");

    cluster.stop(&[1]);
    cluster.start(&[1]);

    cluster.await_log(1, "could not open log file");
    cluster.await_psql(1, "select 1", "1");
}
