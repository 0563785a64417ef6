//! `/metrics` for Prometheus. Metrics that Patroni also exports keep Patroni's names, and the rest
//! are named `pg_replica_*`.

use itertools::Itertools;
use pg_replica_protocol::control::{ClusterEvent, Mode};
use pg_replica_protocol::diagnostic::Audience;
use pg_replica_protocol::ha::Role;
use pg_replica_protocol::health::{Health, Verdict};
use pg_replica_protocol::ids::Moment;
use pg_replica_protocol::postgres::{Observation, Process, ServerRole};
use strum::VariantArray;

use super::patroni::{self, PATRONI_VERSION, dcs_last_seen, own_lag};
use super::probes;
use super::reports::ClusterReports;
use super::status::{forecast, is_synchronous, lease_left};
use crate::api::MetricSet;
use crate::api::board::{Counters, Snapshot};

/// The state from which the metrics are computed.
pub(super) struct MetricsPage<'a> {
    pub(super) snapshot: &'a Snapshot,
    pub(super) counters: &'a Counters,
    pub(super) reports: &'a ClusterReports,
    pub(super) now: Moment,
    pub(super) wall_ms: u64,
}

fn seconds(ms: u64) -> f64 {
    ms as f64 / 1_000.0
}

impl MetricsPage<'_> {
    pub(super) fn collect(&self) -> MetricSet {
        let name = self.snapshot.control.names().of(self.snapshot.node);
        let labels = [("scope", self.snapshot.cluster.as_str()), ("name", &name)];
        let mut out = MetricSet::with_common_labels(&labels);
        self.patroni(&mut out);
        self.patroni_lsns(&mut out);
        self.patroni_server(&mut out);
        self.elected(&mut out);
        self.health(&mut out);
        self.lag(&mut out);
        self.raft(&mut out);
        self.counters(&mut out);
        self.operation_counters(&mut out);
        self.host(&mut out);
        self.backups(&mut out);
        out
    }

    fn host(&self, out: &mut MetricSet) {
        let host = &self.snapshot.host;
        let help = "Unix time at which this member's certificate or its CA expires.";
        let expiry = host.certificate_expiry.map(|at| at.0 / 1_000);
        out.optional_gauge("pg_replica_certificate_expiry_timestamp_seconds", help, expiry);
        let name = "pg_replica_disk_free_bytes";
        let help = "Free space on each data, WAL, state and tablespace volume.";
        for (disk, space) in &host.disks {
            out.gauge_series(name, help, &[("disk", disk)], space.free_bytes);
        }
        let name = "pg_replica_disk_size_bytes";
        let help = "Total size of each data, WAL, state and tablespace volume.";
        for (disk, space) in &host.disks {
            out.gauge_series(name, help, &[("disk", disk)], space.size_bytes);
        }
    }

    fn backups(&self, out: &mut MetricSet) {
        let archives = self.observed().is_some_and(|seen| seen.details.archive.is_some());
        let is_configured = archives || self.snapshot.control.backup_stanza.is_some();
        let help =
            "1 if backup.repository is set, or if this primary archives WAL with another tool.";
        out.gauge("pg_replica_backups_configured", help, is_configured);
        let backup = self.observed().and_then(|seen| seen.details.backup.as_ref());
        let help = "Unix time at which the latest backup finished; 0 if no backup is known.";
        let last = backup.map(|it| it.last_at.unwrap_or_default().0 / 1_000);
        out.optional_gauge("pg_replica_last_backup_timestamp_seconds", help, last);

        let verification = backup.and_then(|it| it.verification.as_ref());
        let help = "Unix time at which the last `pgbackrest verify` finished.";
        let at = verification.map(|it| it.at.0 / 1_000);
        out.optional_gauge("pg_replica_last_verify_timestamp_seconds", help, at);
        let help = "1 if the last `pgbackrest verify` found no errors.";
        out.optional_gauge("pg_replica_last_verify_ok", help, verification.map(|it| it.is_ok));
        let help = "1 if the backups are encrypted.";
        let is_encrypted = backup.and_then(|it| it.is_encrypted);
        out.optional_gauge("pg_replica_backups_encrypted", help, is_encrypted);
    }

    fn observed(&self) -> Option<&Observation> {
        self.snapshot.observed.as_ref().map(|(observed, _)| &**observed)
    }

    fn patroni(&self, out: &mut MetricSet) {
        let snapshot = self.snapshot;
        let control = &snapshot.control;
        let observed = self.observed();
        let up = observed.is_some_and(|observed| observed.process == Process::Up);
        let standby = matches!(snapshot.role, Role::Standby | Role::Detached);
        let sync = standby && is_synchronous(control, snapshot.node);
        let timeline = observed.and_then(|observed| observed.history.last());
        let timeline = timeline.map(|origin| origin.timeline.0);
        let help = "Always 1; the label holds the pg_replica version.";
        out.gauge_series(
            "pg_replica_build_info",
            help,
            &[("version", env!("CARGO_PKG_VERSION"))],
            1,
        );
        let [major, minor, patch] = PATRONI_VERSION;
        let help = "Patroni version that these metrics are compatible with.";
        out.gauge("patroni_version", help, major * 10_000 + minor * 100 + patch);
        out.gauge("patroni_postgres_running", "1 if PostgreSQL is running.", up);
        let primary = probes::primary(snapshot, self.now).is_ok();
        let help = "1 if this member is the primary and accepts writes.";
        out.gauge("patroni_primary", help, primary);
        out.gauge("patroni_replica", "1 if this member is a standby.", standby);
        let help = "Always 0; see patroni_quorum_standby.";
        out.gauge("patroni_sync_standby", help, false);
        let help = "1 if this member is a quorum-based synchronous standby.";
        out.gauge("patroni_quorum_standby", help, sync);
        let help = "Always 0; standby clusters are not supported.";
        out.gauge("patroni_standby_leader", help, false);
        let streaming = observed.is_some_and(|observed| observed.running_receiver().is_some());
        out.gauge("patroni_postgres_streaming", "1 if the WAL receiver is connected.", streaming);
        out.optional_gauge("patroni_postgres_timeline", "PostgreSQL's current timeline.", timeline);
        let help = "1 if the cluster has no elected primary.";
        out.gauge("patroni_cluster_unlocked", help, control.has_no_primary());
        let help = "1 if automatic failover is paused.";
        out.gauge("patroni_is_paused", help, control.settings.paused);
        let seen = dcs_last_seen(snapshot, self.now, self.wall_ms);
        let help = "Unix time of the last response from the Raft leader.";
        out.optional_gauge("patroni_dcs_last_seen", help, seen);
    }

    fn patroni_lsns(&self, out: &mut MetricSet) {
        let Some((observed, _)) = &self.snapshot.observed else { return };
        let flush_lsn = observed.flush_lsn.map(|lsn| lsn.0);
        match observed.role {
            ServerRole::Primary => {
                let help = "The flush LSN of the primary, in bytes.";
                out.optional_gauge("patroni_xlog_location", help, flush_lsn);
            }
            ServerRole::Standby => {
                let help = "The flush LSN of the standby, in bytes.";
                out.optional_gauge("patroni_xlog_received_location", help, flush_lsn);
                let replay_lsn = observed.replay_lsn.map(|lsn| lsn.0);
                let help = "The replay LSN of the standby, in bytes.";
                out.optional_gauge("patroni_xlog_replayed_location", help, replay_lsn);
            }
        }
    }

    fn patroni_server(&self, out: &mut MetricSet) {
        let observed = self.observed();
        let server = observed.and_then(|observed| observed.server);
        let help =
            "PostgreSQL version, such as 150004 for 15.4; 0 while the server is not responding.";
        let version = server.map_or(0, |server| server.version);
        out.gauge("patroni_postgres_server_version", help, version);
        let help = "Unix time at which PostgreSQL last started.";
        let started = server.map(|server| seconds(server.started_ms));
        out.optional_gauge("patroni_postmaster_start_time", help, started);
        let help =
            "Commit timestamp (Unix time) of the last transaction that this standby replayed.";
        let replayed = server.and_then(|server| server.replayed_ms).map(seconds);
        out.optional_gauge("patroni_xlog_replayed_timestamp", help, replayed);
        let help = "1 if WAL replay is paused on this standby.";
        let paused = server.is_some_and(|server| server.replay_paused);
        out.gauge("patroni_xlog_paused", help, paused);
        let help = "1 if PostgreSQL must be restarted to apply parameter changes.";
        let pending = observed.is_some_and(|observed| !observed.details.pending_restart.is_empty());
        out.gauge("patroni_pending_restart", help, pending);
        let help = "Always 0; standbys receive WAL only by streaming.";
        out.gauge("patroni_postgres_in_archive_recovery", help, false);
        let help = "Always 0; the primary stops committing if it loses its majority.";
        out.gauge("patroni_failsafe_mode_is_active", help, false);
        let help = "PostgreSQL's state: 4 creating replica, 5 running, 6 starting, 11 stopping, \
                    12 stopped, -1 unknown.";
        out.gauge("patroni_postgres_state", help, patroni::state(self.snapshot).1);
    }

    fn elected(&self, out: &mut MetricSet) {
        let snapshot = self.snapshot;
        let control = &snapshot.control;
        let help = "1 for this member's current role, 0 for all other roles.";
        for &role in Role::VARIANTS {
            let current = role == snapshot.role;
            out.gauge_series("pg_replica_role", help, &[("role", &role.to_string())], current);
        }
        let help = "A number that distinguishes this cluster from others with the same name.";
        let id = if control.cluster.is_empty() { None } else { Some(control.id.0 & 0xffff_ffff) };
        out.optional_gauge("pg_replica_cluster_id", help, id);
        let help = "Current epoch, which is the number of primary elections so far.";
        out.gauge("pg_replica_epoch", help, control.elected.epoch.0);
        let left = lease_left(snapshot, self.now).unwrap_or_default();
        let help = "Seconds until this member's lease expires; 0 if it holds no lease.";
        out.gauge("pg_replica_lease_left_seconds", help, seconds(left));
        let help = "1 if the guard will kill PostgreSQL unless the lease is renewed.";
        out.gauge("pg_replica_guard_armed", help, left > 0);
        let quorum = control.settings.mode == Mode::QuorumSync;
        out.gauge("pg_replica_quorum_sync", "1 if the mode is quorum-sync, 0 if async.", quorum);
        let help = "Number of standbys that must confirm a commit.";
        out.gauge("pg_replica_confirmations_required", help, control.confirmations());
        out.gauge("pg_replica_members", "Number of cluster members.", control.members.len());
        let switchover = control.switchover.is_some();
        let help = "1 while a switchover or manual failover is in progress.";
        out.gauge("pg_replica_switchover_in_progress", help, switchover);
    }

    fn health(&self, out: &mut MetricSet) {
        let view = self.reports.view(self.snapshot, self.now);
        let health = Health::of(&view, Audience::Public);
        let name = "pg_replica_health";
        let help = "1 for the health verdict that this member currently reports, 0 for all others.";
        for &verdict in Verdict::VARIANTS {
            let is_current = verdict == health.verdict;
            out.gauge_series(name, help, &[("verdict", &verdict.to_string())], is_current);
        }
        let name = "pg_replica_health_check";
        let help = "1 for each failing health check, with one series per affected member.";
        for check in &health.checks {
            let code = check.code.to_string();
            let severity = check.severity.to_string();
            for member in check.members.iter().cloned().pad_using(1, |_| String::new()) {
                let labels = [("code", &*code), ("severity", &severity), ("member", &member)];
                out.gauge_series(name, help, &labels, 1);
            }
        }
        let is_outage = health.verdict == Verdict::NoWrites;
        out.gauge("pg_replica_outage", "1 while the health verdict is NO WRITES.", is_outage);
        let forecast = forecast(&view).unwrap_or_default();
        let help = "1 if writes would resume within seconds of a primary failure; see /status.";
        out.gauge("pg_replica_failover_ready", help, forecast.writes_continue);
        let help = "Estimated write downtime if the primary failed now.";
        out.optional_gauge(
            "pg_replica_failover_expected_seconds",
            help,
            forecast.expected_ms.map(seconds),
        );
    }

    fn lag(&self, out: &mut MetricSet) {
        let help = "Bytes of WAL that this standby has not replayed yet.";
        out.optional_gauge(
            "pg_replica_replay_lag_bytes",
            help,
            own_lag(self.snapshot, self.reports),
        );
        let Some((observed, _)) = &self.snapshot.observed else { return };
        if observed.role != ServerRole::Primary {
            return;
        }
        let Some(flush_lsn) = observed.flush_lsn else {
            return;
        };
        let name = "pg_replica_standby_flush_lag_bytes";
        let help = "Bytes of WAL not yet confirmed, per standby.";
        let names = self.snapshot.control.names();
        for attached in &observed.attached_standbys {
            let standby = names.of(attached.node);
            out.gauge_series(
                name,
                help,
                &[("standby", &standby)],
                flush_lsn.ahead_of(attached.flush_lsn),
            );
        }
    }

    fn raft(&self, out: &mut MetricSet) {
        let raft = &self.snapshot.raft;
        out.gauge("pg_replica_raft_term", "The Raft term.", raft.term.0);
        out.gauge("pg_replica_raft_is_leader", "1 if this member is the Raft leader.", raft.leads);
        let is_current = self.reports.why_outdated(self.snapshot, self.now).is_none();
        let help = "1 if this member can reach a Raft leader that has a majority.";
        out.gauge("pg_replica_raft_leader_known", help, raft.leader.is_some() && is_current);
        out.gauge("pg_replica_raft_voters", "The number of Raft voters.", raft.voters.len());
        let applied = self.counters.applied_index;
        let help = "The index of the last Raft log entry that this member applied.";
        out.gauge("pg_replica_raft_applied_index", help, applied);
        if raft.leads && !raft.behind.is_empty() {
            let name = "pg_replica_raft_member_lag_entries";
            let help = "Number of Raft log entries not yet received, per member.";
            let names = self.snapshot.control.names();
            for (node, entries) in &raft.behind {
                out.gauge_series(name, help, &[("member", &names.of(*node))], *entries);
            }
        }
        let mut history = self.snapshot.control.history.iter().rev();
        let failover =
            history.find(|it| matches!(it.event, ClusterEvent::EpochEnded { planned: false, .. }));
        let help = "The last epoch in the history that ended unplanned, or 0 if there is none.";
        out.gauge("pg_replica_last_failed_epoch", help, failover.map_or(0, |it| it.epoch.0));
        let version = self.snapshot.control.version;
        out.gauge("pg_replica_control_version", "The version of the control state.", version);
        let version = self.snapshot.control.settings.version;
        out.gauge("pg_replica_settings_version", "The version of the cluster settings.", version);
    }

    fn counters(&self, out: &mut MetricSet) {
        let counters = self.counters;
        let name = "pg_replica_role_changes_total";
        let help = "Number of role changes on this member, by new role.";
        for &role in Role::VARIANTS {
            let count = counters.role_changes.get(&role).copied().unwrap_or_default();
            out.counter_series(name, help, &[("role", &role.to_string())], count);
        }
        let help = "Number of times this member lost its lease or was killed as primary.";
        out.counter("pg_replica_fences_total", help, counters.fences);
        out.counter(
            "pg_replica_elections_total",
            "Number of primary elections.",
            counters.elections,
        );
        let help = "Number of promotions recorded by the cluster.";
        out.counter("pg_replica_promotions_total", help, counters.promotions);
        let name = "pg_replica_epochs_ended_total";
        let help = "Number of epochs that have ended, by reason.";
        for (reason, count) in &counters.epochs_ended {
            out.counter_series(name, help, &[("reason", reason)], *count);
        }
        let help = "Number of past outages. An outage is a period in which no client could commit.";
        out.counter("pg_replica_outages_total", help, counters.outages);
        let help = "Total duration of past outages.";
        out.counter("pg_replica_outage_seconds_total", help, seconds(counters.outage_ms));
        let help = "Duration of the last outage, excluding any outage still in progress.";
        out.gauge("pg_replica_last_outage_seconds", help, seconds(counters.last_outage_ms));
        let help = "Number of lease renewals on this member.";
        out.counter("pg_replica_lease_renewals_total", help, counters.renewals);
        let name = "pg_replica_lease_renewals_failed_total";
        let help = "Lease renewals that failed because the guard did not respond.";
        out.counter(name, help, counters.renewals_failed);
    }

    fn operation_counters(&self, out: &mut MetricSet) {
        let counters = self.counters;
        let details = self.observed().map(|seen| seen.details.clone()).unwrap_or_default();
        let help = "Number of commits for which the client stopped waiting for synchronous \
             replication. Such commits can be lost in a failover.";
        out.counter("pg_replica_canceled_waits_total", help, details.canceled_waits);
        let help = "Total size of retained data directories and WAL.";
        out.gauge("pg_replica_retained_bytes", help, details.retained_bytes);
        let archive = details.archive.as_ref();
        let help = "Number of WAL files waiting to be archived on the primary.";
        let waiting = archive.map(|archive| archive.waiting_files);
        out.optional_gauge("pg_replica_archive_waiting_files", help, waiting);
        let help = "How long the oldest unarchived WAL file has been waiting.";
        let waiting = archive.map(|archive| seconds(archive.waiting_ms));
        out.optional_gauge("pg_replica_archive_waiting_seconds", help, waiting);
        let help = "1 if archiving failed and has not succeeded since then.";
        let failing = archive.map(|archive| archive.failed_file.is_some());
        out.optional_gauge("pg_replica_archive_failing", help, failing);
        let help = "Number of this member's heartbeats that the Raft leader did not acknowledge.";
        out.counter("pg_replica_heartbeats_unanswered_total", help, counters.unanswered);
        let name = "pg_replica_postgres_operations_total";
        let help = "Operations on PostgreSQL, by name and outcome.";
        for ((operation, outcome), count) in &counters.operations {
            out.counter_series(
                name,
                help,
                &[("operation", operation), ("outcome", outcome)],
                *count,
            );
        }
        let name = "pg_replica_requests_total";
        let help = "Requests submitted through this member, by outcome.";
        for (outcome, count) in &counters.requests {
            out.counter_series(name, help, &[("outcome", outcome)], *count);
        }
        let help = "Number of Raft snapshots installed on this member.";
        out.counter("pg_replica_raft_snapshots_total", help, counters.snapshots);
        out.counter("pg_replica_steps_total", "Number of main loop iterations.", counters.steps);
    }
}
