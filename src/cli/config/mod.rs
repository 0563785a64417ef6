//! A node's configuration: one TOML file, overridden by environment variables and options.
//!
//! [`ConfigFile`] defines the type and default of every key, and `keys.toml` documents the keys.
//! [`read`] works in two steps: `entries` merges all sources and deserializes the result, and
//! `check` validates the relationships between keys. [`load`] additionally reads the file from
//! disk, along with the certificates and secrets that it refers to. `convert` derives the
//! configuration of each of the node's components.
//!
//! Loading stops at the first error, which is reported as a single line stating where the value was
//! set, what is wrong with it, and how to fix it.

mod args;
mod check;
mod convert;
mod credentials;
mod entries;
mod error;
mod files;
mod format;
mod keys;
mod raw;
mod template;
#[cfg(test)]
mod tests;
mod value;

use std::ops::Deref;
use std::path::PathBuf;

use pg_replica_protocol::control::{MemberKind, check_name, default_name};

pub(crate) use args::{ConfigArgs, FILE_VARIABLE};
pub use credentials::Credentials;
pub(crate) use credentials::read_secret;
pub use entries::Overrides;
pub use error::{ConfigError, ConfigSource};
pub use files::{FILES, LoadedConfig, load};
pub(crate) use files::{file_beside_data, read_settings_file, resolved};
pub use format::*;
pub use pg_replica_protocol::address::Address;
pub(crate) use template::for_new_member;
pub use template::{TemplateInput, template};
pub use value::check_cluster_name;

use entries::Entries;

/// The default port of the HTTP interface.
pub const API_PORT: u16 = 8_008;
/// The port for the other members in the file that `pg_replica init` writes.
pub const PEERS_PORT: u16 = 7_400;
/// PostgreSQL's port in the file that `pg_replica init` writes.
pub const POSTGRES_PORT: u16 = 5_432;

/// The checked configuration of a node. It has `postgres.data_dir` unless it is a witness's.
#[derive(Clone, Debug)]
pub struct Config {
    values: ConfigFile,
    entries: Entries,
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

/// Reads the text of `file`, applies the overrides and checks the result. It reads no other file.
pub fn read(file: &str, text: &str, overrides: &Overrides) -> Result<Config, ConfigError> {
    let entries = Entries::read(file, text, overrides)?;
    let mut config = Config { values: entries.decode()?, entries };
    config.name_members()?;
    check::members(&config)?;
    if config.me().kind == MemberKind::Witness {
        let user = config.postgres.user.clone();
        config.values.postgres = PostgresConfig { user, ..PostgresConfig::default() };
    }
    check::all(&config)?;
    Ok(config)
}

impl Deref for Config {
    type Target = ConfigFile;

    fn deref(&self) -> &ConfigFile {
        &self.values
    }
}

impl Config {
    /// This member's own entry in `members`.
    #[must_use]
    pub fn me(&self) -> &MemberConfig {
        self.members.get(&self.member).expect("a configuration without its own member is refused")
    }

    /// The address at which the node listens for the other members.
    #[must_use]
    pub fn peers_listen(&self) -> Address {
        self.peers.listen.clone().unwrap_or_else(|| self.me().peers.clone())
    }

    /// The address at which the HTTP interface listens.
    #[must_use]
    pub fn api_listen(&self) -> Address {
        self.api.listen.clone().unwrap_or_else(|| self.me().peers.at_port(API_PORT))
    }

    /// Where to find the members' HTTP interfaces, this member's first. The others are expected at
    /// the same port.
    #[must_use]
    pub fn api_urls(&self) -> Vec<String> {
        let listen = self.api_listen();
        let at = |member: &MemberConfig| member.peers.at_port(listen.port());
        let own = if listen.is_unspecified() { at(self.me()) } else { listen.clone() };
        let others = self.members.iter().filter(|(node, _)| **node != self.member);
        let all = std::iter::once(own).chain(others.map(|(_, member)| at(member)));
        let scheme = if self.tls.allow_cleartext { "http" } else { "https" };
        all.map(|address| format!("{scheme}://{address}")).collect()
    }

    /// The member's certificate; `None` if it is derived from a secret.
    #[must_use]
    pub fn tls_files(&self) -> Option<TlsFiles> {
        let TlsConfig { ca, cert, key, .. } = self.tls.clone();
        Some(TlsFiles { ca: ca?, cert: cert?, key: key? })
    }

    /// The certificate that PostgreSQL shows to its clients; `None` if it is the member's.
    fn postgres_tls_files(&self) -> Option<TlsFiles> {
        let PostgresConfig { tls_ca, tls_cert, tls_key, .. } = self.postgres.clone();
        Some(TlsFiles { ca: tls_ca?, cert: tls_cert?, key: tls_key? })
    }

    /// The keys that environment variables and options have set.
    #[must_use]
    pub fn overridden(&self) -> Vec<(&String, &ConfigSource)> {
        let all = self.entries.sources().iter();
        all.filter(|(_, source)| !matches!(source, ConfigSource::Line { .. })).collect()
    }

    /// An error about a key, with the place where the key was set.
    fn error(&self, key: &str, what: impl Into<String>) -> ConfigError {
        ConfigError::at(self.entries.source(key), what)
    }

    /// Checks the names of the members, and calls the others after their hosts.
    fn name_members(&mut self) -> Result<(), ConfigError> {
        let mut taken: Vec<String> = Vec::new();
        for (node, member) in &mut self.values.members {
            let is_taken = |name: &str| taken.iter().any(|other| other == name);
            let key = format!("members.{}.name", node.0);
            let error = |why| ConfigError::at(self.entries.source(&key), why);
            match &member.name {
                None => member.name = default_name(&member.peers, is_taken),
                Some(name) if is_taken(name) => {
                    let why = format!("another member is called {name}; choose another name");
                    return Err(error(why));
                }
                Some(name) => check_name(name).map_err(|why| error(why.to_string()))?,
            }
            taken.extend(member.name.clone());
        }
        Ok(())
    }
}
