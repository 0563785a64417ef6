//! `pg_replica router`: runs alongside an application and routes its sessions to the primary.

use std::path::PathBuf;
use std::pin::pin;

use anyhow::{Context, Result};
use clap::Args;
use futures_util::future::select;
use pg_replica_host::account::hide_memory;
use pg_replica_protocol::address::Address;
use pg_replica_router::{CertificateFiles, Listen, Options, Router, SESSIONS_MAX};
use tokio::runtime::Builder;
use tokio::signal::unix::{SignalKind, signal};

use crate::config::{API_PORT, LogConfig};
use crate::error::{CliError, start_runtime};
use crate::service::install_log;

/// The arguments of `pg_replica router`.
#[derive(Args)]
pub(super) struct RouterArgs {
    /// Comma-separated list of data members. The router contacts them to discover the rest of the
    /// cluster. PORT is the HTTP API port (default: 8008).
    #[arg(long, required = true, value_name = "HOST[:PORT]", value_delimiter = ',')]
    #[arg(env = "PG_REPLICA_ROUTER_MEMBERS", hide_env_values = true, value_parser = parse_member)]
    members: Vec<String>,
    /// The cluster's CA certificate (ca.crt).
    #[arg(long, value_name = "FILE", env = "PG_REPLICA_ROUTER_CA", hide_env_values = true)]
    ca: PathBuf,
    /// Listen address for connections to the primary. Specify HOST:PORT or the path of a Unix
    /// socket. Sessions are moved to a new primary only if they use a loopback address or a Unix
    /// socket.
    #[arg(long, value_name = "ADDRESS", default_value = "localhost:5432", value_delimiter = ',')]
    #[arg(env = "PG_REPLICA_ROUTER_LISTEN", hide_env_values = true, value_parser = parse_listen)]
    listen: Vec<Listen>,
    /// Listen address for connections to a standby. If no standby is available, connections go to
    /// the primary. These sessions are never moved to another server.
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',', value_parser = parse_listen)]
    #[arg(env = "PG_REPLICA_ROUTER_LISTEN_STANDBYS", hide_env_values = true)]
    listen_standbys: Vec<Listen>,
    /// Offer TLS with a self-signed certificate on the --listen addresses, for clients with
    /// sslmode=require.
    #[arg(long, env = "PG_REPLICA_ROUTER_LISTEN_TLS", hide_env_values = true)]
    listen_tls: bool,
    /// Maximum number of concurrent client sessions.
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..))]
    #[arg(env = "PG_REPLICA_ROUTER_MAX_SESSIONS", hide_env_values = true)]
    #[arg(default_value_t = SESSIONS_MAX)]
    max_sessions: u32,
    /// Allow MD5 and cleartext password authentication (inside TLS) if the server requests it. LDAP
    /// and PAM require cleartext passwords.
    #[arg(long, env = "PG_REPLICA_ROUTER_ALLOW_WEAK_LOGINS", hide_env_values = true)]
    allow_weak_logins: bool,
    /// Relay each client's SCRAM exchange to the server, instead of asking for its password.
    /// Required for PgBouncer with auth_query, or with SCRAM secrets in its auth_file. Sessions
    /// can move only if the parameter pg_replica.allow_scram_relay is on.
    #[arg(long, env = "PG_REPLICA_ROUTER_RELAY_SCRAM", hide_env_values = true)]
    #[arg(conflicts_with = "listen_tls")]
    relay_scram: bool,
    /// Address on which to serve Prometheus metrics, at `/metrics`.
    #[arg(long, value_name = "HOST:PORT")]
    #[arg(env = "PG_REPLICA_ROUTER_METRICS", hide_env_values = true)]
    metrics: Option<Address>,
    /// CA certificate for verifying the PostgreSQL servers. Required if the members use separate
    /// certificates for client connections.
    #[arg(long, value_name = "FILE", env = "PG_REPLICA_ROUTER_SERVER_CA", hide_env_values = true)]
    server_ca: Option<PathBuf>,
    /// Client certificate for PostgreSQL. Anyone who can reach the router can log in with this
    /// certificate.
    #[arg(long, value_name = "FILE", requires = "key")]
    #[arg(env = "PG_REPLICA_ROUTER_CERT", hide_env_values = true)]
    cert: Option<PathBuf>,
    /// Private key for the client certificate.
    #[arg(long, value_name = "FILE", requires = "cert")]
    #[arg(env = "PG_REPLICA_ROUTER_KEY", hide_env_values = true)]
    key: Option<PathBuf>,
}

fn parse_member(text: &str) -> Result<String> {
    let text = text.strip_prefix("https://").unwrap_or(text);
    let address = text.parse::<Address>().or_else(|_| format!("{text}:{API_PORT}").parse());
    address.map(|it| it.to_string()).ok().context("expected HOST or HOST:PORT")
}

fn parse_listen(text: &str) -> Result<Listen> {
    if text.starts_with('/') {
        return Ok(Listen::Unix(text.into()));
    }
    text.parse().map(Listen::Tcp).ok().context("expected HOST:PORT or an absolute path")
}

impl RouterArgs {
    pub(super) fn run(self) -> Result<(), CliError> {
        let options = Options {
            members: self.members,
            tls: CertificateFiles {
                ca: self.ca,
                server_ca: self.server_ca,
                own: self.cert.zip(self.key),
            },
            listen: self.listen,
            listen_standbys: self.listen_standbys,
            metrics: self.metrics,
            offers_tls: self.listen_tls,
            allows_weak_logins: self.allow_weak_logins,
            relays_scram: self.relay_scram,
            sessions_max: self.max_sessions,
        };
        // The router keeps its clients' passwords.
        hide_memory();
        install_log(LogConfig::default());
        start_runtime(Builder::new_current_thread())?.block_on(async {
            // Handlers are required in a container, because PID 1 ignores unhandled signals.
            let mut term = signal(SignalKind::terminate()).context("could not handle SIGTERM")?;
            let mut int = signal(SignalKind::interrupt()).context("could not handle SIGINT")?;
            let router =
                Router::open(options).await.map_err(|why| CliError::usage(format!("{why:#}")))?;
            let _ = sd_notify::notify(&[sd_notify::NotifyState::Ready]);
            router.run(async { _ = select(pin!(term.recv()), pin!(int.recv())).await }).await;
            Ok(())
        })
    }
}
