//! `pg_upgrade` changes the OIDs of some objects. These tests cover prepared statements that use
//! those objects.

use harness::Cluster;
use tokio::task::block_in_place;
use tokio_postgres::{Client, NoTls};

use super::UpgradeCluster;

async fn connect(cluster: &UpgradeCluster) -> Client {
    let (client, connection) =
        tokio_postgres::connect(&cluster.app_url(), NoTls).await.expect("the router is up");
    tokio::spawn(connection);
    client
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_prepared_statement_works_after_an_upgrade_or_its_session_is_closed() {
    let Some(mut cluster) = UpgradeCluster::start(Cluster::builder()) else { return };
    cluster.sql(
        "create collation bytes from \"C\"; create collation renamed from \"C\"; \
         create table words as select 'a' collate bytes as word",
    );
    let mut texts = vec!["table words", "select 'a'::information_schema.sql_identifier"];
    // Some builds of PostgreSQL 14 have no ICU.
    if cluster.sql("select count(*) from pg_collation where collname = 'und-x-icu'") == "1" {
        texts.push("select 'a' collate \"und-x-icu\"");
    }
    let mut sessions = Vec::new();
    for text in texts {
        let client = connect(&cluster).await;
        let statement = client.prepare(text).await.expect(text);
        sessions.push((text, client, statement));
    }
    let orphaned = connect(&cluster).await;
    let _statement = orphaned.prepare("select 'a' collate renamed").await.unwrap();
    cluster.sql("alter collation renamed rename to other");

    block_in_place(|| cluster.upgrade(&["--max-pause=60"]));

    for (text, client, statement) in sessions {
        let row = client.query_one(&statement, &[]).await.expect(text);
        assert_eq!(row.get::<_, &str>(0), "a");
    }
    let error = orphaned.batch_execute("select").await.expect_err("the session cannot move");
    assert_eq!(error.as_db_error().map(|it| it.code().code()), Some("57P01"), "{error}");
    block_in_place(|| cluster.verify_upgraded());
}
