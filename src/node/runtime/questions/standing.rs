//! Tells the core whether this process may act as its member. Two things have to be true: the
//! others reach it at the member's address (`senders`), and it knows again what the member may have
//! known before a restore of its host (`raft::recall`).

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::select;
use futures_util::stream::FuturesUnordered;
use itertools::Itertools;
use openraft_rt::AsyncRuntime;
use pg_replica_protocol::ha::{Event, Standing};
use pg_replica_protocol::ids::{Moment, NodeId};
use tokio::sync::oneshot;

use crate::env::{Clock, Disk};
use crate::runtime::NodeEnv;
use crate::runtime::context::NodeContext;
use crate::runtime::raft::{FILE, RaftProgress, RecallStage};
use crate::runtime::wire::{Request, Response};

use super::forced_quorums;

/// How long the others are asked if only the node has restarted, and not its host.
const SHORT_LIMIT: Duration = Duration::from_millis(100);
/// The pause before a voter is asked again.
const ASK_INTERVAL: Duration = Duration::from_millis(100);
/// How often a member that waits looks whether it still has to.
const REVIEW_INTERVAL: Duration = Duration::from_millis(50);
/// A wait that takes longer than this is explained to the operator.
const EXPLAIN_AFTER: Duration = Duration::from_secs(2);
/// For how long `status` shows that the store went back.
const NOTICE_FOR: Duration = Duration::from_hours(1);

const LACKS_EPOCH: &str = "another member knows more of the primary, so this one waits for a Raft \
    leader to send it the missing entries; start the members that are down, or restart this node \
    if they are gone for good";

/// The voters that have not answered since the host has booted.
#[derive(Clone, Debug)]
pub(crate) struct AwaitedVoters {
    silent: BTreeSet<NodeId>,
    /// How long this member waits for them.
    limit: Duration,
    /// When that wait ends.
    until: Moment,
}

/// Asks the other voters how far they are, and keeps the core informed.
pub(crate) async fn keep_standing<E: NodeEnv>(context: Arc<NodeContext<E>>) {
    let raft = &context.raft;
    let clock = context.env.clock();
    let boot_mark = context.env.disk().boot_mark(FILE);
    let has_booted = boot_mark.is_none() || boot_mark != raft.store().boot_mark();
    let mut unsaved_mark = if has_booted { boot_mark } else { None };
    context.spawn(ask_voters(context.clone(), has_booted));
    let mut stage = RecallStage::Asking;
    let mut since = clock.now();
    let mut told = None;
    loop {
        let recall_changed = pin!(raft.recall_changed());
        raft.review_candidacy();
        let before = std::mem::replace(&mut stage, raft.recall_stage());
        if stage != before {
            since = clock.now();
        }
        let is_checked = context.config.rules.confirm_sender();
        let as_sender = if is_checked { raft.process().standing() } else { Standing::Member };
        let awaited = context.awaited.lock().clone();
        let standing = standing(as_sender, stage, clock.now().since(since), awaited);
        if told.replace(standing.clone()).as_ref() != Some(&standing) {
            context.send_event(Event::Standing(standing)).await;
        }
        let reached = pin!(raft.process().changed.notified());
        let changed = select(reached, recall_changed);
        if stage != RecallStage::Complete {
            let _ = E::Rt::timeout(REVIEW_INTERVAL, changed).await;
            continue;
        }
        if let Some(mark) = unsaved_mark.take() {
            let store = raft.store().clone();
            // Without the mark, the next start only waits longer.
            context.spawn(async move { drop(store.save_boot_mark(&mark).await) });
        }
        changed.await;
    }
}

/// The standing of a process that the others take for `as_sender`, and that has been in this
/// `stage` for the time `waited`.
fn standing(
    as_sender: Standing,
    stage: RecallStage,
    waited: Duration,
    awaited: Option<AwaitedVoters>,
) -> Standing {
    let why = match stage {
        _ if matches!(as_sender, Standing::Copy(_)) => return as_sender,
        RecallStage::LacksEntries | RecallStage::Complete => return as_sender,
        RecallStage::LacksEpoch => Some(LACKS_EPOCH.into()),
        RecallStage::Asking => awaited.map(|AwaitedVoters { silent, limit, .. }| {
            format!(
                "this host has booted, and its disk may be older than it was; it waits up to {} s \
                 for {} before it votes, and then goes on by itself",
                limit.as_secs(),
                silent.iter().join(", ")
            )
        }),
    };
    let why = if waited >= EXPLAIN_AFTER { why } else { None };
    Standing::Recalling(as_sender.problem().map(Into::into).or(why))
}

/// The voters for which this member has just waited as long as an election would.
pub(crate) fn awaited_voters<E: NodeEnv>(context: &NodeContext<E>) -> BTreeSet<NodeId> {
    let now = context.env.clock().now();
    let awaited = context.awaited.lock().clone();
    let just_over = |until: Moment| until <= now && now.since(until) < context.raft.election_wait();
    awaited.filter(|it| just_over(it.until)).map(|it| it.silent).unwrap_or_default()
}

/// What `status` says about a member whose store went back.
pub(crate) fn notice<E: NodeEnv>(context: &NodeContext<E>, now: Moment) -> Option<String> {
    context.raft.went_back_at().filter(|at| now.since(*at) < NOTICE_FOR)?;
    let state = match context.raft.has_recalled_log() {
        true => "it has the missing entries again, and there is nothing to do",
        false => "it needs the missing entries from a Raft leader before it votes freely",
    };
    Some(format!(
        "its Raft store came back older than it was (from a snapshot of its host?); {state}"
    ))
}

/// Asks the other voters until enough of them have answered, or the time is over. After a boot,
/// that time begins with the first sign of another member: alone, this one can do nothing anyway.
async fn ask_voters<E: NodeEnv>(context: Arc<NodeContext<E>>, has_booted: bool) {
    let own = context.config.node;
    let raft = &context.raft;
    let clock = context.env.clock();
    // The others may have gone on without this member while its host was off.
    let (asked_all, has_asked_all) = oneshot::channel();
    let asker = context.clone();
    context.spawn(async move {
        forced_quorums::ask_all(&asker).await;
        let _ = asked_all.send(());
    });
    let mut silent = raft.control().voters();
    let mut needed = answers_needed(&silent, own);
    silent.remove(&own);
    let mut asking: FuturesUnordered<_> = silent.iter().map(|it| ask(&context, *it)).collect();
    let mut until = (!has_booted).then(|| clock.now() + SHORT_LIMIT);
    let mut others = RaftProgress::default();
    while needed > 0
        && until.is_none_or(|until| clock.now() < until)
        && context.config.rules.recall_before_voting()
    {
        let answer = E::Rt::timeout(REVIEW_INTERVAL, asking.next()).await.ok().flatten();
        if let Some((voter, progress)) = answer {
            silent.remove(&voter);
            needed -= 1;
            others = others.furthest(progress);
        }
        if has_booted && (answer.is_some() || raft.was_called()) {
            let silent = silent.clone();
            let limit = raft.election_wait();
            let until = *until.get_or_insert(clock.now() + limit);
            *context.awaited.lock() =
                (needed > 0).then_some(AwaitedVoters { silent, limit, until });
        }
    }
    if has_booted {
        let _ = has_asked_all.await;
    }
    raft.end_asking(others, raft.election_wait()).await;
}

/// So many answers include another member of every majority that this one was a part of.
fn answers_needed(voters: &BTreeSet<NodeId>, own: NodeId) -> usize {
    let others = voters.iter().filter(|voter| **voter != own).count();
    voters.len().div_ceil(2).min(others)
}

/// Asks one voter until it answers.
async fn ask<E: NodeEnv>(context: &NodeContext<E>, voter: NodeId) -> (NodeId, RaftProgress) {
    let limit = context.config.election_timeout();
    loop {
        if let Some(peer) = context.peer(voter)
            && let Ok(Response::Recalled { progress, version_seen }) =
                context.call(&peer, Request::Recall, limit).await
        {
            if version_seen > context.raft.control().version {
                context.raft.note_went_back();
            }
            return (voter, progress);
        }
        E::Rt::sleep(ASK_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_acts_as_its_member_only_once_it_knows_the_epoch() {
        use RecallStage::{Asking, Complete, LacksEntries, LacksEpoch};
        let stages = [Asking, LacksEpoch, LacksEntries, Complete];
        let of = |own: &Standing, waited| stages.map(|it| standing(own.clone(), it, waited, None));
        let member = Standing::Member;
        let quiet = Standing::Recalling(None);
        let at_first = [quiet.clone(), quiet, member.clone(), member.clone()];
        assert_eq!(of(&member, Duration::ZERO), at_first);
        assert_eq!(of(&member, EXPLAIN_AFTER)[1].problem(), Some(LACKS_EPOCH));
        let copy = Standing::Copy("stop it".into());
        assert!(of(&copy, EXPLAIN_AFTER).iter().all(|it| *it == copy));
    }

    #[test]
    fn the_answers_meet_every_majority() {
        let needed = |voters: u64, own| answers_needed(&(1..=voters).map(NodeId).collect(), own);
        assert_eq!([0, 1, 3, 5, 7].map(|voters| needed(voters, NodeId(1))), [0, 0, 2, 3, 4]);
        assert_eq!([1, 3].map(|voters| needed(voters, NodeId(9))), [1, 2], "a learner");
    }
}
