//! Tests the extension's SQL functions, and a cluster that is configured entirely in
//! `postgresql.conf` (see `docs/install/plugin-mode.md`).

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use harness::{Cluster, LIMIT, assert_contains, free_ports, printed, program_path, within};
use pg_replica_host::OsEntropy;
use pg_replica_host::guard::server_processes;
use pg_replica_node::env::Entropy;

/// Creates three databases and their settings. Their hosts have the same ports, and an IP address
/// each.
fn create_databases(cluster: &mut Cluster) {
    let [second, third, ..] = OsEntropy.next_u64().to_ne_bytes();
    let [port, raft_port] = free_ports();
    for (last, host) in (0..).zip(&mut cluster.hosts) {
        host.postgres = SocketAddr::from(([127, second, third, last], port));
    }
    // The account of PostgreSQL may not be allowed to use the build directory.
    let (program, secret) = (cluster.directory.path("pg_replica"), &cluster.secret);
    fs::copy(program_path(), &program).expect("it was built");
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).expect("it is ours");
    let addresses = [1, 2, 3].map(|number| cluster.hosts[number].postgres.ip().to_string());
    let peers = addresses.join(", ");
    for (number, address) in (1..).zip(addresses) {
        let bootstrap = if number == 1 { "on" } else { "off" };
        let settings = format!(
            "port = {port}\nlisten_addresses = '{address}'\n\
             shared_preload_libraries = 'pg_replica'\npg_replica.mode = async\n\
             pg_replica.program = '{program}'\npg_replica.node_id = {number}\n\
             pg_replica.peers = '{peers}'\npg_replica.secret_file = '{secret}'\n\
             pg_replica.raft_port = {raft_port}\npg_replica.bootstrap = {bootstrap}\n"
        );
        cluster.initdb(number, &settings);
        let hba = cluster.path(number, "data/pg_hba.conf");
        fs::write(hba, "host all all 127.0.0.0/8 trust\n").expect("it can be written");
    }
}

fn start_server(cluster: &mut Cluster, number: usize, options: &[&str]) {
    let mut postgres = cluster.tool("postgres", &["-D", &cluster.path(number, "data")]);
    postgres.args(options);
    cluster.spawn(number, postgres);
}

#[test]
fn servers_that_a_service_manager_starts_form_a_cluster_with_sql_functions() {
    let Some(mut cluster) = Cluster::builder().on_disk().build() else { return };
    create_databases(&mut cluster);
    for number in 1..=3 {
        start_server(&mut cluster, number, &[]);
    }
    cluster.await_psql(1, "create table if not exists kept (number int); select 1", "1");
    check_foreign_schema(&cluster);
    cluster.psql(1, "insert into kept values (1); create extension pg_replica");
    for number in [2, 3] {
        cluster.await_psql(number, "select count(*) from kept", "1");
    }

    // Every member gives the same answers.
    let members = "select string_agg(member || ' ' || is_primary, ', ' order by member) \
                   from replica.members()";
    for number in 1..=3 {
        cluster.await_psql(number, members, "n1 true, n2 false, n3 false");
        let status = "select member, cluster, primary_member, mode from replica.status()";
        assert_eq!(cluster.psql(number, status), format!("n{number}|main|n1|async"));
    }
    assert_eq!(cluster.psql(1, "select valid, epoch from replica.lease()"), "t|1");
    assert_eq!(cluster.psql(2, "select valid from replica.lease()"), "f");
    assert_eq!(cluster.psql(1, "show pg_replica.version"), env!("CARGO_PKG_VERSION"));
    let guard = "select value from replica.metrics() where name = 'pg_replica_guard_armed'";
    assert_eq!(cluster.psql(1, guard), "1");
    assert!(cluster.psql(3, "select event from replica.events()").contains("n1"));
    check_rights(&cluster);

    // On the primary, the switchover could end the session before it has received the request's ID.
    let request = cluster.psql(3, "select replica.switchover('n2')");
    let outcome = format!("select outcome from replica.requests() where id = {request}");
    cluster.await_psql(3, &outcome, "done");
    let author = format!("select requested_by from replica.requests() where id = {request}");
    assert_eq!(cluster.psql(3, &author), "database role \"postgres\"");
    cluster.await_psql(2, "insert into kept values (2) returning number", "2");
    let refused =
        cluster.try_psql(2, "select replica.switchover('n9')").expect_err("it is refused");
    assert_contains(&refused, "n9 is not a member");

    // Otherwise the failover could lose the row.
    for standby in [1, 3] {
        cluster.await_psql(standby, "select count(*) from kept", "2");
    }
    let data = cluster.path(2, "data");
    let processes = server_processes(data.as_ref()).expect("/proc can be read");
    cluster.kill(2);
    within(LIMIT, "another member accepts writes", || {
        [1, 3].iter().any(|n| cluster.try_psql(*n, "insert into kept values (3)").is_ok())
    });
    // PostgreSQL refuses to start while the process in postmaster.pid exists, even as a zombie.
    within(LIMIT, "the init process has reaped the killed server", || {
        processes.iter().all(|pid| !Path::new(&format!("/proc/{pid}")).exists())
    });
    let by_hand = printed(cluster.tool("postgres", &["-D", &data]).env("PG_GRANDPARENT_PID", "1"));
    assert_contains(&by_hand, "belongs to a member of a pg_replica cluster");
    // A power failure can leave such a file. The options of the service are enough then.
    fs::write(cluster.path(2, "data/postgresql.conf"), "").expect("it can be written");
    let node = format!("pg_replica.program={}", cluster.directory.path("pg_replica"));
    start_server(&mut cluster, 2, &["-c", "shared_preload_libraries=pg_replica", "-c", &node]);
    cluster.await_psql(2, "select count(*), pg_is_in_recovery() from kept", "3|t");
}

/// The owner of the schema could replace what the functions call. An operator in the schema must
/// not hide who that is.
fn check_foreign_schema(cluster: &Cluster) {
    cluster.psql(
        1,
        "create role intruder; create schema replica authorization intruder; \
         create function replica.no(oid, regrole) returns boolean language sql as 'select false'; \
         create operator replica.<> (leftarg = oid, rightarg = regrole, function = replica.no)",
    );
    let refused = cluster.try_psql(1, "create extension pg_replica").expect_err("it is refused");
    assert_contains(&refused, "is not owned by a superuser");
    cluster.psql(1, "drop schema replica cascade");
}

fn check_rights(cluster: &Cluster) {
    let as_user = |rights: &str, call: &str| {
        let statement = format!("begin; create role someone; {rights}; set role someone; {call}");
        cluster.try_psql(1, &statement).unwrap_or_else(|error| error)
    };
    let requests = "replica.switchover('n2'), replica.failover('n2'), replica.add_node('n4', \
         'h:1'), \
                  replica.remove_node('n3'), replica.request('GET', '/')";
    for call in requests.split("), ") {
        let call = format!("select {})", call.trim_end_matches(')'));
        let monitor = as_user("grant pg_monitor to someone", &call);
        assert!(monitor.contains("permission denied for function"), "{call}: {monitor}");
    }
    let status = "select member from replica.status()";
    assert!(as_user("select", status).contains("permission denied for function status"));
    assert!(as_user("grant pg_monitor to someone", status).contains("n1"));
    let granted = "grant execute on function replica.remove_node to someone";
    assert_contains(&as_user(granted, "select replica.remove_node('n9')"), "n9 is not a member");
}
