//! Parameters, IDs and addresses that could harm the cluster.

use super::fixtures::*;
use crate::control::{
    Applied, ClusterRequest, Command, ControlState, Member, MemberChange, Mode, RequestOutcome,
    SettingsChange,
};
use crate::ids::{CommandId, NodeId, UnixTime};
use crate::rules::Rules;

const NOW_MS: u64 = 1_800_000_000_000;
const DAY_MS: u64 = 86_400_000;

fn set(id: u64, name: &str, value: Option<&str>) -> Command {
    let parameters = [(name.to_owned(), value.map(str::to_owned))].into();
    request(
        id,
        ClusterRequest::Configure(SettingsChange { parameters, ..SettingsChange::default() }),
    )
}

#[test]
fn a_harmful_parameter_is_refused_and_changes_nothing() {
    let mut control = cluster_with_primary(&[1, 2, 3], Mode::Async);
    let before = control.settings.clone();
    let harmful = [
        ("application_name", "a'\nfsync = off", "one line"),
        ("application_name", "a\0", "one line"),
        ("FSync", "off", "pg_replica sets it"),
        ("pg_replica.sync_epoch", "9", "pg_replica sets it"),
        ("pg_replica.router_support", "disabled", "must be \"on\" or \"off\""),
        ("pg_replica.Commit_Fence", "", "must be \"on\" or \"off\""),
        ("pg_replica.allow_scram_relay", "2", "must be \"on\" or \"off\""),
        ("pg_replica.drain_timeout", "5s", "at most 4s"),
        ("pg_replica.drain_timeout", "long", "with a unit"),
        ("Include_Dir", "/tmp", "not the name"),
        ("a.b.c", "1", "not the name"),
        ("1a", "1", "not the name"),
        ("", "1", "not the name"),
        ("WAL_level", "Minimal", "cannot replicate"),
        ("max_wal_senders", "0", "at least 10"),
        ("max_wal_senders", "010", "at least 10"),
        ("max_replication_slots", "0", "at least 10"),
        ("max_connections", "1", "at least 10"),
        ("wal_receiver_timeout", "1", "at least 1s"),
        ("recovery_min_apply_delay", "1h", "must be 0"),
    ];
    for ((name, value, why), id) in harmful.into_iter().zip(1..) {
        assert_refused(&mut control, &set(id, name, Some(value)), why);
    }
    assert_eq!(control.settings, before);
}

#[test]
fn a_parameter_can_always_be_corrected_in_any_case() {
    let mut control = cluster_with_primary(&[1, 2, 3], Mode::Async);
    control.settings.parameters.insert("A b".into(), "\n".into());
    assert_done(&mut control, &set(1, "Work_Mem", Some("1MB")));
    assert_done(&mut control, &set(2, "work_mem", Some("2MB")));
    assert_done(&mut control, &set(3, "a b", None));
    assert_eq!(control.settings.parameters, [("work_mem".into(), "2MB".into())].into());
}

/// Applies a request whose ID was generated at `id_ms`, when the Raft leader's clock reads
/// `leader_ms`.
fn submit(control: &mut ControlState, id_ms: u64, leader_ms: u64) -> Applied {
    let command = set(CommandId::fresh(id_ms, 0).0, "work_mem", Some("1MB"));
    control.apply(&command, UnixTime(leader_ms), Rules::ALL_KEPT)
}

#[test]
fn an_id_of_the_far_future_is_refused_before_anything_is_written() {
    let mut control = cluster_with_primary(&[1, 2, 3], Mode::Async);
    let before = control.clone();
    let answer = submit(&mut control, CommandId((1 << 53) - 1).wall_ms(), NOW_MS);
    assert!(
        matches!(&answer, Applied::Refused(why) if why.to_string().contains("clock")),
        "{answer}"
    );
    assert_eq!(control, before);
}

#[test]
fn no_wrong_clock_blocks_later_requests() {
    let ahead = NOW_MS + 30 * DAY_MS;
    // The cases: the client's clock is ahead, both clocks are ahead, and the leader's is far
    // behind.
    for (client_ms, leader_ms) in [(ahead, NOW_MS), (ahead, ahead), (NOW_MS, 0)] {
        let mut control = cluster_with_primary(&[1, 2, 3], Mode::Async);
        assert_eq!(submit(&mut control, NOW_MS - 1, NOW_MS), Applied::Done);
        assert_eq!(submit(&mut control, client_ms, leader_ms), Applied::Done);
        if client_ms == ahead {
            for ms in 1..400 {
                assert_eq!(submit(&mut control, client_ms + ms, leader_ms + ms), Applied::Done);
            }
        }
        for ms in NOW_MS + 1_000..NOW_MS + 1_400 {
            assert_eq!(submit(&mut control, ms, ms), Applied::Done, "{client_ms}, {leader_ms}");
        }
        let repeated = submit(&mut control, NOW_MS + 1_000, NOW_MS + 2_000);
        assert!(matches!(repeated, Applied::Repeated(RequestOutcome::Unknown(_))), "{repeated}");
    }
}

#[test]
fn an_address_that_nobody_can_connect_to_is_refused() {
    let mut control = cluster_with_primary(&[1, 2, 3], Mode::Async);
    let wrong = ["nonsense", "a user=x:5432", "db:0", "0.0.0.0:5432", "127.0.0.1:5432"];
    for (postgres, id) in wrong.into_iter().zip((1..).step_by(2)) {
        let address = "db4:7400".to_owned();
        let postgres = postgres.to_owned();
        let member = Member { address: address.clone(), postgres: postgres.clone(), ..member(4) };
        let add = ClusterRequest::AddMember { node: NodeId(4), member };
        assert_refused(&mut control, &request(id, add), "address");
        let address = Some(address);
        let postgres = Some(postgres);
        let change = MemberChange { address, postgres, ..MemberChange::default() };
        let change = ClusterRequest::ChangeMember { node: NodeId(2), change };
        assert_refused(&mut control, &request(id + 1, change), "address");
    }
}

#[test]
fn a_switchover_to_the_primary_is_not_scheduled() {
    let mut control = cluster_with_primary(&[1, 2, 3], Mode::Async);
    let schedule =
        ClusterRequest::ScheduleSwitchover { at: UnixTime(9), from: None, to: Some(NodeId(1)) };
    assert_refused(&mut control, &request(1, schedule), "n1 is already the primary");
}
