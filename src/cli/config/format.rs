//! The format of the configuration file: a struct for each section, a field for each key, and their
//! defaults.
//!
//! A new key is a field here and a paragraph in `keys.toml`.
#![allow(missing_docs, reason = "`keys.toml` describes each section and key")]

use std::collections::BTreeMap;
use std::path::PathBuf;

use pg_replica_node::runtime::{RAFT_ELECTION_MS, RAFT_HEARTBEAT_MS};
use pg_replica_protocol::control::{Member, MemberKind, Mode, Settings, Timing};
use pg_replica_protocol::ids::{NodeId, SystemId};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;

use super::Address;
use super::error::quoted;

/// The keys that every file has to set. Each member also needs `peers`.
pub(super) const REQUIRED: [&str; 3] = ["cluster", "member", "state_dir"];

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ConfigFile {
    pub cluster: String,
    pub member: NodeId,
    pub state_dir: PathBuf,
    pub zone: Option<String>,
    pub join: bool,
    #[serde(with = "system_id")]
    pub adopt: Option<SystemId>,
    pub wait_for_first_standby: bool,
    pub stop_wait_ms: Option<u64>,
    pub members: BTreeMap<NodeId, MemberConfig>,
    pub peers: PeersConfig,
    pub api: ApiConfig,
    pub tls: TlsConfig,
    pub postgres: PostgresConfig,
    pub settings: SettingsConfig,
    pub raft: RaftConfig,
    pub hooks: HooksConfig,
    pub guard: GuardConfig,
    pub log: LogConfig,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberConfig {
    pub name: Option<String>,
    #[serde(default = "default_kind")]
    pub kind: MemberKind,
    #[serde(with = "address")]
    pub peers: Address,
    #[serde(default, with = "address")]
    pub postgres: Option<Address>,
    #[serde(default = "default_priority")]
    pub priority: u32,
    #[serde(default)]
    pub no_failover: bool,
    #[serde(default)]
    pub no_vote: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PeersConfig {
    #[serde(with = "address")]
    pub listen: Option<Address>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ApiConfig {
    #[serde(with = "address")]
    pub listen: Option<Address>,
    pub token_file: Option<PathBuf>,
    pub hosts: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TlsConfig {
    pub ca: Option<PathBuf>,
    pub cert: Option<PathBuf>,
    pub key: Option<PathBuf>,
    pub secret_file: Option<PathBuf>,
    pub allow_cleartext: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PostgresConfig {
    pub data_dir: Option<PathBuf>,
    pub wal_dir: Option<PathBuf>,
    pub listen: Option<String>,
    pub socket_dir: Option<PathBuf>,
    pub bin_dir: Option<PathBuf>,
    pub user: String,
    pub superuser: String,
    pub initdb_options: Vec<String>,
    pub hba: Vec<String>,
    pub tls_cert: Option<PathBuf>,
    pub tls_key: Option<PathBuf>,
    pub tls_ca: Option<PathBuf>,
    pub restrict_commands: bool,
    pub keep_retained_days: Option<u64>,
    pub parameters: BTreeMap<String, String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingsConfig {
    pub mode: Mode,
    pub max_lag_bytes: u64,
    pub wait_for_all: bool,
    pub hba: Vec<String>,
    #[serde(flatten)]
    pub timing: Timing,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RaftConfig {
    pub heartbeat_ms: u64,
    pub election_min_ms: u64,
    pub election_max_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HooksConfig {
    pub on_role_change: Vec<String>,
    pub time_limit_ms: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuardConfig {
    pub watchdog: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LogConfig {
    pub format: LogFormat,
    pub level: LogLevel,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    #[default]
    Text,
    Json,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogLevel {
    /// Something failed, and an operator has to act.
    Error,
    /// Something failed, and the node retries or continues without it.
    Warn,
    /// Something changed.
    #[default]
    Info,
    /// Details for developers.
    Debug,
    /// Every detail.
    Trace,
}

impl Default for PostgresConfig {
    fn default() -> Self {
        Self {
            data_dir: None,
            wal_dir: None,
            listen: None,
            socket_dir: None,
            bin_dir: None,
            user: "postgres".into(),
            superuser: "postgres".into(),
            initdb_options: Vec::new(),
            hba: Vec::new(),
            tls_cert: None,
            tls_key: None,
            tls_ca: None,
            restrict_commands: false,
            keep_retained_days: None,
            parameters: BTreeMap::new(),
        }
    }
}

impl Default for SettingsConfig {
    fn default() -> Self {
        let Settings { mode, max_lag_bytes, wait_for_all, hba, timing, .. } = Settings::default();
        Self { mode, max_lag_bytes, wait_for_all, hba, timing }
    }
}

impl Default for RaftConfig {
    fn default() -> Self {
        let (election_min_ms, election_max_ms) = RAFT_ELECTION_MS;
        Self { heartbeat_ms: RAFT_HEARTBEAT_MS, election_min_ms, election_max_ms }
    }
}

impl Default for HooksConfig {
    fn default() -> Self {
        Self { on_role_change: Vec::new(), time_limit_ms: 10_000 }
    }
}

fn default_kind() -> MemberKind {
    MemberKind::Data
}

fn default_priority() -> u32 {
    Member::DEFAULT_PRIORITY
}

impl MemberConfig {
    /// A data member on this host, with the ports of its node and of its PostgreSQL.
    pub fn on_host(host: &str, peers_port: u16, postgres_port: u16) -> anyhow::Result<Self> {
        let peers = address::parse(&host_and_port(host, peers_port))?;
        let kind = default_kind();
        let priority = default_priority();
        let postgres = Some(peers.at_port(postgres_port));
        Ok(Self { name: None, kind, peers, postgres, priority, no_failover: false, no_vote: false })
    }
}

impl ConfigFile {
    /// The text of the file. It leaves the defaults out, so that a later version can change them.
    pub fn to_toml(&self) -> anyhow::Result<String> {
        let mut table = serde_json::to_value(self)?;
        remove_defaults(&mut table, &serde_json::to_value(Self::default())?);
        Ok(toml::to_string(&table)?)
    }
}

fn remove_defaults(table: &mut Value, defaults: &Value) {
    let Some(table) = table.as_object_mut() else { return };
    table.retain(|key, value| {
        remove_defaults(value, &defaults[key]);
        *value != defaults[key] && value.as_object().is_none_or(|section| !section.is_empty())
    });
}

pub(super) fn host_and_port(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// An `Address` or an `Option<Address>`, as text.
mod address {
    use super::*;

    pub(super) fn parse(text: &str) -> anyhow::Result<Address> {
        text.parse().map_err(|why| anyhow::anyhow!("{} {why}", quoted(text)))
    }

    pub(super) fn serialize<S: Serializer>(
        address: &(impl Clone + Into<Option<Address>>),
        to: S,
    ) -> Result<S::Ok, S::Error> {
        address.clone().into().map(|address| address.to_string()).serialize(to)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>, T: From<Address>>(
        from: D,
    ) -> Result<T, D::Error> {
        parse(&String::deserialize(from)?).map(T::from).map_err(D::Error::custom)
    }
}

/// A system identifier is text, because it can be larger than an integer in TOML.
mod system_id {
    use super::*;

    pub(super) fn serialize<S: Serializer>(
        id: &Option<SystemId>,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        id.map(|id| id.0.to_string()).serialize(to)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Option<SystemId>, D::Error> {
        let text = String::deserialize(from)?;
        match text.parse::<u64>() {
            Ok(number @ 1..) => Ok(Some(SystemId(number))),
            Ok(0) | Err(_) => Err(D::Error::custom(format!(
                "{} is not a system identifier; `pg_replica adopt` prints that of the database",
                quoted(&text)
            ))),
        }
    }
}
