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
use openraft_rt::AsyncRuntime;
use pg_replica_protocol::ha::{Event, Standing};
use pg_replica_protocol::ids::{Moment, NodeId};
use tokio::sync::oneshot;

use crate::env::{Clock, Disk};
use crate::runtime::NodeEnv;
use crate::runtime::context::NodeContext;
use crate::runtime::raft::{FILE, RaftProgress};
use crate::runtime::wire::{Request, Response};

use super::recoveries;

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

const LACKS_ENTRIES: &str = "another member knows more of the primary, so this one waits for a \
    Raft leader to send it the missing entries; start the members that are down, or restart this \
    node if they are gone for good";

/// The voters that have not answered since the host has booted, and when the wait for them ends.
#[derive(Debug, Default)]
pub(crate) struct Awaited(Option<(BTreeSet<NodeId>, Moment)>);

/// Asks the other voters how far they are, and keeps the core informed.
pub(crate) async fn keep_standing<E: NodeEnv>(context: Arc<NodeContext<E>>) {
    let (raft, clock) = (&context.raft, context.env.clock());
    let mut boot = context.env.disk().boot_mark(FILE);
    let has_booted =
        boot.take_if(|boot| Some(&*boot) == raft.store().boot_mark().as_ref()).is_none();
    context.spawn(ask_voters(context.clone(), has_booted));
    let (mut told, mut waits) = (None, None::<((bool, bool), Moment)>);
    loop {
        let changed = pin!(raft.recall_changed());
        let has_recalled = raft.review_candidacy() && raft.has_recalled_epoch();
        let now = clock.now();
        let wait = (has_recalled, raft.is_asking());
        let since = waits.filter(|(before, _)| *before == wait).map_or(now, |(_, since)| since);
        waits = Some((wait, since));
        let standing = standing(&context, now.since(since));
        if told.replace(standing.clone()).as_ref() != Some(&standing) {
            context.send_event(Event::Standing(standing)).await;
        }
        if let Some(boot) = boot.take_if(|_| has_recalled) {
            let raft = raft.clone();
            // Without the mark, the next start only waits longer.
            context.spawn(async move { drop(raft.store().save_boot_mark(&boot).await) });
        }
        let reached = pin!(context.raft.process().changed.notified());
        let changed = select(reached, changed);
        if has_recalled {
            changed.await;
        } else {
            let _ = E::Rt::timeout(REVIEW_INTERVAL, changed).await;
        }
    }
}

/// The voters for which this member has just waited as long as an election would.
pub(crate) fn awaited_voters<E: NodeEnv>(context: &NodeContext<E>) -> BTreeSet<NodeId> {
    let now = context.env.clock().now();
    let awaited = context.awaited.lock().0.clone();
    let just_over = |until: Moment| until <= now && now.since(until) < context.raft.gather_limit();
    awaited.filter(|(_, until)| just_over(*until)).map(|(silent, _)| silent).unwrap_or_default()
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

fn standing<E: NodeEnv>(context: &NodeContext<E>, waits_for: Duration) -> Standing {
    let raft = &context.raft;
    let standing = context.raft.process().standing();
    let standing = if context.config.rules.confirm_sender() { standing } else { Standing::Member };
    if matches!(standing, Standing::Copy(_)) || raft.has_recalled_epoch() {
        return standing;
    }
    let why = match &context.awaited.lock().0 {
        _ if !raft.is_asking() => Some(LACKS_ENTRIES.into()),
        None => None,
        Some((silent, _)) => Some(format!(
            "this host has booted, and its disk may be older than it was; it waits up to {} s for \
             {} before it votes, and then goes on by itself",
            raft.gather_limit().as_secs(),
            silent.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
        )),
    };
    let why = why.filter(|_| waits_for >= EXPLAIN_AFTER);
    Standing::Recalling(standing.problem().map(Into::into).or(why))
}

/// Asks the other voters until enough of them have answered, or the time is over. After a boot,
/// that time begins with the first sign of another member: alone, this one can do nothing anyway.
async fn ask_voters<E: NodeEnv>(context: Arc<NodeContext<E>>, has_booted: bool) {
    let (own, raft, clock) = (context.config.node, &context.raft, context.env.clock());
    // The others may have gone on without this member while its host was off.
    let (asked_all, has_asked_all) = oneshot::channel();
    let asker = context.clone();
    context.spawn(async move {
        recoveries::ask_all(&asker).await;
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
            (needed, others) = (needed - 1, others.furthest(progress));
        }
        if has_booted && (answer.is_some() || raft.was_called()) {
            let until = *until.get_or_insert(clock.now() + raft.gather_limit());
            *context.awaited.lock() = Awaited((needed > 0).then(|| (silent.clone(), until)));
        }
    }
    if has_booted {
        let _ = has_asked_all.await;
    }
    raft.end_asking(others, raft.gather_limit()).await;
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
    fn the_answers_meet_every_majority() {
        let needed = |voters: u64, own| answers_needed(&(1..=voters).map(NodeId).collect(), own);
        assert_eq!([0, 1, 3, 5, 7].map(|voters| needed(voters, NodeId(1))), [0, 0, 2, 3, 4]);
        assert_eq!([1, 3].map(|voters| needed(voters, NodeId(9))), [1, 2], "a learner");
    }
}
