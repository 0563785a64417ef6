//! `pg_replica pgbackrest`: runs pgBackRest directly with the cluster's configuration.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::process::Stdio;

use clap::Args;
use pg_replica_host::postgres::pgbackrest_for_operator;

use crate::config::ConfigArgs;
use crate::error::CliError;

/// The arguments of `pg_replica pgbackrest`.
#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct PgBackRestArgs {
    #[command(flatten)]
    config: ConfigArgs,
    /// The pgBackRest command and its options.
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<OsString>,
}

const EXAMPLES: &str = "\
Examples:
    pg_replica pgbackrest info
    pg_replica pgbackrest verify --output=text --verbose
    pg_replica pgbackrest expire --set=20261222-010000F";

impl PgBackRestArgs {
    pub(super) fn run(self) -> Result<(), CliError> {
        let Some(instance) = self.config.load()?.postgres_instance()? else {
            return Err(CliError::usage(
                "this member is a witness; run the command on a data member",
            ));
        };
        let why =
            pgbackrest_for_operator(&instance, &self.arguments)?.stdin(Stdio::inherit()).exec();
        Err(CliError::failed(format!(
            "could not run pgbackrest: {why}; check that pgBackRest is installed"
        )))
    }
}
