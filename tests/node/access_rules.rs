//! Tests the rules that control which clients may connect.

use std::fs;

use harness::{Cluster, Condition, Directory, LIMIT, assert_contains, exits_with, program, within};
use pg_replica_cli::config::{Overrides, read};
use pg_replica_protocol::control::Mode;

/// The access rules that `init --clients` writes, as settings for the harness.
fn rules_from_init() -> Vec<String> {
    let directory = Directory::on_disk();
    let file = directory.path("node.toml");
    let init = ["init", "--hosts", "db1", "--clients", "10.0.0.0/8", "--output", &file];
    exits_with(0, &mut program(init));
    let text = fs::read_to_string(&file).expect("the file exists");
    let config = read(&file, &text, &Overrides::default()).expect("the file is valid");
    let settings = [
        format!("postgres.hba={:?}", config.postgres.hba),
        format!("settings.hba={:?}", config.settings.hba),
    ];
    // The test's client connects through the loopback interface, and has no password yet.
    settings.map(|setting| setting.replace("10.0.0.0/8 scram-sha-256", "samenet trust")).into()
}

#[test]
fn the_access_that_init_granted_can_be_narrowed_permanently() {
    let rules = rules_from_init();
    let builder =
        Cluster::builder().members(1).mode(Mode::Async).set_each(move |_, _| rules.clone());
    let Some(mut cluster) = builder.start() else { return };
    let roles = "create role alice login password 'x'; create role bob login password 'x'";
    cluster.psql(1, roles);
    let log_in = |cluster: &Cluster, user: &str| {
        let url = format!("postgresql://{user}:x@{}/postgres", cluster.hosts[1].postgres);
        cluster.try_psql_at(&url, "select 1")
    };
    log_in(&cluster, "bob").unwrap();
    assert_contains(&cluster.admin("config show"), "hostssl all all samenet");

    let narrower = ["hba=hostssl all alice samenet scram-sha-256", "hba=host all all all reject"];
    exits_with(0, cluster.admin_command("config set").args(narrower));
    within(LIMIT, "bob is rejected", || log_in(&cluster, "bob").is_err());

    // The configuration file still has the initial rule.
    cluster.stop(&[1]);
    cluster.start(&[1]);
    cluster.wait_for(Condition::Streaming);
    within(LIMIT, "alice is accepted", || log_in(&cluster, "alice").is_ok());
    assert_contains(&log_in(&cluster, "bob").unwrap_err(), "pg_hba.conf rejects");

    let shown = cluster.admin("config hba");
    let lines: Vec<&str> = shown.lines().collect();
    assert_contains(lines[1], "hostssl all alice");
    assert_contains(lines[1], "# cluster setting hba line 1");
    assert_contains(lines[3], "data/pg_hba.conf line");

    let file = cluster.directory.write("settings.toml", "mode = 'async'");
    let refusal = cluster.try_admin(&format!("config apply {file}")).unwrap_err();
    assert_contains(&refusal, "hba is missing");

    // A typo in another place does not block a revocation.
    fs::write(format!("{}/pg_hba.conf", cluster.data_dir(1)), "host oops\n").unwrap();
    exits_with(0, cluster.admin_command("config set").arg("hba=host all all all reject"));
    within(LIMIT, "alice is rejected", || log_in(&cluster, "alice").is_err());
}
