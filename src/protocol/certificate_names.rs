//! The names in the certificates of a cluster.

use crate::ids::NodeId;

/// How the names of members end, and those that `pg_replica certs` gives to people.
pub const DOMAIN: &str = ".pg-replica";

/// The name of a member: `n2.main.pg-replica`.
#[must_use]
pub fn member_name(node: NodeId, cluster: &str) -> String {
    format!("{node}.{cluster}{DOMAIN}")
}

/// The name that stands for every member: `*.main.pg-replica`.
#[must_use]
pub fn wildcard_name(cluster: &str) -> String {
    format!("*.{cluster}{DOMAIN}")
}

/// Whether a server with this name is a member of some cluster.
#[must_use]
pub fn is_server_name(name: &str) -> bool {
    let cluster = name.strip_suffix(DOMAIN).and_then(|rest| rest.strip_prefix("*."));
    cluster.is_some() || parse_member_name(name).is_some()
}

/// The name of the first administrator.
#[must_use]
pub fn admin_name(cluster: &str) -> String {
    format!("admin.{cluster}{DOMAIN}")
}

/// The member and its cluster, if this is the name of a member.
#[must_use]
pub fn parse_member_name(name: &str) -> Option<(NodeId, &str)> {
    let (node, cluster) = name.strip_suffix(DOMAIN)?.split_once('.')?;
    let node = node.parse().ok()?;
    (member_name(node, cluster) == name).then_some((node, cluster))
}
