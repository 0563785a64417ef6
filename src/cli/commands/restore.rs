//! `pg_replica restore`: recovers a backup, for a new cluster or for a standby.

use clap::Args;
use pg_replica_host::postgres::{PostgresInstance, Purpose, adopt, restore};
use tokio::runtime::Builder;

use crate::client::ApiClient;
use crate::config::{ConfigArgs, LoadedConfig};
use crate::error::{CliError, start_runtime};
use crate::screen::print_line;
use crate::service::restored::{self, BackupChoice};

use super::cluster::confirm;

/// The arguments of `pg_replica restore`.
#[derive(Args)]
#[command(after_help = PREPARATION)]
pub(super) struct RestoreArgs {
    #[command(flatten)]
    backup: BackupChoice,
    /// Prepare the backup as a standby of the running cluster [default: as the first database of a
    /// new cluster].
    #[arg(long, conflicts_with_all = ["target_time", "no_backups"])]
    standby: bool,
    /// For the backup of another tool, which you have copied to the data directory: PostgreSQL's
    /// `restore_command` [default: what that tool has written to postgresql.auto.conf].
    #[arg(long, value_name = "COMMAND", conflicts_with = "from")]
    restore_command: Option<String>,
    /// Skip the confirmation prompt.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    config: ConfigArgs,
}

const PREPARATION: &str = "\
Set up the hosts of a new cluster, and start no node yet. Run this command on the first member's
host, and then start all nodes. docs/tasks/restore.md has examples.";

impl RestoreArgs {
    pub(super) fn run(self) -> Result<(), CliError> {
        let loaded = self.config.load()?;
        let Some(instance) = loaded.postgres_instance()? else {
            return Err(CliError::usage("this member is a witness, which has no database"));
        };
        let runtime = start_runtime(Builder::new_current_thread())?;
        let last_commit = match self.backup.from {
            Some(_) => runtime.block_on(self.fetch(&loaded, instance.clone()))?,
            None => runtime.block_on(self.recover_in_place(&instance))?,
        };
        let last = last_commit.unwrap_or("none after the backup".into());
        print_line(&format!("Recovered {}. Last commit: {last}.", instance.data.display()));
        match (self.standby, &self.backup.from) {
            (true, _) => print_line("Now start the node of this host."),
            (false, Some(_)) => print_line("Now start the nodes of all members."),
            (false, None) => return super::adopt::prepare(&loaded, &instance, None, false),
        }
        Ok(())
    }

    async fn fetch(
        &self,
        loaded: &LoadedConfig,
        mut instance: PostgresInstance,
    ) -> Result<Option<String>, CliError> {
        if !self.standby {
            check_cluster_is_new(loaded).await.map_err(CliError::failed)?;
        }
        let fetch = self.backup.find(&loaded.config, &instance).await.map_err(CliError::failed)?;
        self.confirm(&format!("of {}", fetch.backups[0].stanza), &instance)?;
        if self.standby {
            return fetch
                .run(&instance, Purpose::Standby, print_line)
                .await
                .map_err(CliError::failed);
        }
        let last_commit = restored::for_new_cluster(&fetch, &loaded.config, &mut instance).await;
        let last_commit = last_commit.map_err(CliError::failed)?;
        adopt(&instance, None, false).await.map(|_| last_commit).map_err(CliError::failed)
    }

    async fn recover_in_place(
        &self,
        instance: &PostgresInstance,
    ) -> Result<Option<String>, CliError> {
        self.confirm(&format!("in {}", instance.data.display()), instance)?;
        let wanted = [
            ("restore_command", &self.restore_command),
            ("recovery_target_time", &self.backup.target_time),
        ];
        let wanted: Vec<_> =
            wanted.into_iter().filter_map(|it| Some((it.0, it.1.clone()?))).collect();
        let purpose = if self.standby { Purpose::Standby } else { Purpose::NewCluster };
        let recovered = restore(instance, purpose, &wanted, None, print_line).await;
        recovered.map_err(|why| CliError::failed(why.to_string()))
    }

    fn confirm(&self, which: &str, instance: &PostgresInstance) -> Result<(), CliError> {
        let role = if self.standby { "a standby of" } else { "the first database of a new" };
        let question =
            format!("Recover the backup {which} as {role} cluster {}?", instance.cluster);
        Ok(confirm(&question, self.yes)?)
    }
}

/// The members of a cluster that has begun cannot go back in time.
async fn check_cluster_is_new(loaded: &LoadedConfig) -> Result<(), String> {
    let config = &loaded.config;
    let api = config.api_urls().iter().map(|url| url.replace("http://", "https://")).collect();
    let status =
        ApiClient::with_certificate(api, loaded.credentials.tls.member.pem()).status().await;
    if config.join || config.store_dir().exists() || status.is_ok_and(|status| status.epoch > 0) {
        return Err(format!(
            "the cluster {} exists already; restore on other hosts, or first stop all its nodes \
             and move their state and data directories away",
            config.cluster
        ));
    }
    match config.members.iter().find(|(_, member)| !member.no_vote) {
        Some((first, _)) if *first != config.node => Err(format!(
            "a new cluster begins on the voter with the lowest number; run this command on {}",
            config.names().of(*first)
        )),
        Some(_) | None => Ok(()),
    }
}
