//! Snapshots of the messages that operators see in logs, in the history and in responses.

use std::collections::BTreeSet;

use super::fixtures::*;
use crate::control::{
    Applied, ClusterRequest, Command, ControlState, EndReason, FencingProof, MemberChange, Mode,
    RequestOutcome, SettingsChange, Timing,
};
use crate::ids::{CommandId, Epoch, Lsn, NodeId, SystemId, Timeline, UnixTime, WalPosition};
use crate::postgres::{SyncStandbys, TimelineOrigin};
use crate::rules::Rules;

const N2: NodeId = NodeId(2);

fn lines<T: ToString>(texts: impl IntoIterator<Item = T>) -> String {
    texts.into_iter().map(|text| text.to_string()).collect::<Vec<_>>().join("\n")
}

fn requests() -> Vec<ClusterRequest> {
    let change = SettingsChange {
        allow_single_copy: None,
        hba: Some(vec!["host all all all ldap ldapbindpasswd=secret".into()]),
        backup: [("s3_key_secret".into(), Some("secret".into()))].into(),
        expected_version: Some(3),
        mode: Some(Mode::QuorumSync),
        timing: Some(Timing::default()),
        max_lag_bytes: Some(1024),
        wait_for_all: None,
        parameters: [("work_mem".into(), Some("8MB".into())), ("jit".into(), None)].into(),
    };
    let member_change = MemberChange {
        address: Some("10.0.0.2:7400".into()),
        no_load_balance: Some(true),
        ..MemberChange::default()
    };
    vec![
        ClusterRequest::Switchover { to: None },
        ClusterRequest::Switchover { to: Some(N2) },
        ClusterRequest::Failover { to: Some(N2), accept_data_loss: false },
        ClusterRequest::Failover { to: Some(N2), accept_data_loss: true },
        ClusterRequest::Pause,
        ClusterRequest::Resume,
        ClusterRequest::Configure(change),
        ClusterRequest::Configure(SettingsChange::default()),
        ClusterRequest::AddMember { node: NodeId(4), member: member(4) },
        ClusterRequest::AddMember { node: NodeId(5), member: witness(5) },
        ClusterRequest::RemoveMember { node: N2 },
        no_failover(2, 50),
        ClusterRequest::ScheduleSwitchover {
            at: UnixTime(1_800_000_000_000),
            from: None,
            to: Some(N2),
        },
        ClusterRequest::CancelSwitchover { scheduled: None },
        ClusterRequest::BeginScheduledSwitchover { scheduled: CommandId(9) },
        ClusterRequest::ChangeMember { node: N2, change: member_change },
    ]
}

#[test]
fn a_request_is_described_in_plain_words() {
    insta::assert_snapshot!(lines(requests()));
}

#[test]
fn a_command_is_described_in_plain_words() {
    let epoch = Epoch(2);
    let sync = SyncStandbys { epoch, confirmations: 1, standbys: [NodeId(1), NodeId(3)].into() };
    let asynchronous = SyncStandbys { epoch, confirmations: 0, standbys: BTreeSet::new() };
    let position = WalPosition { epoch, timeline: Timeline(2), flush_lsn: Lsn(0x402_6D08) };
    let origin = TimelineOrigin { timeline: Timeline(2), epoch, start_lsn: Lsn(0x402_6D08) };
    let elect = |reports: &[u64], sync: &SyncStandbys, proof| Command::Elect {
        after: Epoch(1),
        primary: N2,
        sync: sync.clone(),
        sync_version: 4,
        reports: reports.iter().map(|node| (NodeId(*node), Some(position))).collect(),
        proof,
        absent: [].into(),
    };
    let mut adopting = bootstrap(&[(1, member(1))], Mode::Async);
    if let Command::Bootstrap { adopts, .. } = &mut adopting {
        *adopts = Some(SystemId(7));
    }
    let reasons = [
        EndReason::Silent,
        EndReason::CannotRenew,
        EndReason::NotPromoted,
        EndReason::PostgresFailed("no space left on device".into()),
        EndReason::Operator,
    ];
    let mut commands = vec![bootstrap(&[(1, member(1)), (2, member(2))], Mode::Async), adopting];
    commands.extend(reasons.map(|why| Command::EndEpoch { epoch, why, down: Default::default() }));
    commands.extend([
        Command::StepDown { epoch, why: EndReason::Operator, down: Default::default() },
        elect(&[], &asynchronous, FencingProof::LeaseExpired),
        elect(&[2, 3], &sync, FencingProof::StandbysDetached),
        elect(&[2, 3], &sync, FencingProof::LeaseExpired),
        elect(&[1, 2], &asynchronous, FencingProof::PrimaryStopped),
        Command::Promoted { epoch, system_id: SystemId(7), history: vec![origin] },
        Command::ProposeSync { epoch, version: 5, target: sync.into() },
        Command::SettleSync { epoch, version: 6 },
        Command::Join { epoch, node: NodeId(4) },
        Command::NotePrimaryPosition { epoch, position },
        request(9, ClusterRequest::Switchover { to: Some(N2) }),
        Command::EndSwitchover {
            id: CommandId(9),
            outcome: RequestOutcome::Refused("n2 does not respond".into()),
        },
    ]);
    insta::assert_snapshot!(lines(commands));
}

/// The requests are sent to a cluster of two data members and a witness.
#[test]
fn a_refused_request_says_why_and_what_to_do() {
    let members = [(1, member(1)), (2, member(2)), (3, witness(3))];
    let mut control = ControlState::default();
    let early = request(1, ClusterRequest::Switchover { to: None });
    let mut answers = vec![(early.clone(), control.apply(&early, UnixTime(1), Rules::ALL_KEPT))];
    assert_done(&mut control, &bootstrap(&members, Mode::QuorumSync));
    elect(&mut control, 1);
    promote(&mut control);
    let to = |node| ClusterRequest::Switchover { to: Some(NodeId(node)) };
    let tag = |node| no_failover(node, 1);
    let set = |change| ClusterRequest::Configure(change);
    let short = Timing { lease_ms: 100, ..Timing::default() };
    let requests = [
        to(1),
        to(3),
        to(9),
        ClusterRequest::Resume,
        set(SettingsChange { expected_version: Some(7), ..SettingsChange::default() }),
        set(SettingsChange { timing: Some(short), ..SettingsChange::default() }),
        ClusterRequest::AddMember { node: N2, member: member(2) },
        ClusterRequest::AddMember { node: NodeId(4), member: member(2) },
        ClusterRequest::RemoveMember { node: NodeId(9) },
        ClusterRequest::RemoveMember { node: NodeId(1) },
        ClusterRequest::RemoveMember { node: N2 },
        tag(2),
        tag(9),
        to(2),
        to(2),
    ];
    for (id, given) in (2..).zip(requests) {
        let command = request(id, given);
        answers.push((command.clone(), control.apply(&command, UnixTime(1), Rules::ALL_KEPT)));
    }
    let reused = request(2, ClusterRequest::Pause);
    answers.push((reused.clone(), control.apply(&reused, UnixTime(1), Rules::ALL_KEPT)));
    let remove = request(99, ClusterRequest::RemoveMember { node: N2 });
    end_epoch(&mut control, EndReason::Operator);
    answers.push((remove.clone(), control.apply(&remove, UnixTime(1), Rules::ALL_KEPT)));
    let refused = answers.iter().filter(|(_, answer)| matches!(answer, Applied::Refused(_)));
    assert_eq!(refused.count(), answers.len() - 1, "only the first switchover to n2 is accepted");
    insta::assert_snapshot!(lines(answers.iter().map(|(request, a)| format!("{request}\n  {a}"))));
}

#[test]
fn the_history_of_a_cluster_reads_as_sentences() {
    let mut control = cluster_with_primary(&[1, 2, 3], Mode::QuorumSync);
    assert_done(&mut control, &add(1, 4));
    assert_done(&mut control, &Command::Join { epoch: Epoch(1), node: NodeId(4) });
    assert_done(&mut control, &remove(2, 3));
    assert_done(&mut control, &Command::EndRemoval { id: CommandId(2), is_needed: false });
    for (id, given) in (3..).zip(requests()) {
        let is_about_settings = matches!(
            given,
            ClusterRequest::Pause | ClusterRequest::Resume | ClusterRequest::ChangeMember { .. }
        );
        if is_about_settings {
            assert_done(&mut control, &request(id, given));
        }
    }
    let change = SettingsChange { mode: Some(Mode::Async), ..SettingsChange::default() };
    assert_done(&mut control, &request(50, ClusterRequest::Configure(change)));
    end_epoch(&mut control, EndReason::Silent);
    elect(&mut control, 4);
    promote(&mut control);
    let entries = control.history.iter().map(|entry| format!("{}: {}", entry.epoch.0, entry.what));
    insta::assert_snapshot!(lines(entries));
}

#[test]
fn an_outcome_is_described_in_plain_words() {
    let outcomes = [
        RequestOutcome::Pending,
        RequestOutcome::Done(String::new()),
        RequestOutcome::Done("n2 is primary".into()),
        RequestOutcome::Refused("n2 is a witness".into()),
        RequestOutcome::Unknown("n2 did not answer".into()),
    ];
    insta::assert_snapshot!(lines(outcomes.into_iter().map(Applied::Repeated)));
}
