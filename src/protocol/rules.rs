//! The named rules of the protocol. The simulator breaks one rule at a time to show that its checks
//! would catch the corresponding bug.
//!
//! Each rule's implementation is guarded by a condition such as
//! `if rules.detach_before_election() { … }`. In production builds, every rule is the constant
//! `true`. With the `sim` feature, a [`Mutant`] disables one rule. `docs/internals/proof.md` lists
//! the invariant that catches each mutant.

/// Declares every rule together with the mutant that breaks it.
macro_rules! rules {
    ($($(#[$doc:meta])* $rule:ident: $mutant:ident),+ $(,)?) => {
        /// A variant of the product in which one rule is deliberately broken.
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
            /// All mutants, in declaration order.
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

/// The set of enabled rules. Only a simulation can disable a rule.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rules {
    #[cfg(feature = "sim")]
    broken_by: Option<Mutant>,
    #[cfg(feature = "sim")]
    limit_divisor: Option<u16>,
}

impl Rules {
    /// All rules enabled, as in production.
    pub const ALL_KEPT: Self = Self {
        #[cfg(feature = "sim")]
        broken_by: None,
        #[cfg(feature = "sim")]
        limit_divisor: None,
    };

    /// Enables every rule except the one that `mutant` breaks.
    #[cfg(feature = "sim")]
    #[must_use]
    pub const fn broken_by(mutant: Mutant) -> Self {
        Self { broken_by: Some(mutant), limit_divisor: None }
    }

    /// Whether all rules are enabled.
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

    /// Scales down the retention limits, so that a short simulation can reach them.
    #[cfg(feature = "sim")]
    #[must_use]
    pub const fn with_limits_divided_by(self, limit_divisor: Option<u16>) -> Self {
        Self { limit_divisor, ..self }
    }

    /// Returns the effective retention limit for requests, timelines or history entries. Outside
    /// the simulator, this is always `usual`.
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
    /// L4: the next primary is elected only after the former primary's lease has expired. The wait
    /// is skipped if other evidence shows that the former primary cannot acknowledge commits.
    wait_for_lease_end: SkipLeaseWait,
    /// L1: a lease is measured from when the renewal was requested, not from when the reply
    /// arrived.
    count_lease_from_request: CountLeaseFromReply,
    /// L2: the Raft leader confirms its leadership with a quorum before renewing a lease.
    confirm_leadership_before_renewal: RenewWithoutReadIndex,
    /// L4: a voter honors any lease that it has promised. Until that lease expires, the voter does
    /// not accept an election that relies on lease expiry.
    keep_lease_promise: BreakLeasePromise,
    /// I4: when a voter promises a lease, it also saves the primary's WAL position to disk.
    save_primary_position: ForgetPrimaryPosition,
    /// I4: in async mode, an election waits for reports from a majority of the voters.
    hear_voters_before_election: ElectWithoutVoters,
    /// A standby disconnects from the former primary before it reports its WAL position.
    detach_before_election: ElectWithoutDetaching,
    /// Candidates are ranked by flush position, not by replay position.
    rank_by_flush_lsn: RankByReplayed,
    /// The candidate with the most WAL is elected.
    elect_most_advanced: PickAnyStandby,
    /// During a change of synchronous standbys, an election must satisfy both the old and the new
    /// set.
    keep_old_sync_set_until_settled: SyncWithoutJointStep,
    /// L5: an election needs reports from enough synchronous standbys to guarantee that one of them
    /// has every acknowledged commit.
    require_enough_reports: ElectWithOneReportTooFew,
    /// A standby with WAL from a given epoch is known to have all commits from earlier epochs. It
    /// may still be missing commits from that epoch itself.
    require_later_epoch_as_proof: CoverBySameEpoch,
    /// The guard kills PostgreSQL at the deadline, if the node has not.
    guard_kills_at_deadline: GuardNeverFires,
    /// The node kills a primary whose epoch has ended, or that has had no lease for too long.
    node_kills_former_primary: NodeNeverKills,
    /// I15: a primary whose lease has expired is killed only after `unresponsive_ms`.
    wait_for_lease_renewal: KillAtLeaseEnd,
    /// I15: a silent primary is replaced only after `failover_timeout_ms`.
    wait_for_silent_primary: SuspectAtOnce,
    /// I15: a single copy is recorded only after the standby has been silent for as long.
    wait_for_silent_standby: DropSilentStandbyAtOnce,
    /// I15: a server that does not respond is killed only after `failover_timeout_ms`.
    wait_for_paused_server: KillPausedServerAtOnce,
    /// I15: the primary's silence counts only while a majority is reporting.
    discount_time_without_majority: CountTimeWithoutMajority,
    /// I15: that includes any gap in the reports that could make the primary look silent.
    discount_short_gaps: CountShortPause,
    /// I15: a guard that hangs is still told when its deadline no longer applies.
    keep_room_for_disarm: DropDisarm,
    /// I15: a WAL receiver stays connected however long one message takes.
    wait_for_slow_wal_message: TimeOutSlowMessage,
    /// I15: heartbeats do not pile up on a slow link.
    limit_heartbeats_in_flight: PileUpHeartbeats,
    /// I15: a router keeps a connection for as long as TCP may need to recover from a disturbance.
    wait_for_retransmission: CloseSessionDuringBackoff,
    /// A Raft vote is synced to disk before it is sent.
    persist_vote: ForgetVote,
    /// Raft log entries are synced before they are acknowledged.
    sync_raft_log_before_reply: AckLogBeforeSync,
    /// The elected primary cannot be removed from the cluster.
    refuse_to_remove_primary: RemovePrimary,
    /// During a failover, members with a copy of the data cannot be removed until the new primary
    /// has been promoted.
    refuse_to_remove_last_primary: RemoveBeforeSuccessor,
    /// Timeline IDs are derived from the epoch, so no ID is used twice.
    number_timelines_by_epoch: ReuseTimelineNumber,
    /// A former primary whose WAL has diverged is rewound before it follows the new primary.
    rewind_diverged_standby: RejoinWithoutRewind,
    /// A replaced data directory is retained, not deleted (I7).
    keep_replaced_directory: WipeDivergedDirectory,
    /// The range of diverged WAL is logged before the data directory is rewound or replaced (I7).
    announce_diverged_wal: ReplaceWithoutNotice,
    /// A data directory is replaced only after a quorum has confirmed that the member's control
    /// state is up to date.
    replace_only_on_current_state: ReplaceOnOutdatedState,
    /// A standby's `application_name` contains the current epoch.
    attach_under_current_epoch: AttachUnderOldEpoch,
    /// Any upstream left over from an earlier configuration is cleared before PostgreSQL starts.
    clear_upstream_at_start: StartWithOldUpstream,
    /// `synchronous_standby_names` takes effect before a standby is promoted.
    set_sync_before_promote: SyncAfterPromote,
    /// After a recovery or promotion, clients can connect only once enough standbys have confirmed
    /// the recovered WAL.
    confirm_recovered_wal_first: AdmitBeforeWalConfirmed,
    /// A change of synchronous standbys is settled only after the new set has all earlier WAL.
    settle_only_confirmed_wal: SettleBeforeWalConfirmed,
    /// A report that arrives after a newer one is ignored.
    ignore_outdated_reports: SettleByLateReport,
    /// Commits keep waiting for confirmation even if too few standbys remain.
    never_degrade_to_async: DegradeWhenStandbysMissing,
    /// Commits stop waiting for standbys only after Raft has recorded that the primary holds the
    /// only copy.
    record_single_copy_first: StopWaitingBeforeRecord,
    /// L5: until a standby has caught up, no election takes place without the only copy.
    await_single_copy: ElectBeforeCatchUp,
    /// A leader that was frozen or cut off waits for fresh reports before it records a single copy.
    distrust_queued_reports: TrustQueuedReports,
    /// L2: a lease is renewed only for the primary elected in the current epoch.
    renew_only_current_primary: RenewAfterEpochEnd,
    /// The applied control state is synced to disk before it is used.
    persist_applied_state: ForgetAppliedState,
    /// A member whose disk was replaced cannot vote under its old identity.
    refuse_wiped_member: AcceptWipedVoter,
    /// A node verifies that a request really came from a member by connecting back to that member's
    /// address.
    confirm_sender: TrustAnySender,
    /// A node starts replication only after another member has successfully contacted it at its
    /// registered address.
    stream_only_as_member: StreamAsCopy,
    /// On startup, a member checks its state against the other voters before taking part in Raft.
    check_rollback_before_voting: VoteWithoutRollbackCheck,
    /// After startup, a member cannot be promoted until it has reached the same epoch as the other
    /// voters.
    check_rollback_before_promotion: PromoteWithoutRollbackCheck,
    /// The Raft leader resends entries that a member acknowledged but has since lost.
    resend_lost_entries: NeverResendEntries,
    /// Every election starts a new epoch.
    new_epoch_per_election: ReuseEpoch,
    /// I4: a failover that would lose more than `max_lag_bytes` needs an operator's consent.
    enforce_max_lag: IgnoreMaxLag,
    /// The lag calculation ignores any WAL past the point where a standby's timeline diverged.
    measure_lag_on_common_history: LagAcrossTimelines,
    /// A primary is considered dead only if two conditions hold: its node has stopped reporting to
    /// the Raft leader, and no standby can reach its PostgreSQL server.
    require_second_failure_signal: OneSignalIsEnough,
    /// If no standby is fit to serve clients, the former primary is given `unresponsive_ms` to come
    /// back.
    await_primary_before_unfit_standby: FailOverToUnfitAtOnce,
    /// I10: a duplicate request is not executed again.
    carry_out_requests_once: RepeatRequests,
    /// I10: every request receives a response.
    answer_every_request: DropRequests,
    /// The control state keeps the latest history entries even after they have been written to the
    /// event log. This is necessary because a failover in async mode can lose the tail of that log.
    keep_written_history: DropWrittenHistory,
    /// I9: the node's own commits never wait for a standby. A waiting session would occupy a
    /// walsender slot that the standby needs in order to connect.
    own_commits_wait_for_no_standby: OwnCommitsWait,
    /// The commit fence checks the lease before a commit is acknowledged or a read is answered.
    commit_fence_checks_lease: CommitFenceNeverChecks,
    /// `initdb` runs only if the cluster has never had a database.
    initdb_only_once: InitializeOverRecord,
    /// The first primary is elected only after every data member has reported an empty data
    /// directory.
    bootstrap_only_without_data: BootstrapOverData,
    /// Raft leadership is transferred away from the primary's host.
    move_raft_leader_off_primary: LeadershipStaysOnPrimary,
    /// The node remembers that it has stopped PostgreSQL, even if it cannot check the server's
    /// state afterward.
    remember_stopped_postgres: ForgetStoppedPostgres,
    /// The cluster's parameters are applied on every server.
    apply_cluster_parameters: ForgetParameters,
    /// When an epoch ends, a new primary is elected.
    elect_successor: NeverElect,
    /// A standby reports its WAL position after it has disconnected, not before.
    report_after_detaching: ReportBeforeDetached,
    /// Before a planned shutdown, the primary runs a checkpoint while it is still accepting writes.
    checkpoint_before_shutdown: ShutDownWithoutCheckpoint,
    /// During a switchover in async mode, the election waits for the old primary to report its WAL
    /// position. This applies even if the old primary's shutdown was interrupted.
    await_primary_of_switchover: ElectWithoutOldPrimary,
    /// A member does not report that it is detached while it still has an upstream configured.
    clear_upstream_before_report: ReportWithUpstreamConfigured,
    /// A change to `synchronous_standby_names` is reported only once commits actually wait for the
    /// new standbys.
    verify_sync_is_effective: TrustSyncSetting,
    /// The load balancer health check reports a member as the primary only while that member holds
    /// a lease.
    health_check_requires_lease: HealthCheckIgnoresLease,
    /// A standby is treated as a primary from the moment its promotion is requested.
    pending_promotion_counts_as_primary: IgnorePendingPromotion,
    /// If a standby has a history file for a timeline but no WAL from that timeline, the file is
    /// discarded before promotion.
    promote_from_own_timeline: PromoteOnStaleHistory,
    /// Before following a new primary, a standby discards the history file of an abandoned
    /// timeline.
    discard_lost_timeline: WaitOnLostTimeline,
    /// A partially received WAL segment on a new timeline is removed. Otherwise PostgreSQL would
    /// read that segment instead of the complete one from the previous timeline.
    remove_half_copied_wal: ReadHalfCopiedWal,
    /// A primary that is running but cannot serve clients is replaced.
    replace_primary_that_cannot_serve: KeepPrimaryThatCannotServe,
    /// A primary whose clients are committing stays, even if no other member can reach it.
    keep_primary_that_clients_reach: IgnoreClientCommits,
    /// A primary that is evidently cut off is replaced without waiting for `unresponsive_ms`.
    act_on_evident_cut: WaitDespiteEvidence,
    /// I14: a running primary is replaced only by a standby that has or can get its last commit.
    replace_only_with_last_commit: ReplaceWithoutLastCommit,
    /// I14: a primary that has to be replaced first hands over the rest of its commits.
    hand_over_remaining_wal: AbandonRemainingWal,
    /// A single copy is recorded only if it lets clients commit.
    record_single_copy_only_for_clients: RecordUselessSingleCopy,
    /// A single copy that has restarted does not wait for the standby that it was doing without.
    await_no_standby_of_single_copy: AwaitDeadStandby,
    /// A member that cannot reach the source of its rewind keeps its server running.
    keep_running_until_rewind: WaitForStrandedMember,
    /// The end of a stream through the primary's node is not a second failure signal.
    discount_forwarded_stream: CountForwardedStream,
    /// A standby that cannot reach its upstream's PostgreSQL port streams through the node.
    forward_replication: StreamOnlyDirectly,
    /// A failure on a full or failing disk does not count against the data directory.
    check_disk_after_failure: BlameDirectoryForFullDisk,
    /// A member whose rewind keeps failing takes a base backup instead.
    give_up_failing_rewind: RetryRewindForever,
    /// I3: a directory that was restored from a backup has no WAL position until it has caught up.
    distrust_restored_directory: ElectRestoredMember,
    /// I7: a directory that is left over from before the cluster was restored has no WAL position.
    discount_foreign_epochs: ElectLeftOverDirectory,
    /// A member reports a version of the settings only once it has applied that version's
    /// parameters, so that a rolling restart cannot overlook it.
    report_only_applied_settings: RestartBeforeSettingsApplied,
    /// In async mode, the member with the most WAL is elected even if no other can log in to it.
    prefer_commits_to_reachability: PassOverUnreachableStandby,
    /// A primary that is out of disk space switches over to a standby that has free space.
    switch_over_from_full_disk: StayOnFullDisk,
    /// R10: a lease and an open port are not sufficient evidence that clients can write.
    judge_writes_by_evidence: JudgeWritesByLease,
    /// R10: an active replication stream does not prove that a primary is running, because the
    /// upstream may have become a standby.
    ignore_stream_from_standby: TrustStreamFromStandby,
    /// If a standby's WAL receiver cannot start because replay is blocked, the node unblocks
    /// replay.
    release_replay_for_receiver: WaitForHeldReplay,
    /// A standby is restarted if its startup is stuck waiting for WAL from a former primary.
    restart_standby_of_former_primary: WaitForFormerPrimary,
    /// If the node cannot determine a standby's state, it stops the standby so that the problem can
    /// be diagnosed from the files on disk.
    stop_unobservable_standby: WaitForObservation,
    /// I13: the primary counts as silent only if a majority of the voters has not heard from it.
    judge_silence_by_majority: JudgeSilenceAlone,
    /// I13: a refused connection ends the epoch only if no standby is still streaming.
    confirm_refusal_with_all_standbys: TrustOneRefusal,
    /// I13: the Raft leader steps aside if another voter has better links.
    lead_only_with_best_links: KeepCutOffLeader,
    /// I13: a Raft leader without reports steps aside even if none of its pings is answered.
    step_aside_without_links: LeadWithoutLinks,
    /// I13: the Raft leader steps aside for a better-linked voter even if its own link to that
    /// voter is slow or lossy.
    transfer_across_bad_link: LeadAcrossSlowLinks,
    /// I13: Raft waits for a response for as long as it waits for a heartbeat.
    allow_for_distant_members: ExpectQuickResponses,
    /// I13: a leader whose distant followers never respond together restarts their heartbeats.
    realign_heartbeats: LeaveHeartbeatsOutOfStep,
    /// I13: the Raft leader does not transfer leadership before a voter change has been committed.
    finish_voter_change_first: TransferDuringVoterChange,
    /// I13: a WAL receiver that has stopped running is not streaming, and is replaced.
    replace_stopped_receiver: TrustStoppedReceiver,
    /// I13: the router gives up a connection whose packets are not being acknowledged.
    abandon_silent_connection: WaitOnSilentConnection,
    /// I13: the result of a DNS lookup serves all ports of the host.
    cache_addresses_by_host: CacheAddressesByPort,
    /// I13: the event loop never waits for the reader of its log.
    log_in_background: BlockOnLog,
    /// L6: a primary cannot resume its epoch after a crash. It must win a new election first.
    elect_after_crash: ResumeAfterCrash,
    /// L6: an elected member is promoted only if it still has the WAL that it reported.
    promote_only_reported_wal: PromoteWithLessWal,
    /// L6: an election ignores a member's report if the member is behind its recorded WAL position.
    discount_rolled_back_member: CountRolledBackMember,
    /// L6: if an election would depend on a recently restarted member, it waits until all members
    /// have reported.
    election_wait_after_restart: SkipElectionWait,
    /// I3: each witness reduces the number of required confirmations by at most one.
    spare_one_standby_per_witness: LowerKWithoutWitness,
    /// Commits wait for fewer standbys while the Raft majority depends on a witness.
    wait_for_fewer_after_site_loss: KeepKAfterSiteLoss,
    /// I2: a forced quorum skips any epochs that the lost members may have started.
    skip_epochs_of_lost_members: ForceQuorumWithoutEpochJump,
    /// I1: a member that was declared lost stops as soon as it contacts a surviving member.
    stop_when_declared_lost: IgnoreForcedQuorum,
    /// The first election after a forced quorum waits for all surviving members.
    await_all_after_forced_quorum: ElectEarlyAfterForcedQuorum,
    /// The first election after a forced quorum chooses the member with the most WAL, even if that
    /// member failed recently.
    rank_all_after_forced_quorum: PassOverAfterForcedQuorum,
    /// I1: after a majority of the voters have restarted, the election waits for any member on
    /// which an operator might have run `force-quorum`.
    await_far_zone_after_restart: ElectWithoutFarZone,
    /// L6: an election keeps waiting for a missing member as long as that member's crash recovery
    /// is making progress.
    await_recovery: ElectDuringRecovery,
    /// A promotion does not time out while it is making progress.
    await_advancing_promotion: GiveUpAdvancingPromotion,
    /// Whenever a promotion times out, the next promotion is given twice as long.
    double_promotion_limit: KeepPromotionLimit,
    /// The voters are never changed in a way that makes the majority depend on an unresponsive
    /// member.
    keep_majority_when_voters_change: CountOnSilentVoter,
    /// A synchronous standby is removed only after commits have stopped depending on it.
    leave_sync_sets_before_removal: RemoveSyncStandbyAtOnce,
    /// After an election, even standbys tagged `no_sync` are used as synchronous standbys until the
    /// others are ready.
    confirm_by_tagged_standbys_at_first: WaitForUntaggedStandby,
    /// I3: a standby relinks for an upgrade only if it has replayed the shutdown checkpoint.
    relink_only_with_checkpoint: RelinkWithoutCheckpoint,
    /// I9: an upgrade is committed only after enough standbys have been upgraded as well.
    upgrade_standbys_first: CommitUpgradeAlone,
    /// I2: after an upgrade, a member does not report a WAL position while its data directory is
    /// still on the old version.
    discount_former_version: ElectOldVersion,
    /// I7: a member deletes the old data directory before using the upgraded one, because the two
    /// directories share their table files.
    use_one_linked_directory: ReviveLinkedDirectory,
    /// I8: the Raft log does not use features from the next format level until the release is
    /// finalized.
    use_level_only_after_finish: UseLevelBeforeFinish,
    /// I8: a member rejects Raft entries if its binary does not support their format level.
    refuse_later_level: AcceptLaterLevel,
    /// If a member rejects a leader's entries because their format level is too new, it also
    /// rejects that leader's heartbeats.
    leave_leader_of_later_level: FollowLeaderOfLaterLevel,
    /// R1: the forecast includes the time that the voters need for writes to their Raft stores.
    time_raft_writes: IgnoreSlowStateDisk,
    /// R7: an outage is never dated before a commit that a standby has confirmed.
    date_outage_after_confirmation: BackdateOutagePastCommit,
    /// R7: while it is unknown which synchronous standbys are in effect, an outage ends only when
    /// every possible set has confirmed the commits that were waiting.
    end_outage_on_evidence: EndOutageOnGuess,
    /// R7: a new Raft leader extends its own measurement of an outage by that of its predecessor.
    extend_inherited_outage: ForgetInheritedOutage,
    /// R7: the primary reports a time without a lease, which no Raft leader may have seen.
    report_lease_lapse: ConcealLeaseLapse,
    /// R7: an outage still counts as recorded after its entries have left the control state.
    record_outage_once: RecordOutageAgain,
    /// R7: the primary does not pass on an outage from a Raft leader that has missed its record.
    ignore_outdated_outage: TrustOutdatedOutage,
    /// R7: if an outage has ended at some point between two distant reports, its duration is only
    /// an upper bound.
    mark_unseen_end_of_outage: TrustUnseenEndOfOutage,
    /// I12: before retrying a request, a router checks whether the first attempt committed
    /// anything.
    ask_what_was_committed: RepeatWithoutAsking,
    /// I12: a router moves a session only after a restart or failover, when the old backend is
    /// known to be gone.
    move_only_to_another_start: MoveWithinOneStart,
    /// I12: once a transaction has been lost, all of its remaining statements fail, including
    /// `COMMIT`.
    fail_lost_transaction: ContinueLostTransaction,
    /// I12: a session is closed if a failover may have lost any of the session's commits.
    close_sessions_after_loss: MoveAfterLoss,
}
