//! Is the sender of a request the member that it claims to be?
//!
//! A clone of a host has the member's certificate, store and number. What it lacks is the member's
//! address. So a request carries a [`Stamp`], and the receiver dials the member and asks whether it
//! has sent that request. After a yes, it is_verified this process for as long as its requests come
//! from the same IP address: a clone that was made with the host's memory has the same number.
//!
//! [`OwnProcess`] is the sender's side, and [`Senders`] the receiver's. Responses need no check:
//! they come from the address that was dialled.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use openraft_rt::AsyncRuntime;
use parking_lot::Mutex;
use pg_replica_protocol::control::Command;
use pg_replica_protocol::diagnostic::Diagnostic;
use pg_replica_protocol::ha::Standing;
use pg_replica_protocol::ids::{Moment, NodeId};
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, oneshot};

use crate::env::{Clock, Entropy, Network, NetworkError, Peer};
use crate::runtime::NodeEnv;
use crate::runtime::context::NodeContext;
use crate::runtime::questions::moved_members::NewAddresses;
use crate::runtime::wire::{Request, Response};

/// How many of its requests a process remembers: more than a Raft leader sends while one of them
/// is checked.
const REMEMBERED_REQUESTS: usize = 1_024;
/// How long to wait for the member's answer. It may need a new connection.
const DIAL_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the entries of a Raft leader wait for that answer.
const LEADER_CALLBACK_WAIT: Duration = Duration::from_millis(50);
/// A process is reported once it was refused for so long. A late request of the member's previous
/// process is refused, too, and so is the first one if a packet gets lost.
const REPORT_AFTER: Duration = Duration::from_secs(2);
/// For how long after its last request `status` shows a process that was refused.
const REPORT_FOR: Duration = Duration::from_mins(1);
/// The limit on such processes. Further ones are refused without a report.
const SUSPECTS_MAX: usize = 16;

/// Which process has sent a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamp {
    /// A random number for each start of a node.
    process: u64,
    /// A random number for each request.
    request: u64,
    /// The version of the sender's control state. It only grows, unless the sender's disk goes
    /// back.
    version: u64,
}

/// Why a member does not believe a sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Doubt {
    /// Nothing has answered at the member's address yet. That is usual just after a boot, because
    /// the connection from before it has to time out.
    NoAnswerYet,
    /// Nothing answers there, and that is_persistent.
    NoAnswer,
    /// Another process is the member.
    Copy,
}

/// This process, as a sender of requests.
pub(crate) struct OwnProcess {
    node: NodeId,
    number: u64,
    draw: Box<dyn Fn() -> u64 + Send + Sync>,
    sent: Mutex<VecDeque<u64>>,
    standing: Mutex<Standing>,
    /// The standing has changed.
    pub(crate) changed: Notify,
    /// The members that have answered with another store ID, as they do after a recovery.
    other_stores: Mutex<BTreeSet<NodeId>>,
    pub(crate) met_other_store: Notify,
    /// Where it finds the members that are not at their recorded addresses.
    pub(crate) new_addresses: NewAddresses,
}

impl OwnProcess {
    pub(crate) fn new(node: NodeId, entropy: impl Entropy) -> Self {
        Self {
            node,
            number: entropy.next_u64(),
            draw: Box::new(move || entropy.next_u64()),
            sent: Mutex::default(),
            standing: Mutex::new(Standing::Unproven(None)),
            changed: Notify::new(),
            other_stores: Mutex::default(),
            met_other_store: Notify::new(),
            new_addresses: NewAddresses::default(),
        }
    }

    /// Sends a request with a stamp. `version` is that of this member's control state.
    pub(crate) async fn call(
        &self,
        network: &impl Network<Request = Request, Response = Response>,
        (peer, version): (&Peer, u64),
        request: Request,
        deadline: Duration,
    ) -> Result<Response, NetworkError> {
        let request = Request::Stamped(self.stamp(version), Box::new(request));
        let response = network.call(peer, request, deadline).await;
        if let Err(NetworkError::WrongStoreId(node)) = response {
            self.other_stores.lock().insert(node);
            self.met_other_store.notify_one();
        }
        let response = response?;
        let Response::Doubted { doubt, address } = &response else { return Ok(response) };
        Ok(Response::Refused(Diagnostic::public(self.note_doubt(peer.node, *doubt, address))))
    }

    /// The members that have answered with another store ID since the last call.
    pub(crate) fn take_other_stores(&self) -> BTreeSet<NodeId> {
        std::mem::take(&mut *self.other_stores.lock())
    }

    /// Answers a member that has dialled this one.
    pub(crate) fn has_sent(&self, stamp: Stamp) -> bool {
        let has_sent = stamp.process == self.number && self.sent.lock().contains(&stamp.request);
        if has_sent {
            self.note_reached();
        }
        has_sent
    }

    /// Whether the others take this process for the member.
    pub(crate) fn standing(&self) -> Standing {
        self.standing.lock().clone()
    }

    fn stamp(&self, version: u64) -> Stamp {
        let request = (self.draw)();
        let mut sent = self.sent.lock();
        sent.truncate(REMEMBERED_REQUESTS - 1);
        sent.push_front(request);
        Stamp { process: self.number, request, version }
    }

    /// Another member has dialled this member, and has reached this process.
    fn note_reached(&self) {
        if std::mem::replace(&mut *self.standing.lock(), Standing::Member) != Standing::Member {
            self.changed.notify_one();
        }
    }

    fn note_doubt(&self, by: NodeId, doubt: Doubt, address: &str) -> String {
        let node = self.node;
        let why = match doubt {
            Doubt::Copy => format!(
                "this host is a clone of {node}: {by} knows another process as {node}, at \
                 {address}; this one gets no lease, no WAL and no vote, so stop it"
            ),
            Doubt::NoAnswerYet => format!("{by} has not reached {node} at {address} yet"),
            Doubt::NoAnswer => format!(
                "{by} cannot reach this process at {address}, the address of {node}, so it gets no \
                 lease, no WAL and no vote; open that port, or run `pg_replica members move` if \
                 {node} has moved here, or stop this host if it is a clone"
            ),
        };
        let mut standing = self.standing.lock();
        *standing = match (&*standing, doubt) {
            (Standing::Member | Standing::Unproven(_), Doubt::Copy) => Standing::Copy(why.clone()),
            (Standing::Unproven(None), Doubt::NoAnswer) => Standing::Unproven(Some(why.clone())),
            // One member that cannot dial this one takes back nothing that another has seen.
            _ => return why,
        };
        self.changed.notify_one();
        why
    }
}

/// What this member has found out about the senders of requests.
#[derive(Debug, Default)]
pub(crate) struct Senders {
    confirmed: BTreeMap<NodeId, Confirmed>,
    /// The processes that were refused, by the member that they claim to be and their IP address.
    suspects: BTreeMap<(NodeId, String), Suspect>,
    /// The highest version of the control state that each member has had.
    versions: BTreeMap<NodeId, u64>,
}

/// The process that has answered at a member's address.
#[derive(Debug)]
struct Confirmed {
    process: u64,
    address: String,
    sources: BTreeSet<String>,
}

#[derive(Debug)]
struct Suspect {
    process: u64,
    address: String,
    doubt: Doubt,
    first: Moment,
    last: Moment,
}

/// A request's claim to come from a member.
#[derive(Clone, Debug)]
pub(crate) struct Claim {
    /// The member, and where it is dialled.
    pub(crate) member: Peer,
    /// The IP address that the request came from.
    pub(crate) source: String,
    pub(crate) stamp: Stamp,
}

impl Senders {
    /// The highest version of the control state that this member has seen `node` have.
    pub(crate) fn version_of(&self, node: NodeId) -> u64 {
        self.versions.get(&node).copied().unwrap_or_default()
    }

    /// A warning about each process that keeps being refused, with the member that it claims to
    /// be.
    pub(crate) fn notices(&self, now: Moment) -> Vec<(NodeId, String)> {
        let suspects = self.suspects.iter();
        let shown =
            suspects.filter(|(_, it)| it.is_persistent() && now.since(it.last) < REPORT_FOR);
        shown.map(|((node, source), it)| (*node, it.warning(*node, source))).collect()
    }

    fn is_verified(&mut self, claim: &Claim) -> bool {
        let is_verified = self.same_process(claim).is_some_and(|known| {
            known.address == claim.member.address && known.sources.contains(&claim.source)
        });
        if is_verified {
            let version = self.versions.entry(claim.member.node).or_default();
            *version = claim.stamp.version.max(*version);
        }
        is_verified
    }

    fn same_process(&self, claim: &Claim) -> Option<&Confirmed> {
        self.confirmed.get(&claim.member.node).filter(|it| it.process == claim.stamp.process)
    }

    /// What follows if the member does not answer.
    fn doubt_without_answer(&self, claim: &Claim) -> Doubt {
        let is_twin =
            self.same_process(claim).is_some_and(|it| !it.sources.contains(&claim.source));
        let suspect = self.suspects.get(&(claim.member.node, claim.source.clone()));
        let suspect = suspect.filter(|it| it.process == claim.stamp.process);
        let was_denied = suspect.is_some_and(|it| it.doubt == Doubt::Copy);
        if is_twin || was_denied {
            Doubt::Copy
        } else if suspect.is_some_and(Suspect::is_persistent) {
            Doubt::NoAnswer
        } else {
            Doubt::NoAnswerYet
        }
    }

    fn confirm(&mut self, claim: &Claim) {
        let Claim { member, source, stamp } = claim.clone();
        let mut sources = self.same_process(claim).map(|it| it.sources.clone()).unwrap_or_default();
        sources.insert(source.clone());
        let confirmed = Confirmed { process: stamp.process, address: member.address, sources };
        self.confirmed.insert(member.node, confirmed);
        self.suspects.remove(&(member.node, source));
    }

    /// Notes a refusal. Returns a warning for the log when the refusals begin to last.
    fn refuse(&mut self, claim: &Claim, doubt: Doubt, now: Moment) -> Option<String> {
        self.suspects.retain(|_, it| now.since(it.last) < REPORT_FOR);
        let key = (claim.member.node, claim.source.clone());
        let before = self.suspects.remove(&key).filter(|it| it.process == claim.stamp.process);
        let process = claim.stamp.process;
        let address = claim.member.address.clone();
        let first = before.as_ref().map_or(now, |it| it.first);
        let suspect = Suspect { process, address, doubt, first, last: now };
        let is_news = suspect.is_persistent() && !before.is_some_and(|it| it.is_persistent());
        let news = is_news.then(|| suspect.warning(key.0, &key.1));
        if self.suspects.len() < SUSPECTS_MAX {
            self.suspects.insert(key, suspect);
        }
        news
    }
}

impl Suspect {
    fn is_persistent(&self) -> bool {
        self.last.since(self.first) >= REPORT_AFTER
    }

    fn warning(&self, node: NodeId, source: &str) -> String {
        let address = &self.address;
        match self.doubt {
            Doubt::Copy => format!(
                "a clone of {node} was seen at {source}, and {node} itself is at {address}; the \
                 cluster ignores the clone, so stop it"
            ),
            Doubt::NoAnswerYet | Doubt::NoAnswer => format!(
                "a process at {source} claims to be {node}, but {node} does not answer at \
                 {address}; the cluster ignores that process, so open the port, or run `pg_replica \
                 members move` if {node} has moved, or stop the process if it is a clone"
            ),
        }
    }
}

/// Whether only the member itself may send this request. The others change nothing, or come from an
/// operator, who may use any host.
pub(crate) fn speaks_for_member(request: &Request) -> bool {
    match request {
        Request::Raft(_) | Request::Heartbeat { .. } | Request::Recall | Request::Stamped(..) => {
            true
        }
        Request::Propose(command) => !matches!(**command, Command::Operate { .. }),
        Request::Hello
        | Request::Addresses
        | Request::Reports
        | Request::MemberRequest(_)
        | Request::ForceQuorum(_)
        | Request::Survey { .. }
        | Request::LastForcedQuorum { .. }
        | Request::HasSent(_) => false,
    }
}

/// Checks a claim. Dials the member unless this process was confirmed before.
///
/// The entries of a Raft leader also pass if nothing answers: they may be what tells this member
/// the leader's new address. A clone cannot have been elected, because it gets no votes.
pub(crate) async fn check<E: NodeEnv>(
    context: &Arc<NodeContext<E>>,
    claim: Claim,
    is_from_leader: bool,
) -> Result<(), Doubt> {
    if context.senders.lock().is_verified(&claim) {
        context.raft.process().note_reached();
        return Ok(());
    }
    // The sender should get the reason before it gives up. The answer is still useful after that.
    let for_others = Duration::from_millis(context.config.raft_election_ms.1 / 2);
    let wait = if is_from_leader { LEADER_CALLBACK_WAIT } else { for_others };
    let (result_tx, result_rx) = oneshot::channel();
    context.spawn(dial(context.clone(), claim.clone(), result_tx));
    let answer = E::Rt::timeout(wait, result_rx).await.ok().and_then(Result::ok);
    // The member may also have answered for another request in the meantime.
    if context.senders.lock().is_verified(&claim) {
        return Ok(());
    }
    let doubt = match answer {
        Some(false) => Doubt::Copy,
        Some(true) | None => context.senders.lock().doubt_without_answer(&claim),
    };
    if is_from_leader && doubt != Doubt::Copy {
        return Ok(());
    }
    refuse(context, &claim, doubt);
    Err(doubt)
}

fn refuse<E: NodeEnv>(context: &NodeContext<E>, claim: &Claim, doubt: Doubt) {
    if let Some(news) = context.senders.lock().refuse(claim, doubt, context.env.clock().now()) {
        tracing::warn!(member = %context.config.node, "{news}");
    }
}

async fn dial<E: NodeEnv>(
    context: Arc<NodeContext<E>>,
    claim: Claim,
    result_tx: oneshot::Sender<bool>,
) {
    let question = Request::HasSent(claim.stamp);
    let answer = context.env.network().call(&claim.member, question, DIAL_TIMEOUT).await;
    let Ok(Response::HasSent(has_sent)) = answer else { return };
    if has_sent {
        context.senders.lock().confirm(&claim);
    }
    if result_tx.send(has_sent).is_err() && !has_sent {
        // Too late for this request. The next one of the same process is refused.
        refuse(&context, &claim, Doubt::Copy);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use pg_replica_protocol::ids::StoreId;

    use super::*;

    const N1: NodeId = NodeId(1);

    #[derive(Clone, Default)]
    struct Counting(Arc<AtomicU64>);

    impl Entropy for Counting {
        fn next_u64(&self) -> u64 {
            self.0.fetch_add(1, Ordering::Relaxed)
        }
    }

    fn claim(process: u64, source: &str) -> Claim {
        let member = Peer { node: N1, address: "10.0.0.1:7400".into(), store_id: StoreId(1) };
        Claim { member, source: source.into(), stamp: Stamp { process, request: 0, version: 7 } }
    }

    fn at(seconds: u64) -> Moment {
        Moment::from_origin(Duration::from_secs(seconds))
    }

    #[test]
    fn a_clone_with_the_memory_of_the_process_is_not_taken_for_it() {
        let entropy = Counting::default();
        let real = OwnProcess::new(N1, entropy.clone());
        let twin = OwnProcess { number: real.number, ..OwnProcess::new(N1, entropy) };
        assert!(!real.has_sent(twin.stamp(0)));
        assert_eq!(real.standing(), Standing::Unproven(None));
        assert!(real.has_sent(real.stamp(0)));
        assert_eq!(real.standing(), Standing::Member);

        let mut senders = Senders::default();
        senders.confirm(&claim(5, "10.0.0.1"));
        assert!(senders.is_verified(&claim(5, "10.0.0.1")));
        assert!(!senders.is_verified(&claim(5, "10.0.0.9")));
        assert_eq!(senders.doubt_without_answer(&claim(5, "10.0.0.9")), Doubt::Copy);
    }

    #[test]
    fn a_process_hears_that_it_cannot_be_reached_only_if_that_lasts() {
        let mut senders = Senders::default();
        let booted = claim(6, "10.0.0.1");
        for _ in 0..100 {
            senders.refuse(&booted, Doubt::NoAnswerYet, at(1));
        }
        assert_eq!(senders.doubt_without_answer(&booted), Doubt::NoAnswerYet);
        senders.refuse(&booted, Doubt::NoAnswerYet, at(3));
        assert_eq!(senders.doubt_without_answer(&booted), Doubt::NoAnswer);
    }

    #[test]
    fn a_process_is_confirmed_again_after_its_member_was_moved() {
        let mut senders = Senders::default();
        let mut claim = claim(5, "10.0.0.1");
        senders.confirm(&claim);
        claim.member.address = "10.0.0.9:7400".into();
        assert!(!senders.is_verified(&claim));
    }

    #[test]
    fn only_a_process_that_keeps_being_refused_is_reported() {
        let mut senders = Senders::default();
        let clone = claim(6, "10.0.0.9");
        assert_eq!(senders.refuse(&clone, Doubt::Copy, at(1)), None);
        assert_eq!(senders.notices(at(5)), []);
        let news = senders.refuse(&clone, Doubt::Copy, at(5));
        assert!(news.is_some_and(|it| it.starts_with("a clone of n1 was seen at 10.0.0.9")));
        assert_eq!(senders.refuse(&clone, Doubt::Copy, at(6)), None, "logged once");
        assert_eq!(senders.notices(at(65)).len(), 1);
        assert_eq!(senders.notices(at(66)), []);
        assert_eq!(senders.version_of(N1), 0, "a clone says nothing about the member");
    }

    #[test]
    fn a_member_that_cannot_dial_does_not_stop_a_confirmed_process() {
        let process = OwnProcess::new(N1, Counting::default());
        process.note_reached();
        process.note_doubt(NodeId(2), Doubt::NoAnswer, "10.0.0.1:7400");
        assert_eq!(process.standing(), Standing::Member);
        process.note_doubt(NodeId(2), Doubt::Copy, "10.0.0.1:7400");
        assert!(matches!(process.standing(), Standing::Copy(_)));
    }
}
