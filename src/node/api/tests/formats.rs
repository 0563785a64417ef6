//! Routers and the CLI must be able to parse responses from both older and newer releases.

use pg_replica_protocol::ids::NodeId;
use serde_json::{Value, json};

use crate::api::{MemberRole, PostgresState, RoutePage, Status};

const ROUTE: &str = include_str!("../../../../tests/formats/0.1.0/route.json");
const STATUS: &str = include_str!("../../../../tests/formats/0.1.0/status.json");

fn assert_only_adds(written: &Value, frozen: &Value) {
    if let Some(fields) = frozen.as_object() {
        fields.iter().for_each(|(name, it)| assert_only_adds(written.get(name).expect(name), it));
    } else if let Some(items) = frozen.as_array() {
        items.iter().enumerate().for_each(|(index, it)| assert_only_adds(&written[index], it));
    } else {
        assert_eq!(written, frozen);
    }
}

#[test]
fn frozen_pages_are_read_and_keep_all_their_fields() {
    let route: RoutePage = serde_json::from_str(ROUTE).unwrap();
    assert_only_adds(&json!(route), &ROUTE.parse().unwrap());
    let status: Status = serde_json::from_str(STATUS).unwrap();
    assert_only_adds(&json!(status), &STATUS.parse().unwrap());
}

#[test]
fn a_later_release_can_add_fields_roles_and_states() {
    let later = r#"{"later": 1,"#;
    let route: RoutePage = serde_json::from_str(&ROUTE.replacen('{', later, 1)).unwrap();
    assert_eq!(route.primary, Some(NodeId(1)));
    let mut page: Value = STATUS.replace('{', later).parse().unwrap();
    // This object maps names to disks, so any key added by a later release must also be a disk.
    let disks = &mut page["members"][0]["disks"];
    disks["later"] = disks["data"].clone();
    page["members"][0]["role"] = json!("later");
    page["members"][0]["state"] = json!("later");
    let status: Status = serde_json::from_value(page).unwrap();
    let member = &status.members[0];
    assert_eq!((member.role, member.state), (MemberRole::Unknown, PostgresState::Unknown));
}
