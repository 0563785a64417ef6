//! Runs unmodified third-party drivers, frameworks, proxies and monitoring tools against a cluster.
//! The tests install their own dependencies.

pub(crate) mod applications;
mod drivers;
mod haproxy;
mod monitoring;
mod patroni_tools;
mod pgbouncer;
mod regression;

use std::net::SocketAddr;

use harness::{Background, Cluster, LIMIT, eventually, free_ports};

/// An address on the loopback interface on which nothing listens yet.
pub(crate) fn free_address() -> SocketAddr {
    let [port] = free_ports();
    SocketAddr::from(([127, 0, 0, 1], port))
}

/// The application's connection string for a proxy at this address.
pub(crate) fn app_url_at(address: SocketAddr) -> String {
    format!("postgresql://app:app@{address}/app")
}

/// Starts PgBouncer in front of `server`, with these additional lines in its configuration.
/// Returns it, and the connection string that leads through it.
pub(crate) fn start_pgbouncer(
    cluster: &Cluster,
    server: SocketAddr,
    settings: &str,
) -> (Background, String) {
    let address = free_address();
    let users = cluster.directory.write("pgbouncer.users", "\"app\" \"app\"\n");
    let config = format!(
        "[databases]\napp = host={} port={}\n\
         [pgbouncer]\nlisten_addr = {}\nlisten_port = {}\nunix_socket_dir =\n\
         auth_type = scram-sha-256\nauth_file = {users}\n{settings}\n",
        server.ip(),
        server.port(),
        address.ip(),
        address.port()
    );
    let mut command = cluster.as_nodes("/usr/sbin/pgbouncer");
    let process = cluster
        .background("pgbouncer", command.arg(cluster.directory.write("pgbouncer.ini", &config)));
    let url = app_url_at(address);
    eventually(LIMIT, "PgBouncer accepts clients", || cluster.try_psql_at(&url, "select"));
    (process, url)
}

/// The health checks of `docs/applications/haproxy.md`.
pub(crate) const RECOMMENDED_CHECKS: &str = "inter 1s fall 2 rise 1";

/// Starts HAProxy, which sends clients to the one of the first three hosts whose `/primary`
/// responds with 200. Returns it, and its address.
pub(crate) fn start_haproxy(cluster: &Cluster, checks: &str) -> (Background, SocketAddr) {
    let address = free_address();
    let mut config = format!(
        "listen primary\n mode tcp\n bind {address}\n\
         timeout connect 1s\n timeout client 30m\n timeout server 30m\n\
         option httpchk OPTIONS /primary\n http-check expect status 200\n\
         default-server {checks} on-marked-down shutdown-sessions\n"
    );
    for (number, host) in (1..=3).zip(&cluster.hosts[1..]) {
        config += &format!(" server n{number} {} check port {}\n", host.postgres, host.api.port());
    }
    let name = format!("haproxy-{}", address.port());
    let mut command = std::process::Command::new("/usr/sbin/haproxy");
    command.args(["-f", &cluster.directory.write(&format!("{name}.cfg"), &config)]);
    (cluster.background(&name, &mut command), address)
}
