//! Turns a PostgreSQL service into a member of a cluster. In plugin mode, the extension runs this
//! as `pg_replica take-over` in place of the server (`extension/hand_over.c`). A container uses it,
//! too.
//!
//! At the first start, the settings `pg_replica.*` of `postgresql.conf` become a configuration file
//! beside the data directory. After that, only this file counts: the copy of another member's
//! database also brings the other member's `postgresql.conf`.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use clap::Args;
use pg_replica_host::OsClock;
use pg_replica_host::postgres::{adopt, leave_until_copied, replace_file, sibling};
use pg_replica_node::env::Clock;
use pg_replica_node::http::HttpRequest;
use pg_replica_node::net::{Certificates, client_config_for_any_member};
use pg_replica_protocol::ids::SystemId;
use serde_json::Value;
use tokio::runtime::Builder;
use tokio_rustls::TlsConnector;

use crate::config::{
    API_PORT, ConfigArgs, LogConfig, LogFormat, LogLevel, Overrides, load, read, read_secret,
};
use crate::error::{CliError, start_runtime};
use crate::service;

/// The name of a cluster that is configured in `postgresql.conf`.
pub(super) const CLUSTER: &str = "main";
/// How often the other members are asked for the database that the cluster begins with.
const ASK_INTERVAL: Duration = Duration::from_millis(500);

/// The arguments of `pg_replica take-over`: the settings `pg_replica.*` of `postgresql.conf`, and
/// what the server knows about itself.
#[derive(Args)]
pub(crate) struct BecomeMemberArgs {
    /// Data directory of the server.
    #[arg(long, value_name = "DIR")]
    pub(super) data_dir: PathBuf,
    /// Directory of its programs.
    #[arg(long, value_name = "DIR")]
    pub(super) bin_dir: PathBuf,
    /// Directory of postgresql.conf.
    #[arg(long, value_name = "DIR")]
    pub(super) config_dir: PathBuf,
    /// Addresses at which it listens.
    #[arg(long, value_name = "ADDRESSES", value_delimiter = ',')]
    pub(super) listen: Vec<String>,
    /// Port of the server, the same on all members.
    #[arg(long)]
    pub(super) port: u16,
    /// Number of this member.
    #[arg(long, value_name = "N")]
    pub(super) node: u64,
    /// Hosts of the first members, in the order of their numbers.
    #[arg(long, value_name = "HOSTS", value_delimiter = ',')]
    pub(super) peers: Vec<String>,
    /// File with the secret that all members share.
    #[arg(long, value_name = "FILE")]
    pub(super) secret_file: String,
    /// Port for the connections between the nodes, the same on all members.
    #[arg(long, value_name = "PORT")]
    pub(super) raft_port: u16,
    /// How long the primary may be cut off before another member replaces it.
    #[arg(long, value_name = "MS")]
    pub(super) failover_timeout_ms: u64,
    /// Whether commits wait for standbys: async or quorum-sync.
    #[arg(long)]
    pub(super) mode: String,
    /// The cluster begins with the database of this member.
    #[arg(long)]
    pub(super) bootstrap: bool,
    #[arg(skip)]
    pub(super) in_container: Option<InContainer>,
}

/// What the configuration of a member in a container has in addition.
pub(super) struct InContainer {
    /// Lines for the section `[postgres]`.
    pub(super) postgres: String,
    /// Further sections.
    pub(super) sections: String,
    /// The member joins a running cluster with this number.
    pub(super) joins_as: Option<u64>,
}

impl BecomeMemberArgs {
    pub(crate) fn run(mut self) -> Result<(), CliError> {
        for host in self.peers.iter_mut().chain(&mut self.listen) {
            *host = host.trim().to_owned();
        }
        let state = sibling(&self.data_dir, "pg_replica");
        let file = state.join("pg_replica.toml");
        if !file.exists() {
            service::install_log(LogConfig { format: LogFormat::Text, level: LogLevel::Info });
            self.create_member(&state, &file)?;
        }
        let config = ConfigArgs { config: Some(file), set: Vec::new() };
        service::run_until_stopped(config.load()?, false)
    }

    /// Everything that a member needs for its first start. The configuration file comes last, so
    /// an interrupted attempt is repeated.
    fn create_member(&self, state: &Path, file: &Path) -> Result<(), CliError> {
        let in_settings = |why: String| CliError::usage(format!("{}: {why}", self.source()));
        if !(1..=self.peers.len() as u64).contains(&self.node) {
            return Err(in_settings(format!(
                "pg_replica.node_id is {}, but pg_replica.peers has {} hosts",
                self.node,
                self.peers.iter().filter(|host| !host.is_empty()).count()
            )));
        }
        if self.in_container.is_none() {
            read_secret(Path::new(&self.secret_file)).map_err(|why| {
                in_settings(format!("pg_replica.secret_file = '{}': {why}", self.secret_file))
            })?;
        }
        fs::create_dir_all(state).map_err(|why| {
            CliError::failed(format!(
                "cannot create {}: {why}. The user of PostgreSQL must be able to write into the \
                 parent of the data directory",
                state.display()
            ))
        })?;
        let text = self.configuration(state, None);
        read(&file.display().to_string(), &text, &Overrides::default())
            .map_err(|why| in_settings(why.what))?;
        // The file gets its final name when the member's database is ready.
        let unfinished = sibling(file, "unfinished");
        let write = |text: &str| {
            replace_file(&unfinished, text.as_bytes()).map_err(cannot_write(&unfinished))
        };
        write(&text)?;
        if self.joins_as().is_none() {
            let runtime = start_runtime(Builder::new_current_thread())?;
            let system_id = runtime.block_on(self.find_database(&unfinished))?;
            write(&self.configuration(state, Some(system_id)))?;
        }
        fs::rename(&unfinished, file).map_err(cannot_write(file))?;
        let (source, file) = (self.source(), file.display());
        tracing::info!("this member is configured in {file}; {source} no longer count");
        Ok(())
    }

    fn joins_as(&self) -> Option<u64> {
        self.in_container.as_ref().and_then(|it| it.joins_as)
    }

    fn number(&self) -> u64 {
        self.joins_as().unwrap_or(self.node)
    }

    /// Where the settings come from.
    fn source(&self) -> &'static str {
        if self.in_container.is_some() {
            "the environment variables CLUSTER_*"
        } else {
            "the settings pg_replica.* in postgresql.conf"
        }
    }

    fn own_host(&self) -> &str {
        self.peers
            .get(usize::try_from(self.node - 1).unwrap_or(usize::MAX))
            .map_or("", String::as_str)
    }

    /// The configuration file.
    fn configuration(&self, state: &Path, adopt: Option<SystemId>) -> String {
        let quoted = |path: &Path| Value::from(path.display().to_string());
        let Self { raft_port, port, .. } = self;
        let node = self.number();
        let mut text = format!(
            "# Created from {}, which no longer count.\n\
             # `pg_replica init` writes a file with all keys and their descriptions.\n\
             cluster = \"{CLUSTER}\"\nnode = {node}\nstate_dir = {}\n",
            self.source(),
            quoted(&state.join("state"))
        );
        if let Some(system_id) = adopt {
            let _ = writeln!(text, "adopt = \"{}\"", system_id.0);
            if self.in_container.is_some() {
                text.push_str("wait_for_first_copy = true\n");
            }
        }
        if self.joins_as().is_some() {
            text.push_str("join = true\n");
        }
        let all = || self.peers.iter().map(String::as_str).zip(1..).collect();
        let members: Vec<(&str, u64)> =
            self.joins_as().map_or_else(all, |number| vec![(self.own_host(), number)]);
        for (host, number) in members {
            let host = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
            let [peers, postgres] =
                [raft_port, port].map(|port| Value::from(format!("{host}:{port}")));
            let _ = write!(text, "\n[members.{number}]\npeers = {peers}\npostgres = {postgres}\n");
        }
        // A container keeps the secret out of its volume.
        if self.in_container.is_none() {
            let _ = writeln!(text, "\n[tls]\nsecret_file = {}", Value::from(&*self.secret_file));
        }
        let in_container = self.in_container.as_ref();
        let listen: BTreeSet<&str> = self
            .listen
            .iter()
            .map(String::as_str)
            .chain([self.own_host()])
            .filter(|it| !it.is_empty())
            .collect();
        let listen: Vec<&str> =
            if listen.contains("*") { vec!["*"] } else { listen.into_iter().collect() };
        let _ = write!(
            text,
            "\n[postgres]\ndata_dir = {}\nbin_dir = {}\nlisten = {}\n{}\
             \n[settings]\nmode = {}\nlease_ms = {}\n{}",
            quoted(&self.data_dir),
            quoted(&self.bin_dir),
            Value::from(listen.join(", ")),
            in_container.map(|it| it.postgres.as_str()).unwrap_or_default(),
            Value::from(self.mode.as_str()),
            self.failover_timeout_ms,
            in_container.map(|it| it.sections.as_str()).unwrap_or_default()
        );
        text
    }

    /// The database that the cluster begins with: this member's own, or that of another one.
    async fn find_database(&self, file: &Path) -> Result<SystemId, CliError> {
        let loaded = load(Some(file), &Overrides::default())?;
        let instance = loaded.postgres_instance()?.expect("every member has a PostgreSQL here");
        if self.bootstrap {
            let adopted =
                adopt(&instance, Some(&self.config_dir), false).await.map_err(CliError::failed)?;
            tracing::info!("the cluster begins with the database in {}", self.data_dir.display());
            return Ok(adopted.system_id);
        }
        leave_until_copied(&instance).await.map_err(CliError::failed)?;
        let connector = connector(&instance.tls.member)?;
        let others: Vec<&str> =
            self.peers.iter().map(String::as_str).filter(|host| *host != self.own_host()).collect();
        let advice = match self.in_container {
            Some(_) => "",
            None => ". One member must have pg_replica.bootstrap = on",
        };
        let asked = others.join(" and ");
        tracing::info!("waiting for a database to copy: asking {asked} on port {API_PORT}{advice}");
        loop {
            for host in &others {
                if let Some(system_id) = database_of(host, &connector).await {
                    tracing::info!("this member will copy the database of {host}");
                    return Ok(system_id);
                }
            }
            OsClock.sleep_until(OsClock.now() + ASK_INTERVAL).await;
        }
    }
}

/// A TLS client with these certificates, for any member.
pub(super) fn connector(certificates: &Certificates) -> Result<TlsConnector, CliError> {
    let [authority, certificate, key] = certificates.pem();
    let client = client_config_for_any_member(&authority, Some((&certificate, &key)));
    let client = client.map_err(|why| CliError::failed(why.to_string()))?;
    Ok(TlsConnector::from(std::sync::Arc::new(client)))
}

/// The system identifier of a member's database; `None` if the member does not respond or has no
/// database yet.
async fn database_of(host: &str, tls: &TlsConnector) -> Option<SystemId> {
    let request = HttpRequest::get("/patroni");
    let address = format!("{host}:{API_PORT}");
    let answer = request.send(&address, Some(tls), ASK_INTERVAL * 2).await.ok()?;
    let member: Value = serde_json::from_slice(&answer.body).ok()?;
    Some(SystemId(member["database_system_identifier"].as_str()?.parse().ok()?))
}

fn cannot_write(file: &Path) -> impl FnOnce(io::Error) -> CliError {
    move |why| CliError::failed(format!("cannot write {}: {why}", file.display()))
}
