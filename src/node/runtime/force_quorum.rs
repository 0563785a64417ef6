//! Implements `pg_replica force-quorum`, which lets the surviving members continue after a majority
//! has been lost permanently.
//!
//! One member surveys all the survivors, computes the initial control state of a new Raft group,
//! and saves that state. That single write is the commit point. Nothing changes until the write
//! succeeds. Afterward, the other members pick up the new state automatically (see
//! `polling::forced_quorums`).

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
use super::polling::forced_quorums::{call, save};
use super::wire::{Request, Response};

/// The arguments of `pg_replica force-quorum`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForceQuorumRequest {
    /// The members that the operator declares permanently lost.
    pub lost: BTreeSet<NodeId>,
    /// If set, only check that a quorum can be forced, and report which data would survive.
    pub is_preview: bool,
    /// The requester, as recorded in the history.
    pub by: String,
}

impl ForceQuorumRequest {
    /// Returns the member that must execute this request. The same member is chosen no matter where
    /// the operator sends the request. This ensures that two concurrent requests cannot both take
    /// effect.
    #[must_use]
    pub fn decider(&self, control: &ControlState) -> Option<NodeId> {
        control.data_members().find(|node| !self.lost.contains(node))
    }
}

/// The state that a surviving member reports before a quorum is forced.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Survey {
    control: ControlState,
    voters: BTreeSet<NodeId>,
    /// The supposedly lost members that this member can still reach.
    reached: BTreeSet<NodeId>,
    copy: DatabaseCopy,
}

/// How up to date a member's copy of the database is.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct DatabaseCopy {
    pub(super) position: Option<WalPosition>,
    pub(super) last_commit: Option<UnixTime>,
    /// How long ago the primary was last seen serving, if this member can tell.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) primary_silent_ms: Option<u64>,
}

/// Handles [`Request::Survey`].
pub(super) async fn survey<E: NodeEnv>(context: &NodeContext<E>, lost: BTreeSet<NodeId>) -> Survey {
    let answers = |node: NodeId| async move {
        let answer = call(context, (node, context.peer(node)?.address), Request::Hello, 2).await;
        // A node that has lost its Raft store reports no members. Such a node is no longer treated
        // as the original member.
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

/// Validates the request and, unless it is a preview, forces the quorum. Returns a summary of the
/// surviving data.
pub(super) async fn force_quorum<E: NodeEnv>(
    context: &Arc<NodeContext<E>>,
    request: ForceQuorumRequest,
) -> Result<String> {
    let is_saved = context.forced_quorums.is_saved.try_lock().ok().filter(|is_saved| !**is_saved);
    let mut is_saved =
        is_saved.context("a quorum is already being forced; see `pg_replica status`")?;
    let mut surveys = BTreeMap::new();
    let mut newest = context.raft.control();
    // A survivor may return a newer control state that lists additional members, so repeat until
    // every member has been surveyed.
    while let Some(more) = survey_others(context, &newest, &request.lost, &surveys).await? {
        surveys.extend(more);
        let states = surveys.values().map(|survey: &Survey| &survey.control);
        newest = states.max_by_key(|it| it.version).cloned().map_or(newest, Arc::new);
    }
    surveys.retain(|node, _| newest.members.contains_key(node));
    if is_done_already(&newest, &request.lost, &surveys)? {
        return Ok("these members have already been declared lost".into());
    }
    check(&newest, &request.lost, &surveys)?;
    if !request.is_preview {
        let at = newest.latest_time(UnixTime(context.env.clock().wall_ms()));
        // Without a majority, the start of the outage could not be recorded when it happened.
        let silences = surveys.values().filter_map(|survey| survey.copy.primary_silent_ms);
        let down_ms = silences.min().unwrap_or_default();
        let random = || context.env.entropy().next_u64();
        let rules = context.config.rules;
        let next =
            newest.with_forced_quorum(&request.lost, &request.by, at, down_ms, random, rules);
        save(context, &next).await?;
        *is_saved = true;
    }
    Ok(describe_survivors(&newest, &surveys))
}

/// Surveys the surviving members that are not in `asked`. Returns `None` if there are none left.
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
                "{node} is not responding as a member of this cluster; start pg_replica on it, \
                 or power off its host and add it to --lost"
            )),
        }
    };
    let remaining = control.members.iter().filter(|(node, _)| !lost.contains(node));
    let new = remaining.filter(|(node, _)| !asked.contains_key(node));
    let answers = join_all(new.map(|(node, member)| ask((*node, member.address.clone())))).await;
    (!answers.is_empty()).then(|| answers.into_iter().collect()).transpose()
}

/// Whether an earlier request has already had the same effect.
///
/// Two survivors may have applied different forced quorums with the same sequence number. This
/// function returns `false` in that case. Such members wait for each other indefinitely, and only
/// forcing the quorum again breaks the deadlock.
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
    // Allow another attempt if an earlier forced quorum is still waiting for a member. In that
    // situation, the survivors can be stuck even though they form a majority.
    if surveys.values().any(has_majority) && !newest.is_forcing_quorum() {
        bail!(
            "the remaining members are a majority, so there is no need to force a quorum; see \
             `pg_replica status`, and remove lost members with `pg_replica members remove`"
        );
    }
    Ok(())
}

/// Describes each surviving copy of the database, and the consequences of forcing a quorum.
fn describe_survivors(newest: &ControlState, surveys: &BTreeMap<NodeId, Survey>) -> String {
    let mut copies: Vec<_> = surveys.iter().filter(|(node, _)| newest.keeps_data(**node)).collect();
    copies.sort_by_key(|(_, survey)| std::cmp::Reverse(survey.copy.position));
    let line = |(node, Survey { copy, .. }): &(&NodeId, &Survey)| {
        let commit =
            copy.last_commit.map(|at| format!("; its last replayed commit was made at {at}"));
        match copy.position {
            Some(WalPosition { timeline, flush_lsn, .. }) => format!(
                "- {node} has WAL up to {flush_lsn} on timeline {}{}.\n",
                timeline.0,
                commit.unwrap_or_default()
            ),
            None if newest.elected.last_primary == Some(**node) => {
                format!(
                    "- {node} was the last known primary, and has every commit that it \
                     acknowledged.\n"
                )
            }
            None => format!("- {node} has not determined its WAL position yet.\n"),
        }
    };
    let lines: String = copies.iter().map(line).collect();
    "These copies of the database remain:\n".to_owned()
        + &lines
        + "The member with the most WAL will become the primary. Commits that exist only on the \
             lost members will be lost. On the remaining members, the no_vote and no_failover tags \
             will be cleared, and any replay delay will be removed."
}
