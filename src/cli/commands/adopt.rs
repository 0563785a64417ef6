//! `pg_replica adopt`: prepares an existing database for the bootstrap of a cluster.

use std::path::{Path, PathBuf};

use clap::Args;
use pg_replica_host::postgres::{PostgresInstance, adopt};
use tokio::runtime::Builder;

use crate::config::{ConfigArgs, LoadedConfig, LogConfig, LogFormat, LogLevel};
use crate::error::{CliError, start_runtime};
use crate::screen::print;
use crate::service::install_log;

use super::cluster;

/// The arguments of `pg_replica adopt`.
#[derive(Args)]
#[command(after_help = PREPARATION)]
pub(super) struct Adopt {
    #[command(flatten)]
    config: ConfigArgs,
    /// Directory of postgresql.conf and pg_hba.conf, if they are neither in the data directory nor
    /// in /etc/postgresql.
    #[arg(long, value_name = "DIR")]
    config_dir: Option<PathBuf>,
    /// Skip the confirmation prompt.
    #[arg(long)]
    yes: bool,
}

const PREPARATION: &str = "\
Shut down PostgreSQL first. Then run this command on the host of the database. In the configuration
file, postgres.data_dir must be its data directory. The other members need empty data directories:
they will copy the database. docs/getting-started.md describes all steps.";

impl Adopt {
    pub(super) fn run(self) -> Result<(), CliError> {
        let loaded = self.config.load()?;
        let Some(plan) = loaded.postgres_instance()? else {
            return Err(CliError::usage(
                "this member is a witness, which has no database; run `pg_replica adopt` on the \
                 host of the database",
            ));
        };
        let data = plan.data.display().to_string();
        let question = format!(
            "Prepare {data} for cluster {}? This creates three roles and adds a line to \
             postgresql.conf. From then on, pg_replica starts and stops this PostgreSQL.",
            plan.cluster
        );
        cluster::confirm(&question, self.yes)?;
        prepare(&loaded, &plan, self.config_dir.as_deref())
    }
}

/// Prepares the database, and says what to do next.
pub(super) fn prepare(
    loaded: &LoadedConfig,
    plan: &PostgresInstance,
    config_dir: Option<&Path>,
) -> Result<(), CliError> {
    install_log(LogConfig { format: LogFormat::Text, level: LogLevel::Warn });
    let adopted = start_runtime(Builder::new_current_thread())?.block_on(adopt(plan, config_dir));
    let adopted = adopted.map_err(CliError::failed)?;
    let system_id = adopted.system_id.0;
    print(&format!(
        "{} is ready: {}, system identifier {system_id}, timeline {}.\n",
        plan.data.display(),
        plan.installation,
        adopted.timeline.0
    ));
    let what = if loaded.config.adopt == Some(adopted.system_id) {
        "The configuration of this member names the database already"
    } else {
        "Add this line to the configuration of each initial member, above all sections"
    };
    print(&format!("{what}:\n\nadopt = \"{system_id}\"\n\nThen start the nodes: pg_replica run\n"));
    Ok(())
}
