//! Implements a plan's `says` key, which requires both `status` and the member's log to report what
//! happened. `status` is polled continuously, because a member may recover within a second.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select_all;
use pg_replica_protocol::ids::NodeId;
use serde_json::Value;
use sim::nemesis::FaultInjector;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::Explorer;
use super::copies::copy_of;
use crate::cluster_under_test::node::page;
use crate::explore::record::FailedCheck;
use crate::world::World;

/// A member that was rolled back can catch up about 100 ms after it notices.
const POLL_INTERVAL: Duration = Duration::from_millis(25);

impl Explorer<'_> {
    /// Starts a task that ends when `status` has said one of the plan's texts.
    pub(super) fn watch_status(&self) -> Option<JoinHandle<()>> {
        let watching = wait_until_said(self.world.clone(), self.plan.says.clone());
        (!self.plan.says.is_empty()).then(|| self.world.lab.client_namespace.spawn(watching))
    }

    /// Who has not said any of them.
    pub(super) fn unsaid(&self, watch: &JoinHandle<()>) -> Option<FailedCheck> {
        let first = self.done.iter().find(|it| !self.plan.shapes.contains(&it.name))?;
        let (node, texts) = (first.context.node, &self.plan.says);
        let log = |host| fs::read_to_string(self.world.cluster.node_log(host)).unwrap_or_default();
        let logs = log(node) + &log(copy_of(node));
        let silent = if !watch.is_finished() {
            "`status`".to_owned()
        } else if !logs.lines().any(|line| !line.contains("\"DEBUG\"") && has_any(line, texts)) {
            format!("the log of {node}")
        } else {
            return None;
        };
        let what = format!("{silent} never said any of {texts:?}");
        Some(FailedCheck { is_privileged: true, what })
    }
}

/// Polls each host separately. Otherwise, a request to a host that is off would stop all polling
/// until it times out.
async fn wait_until_said(world: Arc<World>, texts: Vec<String>) {
    let polls = world.all_hosts().into_iter().map(|node| Box::pin(poll_until_said(node, &texts)));
    let (note, _, _) = select_all(polls).await;
    world.note(note);
}

/// Returns a note that quotes the sentence.
async fn poll_until_said(node: NodeId, texts: &[String]) -> String {
    loop {
        sleep(POLL_INTERVAL).await;
        let status = page(node, "/status").await.unwrap_or_default();
        if let Some(sentence) = sentence_with(&status, texts) {
            return format!("status on {node} says: {sentence}");
        }
    }
}

fn sentence_with<'a>(value: &'a Value, texts: &[String]) -> Option<&'a str> {
    match value {
        Value::Array(all) => all.iter().find_map(|it| sentence_with(it, texts)),
        Value::Object(all) => all.values().find_map(|it| sentence_with(it, texts)),
        Value::String(sentence) => has_any(sentence, texts).then_some(sentence),
        Value::Null | Value::Bool(_) | Value::Number(_) => None,
    }
}

fn has_any(sentence: &str, texts: &[String]) -> bool {
    texts.iter().any(|text| sentence.contains(text))
}
