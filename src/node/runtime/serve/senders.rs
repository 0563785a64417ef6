//! Verifies that the sender of a request really is the member it claims to be.
//!
//! A clone of a host has the member's certificate, Raft store and ID; only its address differs.
//! Each request therefore carries a random [`Stamp`], which the receiver verifies by calling back
//! the member's recorded address. For example, suppose a clone of n2 requests a vote from n1. To
//! verify the request, n1 connects to n2's recorded address and asks whether n2 sent that stamp.
//! The real n2 says no, and n1 rejects the request.
//!
//! A successful check is cached per process and source IP address. The address must be part of the
//! key because a clone made from a memory snapshot also has the same process number.
//!
//! [`OwnProcess`] implements the sending side, and [`Senders`] the receiving side. Responses need
//! no verification, because they come from the address that was dialed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use openraft_rt::AsyncRuntime;
use parking_lot::Mutex;
use pg_replica_protocol::control::Command;
use pg_replica_protocol::diagnostic::Diagnostic;
use pg_replica_protocol::ha::IdentityStatus;
use pg_replica_protocol::ids::{Moment, NodeId};
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, oneshot};

use crate::env::{Clock, Entropy, Network, NetworkError, Peer};
use crate::runtime::NodeEnv;
use crate::runtime::context::NodeContext;
use crate::runtime::polling::moved_members::NewAddresses;
use crate::runtime::wire::{Request, Response};

/// The number of recent stamps that a process remembers. This must exceed the number of requests a
/// Raft leader can send while a receiver is calling back to verify a stamp.
const REMEMBERED_REQUESTS: usize = 1_024;
/// Timeout for the callback, which may have to open a new connection.
const DIAL_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum time to hold a Raft leader's entries while a callback verifies the sender.
const LEADER_CALLBACK_WAIT: Duration = Duration::from_millis(50);
/// The operator is warned about a sender only if the rejections persist for this long.
/// Isolated rejections are normal, for example after packet loss or when a request from the
/// member's previous process arrives late.
const REPORT_AFTER: Duration = Duration::from_secs(2);
/// How long `status` keeps showing a rejected process after its last request.
const REPORT_FOR: Duration = Duration::from_mins(1);
/// Maximum number of rejected processes to track. Beyond this limit, processes are still rejected
/// but are not reported.
const SUSPECTS_MAX: usize = 16;

/// Identifies a request and the process that sent it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamp {
    /// A random number generated when the node starts.
    process: u64,
    /// A random number for each request.
    request: u64,
    /// The sender's control state version, which never decreases unless its disk is rolled back.
    version: u64,
}

/// The reason why a sender could not be verified.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum VerificationFailure {
    /// The callback has not succeeded yet. This is normal just after a reboot, because the old
    /// connection has to time out first.
    CallbackPending,
    /// Callbacks to the member's address are failing persistently.
    CallbackFailing,
    /// The sender is a clone, because a different process is known to be the member.
    Cloned,
}

/// Stamps this process's outgoing requests, and tracks whether other members accept them.
pub(crate) struct OwnProcess {
    node: NodeId,
    number: u64,
    draw: Box<dyn Fn() -> u64 + Send + Sync>,
    sent: Mutex<VecDeque<u64>>,
    identity: Mutex<IdentityStatus>,
    /// Notified when `identity` changes.
    pub(crate) changed: Notify,
    /// The members that have responded with an unexpected store ID, as happens after a forced
    /// quorum.
    other_stores: Mutex<BTreeSet<NodeId>>,
    pub(crate) met_other_store: Notify,
    /// Address overrides for members that have moved.
    pub(crate) new_addresses: NewAddresses,
}

impl OwnProcess {
    pub(crate) fn new(node: NodeId, entropy: impl Entropy) -> Self {
        Self {
            node,
            number: entropy.next_u64(),
            draw: Box::new(move || entropy.next_u64()),
            sent: Mutex::default(),
            identity: Mutex::new(IdentityStatus::Unverified(None)),
            changed: Notify::new(),
            other_stores: Mutex::default(),
            met_other_store: Notify::new(),
            new_addresses: NewAddresses::default(),
        }
    }

    /// Sends a stamped request. `version` is this member's control state version.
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
        let Response::SenderUnverified { failure, address } = &response else {
            return Ok(response);
        };
        Ok(Response::Refused(Diagnostic::public(self.note_failure(peer.node, *failure, address))))
    }

    /// Returns the members that have responded with an unexpected store ID since the last call.
    pub(crate) fn take_other_stores(&self) -> BTreeSet<NodeId> {
        std::mem::take(&mut *self.other_stores.lock())
    }

    /// Handles a callback by checking whether this process issued `stamp`.
    pub(crate) fn has_sent(&self, stamp: Stamp) -> bool {
        let has_sent = stamp.process == self.number && self.sent.lock().contains(&stamp.request);
        if has_sent {
            self.note_reached();
        }
        has_sent
    }

    /// Returns whether the other members accept this process as the real member.
    pub(crate) fn identity(&self) -> IdentityStatus {
        self.identity.lock().clone()
    }

    fn stamp(&self, version: u64) -> Stamp {
        let request = (self.draw)();
        let mut sent = self.sent.lock();
        sent.truncate(REMEMBERED_REQUESTS - 1);
        sent.push_front(request);
        Stamp { process: self.number, request, version }
    }

    /// Records that a peer has successfully connected to this process.
    fn note_reached(&self) {
        if std::mem::replace(&mut *self.identity.lock(), IdentityStatus::Verified)
            != IdentityStatus::Verified
        {
            self.changed.notify_one();
        }
    }

    /// Records that a member has reported this member's removal, which its own log will never show.
    pub(crate) fn note_removed(&self) {
        *self.identity.lock() = IdentityStatus::Removed;
        self.changed.notify_one();
    }

    fn note_failure(&self, by: NodeId, failure: VerificationFailure, address: &str) -> String {
        let node = self.node;
        let why = match failure {
            VerificationFailure::Cloned => format!(
                "this host is a clone of {node} ({by} found the real {node} at {address}); a clone \
                 cannot hold a lease, receive WAL or vote, so stop pg_replica on this host"
            ),
            VerificationFailure::CallbackPending => {
                format!("{by} has not reached {node} at {address} yet")
            }
            VerificationFailure::CallbackFailing => format!(
                "{by} cannot reach this process at {address}, the address recorded for {node}. As \
                 a result, this process cannot hold a lease, receive WAL or vote. Check that the \
                 port is open. If {node} has moved to this host, run `pg_replica members move`. If \
                 this host is a clone, shut it down"
            ),
        };
        let mut identity = self.identity.lock();
        *identity = match (&*identity, failure) {
            (
                IdentityStatus::Verified | IdentityStatus::Unverified(_),
                VerificationFailure::Cloned,
            ) => IdentityStatus::Cloned(why.clone()),
            (IdentityStatus::Unverified(None), VerificationFailure::CallbackFailing) => {
                IdentityStatus::Unverified(Some(why.clone()))
            }
            // A failed callback from one member does not override an earlier result from another
            // member.
            _ => return why,
        };
        self.changed.notify_one();
        why
    }
}

/// The cached results of sender verification.
#[derive(Debug, Default)]
pub(crate) struct Senders {
    confirmed: BTreeMap<NodeId, Confirmed>,
    /// Rejected processes, keyed by claimed member ID and source IP address.
    suspects: BTreeMap<(NodeId, String), Suspect>,
    /// The highest control state version seen from each member.
    versions: BTreeMap<NodeId, u64>,
}

/// A process that has been verified by a callback.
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
    failure: VerificationFailure,
    first: Moment,
    last: Moment,
}

/// The identity claimed by the sender of a request, which has not been verified yet.
#[derive(Clone, Debug)]
pub(crate) struct Claim {
    /// The member that the sender claims to be, including the address for the callback.
    pub(crate) member: Peer,
    /// The IP address that the request came from.
    pub(crate) source: String,
    pub(crate) stamp: Stamp,
}

impl Senders {
    /// Returns the highest control state version seen from `node`.
    pub(crate) fn version_of(&self, node: NodeId) -> u64 {
        self.versions.get(&node).copied().unwrap_or_default()
    }

    /// Returns a warning for each process whose requests keep being rejected. Each warning is
    /// paired with the member ID that the process claims.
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

    /// Determines the rejection reason when the verification callback receives no response.
    fn failure_without_answer(&self, claim: &Claim) -> VerificationFailure {
        let is_twin =
            self.same_process(claim).is_some_and(|it| !it.sources.contains(&claim.source));
        let suspect = self.suspects.get(&(claim.member.node, claim.source.clone()));
        let suspect = suspect.filter(|it| it.process == claim.stamp.process);
        let was_denied = suspect.is_some_and(|it| it.failure == VerificationFailure::Cloned);
        if is_twin || was_denied {
            VerificationFailure::Cloned
        } else if suspect.is_some_and(Suspect::is_persistent) {
            VerificationFailure::CallbackFailing
        } else {
            VerificationFailure::CallbackPending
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

    /// Records a rejection. If the rejections have persisted for [`REPORT_AFTER`], returns a
    /// one-time warning for the log.
    fn refuse(
        &mut self,
        claim: &Claim,
        failure: VerificationFailure,
        now: Moment,
    ) -> Option<String> {
        self.suspects.retain(|_, it| now.since(it.last) < REPORT_FOR);
        let key = (claim.member.node, claim.source.clone());
        let before = self.suspects.remove(&key).filter(|it| it.process == claim.stamp.process);
        let process = claim.stamp.process;
        let address = claim.member.address.clone();
        let first = before.as_ref().map_or(now, |it| it.first);
        let suspect = Suspect { process, address, failure, first, last: now };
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
        match self.failure {
            VerificationFailure::Cloned => format!(
                "a clone of {node} was seen at {source}, while the real {node} is at {address}; \
                 the cluster is ignoring the clone, but you should shut it down"
            ),
            VerificationFailure::CallbackPending | VerificationFailure::CallbackFailing => format!(
                "a process at {source} claims to be {node}, but {node} is not responding at \
                 {address}, so the cluster is ignoring that process. Check that the port is open. \
                 If {node} has moved, run `pg_replica members move`. If the process is a clone, \
                 stop it"
            ),
        }
    }
}

/// Whether this request requires sender verification. The exempt requests are either read-only or
/// made by an operator, who may use any host.
pub(crate) fn acts_as_member(request: &Request) -> bool {
    match request {
        Request::Raft(_)
        | Request::Heartbeat { .. }
        | Request::RaftProgress
        | Request::Ping
        | Request::Stamped(..) => true,
        Request::Propose(command) => !matches!(**command, Command::Operate { .. }),
        Request::Hello
        | Request::Addresses
        | Request::Reports
        | Request::ReportNow
        | Request::MemberRequest(_)
        | Request::ForceQuorum(_)
        | Request::Survey { .. }
        | Request::LastForcedQuorum { .. }
        | Request::HasSent(_) => false,
    }
}

/// Verifies the sender's identity by calling back the member's address. The callback is skipped if
/// the sending process has already been verified.
///
/// A Raft leader's entries are accepted even if the callback gets no response, because the entries
/// may contain the leader's new address. This is safe because a clone receives no votes, and so
/// cannot have been elected.
pub(crate) async fn check<E: NodeEnv>(
    context: &Arc<NodeContext<E>>,
    claim: Claim,
    is_from_leader: bool,
) -> Result<(), VerificationFailure> {
    if context.senders.lock().is_verified(&claim) {
        context.raft.process().note_reached();
        return Ok(());
    }
    // Limit the wait, so that the sender receives a rejection instead of timing out. The callback
    // continues in the background, and its result is cached.
    let for_others = Duration::from_millis(context.config.raft_election_ms.1 / 2);
    let wait = if is_from_leader { LEADER_CALLBACK_WAIT } else { for_others };
    let (result_tx, result_rx) = oneshot::channel();
    context.spawn(dial(context.clone(), claim.clone(), result_tx));
    let answer = E::Rt::timeout(wait, result_rx).await.ok().and_then(Result::ok);
    // A callback for another request may have verified this process in the meantime.
    if context.senders.lock().is_verified(&claim) {
        return Ok(());
    }
    let failure = match answer {
        Some(false) => VerificationFailure::Cloned,
        Some(true) | None => context.senders.lock().failure_without_answer(&claim),
    };
    if is_from_leader && failure != VerificationFailure::Cloned {
        return Ok(());
    }
    refuse(context, &claim, failure);
    Err(failure)
}

fn refuse<E: NodeEnv>(context: &NodeContext<E>, claim: &Claim, failure: VerificationFailure) {
    if let Some(news) = context.senders.lock().refuse(claim, failure, context.env.clock().now()) {
        tracing::warn!(member = %context.config.node, "{news}");
    }
}

async fn dial<E: NodeEnv>(
    context: Arc<NodeContext<E>>,
    claim: Claim,
    result_tx: oneshot::Sender<bool>,
) {
    let request = Request::HasSent(claim.stamp);
    let answer = context.env.network().call(&claim.member, request, DIAL_TIMEOUT).await;
    let Ok(Response::HasSent(has_sent)) = answer else { return };
    if has_sent {
        context.senders.lock().confirm(&claim);
    }
    if result_tx.send(has_sent).is_err() && !has_sent {
        // The result came too late for this request, but the process's next request will be
        // rejected.
        refuse(&context, &claim, VerificationFailure::Cloned);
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
        assert_eq!(real.identity(), IdentityStatus::Unverified(None));
        assert!(real.has_sent(real.stamp(0)));
        assert_eq!(real.identity(), IdentityStatus::Verified);

        let mut senders = Senders::default();
        senders.confirm(&claim(5, "10.0.0.1"));
        assert!(senders.is_verified(&claim(5, "10.0.0.1")));
        assert!(!senders.is_verified(&claim(5, "10.0.0.9")));
        assert_eq!(
            senders.failure_without_answer(&claim(5, "10.0.0.9")),
            VerificationFailure::Cloned
        );
    }

    #[test]
    fn a_process_hears_that_it_cannot_be_reached_only_if_that_lasts() {
        let mut senders = Senders::default();
        let booted = claim(6, "10.0.0.1");
        for _ in 0..100 {
            senders.refuse(&booted, VerificationFailure::CallbackPending, at(1));
        }
        assert_eq!(senders.failure_without_answer(&booted), VerificationFailure::CallbackPending);
        senders.refuse(&booted, VerificationFailure::CallbackPending, at(3));
        assert_eq!(senders.failure_without_answer(&booted), VerificationFailure::CallbackFailing);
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
        assert_eq!(senders.refuse(&clone, VerificationFailure::Cloned, at(1)), None);
        assert_eq!(senders.notices(at(5)), []);
        let news = senders.refuse(&clone, VerificationFailure::Cloned, at(5));
        assert!(news.is_some_and(|it| it.starts_with("a clone of n1 was seen at 10.0.0.9")));
        assert_eq!(senders.refuse(&clone, VerificationFailure::Cloned, at(6)), None, "logged once");
        assert_eq!(senders.notices(at(65)).len(), 1);
        assert_eq!(senders.notices(at(66)), []);
        assert_eq!(senders.version_of(N1), 0, "a clone says nothing about the member");
    }

    #[test]
    fn a_member_that_cannot_dial_does_not_stop_a_confirmed_process() {
        let process = OwnProcess::new(N1, Counting::default());
        process.note_reached();
        process.note_failure(NodeId(2), VerificationFailure::CallbackFailing, "10.0.0.1:7400");
        assert_eq!(process.identity(), IdentityStatus::Verified);
        process.note_failure(NodeId(2), VerificationFailure::Cloned, "10.0.0.1:7400");
        assert!(matches!(process.identity(), IdentityStatus::Cloned(_)));
    }
}
