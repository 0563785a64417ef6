//! Discovers a quorum that was forced on another member (see `runtime::force_quorum`).
//!
//! Every node polls the other members to find out whether it has missed a forced quorum. If so, the
//! node saves the new Raft group's initial control state and restarts from that state. A member
//! that was declared lost learns of its removal in the same way, and so does a member that has
//! missed an ordinary removal.
//!
//! The state is always pulled from a data member's recorded address, never pushed. A certificate
//! alone does not prove that a sender is trustworthy, because removed hosts and cloned hosts also
//! have valid certificates.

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

/// The polling interval. Each round polls one member, or all members if there is no Raft leader.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum delay between polling rounds.
const POLL_DELAY_MIN: Duration = Duration::from_millis(200);
/// How long the node keeps running after saving a forced quorum, so that the response reaches the
/// operator.
const RESTART_DELAY: Duration = Duration::from_millis(100);

/// If a member was declared lost but remains active for this long, the cluster is reported as
/// split.
const RIVAL_AFTER: Duration = Duration::from_secs(3);
/// How long `status` keeps reporting a split cluster after the last contact with the other side.
/// This must span several polling rounds, because members are polled in turn.
const RIVAL_FOR: Duration = Duration::from_secs(30);

/// The state that this node keeps while polling for forced quorums.
#[derive(Debug, Default)]
pub(crate) struct ForcedQuorums {
    /// Locked while a forced quorum is being validated or saved, and set to `true` once it is
    /// saved.
    pub(crate) is_saved: tokio::sync::Mutex<bool>,
    /// The times of first and last contact with each *rival*. A rival is a member on the other side
    /// of a split cluster. For example, suppose an operator tells n1 that n2 is lost, and also
    /// tells n2 that n1 is lost. Each member removes the other, and neither accepts the other's
    /// state.
    rivals: Mutex<BTreeMap<NodeId, (Moment, Moment)>>,
    /// The time of each member's last TLS failure, including members that were declared lost. An
    /// entry is removed when the member responds again.
    untrusted: Mutex<BTreeMap<NodeId, Moment>>,
}

impl ForcedQuorums {
    /// Returns the nodes that are running but fail the TLS handshake. Such nodes cannot tell this
    /// node about a forced quorum, or learn of one from it.
    pub(crate) fn untrusted(&self, now: Moment) -> BTreeSet<NodeId> {
        let mut untrusted = self.untrusted.lock();
        untrusted.retain(|_, last| now.since(*last) < RIVAL_FOR);
        untrusted.keys().copied().collect()
    }

    /// Returns the `status` warning for a split cluster, if a member on the other side has been
    /// seen recently.
    pub(crate) fn notice(&self, now: Moment) -> Option<String> {
        let mut rivals = self.rivals.lock();
        rivals.retain(|_, (_, last)| now.since(*last) < RIVAL_FOR);
        let (rival, _) =
            rivals.iter().find(|(_, (first, last))| last.since(*first) > RIVAL_AFTER)?;
        Some(format!(
            "`pg_replica force-quorum` has split this cluster, and {rival} is running on the other \
             side. There may be two primaries with different data. Decide which side to keep, and \
             stop pg_replica on all members of the other side"
        ))
    }
}

/// Returns a `status` warning if a member that was declared lost is still running and cannot be
/// notified because of TLS errors.
pub(crate) fn untrusted_notice<E: NodeEnv>(
    context: &NodeContext<E>,
    now: Moment,
) -> Option<String> {
    let lost = lost_with_own_address(&context.raft.control());
    let node =
        context.forced_quorums.untrusted(now).into_iter().find(|it| lost.contains_key(it))?;
    Some(format!(
        "{node} was declared lost, but pg_replica is still running at its address and the TLS \
         handshake is failing. That member cannot be notified of the forced quorum and may be \
         running a second primary; stop pg_replica on that host"
    ))
}

fn note_split<E: NodeEnv>(context: &NodeContext<E>, rival: NodeId) {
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

/// Polls every data member once for a newer forced quorum.
pub(crate) async fn poll_all<E: NodeEnv>(context: &Arc<NodeContext<E>>) {
    let others = others(context);
    join_all(others.into_iter().map(|node| poll(context.clone(), node))).await;
}

/// Polls the other members indefinitely. A member whose store ID has changed is polled immediately,
/// because forcing a quorum assigns new store IDs.
pub(crate) async fn keep_polling<E: NodeEnv>(context: Arc<NodeContext<E>>) {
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
            // Give a normal Raft election time to finish before polling everyone, so that the polls
            // do not interfere with the election.
            let has_leader = now.since(had_leader_at) <= POLL_INTERVAL;
            let mut all = others(&context);
            all.extend(lost_with_own_address(&context.raft.control()).into_keys());
            let count = if has_leader { 1 } else { all.len() };
            asked.extend(all.iter().cycle().skip(turn % all.len().max(1)).take(count));
            turn += 1;
            due = now + POLL_INTERVAL;
        }
        asked.into_iter().for_each(|node| context.spawn(poll(context.clone(), node)));
        E::Rt::sleep(POLL_DELAY_MIN).await;
    }
}

/// Returns the members from which this node will accept a forced quorum.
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

async fn poll<E: NodeEnv>(context: Arc<NodeContext<E>>, node: NodeId) {
    let control = context.raft.control();
    let lost_at = lost_with_own_address(&control).remove(&node);
    let is_trusted = others(&context).contains(&node);
    let peer = if is_trusted { context.peer(node) } else { None };
    let address = peer.map(|peer| peer.address);
    let Some(address) = address.or(lost_at) else { return };
    let request =
        Request::LastForcedQuorum { known: control.forced_quorum.as_ref().map(|it| it.id) };
    let answer = call(&context, (node, address), request, 1).await;
    if let Err(NetworkError::Untrusted(_)) = answer {
        context.forced_quorums.untrusted.lock().insert(node, context.env.clock().now());
    } else if answer.is_ok() {
        context.forced_quorums.untrusted.lock().remove(&node);
    }
    let Ok(Response::LastForcedQuorum { first, member_of, is_removed }) = answer else { return };
    let is_later = |first: &ControlState| first.forced_quorums() > control.forced_quorums();
    let own = context.config.node;
    if !is_trusted {
        if member_of == Some(control.id) && control.members.contains_key(&own) {
            note_split(&context, node);
        }
    } else if let Some(mut first) = first.filter(|it| it.id == control.id && is_later(it)) {
        if !first.members.contains_key(&own) {
            // This member may have been added by the members that are now lost, in which case the
            // survivors have no record of it.
            first.removed_members.insert(own);
        }
        let mut is_saved = context.forced_quorums.is_saved.lock().await;
        if !*is_saved {
            *is_saved = save(&context, &first).await.is_ok();
        }
    } else if is_removed && member_of == Some(control.id) && !context.raft.has_live_leader() {
        context.raft.process().note_removed();
    }
}

/// Handles [`Request::LastForcedQuorum`].
pub(crate) fn last_forced_quorum<E: NodeEnv>(
    context: &NodeContext<E>,
    from: NodeId,
    known: Option<u64>,
) -> Response {
    let control = context.raft.control();
    let is_member = control.members.contains_key(&context.config.node);
    let is_other = known != control.forced_quorum.as_ref().map(|forced| forced.id);
    // The cluster is split only if the sender was declared lost. An ordinary removal does not split
    // the cluster.
    let was_lost = control.forced_quorum.as_ref().is_some_and(|it| it.lost.contains_key(&from));
    if is_member && is_other && known.is_some() && was_lost {
        note_split(context, from);
    }
    let first = match context.raft.store().first_after_forced_quorum() {
        Some(first) if is_other && !first.members.contains_key(&from) => {
            Some(Box::new(first.for_lost_member()))
        }
        // A survivor needs the complete state, which only a current member can provide. Members
        // that were declared lost have a copy without the secrets.
        Some(first) if is_other && is_member && control.members.contains_key(&from) => {
            Some(Box::new((*first).clone()))
        }
        Some(_) | None => None,
    };
    let is_removed = control.removed_members.contains(&from);
    Response::LastForcedQuorum { first, member_of: is_member.then_some(control.id), is_removed }
}

/// Saves the new Raft group's initial state, and schedules a restart of the node.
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
        tracing::warn!(
            member = %own,
            "a majority was declared lost; {own} is continuing with the remaining members"
        );
    } else {
        tracing::warn!(
            member = %own,
            "{own} was declared lost, and the other members have continued without it; \
             stopping PostgreSQL permanently (this host can rejoin as a new member)"
        );
    }
    let ending = context.clone();
    context.spawn(async move {
        E::Rt::sleep(RESTART_DELAY).await;
        ending.send(NodeInput::Fatal(RunError::QuorumForced)).await;
    });
    Ok(())
}

/// Calls a member without checking its store ID. `timeouts` is the time limit, expressed as a
/// multiple of the Raft election timeout.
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
