//! Tests of `pg_replica adopt`, with a real database that existed before the cluster.

use std::fs;
use std::path::Path;

use harness::{
    Cluster, Condition, LIMIT, assert_contains, give_to_nodes, outcome, printed, within,
};
use pg_replica_protocol::control::Mode;

/// A cluster whose only member is on host 1.
fn single() -> Option<Cluster> {
    Cluster::builder().members(1).mode(Mode::Async).build()
}

fn start_by_hand(cluster: &Cluster, host: usize) {
    let [data, log, directory] = ["data", "postgres.log", ""].map(|name| cluster.path(host, name));
    // An empty Debian has no /etc/hosts, and so no `localhost`.
    let options = format!("-h 127.0.0.1 -p {} -k {directory}", cluster.hosts[host].postgres.port());
    cluster.run_tool("pg_ctl", &["-D", &data, "-l", &log, "-o", &options, "-w", "start"]);
}

fn stop_by_hand(cluster: &Cluster, host: usize, how: &str) {
    cluster.run_tool("pg_ctl", &["-D", &cluster.path(host, "data"), "-m", how, "-w", "stop"]);
}

fn base_backup(cluster: &Cluster, host: usize, options: &[&str]) {
    let source = format!("postgresql://postgres@{}", cluster.hosts[host].postgres);
    cluster.run_tool("pg_basebackup", &[&["-d", &source, "-c", "fast"], options].concat());
}

fn try_adopt(cluster: &Cluster, options: &[&str]) -> Result<String, String> {
    outcome(cluster.node("adopt", 1, &[]).args(options))
}

/// Prepares the database for a cluster, and returns its system identifier.
#[track_caller]
fn adopt(cluster: &Cluster) -> String {
    let text = try_adopt(cluster, &["--yes"]).expect("it can be adopted");
    let line = text.lines().find_map(|line| line.strip_prefix("adopt = \"")?.strip_suffix('"'));
    line.expect(&text).to_owned()
}

#[track_caller]
fn assert_refused(cluster: &Cluster, reason: &str) {
    assert_contains(&try_adopt(cluster, &["--yes"]).expect_err(reason), reason);
}

fn start_node(cluster: &mut Cluster, system_id: &str) {
    cluster.spawn(1, cluster.node("run", 1, &[&format!("adopt={system_id}")]));
}

#[test]
fn an_adopted_database_keeps_its_rows() {
    let Some(mut cluster) = single() else { return };
    // Settings of a former point-in-time recovery, and a timeout that could interrupt the adoption.
    let more = "recovery_target_time = '2001-01-01 00:00:00+00'\nstatement_timeout = '1s'\n\
                restore_command = 'cp /archive/%f %p'\n";
    cluster.initdb(1, more);
    start_by_hand(&cluster, 1);
    cluster.psql(1, "create table kept as select generate_series(1, 1000) as number");
    let roles = "create role replica_keeper replication; create role app in role replica_keeper";
    cluster.psql(1, roles);
    assert_refused(&cluster, "PostgreSQL is running in");
    let without_node = cluster.try_psql(1, "create extension pg_replica; select replica.status()");
    assert_contains(&without_node.unwrap_err(), "not a member of a pg_replica cluster");
    stop_by_hand(&cluster, 1, "immediate");
    assert_refused(&cluster, "not shut down cleanly");
    start_by_hand(&cluster, 1);
    cluster.psql(1, STAGING);
    stop_by_hand(&cluster, 1, "fast");

    try_adopt(&cluster, &[]).expect_err("adopt needs a confirmation");
    let system_id = adopt(&cluster);
    assert_contains(&try_adopt(&cluster, &["--yes"]).expect("it can be repeated"), &system_id);

    start_node(&mut cluster, &system_id);
    cluster.await_psql(1, "insert into kept values (1001)", "");
    assert_eq!(cluster.psql(1, "select count(*) from kept"), "1001");
    assert_eq!(cluster.psql(1, STAGED), "1000");
    assert_eq!(cluster.psql(1, "show restore_command"), "");
    assert_eq!(cluster.psql(1, "select pg_has_role('app', 'replica_keeper', 'member')"), "f");
    assert!(cluster.stop(&[1]));
    assert_refused(&cluster, "already belongs to a pg_replica cluster");
}

const STAGING: &str = "create unlogged table staging (id serial, place point); \
    insert into staging (place) select point(n, n) from generate_series(1, 1000) n";
const STAGED: &str = "select count(*) from staging";

/// Creates a database on host 1, runs these statements in it, and shuts it down.
fn create_by_hand(cluster: &Cluster, statements: &str) {
    cluster.initdb(1, "");
    start_by_hand(cluster, 1);
    cluster.psql(1, statements);
    stop_by_hand(cluster, 1, "fast");
}

fn start_three_nodes(cluster: &mut Cluster, system_id: &str) {
    for host in 1..=3 {
        cluster.spawn(host, cluster.node("run", host, &[&format!("adopt={system_id}")]));
    }
}

#[test]
#[ignore = "slow"]
fn an_adopted_primary_that_follows_another_copy_discards_its_unlogged_tables() {
    let Some(mut cluster) = Cluster::builder().build() else { return };
    create_by_hand(&cluster, STAGING);
    let system_id = adopt(&cluster);
    // Of two copies with the same WAL, the member with the lower number is elected.
    let mut copy = cluster.as_nodes("cp");
    outcome(copy.args(["-aT", &cluster.data_dir(1), &cluster.data_dir(2)])).expect("a copy");
    start_three_nodes(&mut cluster, &system_id);
    cluster.wait_for(Condition::Healthy);
    assert_eq!(cluster.psql(1, STAGED), "1000");

    cluster.admin("switchover --yes --to n2");
    cluster.await_psql(2, STAGED, "0");
}

#[test]
fn unlogged_tables_survive_an_adoption_and_remain_unlogged() {
    let Some(mut cluster) = Cluster::builder().build() else { return };
    let statements = format!("{STAGING}; alter table staging add primary key (id)");
    create_by_hand(&cluster, &statements);
    let question = try_adopt(&cluster, &[]).expect_err("adopt needs a confirmation");
    let system_id = adopt(&cluster);
    start_three_nodes(&mut cluster, &system_id);

    cluster.await_psql(1, "select pg_is_in_recovery()", "f");
    assert_eq!(cluster.psql(1, STAGED), "1000");
    assert_eq!(cluster.psql(1, "insert into staging default values returning id"), "1001");
    let duplicate = cluster.try_psql(1, "insert into staging values (7)");
    assert_contains(&duplicate.expect_err("the index has its entries"), "duplicate key");
    assert_contains(&question, "kept only if this member becomes the first primary");

    // Both the copies and the original still have their init forks.
    for host in [2, 1] {
        cluster.wait_for(Condition::Healthy);
        cluster.admin(&format!("switchover --yes --to n{host}"));
        cluster.await_psql(host, STAGED, "0");
    }
}

#[test]
fn adopt_warns_if_an_index_prevents_keeping_unlogged_tables() {
    let Some(mut cluster) = single() else { return };
    let index = if cluster.postgres.major() >= 19 { "btree (id)" } else { "gist (place)" };
    let statements = format!(
        "{STAGING}; create index on staging using {index}; update staging set place = '(0,0)'"
    );
    create_by_hand(&cluster, &statements);
    let question = try_adopt(&cluster, &[]).expect_err("adopt needs a confirmation");
    assert_contains(&question, "the adoption will empty all unlogged tables");
    let system_id = adopt(&cluster);
    start_node(&mut cluster, &system_id);
    cluster.await_psql(1, STAGED, "0");
}

#[test]
fn a_standby_without_the_roles_cannot_be_adopted() {
    let Some(cluster) = single() else { return };
    cluster.initdb(1, "");
    fs::write(cluster.path(1, "data/standby.signal"), "").expect("it can be written");
    assert_refused(&cluster, "belongs to a standby");
    let own_file = cluster.path(1, "data/pg_replica.conf");
    assert!(!Path::new(&own_file).exists(), "a refused database is not changed");
}

#[test]
#[ignore = "slow"]
fn a_standby_that_lacks_commits_becomes_primary_only_if_the_loss_is_accepted() {
    let Some(mut cluster) = single() else { return };
    let (standby, primary) = (1, 2);
    cluster.initdb(primary, "");
    start_by_hand(&cluster, primary);
    cluster.psql(primary, &try_adopt(&cluster, &["--print-sql"]).expect("it needs no database"));
    cluster.psql(primary, "create table kept as select 1");
    base_backup(&cluster, primary, &["-RND", &cluster.path(standby, "data")]);
    start_by_hand(&cluster, standby);
    stop_by_hand(&cluster, standby, "fast");
    cluster.psql(primary, "insert into kept values (2)");
    stop_by_hand(&cluster, primary, "fast");

    let system_id = adopt(&cluster);
    start_node(&mut cluster, &system_id);
    within(LIMIT, "it says why it waits", || {
        printed(&mut cluster.client(&[standby], "status")).contains("has a complete copy")
    });
    assert!(cluster.stop(&[standby]));
    try_adopt(&cluster, &["--yes", "--accept-data-loss"]).expect("the loss is accepted");
    start_node(&mut cluster, &system_id);
    cluster.await_psql(standby, "insert into kept values (3)", "");
    assert_eq!(cluster.psql(standby, "select count(*) from kept"), "2");
}

/// The part of docs/tasks/backup.md between `begin` and `end`.
fn documented(begin: &str, end: &str) -> String {
    let text = include_str!("../../docs/tasks/backup.md");
    let after = text.split(begin).nth(1).expect("the documentation contains it");
    after.split(end).next().expect("it ends").to_owned()
}

#[test]
fn a_backup_is_restored_to_a_point_in_time_and_becomes_a_new_cluster() {
    let Some(mut cluster) = single() else { return };
    let [archive, restored] = ["archive", "restored"].map(|name| cluster.directory.path(name));
    fs::create_dir_all(&archive).expect("it can be created");
    give_to_nodes(archive.as_ref());
    let command = documented("parameters.archive_command='f=", "'\n").replace("/archive", &archive);
    cluster.initdb(1, &format!("archive_mode = on\narchive_command = 'f={command}'\n"));
    let system_id = adopt(&cluster);
    start_node(&mut cluster, &system_id);
    cluster.await_psql(1, "create table kept (number int)", "");
    base_backup(&cluster, 1, &["-D", &restored]);
    cluster.psql(1, "insert into kept values (1)");
    let wanted = cluster.psql(1, "select clock_timestamp()");
    cluster.psql(1, "insert into kept values (2)");
    cluster.psql(1, "select pg_switch_wal()");
    let archived = "select count(*) from pg_stat_archiver where last_archived_wal >= \
                    pg_walfile_name(pg_current_wal_lsn() - 17000000)";
    cluster.await_psql(1, archived, "1");
    assert!(cluster.stop(&[1]));

    // The restored directory takes the place of the old one, with a new state directory.
    fs::remove_dir_all(cluster.path(1, "data")).expect("it can be removed");
    fs::remove_dir_all(cluster.path(1, "state")).expect("it can be removed");
    fs::rename(restored, cluster.path(1, "data")).expect("it can be renamed");
    let restore_command = documented("--restore-command '", "'").replace("/archive", &archive);
    let options = ["--yes", "--restore-command", &restore_command, "--target-time", &wanted];
    let restore = || outcome(cluster.node("restore", 1, &[]).args(options));
    // This attempt leaves its server running.
    let mut stuck = cluster.node("restore", 1, &[]);
    let mut stuck =
        stuck.args(["--yes", "--restore-command", "sleep 60"]).spawn().expect("it runs");
    within(LIMIT, "its server starts", || {
        Path::new(&cluster.path(1, "data/postmaster.pid")).exists()
    });
    stuck.kill().and_then(|()| stuck.wait()).expect("it was started here");
    assert_contains(&restore().unwrap(), &system_id);
    assert_contains(&restore().unwrap_err(), "does not contain a freshly restored backup");
    start_node(&mut cluster, &system_id);
    cluster.await_psql(1, "insert into kept values (3)", "");
    assert_eq!(cluster.psql(1, "select string_agg(number::text, ',') from kept"), "1,3");
}

#[test]
fn adopt_names_each_parameter_of_the_user_that_it_changes() {
    let Some(cluster) = single() else { return };
    let more = "Max_Slot_WAL_Keep_Size 10GB # a comment\nauthentication_timeout = '10000ms'\n\
                work_mem = 7MB\nrestore_command'fetch --password secret %f %p'\n";
    cluster.initdb(1, more);
    start_by_hand(&cluster, 1);
    cluster.psql(1, "alter system set synchronous_commit = off");
    stop_by_hand(&cluster, 1, "fast");
    let printed = try_adopt(&cluster, &["--yes"]).expect("it can be adopted");
    assert_contains(&printed, "Changing max_slot_wal_keep_size from '10240' to '-1'.");
    assert_contains(&printed, "Changing synchronous_commit from 'off' to 'on'.");
    assert_contains(&printed, "Changing restore_command");
    for unexpected in ["authentication_timeout", "work_mem", "secret"] {
        assert!(!printed.contains(unexpected), "{printed}");
    }
}

#[test]
#[ignore = "slow"]
fn an_adopted_database_keeps_its_logical_slot_and_its_higher_limits() {
    let Some(mut cluster) = single() else { return };
    let limits = "wal_level = logical\nmax_wal_senders = 60\nmax_replication_slots = 70\n\
                  wal_keep_size = 2GB\n";
    cluster.initdb(1, limits);
    start_by_hand(&cluster, 1);
    cluster.psql(1, "select pg_create_logical_replication_slot('feed', 'pgoutput')");
    let slot_needs_wal_level =
        cluster.psql(1, "select current_setting('server_version_num')::int < 190000") == "t";
    stop_by_hand(&cluster, 1, "fast");
    if slot_needs_wal_level {
        let lowered = ["postgres.parameters.wal_level=replica"];
        let refused = outcome(cluster.node("adopt", 1, &lowered).arg("--yes")).unwrap_err();
        start_by_hand(&cluster, 1);
        stop_by_hand(&cluster, 1, "fast");
        assert_contains(&refused, "feed");
    }

    let system_id = adopt(&cluster);
    start_node(&mut cluster, &system_id);
    cluster.await_psql(1, "create table kept ()", "");
    for (name, value) in limits.lines().filter_map(|line| line.split_once(" = ")) {
        assert_eq!(cluster.psql(1, &format!("show {name}")), value);
    }
    assert_eq!(cluster.psql(1, "select slot_name from pg_replication_slots"), "feed");
}
