//! I8: a Raft store may be older than it was, because its host was restored from a snapshot. The
//! member has then forgotten votes and entries that the others rely on, and cannot tell by itself.
//!
//! So after a start it first asks the other voters how far they are ([`RaftProgress`]). Whatever it
//! has voted for or acknowledged, another voter has, too. It gives no vote in their newest term,
//! and helps to elect no leader that lacks their entries. `questions::standing` does the asking.

use std::time::Duration;

use openraft::raft::VoteRequest;
use openraft_rt::{AsyncRuntime, WatchReceiver, WatchSender};
use pg_replica_protocol::ids::{Epoch, Moment};
use serde::{Deserialize, Serialize};

use crate::env::Clock;
use crate::runtime::NodeEnv;

use super::formats::{EntryId, RaftCall, convert};
use super::handle::RaftHandle;
use super::types::Vote;

/// How long a Raft message waits while this member asks the others. They usually answer sooner.
const HOLD_LIMIT: Duration = Duration::from_millis(100);
/// No member has this number. A vote for it uses up the term.
const NO_MEMBER: u64 = 0;

/// How far a member is, or the furthest of several.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftProgress {
    term: u64,
    /// The last entry of the Raft log.
    last: Option<EntryId>,
    /// The last entry that is known to be committed.
    committed: Option<EntryId>,
    /// The epoch of the control state, whether it has ended, and whether its primary was promoted.
    epoch: (Epoch, bool, bool),
}

impl RaftProgress {
    /// The furthest of both, in each respect.
    #[must_use]
    pub fn furthest(self, other: Self) -> Self {
        Self {
            term: self.term.max(other.term),
            last: self.last.max(other.last),
            committed: self.committed.max(other.committed),
            epoch: self.epoch.max(other.epoch),
        }
    }
}

/// How much a member knows again of what it may have forgotten.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RecallStage {
    /// It waits for the answers of the other voters.
    Asking,
    /// Another voter knows more of the epoch. This member might follow a primary from which it had
    /// detached (L5), or be promoted twice in one epoch (I2).
    LacksEpoch,
    /// It knows the epoch, but lacks entries that it may have acknowledged.
    LacksEntries,
    /// It has forgotten nothing that matters.
    Complete,
}

/// What this member knows about what it may have forgotten.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Recall {
    /// It waits for the answers of the others, and takes no part in Raft.
    is_asking: bool,
    /// A Raft message has come during that wait.
    was_called: bool,
    others: RaftProgress,
    /// Until then, entries count that may not be committed. Their only holder may be gone for good.
    grace_until: Moment,
    /// When it turned out that the store had gone back; `None` if that is not known.
    went_back_at: Option<Moment>,
}

impl Recall {
    fn stage(&self, own: RaftProgress, now: Moment) -> RecallStage {
        if self.is_asking {
            RecallStage::Asking
        } else if own.epoch < self.others.epoch {
            RecallStage::LacksEpoch
        } else if !self.is_enough(own.last, now) {
            RecallStage::LacksEntries
        } else {
            RecallStage::Complete
        }
    }

    /// Whether a log that ends here has everything that this member may have acknowledged.
    fn is_enough(&self, last: Option<EntryId>, now: Moment) -> bool {
        let needed = if now < self.grace_until { self.others.last } else { self.others.committed };
        !self.is_asking && last >= needed
    }
}

impl<E: NodeEnv> RaftHandle<E> {
    /// How far this member is.
    #[must_use]
    pub fn progress(&self) -> RaftProgress {
        let committed = self.0.raft.metrics().borrow_watched().last_applied;
        let (vote, last) = self.0.store.vote_and_last_entry();
        let control = self.control();
        let elected = &control.elected;
        RaftProgress {
            term: vote.map_or(0, |vote| vote.leader_id.term),
            last: convert(last.max(committed)),
            committed: convert(committed),
            epoch: (elected.epoch, elected.primary.is_none(), control.primary_is_promoted()),
        }
    }

    /// From now on this member takes no part in Raft, until [`Self::end_asking`].
    pub fn begin_asking(&self) {
        self.change_recall(|recall| recall.is_asking = true);
    }

    /// The other voters are this far. Their uncommitted entries count for `grace_period`.
    pub async fn end_asking(&self, others: RaftProgress, grace_period: Duration) {
        let own = self.progress();
        if others.term > own.term {
            // It may have voted in that term. And from now on it refuses every earlier leader.
            let vote = Vote::new(others.term, NO_MEMBER);
            // Only a transfer makes the library give up a leader that it has heard lately.
            let (leadership_transfer_from, _) = self.0.store.vote_and_last_entry();
            let last_log_id = convert(own.last);
            let request = VoteRequest { vote, last_log_id, leadership_transfer_from };
            // It fails only if Raft has failed, which `changed` reports.
            let _ = self.0.raft.vote(request).await;
        }
        let grace_until = self.0.clock.now() + grace_period;
        self.change_recall(|recall| {
            *recall = Recall { is_asking: false, others, grace_until, ..*recall };
        });
    }

    /// Whether this member has every entry that it may have acknowledged. Until then it does not
    /// stand for election and promises no lease.
    #[must_use]
    pub fn has_recalled_log(&self) -> bool {
        self.recall().is_enough(self.progress().last, self.0.clock.now())
    }

    pub(crate) fn recall_stage(&self) -> RecallStage {
        self.recall().stage(self.progress(), self.0.clock.now())
    }

    /// Lets this member stand for election if it may.
    pub fn review_candidacy(&self) {
        self.0.raft.runtime_config().elect(self.has_recalled_log());
    }

    /// Another member has seen this one further than it is.
    pub fn note_went_back(&self) {
        let now = self.0.clock.now();
        let is_news = self.went_back_at().is_none_or(|at| now.since(at) > self.election_wait());
        if is_news {
            tracing::warn!(
                member = %self.0.config.node,
                "the Raft store of this member is older than it was (was its host restored from a \
                 snapshot?); it gets the missing entries from the Raft leader, and does not stand \
                 for election or promise a lease until then; there is nothing to do"
            );
        }
        self.change_recall(|recall| recall.went_back_at = Some(now));
    }

    /// When it turned out that this member's store had gone back.
    #[must_use]
    pub fn went_back_at(&self) -> Option<Moment> {
        self.recall().went_back_at
    }

    /// Whether a Raft message has come while this member was asking.
    #[must_use]
    pub fn was_called(&self) -> bool {
        self.recall().was_called
    }

    /// Ends with the next change of what this member has to recall.
    pub fn recall_changed(&self) -> impl Future<Output = ()> + Send + use<E> {
        let mut recall = self.0.recall.subscribe();
        // An error means that Raft has ended, and the node with it.
        async move {
            let _ = recall.changed().await;
        }
    }

    /// How long a member waits for all others.
    #[must_use]
    pub fn election_wait(&self) -> Duration {
        Duration::from_millis(self.control().settings.timing.election_wait_ms)
    }

    /// The Raft leader has counted on an entry that this member lacks.
    pub(super) fn note_forgotten(&self, last: Option<EntryId>, committed: Option<EntryId>) {
        if self.0.config.rules.recall_before_voting() {
            let known =
                RaftProgress { last: last.max(committed), committed, ..RaftProgress::default() };
            let grace_until = self.0.clock.now() + self.election_wait();
            self.change_recall(|recall| {
                *recall = Recall { others: recall.others.furthest(known), grace_until, ..*recall };
            });
        }
        self.note_went_back();
    }

    /// Whether this member may answer a Raft message. The error says why not.
    pub(super) async fn admit(&self, call: &RaftCall) -> Result<(), &'static str> {
        if self.recall().is_asking {
            self.change_recall(|recall| recall.was_called = true);
            let mut recall = self.0.recall.subscribe();
            let asked = async {
                while recall.borrow_and_update().is_asking && recall.changed().await.is_ok() {}
            };
            let asked = E::Rt::timeout(HOLD_LIMIT, asked).await;
            asked.map_err(|_| "it has started, and waits for the answers of the other voters")?;
        }
        let (RaftCall::Vote { last, .. } | RaftCall::PreVote { last }) = call else {
            return Ok(());
        };
        let is_enough = self.recall().is_enough(*last, self.0.clock.now());
        // With a complete log, the library's own rule is enough, and its answer says more.
        (is_enough || self.has_recalled_log())
            .then_some(())
            .ok_or("the candidate lacks entries that another voter has")
    }

    fn recall(&self) -> Recall {
        *self.0.recall.borrow_watched()
    }

    fn change_recall(&self, change: impl FnOnce(&mut Recall)) {
        self.0.recall.send_if_modified(|recall| {
            change(recall);
            true
        });
        self.review_candidacy();
    }
}
