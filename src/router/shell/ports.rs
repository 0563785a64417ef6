//! Binds the router's listening sockets.
//!
//! Under systemd, TCP sockets are kept in the file descriptor store and outlive the process. New
//! clients therefore wait while the router restarts. This also prevents another local user from
//! taking over the port and collecting client passwords.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::os::fd::{AsFd, FromRawFd};
use std::os::unix::fs::FileTypeExt;
use std::path::Path;

use anyhow::anyhow;
use pg_replica_protocol::address::Address;
use sd_notify::NotifyState::{FdName, FdStore, FdStoreRemove};
use tokio::net::{TcpListener, UnixListener, UnixStream, lookup_host};

/// Sockets inherited from the previous router process. Each socket is removed from the list when it
/// is reused.
pub(super) struct KeptSockets(Vec<std::net::TcpListener>);

impl KeptSockets {
    /// Takes ownership of the sockets passed by systemd. Call this at most once per process.
    pub(super) fn take() -> Self {
        let numbers = sd_notify::listen_fds().into_iter().flatten();
        // SAFETY: systemd passed these descriptors to this process, and nothing else in the process
        // owns them.
        Self(numbers.map(|number| unsafe { FromRawFd::from_raw_fd(number) }).collect())
    }

    async fn bind(&mut self, at: SocketAddr) -> io::Result<TcpListener> {
        if let Some(kept) = self.0.extract_if(.., |it| it.local_addr().ok() == Some(at)).next() {
            kept.set_nonblocking(true)?;
            return TcpListener::from_std(kept);
        }
        let socket = TcpListener::bind(at).await?;
        let _ = sd_notify::notify_with_fds(&[FdStore, FdName(&name_of(at))], &[socket.as_fd()]);
        Ok(socket)
    }
}

/// Releases inherited sockets that are no longer configured. If systemd kept them open, clients
/// connecting to the old address would hang indefinitely.
impl Drop for KeptSockets {
    fn drop(&mut self) {
        for at in self.0.iter().flat_map(std::net::TcpListener::local_addr) {
            let _ = sd_notify::notify(&[FdStoreRemove, FdName(&name_of(at))]);
        }
    }
}

/// Returns the socket's name in systemd's file descriptor store. These names cannot contain colons.
fn name_of(at: SocketAddr) -> String {
    at.to_string().replace(':', "_")
}

pub(super) async fn bind_tcp(
    address: &Address,
    kept: &mut KeptSockets,
) -> anyhow::Result<Vec<TcpListener>> {
    let listen_error =
        |why| anyhow!("could not listen on {address}: {why}; choose another address");
    let mut found: Vec<_> = lookup_host(address.to_string()).await.map_err(listen_error)?.collect();
    found.sort();
    found.dedup();
    let mut sockets = Vec::new();
    let mut last_error = ErrorKind::AddrNotAvailable.into();
    for at in found {
        match kept.bind(at).await {
            Ok(socket) => sockets.push(socket),
            Err(why) if why.kind() == ErrorKind::AddrInUse => return Err(listen_error(why)),
            // Tolerate this error as long as another address works. For example, `localhost`
            // resolves to ::1 even on hosts without IPv6.
            Err(why) => last_error = why,
        }
    }
    if sockets.is_empty() { Err(listen_error(last_error)) } else { Ok(sockets) }
}

pub(super) async fn bind_unix(path: &Path) -> anyhow::Result<UnixListener> {
    let is_socket = path.symlink_metadata().is_ok_and(|file| file.file_type().is_socket());
    // Remove a stale socket file left by a previous router.
    if is_socket && UnixStream::connect(path).await.is_err() {
        let _ = std::fs::remove_file(path);
    }
    let listen_error =
        |why| anyhow!("could not listen on {}: {why}; choose another path", path.display());
    let socket = UnixListener::bind(path).map_err(listen_error)?;
    tracing::info!("listening on Unix socket {}", path.display());
    Ok(socket)
}
