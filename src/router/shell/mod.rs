//! The router's sockets and timers. It runs on one thread, with one task for each client.
#![allow(clippy::disallowed_methods, reason = "the shell does not run in the simulator")]

mod cluster;
mod connection;
mod copy;
mod login;
mod metrics;
mod relay;
mod tls;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io::ErrorKind;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pg_replica_node::http;
use pg_replica_node::sockets::Tcp;
use pg_replica_protocol::address::Address;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::net::{TcpListener, UnixListener, UnixStream, lookup_host};
use tokio::time::sleep;

use cluster::Cluster;
use connection::{Connection, Stream};
use metrics::Metrics;
use relay::Cancellation;
pub use tls::CertificateFiles;

/// How long a request waits for a primary.
const WAIT_LIMIT: Duration = Duration::from_secs(30);
/// The pause after a failed `accept`, usually because the process has no free file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Where clients connect.
#[derive(Clone, Debug)]
pub enum Listen {
    /// At every IP address of this name.
    Tcp(Address),
    /// At this Unix socket.
    Unix(PathBuf),
}

/// What the command line says.
#[derive(Clone, Debug)]
pub struct Options {
    /// The HTTP interfaces of some members, as `host:port`.
    pub members: Vec<String>,
    /// The certificates.
    pub tls: CertificateFiles,
    /// Where clients reach the primary.
    pub listen: Vec<Listen>,
    /// Where clients reach a standby.
    pub listen_standbys: Vec<Listen>,
    /// Where Prometheus finds the metrics.
    pub metrics: Option<Address>,
}

/// What all tasks share.
struct Shared {
    cluster: Cluster,
    counts: Metrics,
    /// The sessions, by the keys with which their clients cancel requests.
    cancellations: Mutex<BTreeMap<[u8; 8], Arc<Cancellation>>>,
}

/// What happens to the clients of a socket.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Service {
    Sessions,
    /// Other hosts can connect, and must not be asked for a password in clear text.
    CopyToPrimary,
    CopyToStandby,
}

enum Listener {
    Tcp(TcpListener),
    Unix(UnixListener),
}

/// A router whose ports are open.
pub struct Router {
    shared: Arc<Shared>,
    listeners: Vec<(Listener, Service)>,
    metrics: Vec<TcpListener>,
}

impl Router {
    /// Reads the certificates and opens the ports. An error is a sentence for the user.
    pub async fn open(options: Options) -> Result<Self, String> {
        // Each session needs two file descriptors.
        let maximum = getrlimit(Resource::Nofile).maximum;
        let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
        let cluster = Cluster::new(options.members, options.tls)?;
        let mut listeners = Vec::new();
        let to_primary = options.listen.iter().map(|at| (at, Service::Sessions));
        let to_standbys = options.listen_standbys.iter().map(|at| (at, Service::CopyToStandby));
        for (at, service) in to_primary.chain(to_standbys) {
            match at {
                Listen::Unix(path) => listeners.push((bind_unix(path).await?, service)),
                Listen::Tcp(address) => {
                    let sockets = bind_tcp(address).await?.into_iter();
                    listeners.extend(sockets.map(|socket| with_service(socket, service)));
                }
            }
        }
        let metrics = if let Some(address) = &options.metrics {
            bind_tcp(address).await?
        } else {
            Vec::new()
        };
        let shared =
            Shared { cluster, counts: Metrics::default(), cancellations: Mutex::default() };
        Ok(Self { shared: Arc::new(shared), listeners, metrics })
    }

    /// Serves clients until the future is dropped.
    pub async fn run(self) -> Infallible {
        let shared = self.shared;
        for (listener, service) in self.listeners {
            tokio::spawn(accept(listener, service, shared.clone()));
        }
        for listener in self.metrics {
            tokio::spawn(http::serve::<Tcp>(listener, metrics::pages(shared.clone()), None));
        }
        tokio::spawn(metrics::log_changes(shared.clone()));
        tokio::spawn(cluster::follow_members(shared.clone()));
        cluster::follow_primary(shared).await
    }
}

async fn bind_tcp(address: &Address) -> Result<Vec<TcpListener>, String> {
    let cannot = |why| format!("cannot listen on {address}: {why}; choose another address");
    let mut found: Vec<_> = lookup_host(address.to_string()).await.map_err(cannot)?.collect();
    found.sort();
    found.dedup();
    let (mut sockets, mut last_error) = (Vec::new(), ErrorKind::AddrNotAvailable.into());
    for at in found {
        match TcpListener::bind(at).await {
            Ok(socket) => sockets.push(socket),
            Err(why) if why.kind() == ErrorKind::AddrInUse => return Err(cannot(why)),
            // `localhost` names ::1 also on hosts without IPv6.
            Err(why) => last_error = why,
        }
    }
    if sockets.is_empty() { Err(cannot(last_error)) } else { Ok(sockets) }
}

fn with_service(socket: TcpListener, mut service: Service) -> (Listener, Service) {
    let Ok(at) = socket.local_addr() else {
        return (Listener::Tcp(socket), Service::CopyToPrimary);
    };
    if service == Service::Sessions && !at.ip().to_canonical().is_loopback() {
        tracing::warn!(
            "other hosts can reach {at}, so the router only copies bytes there, and a failover \
             closes those sessions; listen on localhost to have them moved"
        );
        service = Service::CopyToPrimary;
    }
    let whom = if service == Service::CopyToStandby { "a standby" } else { "the primary" };
    tracing::info!("clients reach {whom} at {at}");
    (Listener::Tcp(socket), service)
}

async fn bind_unix(path: &Path) -> Result<Listener, String> {
    let is_socket = path.symlink_metadata().is_ok_and(|file| file.file_type().is_socket());
    // An earlier router has left it behind.
    if is_socket && UnixStream::connect(path).await.is_err() {
        let _ = std::fs::remove_file(path);
    }
    let cannot = |why| format!("cannot listen on {}: {why}; choose another path", path.display());
    let socket = UnixListener::bind(path).map_err(cannot)?;
    tracing::info!("clients connect at {}", path.display());
    Ok(Listener::Unix(socket))
}

async fn accept(listener: Listener, service: Service, shared: Arc<Shared>) {
    loop {
        let accepted: std::io::Result<Box<dyn Stream>> = match &listener {
            Listener::Unix(socket) => socket.accept().await.map(|(it, _)| Box::new(it) as _),
            Listener::Tcp(socket) => socket.accept().await.map(|(it, _)| {
                connection::tune(&it);
                Box::new(it) as _
            }),
        };
        let shared = shared.clone();
        match accepted.map(Connection::new) {
            Ok(client) if service == Service::Sessions => {
                tokio::spawn(async move { relay::serve(client, &shared).await });
            }
            Ok(client) => drop(tokio::spawn(async move {
                copy::serve(client, service == Service::CopyToStandby, &shared).await;
            })),
            Err(why) => {
                tracing::warn!("cannot accept a client: {why}; retrying in 100 ms");
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}
