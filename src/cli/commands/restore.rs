//! `pg_replica restore`: restores a backup to create a new cluster or a standby.

use anyhow::{Context, Result, ensure};
use clap::Args;
use pg_replica_host::postgres::{
    PostgresInstance, Purpose, RecoverySettings, StanzaSummary, adopt, restore_in_place,
};
use tokio::runtime::Builder;

use crate::client::ApiClient;
use crate::config::{ConfigArgs, LoadedConfig};
use crate::error::{CliError, start_runtime};
use crate::screen::restore::{member_names, restore_text};
use crate::screen::{print_error, print_line};
use crate::service::restored::{self, BackupChoice, PreparedRestore};

use super::cluster::confirm;

/// The arguments of `pg_replica restore`.
#[derive(Args)]
#[command(after_help = PREPARATION)]
pub(super) struct RestoreArgs {
    #[command(flatten)]
    choice: BackupChoice,
    /// Show what would be run and what `pgbackrest info` reports, without restoring. Nothing is
    /// changed, so the old cluster can keep running. Only a test restore proves a backup.
    #[arg(long, requires = "from")]
    check: bool,
    /// List the repository's backups of clusters that have this cluster's name, without restoring.
    /// The exit code is 1 if the repository is missing or unreadable, and 3 if it is empty.
    #[arg(long, requires = "from", conflicts_with = "check")]
    list: bool,
    /// Restore the backup as a standby of the running cluster, rather than as the initial database
    /// of a new cluster.
    #[arg(long, conflicts_with_all = ["target", "target_timeline", "no_backups", "config_members"])]
    standby: bool,
    /// The `restore_command` to use if another backup tool has already restored the files into the
    /// data directory [default: the command that the tool wrote to postgresql.auto.conf].
    #[arg(long, value_name = "COMMAND", conflicts_with = "from")]
    restore_command: Option<String>,
    /// Skip the confirmation prompt.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    config: ConfigArgs,
}

const PREPARATION: &str = "\
This command runs `pgbackrest restore` and PostgreSQL's recovery, and makes the result a new
cluster. Run it on one data member's host before starting any member of that cluster, and then
start all members. If it fails, run it again. See docs/tasks/restore.md for examples.";

impl RestoreArgs {
    pub(super) fn run(self) -> Result<(), CliError> {
        let loaded = self.config.load()?;
        let Some(instance) = loaded.postgres_instance()? else {
            return Err(CliError::usage(
                "this member is a witness; run this command on a data member",
            ));
        };
        let runtime = start_runtime(Builder::new_current_thread())?;
        if self.list {
            return runtime.block_on(self.list(&loaded.config.cluster));
        }
        if self.choice.from.is_none() {
            runtime.block_on(self.recover_in_place(&instance))?;
            if !self.standby {
                super::adopt::prepare(&loaded, &instance, None, false)?;
            }
            return Ok(());
        }
        runtime.block_on(async {
            let prepared = self.choice.prepare(&loaded.config, &instance, self.purpose()).await?;
            print_line(&restore_text(&prepared));
            if self.check {
                return Ok(self.check(&prepared, &loaded, &instance).await?);
            }
            match self.purpose() {
                Purpose::NewCluster => self.restore_cluster(&prepared, &loaded, instance).await,
                Purpose::Standby => self.restore_standby(&prepared, &instance).await,
            }
        })
    }

    fn purpose(&self) -> Purpose {
        if self.standby { Purpose::Standby } else { Purpose::NewCluster }
    }

    async fn list(&self, cluster: &str) -> Result<(), CliError> {
        let Some(stanzas) = self.choice.existing(cluster).await? else {
            return Err(CliError::unknown(
                "the repository is empty; if you expected backups, make sure that it is mounted",
            ));
        };
        if stanzas.is_empty() {
            print_error(&format!("The repository has no backups of cluster {cluster}."));
            return Ok(());
        }
        stanzas.iter().for_each(|stanza| print_line(&stanza.to_string()));
        if !stanzas.iter().any(StanzaSummary::is_readable) {
            return Err(CliError::failed("none of the stanzas could be read"));
        }
        Ok(())
    }

    async fn check(
        &self,
        PreparedRestore { restore, .. }: &PreparedRestore,
        loaded: &LoadedConfig,
        instance: &PostgresInstance,
    ) -> Result<()> {
        print_line(&format!("\n{}", restore.describe_backups().await?));
        let mut in_use = restore.occupied_directories(instance);
        if !self.standby {
            restored::check_members(&loaded.config, &restore.saved.cluster)?;
            if loaded.config.store_dir().exists() {
                in_use.push(loaded.config.state_dir.clone());
            }
        }
        if !in_use.is_empty() {
            let hosts = if self.standby { "this host" } else { "every member" };
            print_line(&format!(
                "Before the restore, stop pg_replica on {hosts} and move these directories out of \
                 the way:"
            ));
            in_use.iter().for_each(|directory| print_line(&format!("  {}", directory.display())));
        }
        print_line("Nothing was restored or verified. Only a test restore proves a backup.");
        Ok(())
    }

    async fn restore_cluster(
        &self,
        PreparedRestore { restore, warnings }: &PreparedRestore,
        loaded: &LoadedConfig,
        mut instance: PostgresInstance,
    ) -> Result<(), CliError> {
        let cluster = &restore.saved.cluster;
        check_cluster_is_new(loaded).await?;
        restored::check_members(&loaded.config, cluster)?;
        self.confirm(&format!("from stanza {}", restore.stanza()), &instance)?;
        let summary = restored::for_new_cluster(restore, &loaded.config, &mut instance).await?;
        adopt(&instance, None, false).await.context(
            "the database was recovered, but could not be prepared for the new cluster (override a \
             parameter with --set postgres.parameters.NAME=VALUE, and run the restore again)",
        )?;
        // The messages of pgBackRest and PostgreSQL have pushed these off the screen.
        warnings.iter().for_each(|warning| print_line(&format!("WARNING: {warning}")));
        print_line(&summary);
        print_line(&format!("Now start pg_replica on {}.", member_names(&cluster.members)));
        Ok(())
    }

    async fn restore_standby(
        &self,
        PreparedRestore { restore, .. }: &PreparedRestore,
        instance: &PostgresInstance,
    ) -> Result<(), CliError> {
        restored::check_unoccupied(restore, instance)?;
        self.confirm(&format!("from stanza {}", restore.stanza()), instance)?;
        let staged = restore.stage(instance, print_line).await?;
        let summary = staged.summary.clone();
        staged.install().await?;
        print_line(&summary);
        print_line("Now start pg_replica on this host.");
        Ok(())
    }

    async fn recover_in_place(&self, instance: &PostgresInstance) -> Result<(), CliError> {
        let data = instance.data.display();
        self.confirm(&format!("in {data}"), instance)?;
        let choice = &self.choice;
        let mut settings = RecoverySettings::read(instance);
        for (name, value) in [
            ("restore_command", &self.restore_command),
            ("recovery_target_time", &choice.target_time),
            ("recovery_target_lsn", &choice.target_lsn),
            ("recovery_target_name", &choice.target_name),
            ("recovery_target_timeline", &choice.target_timeline),
        ] {
            value.iter().for_each(|value| settings.set(name, value.clone()));
        }
        let recovered = restore_in_place(instance, self.purpose(), &settings, print_line).await?;
        print_line(&format!("Recovered {data} {recovered}."));
        if self.standby {
            print_line("Now start pg_replica on this host.");
            return Ok(());
        }
        if !settings.has_target() {
            print_line(
                "WARNING: recovery ended at the first file that restore_command could not fetch, \
                 and pg_replica cannot tell whether your archive holds later WAL. If you expected \
                 a later commit, copy the backup again and repeat the restore.",
            );
        }
        print_line(
            "WARNING: pg_hba.conf and pg_ident.conf are those of the backup. Remove any access \
             that was revoked since.",
        );
        Ok(())
    }

    fn confirm(&self, which: &str, instance: &PostgresInstance) -> Result<(), CliError> {
        let role = if self.standby { "a standby of" } else { "the initial database of the new" };
        let question =
            format!("Restore the backup {which} as {role} cluster {}?", instance.cluster);
        Ok(confirm(&question, self.yes)?)
    }
}

/// Refuses to restore into a cluster that has already been bootstrapped, because its members cannot
/// be rolled back to an earlier state.
async fn check_cluster_is_new(loaded: &LoadedConfig) -> Result<()> {
    let config = &loaded.config;
    let api = config.api_urls().iter().map(|url| url.replace("http://", "https://")).collect();
    let status =
        ApiClient::with_certificate(api, loaded.credentials.tls.member.pem()).status().await;
    ensure!(
        !config.store_dir().exists() && !status.is_ok_and(|status| status.epoch > 0),
        "cluster {} already exists; restore onto other hosts, or first stop all its members and \
         move their state and data directories out of the way",
        config.cluster
    );
    Ok(())
}
