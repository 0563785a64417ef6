//! `pg_replica restore`: recovers a backup, for a new cluster or for a standby.

use clap::Args;
use pg_replica_host::postgres::{Purpose, restore};
use tokio::runtime::Builder;

use crate::config::ConfigArgs;
use crate::error::{CliError, start_runtime};
use crate::screen::print;

use super::{adopt, cluster};

/// The arguments of `pg_replica restore`.
#[derive(Args)]
#[command(after_help = PREPARATION)]
pub(super) struct RestoreArgs {
    #[command(flatten)]
    config: ConfigArgs,
    /// Prepare the backup as a standby of the running cluster [default: as the first database of a
    /// new cluster].
    #[arg(long, conflicts_with = "target_time")]
    standby: bool,
    /// PostgreSQL's `restore_command`, which reads the WAL archive [default: what the backup tool
    /// has written to postgresql.auto.conf].
    #[arg(long, value_name = "COMMAND")]
    restore_command: Option<String>,
    /// Recover up to this time, as in `2026-12-22 10:00:00+00` [default: the recovery target that
    /// the backup tool has written to postgresql.auto.conf, or else the end of the archive].
    #[arg(long, value_name = "TIME")]
    target_time: Option<String>,
    /// Skip the confirmation prompt.
    #[arg(long)]
    yes: bool,
}

const PREPARATION: &str = "\
Stop the node of this host first, and copy the backup to the data directory. docs/backup.md has the
commands for pgBackRest and for pg_basebackup.";

impl RestoreArgs {
    pub(super) fn run(self) -> Result<(), CliError> {
        let loaded = self.config.load()?;
        let Some(plan) = loaded.postgres_instance()? else {
            return Err(CliError::usage("this member is a witness, which has no database"));
        };
        let data = plan.data.display().to_string();
        let (purpose, use_of_it) = if self.standby {
            (Purpose::Standby, format!("a standby of cluster {}", plan.cluster))
        } else {
            (Purpose::NewCluster, format!("the first database of a new cluster {}", plan.cluster))
        };
        cluster::confirm(&format!("Recover the backup in {data} as {use_of_it}?"), self.yes)?;
        let wanted: Vec<_> =
            [("restore_command", self.restore_command), ("recovery_target_time", self.target_time)]
                .into_iter()
                .filter_map(|(name, value)| Some((name, value?)))
                .collect();
        let runtime = start_runtime(Builder::new_current_thread())?;
        let report = |progress: &str| print(&format!("{progress}\n"));
        let last_commit =
            runtime.block_on(restore(&plan, purpose, &wanted, report)).map_err(CliError::failed)?;
        let last = match last_commit {
            Some(last) => format!("Last commit: {last}"),
            None => "It has no commit after the backup".into(),
        };
        print(&format!("Recovered {data}. {last}.\n"));
        if purpose == Purpose::Standby {
            print("Now start the node of this host.\n");
            return Ok(());
        }
        adopt::prepare(&loaded, &plan, None, false)
    }
}
