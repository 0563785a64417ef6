//! `pg_replica adopt`: prepares an existing database so that a cluster can be bootstrapped from it.

use std::path::{Path, PathBuf};

use clap::Args;
use pg_replica_host::postgres::{PostgresInstance, UnloggedOutcome, adopt, statements_for_roles};
use pg_replica_node::api::bytes_text;
use pg_replica_protocol::control::loggable_value;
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
    /// Directory containing postgresql.conf and pg_hba.conf. Required only if these files are
    /// neither in the data directory nor in /etc/postgresql.
    #[arg(long, value_name = "DIR")]
    config_dir: Option<PathBuf>,
    /// Print the SQL that creates pg_replica's roles, and exit. To adopt a standby, first run this
    /// SQL on its primary.
    #[arg(long)]
    print_sql: bool,
    /// Allow this standby to become the first primary even if it may be missing recent commits.
    #[arg(long)]
    accept_data_loss: bool,
    /// Skip the confirmation prompt.
    #[arg(long)]
    yes: bool,
}

const PREPARATION: &str = "\
First shut down the primary, and then its standbys. Run this command on each host whose data you
want to keep, with postgres.data_dir set to the existing data directory. The other members will
copy the database. See docs/install/existing-database.md for the full procedure, or
docs/install/move-from-patroni.md if you already have standbys.";

impl AdoptArgs {
    pub(super) fn run(self) -> Result<(), CliError> {
        let loaded = self.config.load()?;
        let Some(instance) = loaded.postgres_instance()? else {
            return Err(CliError::usage(
                "this member is a witness, which has no database; run `pg_replica adopt` on the \
                 database host",
            ));
        };
        if self.print_sql {
            print(&statements_for_roles(&instance));
            return Ok(());
        }
        let data = instance.data.display().to_string();
        let question = format!(
            "Prepare {data} for cluster {}? This adds a line to postgresql.conf and, on a \
             primary, creates three roles. From then on, pg_replica will start and stop this \
             server.",
            instance.cluster
        );
        warn_of_unlogged_tables(&instance)?;
        cluster::confirm(&question, self.yes)?;
        prepare(&loaded, &instance, self.config_dir.as_deref(), self.accept_data_loss)
    }
}

fn warn_of_unlogged_tables(instance: &PostgresInstance) -> Result<(), CliError> {
    let runtime = start_runtime(Builder::new_current_thread())?;
    match runtime.block_on(UnloggedOutcome::of(instance))? {
        UnloggedOutcome::Empty => {}
        UnloggedOutcome::Kept(bytes) => print_error(&format!(
            "WARNING: unlogged tables ({}) are kept only if this member becomes the first primary, \
             and they will still be emptied by the next shutdown, switchover or failover.",
            bytes_text(bytes)
        )),
        UnloggedOutcome::Lost(bytes) => print_error(&format!(
            "WARNING: the adoption will empty all unlogged tables ({}).\n\
             DETAIL: Their contents cannot be kept after a crash, or if an index has used \
             PostgreSQL's fake LSN counter. GiST indexes use it, as do B-tree indexes in \
             PostgreSQL 19.\n\
             HINT: To keep a table, run ALTER TABLE … SET LOGGED first.",
            bytes_text(bytes)
        )),
    }
    Ok(())
}

/// Prepares the database and prints the next steps.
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
        print(&format!(
            "Keeping {name} = {value}. You can change this with `pg_replica config set`.\n"
        ));
    }
    for (name, values) in &adopted.overridden {
        let [old, new] = values.each_ref().map(|value| loggable_value(name, value));
        print(&format!("Changing {name} from '{old}' to '{new}'.\n"));
    }
    if !adopted.overridden.is_empty() {
        print("docs/install/existing-database.md explains these changes.\n");
    }
    if adopted.is_missing_commits {
        print(
            "This standby did not receive its primary's shutdown checkpoint, so it may be missing \
             commits. It will follow a member that has all the commits. If there is no such \
             member, rerun this command with --accept-data-loss.\n",
        );
    }
    if adopted.is_standby && !loaded.config.wait_for_first_standby {
        print(
            "To use quorum-sync from the very first write, set `wait_for_first_standby = true` on \
             every member.\n",
        );
    }
    let what = if loaded.config.adopt == Some(adopted.system_id) {
        "This member's configuration already contains the required line"
    } else {
        "Add this line to each initial member's configuration file, before the first section"
    };
    print(&format!(
        "{what}:\n\nadopt = \"{system_id}\"\n\nThen start each member: pg_replica run\n"
    ));
    Ok(())
}
