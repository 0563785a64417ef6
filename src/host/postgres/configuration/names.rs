//! The names that members use inside PostgreSQL: roles, databases, `application_name` and slots.

use pg_replica_node::event_log;
use pg_replica_protocol::ids::{Epoch, NodeId};

/// The role that the node uses on its own host. (PostgreSQL reserves names that begin with `pg_`.)
pub const NODE_ROLE: &str = "replica_keeper";
/// The role that members use to stream, copy and rewind from each other.
pub(crate) const REPLICATION_ROLE: &str = "replica_streamer";
/// The role that `pg_replica drill` connects as. It is an ordinary client role, but authenticates
/// with a member certificate.
pub const DRILL_ROLE: &str = "replica_drill";

/// The databases that the node tries to connect to, in order of preference. Users may drop or
/// rename any of them, or disallow connections.
pub(crate) const DATABASES: [&str; 3] = ["postgres", event_log::DATABASE, TEMPLATE];
/// This database is used only as a last resort, because `CREATE DATABASE` fails while a session is
/// connected to the template.
pub(crate) const TEMPLATE: &str = "template1";

/// The `application_name` of a member's WAL receiver. The name includes the epoch, and
/// `synchronous_standby_names` only lists names for one epoch. A standby that connected in a
/// different epoch therefore cannot confirm a commit.
pub(crate) fn application_name(node: NodeId, epoch: Epoch) -> String {
    format!("pg_replica_{node}_{epoch}")
}

/// The inverse of [`application_name`]. Returns `None` for any other name.
pub(crate) fn parse_application_name(name: &str) -> Option<(NodeId, Epoch)> {
    let (node, epoch) = name.strip_prefix("pg_replica_n")?.split_once("_e")?;
    Some((NodeId(node.parse().ok()?), Epoch(epoch.parse().ok()?)))
}

/// The replication slot that retains WAL for a member.
pub(crate) fn slot_name(node: NodeId) -> String {
    format!("pg_replica_{node}")
}

/// Returns the member that a slot belongs to, or `None` if it is not a member slot.
pub(crate) fn parse_slot_name(slot: &str) -> Option<NodeId> {
    let node = NodeId(slot.strip_prefix("pg_replica_n")?.parse().ok()?);
    (slot_name(node) == slot).then_some(node)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_application_name_contains_the_member_and_the_epoch() {
        let name = application_name(NodeId(12), Epoch(345));
        assert_eq!(parse_application_name(&name), Some((NodeId(12), Epoch(345))));
        for name in ["walreceiver", "pg_replica_n1", "pg_replica_n1_e", "pg_replica_nx_e1", ""] {
            assert_eq!(parse_application_name(name), None, "{name}");
        }
    }

    #[test]
    fn a_slot_name_contains_the_member() {
        assert_eq!(parse_slot_name(&slot_name(NodeId(12))), Some(NodeId(12)));
        for other in ["pg_replica_n", "pg_replica_n01", "pg_replica_n1_e2", "backup", ""] {
            assert_eq!(parse_slot_name(other), None, "{other}");
        }
    }
}
