//! The schema of the configuration file, with one struct per section and one field per key.
//!
//! A field's type and serde attributes determine which values the key accepts and whether it is
//! required. To add a key, add a field here and document it in `keys.toml`.
#![allow(missing_docs, reason = "`keys.toml` describes each section and key")]

use std::collections::BTreeMap;
use std::path::PathBuf;

use pg_replica_node::runtime::{RAFT_ELECTION_MS, RAFT_HEARTBEAT_MS};
use pg_replica_protocol::control::{Member, MemberKind, Mode, Settings, Timing};
use pg_replica_protocol::ids::{NodeId, SystemId};
use serde::{Deserialize, Serialize, Serializer};
use serde_json::Value;

use super::{Address, value};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfigFile {
    #[serde(deserialize_with = "value::cluster_name")]
    pub cluster: String,
    #[serde(deserialize_with = "value::member_number")]
    pub member: NodeId,
    #[serde(deserialize_with = "value::path")]
    pub state_dir: PathBuf,
    #[serde(default, deserialize_with = "value::line")]
    pub zone: Option<String>,
    #[serde(default)]
    pub join: bool,
    #[serde(default, deserialize_with = "value::system_id", serialize_with = "write_system_id")]
    pub adopt: Option<SystemId>,
    #[serde(default)]
    pub wait_for_first_standby: bool,
    #[serde(default, deserialize_with = "value::millis")]
    pub stop_wait_ms: Option<u64>,
    #[serde(default)]
    pub members: BTreeMap<NodeId, MemberConfig>,
    #[serde(default)]
    pub peers: PeersConfig,
    #[serde(default)]
    pub api: ApiConfig,
    #[serde(default)]
    pub tls: TlsConfig,
    #[serde(default)]
    pub postgres: PostgresConfig,
    #[serde(default)]
    pub settings: SettingsConfig,
    #[serde(default)]
    pub raft: RaftConfig,
    #[serde(default)]
    pub hooks: HooksConfig,
    #[serde(default)]
    pub guard: GuardConfig,
    #[serde(default)]
    pub log: LogConfig,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberConfig {
    #[serde(default, deserialize_with = "value::line")]
    pub name: Option<String>,
    #[serde(default = "default_kind")]
    pub kind: MemberKind,
    #[serde(deserialize_with = "value::address", serialize_with = "write_address")]
    pub peers: Address,
    #[serde(default, deserialize_with = "value::address", serialize_with = "write_address")]
    pub postgres: Option<Address>,
    #[serde(default = "default_priority", deserialize_with = "value::priority")]
    pub priority: u32,
    #[serde(default)]
    pub no_failover: bool,
    #[serde(default)]
    pub no_vote: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PeersConfig {
    #[serde(deserialize_with = "value::address", serialize_with = "write_address")]
    pub listen: Option<Address>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ApiConfig {
    #[serde(deserialize_with = "value::address", serialize_with = "write_address")]
    pub listen: Option<Address>,
    #[serde(deserialize_with = "value::path")]
    pub token_file: Option<PathBuf>,
    #[serde(deserialize_with = "value::lines")]
    pub hosts: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TlsConfig {
    #[serde(deserialize_with = "value::path")]
    pub ca: Option<PathBuf>,
    #[serde(deserialize_with = "value::path")]
    pub cert: Option<PathBuf>,
    #[serde(deserialize_with = "value::path")]
    pub key: Option<PathBuf>,
    #[serde(deserialize_with = "value::path")]
    pub secret_file: Option<PathBuf>,
    pub allow_cleartext: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PostgresConfig {
    #[serde(deserialize_with = "value::path")]
    pub data_dir: Option<PathBuf>,
    #[serde(deserialize_with = "value::path")]
    pub wal_dir: Option<PathBuf>,
    #[serde(deserialize_with = "value::line")]
    pub listen: Option<String>,
    #[serde(deserialize_with = "value::path")]
    pub socket_dir: Option<PathBuf>,
    #[serde(deserialize_with = "value::path")]
    pub bin_dir: Option<PathBuf>,
    #[serde(deserialize_with = "value::line")]
    pub user: String,
    #[serde(deserialize_with = "value::line")]
    pub superuser: String,
    #[serde(deserialize_with = "value::lines")]
    pub initdb_options: Vec<String>,
    #[serde(deserialize_with = "value::lines")]
    pub hba: Vec<String>,
    #[serde(deserialize_with = "value::path")]
    pub tls_cert: Option<PathBuf>,
    #[serde(deserialize_with = "value::path")]
    pub tls_key: Option<PathBuf>,
    #[serde(deserialize_with = "value::path")]
    pub tls_ca: Option<PathBuf>,
    pub restrict_commands: bool,
    #[serde(deserialize_with = "value::days")]
    pub keep_retained_days: Option<u64>,
    #[serde(deserialize_with = "value::parameters")]
    pub parameters: BTreeMap<String, String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SettingsConfig {
    pub mode: Mode,
    pub allow_single_copy: bool,
    #[serde(deserialize_with = "value::bytes")]
    pub max_lag_bytes: u64,
    pub wait_for_all: bool,
    #[serde(deserialize_with = "value::lines")]
    pub hba: Vec<String>,
    #[serde(flatten, deserialize_with = "TimingConfig::deserialize")]
    pub timing: Timing,
}

/// Mirrors [`Timing`] to add defaults and ranges. The compiler checks that the fields match.
#[derive(Deserialize)]
#[serde(remote = "Timing", default = "Timing::default")]
struct TimingConfig {
    #[serde(deserialize_with = "value::millis")]
    failover_timeout_ms: u64,
    #[serde(deserialize_with = "value::millis")]
    lease_ms: u64,
    #[serde(deserialize_with = "value::millis")]
    heartbeat_ms: u64,
    #[serde(deserialize_with = "value::ppm")]
    clock_rate_ppm: u64,
    #[serde(deserialize_with = "value::millis")]
    restart_ms: u64,
    #[serde(deserialize_with = "value::millis")]
    promote_ms: u64,
    #[serde(deserialize_with = "value::millis")]
    stop_ms: u64,
    #[serde(deserialize_with = "value::millis")]
    unresponsive_ms: u64,
    #[serde(deserialize_with = "value::millis")]
    election_wait_ms: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RaftConfig {
    #[serde(deserialize_with = "value::millis")]
    pub heartbeat_ms: u64,
    #[serde(deserialize_with = "value::millis")]
    pub election_min_ms: u64,
    #[serde(deserialize_with = "value::millis")]
    pub election_max_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HooksConfig {
    #[serde(deserialize_with = "value::lines")]
    pub on_role_change: Vec<String>,
    #[serde(deserialize_with = "value::millis")]
    pub time_limit_ms: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GuardConfig {
    #[serde(deserialize_with = "value::path")]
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
    /// Failures that require operator action.
    Error,
    /// Failures that the node retries or can tolerate.
    Warn,
    /// State changes.
    #[default]
    Info,
    /// Details for developers.
    Debug,
    /// The most verbose level.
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
        let Settings { mode, allow_single_copy, max_lag_bytes, wait_for_all, hba, timing, .. } =
            Settings::default();
        Self { mode, allow_single_copy, max_lag_bytes, wait_for_all, hba, timing }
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
    /// Builds a data member with the given host and ports. All other fields get their default
    /// values.
    pub fn on_host(host: &str, peers_port: u16, postgres_port: u16) -> anyhow::Result<Self> {
        let peers = value::parse_address(&host_and_port(host, peers_port))?;
        let kind = default_kind();
        let priority = default_priority();
        let postgres = Some(peers.at_port(postgres_port));
        Ok(Self { name: None, kind, peers, postgres, priority, no_failover: false, no_vote: false })
    }
}

impl ConfigFile {
    /// Renders the file. Default values are omitted so that later releases can change them.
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

/// Serializes an `Address` or an `Option<Address>` as a string.
fn write_address<S: Serializer>(
    address: &(impl Clone + Into<Option<Address>>),
    to: S,
) -> Result<S::Ok, S::Error> {
    address.clone().into().map(|address| address.to_string()).serialize(to)
}

fn write_system_id<S: Serializer>(id: &Option<SystemId>, to: S) -> Result<S::Ok, S::Error> {
    id.map(|id| id.0.to_string()).serialize(to)
}
