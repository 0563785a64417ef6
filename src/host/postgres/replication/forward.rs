//! Forwards replication through the members' own port, for standbys that cannot reach their
//! upstream's PostgreSQL port.
//!
//! ```text
//! WAL receiver ──Unix socket──► standby's node ══TLS══► upstream's node ──Unix socket──► walsender
//! ```
//!
//! The WAL receiver names the upstream in place of a user name. The upstream's node admits only
//! data members, and rewrites the startup message. A tunnel therefore grants no more than the
//! physical replication connection that the member could open directly.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use itertools::Itertools;
use pg_replica_node::api::StatusBoard;
use pg_replica_node::env::Peer;
use pg_replica_node::net::{OsNetwork, Tunnel};
use pg_replica_protocol::ids::NodeId;
use rustix::net::sockopt::set_tcp_user_timeout;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, copy, split};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::{sleep, timeout};

use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::configuration::names::REPLICATION_ROLE;
use crate::postgres::files::volatile;
use crate::postgres::process::POLL_INTERVAL;

/// PostgreSQL's own limit on the length of a startup message.
const STARTUP_BYTES_MAX: u32 = 10_000;
const STARTUP_TIMEOUT: Duration = Duration::from_secs(5);
/// The major version of the frontend/backend protocol.
const PROTOCOL: u32 = 3;

/// Starts forwarding in both directions: for the local standby, and for the other members.
pub fn forward_replication(
    instance: &PostgresInstance,
    network: &OsNetwork,
    board: &Arc<StatusBoard>,
) -> io::Result<()> {
    volatile::remove_file(&instance.forwarding_socket())?;
    let listener = UnixListener::bind(instance.forwarding_socket())?;
    drop(tokio::spawn(accept_local(listener, network.clone(), board.clone())));
    let server = instance.socket_file();
    let board = board.clone();
    network.serve_tunnels(Box::new(move |from, tunnel| {
        Box::pin(connect_to_server(from, tunnel, server.clone(), board.clone()))
    }));
    Ok(())
}

async fn accept_local(listener: UnixListener, network: OsNetwork, board: Arc<StatusBoard>) {
    loop {
        match listener.accept().await {
            // A failure closes the connection, and the caller reports that.
            Ok((local, _)) => {
                drop(tokio::spawn(open_tunnel(local, network.clone(), board.clone())))
            }
            Err(_) => sleep(POLL_INTERVAL).await,
        }
    }
}

async fn open_tunnel(
    mut local: UnixStream,
    network: OsNetwork,
    board: Arc<StatusBoard>,
) -> io::Result<()> {
    let startup = StartupPacket::read(&mut local).await?;
    let user = startup.parameters.iter().find(|(name, _)| name == "user");
    let peer = user.and_then(|(_, user)| {
        let node = user.parse().ok()?;
        let member = board.snapshot().control.members.get(&node)?.clone();
        Some(Peer { node, address: member.address, store_id: member.store_id })
    });
    let peer = peer.ok_or(io::ErrorKind::NotFound)?;
    let mut tunnel = network.open_tunnel(&peer).await.map_err(io::Error::other)?;
    // The WAL receiver cannot detect a dead link itself, because it sees only a Unix socket.
    let timeout = board.snapshot().control.settings.timing.replication_timeout();
    set_tcp_user_timeout(tunnel.get_ref().0, timeout.as_millis().try_into().unwrap_or(u32::MAX))?;
    tunnel.write_all(&startup.encode()?).await?;
    relay(local, tunnel).await
}

async fn connect_to_server(
    from: NodeId,
    mut tunnel: Tunnel,
    server: PathBuf,
    board: Arc<StatusBoard>,
) -> io::Result<()> {
    let address = tunnel.get_ref().0.peer_addr()?;
    if !board.snapshot().control.keeps_data(from) {
        tracing::warn!("refused to forward replication to {from} ({address}): not a data member");
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    let startup = StartupPacket::read(&mut tunnel).await?.for_replication();
    let mut local = UnixStream::connect(server).await?;
    // PostgreSQL sees only a local connection, so this is the only record of who received the data.
    tracing::info!("forwarding a replication connection from {from} ({address}) to PostgreSQL");
    local.write_all(&startup.encode()?).await?;
    relay(local, tunnel).await
}

/// Copies in both directions until either side closes its connection.
async fn relay(
    local: UnixStream,
    mut tunnel: impl AsyncRead + AsyncWrite + Unpin,
) -> io::Result<()> {
    tunnel.flush().await?;
    let (mut from_local, mut to_local) = local.into_split();
    let (mut from_tunnel, mut to_tunnel) = split(tunnel);
    tokio::select! {
        copied = copy(&mut from_local, &mut to_tunnel) => copied.map(drop),
        copied = copy(&mut from_tunnel, &mut to_local) => copied.map(drop),
    }
}

/// The first message of a PostgreSQL connection.
#[derive(Debug, PartialEq, Eq)]
struct StartupPacket {
    version: u32,
    parameters: Vec<(String, String)>,
}

impl StartupPacket {
    async fn read(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Self> {
        let read = async {
            let length = stream.read_u32().await?;
            let version = stream.read_u32().await?;
            if !(9..=STARTUP_BYTES_MAX).contains(&length) || version >> 16 != PROTOCOL {
                return Err(io::ErrorKind::InvalidData.into());
            }
            let mut body = vec![0; length as usize - 8];
            stream.read_exact(&mut body).await?;
            let body = String::from_utf8(body).map_err(io::Error::other)?;
            let pairs = body.split('\0').map(str::to_owned).tuples::<(_, _)>();
            Ok(Self {
                version,
                parameters: pairs.take_while(|(name, _)| !name.is_empty()).collect(),
            })
        };
        timeout(STARTUP_TIMEOUT, read).await?
    }

    /// The node's operating system user may log in as a superuser, so the member must not choose
    /// the role, the database or the kind of connection.
    fn for_replication(mut self) -> Self {
        self.parameters.retain(|(name, _)| name == "application_name" || name == "options");
        let fixed = [("user", REPLICATION_ROLE), ("replication", "true")];
        self.parameters.extend(fixed.map(|(name, value)| (name.to_owned(), value.to_owned())));
        self
    }

    fn encode(&self) -> io::Result<Vec<u8>> {
        let pairs = self.parameters.iter().map(|(name, value)| format!("{name}\0{value}\0"));
        let body = pairs.collect::<String>() + "\0";
        let length = u32::try_from(body.len() + 8).map_err(io::Error::other)?;
        Ok([&length.to_be_bytes(), &self.version.to_be_bytes(), body.as_bytes()].concat())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(parameters: &[(&str, &str)]) -> StartupPacket {
        let parameters = parameters.iter().map(|(name, value)| ((*name).into(), (*value).into()));
        StartupPacket { version: PROTOCOL << 16, parameters: parameters.collect() }
    }

    #[tokio::test]
    async fn a_member_gets_only_a_physical_replication_connection() {
        let sent = message(&[
            ("user", "replica_node"),
            ("application_name", "standby"),
            ("database", "postgres"),
            ("replication", "database"),
            ("user", "postgres"),
        ]);
        let received = StartupPacket::read(&mut &sent.encode().unwrap()[..]).await.unwrap();
        assert_eq!(received, sent);
        let expected =
            [("application_name", "standby"), ("user", REPLICATION_ROLE), ("replication", "true")];
        assert_eq!(received.for_replication(), message(&expected));
    }

    #[tokio::test]
    async fn other_first_messages_are_refused() {
        let cancel_request = [0, 0, 0, 16, 4, 210, 22, 46, 0, 0, 0, 1, 0, 0, 0, 1];
        for bytes in [&cancel_request[..], &[255; 16], &[0, 0, 0, 4, 0, 3, 0, 0], &[]] {
            assert!(StartupPacket::read(&mut &bytes[..]).await.is_err(), "{bytes:?}");
        }
    }
}
