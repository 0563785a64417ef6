//! Learns of a forced that another member has decided (`runtime::force_quorum`).
//!
//! Every node keeps asking the other members whether they know a later forced than its own. If
//! one does, the node saves the first control state of that forced, too, and begins again with
//! it. A lost member learns in the same way that it is no member any more.
//!
//! No node accepts such a state unasked. So it comes only from a member with data, at its recorded
//! address: a removed host keeps its certificate, and a clone of a host has one, too.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use futures_util::future::join_all;
use openraft_rt::AsyncRuntime;
use parking_lot::Mutex;
use pg_replica_protocol::control::ControlState;
use pg_replica_protocol::ids::{Moment, NodeId, StoreId};

use crate::env::{Clock, Network, NetworkError, Peer};
use crate::runtime::context::{NodeContext, NodeInput};
use crate::runtime::wire::{Request, Response};
use crate::runtime::{NodeEnv, RunError};

/// How often a node asks one other member, and all of them while it knows no Raft leader.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest pause between two rounds of questions.
const POLL_DELAY_MIN: Duration = Duration::from_millis(200);
/// After saving a forced, the node runs on for this long, so that the operator gets an answer.
const RESTART_DELAY: Duration = Duration::from_millis(100);

/// A lost member that goes on as a member for longer than this is not about to stop.
const RIVAL_AFTER: Duration = Duration::from_secs(3);
/// `status` names such a member for so long after the last contact. Members are asked in turns.
const RIVAL_FOR: Duration = Duration::from_secs(30);

/// This node's part in forced_quorums.
#[derive(Debug, Default)]
pub(crate) struct ForcedQuorums {
    /// Held while a forced is decided or saved. `true` once one is saved.
    pub(crate) is_saved: tokio::sync::Mutex<bool>,
    /// The *rivals*: former members that are members of another part of this cluster, which has
    /// removed this one. With the first and the last contact. Neither part can believe the other.
    rivals: Mutex<BTreeMap<NodeId, (Moment, Moment)>>,
    /// When TLS last failed with a member, or a lost one, that has not answered since.
    untrusted: Mutex<BTreeMap<NodeId, Moment>>,
    /// How many questions in a row each member has left unanswered.
    unanswered: Mutex<BTreeMap<NodeId, u32>>,
}

impl ForcedQuorums {
    /// The members that do not answer. These questions are the only regular traffic between two
    /// Raft followers, so nothing else would show a broken link before a failover needs it.
    pub(crate) fn unreachable(&self) -> BTreeSet<NodeId> {
        let unanswered = self.unanswered.lock();
        unanswered.iter().filter(|(_, count)| **count > 1).map(|(node, _)| *node).collect()
    }

    fn note_answer(&self, node: NodeId, has_answered: bool) {
        let mut unanswered = self.unanswered.lock();
        let count = unanswered.entry(node).or_default();
        *count = if has_answered { 0 } else { count.saturating_add(1) };
    }

    /// The nodes that run, but with which TLS fails. News of a forced cannot be exchanged.
    pub(crate) fn untrusted(&self, now: Moment) -> BTreeSet<NodeId> {
        let mut untrusted = self.untrusted.lock();
        untrusted.retain(|_, last| now.since(*last) < RIVAL_FOR);
        untrusted.keys().copied().collect()
    }

    /// What `status` says about the rivals.
    pub(crate) fn notice(&self, now: Moment) -> Option<String> {
        let mut rivals = self.rivals.lock();
        rivals.retain(|_, (_, last)| now.since(*last) < RIVAL_FOR);
        let (rival, _) =
            rivals.iter().find(|(_, (first, last))| last.since(*first) > RIVAL_AFTER)?;
        Some(format!(
            "`pg_replica force-quorum` has split this cluster, and {rival} runs in the other part, so \
             there may be two primaries with different data; decide which part goes on, and stop \
             the nodes of the other one"
        ))
    }
}

/// What `status` says about a lost member that runs, and cannot learn that it was declared lost.
pub(crate) fn untrusted_notice<E: NodeEnv>(
    context: &NodeContext<E>,
    now: Moment,
) -> Option<String> {
    let lost = lost_with_own_address(&context.raft.control());
    let node =
        context.forced_quorums.untrusted(now).into_iter().find(|it| lost.contains_key(it))?;
    Some(format!(
        "{node} was declared lost, but a node runs at its address, and TLS with it fails; it \
         cannot learn of the forced and may run a second primary, so stop that node"
    ))
}

fn note_rival<E: NodeEnv>(context: &NodeContext<E>, rival: NodeId) {
    let now = context.env.clock().now();
    let forced_quorums = &context.forced_quorums;
    let was_known = forced_quorums.notice(now).is_some();
    forced_quorums.rivals.lock().entry(rival).or_insert((now, now)).1 = now;
    if let Some(notice) = forced_quorums.notice(now)
        && !was_known
    {
        tracing::warn!(member = %context.config.node, "{notice}");
    }
}

/// Asks every member with data once whether it knows a later forced.
pub(crate) async fn ask_all<E: NodeEnv>(context: &Arc<NodeContext<E>>) {
    let others = others(context);
    join_all(others.into_iter().map(|node| ask(context.clone(), node))).await;
}

/// Keeps asking. A member that answers with another store ID is asked at once.
pub(crate) async fn keep_asking<E: NodeEnv>(context: Arc<NodeContext<E>>) {
    let clock = context.env.clock();
    let mut turn = 0;
    let mut had_leader_at = clock.now();
    let mut due = clock.now() + POLL_INTERVAL;
    loop {
        let met = pin!(context.raft.process().met_other_store.notified());
        let _ = E::Rt::timeout(due.since(clock.now()), met).await;
        let now = clock.now();
        let mut asked = context.raft.process().take_other_stores();
        if context.raft.has_live_leader() {
            had_leader_at = now;
        }
        if now >= due {
            // An election of a Raft leader is over sooner, and should not compete with these.
            let has_leader = now.since(had_leader_at) <= POLL_INTERVAL;
            let mut all = others(&context);
            all.extend(lost_with_own_address(&context.raft.control()).into_keys());
            let count = if has_leader { 1 } else { all.len() };
            asked.extend(all.iter().cycle().skip(turn % all.len().max(1)).take(count));
            turn += 1;
            due = now + POLL_INTERVAL;
        }
        asked.into_iter().for_each(|node| context.spawn(ask(context.clone(), node)));
        E::Rt::sleep(POLL_DELAY_MIN).await;
    }
}

/// The members from which this node would accept a forced.
fn others<E: NodeEnv>(context: &NodeContext<E>) -> Vec<NodeId> {
    let own = context.config.node;
    let control = context.raft.control();
    let asks = control.members.contains_key(&own) && context.config.rules.stop_when_declared_lost();
    control.data_members().filter(|node| asks && *node != own).collect()
}

fn lost_with_own_address(control: &ControlState) -> BTreeMap<NodeId, String> {
    let mut lost = control.forced_quorum.as_ref().map(|it| it.lost.clone()).unwrap_or_default();
    lost.retain(|_, address| control.members.values().all(|member| member.address != *address));
    lost
}

async fn ask<E: NodeEnv>(context: Arc<NodeContext<E>>, node: NodeId) {
    let control = context.raft.control();
    let lost_at = lost_with_own_address(&control).remove(&node);
    let is_trusted = others(&context).contains(&node);
    let peer = if is_trusted { context.peer(node) } else { None };
    let address = peer.map(|peer| peer.address);
    let Some(address) = address.or(lost_at) else { return };
    let request =
        Request::LastForcedQuorum { known: control.forced_quorum.as_ref().map(|it| it.id) };
    let answer = call(&context, (node, address), request, 1).await;
    context.forced_quorums.note_answer(node, answer.is_ok());
    if let Err(NetworkError::Untrusted(_)) = answer {
        context.forced_quorums.untrusted.lock().insert(node, context.env.clock().now());
    } else if answer.is_ok() {
        context.forced_quorums.untrusted.lock().remove(&node);
    }
    let Ok(Response::LastForcedQuorum { first, member_of }) = answer else { return };
    let is_later = |first: &ControlState| first.forced_quorums() > control.forced_quorums();
    let own = context.config.node;
    if !is_trusted {
        if member_of == Some(control.id) && control.members.contains_key(&own) {
            note_rival(&context, node);
        }
    } else if let Some(mut first) = first.filter(|it| it.id == control.id && is_later(it)) {
        if !first.members.contains_key(&own) {
            // The lost members may have added this one without the others' knowledge.
            first.removed_members.insert(own);
        }
        let mut is_saved = context.forced_quorums.is_saved.lock().await;
        if !*is_saved {
            *is_saved = save(&context, &first).await.is_ok();
        }
    }
}

/// The answer to [`Request::LastForcedQuorum`].
pub(crate) fn last_forced_quorum<E: NodeEnv>(
    context: &NodeContext<E>,
    from: NodeId,
    known: Option<u64>,
) -> Response {
    let control = context.raft.control();
    let is_member = control.members.contains_key(&context.config.node);
    let is_other = known != control.forced_quorum.as_ref().map(|forced| forced.id);
    // A member that was removed in the ordinary way has no other part to belong to.
    let was_lost = control.forced_quorum.as_ref().is_some_and(|it| it.lost.contains_key(&from));
    if is_member && is_other && known.is_some() && was_lost {
        note_rival(context, from);
    }
    let first = match context.raft.store().first_after_forced_quorum() {
        Some(first) if is_other && !first.members.contains_key(&from) => {
            Some(Box::new(first.for_lost_member()))
        }
        // Only a current member can serve a survivor, because a lost member's copy of the state has
        // had its secrets removed.
        Some(first) if is_other && is_member && control.members.contains_key(&from) => {
            Some(Box::new((*first).clone()))
        }
        Some(_) | None => None,
    };
    Response::LastForcedQuorum { first, member_of: is_member.then_some(control.id) }
}

/// Saves the first state of the new Raft group, and ends this run of the node.
pub(crate) async fn save<E: NodeEnv>(
    context: &Arc<NodeContext<E>>,
    first: &ControlState,
) -> anyhow::Result<()> {
    let own = context.config.node;
    if first.members.contains_key(&own) {
        context.raft.require(&first.needs).context(own)?;
    }
    if let Err(why) = context.raft.store().save_forced_quorum(first).await {
        context.send(NodeInput::Fatal(RunError::StoreFailed)).await;
        return Err(why).context(format!("could not write to the Raft store of {own}"));
    }
    if first.members.contains_key(&own) {
        tracing::warn!(member = %own, "a majority was declared lost: {own} goes on without it");
    } else {
        tracing::warn!(
            member = %own,
            "{own} was declared lost, and the other members have gone on without it: it stops its \
             PostgreSQL for good; the host can come back as a new member"
        );
    }
    let ending = context.clone();
    context.spawn(async move {
        E::Rt::sleep(RESTART_DELAY).await;
        ending.send(NodeInput::Fatal(RunError::QuorumForced)).await;
    });
    Ok(())
}

/// Calls a member whatever its store ID is, and waits for so many Raft election timeouts.
pub(crate) async fn call<E: NodeEnv>(
    context: &NodeContext<E>,
    (node, address): (NodeId, String),
    request: Request,
    timeouts: u32,
) -> Result<Response, NetworkError> {
    let peer = Peer { node, address, store_id: StoreId::default() };
    let limit = context.config.election_timeout() * timeouts;
    context.env.network().call(&peer, request, limit).await
}
