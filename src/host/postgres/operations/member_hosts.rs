//! Keeps the server informed of the members' IP addresses, so that it can tell their hosts from
//! those of the applications (`extension/port_activity.c`).

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use pg_replica_node::api::StatusBoard;
use pg_replica_node::net::host_names::last_ip_address;

use crate::OsClock;

use super::ManagedServer;

/// The members ping each other every second, which is when a host name gets a new address.
const INTERVAL: Duration = Duration::from_secs(1);

/// Runs until the node exits.
pub(super) async fn publish_member_hosts(server: Arc<ManagedServer>, board: Arc<StatusBoard>) {
    loop {
        OsClock.tick(INTERVAL).await;
        let control = board.snapshot().control.clone();
        let hosts = control.members.values().filter_map(|member| ip_address(&member.address));
        // If this fails, lease renewals fail too, and those are reported.
        let _ = server.lease_file().set_member_hosts(hosts.collect());
    }
}

fn ip_address(address: &str) -> Option<IpAddr> {
    address.parse().map_or_else(|_| last_ip_address(address), |it: SocketAddr| Some(it.ip()))
}
