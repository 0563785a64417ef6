//! The rules of the protocol, each with a name. The simulator breaks one rule at a time to prove
//! that its checks would notice a bug.
//!
//! Code that implements a rule asks for it: `if rules.detach_before_election() { … }`. In
//! production every rule is the constant `true`. With the `sim` feature, a [`Mutant`] switches one
//! of them off. `docs/internals/proof.md` lists which invariant detects which mutant.

/// Declares every rule together with the mutant that breaks it.
macro_rules! rules {
    ($($(#[$doc:meta])* $rule:ident: $mutant:ident),+ $(,)?) => {
        /// A version of the product in which one rule is broken on purpose.
        #[cfg(feature = "sim")]
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Mutant {
            $(
                #[doc = concat!("Breaks [`Rules::", stringify!($rule), "`].")]
                $mutant
            ),+
        }

        #[cfg(feature = "sim")]
        impl Mutant {
            /// Every mutant.
            pub const ALL: &'static [Self] = &[$(Self::$mutant),+];
        }

        impl Rules {
            $(
                $(#[$doc])*
                #[must_use]
                #[inline(always)]
                pub const fn $rule(self) -> bool {
                    #[cfg(feature = "sim")]
                    return !matches!(self.broken_by, Some(Mutant::$mutant));
                    #[cfg(not(feature = "sim"))]
                    return true;
                }
            )+
        }
    };
}

/// The rules in force: all of them, or in a simulation all but one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rules {
    #[cfg(feature = "sim")]
    broken_by: Option<Mutant>,
    #[cfg(feature = "sim")]
    limit_divisor: Option<u16>,
}

impl Rules {
    /// All rules are in force.
    pub const ALL_KEPT: Self = Self {
        #[cfg(feature = "sim")]
        broken_by: None,
        #[cfg(feature = "sim")]
        limit_divisor: None,
    };

    /// All rules but the one that this mutant breaks.
    #[cfg(feature = "sim")]
    #[must_use]
    pub const fn broken_by(mutant: Mutant) -> Self {
        Self { broken_by: Some(mutant), limit_divisor: None }
    }

    /// Whether no mutant breaks a rule.
    #[cfg(feature = "sim")]
    #[must_use]
    pub const fn are_all_kept(self) -> bool {
        self.broken_by.is_none()
    }

    /// Always true, because mutants exist only in the simulator.
    #[cfg(not(feature = "sim"))]
    #[must_use]
    pub const fn are_all_kept(self) -> bool {
        true
    }

    /// The same rules with limits so many times smaller, so that a short run reaches them.
    #[cfg(feature = "sim")]
    #[must_use]
    pub const fn with_limits_divided_by(self, limit_divisor: Option<u16>) -> Self {
        Self { limit_divisor, ..self }
    }

    /// How many requests, timelines or entries of the history the control state keeps.
    #[must_use]
    pub fn limit(self, usual: usize) -> usize {
        #[cfg(feature = "sim")]
        if let Some(divisor) = self.limit_divisor {
            return (usual / usize::from(divisor.max(1))).max(2);
        }
        usual
    }
}

rules! {
    /// L4: the next primary is elected only after the former primary's lease has expired, unless
    /// other evidence shows that the former primary cannot acknowledge commits.
    wait_for_lease_end: SkipLeaseWait,
    /// L1: a lease is counted from the moment its renewal was requested, not from the reply.
    count_lease_from_request: CountLeaseFromReply,
    /// L2: a Raft quorum confirms the leader before it renews a lease.
    confirm_leadership_before_renewal: RenewWithoutReadIndex,
    /// L4: a voter that has promised a lease accepts no election that relies on the end of this
    /// lease until it is over.
    keep_lease_promise: BreakLeasePromise,
    /// I4: a voter that promises a lease saves the primary's WAL position on disk.
    save_primary_position: ForgetPrimaryPosition,
    /// I4: an election in async mode waits for the reports of a majority of the voters.
    hear_voters_before_election: ElectWithoutVoters,
    /// A standby disconnects from the former primary before it reports its WAL position.
    detach_before_election: ElectWithoutDetaching,
    /// Candidates are compared by the WAL that they have flushed, not by what they have replayed.
    rank_by_flush_lsn: RankByReplayed,
    /// The candidate with the most WAL is elected.
    elect_most_advanced: PickAnyStandby,
    /// While the synchronous standbys change, an election satisfies the old and the new set.
    keep_old_sync_set_until_settled: SyncWithoutJointStep,
    /// L5: an election needs reports from so many synchronous standbys that at least one of them
    /// has every acknowledged commit.
    require_enough_reports: ElectWithOneReportTooFew,
    /// A standby's WAL is known to include all commits of an epoch only if it continues in a later
    /// epoch.
    require_later_epoch_as_proof: CoverBySameEpoch,
    /// The guard kills PostgreSQL at the deadline.
    guard_kills_at_deadline: GuardNeverFires,
    /// The node stops a primary whose lease is about to expire.
    node_fences: NodeNeverFences,
    /// A Raft vote is synced to disk before it is sent.
    persist_vote: ForgetVote,
    /// Raft log entries are synced before they are acknowledged.
    sync_raft_log_before_reply: AckLogBeforeSync,
    /// A member runs a primary only while it has a lease.
    require_lease_to_write: PromoteWithoutLease,
    /// The elected primary cannot be removed from the cluster.
    refuse_to_remove_primary: RemovePrimary,
    /// After a primary was given up, its member cannot be removed until another one is elected.
    refuse_to_remove_last_primary: RemoveBeforeSuccessor,
    /// The number of a timeline follows from its epoch, so no number is used twice.
    number_timelines_by_epoch: ReuseTimelineNumber,
    /// A former primary with WAL of its own is rewound before it follows the new one.
    rewind_diverged_standby: RejoinWithoutRewind,
    /// A replaced data directory is retained, not deleted (I7).
    keep_replaced_directory: WipeDivergedDirectory,
    /// The operator is told of WAL that only this member has, before it is retained (I7).
    announce_diverged_wal: ReplaceWithoutNotice,
    /// A data directory is replaced only after a quorum confirmed that the control state is
    /// current.
    replace_only_on_current_state: ReplaceOnOutdatedState,
    /// A standby connects under a name that contains the current epoch.
    attach_under_current_epoch: AttachUnderOldEpoch,
    /// PostgreSQL starts without the upstream that an earlier configuration named.
    clear_upstream_at_start: StartWithOldUpstream,
    /// The synchronous standbys are in force before a standby is promoted.
    set_sync_before_promote: SyncAfterPromote,
    /// After a recovery or promotion, clients can connect only once enough standbys have confirmed
    /// the recovered WAL.
    confirm_recovered_wal_first: AdmitBeforeWalConfirmed,
    /// A change of the synchronous standbys is settled only after the new ones have all earlier
    /// WAL.
    settle_only_confirmed_wal: SettleBeforeWalConfirmed,
    /// A report that arrives after a newer one is ignored.
    ignore_outdated_reports: SettleByLateReport,
    /// Commits keep waiting for standbys even if too few of them are left.
    never_degrade_to_async: DegradeWhenStandbysMissing,
    /// L2: a lease is renewed only for the primary of the current epoch.
    renew_only_current_primary: RenewAfterEpochEnd,
    /// The applied control state is synced to disk before it is used.
    persist_applied_state: ForgetAppliedState,
    /// A member whose disk was replaced may not vote as the member that it was before.
    refuse_wiped_member: AcceptWipedVoter,
    /// A request counts as a member's only after that member, dialled at its address, has said that
    /// it sent it.
    confirm_sender: TrustAnySender,
    /// PostgreSQL gets no upstream before another member has reached this process at the member's
    /// address.
    stream_only_as_member: StreamAsCopy,
    /// After a start, a member asks the other voters how far they are before it takes part in Raft.
    recall_before_voting: VoteWithoutRecall,
    /// After a start, a member is promoted only once it knows as much of the epoch as the others.
    promote_only_after_recall: PromoteWithoutRecall,
    /// The Raft leader sends entries again that a member has acknowledged and lost.
    resend_lost_entries: NeverResendEntries,
    /// Every election begins a new epoch.
    new_epoch_per_election: ReuseEpoch,
    /// I4: a failover that loses more than `max_lag_bytes` needs an operator's consent.
    enforce_max_lag: IgnoreMaxLag,
    /// Lag is measured up to the point where the two timeline histories part.
    measure_lag_on_common_history: LagAcrossTimelines,
    /// A primary is given up only if the leader does not hear its node and no standby hears its
    /// PostgreSQL either.
    require_second_failure_signal: OneSignalIsEnough,
    /// If every standby is unfit, the last primary has `unresponsive_ms` to come back.
    await_primary_before_unfit_standby: FailOverToUnfitAtOnce,
    /// I10: a request that arrives twice is carried out once.
    carry_out_requests_once: RepeatRequests,
    /// I10: every request gets an answer.
    answer_every_request: DropRequests,
    /// The control state keeps the latest entries of the history after they were written to the
    /// event log: a failover in async mode can lose them there.
    keep_written_history: DropWrittenHistory,
    /// I9: the node's own commits wait for no standby. A session that waits keeps the slot of a
    /// walsender, which that standby needs.
    own_commits_wait_for_no_standby: OwnCommitsWait,
    /// The commit fence checks the lease before a commit is acknowledged.
    commit_fence_checks_lease: CommitFenceNeverChecks,
    /// `initdb` runs only if the cluster has never had a database.
    initdb_only_once: InitialiseOverRecord,
    /// The first primary is elected only after every data member was seen to be empty.
    bootstrap_only_without_data: BootstrapOverData,
    /// The Raft leader moves away from the primary's host.
    move_raft_leader_off_primary: LeadershipStaysOnPrimary,
    /// A successful stop of PostgreSQL is remembered, even if PostgreSQL cannot be observed
    /// afterwards.
    remember_stopped_postgres: ForgetStoppedPostgres,
    /// Every PostgreSQL gets the cluster's parameters.
    apply_cluster_parameters: ForgetParameters,
    /// An election follows when a primary is given up.
    elect_successor: NeverElect,
    /// A standby reports its WAL position after it has disconnected, not before.
    report_after_detaching: ReportBeforeDetached,
    /// A primary writes a checkpoint before a planned shutdown, while clients still write.
    checkpoint_before_shutdown: ShutDownWithoutCheckpoint,
    /// An election after a switchover in async mode waits for the old primary's WAL position, even
    /// if its shutdown was cut short.
    await_primary_of_switchover: ElectWithoutOldPrimary,
    /// A member whose configuration still names an upstream does not claim to be detached.
    clear_upstream_before_report: ReportWithUpstreamConfigured,
    /// A change of `synchronous_standby_names` counts once commits really wait for the standbys.
    verify_sync_is_effective: TrustSyncSetting,
    /// The health check for load balancers reports a primary only while it has a lease.
    health_check_requires_lease: HealthCheckIgnoresLease,
    /// A standby counts as a primary from the moment it is asked to promote.
    pending_promotion_counts_as_primary: IgnorePendingPromotion,
    /// Before a standby is promoted, it discards the history of timelines that it has no WAL of.
    promote_from_own_timeline: PromoteOnStaleHistory,
    /// Before a standby follows the next primary, it discards the history of a timeline that lost
    /// an election.
    discard_lost_timeline: WaitOnLostTimeline,
    /// A WAL file of a new timeline that was received only in part is removed. PostgreSQL would
    /// read it instead of the complete file of the previous timeline.
    remove_half_copied_wal: ReadHalfCopiedWal,
    /// A primary that runs and cannot serve clients is replaced.
    replace_primary_that_cannot_serve: KeepPrimaryThatCannotServe,
    /// A primary that is out of disk space switches over to a standby that has room.
    switch_over_from_full_disk: StayOnFullDisk,
    /// R10: a lease and an open port are not enough for the verdict that clients can write.
    judge_writes_by_evidence: JudgeWritesByLease,
    /// R10: a stream from a former primary that is now a standby is not a sign of a primary.
    ignore_stream_from_standby: TrustStreamFromStandby,
    /// A standby whose WAL receiver waits for the replay removes what holds the replay up.
    release_replay_for_receiver: WaitForHeldReplay,
    /// A standby that is starting and waits for WAL of a former primary is restarted.
    restart_standby_of_former_primary: WaitForFormerPrimary,
    /// A standby that cannot be observed is stopped, so that its files show what is wrong.
    stop_unobservable_standby: WaitForObservation,
    /// L6: a primary that has crashed does not resume its epoch. It stands for election.
    elect_after_crash: ResumeAfterCrash,
    /// L6: an elected member is promoted only if it still has the WAL that it reported.
    promote_only_reported_wal: PromoteWithLessWal,
    /// L6: a report counts in an election only if the member has the WAL that it was known to have.
    discount_member_that_went_back: CountMemberThatWentBack,
    /// L6: an election waits for all members, instead of relying on one that has restarted.
    election_wait_after_restart: ElectWithoutGathering,
    /// I3: commits wait for at most one standby fewer per witness.
    spare_one_standby_per_witness: LowerKWithoutWitness,
    /// Commits wait for fewer standbys while only a witness keeps the majority.
    wait_for_fewer_after_site_loss: KeepKAfterSiteLoss,
    /// I2: a recovery skips the epochs that only the lost members may have begun.
    skip_epochs_of_lost_members: ForceQuorumWithoutEpochJump,
    /// I1: a member that was declared lost stops when it reaches a remaining member.
    stop_when_declared_lost: IgnoreRecovery,
    /// The first election after a recovery waits for all remaining members.
    await_all_after_forced_quorum: ElectBeforeAllRecovered,
    /// That election chooses the most WAL, even if its member has failed lately.
    rank_all_after_forced_quorum: PassOverAfterRecovery,
    /// I1: after a restart of most voters, an election waits for members that may have recovered.
    await_far_zone_after_restart: ElectWithoutFarZone,
    /// L6: that wait lasts for as long as the crash recovery of a missing member advances.
    await_recovery: ElectDuringRecovery,
    /// A promotion that makes progress has no time limit.
    await_advancing_promotion: GiveUpAdvancingPromotion,
    /// Each promotion that was given up doubles the limit of the next one.
    double_promotion_limit: KeepPromotionLimit,
    /// A change of the voters does not count on a member that is silent.
    keep_majority_when_voters_change: CountOnSilentVoter,
    /// A synchronous standby is removed only after commits have stopped depending on it.
    leave_sync_sets_before_removal: RemoveSyncStandbyAtOnce,
    /// After an election, standbys with the tag `no_sync` confirm commits until others can.
    confirm_by_tagged_standbys_at_first: WaitForUntaggedStandby,
    /// I3: a standby re-links for an upgrade only if it has replayed the shutdown checkpoint.
    relink_only_with_checkpoint: RelinkWithoutCheckpoint,
    /// I9: the new version is chosen only when standbys have it, too.
    upgrade_standbys_first: CommitUpgradeAlone,
    /// I2: after an upgrade, a data directory of the old version has no WAL that counts.
    discount_former_version: ElectOldVersion,
    /// I7: a member that uses the new version has deleted the old directory with the same files.
    use_one_linked_directory: ReviveLinkedDirectory,
    /// I8: the Raft log gets nothing of the next level until the update is finished.
    use_level_only_after_finish: UseLevelBeforeFinish,
    /// I8: a member accepts no Raft log of a level that its program does not read.
    refuse_later_level: AcceptLaterLevel,
    /// A member that has refused entries of a later level refuses that leader's heartbeats, too.
    leave_leader_of_later_level: FollowLeaderOfLaterLevel,
    /// I12: a router asks what a request has committed before it sends the request again.
    ask_what_was_committed: RepeatWithoutAsking,
    /// I12: it asks only after a restart or a failover, when the old session has ended.
    move_only_to_another_start: MoveWithinOneStart,
    /// I12: the rest of a lost transaction fails, also its `COMMIT`.
    fail_lost_transaction: ContinueLostTransaction,
    /// I12: no session survives a failover that may have lost its commits.
    close_sessions_after_loss: MoveAfterLoss,
}
