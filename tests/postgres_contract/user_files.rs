//! The user's configuration files can neither change the node's settings nor block an operation.

use std::fs;

use pg_replica_node::env::Postgres;
use pg_replica_protocol::postgres::StopMode;

use super::cluster::{TestCluster, as_primary, sync};
use super::real::{RealCluster, run};

fn write(cluster: &RealCluster, node: u64, name: &str, text: &str) {
    fs::write(cluster.instance(node).data.join(name), text).unwrap();
}

async fn show(cluster: &RealCluster, node: u64, name: &str) -> String {
    let client = cluster.client(node).await.unwrap();
    client.query_one("select current_setting($1)", &[&name]).await.unwrap().get(0)
}

async fn restart(cluster: &RealCluster) {
    cluster.server(1).stop(StopMode::Fast).await.unwrap();
    cluster.start_primary(1, &as_primary(1)).await;
}

#[test]
fn a_template_takes_effect_and_removes_no_setting_of_the_node() {
    run(1, false, async |cluster| {
        cluster.bootstrap(1, sync(1, 1, &[2])).await;
        write(&cluster, 1, "postgresql.conf", "work_mem = 7MB\nssl = off\npre_auth_delay = 1\n");
        cluster.sql(1, "select pg_reload_conf()").await;
        assert_eq!(show(&cluster, 1, "work_mem").await, "7MB");
        assert_eq!(show(&cluster, 1, "ssl").await, "on");
        assert_eq!(show(&cluster, 1, "pre_auth_delay").await, "0");
        if cluster.instance(1).installation.major() <= 15 {
            cluster.alter_system(1, "promote_trigger_file = '/'").await;
            assert_eq!(show(&cluster, 1, "promote_trigger_file").await, "");
        }
        assert_ne!(show(&cluster, 1, "synchronous_standby_names").await, "");
    });
}

#[test]
fn a_broken_file_is_named_with_its_line_and_prevents_no_start() {
    const MISTAKES: [(&str, &str, &str); 13] = [
        ("postgresql.conf", "ssl_crl_file = 'secret'", "could not load"),
        ("postgresql.conf", "unix_socket_group = 'secret'", "could not create"),
        ("pg_hba.conf", "local all @nobody reject", "end-of-line"),
        ("postgresql.conf", "work_mem = 'secret", "syntax error"),
        ("postgresql.conf", "wrok_mem = 1", "unrecognized configuration parameter"),
        ("postgresql.conf", "shared_preload_libraries = 'secret'", "could not access file"),
        ("conf.d/own.conf", "include 'own.conf'", "could not read"),
        ("conf.d/own.conf", "work_mem = secret", "invalid value"),
        ("postgresql.auto.conf", "work_mem = 'secret", "syntax error"),
        ("pg_hba.conf", "local all all secret", "invalid authentication method"),
        ("pg_hba.conf", "local all @missing trust", "could not read"),
        ("pg_ident.conf", "half secret", "missing entry"),
        ("pg_ident.conf", "map /(secret role", "invalid regular expression"),
    ];
    run(1, false, async |cluster| {
        cluster.bootstrap_with_standbys(&[]).await;
        let (server, data) = (cluster.server(1), &cluster.instance(1).data);
        write(&cluster, 1, "nobody", "");
        fs::create_dir(data.join("conf.d")).unwrap();
        write(&cluster, 1, "conf.d/own.conf", "work_mem = 7MB\n");
        write(&cluster, 1, "postgresql.conf", "include_dir = 'conf.d' # as on Debian\n");
        for (name, mistake, reason) in MISTAKES {
            assert_eq!(server.broken_file().await, None);
            let good = fs::read_to_string(data.join(name)).unwrap();
            write(&cluster, 1, name, &format!("{good}{mistake}\n"));
            let why = server.broken_file().await.expect(mistake);
            let expected = format!("{name} line {}: {reason}", good.lines().count() + 1);
            assert!(
                why.reveal().contains(&expected) && !why.to_string().contains("secret"),
                "{why}"
            );
            assert_eq!(server.observe().await.unwrap().details.broken_file, Some(why));
            restart(&cluster).await;
            assert_eq!(show(&cluster, 1, "work_mem").await, "7MB");
            write(&cluster, 1, name, &good);
        }
    });
}

/// The nodes have had no time to notice.
#[test]
fn files_that_have_just_been_broken_prevent_no_promotion_rewind_or_base_backup() {
    run(3, false, async |cluster| {
        cluster.bootstrap_pair().await;
        for name in ["postgresql.conf", "postgresql.auto.conf", "pg_hba.conf", "pg_ident.conf"] {
            write(&cluster, 1, name, "'typo\n");
            write(&cluster, 2, name, "'typo\n");
        }
        cluster.promote(2, 2).await;
        cluster.commit(1, 100).await;
        cluster.server(1).stop(StopMode::Immediate).await.unwrap();
        cluster.server(1).rewind(&cluster.upstream(2, 2)).await.unwrap();
        cluster.start_with_upstream(1, &cluster.upstream(2, 2)).await;
        cluster.add_standby(3, 2, 2).await;
        cluster.commit(2, 2).await;
        cluster.wait_for_rows(1, &[1, 2]).await;
        cluster.wait_for_rows(3, &[1, 2]).await;
    });
}

#[test]
fn a_list_of_roles_in_pg_hba_conf_admits_exactly_these_roles() {
    run(1, false, async |cluster| {
        cluster.bootstrap_with_standbys(&[]).await;
        cluster.sql(1, "create user ann; create user \"b #b\"; create user eve").await;
        write(&cluster, 1, "admins", "ann # eve\n@more\n");
        write(&cluster, 1, "more", "x, \"b #b\"\n");
        write(&cluster, 1, "nobody", "");
        write(&cluster, 1, "pg_hba.conf", "local all \\\n @admins,@nobody trust # @none\n");
        assert_eq!(cluster.server(1).broken_file().await, None);
        write(&cluster, 1, "pg_hba.conf", "");
        restart(&cluster).await;
        for (role, may_log_in) in [("ann", true), ("b #b", true), ("eve", false)] {
            assert_eq!(cluster.client_as(1, role).await.is_some(), may_log_in, "{role}");
        }
    });
}

#[test]
fn a_server_starts_although_its_file_asks_for_memory_that_the_host_lacks() {
    run(1, false, async |cluster| {
        cluster.bootstrap_with_standbys(&[]).await;
        write(&cluster, 1, "postgresql.conf", "huge_pages = on\n");
        restart(&cluster).await;
        let seen = cluster.server(1).observe().await.unwrap();
        let reserved = fs::read_to_string("/proc/sys/vm/nr_hugepages").unwrap_or_default();
        if reserved.trim() == "0" {
            assert_eq!(seen.details.pending_restart, ["shared_buffers", "huge_pages"]);
        }
    });
}
