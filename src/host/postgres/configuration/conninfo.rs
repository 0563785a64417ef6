//! Connection strings (`primary_conninfo`) and the addresses in them.

use pg_replica_node::net::host_names::last_ip_address;
use pg_replica_protocol::certificate_names::member_name;
use pg_replica_protocol::postgres::{Upstream, WAL_SENDER_TIMEOUT};

use super::instance::PostgresInstance;
use super::names::{REPLICATION_ROLE, application_name};
use super::tls::ServerTls;

/// The key under which a connection string keeps the host of the member's recorded address. It has
/// an effect only with Kerberos.
const HOST: &str = "krbsrvname";

/// `primary_conninfo` for this member's standby. It sets `wal_sender_timeout` for this connection
/// only: a subscriber or a backup may be silent for longer.
pub(crate) fn primary_conninfo(instance: &PostgresInstance, upstream: &Upstream) -> String {
    let name = application_name(instance.node, upstream.epoch);
    format!(
        "{} application_name={name} options=-cwal_sender_timeout={}ms",
        conninfo(instance, upstream),
        WAL_SENDER_TIMEOUT.as_millis()
    )
}

/// How PostgreSQL's programs connect to another member's server.
///
/// They get the IP address at which the node has just reached that server, so they need no DNS. A
/// WAL receiver that waits for DNS cannot be stopped, and an election would wait with it. `host` is
/// then only the name that the server's certificate must have.
pub(crate) fn conninfo(instance: &PostgresInstance, upstream: &Upstream) -> String {
    let (host, port) = host_and_port(&upstream.address).unwrap_or((&upstream.address, 5432));
    let ip = last_ip_address(&upstream.address).map_or(host.to_owned(), |ip| ip.to_string());
    let name = member_name(upstream.node, &instance.cluster);
    let [authority, own, _] = ServerTls::files(&instance.home);
    let (authority, own) = (authority.display(), own.display());
    format!(
        "host={name} hostaddr={ip} port={port} {HOST}={host} user={REPLICATION_ROLE} \
         connect_timeout=3 keepalives_idle=2 keepalives_interval=1 keepalives_count=3 \
         tcp_user_timeout=5000 sslmode=verify-full sslrootcert={authority} sslcert={own} \
         sslkey={own} gssencmode=disable"
    )
}

/// The value of a key in a connection string.
pub(crate) fn value_of<'a>(conninfo: &'a str, key: &str) -> Option<&'a str> {
    conninfo.split(' ').find_map(|word| word.strip_prefix(key)?.strip_prefix('='))
}

/// The host and port in a connection string; `None` if it is empty.
pub(crate) fn address_in(conninfo: &str) -> Option<(&str, u16)> {
    Some((value_of(conninfo, HOST)?, value_of(conninfo, "port")?.parse().ok()?))
}

/// Splits `host:port`. An IPv6 address may be in brackets.
pub(crate) fn host_and_port(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    Some((host.trim_start_matches('[').trim_end_matches(']'), port.parse().ok()?))
}
