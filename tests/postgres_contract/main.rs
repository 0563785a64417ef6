//! Contract tests for the `Postgres` trait. Every case runs against both the simulated server and a
//! real one, to verify that the model behaves like PostgreSQL.
//!
//! Tests that use a real server fail if the PostgreSQL binaries are not installed, unless
//! `WITHOUT_POSTGRES=1` is set.
#![allow(clippy::unwrap_used, reason = "a test fails by a panic")]
#![allow(clippy::disallowed_methods, reason = "a real server runs in real time")]

mod checks;
mod cluster;
mod commit_fence;
mod damage;
mod event_log;
mod fenced_sessions;
mod frozen_server;
mod lifecycle;
mod logging;
mod model_only;
mod own_access;
mod promotion;
mod random_operations;
mod real;
mod real_only;
mod replication;
mod rewind;
mod simulated;
mod stale_history;
mod subscriptions;
mod sync_standbys;
mod unconfirmed;
mod user_files;

/// Each case with the number of hosts that it needs. `with commit_fence` turns the servers' commit
/// fence on. Without it, the case need not extend leases.
macro_rules! cases {
    ($($from:ident::$case:ident($hosts:literal $(, with $fence:ident)?),)*) => {
        mod simulated_server {
            $(#[test]
            fn $case() {
                super::simulated::run($hosts, is_on!($($fence)?), super::$from::$case);
            })*
        }

        mod real_server {
            $(#[test]
            fn $case() {
                super::real::run($hosts, is_on!($($fence)?), super::$from::$case);
            })*
        }
    };
}

macro_rules! is_on {
    () => {
        false
    };
    (commit_fence) => {
        true
    };
}

cases! {
    lifecycle::an_empty_host_has_no_database(1),
    lifecycle::a_new_primary_rejects_clients_until_it_is_told_to_accept_them(1),
    lifecycle::initdb_refuses_a_directory_that_is_not_empty(1),
    lifecycle::stopping_a_stopped_server_does_nothing(1),
    lifecycle::a_crashed_primary_restarts_on_its_timeline_and_rejects_clients(1),
    lifecycle::a_primary_does_not_restart_by_itself_after_a_session_was_killed(1),
    lifecycle::the_end_of_a_server_is_noticed_at_once(1),
    lifecycle::a_restarted_node_does_not_change_the_server(2),
    lifecycle::observing_a_frozen_server_ends_when_the_server_is_killed(1),
    lifecycle::parameters_take_effect_or_wait_for_a_restart_and_invalid_ones_are_refused(1),
    lifecycle::a_standby_starts_although_a_parameter_was_lowered_below_the_primarys_value(2),
    replication::a_base_backup_follows_and_receives_every_row(2),
    replication::a_base_backup_replaces_an_existing_directory(2),
    replication::a_standby_that_is_started_with_an_upstream_streams(2),
    replication::a_start_without_an_upstream_clears_the_previous_one(2),
    replication::a_clean_shutdown_sends_all_wal_to_the_standby(2),
    replication::a_restarted_standby_reports_its_flush_lsn_only_after_replaying_its_wal(2),
    replication::a_detached_standby_receives_no_more_wal(2),
    replication::a_detach_does_not_wait_for_replay(2),
    checks::a_standby_with_paused_replay_streams_only_after_its_release(2),
    checks::checks_tell_a_server_that_runs_from_one_that_does_not(2),
    replication::a_distant_upstream_is_followed_without_blocking_other_operations(2),
    replication::a_standby_hears_an_idle_primary(2),
    replication::a_standby_notices_that_its_upstream_has_become_a_standby(2),
    replication::a_new_primary_still_has_the_wal_that_the_other_members_need(3),
    sync_standbys::a_commit_waits_for_a_standby_that_streams_in_the_same_epoch(2),
    sync_standbys::asynchronous_replication_is_reported_with_its_epoch(1),
    sync_standbys::a_change_settles_only_when_commits_wait_for_the_new_standbys(2),
    sync_standbys::a_promoted_primary_waits_for_its_standbys_from_the_first_commit(2),
    sync_standbys::a_promoted_asynchronous_primary_acknowledges_at_once(2),
    sync_standbys::a_promoted_primary_reports_synchronous_standbys_only_after_they_have_settled(2),
    sync_standbys::a_standby_that_was_removed_from_the_set_does_not_count(3),
    sync_standbys::synchronous_standbys_that_a_user_removed_are_restored(1),
    commit_fence::a_primary_commits_only_during_its_lease(1, with commit_fence),
    commit_fence::a_lease_of_another_epoch_does_not_count(2, with commit_fence),
    commit_fence::a_restarted_primary_has_no_lease(1, with commit_fence),
    commit_fence::a_restarted_node_extends_the_lease(1, with commit_fence),
    commit_fence::a_commit_that_outlasts_the_lease_waits_for_its_renewal(2, with commit_fence),
    commit_fence::a_login_waits_for_a_late_renewal(1, with commit_fence),
    promotion::a_promotion_creates_a_timeline_with_its_epoch(2),
    promotion::a_standby_with_an_upstream_is_not_promoted(2),
    promotion::a_standby_that_is_connected_follows_the_promotion(3),
    promotion::a_standby_with_more_wal_does_not_connect_before_the_promotion(3),
    promotion::an_interrupted_promotion_leaves_a_standby(2),
    promotion::a_restarted_node_sees_a_pending_promotion(2),
    rewind::a_diverged_former_primary_is_rewound_and_follows(2),
    rewind::a_diverged_standby_is_rewound_after_a_crash(3),
    rewind::a_running_rewind_is_not_reported_as_a_server(2),
    rewind::a_rewound_standby_needs_the_wal_that_its_source_wrote_during_the_rewind(2),
    rewind::a_rewound_standby_needs_a_base_backup_if_its_source_is_lost(3),
    damage::a_rewind_that_stops_halfway_leaves_a_damaged_directory(2),
    damage::a_standby_knows_the_epoch_of_a_promotion_that_its_node_has_missed(2),
    stale_history::a_standby_with_the_history_of_a_lost_timeline_follows_the_next_primary(4),
    stale_history::a_promotion_does_not_continue_a_timeline_that_the_standby_never_reached(4),
    stale_history::a_start_removes_history_without_wal(3),
    stale_history::an_incomplete_first_wal_file_hides_no_wal_from_a_start(3),
    stale_history::an_incomplete_first_wal_file_hides_no_wal_from_a_promotion(3),
    event_log::the_event_log_has_every_entry_once(2),
    event_log::a_new_primary_completes_the_event_log(2),
    event_log::writes_of_the_event_log_that_are_given_up_keep_no_walsender_slots(2),
    random_operations::random_operations_with_seed_1(2),
    random_operations::random_operations_with_seed_2(2),
    random_operations::random_operations_with_seed_3(2),
}
