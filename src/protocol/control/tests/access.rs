//! Tests of how roles are assigned, and that `apply` enforces them.

use super::fixtures::*;
use crate::control::{AccessRole, Applied, ClusterRequest, Command, Credential, Grant, Mode};
use crate::ids::{CommandId, NodeId, UnixTime};
use crate::rules::Rules;

fn grant(name: &str, role: AccessRole, token_hash: Option<String>) -> ClusterRequest {
    ClusterRequest::Grant { name: name.into(), grant: Grant { role, token_hash } }
}

#[test]
fn a_request_that_was_on_its_way_when_its_author_was_revoked_is_refused_and_recorded() {
    let mut control = cluster_with_primary(&[1, 2, 3], Mode::Async);
    assert_done(&mut control, &request(1, grant("alice", AccessRole::Operator, None)));
    let by = Some(Credential::Certificate("alice".into()).into());
    let of_alice = |id, request| Command::Operate { id: CommandId(id), request, by: by.clone() };
    assert_done(&mut control, &of_alice(2, ClusterRequest::Pause));
    assert_done(&mut control, &request(3, ClusterRequest::Revoke { name: "alice".into() }));
    let late = control.apply(&of_alice(4, ClusterRequest::Resume), UnixTime(0), Rules::ALL_KEPT);
    assert!(matches!(late, Applied::Refused(_)) && control.settings.paused, "{late}");
    let recorded = &control.history.back().unwrap().what;
    assert!(recorded.starts_with("certificate \"alice\" requested: resume"), "{recorded}");
}

#[test]
fn a_member_has_its_role_only_while_it_is_one_and_only_in_its_cluster() {
    let mut control = cluster_with_primary(&[1, 2, 3], Mode::Async);
    assert_done(&mut control, &request(1, ClusterRequest::Revoke { name: "anonymous".into() }));
    for (id, node, member) in [(2, 4, member(4)), (3, 5, witness(5))] {
        assert_done(
            &mut control,
            &request(id, ClusterRequest::AddMember { node: NodeId(node), member }),
        );
    }
    assert_done(&mut control, &request(4, ClusterRequest::RemoveMember { node: NodeId(4) }));
    let role = |name: String| control.role_of(&Credential::Certificate(name));
    let of_member = |node| role(format!("n{node}.{}.pg-replica", control.cluster));
    assert_eq!([1, 5].map(of_member), [AccessRole::Admin, AccessRole::Viewer]);
    assert_eq!([4, 9].map(of_member), [AccessRole::None; 2]);
    assert_eq!(role("n1.other.pg-replica".into()), AccessRole::None);
}

#[test]
fn a_token_and_a_certificate_with_the_same_name_are_different_callers() {
    let mut control = cluster_with_primary(&[1, 2, 3], Mode::Async);
    assert_done(&mut control, &request(1, grant("ci", AccessRole::Admin, Some("a".repeat(64)))));
    assert_eq!(control.role_of(&Credential::Token("ci".into())), AccessRole::Admin);
    assert_eq!(control.role_of(&Credential::Certificate("ci".into())), AccessRole::Viewer);
}

#[test]
fn a_grant_that_could_let_somebody_in_by_mistake_is_refused() {
    let mut control = cluster_with_primary(&[1, 2, 3], Mode::Async);
    let before = control.grants.clone();
    let wrong = [
        grant("anonymous", AccessRole::Operator, None),
        grant("*.example.org", AccessRole::Viewer, None),
        grant("", AccessRole::Viewer, None),
        grant("n9.main.pg-replica", AccessRole::Admin, None),
        grant("ci", AccessRole::Admin, Some("the token itself".into())),
    ];
    for (id, wrong) in (1..).zip(wrong) {
        let applied = control.apply(&request(id, wrong), UnixTime(0), Rules::ALL_KEPT);
        assert!(matches!(applied, Applied::Refused(_)) && control.grants == before, "{id}");
    }
}
