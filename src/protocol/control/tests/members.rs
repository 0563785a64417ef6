//! Tests of membership changes, the choice of voters, and the number of confirmations.

use super::fixtures::*;
use crate::control::{
    ClusterRequest, Command, ControlState, EndReason, Member, MemberChange, MemberKind, Mode,
};
use crate::ids::{CommandId, Epoch, NodeId, StoreId, SystemId};

fn nodes(numbers: &[u64]) -> Vec<NodeId> {
    numbers.iter().map(|n| NodeId(*n)).collect()
}

#[track_caller]
fn assert_voters(control: &ControlState, numbers: &[u64]) {
    assert_eq!(control.voters(), nodes(numbers).into_iter().collect());
}

#[test]
fn the_member_that_was_added_last_waits_for_its_vote_whatever_its_number() {
    let mut control = cluster_with_primary(&[1, 3, 5], Mode::Async);
    assert_done(&mut control, &add(1, 2));
    assert_voters(&control, &[1, 3, 5]);
    assert_done(&mut control, &add(2, 4));
    assert_voters(&control, &[1, 2, 3, 4, 5]);
    assert_done(&mut control, &remove(3, 5));
    assert_voters(&control, &[1, 2, 3]);
    assert_done(&mut control, &remove(4, 3));
    assert_voters(&control, &[1, 2, 4]);
}

#[test]
fn commits_do_not_wait_for_new_members_before_they_vote_and_have_the_data() {
    let mut control = cluster_with_primary(&[1, 2, 3], Mode::QuorumSync);
    assert_done(&mut control, &add(1, 4));
    assert_eq!(control.confirmations(), 1, "n4 does not vote");
    assert_done(&mut control, &add(2, 5));
    assert_eq!(control.confirmations(), 1, "neither n4 nor n5 has the data");
    assert_done(&mut control, &Command::Join { epoch: Epoch(1), node: NodeId(4) });
    assert_done(&mut control, &Command::Join { epoch: Epoch(1), node: NodeId(5) });
    assert_eq!(control.confirmations(), 2);
}

#[test]
fn replacing_a_member_does_not_change_the_number_of_confirmations() {
    let mut control = cluster_with_primary(&[1, 2, 3], Mode::QuorumSync);
    assert_done(&mut control, &add(1, 4));
    assert_done(&mut control, &Command::Join { epoch: Epoch(1), node: NodeId(4) });
    assert_eq!(control.confirmations(), 1);
    assert_done(&mut control, &remove(2, 3));
    assert_done(&mut control, &Command::EndRemoval { id: CommandId(2), is_needed: false });
    assert_eq!(control.confirmations(), 1);
    assert_voters(&control, &[1, 2, 4]);
}

#[test]
fn quorum_sync_never_becomes_async_when_members_change() {
    let mut control = ControlState::default();
    let members = [(1, member(1)), (2, member(2)), (3, witness(3))];
    assert_done(&mut control, &bootstrap(&members, Mode::QuorumSync));
    elect(&mut control, 1);
    promote(&mut control);
    assert_done(&mut control, &add(1, 4));
    assert_refused(&mut control, &remove(2, 2), "have the data");
    assert_done(&mut control, &Command::Join { epoch: Epoch(1), node: NodeId(4) });
    assert_done(&mut control, &remove(3, 2));
    assert_eq!(control.confirmations(), 1);
}

#[test]
fn a_member_with_data_cannot_be_removed_while_there_is_no_primary() {
    let mut control = ControlState::default();
    let members =
        [(1, member(1)), (2, member(2)), (3, member(3)), (4, witness(4)), (5, witness(5))];
    assert_done(&mut control, &bootstrap(&members, Mode::Async));
    elect(&mut control, 1);
    promote(&mut control);
    assert_done(&mut control, &add(1, 6));
    end_epoch(&mut control, EndReason::Silent);
    assert_refused(&mut control, &remove(2, 1), "the next primary may need WAL from n1");
    assert_refused(&mut control, &remove(3, 3), "the next primary may need WAL from n3");
    // n4 is a witness, and n6 has not caught up yet.
    assert_done(&mut control, &remove(4, 4));
    assert_done(&mut control, &remove(5, 6));
    elect(&mut control, 2);
    assert_refused(&mut control, &remove(6, 1), "the next primary may need WAL from n1");
    promote(&mut control);
    assert_done(&mut control, &remove(7, 1));
}

#[test]
fn a_new_member_catches_up_once_and_with_the_current_primary() {
    let mut control = cluster_with_primary(&[1, 2, 3], Mode::Async);
    assert_done(&mut control, &add(1, 4));
    let join = |epoch| Command::Join { epoch: Epoch(epoch), node: NodeId(4) };
    assert_refused(&mut control, &join(2), "the current epoch is 1, not 2");
    assert_done(&mut control, &join(1));
    assert_refused(&mut control, &join(1), "not a new member");
}

#[test]
fn a_new_member_that_becomes_primary_has_the_data() {
    let mut control = cluster_with_primary(&[1, 2, 3], Mode::Async);
    assert_done(&mut control, &add(1, 4));
    end_epoch(&mut control, EndReason::Silent);
    elect(&mut control, 4);
    promote(&mut control);
    assert!(control.joining.is_empty());
}

#[test]
fn a_cluster_of_one_member_is_async_until_it_has_a_standby() {
    let mut control = ControlState::default();
    assert_done(&mut control, &bootstrap(&[(1, member(1))], Mode::QuorumSync));
    assert_eq!((control.settings.mode, control.quorum_sync_after_copy), (Mode::Async, true));
}

#[test]
fn a_cluster_with_one_data_member_cannot_be_bootstrapped_in_quorum_sync() {
    let members = [(1, member(1)), (2, witness(2)), (3, witness(3))];
    assert_refused(
        &mut ControlState::default(),
        &bootstrap(&members, Mode::QuorumSync),
        "quorum-sync needs two",
    );
    assert_done(&mut ControlState::default(), &bootstrap(&members, Mode::Async));
}

#[test]
fn a_member_needs_a_store_id_and_addresses_of_its_own() {
    let without_store_id = |node| Member { store_id: StoreId(0), ..member(node) };
    let mut control = cluster_with_primary(&[1, 2, 3], Mode::Async);
    let add =
        |id, node, member| request(id, ClusterRequest::AddMember { node: NodeId(node), member });
    assert_refused(&mut control, &add(1, 4, without_store_id(4)), "n4 has no store ID");
    let same_server = Member { postgres: "pg2:5432".into(), ..member(4) };
    assert_refused(&mut control, &add(2, 4, same_server.clone()), "the same PostgreSQL address");
    let same_node = Member { address: "n2".into(), ..member(4) };
    assert_refused(&mut control, &add(3, 4, same_node), "the same peer address");
    let witness_there = Member { kind: MemberKind::Witness, ..same_server };
    assert_done(&mut control, &add(4, 4, witness_there));

    let members = [(1, member(1)), (2, without_store_id(2)), (3, member(3))];
    assert_refused(&mut ControlState::default(), &bootstrap(&members, Mode::Async), "n2 has no");
}

#[test]
fn a_primary_that_gets_the_tag_no_failover_stays_primary() {
    let mut control = cluster_with_primary(&[1, 2, 3], Mode::Async);
    assert_done(&mut control, &request(1, no_failover(1, 1)));
    assert_eq!(control.elected.primary, Some(NodeId(1)));
}

#[test]
fn a_members_addresses_and_tags_are_changed_together_or_not_at_all() {
    let mut control = cluster_with_primary(&[1, 2, 3], Mode::QuorumSync);
    let change =
        |id, node, change| request(id, ClusterRequest::ChangeMember { node: NodeId(node), change });
    let moved = MemberChange {
        address: Some("10.0.0.2:7400".into()),
        postgres: Some("10.0.0.2:5432".into()),
        no_sync: Some(true),
        ..MemberChange::default()
    };
    assert_done(&mut control, &change(1, 2, moved.clone()));
    let member = control.members[&NodeId(2)].clone();
    assert_eq!((&*member.address, &*member.postgres), ("10.0.0.2:7400", "10.0.0.2:5432"));
    assert!(member.tags.no_sync && !member.tags.no_load_balance && !member.no_failover);
    assert_refused(&mut control, &change(2, 3, moved), "have the same peer address");
    let tagged = |address: &str, no_failover| MemberChange {
        address: Some(address.into()),
        no_failover: Some(no_failover),
        priority: Some(7),
        ..MemberChange::default()
    };
    assert_done(&mut control, &change(3, 2, tagged("a:7400", true)));
    assert_eq!(control.members[&NodeId(2)], member, "commits may still need n2");
    assert_done(&mut control, &Command::EndRemoval { id: CommandId(3), is_needed: false });
    assert_eq!(control.members[&NodeId(2)].priority, 7);
    let before = control.members.clone();
    assert_refused(&mut control, &change(4, 3, tagged("b:7400", true)), "too few other members");
    assert_refused(&mut control, &change(5, 9, tagged("c:7400", false)), "n9 is not a member");
    assert_refused(&mut control, &change(6, 2, MemberChange::default()), "changes nothing");
    assert_eq!(control.members, before);
}

#[test]
fn a_name_belongs_to_one_member_and_stays_known_after_its_removal() {
    let mut control = cluster_with_primary(&[1, 2, 3], Mode::Async);
    let name = |id, node, name: &str| {
        let change = MemberChange { name: Some(name.into()), ..MemberChange::default() };
        request(id, ClusterRequest::ChangeMember { node: NodeId(node), change })
    };
    assert_done(&mut control, &name(1, 3, "db3"));
    assert_refused(&mut control, &name(2, 2, "db3"), "named db3 already exists");
    assert_refused(&mut control, &name(3, 2, "n3"), "looks like a member ID");
    assert_refused(&mut control, &name(4, 2, "a\"b"), "not a valid member name");
    assert_done(&mut control, &add(5, 4));
    assert_done(&mut control, &remove(6, 3));
    assert_done(&mut control, &name(7, 4, "db3"));
    assert_eq!(control.node_called("db3"), Ok(NodeId(4)));
    assert_eq!(control.names().put_into("n2, n3"), "n2, db3");
}

#[test]
fn members_that_have_swapped_their_addresses_are_recorded_one_after_the_other() {
    let mut control = cluster_with_primary(&[1, 2, 3], Mode::QuorumSync);
    for (number, member) in (1..).zip(control.members.values_mut()) {
        member.address = format!("h{number}:7400");
        member.postgres = format!("h{number}:5432");
    }
    let moved = |node: u64, to: u64| Command::MemberMoved {
        node: NodeId(node),
        from: format!("h{node}:7400"),
        address: format!("h{to}:7400"),
        postgres: format!("h{to}:5432"),
    };
    assert_done(&mut control, &moved(1, 2));
    assert_done(&mut control, &moved(2, 1));
    assert_refused(&mut control, &moved(1, 9), "no longer h1:7400");
    let servers: Vec<&str> = control.members.values().map(|member| &*member.postgres).collect();
    assert_eq!(servers, ["h2:5432", "h1:5432", "h3:5432"]);
}

#[test]
fn a_cluster_that_waits_for_its_first_copy_is_never_in_async_mode() {
    let confirmations = |waits: bool| {
        let mut first = bootstrap(&[1, 2, 3, 4, 5].map(|n| (n, member(n))), Mode::QuorumSync);
        if let Command::Bootstrap { adopts, waits_for_first_standby, .. } = &mut first {
            *adopts = Some(SystemId(7));
            *waits_for_first_standby = waits;
        }
        let mut control = ControlState::default();
        assert_done(&mut control, &first);
        elect(&mut control, 1);
        promote(&mut control);
        (control.sync.setting().unwrap().confirmations, control.confirmations())
    };
    assert_eq!((confirmations(false), confirmations(true)), ((0, 0), (2, 2)));
}
