//! Runs the event log example on a real cluster while killing the primary.

use std::time::Duration;

use futures_util::future::join;
use harness::{Cluster, assert_contains, printed, within};
use rustix::process::Signal;
use serde_json::Value;
use tokio::time::sleep;

use crate::router::RouterCluster;

#[path = "../../src/events/examples/control_plane.rs"]
#[allow(dead_code, unreachable_pub, reason = "it is a program of its own")]
mod control_plane;

#[tokio::test(flavor = "multi_thread")]
async fn a_control_plane_goes_on_when_the_primary_is_killed() {
    let Some(cluster) = RouterCluster::start(Cluster::builder().on_disk()).await else { return };
    let history = || -> Value {
        let text = printed(&mut cluster.client(&[1, 2, 3], "history --json"));
        serde_json::from_str(&text).unwrap_or_default()
    };
    within(Duration::from_secs(10), "a month without an outage", || {
        let month = &history()["availability"][0];
        month["outages"] == 0 && month["percent"] == 100.0
    });
    let kill = async {
        sleep(Duration::from_secs(2)).await;
        cluster.signal_primary(Signal::KILL).await
    };
    let (result, _) = join(control_plane::run(cluster.login(), 8), kill).await;
    within(Duration::from_secs(20), "the outage in the history", || {
        let history = history();
        let lasted = history["outages"][0]["ms"].as_u64();
        history["availability"][0]["outages"] == 1 && lasted.is_some_and(|ms| ms > 0)
    });
    assert_contains(&result.expect("the control plane goes on"), "carried out exactly once");
}
