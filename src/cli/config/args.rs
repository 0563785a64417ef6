//! Arguments shared by the subcommands that read the local configuration. The process drops root
//! privileges before it accesses any path named in the configuration.

use std::path::PathBuf;

use clap::Args;
use pg_replica_host::account::Account;
use rustix::process::{Resource, Rlimit, geteuid, setrlimit};

use super::files::{last_good_file, read_file};
use super::{Config, ConfigError, ConfigSource, LoadedConfig, Overrides};

/// The environment variable that selects the configuration file.
pub(crate) const FILE_VARIABLE: &str = "PG_REPLICA_CONFIG";

/// The configuration file, and keys that override it.
#[derive(Args, Clone, Debug)]
pub struct ConfigArgs {
    /// Configuration file [default: $PG_REPLICA_CONFIG, then ./pg_replica.toml, then
    /// /etc/pg_replica/pg_replica.toml].
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// Override a configuration key, as in `--set postgres.data_dir=/data`. Can be repeated.
    #[arg(long, value_name = "KEY=VALUE")]
    pub(crate) set: Vec<String>,
}

impl ConfigArgs {
    /// Loads and validates the configuration, including environment variables and `--set`. A
    /// process running as root switches user here, so it must still be single-threaded.
    pub fn load(&self) -> Result<LoadedConfig, ConfigError> {
        self.load_in_two_steps()?
    }

    /// If `error` was caused by the configuration file, falls back to the last version of the file
    /// that worked. Without this fallback, a typo deployed to every host could take down the
    /// cluster.
    pub(crate) fn last_good(&self, error: &ConfigError) -> Option<LoadedConfig> {
        let is_in_file = matches!(error.set_at, ConfigSource::Line { .. } | ConfigSource::File(_));
        if !is_in_file {
            return None;
        }
        let config = Some(last_good_file()?);
        let good = Self { config, ..self.clone() }.load().ok()?;
        eprintln!("{error}; starting with the last good version of that file");
        let notice = format!(
            "{} is invalid, so pg_replica is running with the last good version of that file; fix \
             the error reported by `pg_replica check`, and restart pg_replica",
            error.set_at
        );
        Some(LoadedConfig { notice: Some(notice), ..good })
    }

    /// Like [`Self::load`], but distinguishes two kinds of error. The outer error is a mistake in
    /// the file itself. The inner error concerns a resource that may appear later, such as a
    /// certificate.
    pub(crate) fn load_in_two_steps(
        &self,
    ) -> Result<Result<LoadedConfig, ConfigError>, ConfigError> {
        let overrides = Overrides::new(std::env::vars_os(), &self.set)?;
        let variable = || std::env::var_os(FILE_VARIABLE).map(PathBuf::from);
        let file = self.config.clone().or_else(variable);
        let (file, config, owner) = read_file(file.as_deref(), &overrides)?;
        Ok(give_up_root(&config, owner).and_then(|()| LoadedConfig::of(file, config)))
    }
}

/// Switches to the node's user when running as root. `owner` is the configuration file's owner.
///
/// The file can specify commands to execute, and `postgres.user` determines who runs them. That key
/// is therefore trusted only if root owns the file. Otherwise the process switches to the file's
/// owner.
fn give_up_root(config: &Config, owner: u32) -> Result<(), ConfigError> {
    if !geteuid().is_root() {
        return Ok(());
    }
    let error = |why: String| config.error("postgres.user", why);
    let name = if owner == 0 { config.postgres.user.clone() } else { owner.to_string() };
    let Some(account) = Account::named(&name).filter(|account| account.user != 0) else {
        return Err(error(format!(
            "pg_replica does not run as root, and there is no unprivileged user `{name}`; create \
             that user, or specify another one in a configuration file owned by root"
        )));
    };
    // Allow the guard to lock its memory. If this fails, the guard logs a message and runs anyway.
    let _ = setrlimit(Resource::Memlock, Rlimit { current: None, maximum: None });
    account.assume().map_err(|why| error(format!("could not switch to user `{name}`: {why}")))
}
