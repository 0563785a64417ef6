//! Protects against a Raft store that has been rolled back, for example by restoring its host from
//! a snapshot (I8).
//!
//! Suppose n1 and n2 commit entry 10 while n3 is lagging at entry 9, and n2 is then restored from a
//! snapshot taken at entry 8. Nothing on n2's disk reveals the rollback. Under plain Raft, n2 could
//! now vote for n3, and the committed entry would be overwritten.
//!
//! To prevent this, a node fetches the other voters' [`RaftProgress`] at startup, the *rollback
//! check*. If this member was part of a majority for some vote or entry, at least one other voter
//! also has a record of it. The node therefore abstains from voting in the highest term that the
//! other voters report. It also rejects any candidate that is missing entries held by those voters.
//! In the example, n2 learns of entry 10 from n1 and rejects n3. The polling is done by
//! `polling::identity`.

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

/// Maximum time to hold an incoming Raft message while this member polls the other voters. They
/// usually respond well within this limit.
const HOLD_LIMIT: Duration = Duration::from_millis(100);
/// A placeholder ID that is never assigned to a member. Voting for this ID prevents this member
/// from casting a real vote in that term.
const NO_MEMBER: u64 = 0;

/// A member's Raft progress, or the maximum over several members.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftProgress {
    term: u64,
    /// The last entry of the Raft log.
    last: Option<EntryId>,
    /// The last entry that is known to be committed.
    committed: Option<EntryId>,
    /// A tuple of the current epoch, whether that epoch has ended, and whether its primary was
    /// promoted.
    epoch: (Epoch, bool, bool),
}

impl RaftProgress {
    /// Whether this log has every entry that `other` knows to be committed.
    #[must_use]
    pub fn includes(self, other: Self) -> bool {
        self.last >= other.committed
    }

    /// Returns the field-by-field maximum.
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

/// A member's progress in recovering from a possible rollback.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RollbackCheckStage {
    /// This member is waiting for the other voters to respond.
    Polling,
    /// Another voter has newer epoch information. If this member acted now, it might resume
    /// following a primary after having detached from it (L5), or be promoted twice in one epoch
    /// (I2).
    MissingEpoch,
    /// The epoch is up to date, but the log is missing entries that this member may have
    /// acknowledged.
    MissingEntries,
    /// This member has caught up and can participate fully.
    Complete,
}

/// How far this member must catch up before it can participate fully in Raft.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct RollbackCheck {
    /// Whether this member is still polling the other voters, and is therefore not participating in
    /// Raft.
    is_polling: bool,
    /// Whether a Raft message arrived during polling.
    was_called: bool,
    others: RaftProgress,
    /// Until this deadline, this member must also catch up on the other voters' uncommitted
    /// entries. The requirement is temporary because those entries may exist only on a member that
    /// is permanently lost.
    grace_until: Moment,
    /// When a rollback of the store was last detected, if ever.
    rolled_back_at: Option<Moment>,
}

impl RollbackCheck {
    fn stage(&self, own: RaftProgress, now: Moment) -> RollbackCheckStage {
        if self.is_polling {
            RollbackCheckStage::Polling
        } else if own.epoch < self.others.epoch {
            RollbackCheckStage::MissingEpoch
        } else if !self.is_enough(own.last, now) {
            RollbackCheckStage::MissingEntries
        } else {
            RollbackCheckStage::Complete
        }
    }

    /// Whether a log ending at `last` contains everything that this member may have acknowledged.
    fn is_enough(&self, last: Option<EntryId>, now: Moment) -> bool {
        let needed = if now < self.grace_until { self.others.last } else { self.others.committed };
        !self.is_polling && last >= needed
    }
}

impl<E: NodeEnv> RaftHandle<E> {
    /// Returns this member's progress, which other voters request when they start.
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

    /// Suspends this member's participation in Raft until [`Self::end_polling`] is called.
    pub fn begin_polling(&self) {
        self.change_rollback_check(|rollback_check| rollback_check.is_polling = true);
    }

    /// Resumes participation in Raft. `others` is the progress that this member must catch up to.
    /// Once `grace_period` has elapsed, only committed entries are required.
    pub async fn end_polling(&self, others: RaftProgress, grace_period: Duration) {
        let own = self.progress();
        if others.term > own.term {
            // This member may have voted in that term before a rollback. Casting a dummy vote
            // prevents this member from voting twice, and also makes it reject leaders from earlier
            // terms.
            let vote = Vote::new(others.term, NO_MEMBER);
            // Present the vote as a leadership transfer, because openraft otherwise refuses to
            // abandon a recently active leader.
            let (leadership_transfer_from, _) = self.0.store.vote_and_last_entry();
            let last_log_id = convert(own.last);
            let request = VoteRequest { vote, last_log_id, leadership_transfer_from };
            // The error can be ignored. It means that Raft itself has failed, and `changed` will
            // report that.
            let _ = self.0.raft.vote(request).await;
        }
        let grace_until = self.0.clock.now() + grace_period;
        self.change_rollback_check(|rollback_check| {
            *rollback_check =
                RollbackCheck { is_polling: false, others, grace_until, ..*rollback_check };
        });
    }

    /// Whether this member has every entry that it may have acknowledged. While any such entry is
    /// missing, the member does not stand for election or promise leases.
    #[must_use]
    pub fn has_recovered_log(&self) -> bool {
        self.rollback_check().is_enough(self.progress().last, self.0.clock.now())
    }

    pub(crate) fn rollback_check_stage(&self) -> RollbackCheckStage {
        self.rollback_check().stage(self.progress(), self.0.clock.now())
    }

    /// Enables or disables this member's candidacy, depending on whether its log has caught up.
    pub fn review_candidacy(&self) {
        self.0.raft.runtime_config().elect(self.has_recovered_log());
    }

    /// Records a rollback of the local store. Called when a message from another member reveals the
    /// rollback.
    pub fn note_rollback(&self) {
        let now = self.0.clock.now();
        let is_news = self.rolled_back_at().is_none_or(|at| now.since(at) > self.election_wait());
        if is_news {
            tracing::warn!(
                member = %self.0.config.node,
                "this member's Raft store is older than it was before the restart (was the host \
                 restored from a snapshot?). The member will not stand for election or promise a \
                 lease until the Raft leader has sent the missing entries. No action is needed"
            );
        }
        self.change_rollback_check(|rollback_check| rollback_check.rolled_back_at = Some(now));
    }

    /// Returns the time at which a rollback of this member's store was last detected.
    #[must_use]
    pub fn rolled_back_at(&self) -> Option<Moment> {
        self.rollback_check().rolled_back_at
    }

    /// Whether a Raft message arrived while this member was polling the other voters.
    #[must_use]
    pub fn was_called(&self) -> bool {
        self.rollback_check().was_called
    }

    /// Returns a future that completes when the state of the check next changes.
    pub fn rollback_check_changed(&self) -> impl Future<Output = ()> + Send + use<E> {
        let mut rollback_check = self.0.rollback_check.subscribe();
        // An error means that Raft has stopped, so the node is exiting.
        async move {
            let _ = rollback_check.changed().await;
        }
    }

    /// How long to wait for unresponsive members before proceeding without them.
    #[must_use]
    pub fn election_wait(&self) -> Duration {
        Duration::from_millis(self.control().settings.timing.election_wait_ms)
    }

    /// Records that this member has lost an entry after acknowledging it to the Raft leader.
    pub(super) fn note_forgotten(&self, last: Option<EntryId>, committed: Option<EntryId>) {
        if self.0.config.rules.check_rollback_before_voting() {
            let known =
                RaftProgress { last: last.max(committed), committed, ..RaftProgress::default() };
            let grace_until = self.0.clock.now() + self.election_wait();
            self.change_rollback_check(|rollback_check| {
                *rollback_check = RollbackCheck {
                    others: rollback_check.others.furthest(known),
                    grace_until,
                    ..*rollback_check
                };
            });
        }
        self.note_rollback();
    }

    /// Checks whether this member may process a Raft message, given its rollback check.
    pub(super) async fn admit(&self, call: &RaftCall) -> Result<(), &'static str> {
        if self.rollback_check().is_polling {
            self.change_rollback_check(|rollback_check| rollback_check.was_called = true);
            let mut rollback_check = self.0.rollback_check.subscribe();
            let asked = async {
                while rollback_check.borrow_and_update().is_polling
                    && rollback_check.changed().await.is_ok()
                {}
            };
            let asked = E::Rt::timeout(HOLD_LIMIT, asked).await;
            asked.map_err(
                |_| "this member has just started and is waiting for the other voters to respond",
            )?;
        }
        let (RaftCall::Vote { last, .. } | RaftCall::PreVote { last }) = call else {
            return Ok(());
        };
        let is_enough = self.rollback_check().is_enough(*last, self.0.clock.now());
        // If this member's log is complete, openraft's own check is sufficient and gives the
        // candidate a more informative response.
        (is_enough || self.has_recovered_log())
            .then_some(())
            .ok_or("the candidate is missing entries that another voter has")
    }

    fn rollback_check(&self) -> RollbackCheck {
        *self.0.rollback_check.borrow_watched()
    }

    fn change_rollback_check(&self, change: impl FnOnce(&mut RollbackCheck)) {
        self.0.rollback_check.send_if_modified(|rollback_check| {
            change(rollback_check);
            true
        });
        self.review_candidacy();
    }
}
