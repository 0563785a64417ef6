//! Authorizes requests that arrive on the member-to-member port.
//!
//! TLS authenticates the sender's member ID, but does not prove current membership, because a
//! removed host still has a valid certificate.

use pg_replica_protocol::control::Command;
use pg_replica_protocol::ids::{NodeId, Term};

use crate::runtime::NodeEnv;
use crate::runtime::context::NodeContext;
use crate::runtime::polling::peer_discovery::is_before_membership;
use crate::runtime::wire::Request;

/// The maximum amount by which a message's term may exceed ours. No real cluster holds this many
/// elections, and accepting a term near `u64::MAX` would make further elections impossible.
const TERM_STEP_MAX: u64 = 1 << 32;

/// How much this node trusts the sender of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerKind {
    /// A data member, or this node itself. These senders may forward operator requests.
    Trusted,
    /// A witness, or a node that is in the Raft membership but not in the control state. The latter
    /// happens during bootstrap and while a removed member is still a voter.
    RaftOnly,
    /// The sender is unknown, and this node currently has no Raft leader. The sender may have
    /// joined and become the leader while this node was offline.
    PossibleLeader,
    /// The sender has been removed, or was never a member.
    Outsider,
    /// This node has not joined yet, and the members in its configuration file have not vouched for
    /// the sender.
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
        } else if control.members.contains_key(&from) {
            Self::RaftOnly
        } else if control.removed_members.contains(&from) {
            // A removed member stays a learner for a few seconds, but a learner only has to reply.
            let view = raft.view();
            let is_needed = view.voters.contains(&from) || view.leader == Some(from);
            if is_needed { Self::RaftOnly } else { Self::Outsider }
        } else if raft.nodes().contains_key(&from) || raft.view().leader == Some(from) {
            Self::RaftOnly
        } else if raft.has_live_leader() {
            Self::Outsider
        } else {
            Self::PossibleLeader
        }
    }

    /// Checks whether `from` may send this request. `term` returns the receiver's current Raft
    /// term.
    pub fn admits(
        self,
        from: NodeId,
        request: &Request,
        term: impl FnOnce() -> Term,
    ) -> Result<(), &'static str> {
        match request {
            Request::Stamped(_, request) => self.admits(from, request, term),
            // These requests are read-only, and a node must be able to send them before it has
            // joined.
            Request::Hello | Request::Addresses | Request::HasSent(_) => Ok(()),
            // This request is how a member finds out that it was declared lost. The handler removes
            // secrets from the response as necessary.
            Request::LastForcedQuorum { .. } => Ok(()),
            _ if self == Self::Outsider => Err("the sender is not a member of this cluster"),
            _ if self == Self::NotIntroduced => Err(
                "the peers listed in the configuration file have not confirmed that the sender \
                     is a member; if this persists, list only current members in `[members]`",
            ),
            Request::RaftProgress | Request::Ping => Ok(()),
            Request::Raft(request) => {
                let sender = request.from.node;
                let its_term = request.from.term;
                if sender != from {
                    return Err("the Raft message claims to be from a different member");
                }
                let is_plausible = its_term.0.saturating_sub(term().0) <= TERM_STEP_MAX;
                is_plausible.then_some(()).ok_or("the Raft message's term is too far ahead")
            }
            _ if self == Self::PossibleLeader => Err("the sender is not yet known to be a member"),
            Request::Heartbeat { report, relayed: false, .. } if report.node != from => {
                Err("a member may only send its own report")
            }
            Request::Heartbeat { .. } | Request::Reports | Request::ReportNow => Ok(()),
            Request::Propose(command) if matches!(**command, Command::MemberMoved { .. }) => Ok(()),
            Request::Propose(_)
            | Request::MemberRequest(_)
            | Request::ForceQuorum(_)
            | Request::Survey { .. } => {
                (self == Self::Trusted).then_some(()).ok_or("the sender is not a data member")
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

    /// Checks whether n2 may send this request. Returns one result for each kind of peer.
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
