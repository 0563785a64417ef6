//! The router's support in the server: turning it off, an unexpected PostgreSQL, and other
//! extensions.

use std::fs;
use std::process::Command;

use harness::{Builder, CLIENTS, Cluster, Condition, Directory, Postgres, assert_contains};
use harness::{exits_with, source_path};

use super::differential::wire::Direct;
use super::{RouterCluster, ask, assert_begins, get};

fn server_log(cluster: &Cluster) -> String {
    let path = cluster.path(cluster.primary(), "state/home/postgres.log");
    fs::read_to_string(path).expect("the server has logged something")
}

/// Sessions work, and are closed in a switchover with an error that names the setting.
async fn assert_sessions_do_not_move(cluster: &RouterCluster) {
    let client = cluster.session(&["set work_mem = '7MB'"]).await;
    client.execute("select $1::int", &[&1]).await.expect("a prepared statement works");
    cluster.await_log(CLIENTS, "pg_replica.router_support is off");
    let pinned = "pinned{reason=\"is on a server without pg_replica.router_support\"} 1\n";
    assert_contains(&get(cluster.hosts[CLIENTS].api, "/metrics").await, pinned);
    cluster.wait_for(Condition::Healthy);
    cluster.switch_over().await;
    assert_ne!(ask(&client, "show work_mem").await, "7MB");
    cluster.await_log(CLIENTS, "cannot move because it is on a server without pg_replica.router_s");
    assert_eq!(ask(&cluster.session(&[]).await, "show work_mem").await, "4MB");
}

#[tokio::test]
async fn without_router_support_sessions_are_closed_with_the_reason() {
    let Some(cluster) = RouterCluster::start(Cluster::builder()).await else { return };
    cluster.wait_for(Condition::Healthy);
    cluster.admin("config set parameters.pg_replica.router_support=off --restart");
    assert_sessions_do_not_move(&cluster).await;

    let address = cluster.hosts[cluster.primary()].postgres;
    assert!(Direct::log_in(address, 1).1.state.start.is_none());
    let client = cluster.session(&[]).await;
    assert_begins(&ask(&client, "set pg_replica.router_support = on").await, "55P02");
    // The extension would reject both values.
    assert_eq!(ask(&client, "set pg_replica.restore_settings = 'no hex'").await, "");
    assert_eq!(ask(&client, "set pg_replica.find_commit = ''").await, "");
}

/// Compiles the extension against an edited header, so that the server looks as if a minor update
/// had changed it. Returns the directory with the library, and a cluster that will load it.
fn with_edited_header(header: &str, edit: &str) -> Option<(Directory, Builder)> {
    let postgres = Postgres::version("18")?;
    let (directory, headers) = (Directory::on_disk(), postgres.config("--includedir-server"));
    let edited = exits_with(0, Command::new("sed").args([edit, &format!("{headers}/{header}")]));
    directory.create(header.split('/').next().expect("it is in a subdirectory"));
    directory.write(header, &edited);
    directory.write("xlocale.h", "#include <locale.h>");
    let compile = format!(
        "cc -shared -fPIC -D_GNU_SOURCE '-DEXTENSION_VERSION=\"{}\"' -I {1} -isystem {headers} \
         -o {1}/pg_replica.so extension/*.c",
        env!("CARGO_PKG_VERSION"),
        directory.path("")
    );
    exits_with(0, Command::new("sh").args(["-c", &compile]).current_dir(source_path("")));
    let path = format!("postgres.parameters.dynamic_library_path={}:$libdir", directory.path(""));
    Some((directory, Cluster::builder().postgres(&postgres).set(&path)))
}

#[tokio::test]
#[ignore = "slow"]
async fn a_changed_private_structure_stops_moves_and_crashes_nothing() {
    let swap = "s/fpLockBits;/fpRelId;/; t; s/fpRelId;/fpLockBits;/";
    for (structure, header, edit) in [
        ("CachedPlanSource", "utils/plancache.h", "s/dlist_node.node;/long added; &/"),
        ("PGPROC", "storage/proc.h", swap),
    ] {
        let Some((_library, builder)) = with_edited_header(header, edit) else { return };
        let Some(cluster) = RouterCluster::start(builder).await else { return };
        assert_sessions_do_not_move(&cluster).await;
        assert_contains(&server_log(&cluster), &format!("this server's structure {structure}"));
        assert!(!server_log(&cluster).contains("terminated by signal"));
    }
}

#[test]
#[ignore = "slow"]
fn a_server_does_not_start_if_the_observer_could_not_read_it() {
    for (structure, header, field) in [
        ("PGPROC", "storage/proc.h", "lockGroupLink"),
        ("ReplicationSlot", "replication/slot.h", "effective_xmin"),
        ("config_generic", "utils/guc_tables.h", "sourceline"),
    ] {
        let edit = format!("s/\\b{field};/& long added;/");
        let Some((_library, builder)) = with_edited_header(header, &edit) else { return };
        let Some(mut cluster) = builder.build() else { return };
        cluster.start(&[1, 2, 3]);
        cluster.await_log(1, &format!("does not recognize this server's structure {structure}"));
    }
}

#[tokio::test]
async fn other_extensions_see_the_restored_settings() {
    // Not in memory: /dev/shm may forbid the test's library.
    let Some(cluster) = RouterCluster::start(Cluster::builder().on_disk()).await else { return };
    let library = cluster.path(CLIENTS, "audit_hook.so");
    let mut compiler = Command::new("cc");
    compiler.args(["-shared", "-fPIC", "-Wl,--no-as-needed", "-o", &library]);
    compiler.arg(source_path("tests/node/router/audit_hook.c"));
    exits_with(0, compiler.arg(cluster.postgres.config("--pkglibdir") + "/pg_replica.so"));
    let roles = format!(
        "create role allowed; create role forbidden; grant allowed, forbidden to demo; \
         alter role demo set session_preload_libraries = '{library}'"
    );
    cluster.psql(cluster.primary(), &roles);
    let odd_path = "select set_config('search_path', 'A,\"b c\",public', false)";
    let allowed = cluster.session(&["set role allowed", odd_path]).await;
    let forbidden = cluster.session(&["set role forbidden"]).await;
    cluster.wait_for(Condition::Healthy);
    cluster.switch_over().await;

    let state = "select current_user || ' ' || current_setting('search_path')";
    assert_eq!(ask(&allowed, state).await, "allowed A,\"b c\",public");
    assert_contains(&ask(&forbidden, state).await, "this role is forbidden");
    assert_contains(&server_log(&cluster), "audited: SET role = 'allowed'");
    assert_contains(&server_log(&cluster), "audited: SET search_path = 'a', 'b c', 'public'");
}

#[tokio::test]
async fn a_move_leaves_no_settings_in_the_server_log_or_in_the_activity() {
    let builder = Cluster::builder().set("postgres.parameters.log_min_duration_statement=0");
    let Some(cluster) = RouterCluster::start(builder).await else { return };
    cluster.psql(cluster.primary(), "create role revoked; grant revoked to demo");
    let secret = "set app.token = 'swordfish'";
    let moved = cluster.session(&[secret]).await;
    let failing = cluster.session(&[secret, "set role revoked"]).await;
    cluster.psql(cluster.primary(), "revoke revoked from demo");
    cluster.wait_for(Condition::Healthy);
    cluster.switch_over().await;

    assert_eq!(ask(&moved, "show app.token").await, "swordfish");
    assert_contains(&ask(&failing, "select 1").await, "could not move the session");
    let activity = "set pg_replica.restore_settings = '53612e623d6300'; \
                    select query from pg_stat_activity where pid = pg_backend_pid()";
    assert_contains(&ask(&moved, activity).await, "'xxxxxxxxxxxxxx'; select query from pg_stat");
    let log = server_log(&cluster);
    assert_contains(&log, "STATEMENT:  set pg_replica.restore_settings");
    let in_hex: String = "swordfish".bytes().map(|byte| format!("{byte:02x}")).collect();
    assert!(!log.contains("swordfish") && !log.contains(&in_hex), "{log}");
}
