//! The DNS names used in a cluster's certificates.

use crate::ids::NodeId;

/// The suffix of the names in member certificates and in user certificates issued by `pg_replica
/// certs`.
pub const DOMAIN: &str = ".pg-replica";

/// The name in a member's certificate, such as `n2.main.pg-replica`.
#[must_use]
pub fn member_name(node: NodeId, cluster: &str) -> String {
    format!("{node}.{cluster}{DOMAIN}")
}

/// The wildcard name that matches every member, such as `*.main.pg-replica`.
#[must_use]
pub fn wildcard_name(cluster: &str) -> String {
    format!("*.{cluster}{DOMAIN}")
}

/// Whether this is a member name or wildcard name, regardless of the cluster.
#[must_use]
pub fn is_server_name(name: &str) -> bool {
    let cluster = name.strip_suffix(DOMAIN).and_then(|rest| rest.strip_prefix("*."));
    cluster.is_some() || parse_member_name(name).is_some()
}

/// The certificate name that is granted the admin role when the cluster is created.
#[must_use]
pub fn admin_name(cluster: &str) -> String {
    format!("admin.{cluster}{DOMAIN}")
}

/// The inverse of [`member_name`]. Returns `None` for any other name.
#[must_use]
pub fn parse_member_name(name: &str) -> Option<(NodeId, &str)> {
    let (node, cluster) = name.strip_suffix(DOMAIN)?.split_once('.')?;
    let node = node.parse().ok()?;
    (member_name(node, cluster) == name).then_some((node, cluster))
}
