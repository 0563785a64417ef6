//! Connection strings (`primary_conninfo`) and the addresses in them.

use pg_replica_node::net::host_names::last_ip_address;
use pg_replica_protocol::certificate_names::member_name;
use pg_replica_protocol::postgres::Upstream;

use super::instance::PostgresInstance;
use super::names::{REPLICATION_ROLE, application_name};
use super::tls::ServerTls;

/// We use this connection option to store the member's registered address. libpq ignores this
/// option unless Kerberos is used.
const ADDRESS: &str = "krbsrvname";

/// The port in the name of the Unix socket on which the node forwards replication. A drill uses 1.
pub(crate) const FORWARDING_PORT: u16 = 2;

/// Builds `primary_conninfo` for this member. `wal_sender_timeout` is set per connection rather
/// than globally, because subscribers and backup tools may need a longer timeout.
pub(crate) fn primary_conninfo(instance: &PostgresInstance, upstream: &Upstream) -> String {
    let name = application_name(instance.node, upstream.epoch);
    let timeout_ms = upstream.timeout.as_millis();
    let server = if upstream.is_forwarded {
        let Upstream { node, address, .. } = upstream;
        let directory = instance.socket_directory();
        let directory = directory.display();
        format!("host={directory} port={FORWARDING_PORT} {ADDRESS}={address} user={node}")
    } else {
        // The receiver sends its status every second, so the kernel can tell a dead link from a
        // slow one. `wal_receiver_timeout` cannot, because it counts only complete messages.
        format!("{} tcp_user_timeout={timeout_ms}", server_conninfo(instance, upstream))
    };
    format!("{server} application_name={name} options=-cwal_sender_timeout={timeout_ms}ms")
}

/// The connection string that PostgreSQL's tools use to reach another member's server.
pub(crate) fn conninfo(instance: &PostgresInstance, upstream: &Upstream) -> String {
    let timeout_ms = (upstream.timeout * 2).as_millis();
    format!("{} tcp_user_timeout={timeout_ms}", server_conninfo(instance, upstream))
}

/// `hostaddr` is the IP address at which the node last reached the server, which avoids a DNS
/// lookup. A WAL receiver that is blocked in a DNS lookup cannot be stopped, and would hold up an
/// election. `host` is used only to verify the server's certificate.
fn server_conninfo(instance: &PostgresInstance, upstream: &Upstream) -> String {
    let (host, port) = host_and_port(&upstream.address).unwrap_or((&upstream.address, 5432));
    let ip = last_ip_address(&upstream.address).map_or(host.to_owned(), |ip| ip.to_string());
    let name = member_name(upstream.node, &instance.cluster);
    let [authority, own, _] = ServerTls::files(&instance.home);
    let authority = authority.display();
    let own = own.display();
    let address = &upstream.address;
    format!(
        "host={name} hostaddr={ip} port={port} {ADDRESS}={address} user={REPLICATION_ROLE} \
         connect_timeout=3 keepalives_idle=2 keepalives_interval=1 keepalives_count=3 \
         sslmode=verify-full sslrootcert={authority} sslcert={own} sslkey={own} \
         gssencmode=disable"
    )
}

/// The value of a key in a connection string.
pub(crate) fn value_of<'a>(conninfo: &'a str, key: &str) -> Option<&'a str> {
    conninfo.split(' ').find_map(|word| word.strip_prefix(key)?.strip_prefix('='))
}

/// The host and port of the server in a connection string; `None` if the string is empty.
pub(crate) fn address_in(conninfo: &str) -> Option<(&str, u16)> {
    host_and_port(value_of(conninfo, ADDRESS)?)
}

/// Whether the connection goes through the local node.
pub(crate) fn is_forwarded(conninfo: &str) -> bool {
    value_of(conninfo, "host").is_some_and(|host| host.starts_with('/'))
}

/// Splits `host:port`. An IPv6 address may be in brackets.
pub(crate) fn host_and_port(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    Some((host.trim_start_matches('[').trim_end_matches(']'), port.parse().ok()?))
}
