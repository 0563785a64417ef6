//! The router's I/O layer, which owns all sockets and timers. It runs on a single thread, with one
//! task per client.
#![allow(clippy::disallowed_methods, reason = "the shell does not run in the simulator")]

mod authentication;
mod cluster;
mod connection;
mod copy;
mod login;
mod member_client;
mod metrics;
mod ports;
mod relay;
mod scram;
mod server_stream;
mod shutdown;
mod tls;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use parking_lot::Mutex;
use pg_replica_node::http;
use pg_replica_node::sockets::Tcp;
use pg_replica_protocol::address::Address;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_rustls::TlsAcceptor;

use crate::message::Problem;

use cluster::Cluster;
use connection::{Connection, Stream};
use metrics::Metrics;
use ports::{KeptSockets, bind_tcp, bind_unix};
use relay::Cancellation;
use shutdown::ShutdownStage;
pub use tls::CertificateFiles;

/// The default for `--max-sessions`.
pub const SESSIONS_MAX: u32 = 10_000;
/// Extra connections allowed beyond the session limit, so that clients can still send cancel
/// requests or receive an error.
const SPARE_CLIENTS: u64 = 32;
/// File descriptors reserved for polling the cluster, so that polling still works when there are
/// many clients.
const OWN_FILES: u64 = 64;
/// The pause after a failed `accept`.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// An address on which the router accepts clients.
#[derive(Clone, Debug)]
pub enum Listen {
    /// Listen on every IP address that the host name resolves to.
    Tcp(Address),
    /// Listen on a Unix socket at this path.
    Unix(PathBuf),
}

/// The router's command-line options.
#[derive(Clone, Debug)]
pub struct Options {
    /// The HTTP API addresses (`host:port`) of one or more members. The other members are
    /// discovered automatically.
    pub members: Vec<String>,
    /// The certificates used for connections to the cluster.
    pub tls: CertificateFiles,
    /// The listeners whose clients are routed to the primary.
    pub listen: Vec<Listen>,
    /// The listeners whose clients are routed to a standby if one is available.
    pub listen_standbys: Vec<Listen>,
    /// The address on which to serve Prometheus metrics.
    pub metrics: Option<Address>,
    /// Whether to offer TLS on the listeners that support session moves.
    pub offers_tls: bool,
    /// Whether a server may request cleartext or MD5 password authentication.
    pub allows_weak_logins: bool,
    /// Whether clients authenticate to the server with SCRAM, instead of giving us their passwords.
    pub relays_scram: bool,
    /// Maximum number of concurrent sessions. Additional clients are refused.
    pub sessions_max: u32,
}

/// State shared by all router tasks.
struct Shared {
    cluster: Cluster,
    counts: Metrics,
    /// The open sessions, indexed by the cancel key given to the client.
    cancellations: Mutex<BTreeMap<[u8; 8], Arc<Cancellation>>>,
    tls: Option<TlsAcceptor>,
    allows_weak_logins: bool,
    relays_scram: bool,
    sessions_max: u64,
    /// Each session and each plain proxied connection holds one permit.
    sessions: Semaphore,
    stage: Mutex<ShutdownStage>,
}

impl Shared {
    fn too_many_sessions(&self) -> Problem {
        let most = self.sessions_max;
        let remedy = "raise --max-sessions or the open file limit";
        Problem::new("53300", format!("all {most} sessions are in use; {remedy}"))
    }

    async fn refuse(&self, client: Connection, problem: &Problem) {
        let mut output = Vec::new();
        problem.put(&mut output, "FATAL");
        self.counts.errors.add(problem.code, 1);
        client.end_with(output).await;
    }
}

/// How connections on a listener are handled.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Service {
    Sessions,
    /// Plain TCP proxying for a listener that other hosts can reach. To support session moves on
    /// such a listener, clients would have to send cleartext passwords over the network.
    CopyToPrimary,
    CopyToStandby,
}

enum Listener {
    Tcp(TcpListener),
    Unix(UnixListener),
}

/// A router that has bound its ports but is not serving clients yet.
pub struct Router {
    shared: Arc<Shared>,
    listeners: Vec<(Listener, Service)>,
    metrics: Vec<TcpListener>,
}

impl Router {
    /// Loads the certificates and binds the listening ports.
    pub async fn open(options: Options) -> anyhow::Result<Self> {
        let mut kept = KeptSockets::take();
        let cluster = Cluster::new(options.members, options.tls)?;
        let mut listeners = Vec::new();
        let to_primary = options.listen.iter().map(|at| (at, Service::Sessions));
        let to_standbys = options.listen_standbys.iter().map(|at| (at, Service::CopyToStandby));
        for (at, service) in to_primary.chain(to_standbys) {
            match at {
                Listen::Unix(path) => {
                    listeners.push((Listener::Unix(bind_unix(path).await?), service))
                }
                Listen::Tcp(address) => {
                    let sockets = bind_tcp(address, &mut kept).await?.into_iter();
                    listeners.extend(sockets.map(|socket| with_service(socket, service)));
                }
            }
        }
        let metrics = if let Some(address) = &options.metrics {
            bind_tcp(address, &mut kept).await?
        } else {
            Vec::new()
        };
        let tls = options.offers_tls.then(tls::self_signed).transpose();
        let tls = tls.context("could not generate a certificate for --listen-tls")?;
        let sessions_max = possible_sessions(options.sessions_max.into(), !metrics.is_empty());
        let shared = Shared {
            cluster,
            counts: Metrics::default(),
            cancellations: Mutex::default(),
            tls,
            allows_weak_logins: options.allows_weak_logins,
            relays_scram: options.relays_scram,
            sessions_max,
            sessions: Semaphore::new(sessions_max as usize),
            stage: Mutex::default(),
        };
        Ok(Self { shared: Arc::new(shared), listeners, metrics })
    }

    /// Serves clients until `stop` completes, then shuts down gracefully.
    pub async fn run(self, stop: impl Future<Output = ()>) {
        let shared = self.shared;
        let mut accepting = JoinSet::new();
        let room = Arc::new(Semaphore::new((shared.sessions_max + SPARE_CLIENTS) as usize));
        for (listener, service) in self.listeners {
            accepting.spawn(accept(listener, service, shared.clone(), room.clone()));
        }
        for listener in self.metrics {
            tokio::spawn(http::serve::<Tcp>(listener, metrics::pages(shared.clone()), None));
        }
        tokio::spawn(metrics::log_changes(shared.clone()));
        tokio::spawn(cluster::follow_members(shared.clone()));
        tokio::spawn(cluster::follow_primary(shared.clone()));
        stop.await;
        drop(accepting);
        shutdown::end_sessions(&shared).await;
    }
}

/// Raises the open file limit, and returns how many sessions the new limit allows. The result is
/// capped at `wanted`.
fn possible_sessions(wanted: u64, has_metrics: bool) -> u64 {
    let maximum = getrlimit(Resource::Nofile).maximum;
    let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
    let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let own = OWN_FILES + if has_metrics { http::CONNECTIONS_MAX as u64 } else { 0 };
    // Each client needs two file descriptors.
    let possible = (files.saturating_sub(own) / 2).saturating_sub(SPARE_CLIENTS).max(1);
    if possible < wanted {
        tracing::warn!("the limit of {files} open files allows only {possible} sessions");
    }
    possible.min(wanted)
}

fn with_service(socket: TcpListener, mut service: Service) -> (Listener, Service) {
    let Ok(at) = socket.local_addr() else {
        return (Listener::Tcp(socket), Service::CopyToPrimary);
    };
    if service == Service::Sessions && !at.ip().to_canonical().is_loopback() {
        tracing::warn!(
            "{at} is reachable from other hosts, so the router acts as a plain TCP proxy on that \
             address. A failover will close these connections; listen on localhost to let sessions \
             survive a failover"
        );
        service = Service::CopyToPrimary;
    }
    let target = if service == Service::CopyToStandby { "a standby" } else { "the primary" };
    tracing::info!("listening on {at} for connections to {target}");
    (Listener::Tcp(socket), service)
}

async fn accept(listener: Listener, service: Service, shared: Arc<Shared>, room: Arc<Semaphore>) {
    while let Ok(permit) = room.clone().acquire_owned().await {
        let accepted: std::io::Result<Box<dyn Stream>> = match &listener {
            Listener::Unix(socket) => socket.accept().await.map(|(it, _)| Box::new(it) as _),
            Listener::Tcp(socket) => socket.accept().await.map(|(it, _)| {
                connection::tune(&it);
                Box::new(it) as _
            }),
        };
        let shared = shared.clone();
        match accepted.map(Connection::new) {
            Ok(client) => drop(tokio::spawn(async move {
                if service == Service::Sessions {
                    relay::serve(client, &shared).await;
                } else {
                    Box::pin(copy::serve(client, service == Service::CopyToStandby, &shared)).await;
                }
                drop(permit);
            })),
            Err(why) => {
                tracing::warn!("could not accept a client connection: {why}; retrying in 100 ms");
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}
