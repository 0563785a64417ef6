//! Backups to a real S3 server (SeaweedFS), on a cluster with a history.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use harness::lab::OPERATOR_ADDRESS;
use harness::{
    Background, Cluster, Condition, LIMIT, Ledger, assert_contains, eventually, exits_with,
    outcome, tools, within,
};
use rustix::process::Signal;

use super::{
    CONTENT, CREATE_TABLE, RestorePoint, archive_current_segment, builder,
    lose_all_hosts_and_restore, stanza_in,
};

const IDENTITIES: &str = r#"{"identities": [{"name": "test",
    "credentials": [{"accessKey": "KEY", "secretKey": "SECRET"}],
    "actions": ["Admin", "Read", "Write", "List"]}]}"#;
const FAILOVER_LIMIT: Duration = Duration::from_secs(5);

/// Starts the server on the clients' host, with the bucket `backups`. Returns it, and the backup
/// settings that lead to it.
fn start_s3(cluster: &Cluster, seaweedfs: &Path) -> (Background, Vec<(&'static str, String)>) {
    let address = OPERATOR_ADDRESS.to_string();
    let key = cluster.directory.path("s3.key");
    let certificate = cluster.directory.path("s3.crt");
    let mut openssl = Command::new("openssl");
    openssl.args("req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes".split(' '));
    openssl.args(["-subj", &format!("/CN={address}"), "-keyout", &key, "-out", &certificate]);
    exits_with(0, &mut openssl);

    let mut weed = Command::new(seaweedfs.join("weed"));
    weed.args(["server", "-ip", &address, "-dir", &cluster.directory.create("s3")]);
    weed.args(["-volume.max", "100", "-s3", "-s3.port.https", "443"]);
    weed.args(["-s3.config", &cluster.directory.write("s3.json", IDENTITIES)]);
    weed.args(["-s3.cert.file", &certificate, "-s3.key.file", &key]);
    let server = cluster.background("s3", &mut weed);
    let mut create_bucket = Command::new("curl");
    create_bucket.args(["--fail", "--noproxy", "*", "--request", "POST"]);
    create_bucket.arg(format!("http://{address}:8888/buckets/backups/"));
    eventually(LIMIT, "S3 has a bucket", || outcome(&mut create_bucket));
    // One of the first two uploads waits 20 s for new volumes, and pgBackRest would time out.
    let mut upload = Command::new("curl");
    upload.args(["--fail", "--noproxy", "*", "--upload-file", &certificate]);
    upload.args(["--aws-sigv4", "aws:amz:eu-central-1:s3", "--user", "KEY:SECRET"]);
    upload.args(["--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]);
    upload.arg(format!("http://{address}:8333/backups/first"));
    for _ in 0..2 {
        eventually(LIMIT, "S3 stores an object", || outcome(&mut upload));
    }
    within(LIMIT, "S3 is listening", || std::net::TcpStream::connect((&*address, 443)).is_ok());

    let settings = vec![
        ("repository", "s3://backups/shop".into()),
        ("s3_endpoint", address),
        ("s3_region", "eu-central-1".into()),
        ("s3_uri_style", "path".into()),
        ("s3_key", "KEY".into()),
        ("s3_key_secret", "SECRET".into()),
        ("storage_ca_file", certificate),
    ];
    (server, settings)
}

/// Kills the primary while clients write, and starts it again after the failover.
fn fail_over(cluster: &mut Cluster, ledger: &Ledger) {
    let former = cluster.primary();
    let began = Instant::now();
    cluster.kill(former);
    ledger.await_progress();
    assert!(began.elapsed() < FAILOVER_LIMIT, "the failover took {:?}", began.elapsed());
    cluster.start(&[former]);
    cluster.wait_for(Condition::PrimaryOtherThan(former));
    cluster.wait_for(Condition::Healthy);
}

/// Replaces the host of n3 with an empty one, and makes that the primary.
fn replace_a_member(cluster: &mut Cluster) {
    if cluster.primary() == 3 {
        cluster.admin("switchover --yes");
    }
    cluster.destroy(3);
    cluster.start(&[4]);
    let replace =
        format!("members replace n3 --yes --number 4 --host {}", cluster.hosts[4].peers.ip());
    eventually(LIMIT, "n3 is replaced", || cluster.ask(1, &replace));
    cluster.wait_for(Condition::Healthy);
    let status = cluster.current_status().expect("a status");
    let name = &status.members.last().expect("there are members").node;
    cluster.admin(&format!("switchover --to {name} --yes"));
    cluster.wait_for(Condition::Healthy);
    assert_eq!(cluster.primary(), 4);
}

fn assert_secrets_are_hidden_from_viewers(cluster: &Cluster) {
    for page in ["config", "status", "audit", "orders", "metrics"] {
        let mut curl = Command::new("curl");
        curl.args([
            "--silent",
            "--noproxy",
            "*",
            &format!("http://{}/{page}", cluster.hosts[1].api),
        ]);
        assert!(!exits_with(0, &mut curl).contains("SECRET"), "/{page} shows the key");
    }
}

#[test]
#[ignore = "release check"]
fn backups_survive_five_failovers_and_a_replaced_member_and_restore_to_three_times() {
    let Some(seaweedfs) = tools::conda("seaweedfs") else { return };
    let Some(mut cluster) = builder().and_then(|builder| builder.start()) else { return };
    let (mut s3, settings) = start_s3(&cluster, &seaweedfs);
    cluster.sql(CREATE_TABLE);
    let mut enable = cluster.admin_command("config set --restart");
    exits_with(0, enable.args(settings.iter().map(|(key, value)| format!("backup.{key}={value}"))));
    cluster.wait_for(Condition::BackedUp);
    let wrong_key = cluster.try_admin("config set backup.s3_key_secret=wrong").unwrap_err();
    assert_contains(&wrong_key, "cannot write");
    assert_contains(&wrong_key, "403");
    assert_secrets_are_hidden_from_viewers(&cluster);

    let ledger = Ledger::start(&cluster);
    let mut points = vec![RestorePoint::mark(&cluster)];
    fail_over(&mut cluster, &ledger);
    fail_over(&mut cluster, &ledger);
    points.push(RestorePoint::mark(&cluster));

    let _backup = cluster.background("backup", &mut cluster.admin_command("backup now --full"));
    within(LIMIT, "a backup is running", || cluster.admin("status").contains("making a backup"));
    s3.signal(Signal::STOP);
    fail_over(&mut cluster, &ledger);
    s3.signal(Signal::CONT);

    replace_a_member(&mut cluster);
    let stanza = stanza_in(&cluster.admin("backup now"));
    fail_over(&mut cluster, &ledger);
    fail_over(&mut cluster, &ledger);
    let written = ledger.finish();
    points.push(RestorePoint::mark(&cluster));
    cluster.admin("rights revoke anybody");
    archive_current_segment(&cluster);
    // The primary copies changed settings and access rights into the repository in the background,
    // and does not report when it is done.
    std::thread::sleep(Duration::from_secs(5));

    let lines = settings.iter().map(|(key, value)| format!("backup.{key} = '{value}'\n"));
    let file = cluster.directory.write("backup.toml", &lines.collect::<String>());
    for point in &points {
        let options = ["--from", &file, "--stanza", &stanza, "--target-time", &point.time];
        lose_all_hosts_and_restore(&mut cluster, &options);
        assert_eq!(cluster.sql(CONTENT), point.content, "at {}", point.time);
        assert!(!cluster.admin("rights list").lines().any(|line| line.starts_with("anybody")));
    }
    written.assert_stored(&cluster);
    assert_ne!(stanza_in(&cluster.admin("backup now")), stanza);
}
