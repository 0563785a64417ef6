//! Clients that bypass the router can find the new primary through HAProxy or libpq's
//! `target_session_attrs`.

use std::thread::scope;
use std::time::Instant;

use harness::{Cluster, Condition, LIMIT, eventually, tools};

use super::{RECOMMENDED_CHECKS, app_url_at, start_haproxy};

/// The health checks in Patroni's own template for HAProxy.
const CHECKS_OF_PATRONI: &str = "inter 3s fall 3 rise 2";

#[test]
#[ignore = "slow"]
fn clients_of_haproxy_and_libpq_write_again_after_a_failover() {
    let Some(()) = tools::debian(&["haproxy"]) else { return };
    let Some(mut cluster) = Cluster::builder().with_app().start() else { return };
    cluster.sql("create table written ()");
    let (_recommended, recommended) = start_haproxy(&cluster, RECOMMENDED_CHECKS);
    let (_template, template) = start_haproxy(&cluster, CHECKS_OF_PATRONI);
    let ways = [
        ("HAProxy", app_url_at(recommended)),
        ("HAProxy with Patroni's template", app_url_at(template)),
        ("libpq", cluster.direct_app_url()),
    ];
    let writer = |cluster: &Cluster, url: &str| {
        let mut psql = cluster.tool("psql", &["-Xc", "insert into written default values", url]);
        psql.env("PGCONNECT_TIMEOUT", "2");
        psql
    };
    // HAProxy starts with all servers enabled, and balances over them until its checks fail.
    for (name, url) in &ways {
        let mut psql = writer(&cluster, url);
        eventually(LIMIT, name, || (0..4).try_for_each(|_| harness::outcome(&mut psql).map(drop)));
    }
    cluster.wait_for(Condition::Healthy);

    let primary = cluster.primary();
    let began = Instant::now();
    cluster.kill(primary);

    scope(|scope| {
        for (name, url) in &ways {
            let mut psql = writer(&cluster, url);
            scope.spawn(move || {
                eventually(LIMIT / 4, name, || harness::outcome(&mut psql));
                println!("{name}: no writes for {:.2?}", began.elapsed());
            });
        }
    });
}
