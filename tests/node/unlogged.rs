//! If a command would cause unlogged tables to be emptied, it must print a warning before asking
//! for confirmation.

use harness::{Cluster, Condition, LIMIT, assert_contains, outcome, printed, within};

const WARNING: &str = "will empty all unlogged tables (8.0 kB on ";

#[test]
fn planned_operations_warn_exactly_if_they_will_empty_unlogged_tables() {
    let Some(cluster) = Cluster::builder().with_app().start() else { return };
    cluster.wait_for(Condition::Healthy);
    let primary = cluster.primary();
    let standby = primary % 3 + 1;
    let output_of = |words: &str| printed(&mut cluster.admin_command(words));
    cluster.sql("create unlogged table staging (id serial primary key, words text)");
    cluster.sql("insert into staging default values");
    within(LIMIT, "a switchover warns", || output_of("switchover").contains(WARNING));

    for mut command in [
        cluster.admin_command("switchover"),
        cluster.admin_command(&format!("failover --to n{standby}")),
        cluster.admin_command("restart --all"),
        cluster.admin_command("upgrade --to 99"),
        cluster.node("drill", primary, &[]),
    ] {
        let refusal = outcome(command.stdin(std::process::Stdio::null())).expect_err("it asks");
        let (_, question) = refusal.split_once(WARNING).expect(&refusal);
        assert_contains(question, "use --yes");
    }
    assert_contains(&output_of(&format!("can-stop n{primary}")), WARNING);
    assert!(!output_of(&format!("can-stop n{standby}")).contains("unlogged"));

    let started = cluster.sql("select pg_postmaster_start_time()");
    assert!(!output_of(&format!("restart n{primary} --yes")).contains("unlogged"));
    assert_ne!(cluster.sql("select pg_postmaster_start_time()"), started);
    assert_eq!(cluster.sql("select count(*) from staging"), "1");

    cluster.sql("truncate staging");
    within(LIMIT, "empty tables cause no warning", || {
        !output_of("switchover").contains("unlogged")
    });
}
