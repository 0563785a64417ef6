//! The router's sockets and timers. It runs on one thread, with one task for each client.
#![allow(clippy::disallowed_methods, reason = "the shell does not run in the simulator")]

mod cluster;
mod connection;
mod copy;
mod login;
mod member_client;
mod metrics;
mod ports;
mod relay;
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

/// The usual limit on sessions.
pub const SESSIONS_MAX: u32 = 10_000;
/// So many further clients can be connected: to cancel a request, or to be refused.
const SPARE_CLIENTS: u64 = 32;
/// The file descriptors with which the router follows the cluster, whatever its clients do.
const OWN_FILES: u64 = 64;
/// The pause after a failed `accept`.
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
    /// Whether clients can use TLS where their sessions move.
    pub offers_tls: bool,
    /// Whether a server may ask for a password in clear text or by MD5.
    pub allows_weak_logins: bool,
    /// Further clients are refused.
    pub sessions_max: u32,
}

/// What all tasks share.
struct Shared {
    cluster: Cluster,
    counts: Metrics,
    /// The sessions, by the keys with which their clients cancel requests.
    cancellations: Mutex<BTreeMap<[u8; 8], Arc<Cancellation>>>,
    tls: Option<TlsAcceptor>,
    allows_weak_logins: bool,
    sessions_max: u64,
    /// One permit for each session, and for each connection whose bytes are copied.
    sessions: Semaphore,
    stage: Mutex<ShutdownStage>,
}

impl Shared {
    fn too_many_sessions(&self) -> Problem {
        let most = self.sessions_max;
        let remedy = "raise --max-sessions, or the limit on open files";
        Problem::new("53300", format!("all {most} sessions are in use; {remedy}"))
    }

    async fn refuse(&self, client: Connection, problem: &Problem) {
        let mut output = Vec::new();
        problem.put(&mut output, "FATAL");
        self.counts.errors.add(problem.code, 1);
        client.end_with(output).await;
    }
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
            sessions_max,
            sessions: Semaphore::new(sessions_max as usize),
            stage: Mutex::default(),
        };
        Ok(Self { shared: Arc::new(shared), listeners, metrics })
    }

    /// Serves clients until `stop`, and then lets their transactions end.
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

/// Raises the limit on open files, and returns for how many sessions it is enough.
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
            "other hosts can reach {at}, so the router only copies bytes there, and a failover \
             closes those sessions; listen on localhost to have them moved"
        );
        service = Service::CopyToPrimary;
    }
    let target = if service == Service::CopyToStandby { "a standby" } else { "the primary" };
    tracing::info!("clients reach {target} at {at}");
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
                tracing::warn!("cannot accept a client: {why}; retrying in 100 ms");
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}
