//! Helpers that put a small cluster into a given state.

use std::collections::{BTreeMap, BTreeSet};

use crate::control::{
    Applied, ClusterRequest, Command, ControlState, EndReason, FencingProof, Member, MemberChange,
    MemberKind, MemberTags, Mode, Release, Settings,
};
use crate::ids::{CommandId, Lsn, NodeId, StoreId, SystemId, Timeline, UnixTime, WalPosition};
use crate::postgres::{SyncStandbys, TimelineOrigin};
use crate::rules::Rules;

pub(super) fn member(node: u64) -> Member {
    Member {
        name: None,
        kind: MemberKind::Data,
        address: format!("n{node}"),
        postgres: format!("pg{node}:5432"),
        store_id: StoreId(node),
        priority: 1,
        no_failover: false,
        tags: MemberTags::default(),
        zone: None,
    }
}

pub(super) fn witness(node: u64) -> Member {
    Member { kind: MemberKind::Witness, ..member(node) }
}

pub(super) fn bootstrap(members: &[(u64, Member)], mode: Mode) -> Command {
    let members = members.iter().map(|(node, member)| (NodeId(*node), member.clone()));
    let settings = Settings { mode, ..Settings::default() };
    Command::Bootstrap {
        cluster: "test".into(),
        members: members.collect(),
        settings,
        adopts: None,
        waits_for_first_standby: false,
        grants: None,
        removed_members: BTreeSet::new(),
        release: Release::THIS,
    }
}

#[track_caller]
pub(super) fn assert_done(control: &mut ControlState, command: &Command) {
    assert_eq!(control.apply(command, UnixTime(1), Rules::ALL_KEPT), Applied::Done, "{command}");
}

#[track_caller]
pub(super) fn assert_refused(control: &mut ControlState, command: &Command, part: &str) {
    let checked = control.check_before_proposal(command, Rules::ALL_KEPT);
    let apply = |()| control.apply(command, UnixTime(1), Rules::ALL_KEPT);
    match checked.map_or_else(Applied::Refused, apply) {
        Applied::Refused(why) => {
            assert!(why.to_string().contains(part), "`{why}` does not contain {part:?}")
        }
        other @ (Applied::Done | Applied::Repeated(_)) => panic!("{command}: {other}"),
    }
}

pub(super) fn request(id: u64, request: ClusterRequest) -> Command {
    Command::Operate { id: CommandId(id), request, by: None }
}

pub(super) fn add(id: u64, node: u64) -> Command {
    request(id, ClusterRequest::AddMember { node: NodeId(node), member: member(node) })
}

pub(super) fn remove(id: u64, node: u64) -> Command {
    request(id, ClusterRequest::RemoveMember { node: NodeId(node) })
}

/// A cluster of data members, the first of which was promoted in epoch 1.
pub(super) fn cluster_with_primary(nodes: &[u64], mode: Mode) -> ControlState {
    let members: Vec<(u64, Member)> = nodes.iter().map(|n| (*n, member(*n))).collect();
    let mut control = ControlState::default();
    assert_done(&mut control, &bootstrap(&members, mode));
    elect(&mut control, nodes[0]);
    promote(&mut control);
    control
}

/// Elects `node` as the member with the most WAL, and makes every other candidate a synchronous
/// standby.
pub(super) fn elect(control: &mut ControlState, node: u64) {
    let epoch = control.elected.epoch.next();
    let confirmations = control.confirmations();
    let standbys: BTreeSet<NodeId> =
        control.candidates().filter(|other| confirmations > 0 && *other != NodeId(node)).collect();
    let position = |flush_lsn| {
        let epoch = control.elected.epoch;
        let timeline = Timeline(u32::try_from(epoch.0).expect("small"));
        Some(WalPosition { epoch, timeline, flush_lsn: Lsn(flush_lsn) })
    };
    let reports: BTreeMap<_, _> = control
        .data_members()
        .map(|other| (other, position(if other == NodeId(node) { 200 } else { 100 })))
        .collect();
    let command = Command::Elect {
        after: control.elected.epoch,
        primary: NodeId(node),
        sync: SyncStandbys { epoch, confirmations, standbys },
        sync_version: control.sync.version,
        reports: if control.has_had_primary() { reports } else { BTreeMap::new() },
        proof: FencingProof::LeaseExpired,
        absent: [].into(),
    };
    assert_done(control, &command);
}

/// Records the promotion of the elected primary.
pub(super) fn promote(control: &mut ControlState) {
    let epoch = control.elected.epoch;
    let timeline = Timeline(u32::try_from(epoch.0).expect("small"));
    let start_lsn = Lsn(epoch.0 * 100);
    let mut history = control.timeline_history.clone();
    history.push(TimelineOrigin { timeline, epoch, start_lsn });
    assert_done(control, &Command::Promoted { epoch, system_id: SystemId(7), history });
}

pub(super) fn end_epoch(control: &mut ControlState, why: EndReason) {
    let epoch = control.elected.epoch;
    assert_done(control, &Command::EndEpoch { epoch, why, down: Default::default() });
}

/// A request that tags a member `no_failover` and sets its priority.
pub(super) fn no_failover(node: u64, priority: u32) -> ClusterRequest {
    let priority = Some(priority);
    let no_failover = Some(true);
    let change = MemberChange { priority, no_failover, ..MemberChange::default() };
    ClusterRequest::ChangeMember { node: NodeId(node), change }
}
