//! Changes the Raft membership, one step at a time. A pure function plans each step.
//!
//! The quorums of consecutive steps always overlap. A new member joins as a learner, and becomes a
//! voter only after catching up on the Raft log. A departing member is demoted to a learner before
//! it is removed.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, bail};
use openraft::Precondition;
use openraft_rt::{AsyncRuntime, WatchReceiver};
use pg_replica_protocol::ha::{DecisiveEntry, NEAR_ENTRIES_MAX};
use pg_replica_protocol::ids::NodeId;

use crate::runtime::NodeEnv;

use super::formats::RaftNode;
use super::handle::RaftHandle;
use super::types::{Membership, Payload, TypesOf};

impl<E: NodeEnv> RaftHandle<E> {
    /// Sets the Raft voters to `voters`. All other nodes in `members` become learners. Nodes that
    /// are not in `members` are removed.
    ///
    /// The change is made in steps. If an earlier change was interrupted, it is completed first. If
    /// a call fails partway through, the next call resumes from that point.
    pub async fn change_voters(
        &self,
        voters: BTreeSet<NodeId>,
        members: BTreeMap<NodeId, RaftNode>,
    ) -> Result<()> {
        let target = TargetMembership::new(&voters, members)?;
        loop {
            let current = self.0.raft.metrics().borrow_watched().membership_config.clone();
            let Some(step) = target.next(current.membership())? else { return Ok(()) };
            self.await_replication(&step.new_voters).await?;
            let expected =
                Precondition::LastMembershipLogId { last_membership_log_id: *current.log_id() };
            self.write_membership(step.membership, expected).await?;
        }
    }

    /// Waits until the new voters have nearly caught up on the Raft log. A lagging voter would
    /// count toward the quorum size without being able to help commit entries.
    async fn await_replication(&self, new_voters: &BTreeSet<u64>) -> Result<()> {
        let lagging = || {
            let own = self.0.config.node;
            let behind = self.view().behind;
            let mut others = new_voters.iter().map(|id| NodeId(*id)).filter(|id| *id != own);
            others.find(|id| behind.get(id).is_none_or(|lag| *lag > NEAR_ENTRIES_MAX))
        };
        let mut metrics = self.0.raft.metrics();
        let replicated = async { while lagging().is_some() && metrics.changed().await.is_ok() {} };
        // Ignore a timeout here, because the check below reports which member is still lagging.
        let _ = E::Rt::timeout(self.request_timeout(), replicated).await;
        let Some(member) = lagging() else { return Ok(()) };
        bail!("{member} has not received enough of the Raft log to vote")
    }

    async fn write_membership(
        &self,
        membership: Membership,
        expected: Precondition<TypesOf<E>>,
    ) -> Result<()> {
        let decisive = self.changes_voters(&membership).then_some(DecisiveEntry::Voters);
        let changes = self.await_promised(decisive).await;
        let handle = self.clone();
        let written = E::Rt::spawn(async move {
            let raft = &handle.0.raft;
            let append =
                || raft.append_membership(membership.clone(), Payload::Blank, [expected.clone()]);
            let written = handle.write_within_lease(append).await;
            // Hold the guards until the append finishes, because the entry can still reach the log
            // after the caller has timed out.
            drop(changes);
            written.map(drop)
        });
        match E::Rt::timeout(self.request_timeout(), written).await {
            Ok(Ok(written)) => Ok(written?),
            Ok(Err(error)) => bail!("{error}"),
            Err(_) => bail!("timed out waiting for a quorum to confirm the membership change"),
        }
    }
}

/// The desired final membership.
#[derive(Debug)]
struct TargetMembership {
    voters: BTreeSet<u64>,
    nodes: BTreeMap<u64, RaftNode>,
}

/// The next membership to write.
#[derive(Debug)]
struct MembershipStep {
    membership: Membership,
    /// The members that become voters in this step. They must catch up on the Raft log first.
    new_voters: BTreeSet<u64>,
}

impl TargetMembership {
    /// Checks that there is at least one voter, and that every voter is a member.
    fn new(voters: &BTreeSet<NodeId>, members: BTreeMap<NodeId, RaftNode>) -> Result<Self> {
        if voters.is_empty() {
            bail!("there must be at least one voter");
        }
        if let Some(unknown) = voters.iter().find(|id| !members.contains_key(id)) {
            bail!("{unknown} cannot vote, because it is not a member");
        }
        Ok(Self {
            voters: voters.iter().map(|id| id.0).collect(),
            nodes: members.into_iter().map(|(id, node)| (id.0, node)).collect(),
        })
    }

    /// Plans the next step from `current`. Returns `None` if the target has been reached.
    fn next(&self, current: &Membership) -> Result<Option<MembershipStep>> {
        let configs = current.get_joint_config();
        let known: BTreeMap<u64, RaftNode> =
            current.nodes().map(|(id, node)| (*id, node.clone())).collect();
        let Some(last) = configs.last() else {
            bail!("Raft is not initialized yet");
        };
        if configs.len() > 1 {
            // An earlier change left the cluster in joint consensus, so finish that change first.
            return write(vec![last.clone()], known, BTreeSet::new());
        }
        let mut union = known.clone();
        for (id, node) in &self.nodes {
            union.entry(*id).or_insert_with(|| node.clone());
        }
        if union.len() > known.len() {
            return write(vec![last.clone()], union, BTreeSet::new());
        }
        if *last != self.voters {
            let new_voters = self.voters.difference(last).copied().collect();
            let one_apart = last.symmetric_difference(&self.voters).count() == 1;
            let next = if one_apart {
                vec![self.voters.clone()]
            } else {
                vec![last.clone(), self.voters.clone()]
            };
            return write(next, known, new_voters);
        }
        let mut kept = known.clone();
        kept.retain(|id, _| self.nodes.contains_key(id));
        if kept.len() < known.len() {
            return write(vec![last.clone()], kept, BTreeSet::new());
        }
        Ok(None)
    }
}

fn write(
    configs: Vec<BTreeSet<u64>>,
    nodes: BTreeMap<u64, RaftNode>,
    new_voters: BTreeSet<u64>,
) -> Result<Option<MembershipStep>> {
    let membership = Membership::new(configs, nodes)?;
    Ok(Some(MembershipStep { membership, new_voters }))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may panic")]
mod tests {
    use super::*;

    fn node(id: u64) -> RaftNode {
        RaftNode { address: format!("n{id}"), store_id: pg_replica_protocol::ids::StoreId(id) }
    }

    fn membership(configs: &[&[u64]], nodes: &[u64]) -> Membership {
        let configs = configs.iter().map(|c| c.iter().copied().collect()).collect();
        let nodes: BTreeMap<u64, RaftNode> = nodes.iter().map(|id| (*id, node(*id))).collect();
        Membership::new(configs, nodes).unwrap()
    }

    fn target(voters: &[u64], members: &[u64]) -> TargetMembership {
        let voters = voters.iter().map(|id| NodeId(*id)).collect();
        let members = members.iter().map(|id| (NodeId(*id), node(*id))).collect();
        TargetMembership::new(&voters, members).unwrap()
    }

    /// Returns the sequence of memberships that leads from `current` to the target.
    fn path(target: &TargetMembership, current: Membership) -> Vec<Membership> {
        let mut path = vec![current];
        while let Some(step) = target.next(path.last().unwrap()).unwrap() {
            path.push(step.membership);
            assert!(path.len() < 10, "the target is never reached");
        }
        path.remove(0);
        path
    }

    #[test]
    fn a_reached_target_needs_no_step() {
        let current = membership(&[&[1, 2, 3]], &[1, 2, 3]);
        assert!(path(&target(&[1, 2, 3], &[1, 2, 3]), current).is_empty());
    }

    #[test]
    fn a_new_member_is_a_learner_before_it_votes() {
        let current = membership(&[&[1, 2]], &[1, 2]);
        assert_eq!(
            path(&target(&[1, 2, 3], &[1, 2, 3]), current),
            [membership(&[&[1, 2]], &[1, 2, 3]), membership(&[&[1, 2, 3]], &[1, 2, 3])]
        );
    }

    #[test]
    fn two_new_voters_need_a_joint_membership() {
        let current = membership(&[&[1, 2, 3]], &[1, 2, 3, 4, 5]);
        assert_eq!(
            path(&target(&[1, 2, 3, 4, 5], &[1, 2, 3, 4, 5]), current),
            [
                membership(&[&[1, 2, 3], &[1, 2, 3, 4, 5]], &[1, 2, 3, 4, 5]),
                membership(&[&[1, 2, 3, 4, 5]], &[1, 2, 3, 4, 5]),
            ]
        );
    }

    #[test]
    fn a_removed_voter_loses_its_vote_before_it_leaves() {
        let current = membership(&[&[1, 2, 3]], &[1, 2, 3]);
        assert_eq!(
            path(&target(&[1, 2], &[1, 2]), current),
            [membership(&[&[1, 2]], &[1, 2, 3]), membership(&[&[1, 2]], &[1, 2])]
        );
    }

    #[test]
    fn an_interrupted_joint_membership_is_completed_first() {
        let current = membership(&[&[1, 2, 3], &[1, 4, 5]], &[1, 2, 3, 4, 5]);
        let path = path(&target(&[1, 2, 3], &[1, 2, 3]), current);
        assert_eq!(path.first(), Some(&membership(&[&[1, 4, 5]], &[1, 2, 3, 4, 5])));
        assert_eq!(path.last(), Some(&membership(&[&[1, 2, 3]], &[1, 2, 3])));
    }

    #[test]
    fn a_voter_that_is_not_a_member_is_refused() {
        let voters = BTreeSet::from([NodeId(1), NodeId(9)]);
        let members = BTreeMap::from([(NodeId(1), node(1))]);
        assert!(TargetMembership::new(&voters, members).unwrap_err().to_string().contains("n9"));
    }
}
