//! The configuration of a node: one TOML file, which environment variables and options override.
//!
//! It is read in three steps. `entries` checks each key and value against the table in `keys`.
//! `read` builds a [`Config`] from the values and the defaults. `check` compares values with each
//! other: the number of members is odd, no two members have the same address, and so on. [`load`]
//! reads the file from the disk, and the certificates and secrets that it names.
//!
//! The first problem ends the reading, with one sentence that says where the value was set, what is
//! wrong and what to do.

mod account;
mod args;
mod check;
mod convert;
mod credentials;
mod entries;
mod error;
mod files;
mod keys;
mod read;
mod template;
#[cfg(test)]
mod tests;
mod value;

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

use pg_replica_protocol::control::{MemberKind, Settings};
use pg_replica_protocol::ids::{NodeId, SystemId};

pub(crate) use args::{ConfigArgs, FILE_VARIABLE};
pub use credentials::Credentials;
pub(crate) use credentials::read_secret;
pub use entries::Overrides;
pub use error::{ConfigError, ConfigSource};
pub(crate) use files::resolved;
pub use files::{FILES, LoadedConfig, load};
pub use pg_replica_protocol::address::Address;
pub use read::read;
pub(crate) use template::for_new_member;
pub use template::{TemplateInput, template};
pub use value::check_cluster_name;

/// The default port of the HTTP interface.
pub const API_PORT: u16 = 8_008;
/// The port for the other members in the file that `pg_replica init` writes.
pub const PEERS_PORT: u16 = 7_400;
/// PostgreSQL's port in the file that `pg_replica init` writes.
pub const POSTGRES_PORT: u16 = 5_432;

/// The checked configuration of a node.
#[derive(Clone, Debug)]
pub struct Config {
    /// The cluster's name.
    pub cluster: String,
    /// This member.
    pub node: NodeId,
    /// The directory for the node's own files.
    pub state_dir: PathBuf,
    /// The operating system user that the program becomes if it is started as root.
    pub user: String,
    /// Whether the node joins an existing cluster. `members` then only gives addresses.
    pub join: bool,
    /// Where this host is, such as a data centre.
    pub zone: Option<String>,
    /// The first members of the cluster.
    pub members: BTreeMap<NodeId, MemberConfig>,
    /// The address at which the node listens for the other members.
    pub peers_listen: Address,
    /// The HTTP interface.
    pub api: ApiConfig,
    /// The certificates; `None` if they are derived from a secret.
    pub tls: Option<TlsFiles>,
    /// The file with that secret; `None` if it is in the environment, or not needed.
    pub secret_file: Option<PathBuf>,
    /// Whether other hosts may send tokens without TLS.
    pub allow_cleartext: bool,
    /// The system identifier of the existing database on which the cluster is created; `None` for a
    /// new database.
    pub adopt: Option<SystemId>,
    /// Whether clients wait for the first copy of that database, in quorum-sync mode.
    pub wait_for_first_copy: bool,
    /// This member's PostgreSQL; `None` for a witness.
    pub postgres: Option<PostgresConfig>,
    /// The settings for the first start of the cluster.
    pub settings: Settings,
    /// The timing of Raft.
    pub raft: RaftPace,
    /// The operator's own commands.
    pub hooks: HooksConfig,
    /// The kernel's watchdog device, if the guard uses one.
    pub watchdog: Option<PathBuf>,
    /// The messages on standard error.
    pub log: LogConfig,
    entries: entries::Entries,
}

/// A member in the configuration file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberConfig {
    /// What people call it; `None` if they use its number.
    pub name: Option<String>,
    /// Whether it stores the data or only votes.
    pub kind: MemberKind,
    /// The address at which other members reach its node.
    pub peers: Address,
    /// The address of its PostgreSQL; `None` for a witness.
    pub postgres: Option<Address>,
    /// Of several candidates with the same WAL, the one with the highest priority is elected.
    pub priority: u32,
    /// Whether it must not become primary.
    pub no_failover: bool,
    /// Whether it does not vote.
    pub no_vote: bool,
}

/// The configuration of the HTTP interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApiConfig {
    /// The address at which the node listens.
    pub listen: Address,
    /// The file with the token that clients may send instead of a certificate.
    pub token_file: Option<PathBuf>,
    /// Further names under which browsers may ask for pages.
    pub hosts: Vec<String>,
}

/// The files of a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    /// The certificate of the cluster's certificate authority (CA).
    pub ca: PathBuf,
    /// This member's certificate.
    pub cert: PathBuf,
    /// Its private key.
    pub key: PathBuf,
}

/// The configuration of this member's PostgreSQL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PostgresConfig {
    /// The data directory.
    pub data_dir: PathBuf,
    /// The directory for the WAL; `None` if that is in the data directory.
    pub wal_dir: Option<PathBuf>,
    /// The directory of PostgreSQL's programs; `None` to search for them.
    pub bin_dir: Option<PathBuf>,
    /// The database role that owns the cluster.
    pub superuser: String,
    /// The certificate that PostgreSQL shows to its clients; `None` if it is the member's.
    pub tls: Option<TlsFiles>,
    /// Whether only this file may set the parameters that run programs.
    pub lock_programs: bool,
    /// The value of `listen_addresses`.
    pub listen: String,
    /// Options of `initdb` for a new database.
    pub initdb_options: Vec<String>,
    /// The directory of a second Unix socket, for programs on this host.
    pub socket_dir: Option<PathBuf>,
    /// The address at which members and clients reach it. PostgreSQL listens at its port.
    pub address: Address,
    /// After how many days what was moved aside is deleted; `None`: never.
    pub keep_moved_aside_days: Option<u64>,
    /// Additional lines for `pg_hba.conf`.
    pub hba: Vec<String>,
    /// PostgreSQL parameters for the first start of the cluster, by their names in lower case.
    pub parameters: BTreeMap<String, String>,
}

/// The timing of Raft, in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftPace {
    /// How often the Raft leader sends a heartbeat.
    pub heartbeat_ms: u64,
    /// The shortest time without a heartbeat after which a voter starts an election.
    pub election_min_ms: u64,
    /// The longest such time.
    pub election_max_ms: u64,
}

/// The commands that run when the member's role changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HooksConfig {
    /// The commands. `/bin/sh -c` runs them one after another.
    pub on_role_change: Vec<String>,
    /// How long each command may run.
    pub time_limit_ms: u64,
}

/// The format of messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// Text, for people.
    Text,
    /// JSON, for programs.
    Json,
}

/// The importance of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LogLevel {
    /// Something failed, and an operator has to act.
    Error,
    /// Something failed, and the node retries or continues without it.
    Warn,
    /// Something changed.
    Info,
    /// Details for developers.
    Debug,
    /// Every detail.
    Trace,
}

/// Which messages the node writes to standard error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogConfig {
    /// Their format.
    pub format: LogFormat,
    /// The least important level that is written.
    pub level: LogLevel,
}

impl Config {
    /// This member's own entry in `members`.
    #[must_use]
    pub fn me(&self) -> &MemberConfig {
        self.members.get(&self.node).expect("a configuration without its own member is refused")
    }

    /// Where to find the members' HTTP interfaces, this member's first. The others are expected at
    /// the same port.
    #[must_use]
    pub fn api_urls(&self) -> Vec<String> {
        let listen = &self.api.listen;
        let at = |member: &MemberConfig| member.peers.at_port(listen.port());
        let own = if listen.is_unspecified() { at(self.me()) } else { listen.clone() };
        let others = self.members.iter().filter(|(node, _)| **node != self.node);
        let all = std::iter::once(own).chain(others.map(|(_, member)| at(member)));
        let scheme = if self.allow_cleartext { "http" } else { "https" };
        all.map(|address| format!("{scheme}://{address}")).collect()
    }

    /// An error about a key, with the place where the key was set.
    fn error(&self, key: &str, what: impl Into<String>) -> ConfigError {
        self.entries.error(key, what)
    }

    /// The keys that environment variables and options have set.
    #[must_use]
    pub fn overridden(&self) -> Vec<(String, ConfigSource)> {
        self.entries.overridden()
    }
}

impl fmt::Display for TlsFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, signed by {}", self.cert.display(), self.ca.display())
    }
}
