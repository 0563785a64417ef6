//! Tells the core whether this process may act as the member named in its configuration.
//!
//! Two conditions must hold. First, the other members must be able to reach this process at the
//! member's address, which rules out a clone (see `senders`). Second, if the host was restored from
//! a snapshot, the process must have recovered the lost state (see `raft::rollback_check`).

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::select;
use futures_util::stream::FuturesUnordered;
use itertools::Itertools;
use openraft_rt::AsyncRuntime;
use pg_replica_protocol::control::ControlState;
use pg_replica_protocol::ha::{Event, IdentityStatus};
use pg_replica_protocol::ids::{Moment, NodeId};
use tokio::sync::oneshot;

use crate::env::{Clock, Disk};
use crate::runtime::NodeEnv;
use crate::runtime::context::NodeContext;
use crate::runtime::raft::{FILE, RaftProgress, RollbackCheckStage};
use crate::runtime::wire::{Request, Response};

use super::forced_quorums;

/// How long to wait for the other voters if the node has restarted but the host has not rebooted.
const SHORT_LIMIT: Duration = Duration::from_millis(100);
/// The delay before retrying a voter that did not respond.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often a waiting member checks whether it can proceed.
const REVIEW_INTERVAL: Duration = Duration::from_millis(50);
/// If this member has to wait longer than this, the reason is reported to the operator.
const EXPLAIN_AFTER: Duration = Duration::from_secs(2);
/// How long `status` keeps reporting that the Raft store was rolled back.
const NOTICE_FOR: Duration = Duration::from_hours(1);

const MISSING_EPOCH: &str = "another member has newer information about the primary, so this \
     member is waiting for a Raft leader to send the missing entries. Start the members that are \
     down. If they are permanently lost, restart pg_replica on this member";

/// The voters that have not responded since this host booted.
#[derive(Clone, Debug)]
pub(crate) struct AwaitedVoters {
    silent: BTreeSet<NodeId>,
    /// The total time allowed for the voters to respond.
    limit: Duration,
    /// The moment at which this member stops waiting.
    until: Moment,
}

/// Fetches the other voters' Raft progress. Also keeps the core informed of whether this process
/// may act as the member.
pub(crate) async fn track_identity<E: NodeEnv>(context: Arc<NodeContext<E>>) {
    let raft = &context.raft;
    let clock = context.env.clock();
    let boot_mark = context.env.disk().boot_mark(FILE);
    let has_booted = boot_mark.is_none() || boot_mark != raft.store().boot_mark();
    let mut unsaved_mark = if has_booted { boot_mark } else { None };
    context.spawn(poll_voters(context.clone(), has_booted));
    let mut stage = RollbackCheckStage::Polling;
    let mut since = clock.now();
    let mut told = None;
    loop {
        let rollback_check_changed = pin!(raft.rollback_check_changed());
        raft.review_candidacy();
        let before = std::mem::replace(&mut stage, raft.rollback_check_stage());
        if stage != before {
            since = clock.now();
        }
        let is_checked = context.config.rules.confirm_sender();
        let as_sender =
            if is_checked { raft.process().identity() } else { IdentityStatus::Verified };
        let awaited = context.awaited.lock().clone();
        let identity = identity(as_sender, stage, clock.now().since(since), awaited);
        if told.replace(identity.clone()).as_ref() != Some(&identity) {
            context.send_event(Event::IdentityStatus(identity)).await;
        }
        let reached = pin!(raft.process().changed.notified());
        let changed = select(reached, rollback_check_changed);
        if stage != RollbackCheckStage::Complete {
            let _ = E::Rt::timeout(REVIEW_INTERVAL, changed).await;
            continue;
        }
        if let Some(mark) = unsaved_mark.take() {
            let store = raft.store().clone();
            // Errors are ignored, because a missing boot mark only causes a longer wait at the next
            // startup.
            context.spawn(async move { drop(store.save_boot_mark(&mark).await) });
        }
        changed.await;
    }
}

/// Combines the result of sender verification (`as_sender`) with the rollback check. `waited` is
/// the time spent in that stage so far.
fn identity(
    as_sender: IdentityStatus,
    stage: RollbackCheckStage,
    waited: Duration,
    awaited: Option<AwaitedVoters>,
) -> IdentityStatus {
    let why = match stage {
        _ if as_sender.is_rejected() => return as_sender,
        RollbackCheckStage::MissingEntries | RollbackCheckStage::Complete => return as_sender,
        RollbackCheckStage::MissingEpoch => Some(MISSING_EPOCH.into()),
        RollbackCheckStage::Polling => awaited.map(|AwaitedVoters { silent, limit, .. }| {
            format!(
                "this host has just booted, and its disk may have been rolled back; waiting up to \
                 {} s for {} before voting (no action is needed)",
                limit.as_secs(),
                silent.iter().join(", ")
            )
        }),
    };
    let why = if waited >= EXPLAIN_AFTER { why } else { None };
    IdentityStatus::CheckingRollback(as_sender.problem().map(Into::into).or(why))
}

/// If the startup wait has just timed out, returns the voters that did not respond. An
/// election does not need to wait for these voters again.
pub(crate) fn awaited_voters<E: NodeEnv>(context: &NodeContext<E>) -> BTreeSet<NodeId> {
    let now = context.env.clock().now();
    let awaited = context.awaited.lock().clone();
    let just_over = |until: Moment| until <= now && now.since(until) < context.raft.election_wait();
    awaited.filter(|it| just_over(it.until)).map(|it| it.silent).unwrap_or_default()
}

/// Returns the `status` warning for a member whose Raft store was rolled back.
pub(crate) fn notice<E: NodeEnv>(context: &NodeContext<E>, now: Moment) -> Option<String> {
    context.raft.rolled_back_at().filter(|at| now.since(*at) < NOTICE_FOR)?;
    let state = match context.raft.has_recovered_log() {
        true => "the missing entries have been recovered, and no action is needed",
        false => {
            "voting is restricted on this member until a Raft leader sends the missing entries"
        }
    };
    Some(format!(
        "its Raft store is now older than it was before the restart (was the host restored from a \
         snapshot?); {state}"
    ))
}

/// Polls the other voters until enough have responded or the timeout expires. After a reboot, the
/// timeout starts at the first contact with another member, since an isolated member cannot make
/// progress anyway.
async fn poll_voters<E: NodeEnv>(context: Arc<NodeContext<E>>, has_booted: bool) {
    let own = context.config.node;
    let raft = &context.raft;
    let clock = context.env.clock();
    // The other members may have forced a quorum while this host was down.
    let (asked_all, has_asked_all) = oneshot::channel();
    let asker = context.clone();
    context.spawn(async move {
        forced_quorums::poll_all(&asker).await;
        let _ = asked_all.send(());
    });
    let mut silent = raft.control().voters();
    let mut needed = answers_needed(&silent, own);
    silent.remove(&own);
    let mut asking: FuturesUnordered<_> = silent.iter().map(|it| poll(&context, *it)).collect();
    let mut until = (!has_booted).then(|| clock.now() + SHORT_LIMIT);
    let mut others = RaftProgress::default();
    let is_enough = |silent: &BTreeSet<NodeId>, others: RaftProgress| {
        are_left_behind(&raft.control(), silent)
            && raft.progress().includes(others)
            && context.config.rules.await_no_standby_of_single_copy()
    };
    while needed > 0
        && until.is_none_or(|until| clock.now() < until)
        && context.config.rules.check_rollback_before_voting()
    {
        let answer = E::Rt::timeout(REVIEW_INTERVAL, asking.next()).await.ok().flatten();
        if let Some((voter, progress)) = answer {
            silent.remove(&voter);
            others = others.furthest(progress);
            needed = if is_enough(&silent, others) { 0 } else { needed - 1 };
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
    raft.end_polling(others, raft.election_wait()).await;
}

/// Returns how many other voters must respond. The responders must overlap with every majority that
/// this member could have been part of.
///
/// For example, suppose there are five voters and this member formed a majority with n2 and n3. If
/// three of the other voters respond, they must include n2 or n3.
fn answers_needed(voters: &BTreeSet<NodeId>, own: NodeId) -> usize {
    let others = voters.iter().filter(|voter| **voter != own).count();
    voters.len().div_ceil(2).min(others)
}

/// Whether the silent voters are only the standbys that a single copy is doing without. They were
/// unavailable before this member restarted, so waiting for them would only prolong the outage.
fn are_left_behind(control: &ControlState, silent: &BTreeSet<NodeId>) -> bool {
    let Some(primary) = control.sync.settled_single_copy() else { return false };
    silent.iter().all(|node| *node != primary && control.keeps_data(*node))
}

/// Polls one voter until it responds.
async fn poll<E: NodeEnv>(context: &NodeContext<E>, voter: NodeId) -> (NodeId, RaftProgress) {
    let limit = context.config.election_timeout();
    loop {
        if let Some(peer) = context.peer(voter)
            && let Ok(Response::RaftProgress { progress, version_seen }) =
                context.call(&peer, Request::RaftProgress, limit).await
        {
            if version_seen > context.raft.control().version {
                context.raft.note_rollback();
            }
            return (voter, progress);
        }
        E::Rt::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_acts_as_its_member_only_once_it_knows_the_epoch() {
        use RollbackCheckStage::{Complete, MissingEntries, MissingEpoch, Polling};
        let stages = [Polling, MissingEpoch, MissingEntries, Complete];
        let of =
            |own: &IdentityStatus, waited| stages.map(|it| identity(own.clone(), it, waited, None));
        let member = IdentityStatus::Verified;
        let quiet = IdentityStatus::CheckingRollback(None);
        let at_first = [quiet.clone(), quiet, member.clone(), member.clone()];
        assert_eq!(of(&member, Duration::ZERO), at_first);
        assert_eq!(of(&member, EXPLAIN_AFTER)[1].problem(), Some(MISSING_EPOCH));
        let copy = IdentityStatus::Cloned("stop it".into());
        assert!(of(&copy, EXPLAIN_AFTER).iter().all(|it| *it == copy));
    }

    #[test]
    fn the_answers_meet_every_majority() {
        let needed = |voters: u64, own| answers_needed(&(1..=voters).map(NodeId).collect(), own);
        assert_eq!([0, 1, 3, 5, 7].map(|voters| needed(voters, NodeId(1))), [0, 0, 2, 3, 4]);
        assert_eq!([1, 3].map(|voters| needed(voters, NodeId(9))), [1, 2], "a learner");
    }
}
