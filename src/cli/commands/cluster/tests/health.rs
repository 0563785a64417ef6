//! Tests the verdict and advice that `status` prints for an unhealthy cluster.

use std::sync::Arc;

use itertools::Itertools;
use pg_replica_node::api::Status;
use pg_replica_node::api::fixtures::{TestNode, cluster, standby};
use pg_replica_protocol::backup::{BackupState, Verification};
use pg_replica_protocol::control::ControlState;
use pg_replica_protocol::ha::{Event, FailedCheck, Report};
use pg_replica_protocol::health::{HealthCode, Platform, Verdict};
use pg_replica_protocol::ids::{NodeId, UnixTime};
use pg_replica_protocol::postgres::{ArchiveState, Check, CheckFailure, DiskSpace, Process};

use super::texts::{reports, status_at};
use crate::screen::{Palette, status_text};

/// Breaks a healthy cluster whose primary is n1.
type Fault = fn(&mut ControlState, &mut Vec<Report>);

async fn status_with(fault: Fault) -> Status {
    status_on(Platform::Systemd, fault).await
}

async fn status_on(platform: Platform, fault: Fault) -> Status {
    let mut control = cluster();
    let mut reports = reports();
    fault(&mut control, &mut reports);
    let mut node = TestNode::standby();
    node.step(1_100, Event::Control(Arc::new(control)));
    node.leads(1_100, reports);
    node.board.note(|host| host.platform = platform);
    status_at(&node, 1_140, vec![]).await
}

fn fail_disk(report: &mut Report, failure: CheckFailure) {
    report.failed_checks.push(FailedCheck {
        check: Check::Disk,
        failure,
        silent_ms: 0,
        was_answered: true,
    });
}

fn report_on_third(reports: &mut [Report], code: HealthCode, detail: &str) {
    reports[2].findings.push(code.on(NodeId(3), detail));
}

const BAD_STATES: [(HealthCode, Fault); 15] = [
    (HealthCode::PrimaryDiskFull, |_, reports| {
        let directory = "/var/lib/postgresql/17/main".into();
        fail_disk(&mut reports[0], CheckFailure::Full { directory, is_tablespace: false });
    }),
    (HealthCode::NoPrimary, |control, reports| {
        control.settings.paused = true;
        reports.remove(0);
    }),
    (HealthCode::CommitsBlocked, |_, reports| {
        reports[0].attached_standbys.clear();
        reports.pop();
    }),
    (HealthCode::PrimaryUnresponsive, |_, reports| {
        fail_disk(&mut reports[0], CheckFailure::Dead("no answer within 3.75s".into()));
    }),
    (HealthCode::MemberDown, |_, reports| reports.truncate(2)),
    (HealthCode::ParametersRejected, |_, reports| {
        report_on_third(reports, HealthCode::ParametersRejected, "a library is not installed");
    }),
    (HealthCode::RepairFailing, |_, reports| {
        report_on_third(reports, HealthCode::RepairFailing, "the start failed: a file is damaged");
    }),
    (HealthCode::ReplayStalled, |_, reports| reports[2].is_replay_stalled = true),
    (HealthCode::ArchiveFailing, |control, reports| {
        control.backup_stanza = Some("test".into());
        let failed_file = Some("000000010000000000000007".into());
        reports[0].details.archive =
            Some(ArchiveState { waiting_files: 9, waiting_ms: 90_000, failed_file });
    }),
    (HealthCode::DiskLow, |_, reports| {
        let space = DiskSpace { free_bytes: 4 << 30, size_bytes: 100 << 30 };
        reports[2].disks.insert("wal".into(), space);
    }),
    (HealthCode::RestartPending, |_, reports| {
        for report in reports {
            report.details.pending_restart = vec!["shared_buffers".into()];
        }
    }),
    (HealthCode::VerifyFailed, |control, reports| {
        control.backup_stanza = Some("test".into());
        let at = UnixTime(1_798_000_000_000);
        let verification = Some(Verification { at, is_ok: false, full_backup: String::new() });
        reports[0].details.backup =
            Some(BackupState { last_at: Some(at), verification, ..BackupState::default() });
    }),
    (HealthCode::NoBackup, |control, _| control.backup_stanza = Some("test".into())),
    (HealthCode::ClockSkew, |_, reports| {
        for (report, ms) in reports.iter_mut().zip([100_000, 100_010, 70_000]) {
            report.wall_clock = Some(UnixTime(ms));
        }
    }),
    (HealthCode::PostgresOutdated, |_, reports| {
        reports[0].details.replaced_binary = Some("/usr/lib/postgresql/17/bin/postgres".into());
    }),
];

#[tokio::test]
async fn the_first_lines_say_what_to_do() {
    let mut headlines = Vec::new();
    for (code, fault) in BAD_STATES {
        let status = status_with(fault).await;
        let text = status_text(&status, Palette::Plain);
        assert_eq!(status.health.most_urgent().map(|check| check.code), Some(code), "{text}");
        assert!(text.lines().all(|line| line.chars().count() <= 100), "{text}");
        headlines.push(text.lines().take(5).join("\n").trim_end().to_owned());
    }
    insta::assert_snapshot!(headlines.join("\n\n"));
}

#[tokio::test]
async fn advice_for_containers_names_their_own_tools() {
    for (platform, tool) in [(Platform::Docker, "docker "), (Platform::Kubernetes, "kubectl ")] {
        let mut advice = String::new();
        for (_, fault) in BAD_STATES {
            advice += &status_text(&status_on(platform, fault).await, Palette::Plain);
        }
        assert!(advice.contains(tool), "{advice}");
        for of_hosts in ["systemctl", "journalctl -u", "sudo "] {
            assert!(!advice.contains(of_hosts), "{advice}");
        }
    }
}

#[tokio::test]
async fn reinit_is_not_suggested_while_the_primary_is_down() {
    let status = status_with(|_, reports| {
        reports[0].process = Process::Down { clean: false };
        report_on_third(reports, HealthCode::RepairFailing, "PostgreSQL does not stream from n1");
    });
    let text = status_text(&status.await, Palette::Plain);
    assert!(text.contains("REPAIR_FAILING") && !text.contains("reinit"), "{text}");
}

#[tokio::test]
async fn a_standby_that_streams_without_a_raft_leader_does_not_know() {
    let mut node = TestNode::standby();
    node.observes(9_000, standby(900));
    let status = status_at(&node, 9_000, vec![]).await;
    assert_eq!(status.health.verdict, Verdict::Unknown);
    assert_eq!(status.failover, None);
}

#[tokio::test]
async fn a_member_that_is_giving_up_its_vote_is_named() {
    let status = status_with(|control, _| {
        control.members.get_mut(&NodeId(3)).unwrap().tags.no_vote = true;
    });
    let health = status.await.health;
    assert_eq!(health.failing(HealthCode::VoterLeaving).unwrap().members, ["n3"]);
}
