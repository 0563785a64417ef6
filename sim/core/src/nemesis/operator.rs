//! The simulated operator, which submits a plan's requests, replaces lost members, and records each
//! request's outcome.
//!
//! Each world implements [`RequestChannel`] to deliver the requests to the cluster.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use pg_replica_protocol::control::RequestOutcome;
use pg_replica_protocol::ids::{CommandId, NodeId};

use super::FaultInjector;
use crate::invariants::RequestAnswer;
use crate::scenario::{Answer, ClusterRequest, Target};
use crate::streams::lock;

/// How long the operator waits before asking again how a request has ended.
pub const POLL_INTERVAL: Duration = Duration::from_millis(400);
/// How long the operator waits before repeating a step of a replacement that was refused.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// What the operator needs from a world.
pub trait RequestChannel: FaultInjector + Send + Sync + 'static {
    /// How long the operator tries to get a request carried out.
    const REQUEST_LIMIT: Duration;

    /// The operator's notes.
    fn requests(&self) -> &Mutex<Requests>;
    /// The world's true time.
    fn true_time(&self) -> Duration;
    fn wait(span: Duration) -> impl Future<Output = ()> + Send;
    /// Starts a task on the operator's host.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static);
    /// The ID of a new request. `name` is the number that the plan has chosen for it, if any.
    fn new_id(&self, name: Option<u32>) -> CommandId;
    fn is_member(&self, node: NodeId) -> bool;
    /// Sends a request until its outcome is known. With `is_checked`, I10 has to learn of the
    /// request and of its answer.
    fn deliver(
        &self,
        id: CommandId,
        request: &ClusterRequest,
        is_checked: bool,
    ) -> impl Future<Output = RequestAnswer> + Send;
}

/// The operator's requests and their outcomes.
#[derive(Debug, Default)]
pub struct Requests {
    /// How many requests and replacements have not ended.
    pub pending: u32,
    /// The run is about to end, so a refused removal is not requested again.
    pub ending: bool,
    /// Each request, and how it ended.
    pub lines: Vec<String>,
    /// The requests that ended differently than the plan expects, one sentence each.
    pub unexpected: Vec<String>,
    /// For each name in the plan: its ID, and the first request that used it.
    named: BTreeMap<u32, (CommandId, ClusterRequest)>,
}

/// Sends a request `times` times with the same ID, each in a task of its own.
pub fn submit_request<W: RequestChannel>(
    world: &Arc<W>,
    request: &ClusterRequest,
    answer: Answer,
    times: u32,
    name: Option<u32>,
) {
    let new = || (world.new_id(name), request.clone());
    let (id, first) = match name {
        Some(name) => lock(world.requests()).named.entry(name).or_insert_with(new).clone(),
        None => new(),
    };
    // If two different requests use one ID, the second gets an error that says nothing about the
    // first.
    let is_checked = first == *request && request.is_proposed();
    for _ in 0..times.max(1) {
        let (own, request) = (world.clone(), request.clone());
        lock(world.requests()).pending += 1;
        world.spawn(async move {
            let end = own.deliver(id, &request, is_checked).await;
            record(&*own, &request, answer, &end);
            lock(own.requests()).pending -= 1;
        });
    }
}

/// Adds the host `new` to the cluster and then removes `old`, which it replaces.
pub fn replace_member<W: RequestChannel>(world: &Arc<W>, old: NodeId, new: NodeId, witness: bool) {
    let own = world.clone();
    lock(world.requests()).pending += 1;
    world.spawn(async move {
        add(&*own, new, witness).await;
        remove(&*own, old, new).await;
        lock(own.requests()).pending -= 1;
    });
}

async fn add<W: RequestChannel>(world: &W, node: NodeId, witness: bool) {
    let limit = world.true_time() + W::REQUEST_LIMIT;
    while !is_done(&carry_out(world, ClusterRequest::Add { node, witness }).await) {
        W::wait(RETRY_INTERVAL).await;
        if world.true_time() >= limit || world.is_member(node) {
            return;
        }
    }
}

async fn remove<W: RequestChannel>(world: &W, old: NodeId, new: NodeId) {
    let limit = world.true_time() + W::REQUEST_LIMIT;
    while world.true_time() < limit && !lock(world.requests()).ending {
        let end = carry_out(world, ClusterRequest::Remove { target: Target::Node(old) }).await;
        if is_done(&end) || !world.is_member(old) {
            return;
        }
        if let RequestAnswer::Known(end) = &end
            && let Some(tag) = ClusterRequest::instead_of_removal(new, end)
        {
            carry_out(world, tag).await;
        }
        W::wait(RETRY_INTERVAL).await;
    }
}

async fn carry_out(world: &impl RequestChannel, request: ClusterRequest) -> RequestAnswer {
    let end = world.deliver(world.new_id(None), &request, true).await;
    record(world, &request, Answer::Any, &end);
    end
}

fn record(
    world: &impl RequestChannel,
    request: &ClusterRequest,
    answer: Answer,
    end: &RequestAnswer,
) {
    let line = format!("{request} -> {end}");
    world.note(line.clone());
    let is_expected = match answer {
        Answer::Any => true,
        Answer::Done => is_done(end),
        Answer::Refused => matches!(
            end,
            RequestAnswer::Known(RequestOutcome::Refused(_)) | RequestAnswer::Declined(_)
        ),
    };
    let mut requests = lock(world.requests());
    requests.lines.push(line);
    if !is_expected {
        let what = format!("the request `{request}` must be {answer}, but the answer is: {end}");
        requests.unexpected.push(what);
    }
}

fn is_done(end: &RequestAnswer) -> bool {
    matches!(end, RequestAnswer::Known(RequestOutcome::Done(_)))
}
