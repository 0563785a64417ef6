//! A logical subscriber follows the primary through switchovers.

use harness::{Cluster, Condition, LIMIT, Ledger, within};

/// The host of the subscriber, which is not a member.
const SUBSCRIBER: usize = 5;
const SWITCHOVERS: usize = 20;

#[test]
#[ignore = "slow"]
fn a_subscriber_receives_every_row_exactly_once_through_twenty_switchovers() {
    let builder = Cluster::builder().with_app().set("postgres.parameters.wal_level=logical");
    let Some(mut cluster) = builder.start() else { return };
    let ledger = Ledger::start(&cluster);
    cluster.psql(cluster.primary(), "alter role app replication");
    cluster.sql("create publication p for table ledger");

    let port = cluster.hosts[SUBSCRIBER].postgres.port();
    cluster.initdb(SUBSCRIBER, &format!("port = {port}\nunix_socket_directories = ''\n"));
    let postgres = cluster.tool("postgres", &["-D", &cluster.data_dir(SUBSCRIBER)]);
    cluster.spawn(SUBSCRIBER, postgres);
    cluster.await_psql(SUBSCRIBER, "create table ledger (client int, number int)", "");
    let options = if cluster.postgres.major() >= 17 { "with (failover = true)" } else { "" };
    let url = cluster.direct_app_url();
    cluster.psql(
        SUBSCRIBER,
        &format!("create subscription s connection '{url}' publication p {options}"),
    );
    let slots = "select string_agg(slot_name, ',') from pg_replication_slots \
                 where slot_type = 'logical'";
    for member in 1..=3 {
        cluster.await_psql(member, slots, "s");
    }

    for _ in 0..SWITCHOVERS {
        cluster.wait_for(Condition::Healthy);
        within(LIMIT, "a switchover", || cluster.ask(1, "switchover --yes").is_ok());
        ledger.await_progress();
    }

    ledger.finish().assert_stored(&cluster);
    let content = "select count(*), md5(string_agg(ledger::text, '' order by ledger)) from ledger";
    cluster.await_psql(SUBSCRIBER, content, &cluster.sql(content));
}
