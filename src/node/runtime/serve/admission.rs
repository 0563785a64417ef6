//! What the sender of a request may ask on the members' port.
//!
//! TLS has proven the sender's number. That does not make it a member: a removed host keeps its
//! certificate.

use pg_replica_protocol::control::Command;
use pg_replica_protocol::ids::{NodeId, Term};

use crate::runtime::NodeEnv;
use crate::runtime::context::NodeContext;
use crate::runtime::questions::introductions::is_before_membership;
use crate::runtime::wire::Request;

/// How far the term of a message may be ahead. No cluster has so many elections, and a term near
/// the largest number would leave none for the next one.
const TERM_STEP_MAX: u64 = 1 << 32;

/// What the sender is to this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerKind {
    /// A member with data, or this node itself. It passes on the requests of operators.
    Trusted,
    /// A witness, or a node that is in Raft while the cluster starts or its removal is completed.
    RaftOnly,
    /// This node has never heard of it, and knows no Raft leader. It may have joined, and become
    /// the leader, while this node was away.
    PossibleLeader,
    /// It was removed, or has never been a member.
    Outsider,
    /// This node is no member yet, and the members in its file do not vouch for the sender.
    NotIntroduced,
}

impl PeerKind {
    pub(crate) fn of<E: NodeEnv>(context: &NodeContext<E>, from: NodeId) -> Self {
        let raft = &context.raft;
        let control = context.raft.control();
        let own = context.config.node;
        if from != own
            && is_before_membership(&control, own)
            && !context.introduced.lock().contains(&from)
        {
            Self::NotIntroduced
        } else if control.keeps_data(from) || from == own {
            Self::Trusted
        } else if control.members.contains_key(&from)
            || raft.nodes().contains_key(&from)
            || raft.view().leader == Some(from)
        {
            Self::RaftOnly
        } else if control.removed_members.contains(&from) || raft.has_live_leader() {
            Self::Outsider
        } else {
            Self::PossibleLeader
        }
    }

    /// Whether `from` may send this request to a node whose Raft has this `term`.
    pub fn admits(
        self,
        from: NodeId,
        request: &Request,
        term: impl FnOnce() -> Term,
    ) -> Result<(), &'static str> {
        match request {
            Request::Stamped(_, request) => self.admits(from, request, term),
            // A node needs these before it is a member. They change nothing.
            Request::Hello | Request::Addresses | Request::HasSent(_) => Ok(()),
            // A lost member needs this one. The answer depends on who asks.
            Request::LastForcedQuorum { .. } => Ok(()),
            _ if self == Self::Outsider => Err("it is not a member of this cluster"),
            _ if self == Self::NotIntroduced => Err(
                "the members in this node's configuration file have not confirmed it as a member; \
                 if that lasts, list only present members in `[members]`",
            ),
            Request::Recall => Ok(()),
            Request::Raft(request) => {
                let sender = request.from.node;
                let its_term = request.from.term;
                if sender != from {
                    return Err("the Raft message is in the name of another member");
                }
                let is_plausible = its_term.0.saturating_sub(term().0) <= TERM_STEP_MAX;
                is_plausible.then_some(()).ok_or("the term of the Raft message is too far ahead")
            }
            _ if self == Self::PossibleLeader => Err("it is not known as a member yet"),
            Request::Heartbeat { report, relayed: false, .. } if report.node != from => {
                Err("a member reports only for itself")
            }
            Request::Heartbeat { .. } | Request::Reports => Ok(()),
            Request::Propose(command) if matches!(**command, Command::MemberMoved { .. }) => Ok(()),
            Request::Propose(_)
            | Request::MemberRequest(_)
            | Request::ForceQuorum(_)
            | Request::Survey { .. } => {
                (self == Self::Trusted).then_some(()).ok_or("it is no member with data")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use pg_replica_protocol::control::{ClusterRequest, MemberRequest};
    use pg_replica_protocol::ids::CommandId;

    use super::PeerKind::{Outsider, PossibleLeader, RaftOnly, Trusted};
    use super::*;
    use crate::runtime::raft::{Ballot, RaftCall, RaftRequest};

    /// Which of these senders, all n2, may send the request.
    fn admitted(request: &Request) -> [bool; 4] {
        let senders = [Trusted, RaftOnly, PossibleLeader, Outsider];
        senders.map(|sender| sender.admits(NodeId(2), request, || Term(7)).is_ok())
    }

    fn vote(term: u64, node: u64) -> Request {
        let from = Ballot { term: Term(term), node: NodeId(node), leads: false };
        let call = RaftCall::Vote { last: None, asked_by: None };
        Request::Raft(RaftRequest { from, call, needs: None })
    }

    #[test]
    fn each_sender_may_ask_only_what_it_needs() {
        let request =
            Command::Operate { id: CommandId(1), request: ClusterRequest::Pause, by: None };
        let purge = Request::MemberRequest(MemberRequest::Purge);
        assert_eq!(admitted(&Request::Hello), [true; 4]);
        assert_eq!(admitted(&vote(8, 2)), [true, true, true, false]);
        assert_eq!(admitted(&Request::Reports), [true, true, false, false]);
        assert_eq!(admitted(&Request::Propose(Box::new(request))), [true, false, false, false]);
        assert_eq!(admitted(&purge), [true, false, false, false]);
    }

    #[test]
    fn nobody_may_speak_for_another_member_or_use_up_the_terms() {
        assert_eq!(admitted(&vote(8, 3)), [false; 4]);
        assert_eq!(admitted(&vote(u64::MAX, 2)), [false; 4]);
    }
}
