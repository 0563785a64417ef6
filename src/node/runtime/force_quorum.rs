//! `pg_replica force-quorum`: the remaining members go on without a majority that is lost.
//!
//! One member decides. It asks all others how they are, computes the first control state of a new
//! Raft group, and saves it. That one write is the recovery: nothing has changed before it, and
//! everything else follows by itself (`questions::forced_quorums`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::{Context, Result, anyhow, bail};
use futures_util::future::join_all;
use pg_replica_protocol::control::ControlState;
use pg_replica_protocol::ids::{NodeId, UnixTime, WalPosition};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use crate::env::{Clock, Entropy, NetworkError};

use super::NodeEnv;
use super::context::{NodeContext, NodeInput};
use super::questions::forced_quorums::{call, save};
use super::wire::{Request, Response};

/// What an operator asks for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForceQuorumRequest {
    /// The members that are gone for good.
    pub lost: BTreeSet<NodeId>,
    /// Only check that the recovery is possible, and say what it would keep.
    pub is_preview: bool,
    /// Who asks, for the history.
    pub by: String,
}

impl ForceQuorumRequest {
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
pub(crate) struct DatabaseCopy {
    pub(super) position: Option<WalPosition>,
    pub(super) last_commit: Option<UnixTime>,
}

/// The answer to [`Request::Survey`].
pub(super) async fn survey<E: NodeEnv>(context: &NodeContext<E>, lost: BTreeSet<NodeId>) -> Survey {
    let answers = |node: NodeId| async move {
        let answer = call(context, (node, context.peer(node)?.address), Request::Hello, 2).await;
        // A node that has lost its store knows no members, and is not the member any more.
        let is_member =
            matches!(&answer, Ok(Response::Hello { members, .. }) if !members.is_empty());
        (is_member || matches!(answer, Err(NetworkError::Untrusted(_)))).then_some(node)
    };
    let reached = join_all(lost.into_iter().map(answers)).await.into_iter().flatten().collect();
    let (reply, copy) = oneshot::channel();
    context.send(NodeInput::DatabaseCopy { reply }).await;
    Survey {
        copy: copy.await.unwrap_or_default(),
        control: (*context.raft.control()).clone(),
        voters: context.raft.view().voters,
        reached,
    }
}

/// Decides about a recovery. Returns what it keeps, or why it is refused.
pub(super) async fn force_quorum<E: NodeEnv>(
    context: &Arc<NodeContext<E>>,
    request: ForceQuorumRequest,
) -> Result<String> {
    let is_saved = context.forced_quorums.is_saved.try_lock().ok().filter(|is_saved| !**is_saved);
    let mut is_saved =
        is_saved.context("a quorum is already being forced; see `pg_replica status`")?;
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
    Ok(describe_survivors(&newest, &surveys))
}

/// Asks the remaining members that were not asked yet; `None` if there are none.
async fn survey_others<E: NodeEnv>(
    context: &NodeContext<E>,
    control: &ControlState,
    lost: &BTreeSet<NodeId>,
    asked: &BTreeMap<NodeId, Survey>,
) -> Result<Option<Vec<(NodeId, Survey)>>> {
    let ask = |(node, address): (NodeId, String)| async move {
        let request = Request::Survey { lost: lost.clone() };
        match call(context, (node, address), request, 5).await {
            Ok(Response::Survey(survey)) if survey.control.id == control.id => Ok((node, *survey)),
            Ok(_) | Err(_) => Err(anyhow!(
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

/// Whether the same request was carried out before. Members with two different forced_quorums of
/// the same count wait for each other, and only a further recovery ends that.
fn is_done_already(
    newest: &ControlState,
    lost: &BTreeSet<NodeId>,
    surveys: &BTreeMap<NodeId, Survey>,
) -> Result<bool> {
    let is_known =
        |node| newest.members.contains_key(node) || newest.removed_members.contains(node);
    if let Some(node) = lost.iter().find(|node| !is_known(node)) {
        bail!("{node} is not a member");
    }
    let agree = surveys.values().all(|Survey { control, .. }| {
        control.forced_quorum == newest.forced_quorum
            || control.forced_quorums() < newest.forced_quorums()
    });
    Ok(agree
        && newest.forced_quorum.is_some()
        && lost.iter().all(|it| !newest.members.contains_key(it)))
}

fn check(
    newest: &ControlState,
    lost: &BTreeSet<NodeId>,
    surveys: &BTreeMap<NodeId, Survey>,
) -> Result<()> {
    let mut reached = surveys.iter().flat_map(|(by, it)| it.reached.iter().map(move |to| (by, to)));
    if let Some((by, node)) = reached.next() {
        bail!(
            "{node} is not lost, because {by} can still reach it; remove it from --lost, or power \
             off its host"
        );
    }
    if !newest.has_had_primary() {
        bail!("cannot force a quorum, because the cluster has never had a primary");
    }
    if newest.data_members().all(|node| lost.contains(&node) || newest.joining.contains(&node)) {
        bail!("no remaining member has the data; see docs/tasks/restore.md");
    }
    let has_majority = |survey: &Survey| {
        let left = survey.voters.iter().filter(|voter| surveys.contains_key(voter)).count();
        survey.control.version == newest.version && left * 2 > survey.voters.len()
    };
    // A recovery that waits for a member has a majority, and cannot use it.
    if surveys.values().any(has_majority) && !newest.is_recovering() {
        bail!(
            "the remaining members are a majority, so there is no need to force a quorum; see \
             `pg_replica status`, and remove lost members with `pg_replica members remove`"
        );
    }
    Ok(())
}

/// A line about each copy of the database, and what the operator has to know besides.
fn describe_survivors(newest: &ControlState, surveys: &BTreeMap<NodeId, Survey>) -> String {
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
