//! `pg_replica adopt`: prepares an existing database for the bootstrap of a cluster.

use std::path::{Path, PathBuf};

use clap::Args;
use pg_replica_host::postgres::{PostgresInstance, UnloggedOutlook, adopt, statements_for_roles};
use pg_replica_node::api::bytes_text;
use tokio::runtime::Builder;

use crate::config::{ConfigArgs, LoadedConfig, LogConfig, LogFormat, LogLevel};
use crate::error::{CliError, start_runtime};
use crate::screen::{print, print_error};
use crate::service::install_log;

use super::cluster;

/// The arguments of `pg_replica adopt`.
#[derive(Args)]
#[command(after_help = PREPARATION)]
pub(super) struct AdoptArgs {
    #[command(flatten)]
    config: ConfigArgs,
    /// Directory of postgresql.conf and pg_hba.conf, if they are neither in the data directory nor
    /// in /etc/postgresql.
    #[arg(long, value_name = "DIR")]
    config_dir: Option<PathBuf>,
    /// Only print the SQL that creates the roles. A standby needs them from its primary.
    #[arg(long)]
    print_sql: bool,
    /// Let this standby become the first primary, even if it may lack the last commits.
    #[arg(long)]
    accept_data_loss: bool,
    /// Skip the confirmation prompt.
    #[arg(long)]
    yes: bool,
}

const PREPARATION: &str = "\
Shut down PostgreSQL first: the primary, and then its standbys. Then run this command on each host
whose data you want to keep. In the configuration file, postgres.data_dir must be its data
directory. The other members will copy the database.
docs/install/existing-database.md has all steps,
and docs/install/move-from-patroni.md those for a cluster with standbys.";

impl AdoptArgs {
    pub(super) fn run(self) -> Result<(), CliError> {
        let loaded = self.config.load()?;
        let Some(instance) = loaded.postgres_instance()? else {
            return Err(CliError::usage(
                "this member is a witness, which has no database; run `pg_replica adopt` on the \
                 host of the database",
            ));
        };
        if self.print_sql {
            print(&statements_for_roles(&instance));
            return Ok(());
        }
        let data = instance.data.display().to_string();
        let question = format!(
            "Prepare {data} for cluster {}? This adds a line to postgresql.conf, and on a primary \
             creates three roles. From then on, pg_replica starts and stops this PostgreSQL.",
            instance.cluster
        );
        warn_of_unlogged_tables(&instance)?;
        cluster::confirm(&question, self.yes)?;
        prepare(&loaded, &instance, self.config_dir.as_deref(), self.accept_data_loss)
    }
}

fn warn_of_unlogged_tables(instance: &PostgresInstance) -> Result<(), CliError> {
    let runtime = start_runtime(Builder::new_current_thread())?;
    match runtime.block_on(UnloggedOutlook::of(instance))? {
        UnloggedOutlook::Empty => {}
        UnloggedOutlook::Kept(bytes) => print_error(&format!(
            "WARNING: unlogged tables ({}) are kept only if this member becomes the first primary, \
             and only until its first stop, switchover or failover.",
            bytes_text(bytes)
        )),
        UnloggedOutlook::Lost(bytes) => print_error(&format!(
            "WARNING: the adoption will empty all unlogged tables ({}).\n\
             DETAIL: They cannot be kept after a crash, or if an index such as GiST has used \
             PostgreSQL's fake LSN counter.\n\
             HINT: To keep a table, run ALTER TABLE … SET LOGGED first.",
            bytes_text(bytes)
        )),
    }
    Ok(())
}

/// Prepares the database, and says what to do next.
pub(super) fn prepare(
    loaded: &LoadedConfig,
    instance: &PostgresInstance,
    config_dir: Option<&Path>,
    accept_data_loss: bool,
) -> Result<(), CliError> {
    install_log(LogConfig { format: LogFormat::Text, level: LogLevel::Warn });
    let adopted = adopt(instance, config_dir, accept_data_loss);
    let adopted = start_runtime(Builder::new_current_thread())?.block_on(adopted)?;
    let system_id = adopted.system_id.0;
    print(&format!(
        "{} is ready: {}, system identifier {system_id}, timeline {}.\n",
        instance.data.display(),
        instance.installation,
        adopted.timeline.0
    ));
    for (name, value) in &adopted.kept {
        print(&format!("It keeps {name} = {value}, which `pg_replica config set` can change.\n"));
    }
    if adopted.lacks_commits {
        print(
            "This standby has not seen its primary shut down, so it may lack commits: it will \
             follow a member that has them all, and if there is none, repeat this with \
             --accept-data-loss.\n",
        );
    }
    if adopted.is_standby && !loaded.config.wait_for_first_standby {
        print(
            "For quorum-sync from the first write, set `wait_for_first_standby = true` everywhere.\n",
        );
    }
    let what = if loaded.config.adopt == Some(adopted.system_id) {
        "The configuration of this member names the database already"
    } else {
        "Add this line to the configuration of each initial member, above all sections"
    };
    print(&format!("{what}:\n\nadopt = \"{system_id}\"\n\nThen start the nodes: pg_replica run\n"));
    Ok(())
}
