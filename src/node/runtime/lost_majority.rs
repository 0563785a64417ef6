//! `pg_replica recover`: the remaining members go on without a majority that is lost.
//!
//! One member decides. It asks all others how they are, computes the first control state of a new
//! Raft group, and saves it. That one write is the recovery: nothing has changed before it, and
//! everything else follows by itself. Every node keeps asking the other members whether they know a
//! later recovery than its own. If one does, the node saves that state, too, and begins again with
//! it. A lost member learns in the same way that it is no member any more.
//!
//! Nobody is sent such a state unasked. So it comes only from a member with data, at its recorded
//! address: a removed host keeps its certificate, and a copy of a host has one, too.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use openraft_rt::AsyncRuntime;
use parking_lot::Mutex;
use pg_replica_protocol::control::ControlState;
use pg_replica_protocol::ids::{Moment, NodeId, StoreId, UnixTime, WalPosition};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use crate::env::{Clock, Entropy, Network, Peer};

use super::node::{NodeContext, NodeInput};
use super::wire::{Request, Response};
use super::{NodeEnv, RunError};

/// How often a node asks one other member, and all of them while it knows no Raft leader.
const ASK_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest pause between two rounds of questions.
const ASK_PAUSE: Duration = Duration::from_millis(200);
/// After saving a recovery, the node runs on for this long, so that the operator gets an answer.
const ANSWER_TIME: Duration = Duration::from_millis(100);

/// A lost member that goes on as a member for longer than this is not about to stop.
const RIVAL_AFTER: Duration = Duration::from_secs(3);
/// `status` names such a member for so long after the last contact. Members are asked in turns.
const RIVAL_FOR: Duration = Duration::from_secs(30);

/// What an operator asks for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoverRequest {
    /// The members that are gone for good.
    pub lost: BTreeSet<NodeId>,
    /// Only check that the recovery is possible, and say what it would keep.
    pub is_preview: bool,
    /// Who asks, for the history.
    pub by: String,
}

impl RecoverRequest {
    /// The member that decides. It is the same one wherever the operator asks, so of two requests
    /// at once only one has an effect.
    #[must_use]
    pub fn decider(&self, control: &ControlState) -> Option<NodeId> {
        control.data_members().find(|node| !self.lost.contains(node))
    }
}

/// What a remaining member says about itself before a recovery.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Survey {
    control: ControlState,
    voters: BTreeSet<NodeId>,
    /// The members that are said to be lost, and that answer this one.
    reached: BTreeSet<NodeId>,
    copy: DatabaseCopy,
}

/// How far a member's database is.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct DatabaseCopy {
    pub(super) position: Option<WalPosition>,
    pub(super) last_commit: Option<UnixTime>,
}

/// This node's part in recoveries.
#[derive(Debug, Default)]
pub(super) struct Recoveries {
    /// Held while a recovery is decided or saved. `true` once one is saved.
    is_saved: tokio::sync::Mutex<bool>,
    /// The *rivals*: former members that are members of another part of this cluster, which has
    /// removed this one. With the first and the last contact. Neither part can believe the other.
    rivals: Mutex<BTreeMap<NodeId, (Moment, Moment)>>,
}

impl Recoveries {
    /// What `status` says about the rivals.
    pub(super) fn notice(&self, now: Moment) -> Option<String> {
        let mut rivals = self.rivals.lock();
        rivals.retain(|_, (_, last)| now.since(*last) < RIVAL_FOR);
        let (rival, _) =
            rivals.iter().find(|(_, (first, last))| last.since(*first) > RIVAL_AFTER)?;
        Some(format!(
            "`pg_replica recover` has split this cluster, and {rival} runs in the other part, so \
             there may be two primaries with different data; decide which part goes on, and stop \
             the nodes of the other one"
        ))
    }
}

fn note_rival<E: NodeEnv>(context: &NodeContext<E>, rival: NodeId) {
    let (now, recoveries) = (context.env.clock().now(), &context.recoveries);
    let was_known = recoveries.notice(now).is_some();
    recoveries.rivals.lock().entry(rival).or_insert((now, now)).1 = now;
    if let Some(notice) = recoveries.notice(now).filter(|_| !was_known) {
        tracing::warn!(node = %context.config.node, "{notice}");
    }
}

/// Asks every member with data once whether it knows a later recovery.
pub(super) async fn ask_all<E: NodeEnv>(context: &Arc<NodeContext<E>>) {
    let others = others(context);
    join_all(others.into_iter().map(|node| ask(context.clone(), node))).await;
}

/// Keeps asking. A member that answers with another store ID is asked at once.
pub(super) async fn keep_asking<E: NodeEnv>(context: Arc<NodeContext<E>>) {
    let clock = context.env.clock();
    let (mut turn, mut had_leader_at) = (0, clock.now());
    let mut due = clock.now() + ASK_INTERVAL;
    loop {
        let met = pin!(context.process.met_other_store.notified());
        let _ = E::Rt::timeout(due.since(clock.now()), met).await;
        let now = clock.now();
        let mut asked = context.process.take_other_stores();
        if context.raft.has_live_leader() {
            had_leader_at = now;
        }
        if now >= due {
            // An election of a Raft leader is over sooner, and should not compete with these.
            let has_leader = now.since(had_leader_at) <= ASK_INTERVAL;
            let mut all = others(&context);
            all.extend(lost_with_own_address(&context.raft.control()).into_keys());
            let count = if has_leader { 1 } else { all.len() };
            asked.extend(all.iter().cycle().skip(turn % all.len().max(1)).take(count));
            (turn, due) = (turn + 1, now + ASK_INTERVAL);
        }
        asked.into_iter().for_each(|node| context.spawn(ask(context.clone(), node)));
        E::Rt::sleep(ASK_PAUSE).await;
    }
}

/// The members from which this node would accept a recovery.
fn others<E: NodeEnv>(context: &NodeContext<E>) -> Vec<NodeId> {
    let (own, control) = (context.config.node, context.raft.control());
    let asks = control.members.contains_key(&own) && context.config.rules.stop_when_declared_lost();
    control.data_members().filter(|node| asks && *node != own).collect()
}

fn lost_with_own_address(control: &ControlState) -> BTreeMap<NodeId, String> {
    let mut lost = control.recovery.as_ref().map(|it| it.lost.clone()).unwrap_or_default();
    lost.retain(|_, address| control.members.values().all(|member| member.address != *address));
    lost
}

async fn ask<E: NodeEnv>(context: Arc<NodeContext<E>>, node: NodeId) {
    let control = context.raft.control();
    let lost_at = lost_with_own_address(&control).remove(&node);
    let is_trusted = others(&context).contains(&node);
    let address = context.peer(node).filter(|_| is_trusted).map(|peer| peer.address);
    let Some(address) = address.or(lost_at) else { return };
    let request = Request::LastRecovery { known: control.recovery.as_ref().map(|it| it.id) };
    let answer = call(&context, (node, address), request, 1).await;
    let Some(Response::LastRecovery { first, member_of }) = answer else { return };
    let is_later = |first: &ControlState| first.recoveries() > control.recoveries();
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
        let mut is_saved = context.recoveries.is_saved.lock().await;
        if !*is_saved {
            *is_saved = save(&context, &first).await.is_ok();
        }
    }
}

/// The answer to [`Request::LastRecovery`].
pub(super) fn last_recovery<E: NodeEnv>(
    context: &NodeContext<E>,
    from: NodeId,
    known: Option<u64>,
) -> Response<E::Rt> {
    let control = context.raft.control();
    let is_member = control.members.contains_key(&context.config.node);
    let is_other = known != control.recovery.as_ref().map(|recovery| recovery.id);
    if is_member && is_other && known.is_some() && control.removed_members.contains(&from) {
        note_rival(context, from);
    }
    let first = context.raft.first_after_recovery().filter(|_| is_other).and_then(|first| {
        if !first.members.contains_key(&from) {
            return Some(Box::new(first.for_lost_member()));
        }
        // A lost member has only the state without secrets, which a remaining one cannot use.
        (is_member && control.members.contains_key(&from)).then(|| Box::new((*first).clone()))
    });
    Response::LastRecovery { first, member_of: is_member.then_some(control.id) }
}

/// Saves the first state of the new Raft group, and ends this run of the node.
async fn save<E: NodeEnv>(
    context: &Arc<NodeContext<E>>,
    first: &ControlState,
) -> Result<(), String> {
    let own = context.config.node;
    if let Err(why) = context.raft.save_recovery(first).await {
        let _ = context.inbox.send(NodeInput::Fatal(RunError::StoreFailed)).await;
        return Err(format!("{own} cannot write to its Raft store: {why}"));
    }
    if first.members.contains_key(&own) {
        tracing::warn!(node = %own, "a majority was declared lost: {own} goes on without it");
    } else {
        tracing::warn!(
            node = %own,
            "{own} was declared lost, and the other members have gone on without it: it stops its \
             PostgreSQL for good; the host can come back as a new member"
        );
    }
    let ending = context.clone();
    context.spawn(async move {
        E::Rt::sleep(ANSWER_TIME).await;
        let _ = ending.inbox.send(NodeInput::Fatal(RunError::Recovered)).await;
    });
    Ok(())
}

/// Calls a member whatever its store ID is, and waits for so many Raft election timeouts.
async fn call<E: NodeEnv>(
    context: &NodeContext<E>,
    (node, address): (NodeId, String),
    request: Request<E::Rt>,
    timeouts: u64,
) -> Option<Response<E::Rt>> {
    let peer = Peer { node, address, store_id: StoreId::default() };
    let limit = Duration::from_millis(context.config.raft_election_ms.1 * timeouts);
    context.env.network().call(&peer, request, limit).await.ok()
}

/// The answer to [`Request::Survey`].
pub(super) async fn survey<E: NodeEnv>(context: &NodeContext<E>, lost: BTreeSet<NodeId>) -> Survey {
    let answers = |node: NodeId| async move {
        let answer = call(context, (node, context.peer(node)?.address), Request::Hello, 2).await;
        // A node that has lost its store knows no members, and is not the member any more.
        matches!(answer, Some(Response::Hello { members, .. }) if !members.is_empty())
            .then_some(node)
    };
    let reached = join_all(lost.into_iter().map(answers)).await.into_iter().flatten().collect();
    let (reply, copy) = oneshot::channel();
    let _ = context.inbox.send(NodeInput::DatabaseCopy { reply }).await;
    Survey {
        copy: copy.await.unwrap_or_default(),
        control: (*context.raft.control()).clone(),
        voters: context.raft.view().voters,
        reached,
    }
}

/// Decides about a recovery. Returns what it keeps, or why it is refused.
pub(super) async fn recover<E: NodeEnv>(
    context: &Arc<NodeContext<E>>,
    request: RecoverRequest,
) -> Result<String, String> {
    let is_saved = context.recoveries.is_saved.try_lock().ok().filter(|is_saved| !**is_saved);
    let mut is_saved =
        is_saved.ok_or("another recovery is in progress; see `pg_replica status`")?;
    let mut surveys = BTreeMap::new();
    let mut newest = context.raft.control();
    // A newer control state may have more members.
    while let Some(more) = survey_others(context, &newest, &request.lost, &surveys).await? {
        surveys.extend(more);
        let states = surveys.values().map(|survey: &Survey| &survey.control);
        newest = states.max_by_key(|it| it.version).cloned().map_or(newest, Arc::new);
    }
    surveys.retain(|node, _| newest.members.contains_key(node));
    if is_done_already(&newest, &request.lost, &surveys)? {
        return Ok("these members were declared lost already".into());
    }
    check(&newest, &request.lost, &surveys)?;
    if !request.is_preview {
        let by = (&*request.by, newest.latest_time(UnixTime(context.env.clock().wall_ms())));
        let random = || context.env.entropy().next_u64();
        save(context, &newest.recovered(&request.lost, by, random, context.config.rules)).await?;
        *is_saved = true;
    }
    Ok(what_is_kept(&newest, &surveys))
}

/// Asks the remaining members that were not asked yet; `None` if there are none.
async fn survey_others<E: NodeEnv>(
    context: &NodeContext<E>,
    control: &ControlState,
    lost: &BTreeSet<NodeId>,
    asked: &BTreeMap<NodeId, Survey>,
) -> Result<Option<Vec<(NodeId, Survey)>>, String> {
    let ask = |(node, address): (NodeId, String)| async move {
        let request = Request::Survey { lost: lost.clone() };
        match call(context, (node, address), request, 5).await {
            Some(Response::Survey(survey)) if survey.control.id == control.id => {
                Ok((node, *survey))
            }
            Some(_) | None => Err(format!(
                "{node} does not answer as a member; start its node, or switch its host off and \
                 name it in --lost"
            )),
        }
    };
    let remaining = control.members.iter().filter(|(node, _)| !lost.contains(node));
    let new = remaining.filter(|(node, _)| !asked.contains_key(node));
    let answers = join_all(new.map(|(node, member)| ask((*node, member.address.clone())))).await;
    (!answers.is_empty()).then(|| answers.into_iter().collect()).transpose()
}

/// Whether the same request was carried out before. Members with two different recoveries of the
/// same count wait for each other, and only a further recovery ends that.
fn is_done_already(
    newest: &ControlState,
    lost: &BTreeSet<NodeId>,
    surveys: &BTreeMap<NodeId, Survey>,
) -> Result<bool, String> {
    let is_known =
        |node| newest.members.contains_key(node) || newest.removed_members.contains(node);
    if let Some(node) = lost.iter().find(|node| !is_known(node)) {
        return Err(format!("{node} is not a member"));
    }
    let agree = surveys.values().all(|Survey { control, .. }| {
        control.recovery == newest.recovery || control.recoveries() < newest.recoveries()
    });
    Ok(agree && newest.recovery.is_some() && lost.iter().all(|it| !newest.members.contains_key(it)))
}

fn check(
    newest: &ControlState,
    lost: &BTreeSet<NodeId>,
    surveys: &BTreeMap<NodeId, Survey>,
) -> Result<(), String> {
    let mut reached = surveys.iter().flat_map(|(by, it)| it.reached.iter().map(move |to| (by, to)));
    if let Some((by, node)) = reached.next() {
        return Err(format!(
            "{node} is not lost: it answers {by}; leave it out of --lost, or switch its host off"
        ));
    }
    if !newest.has_had_primary() {
        return Err("the cluster has never had a primary, so there is nothing to recover".into());
    }
    if newest.data_members().all(|node| lost.contains(&node) || newest.joining.contains(&node)) {
        return Err("no remaining member has the data; restore a backup (docs/backup.md)".into());
    }
    let has_majority = |survey: &Survey| {
        let left = survey.voters.iter().filter(|voter| surveys.contains_key(voter)).count();
        survey.control.version == newest.version && left * 2 > survey.voters.len()
    };
    // A recovery that waits for a member has a majority, and cannot use it.
    if surveys.values().any(has_majority) && !newest.is_recovering() {
        return Err("the remaining members are a majority and need no recovery; see `pg_replica \
                    status`, and remove lost members with `pg_replica members remove`"
            .into());
    }
    Ok(())
}

/// A line about each copy of the database, and what the operator has to know besides.
fn what_is_kept(newest: &ControlState, surveys: &BTreeMap<NodeId, Survey>) -> String {
    let mut copies: Vec<_> = surveys.iter().filter(|(node, _)| newest.keeps_data(**node)).collect();
    copies.sort_by_key(|(_, survey)| std::cmp::Reverse(survey.copy.position));
    let line = |(node, Survey { copy, .. }): &(&NodeId, &Survey)| {
        let commit = copy.last_commit.map(|at| format!("; its last replayed commit is from {at}"));
        match copy.position {
            Some(WalPosition { timeline, flush_lsn, .. }) => format!(
                "- {node} has WAL up to {flush_lsn} on timeline {}{}.\n",
                timeline.0,
                commit.unwrap_or_default()
            ),
            None if newest.elected.last_primary == Some(**node) => {
                format!("- {node} was the last known primary; it has all that it acknowledged.\n")
            }
            None => format!("- {node} does not know yet where its WAL ends.\n"),
        }
    };
    let lines: String = copies.iter().map(line).collect();
    "These copies of the database remain:\n".to_owned()
        + &lines
        + "The member with the most WAL becomes primary. Commits that only the lost members have \
           are lost. The remaining members lose the tags no_vote and no_failover, and their delays."
}
