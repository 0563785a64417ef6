//! Turns a PostgreSQL service into a cluster member. In plugin mode, the extension replaces the
//! server process with `pg_replica take-over` (`extension/hand_over.c`). The container entrypoint
//! uses the same code.
//!
//! On first start, the `pg_replica.*` settings in `postgresql.conf` are converted to a
//! configuration file next to the data directory. Only that file is read from then on, because a
//! base backup overwrites `postgresql.conf` with another member's copy.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::anyhow;
use clap::Args;
use itertools::Itertools;
use pg_replica_host::OsClock;
use pg_replica_host::postgres::files::{make_directory, rename, replace_file, sibling};
use pg_replica_host::postgres::{Purpose, adopt, leave_until_copied};
use pg_replica_node::env::Clock;
use pg_replica_node::http::HttpRequest;
use pg_replica_node::net::{Certificates, client_config_for_any_member};
use pg_replica_protocol::control::MemberKind;
use pg_replica_protocol::ids::{NodeId, SystemId};
use serde_json::Value;
use tokio::runtime::Builder;
use tokio_rustls::TlsConnector;

use crate::config::{
    API_PORT, ConfigArgs, ConfigFile, LogConfig, MemberConfig, Overrides, PostgresConfig, load,
    read, read_secret,
};
use crate::error::{CliError, start_runtime};
use crate::screen::print_line;
use crate::screen::restore::restore_text;
use crate::service;
use crate::service::restored::{self, BackupChoice};

use super::restore::with_hint;

/// The fixed cluster name used in plugin mode and in containers.
pub(super) const CLUSTER: &str = "main";
/// The configuration file, in the directory next to the data directory.
pub(super) const CONFIG_FILE: &str = "pg_replica.toml";
/// The `state_dir`, in that directory.
pub(super) const STATE_DIRECTORY: &str = "state";
/// How often the other members are polled for the cluster's system identifier.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The arguments of `pg_replica take-over`: the `pg_replica.*` settings from `postgresql.conf`,
/// plus the server's own paths and addresses.
#[derive(Args)]
pub(crate) struct BecomeMemberArgs {
    /// Data directory of the server.
    #[arg(long, value_name = "DIR")]
    pub(super) data_dir: PathBuf,
    /// Directory containing the PostgreSQL binaries.
    #[arg(long, value_name = "DIR")]
    pub(super) bin_dir: PathBuf,
    /// Directory containing postgresql.conf.
    #[arg(long, value_name = "DIR")]
    pub(super) config_dir: PathBuf,
    /// PostgreSQL listen addresses.
    #[arg(long, value_name = "ADDRESSES", value_delimiter = ',')]
    pub(super) listen: Vec<String>,
    /// PostgreSQL port, which must be the same on all members.
    #[arg(long)]
    pub(super) port: u16,
    /// Number of this member.
    #[arg(long, value_name = "N")]
    pub(super) member: u64,
    /// Hosts of the initial members, ordered by member number.
    #[arg(long, value_name = "HOSTS", value_delimiter = ',')]
    pub(super) peers: Vec<String>,
    /// File containing the cluster's shared secret.
    #[arg(long, value_name = "FILE")]
    pub(super) secret_file: String,
    /// Port for connections between members. All members must use the same port.
    #[arg(long, value_name = "PORT")]
    pub(super) raft_port: u16,
    /// Longest pause that the cluster rides out without a failover.
    #[arg(long, value_name = "MS")]
    pub(super) failover_timeout_ms: u64,
    /// Whether commits wait for standbys: async or quorum-sync.
    #[arg(long)]
    pub(super) mode: String,
    #[arg(skip)]
    pub(super) allow_single_copy: bool,
    /// Bootstrap the cluster from this member's database.
    #[arg(long)]
    pub(super) bootstrap: bool,
    #[arg(skip)]
    pub(super) in_container: Option<InContainer>,
}

/// Additional options for a member running in a container.
pub(super) struct InContainer {
    /// Container-specific configuration keys, including the members.
    pub(super) config: Box<ConfigFile>,
    /// The member number to use when joining a running cluster.
    pub(super) joins_as: Option<u64>,
    /// The backup to bootstrap the cluster from.
    pub(super) restores: Option<Box<BackupChoice>>,
}

impl BecomeMemberArgs {
    pub(crate) fn run(mut self) -> Result<(), CliError> {
        for host in self.peers.iter_mut().chain(&mut self.listen) {
            *host = host.trim().to_owned();
        }
        let state = sibling(&self.data_dir, "pg_replica");
        let file = state.join(CONFIG_FILE);
        if !file.exists() {
            service::install_log(LogConfig::default());
            self.create_member(&state, &file)?;
        }
        let config = ConfigArgs { config: Some(file), set: Vec::new() };
        service::run_until_stopped(config.load()?, false)
    }

    /// Prepares the member for its first start. The configuration file is put in place last, so an
    /// interrupted attempt is retried on the next start.
    fn create_member(&self, state: &Path, file: &Path) -> Result<(), CliError> {
        let in_settings =
            |why: anyhow::Error| CliError::usage(format!("{}: {why:#}", self.source()));
        if !(1..=self.peers.len() as u64).contains(&self.member) {
            return Err(in_settings(anyhow!(
                "pg_replica.node_id is {}, but pg_replica.peers has {} hosts",
                self.member,
                self.peers.iter().filter(|host| !host.is_empty()).count()
            )));
        }
        if self.in_container.is_none() {
            read_secret(Path::new(&self.secret_file)).map_err(|why| {
                in_settings(anyhow!("pg_replica.secret_file = '{}': {why:#}", self.secret_file))
            })?;
        }
        make_directory(state).map_err(|why| {
            CliError::failed(format!(
                "could not create {}: {why}; the user running PostgreSQL needs write access to the \
                 parent of the data directory",
                state.display()
            ))
        })?;
        let text = self.configuration(state, None).map_err(in_settings)?;
        read(&file.display().to_string(), &text, &Overrides::default())
            .map_err(|why| in_settings(anyhow!(why.what)))?;
        // Write the file under a temporary name until the database is ready.
        let unfinished = sibling(file, "unfinished");
        let write = |text: &str| {
            replace_file(&unfinished, text.as_bytes()).map_err(write_error(&unfinished))
        };
        write(&text)?;
        if self.joins_as().is_none() {
            let runtime = start_runtime(Builder::new_current_thread())?;
            let system_id = runtime.block_on(self.find_database(&unfinished))?;
            write(&self.configuration(state, Some(system_id)).map_err(in_settings)?)?;
        }
        rename(&unfinished, file).map_err(write_error(file))?;
        let source = self.source();
        let file = file.display();
        tracing::info!("this member is now configured in {file}, which supersedes {source}");
        Ok(())
    }

    fn joins_as(&self) -> Option<u64> {
        self.in_container.as_ref().and_then(|it| it.joins_as)
    }

    /// Where the settings come from.
    fn source(&self) -> &'static str {
        if self.in_container.is_some() {
            "the CLUSTER_* environment variables"
        } else {
            "the pg_replica.* settings in postgresql.conf"
        }
    }

    fn own_host(&self) -> &str {
        self.peers
            .get(usize::try_from(self.member - 1).unwrap_or(usize::MAX))
            .map_or("", String::as_str)
    }

    /// Renders the configuration file.
    fn configuration(&self, state: &Path, adopt: Option<SystemId>) -> anyhow::Result<String> {
        let mut config = match &self.in_container {
            Some(container) => ConfigFile::clone(&container.config),
            None => ConfigFile::default(),
        };
        config.cluster = CLUSTER.into();
        config.member = NodeId(self.joins_as().unwrap_or(self.member));
        config.state_dir = state.join(STATE_DIRECTORY);
        config.join = self.joins_as().is_some();
        config.adopt = adopt;
        config.wait_for_first_standby = adopt.is_some() && self.in_container.is_some();
        if self.in_container.is_none() {
            for (host, number) in self.peers.iter().zip(1..) {
                let member = MemberConfig::on_host(host, self.raft_port, self.port);
                let wrong =
                    |why| anyhow!("pg_replica.peers: {why}; list only host names or IP addresses");
                config.members.insert(NodeId(number), member.map_err(wrong)?);
            }
        }
        let mode = if self.in_container.is_some() { "CLUSTER_MODE" } else { "--mode" };
        // In a container, the secret comes from the environment and is not stored on the volume.
        config.tls.secret_file = self.in_container.is_none().then(|| (&self.secret_file).into());
        let listen = self.listen.iter().map(String::as_str).chain([self.own_host()]);
        let listen: BTreeSet<&str> = listen.filter(|it| !it.is_empty()).collect();
        let listen = if listen.contains("*") { "*".into() } else { listen.iter().join(", ") };
        config.postgres.listen = Some(listen);
        config.postgres.data_dir = Some(self.data_dir.clone());
        // Containers do not pin `bin_dir`, because a later image may ship a different version.
        config.postgres.bin_dir = self.in_container.is_none().then(|| self.bin_dir.clone());
        if config.members[&config.member].kind == MemberKind::Witness {
            config.postgres = PostgresConfig::default();
        }
        config.settings.mode = self.mode.parse().map_err(|why| anyhow!("{mode}: {why}"))?;
        config.settings.allow_single_copy = self.allow_single_copy;
        config.settings.timing.failover_timeout_ms = self.failover_timeout_ms;
        Ok(format!(
            "# Generated from {}. This file now takes precedence.\n# `pg_replica init` writes a \
             file with all keys and their descriptions.\n{}",
            self.source(),
            config.to_toml()?
        ))
    }

    /// Determines the system identifier of the cluster's initial database. That database may be on
    /// this member or on another one.
    async fn find_database(&self, file: &Path) -> Result<SystemId, CliError> {
        let loaded = load(Some(file), &Overrides::default())?;
        let Some(mut instance) = loaded.postgres_instance()? else {
            return self.wait_for_database(&loaded.credentials.tls.member).await;
        };
        if let Some(choice) = self.in_container.as_ref().and_then(|it| it.restores.as_ref()) {
            let config = &loaded.config;
            let prepared = choice.prepare(config, &instance, Purpose::NewCluster).await;
            let mut prepared = prepared.map_err(with_hint)?;
            restored::grant_admin(config, &mut prepared.restore.saved.cluster);
            print_line(&restore_text(&prepared));
            let summary = restored::for_new_cluster(&prepared.restore, config, &mut instance).await;
            print_line(&summary.map_err(with_hint)?);
        }
        if self.bootstrap {
            let adopted = adopt(&instance, Some(&self.config_dir), false).await?;
            tracing::info!(
                "bootstrapping the cluster from the database in {}",
                self.data_dir.display()
            );
            return Ok(adopted.system_id);
        }
        leave_until_copied(&instance).await?;
        self.wait_for_database(&instance.tls.member).await
    }

    /// Polls the other members until one of them has a database.
    async fn wait_for_database(&self, own: &Certificates) -> Result<SystemId, CliError> {
        let connector = connector(own)?;
        let others: Vec<&str> =
            self.peers.iter().map(String::as_str).filter(|host| *host != self.own_host()).collect();
        let advice = match self.in_container {
            Some(_) => "",
            None => "; one member must have pg_replica.bootstrap = on",
        };
        let asked = others.join(" and ");
        tracing::info!(
            "waiting for a database to copy (polling {asked} on port {API_PORT}){advice}"
        );
        loop {
            for host in &others {
                if let Some(system_id) = database_of(host, &connector).await {
                    tracing::info!("this member will copy the database from {host}");
                    return Ok(system_id);
                }
            }
            OsClock.sleep_until(OsClock.now() + POLL_INTERVAL).await;
        }
    }
}

/// Builds a TLS client that presents these certificates and accepts any member as the server.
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
    let response = request.send(&address, Some(tls), POLL_INTERVAL * 2).await.ok()?;
    let member: Value = serde_json::from_slice(&response.body).ok()?;
    Some(SystemId(member["database_system_identifier"].as_str()?.parse().ok()?))
}

fn write_error(file: &Path) -> impl FnOnce(io::Error) -> CliError {
    move |why| CliError::failed(format!("could not write {}: {why}", file.display()))
}

#[cfg(test)]
mod tests {
    use super::super::cluster::container_keys;
    use super::*;

    /// Generates the configuration file for member 2 and parses it back.
    fn written(in_container: Option<InContainer>, adopt: Option<SystemId>) -> ConfigFile {
        let member = BecomeMemberArgs {
            data_dir: "/v/main".into(),
            bin_dir: "/bin".into(),
            config_dir: "/v/main".into(),
            listen: vec!["localhost".into()],
            port: 5433,
            member: 2,
            peers: ["db1", "db2", "fd00::3"].map(str::to_owned).into(),
            secret_file: "/secret".into(),
            raft_port: 7401,
            failover_timeout_ms: 3000,
            mode: "quorum-sync".into(),
            allow_single_copy: true,
            bootstrap: false,
            in_container,
        };
        parse(&member.configuration(Path::new("/v/own"), adopt).unwrap(), "")
    }

    fn parse(lines: &str, more: &str) -> ConfigFile {
        ConfigFile::clone(&read("file", &format!("{lines}{more}"), &Overrides::default()).unwrap())
    }

    const SHARED: &str = r#"
        cluster = "main"
        state_dir = "/v/own/state"
        postgres.data_dir = "/v/main"
        postgres.listen = "db2, localhost"
        settings = { mode = "quorum-sync", allow_single_copy = true, failover_timeout_ms = 3000 }
    "#;
    const INITIAL_MEMBER: &str = r#"
        member = 2
        adopt = "18446744073709551615"
        members.1 = { peers = "db1:7401", postgres = "db1:5433" }
        members.2 = { peers = "db2:7401", postgres = "db2:5433" }
        members.3 = { peers = "[fd00::3]:7401", postgres = "[fd00::3]:5433" }
    "#;

    #[test]
    fn the_settings_of_plugin_mode_become_a_configuration_file() {
        let expected =
            format!("{INITIAL_MEMBER}tls.secret_file = '/secret'\npostgres.bin_dir = '/bin'");
        assert_eq!(written(None, Some(SystemId(u64::MAX))), parse(SHARED, &expected));
    }

    #[test]
    fn the_variables_and_options_of_a_container_become_a_configuration_file() {
        let options = ["-c", "work_mem=8MB", "--auto_explain.log_format=a'\"=b"].map(Into::into);
        let container = |joins_as, members: &[(u64, &str)]| {
            let mut config = container_keys(&options, Some(Path::new("/wal"))).unwrap();
            for (number, host) in members {
                let member = MemberConfig::on_host(host, 7401, 5433).unwrap();
                config.members.insert(NodeId(*number), member);
            }
            Some(InContainer { config: config.into(), joins_as, restores: None })
        };
        let own = r#"
            peers.listen = "0.0.0.0:7400"
            api.listen = "0.0.0.0:8008"
            postgres.socket_dir = "/var/run/postgresql"
            postgres.wal_dir = "/wal"
            postgres.parameters = { work_mem = "8MB", auto_explain.log_format = "a'\"=b" }
        "#;
        let initial = format!("{own}{INITIAL_MEMBER}wait_for_first_standby = true");
        let first_start = container(None, &[(1, "db1"), (2, "db2"), (3, "fd00::3")]);
        assert_eq!(written(first_start, Some(SystemId(u64::MAX))), parse(SHARED, &initial));
        let joining = format!(
            "{own}member = 5\njoin = true\n\
             members.1 = {{ peers = 'db1:7401', postgres = 'db1:5433' }}\n\
             members.5 = {{ peers = 'db2:7401', postgres = 'db2:5433' }}"
        );
        let replacement = container(Some(5), &[(1, "db1"), (5, "db2")]);
        assert_eq!(written(replacement, None), parse(SHARED, &joining));
    }
}
