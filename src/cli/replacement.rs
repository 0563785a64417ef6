//! Replaces a member. The new member gets its own number, but inherits the old member's name and
//! tags.
//!
//! A replacement takes several requests. The next request is always derived from the cluster status
//! alone, so an interrupted replacement can be resumed. This module is used by `pg_replica members
//! replace` and by containers that have lost their volume.

use pg_replica_node::api::requests::{AddMember, ApiRequest, ChangeMember, RemoveMember};
use pg_replica_node::api::{MemberStatus, PostgresState, Status};
use pg_replica_protocol::address::Address;
use pg_replica_protocol::control::MemberChange;
use pg_replica_protocol::ids::NodeId;

/// A member is considered alive if it has reported within this time.
const ALIVE_WITHIN_MS: u64 = 10_000;

/// Identifies the member being replaced and its successor.
pub(crate) struct Replacement {
    pub(crate) old: NodeId,
    pub(crate) new: NodeId,
    /// The new member's peer address.
    pub(crate) address: Address,
    /// The new member's PostgreSQL address, or `None` for a witness.
    pub(crate) postgres: Option<Address>,
}

/// The caller's next step in a replacement.
#[derive(Debug, PartialEq)]
pub(crate) enum ReplacementStep {
    Send(ApiRequest),
    /// The old member is still running, so it is kept until the new member has caught up.
    Wait,
    Done,
}

impl Replacement {
    pub(crate) fn next_step(&self, status: &Status) -> ReplacementStep {
        let member = |node: NodeId| status.members.iter().find(|it| it.number == node);
        let Some(old) = member(self.old) else { return ReplacementStep::Done };
        let Some(new) = member(self.new) else {
            return ReplacementStep::Send(self.make_room_or_add(old));
        };
        let tags = |of: &MemberStatus| MemberChange {
            no_sync: Some(of.tags.no_sync),
            no_load_balance: Some(of.tags.no_load_balance),
            delay_seconds: Some(of.tags.delay_seconds),
            ..MemberChange::default()
        };
        if tags(new) != tags(old) {
            return ReplacementStep::Send(change(new, tags(old)));
        }
        let has_caught_up =
            self.postgres.is_none() || (new.state == PostgresState::Streaming && !new.is_joining);
        if is_alive(old) && !has_caught_up {
            return ReplacementStep::Wait;
        }
        ReplacementStep::Send(RemoveMember(self.old.to_string()).into())
    }

    /// Names and addresses must be unique, so the old member has to release them before the new one
    /// is added. For example, member 3, named `db3`, is renamed to `db3.old-3`. If its successor
    /// will reuse the address `db3:7400`, member 3 is also moved to `n3.db3.invalid:7400`.
    fn make_room_or_add(&self, old: &MemberStatus) -> ApiRequest {
        let address = self.address.to_string();
        let postgres = self.postgres.as_ref().map(ToString::to_string);
        let has_same_address = old.address == address || Some(&old.postgres) == postgres.as_ref();
        let name = name_before(old);
        if name == old.member || has_same_address {
            let lost = |at: &Address| format!("{}:{}", placeholder_host(old, at.host()), at.port());
            let mut release = MemberChange {
                name: Some(name_after(name, old.number)),
                ..MemberChange::default()
            };
            if has_same_address {
                release.address = Some(lost(&self.address));
                release.postgres = self.postgres.as_ref().map(lost);
            }
            return change(old, release);
        }
        let new = AddMember {
            member: self.new.to_string(),
            name: Some(name.to_owned()).filter(|name| name.parse::<NodeId>().is_err()),
            witness: postgres.is_none(),
            priority: Some(old.priority),
            no_failover: old.no_failover,
            no_vote: old.tags.no_vote,
            address,
            postgres,
        };
        new.into()
    }
}

fn change(member: &MemberStatus, change: MemberChange) -> ApiRequest {
    ChangeMember { member: member.number.to_string(), change, force: true }.into()
}

/// Whether the member has reported recently.
pub(crate) fn is_alive(member: &MemberStatus) -> bool {
    member.report_age_ms.is_some_and(|age| age <= ALIVE_WITHIN_MS)
}

/// The temporary name of a member that is being replaced.
pub(crate) fn name_after(name: &str, number: NodeId) -> String {
    format!("{name}.old-{}", number.0)
}

/// The name that a member had before its replacement began.
pub(crate) fn name_before(member: &MemberStatus) -> &str {
    member.member.strip_suffix(&name_after("", member.number)).unwrap_or(&member.member)
}

/// Returns a member's original host. This works even after its addresses have been replaced with
/// placeholders.
pub(crate) fn host_before(member: &MemberStatus) -> String {
    let host = member.address.parse().map(|at: Address| at.host().to_owned()).unwrap_or_default();
    let lost = host.strip_prefix(&format!("{}.", member.number));
    let lost = lost.and_then(|rest| rest.strip_suffix(".invalid"));
    lost.map_or_else(|| host.clone(), |host| host.replace("_-", ":"))
}

/// Encodes a host as a name in the reserved `.invalid` domain, which never resolves. The colons in
/// an IPv6 address are escaped because they are not allowed in host names.
fn placeholder_host(member: &MemberStatus, host: &str) -> String {
    format!("{}.{}.invalid", member.number, host.replace(':', "_-"))
}

#[cfg(test)]
mod tests {
    use pg_replica_protocol::ids::CommandId;
    use serde_json::Value;

    use super::*;

    fn member(number: u64, name: &str, host: &str) -> MemberStatus {
        let [address, postgres] = [7400, 5432].map(|port| format!("{host}:{port}"));
        let member = name.to_owned();
        let number = NodeId(number);
        MemberStatus { member, number, address, postgres, priority: 7, ..MemberStatus::default() }
    }

    /// Summarizes the next step in replacing member 3 with member 4 on `host`.
    fn step(host: &str, members: &[MemberStatus]) -> String {
        let [address, postgres] =
            [7400, 5432].map(|port| format!("{host}:{port}").parse().unwrap());
        let plan =
            Replacement { old: NodeId(3), new: NodeId(4), address, postgres: Some(postgres) };
        let request = match plan.next_step(&Status { members: members.into(), ..Status::default() })
        {
            ReplacementStep::Send(request) => request,
            other @ (ReplacementStep::Wait | ReplacementStep::Done) => return format!("{other:?}"),
        };
        let body: Value = serde_json::from_slice(&request.body(CommandId(1))).unwrap();
        let fields = ["name", "address", "priority"].map(|key| &body[key]);
        let given = fields.iter().filter(|it| !it.is_null()).map(|it| format!(" {it}"));
        format!("{} {}{}", request.method, request.path, given.collect::<String>()).replace('"', "")
    }

    #[test]
    fn a_dead_member_gives_up_its_name_and_address_and_is_removed_at_once() {
        let lost = member(3, "db3.old-3", "n3.fd00_-_-3.invalid");
        assert_eq!((name_before(&lost), &*host_before(&lost)), ("db3", "fd00::3"));
        let host = "[fd00::3]";
        let new = member(4, "db3", host);
        let first = step(host, &[member(3, "db3", host)]);
        assert_eq!(first, format!("PATCH /members/n3 db3.old-3 {}", lost.address));
        assert_eq!(step(host, std::slice::from_ref(&lost)), "POST /members db3 [fd00::3]:7400 7");
        assert_eq!(step(host, &[lost, new.clone()]), "DELETE /members/n3");
        assert_eq!(step(host, &[new]), "Done");
    }

    #[test]
    fn a_living_member_stays_until_the_new_one_has_caught_up() {
        assert_eq!(step("b", &[member(3, "db3", "a")]), "PATCH /members/n3 db3.old-3");
        let old = MemberStatus { report_age_ms: Some(100), ..member(3, "db3.old-3", "a") };
        let new = MemberStatus { state: PostgresState::Streaming, ..member(4, "db3", "b") };
        assert_eq!(
            step("b", &[old.clone(), MemberStatus { is_joining: true, ..new.clone() }]),
            "Wait"
        );
        assert_eq!(step("b", &[old, new]), "DELETE /members/n3");
    }
}
