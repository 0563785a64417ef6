//! The arguments of every subcommand that reads the configuration of this host's node. They give
//! up root before the program touches anything that the configuration names.

use std::path::PathBuf;

use clap::Args;
use pg_replica_host::account::Account;
use rustix::process::{Resource, Rlimit, geteuid, setrlimit};

use super::files::{last_good_file, read_file};
use super::{Config, ConfigError, ConfigSource, LoadedConfig, Overrides};

/// The environment variable that names the configuration file.
pub(crate) const FILE_VARIABLE: &str = "PG_REPLICA_CONFIG";

/// The configuration file, and keys that override it.
#[derive(Args, Clone, Debug)]
pub(crate) struct ConfigArgs {
    /// Configuration file [default: the one that PG_REPLICA_CONFIG names, or else
    /// ./pg_replica.toml, or else /etc/pg_replica/pg_replica.toml].
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// Override a key of the file, as in `--set postgres.data_dir=/data`. Can be repeated.
    #[arg(long, value_name = "KEY=VALUE")]
    pub(crate) set: Vec<String>,
}

impl ConfigArgs {
    /// Reads and checks the configuration, including environment variables and `--set`. A program
    /// that runs as root becomes the node's user here, so it must have no other thread yet.
    pub(crate) fn load(&self) -> Result<LoadedConfig, ConfigError> {
        self.load_in_two_steps()?
    }

    /// The version of the file with which the node has last started, in the place of one with this
    /// error. A typo that reaches all hosts then stops none of them.
    pub(crate) fn last_good(&self, error: &ConfigError) -> Option<LoadedConfig> {
        let is_in_file = matches!(error.set_at, ConfigSource::Line { .. } | ConfigSource::File(_));
        if !is_in_file {
            return None;
        }
        let config = Some(last_good_file()?);
        let good = Self { config, ..self.clone() }.load().ok()?;
        eprintln!("{error}; starting with the last good version of that file");
        let notice = format!(
            "{} is invalid, so the node runs with the last good version of that file; correct what \
             `pg_replica check` says, and restart the node",
            error.set_at
        );
        Some(LoadedConfig { notice: Some(notice), ..good })
    }

    /// Like [`Self::load`]. The outer error is a mistake in the file. The inner one is about what
    /// the file names, such as a certificate or a device, which may still appear.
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

/// If this is root, becomes the account that runs the node. `owner` owns the configuration file.
///
/// The file names programs and an account. So only a file of root may choose the account. If
/// another user owns the file, the program becomes that user.
fn give_up_root(config: &Config, owner: u32) -> Result<(), ConfigError> {
    if !geteuid().is_root() {
        return Ok(());
    }
    let error = |why: String| config.error("postgres.user", why);
    let name = if owner == 0 { config.postgres.user.clone() } else { owner.to_string() };
    let Some(account) = Account::named(&name).filter(|account| account.user != 0) else {
        return Err(error(format!(
            "pg_replica does not run as root, and there is no other user `{name}`; create that \
             user, or name another one in a file that belongs to root"
        )));
    };
    // For the guard. It works without, and says so.
    let _ = setrlimit(Resource::Memlock, Rlimit { current: None, maximum: None });
    account.assume().map_err(|why| error(format!("cannot become the user `{name}`: {why}")))
}
